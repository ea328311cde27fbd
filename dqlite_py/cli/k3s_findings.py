"""The findings of ``dqlite-py status`` about the k3s server on this machine."""

from __future__ import annotations

import os
from collections.abc import Iterator

from dqlite_py.cli.installer.k3s import Datastore, K3s, read_k3s, unit_drop_in
from dqlite_py.cli.installer.layout import DEFAULT_CLIENT_PORT, Layout, read_record
from dqlite_py.cli.installer.virtual_ip import VIRTUAL_IP_UNIT, virtual_ip_problem
from dqlite_py.errors import StartRefused
from dqlite_py.status.findings import ClusterView
from dqlite_py.status.problem import Finding

# It is advisory, because a machine may deliberately serve only as the third member of the datastore.
_K3S_UNINSTALLED = Finding(
    "the k3s server of this machine was uninstalled, but its datastore member remains: it still votes, and holds all "
    "of Kubernetes' data and the key of the datastore's CA",
    "run `dqlite-py service install --k3s` to set up k3s again, or `dqlite-py service uninstall --data` to leave the "
    "cluster and delete this machine's copy",
    is_advisory=True,
)


def local_k3s_findings(view: ClusterView) -> list[Finding]:
    """Return the problems of this machine's k3s, if the default service belongs to the cluster in ``view``."""
    identity = Layout().data / "identity.json"
    if not os.access(identity, os.R_OK):  # there is no service, or the user is not root
        return []
    try:
        cluster_id = read_record(identity).get("cluster_id")
        if not any(f"{report.status.header.cluster_id:016x}" == cluster_id for report in view.reports):
            return []
        return list(_findings(view, Layout.of(""), read_k3s()))
    except (StartRefused, OSError) as error:
        return [Finding(f"cannot tell which datastore k3s uses: {error}", is_advisory=True)]


def _findings(view: ClusterView, layout: Layout, k3s: K3s) -> Iterator[Finding]:
    is_expected = unit_drop_in(layout).exists()  # k3s-uninstall.sh leaves this file
    if not k3s.program:
        if is_expected:
            yield _K3S_UNINSTALLED
        return
    urls = [*(url for member in view.members for url in member.clientURLs), f"http://localhost:{DEFAULT_CLIENT_PORT}"]
    if not k3s.uses(layout, urls):
        remedy = "run `dqlite-py service install --k3s`" if k3s.datastore is Datastore.NONE else "see docs/migration.md"
        problem = f"k3s on this machine does not use this datastore; it has {k3s.datastore.value}"
        yield Finding(problem, remedy, is_advisory=not is_expected)
    if problem := virtual_ip_problem(layout):
        yield Finding(f"this machine cannot take the virtual IP: {problem}", f"see `journalctl -u {VIRTUAL_IP_UNIT}`")

"""The findings of ``dqlite-py status`` about the k3s server on this machine."""

from __future__ import annotations

from collections.abc import Iterator

from dqlite_py.admin.installer import installed
from dqlite_py.admin.installer.k3s import health as k3s_health
from dqlite_py.admin.installer.k3s.configuration import K3S_UNIT, Datastore, K3s, read_k3s, unit_drop_in
from dqlite_py.admin.installer.k3s.shared_settings import drift
from dqlite_py.admin.installer.layout import DEFAULT_CLIENT_PORT, Layout
from dqlite_py.admin.installer.ownership import CHECKING
from dqlite_py.admin.installer.settings import Settings
from dqlite_py.admin.installer.virtual_ip import VIRTUAL_IP_UNIT, virtual_ip_problem
from dqlite_py.errors import DqliteError
from dqlite_py.server.status.findings import ClusterView
from dqlite_py.server.status.problem import Finding

# It is advisory, because a machine may deliberately serve only as the third member of the datastore.
_K3S_UNINSTALLED = Finding(
    "the k3s server of this machine was uninstalled, but its datastore member remains: it still votes, and holds all "
    "of Kubernetes' data and the key of the datastore's CA",
    "run `dqlite-py service install --k3s` to set up k3s again, or `dqlite-py service uninstall --data` to leave the "
    "cluster and delete this machine's copy",
    is_advisory=True,
)
_NO_BACKUPS = Finding(
    "this k3s server has no schedule for snapshots",
    "run `dqlite-py service set --snapshot-schedule '0 */12 * * *' --snapshot-history 48h`, or add both to the "
    "configuration file. To run without backups, set an empty `--snapshot-schedule=`",
)


def local_k3s_findings(view: ClusterView) -> list[Finding]:
    """Return the problems of this machine's k3s, if the default service belongs to the cluster in ``view``.

    The service must be installed, and the user must be allowed to read its files.
    """
    try:
        settings = installed.installed_settings(Layout.of(""))
        cluster_id = installed.installed_identity(settings).cluster_id
        if not any(report.status.header.cluster_id == cluster_id for report in view.reports):
            return []
        return list(_findings(view, settings, read_k3s()))
    except (DqliteError, OSError) as error:
        return [Finding(f"cannot tell which datastore k3s uses: {error}", is_advisory=True)]


def _findings(view: ClusterView, settings: Settings, k3s: K3s) -> Iterator[Finding]:
    from dqlite_py.admin.installer.k3s.migration import UNDO_COMMAND, unfinished_migration  # only servers need it

    layout = settings.layout
    is_expected = unit_drop_in(layout).exists()  # k3s-uninstall.sh leaves this file
    if not k3s.program:
        if is_expected:
            yield _K3S_UNINSTALLED
        return
    if unfinished_migration(layout):
        yield Finding("the migration of k3s is unfinished", f"repeat its command, or reverse it with `{UNDO_COMMAND}`")
    urls = [*(url for member in view.members for url in member.clientURLs), f"http://localhost:{DEFAULT_CLIENT_PORT}"]
    if not k3s.uses(layout, urls):
        remedy = "run `dqlite-py service install --k3s`" if k3s.datastore is Datastore.NONE else "see docs/migration.md"
        problem = f"k3s on this machine does not use this datastore; it has {k3s.datastore.value}"
        yield Finding(problem, remedy, is_advisory=not is_expected)
    else:
        if not settings.configured.only("snapshot-schedule", "snapshot-changes"):
            yield _NO_BACKUPS
        if is_expected:
            yield from _health()
            yield from _drift(settings, k3s)
    if problem := virtual_ip_problem(layout):
        remedy = f"see `journalctl -u {VIRTUAL_IP_UNIT}`"
        yield Finding(f"this machine cannot take the virtual IP: {problem}", remedy, is_advisory=problem == CHECKING)


def _health() -> Iterator[Finding]:
    """The member reports an unhealthy k3s to everybody, but only root on this machine may read the cause."""
    now, remedy = k3s_health.observe(K3S_UNIT), "fix the cause that `journalctl -u k3s` shows"
    if now.is_crashing:
        state = "has failed" if now.state == "failed" else "keeps restarting" if now.restarts > 1 else "has just exited"
        yield Finding(f"k3s on this machine {state}{k3s_health.describe_exit(K3S_UNIT)}", remedy)


def _drift(settings: Settings, k3s: K3s) -> Iterator[Finding]:
    from dqlite_py.admin.installer.k3s.state import own_client  # other machines do not need this module

    try:
        state = own_client(settings.layout, settings.local_url).read_state(is_serializable=True)
    except DqliteError as error:
        yield Finding(f"cannot compare k3s's settings with the cluster's: {error}", is_advisory=True)
    else:
        yield from (Finding(*pair, is_advisory=True) for pair in drift(k3s, state, is_ipv6=":" in settings.address))

"""Lets ``dqlite-py status`` explain a service on this machine that cannot start, because its member was removed."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from urllib.parse import urlsplit

from dqlite_py.cli.installer.layout import Layout, known_services, read_record
from dqlite_py.errors import DqliteError
from dqlite_py.status.findings import ClusterView, UnreachableServer
from dqlite_py.status.formatting import CONNECTION_REFUSED_REASON


def with_dismissals(view: ClusterView) -> ClusterView:
    """Return ``view`` with the cause and the remedy for each such service that refused the connection."""
    dismissed = dict(_dismissed_addresses()) if view.unreachable else {}
    return replace(view, unreachable=tuple(_explained(one, dismissed.get(str(one.target))) for one in view.unreachable))


def _explained(server: UnreachableServer, layout: Layout | None) -> UnreachableServer:
    if layout is None or server.reason != CONNECTION_REFUSED_REASON:
        return server
    return UnreachableServer(
        server.target,
        f"{layout.unit} does not start, because its member was removed from the cluster",
        f"after a reset or a restore, run `dqlite-py service rejoin{layout.option} --server URL` with the URL of the "
        f"recovered server. Otherwise, `journalctl -u {layout.name}` shows how to join again",
    )


def _dismissed_addresses() -> Iterator[tuple[str, Layout]]:
    from dqlite_py.cli.installer.installed import installed_settings  # a healthy cluster does not need these modules
    from dqlite_py.cluster.dismissal import DISMISSAL_FILE

    with suppress(
        DqliteError, OSError, KeyError, ValueError
    ):  # only root can read the files; others get general advice
        for layout in known_services():
            settings = installed_settings(layout)
            dismissal = read_record(settings.data_directory / DISMISSAL_FILE)
            identity = read_record(settings.data_directory / "identity.json")
            if dismissal and all(
                int(dismissal[id_], 16) == int(identity[id_], 16) for id_ in ("cluster_id", "member_id")
            ):
                yield from ((urlsplit(url).netloc, layout) for url in (settings.local_url, settings.client_url))

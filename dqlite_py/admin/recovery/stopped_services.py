"""Lets ``dqlite-py status`` explain why a service on this machine cannot start."""

from __future__ import annotations

import errno
import tempfile
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from dqlite_py.admin.installer.layout import Layout, known_services
from dqlite_py.admin.installer.service_unit import systemctl
from dqlite_py.admin.recovery.unfinished import unfinished_recovery
from dqlite_py.errors import DqliteError
from dqlite_py.lib.system.escaping import printable
from dqlite_py.lib.system.notify import FAILED_STATUS_PREFIX
from dqlite_py.server.status.findings import ClusterView, UnreachableServer
from dqlite_py.server.status.formatting import CONNECTION_REFUSED_REASON

# A user who merely lacks permission gets EACCES.
_DISK_FAULT_BY_ERRNO: Final[dict[int | None, str]] = {
    errno.EROFS: "is read-only",
    errno.EPERM: "is read-only",
    errno.EIO: "reports I/O errors",
}


def with_local_causes(view: ClusterView) -> ClusterView:
    """Return ``view`` with the cause and the remedy for each such service that does not respond."""
    return replace(view, unreachable=tuple(map(_explained, view.unreachable)))


def _explained(server: UnreachableServer) -> UnreachableServer:
    from dqlite_py.admin.installer.installed import installed_settings  # a healthy cluster does not need this module

    # Only root can read the files. Other users get general advice.
    with suppress(DqliteError, OSError, KeyError, ValueError):
        for layout in known_services():
            settings = installed_settings(layout)
            if str(server.target) in (urlsplit(url).netloc for url in (settings.local_url, settings.client_url)):
                if server.reason != CONNECTION_REFUSED_REASON:  # a running recovery listens at the server's port
                    return _recovery(server, layout) or server
                directory = settings.data_directory
                cause = (
                    _disk_fault(server, layout, directory) or _recovery(server, layout) or _migration(server, layout)
                )
                return cause or _dismissal(server, layout, directory) or _last_failure(server, layout) or server
    return server


def _recovery(server: UnreachableServer, layout: Layout) -> UnreachableServer | None:
    found = unfinished_recovery(layout)
    return UnreachableServer(server.target, found.problem, found.remedy) if found else None


def _migration(server: UnreachableServer, layout: Layout) -> UnreachableServer | None:
    """After an interrupted migration, the service stays stopped while k3s runs on its old data."""
    from dqlite_py.admin.installer.k3s.migration import UNDO_COMMAND, unfinished_migration

    if not unfinished_migration(layout):
        return None
    remedy = f"unless it still runs, repeat its command, or reverse it with `{UNDO_COMMAND}`"
    return UnreachableServer(server.target, "the migration of k3s is unfinished", remedy)


def _last_failure(server: UnreachableServer, layout: Layout) -> UnreachableServer | None:
    """Quote the error with which the server has exited. It names a remedy, and another start would only repeat it."""
    status = systemctl("show", "--property=StatusText", "--value", layout.unit).strip()
    if not status.startswith(FAILED_STATUS_PREFIX):
        return None
    reason = f"{layout.unit} has failed: {printable(status.removeprefix(FAILED_STATUS_PREFIX).rstrip('.'))}"
    return UnreachableServer(server.target, reason, f"`journalctl -u {layout.name}` shows its log")


def _disk_fault(server: UnreachableServer, layout: Layout, directory: Path) -> UnreachableServer | None:
    """Try to create a file, because a file system can refuse writes after an error without changing its flags."""
    try:
        tempfile.TemporaryFile(dir=directory).close()
    except OSError as error:
        if fault := _DISK_FAULT_BY_ERRNO.get(error.errno):
            return UnreachableServer(
                server.target,
                f"{layout.unit} cannot run, because the disk of {directory} {fault}",
                "find the cause with `journalctl -k`, and repair the file system or replace the disk",
            )
    return None


def _dismissal(server: UnreachableServer, layout: Layout, directory: Path) -> UnreachableServer | None:
    from dqlite_py.admin.installer.membership import recorded_dismissal

    if (dismissal := recorded_dismissal(directory)) is None:
        return None
    reason = f"{layout.unit} does not start, because {dismissal.problem}"
    return UnreachableServer(server.target, reason, dismissal.remedy(layout.option))

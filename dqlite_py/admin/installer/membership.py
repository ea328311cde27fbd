"""Reads what a service's files record about its cluster."""

from __future__ import annotations

import socket
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import urlsplit

from dqlite_py.admin.installer.layout import read_record
from dqlite_py.admin.installer.settings import Settings
from dqlite_py.cluster.enrollment import ENROLLMENT_TIMEOUT_S
from dqlite_py.errors import DqliteError, StartRefused

if TYPE_CHECKING:
    from dqlite_py.cluster.dismissal import Dismissal


class Identity(NamedTuple):
    """The ids in a data directory. Both are 0 before the member's first start."""

    cluster_id: int
    member_id: int


def read_identity(directory: Path) -> Identity:
    """Return the ids in a data directory, also while the server runs. Raises StartRefused and OSError."""
    record = read_record(path := directory / "identity.json")
    try:
        return Identity(*(int(record.get(name, "0"), 16) for name in Identity._fields))
    except (TypeError, ValueError):
        raise StartRefused(reason=f"{path} is damaged; the server's log has the remedy") from None


def accepts_connections(url: str) -> bool:
    """Return whether something listens at the host and port of ``url``."""
    parts = urlsplit(url)
    try:
        socket.create_connection((parts.hostname, parts.port or 0), ENROLLMENT_TIMEOUT_S).close()
    except OSError:
        return False
    return True


def own_cluster_id(settings: Settings) -> int:
    """Return the id of the cluster to which the service's data belongs, or 0."""
    return read_identity(settings.data_directory).cluster_id


def own_member_id(settings: Settings) -> int:
    """Return the id of the member whose data the service has, or 0."""
    return read_identity(settings.data_directory).member_id


def has_parent_cluster(settings: Settings) -> bool:
    """Return whether the service's cluster began with a restore or a reset. Raises DqliteError."""
    from dqlite_py.lib.system.disk import OsDisk
    from dqlite_py.replica.core import catalog
    from dqlite_py.replica.journal import manifest  # these need installed packages

    found = manifest.load(OsDisk(), str(settings.data_directory))
    return found is not None and bool(
        (stored := catalog.decode(found.payload)).parent_cluster_id or stored.branch_index
    )


def recorded_dismissal(directory: Path) -> Dismissal | None:
    """Return why the member in a data directory stays stopped, if it does. A damaged record counts as none."""
    from dqlite_py.cluster.dismissal import DISMISSAL_FILE, Dismissal  # it needs installed packages

    with suppress(DqliteError, KeyError, TypeError, ValueError):  # the server's log reports the damage
        return Dismissal.decode(read_record(directory / DISMISSAL_FILE), *read_identity(directory))
    return None


def other_peer_urls(settings: Settings) -> list[str]:
    """Return the peer URLs of the other members that a server with ``--cluster-init`` has recorded."""
    return [url for _, url in read_record(former_cluster_file(settings)).get("other_members", ())]


def former_cluster_file(settings: Settings) -> Path:
    """Return the file in which a server with ``--cluster-init`` records its cluster."""
    return settings.data_directory.with_name(f".{settings.data_directory.name}.cluster.json")

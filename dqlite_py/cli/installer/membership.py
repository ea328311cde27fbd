"""Reads what a service's files record about its cluster."""

from __future__ import annotations

import socket
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from dqlite_py.cli.installer.layout import read_record
from dqlite_py.cli.installer.settings import Settings
from dqlite_py.cluster.enrollment import ENROLLMENT_TIMEOUT_S
from dqlite_py.errors import DqliteError

if TYPE_CHECKING:
    from dqlite_py.cluster.dismissal import Dismissal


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
    return int(read_record(settings.data_directory / "identity.json").get("cluster_id", "0"), 16)


def own_member_id(settings: Settings) -> int:
    """Return the id of the member whose data the service has, or 0."""
    return int(read_record(settings.data_directory / "identity.json").get("member_id", "0"), 16)


def recorded_dismissal(directory: Path) -> Dismissal | None:
    """Return why the member in a data directory stays stopped, if it does. A damaged record counts as none."""
    from dqlite_py.cluster.dismissal import DISMISSAL_FILE, Dismissal  # it needs installed packages

    with suppress(DqliteError, KeyError, TypeError, ValueError):  # the server's log reports the damage
        identity, record = read_record(directory / "identity.json"), read_record(directory / DISMISSAL_FILE)
        return Dismissal.decode(record, int(identity["cluster_id"], 16), int(identity["member_id"], 16))
    return None


def other_peer_urls(settings: Settings) -> list[str]:
    """Return the peer URLs of the other members that a server with ``--cluster-init`` has recorded."""
    return [url for _, url in read_record(former_cluster_file(settings)).get("other_members", ())]


def former_cluster_file(settings: Settings) -> Path:
    """Return the file in which a server with ``--cluster-init`` records its cluster."""
    return settings.data_directory.with_name(f".{settings.data_directory.name}.cluster.json")

"""Reads what a service's files record about its cluster."""

from __future__ import annotations

import socket
from pathlib import Path
from urllib.parse import urlsplit

from dqlite_py.cli.installer.layout import read_record
from dqlite_py.cli.installer.settings import Settings
from dqlite_py.cluster.enrollment import ENROLLMENT_TIMEOUT_S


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


def other_peer_urls(settings: Settings) -> list[str]:
    """Return the peer URLs of the other members that a server with ``--cluster-init`` has recorded."""
    return [url for _, url in read_record(former_cluster_file(settings)).get("other_members", ())]


def former_cluster_file(settings: Settings) -> Path:
    """Return the file in which a server with ``--cluster-init`` records its cluster."""
    return settings.data_directory.with_name(f".{settings.data_directory.name}.cluster.json")

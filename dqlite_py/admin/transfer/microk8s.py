"""The kine table that MicroK8s keeps in Canonical's dqlite.

dqlite's data directory holds a Raft log and no SQLite file, so the database is dumped from the
running leader. A dump is a SQLite file and its write-ahead log (WAL).
"""

from __future__ import annotations

import os
import ssl
import struct
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from typing import Final, NamedTuple

import apsw
import yaml

from dqlite_py.admin.transfer import kine_sqlite
from dqlite_py.admin.transfer.dqlite_client import DqliteFailure, connect
from dqlite_py.admin.transfer.keyspace import TransferRefused, WarningCallback
from dqlite_py.admin.transfer.kine_sqlite import SqliteKineTable
from dqlite_py.backup.storage import files as storage
from dqlite_py.lib.system.tls.trust import verifying_context

BACKEND_DIR: Final = "/var/snap/microk8s/current/var/kubernetes/backend"
DATABASE: Final = "k8s"
_REVISION: Final = "SELECT IFNULL(MAX(id), 0) FROM kine"
_WAL_HEADER: Final = struct.Struct(">8xI20x")  # the page size
_FRAME_HEADER_BYTES: Final = 24


class DqliteConnectionSettings(NamedTuple):
    """The addresses of some dqlite servers, and the certificate that they all share, if any."""

    addresses: Sequence[str]
    cert: str = ""
    key: str = ""


def read_connection_settings(directory: str) -> DqliteConnectionSettings:
    """Read the server addresses and certificate paths from a data directory of Canonical's dqlite.

    Raises TransferRefused.
    """
    path = os.path.join(directory, "cluster.yaml")
    try:
        with open(path, "rb") as file:
            addresses = [str(member["Address"]) for member in yaml.safe_load(file)]
    except OSError as error:
        raise TransferRefused(
            reason=f"cannot read {path}: {error.strerror}. Pass dqlite's data directory, which is {BACKEND_DIR} "
            "for MicroK8s, and run as root"
        ) from error
    except (yaml.YAMLError, TypeError, KeyError, ValueError):
        addresses = []
    if not addresses:
        raise TransferRefused(
            reason=f"{path} is not a list of dqlite servers. Pass a server instead, as HOST:PORT with --cert and --key"
        )
    cert, key = (os.path.join(directory, name) for name in ("cluster.crt", "cluster.key"))
    return (
        DqliteConnectionSettings(addresses, cert, key) if os.path.exists(cert) else DqliteConnectionSettings(addresses)
    )


@contextmanager
def download_table(
    cluster: DqliteConnectionSettings, directory: str, warn: WarningCallback
) -> Iterator[SqliteKineTable]:
    """Download MicroK8s's database from the dqlite leader, and yield a reader for its kine table.

    The database is saved in ``directory``. After the ``with`` block, ``warn`` is called if the
    cluster has newer changes than the download. Raises TransferRefused.
    """
    tls = _tls_context(cluster) if cluster.cert else None
    leader = _find_leader(cluster.addresses, tls)
    path = os.path.join(directory, DATABASE)
    try:
        with connect(leader, tls) as client:
            for suffix, chunks in zip(("", "-wal"), client.dump(DATABASE), strict=True):
                with open(path + suffix, "wb") as file:
                    storage.write_with_periodic_sync(file, chunks)
        with _open_dump_copy(path, f"database {DATABASE} of {leader}") as table:
            yield table
        # Any server dumps what it has, however stale. Only a query proves that this one leads.
        with connect(leader, tls) as client:
            revision = client.query_integer(DATABASE, _REVISION)
    except DqliteFailure as error:
        raise TransferRefused(
            reason=f"cannot read database {DATABASE} from {leader}: {error}. "
            "Check that this is MicroK8s's dqlite and that it has a quorum, then retry"
        ) from error
    if revision > table.revision:
        warn(
            f"dqlite is at revision {revision}, but the snapshot ends at {table.revision}. "
            "Before you switch over, stop kube-apiserver on every node and import again"
        )


@contextmanager
def open_dump(path: str, directory: str) -> Iterator[SqliteKineTable]:
    """Yield a reader for the kine table in a dump that the dqlite shell's ``.dump`` command wrote.

    The dump is a SQLite file and its WAL. Both are copied into ``directory``, so the originals are
    not modified. Raises TransferRefused.
    """
    with kine_sqlite.translate_errors(path):
        copy = kine_sqlite.copy_database(path, directory)
    if not os.path.exists(f"{copy}-wal"):
        raise TransferRefused(
            reason=f"{path}-wal is missing. A dqlite dump consists of two files, and the WAL has the newest "
            "changes; copy both"
        )
    with _open_dump_copy(copy, path) as table:
        yield table


@contextmanager
def _open_dump_copy(path: str, name: str) -> Iterator[SqliteKineTable]:
    """Yield a reader for the kine table in a copy of a dqlite dump (a SQLite file and its WAL).

    This modifies the files, because it checkpoints the WAL. Raises TransferRefused if the WAL is
    damaged.
    """
    frames = _count_frames(f"{path}-wal")
    with closing(apsw.Connection(path)) as connection:
        with kine_sqlite.translate_errors(name):
            # SQLite treats a damaged frame as the end of the WAL, and silently loses the rest.
            _, valid_frames, _ = connection.execute("PRAGMA wal_checkpoint").get
            if max(valid_frames, 0) != frames:
                raise TransferRefused(reason=f"{name}: its write-ahead log is damaged or truncated. Dump it again")
            table = SqliteKineTable(name, connection)
        yield table


def _count_frames(path: str) -> int | None:
    """Return the number of frames in a WAL file, or None if the last frame is incomplete."""
    size_bytes = os.path.getsize(path)
    if size_bytes < _WAL_HEADER.size:
        return None if size_bytes else 0
    with open(path, "rb") as file:
        (page_bytes,) = _WAL_HEADER.unpack(file.read(_WAL_HEADER.size))
    frames, rest = divmod(size_bytes - _WAL_HEADER.size, _FRAME_HEADER_BYTES + page_bytes)
    return None if rest else int(frames)


def _tls_context(cluster: DqliteConnectionSettings) -> ssl.SSLContext:
    """Return a TLS context for connecting to the servers of Canonical's dqlite.

    All servers of such a cluster share one certificate. The context presents that certificate, and
    trusts no other.
    """
    try:
        # The shared certificate names only the first node.
        context = verifying_context(ca_file=str(cluster.cert), check_hostname=False)
        context.load_cert_chain(cluster.cert, cluster.key)
    except OSError as error:
        raise TransferRefused(
            reason=f"cannot load the certificate {cluster.cert} with the key {cluster.key}: {error.strerror}"
        ) from error
    return context


def _find_leader(addresses: Sequence[str], tls: ssl.SSLContext | None) -> str:
    failures = []
    for address in addresses:
        try:
            with connect(address, tls) as client:
                if leader := client.leader():
                    return leader
            failures.append(f"{address}: no leader is known")
        except DqliteFailure as error:
            failures.append(f"{address}: {error}")
    advice = "" if tls else ". If it uses TLS, as in MicroK8s, pass --cert and --key"
    raise TransferRefused(
        reason=f"cannot find dqlite's leader ({'; '.join(failures)}). "
        f"dqlite must be running on a majority of its nodes{advice}"
    )

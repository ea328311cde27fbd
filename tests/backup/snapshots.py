"""Small databases and snapshot files."""

from __future__ import annotations

import sqlite3
from pathlib import Path

import apsw

from dqlite_py.backup.formats import snapshot_file
from dqlite_py.backup.formats.snapshot_file import DatabaseSource, SnapshotOrigin
from dqlite_py.etcd.kv import store
from tests.backup.fake_member import CLUSTER, write_empty_snapshot

ORIGIN = SnapshotOrigin("1.2.3", 0xABC, index=70, term=3, unix_time_s=1_700_000_000.5)


def save_earlier(place: Path, series: str, unix_s: float) -> Path:
    """Write a snapshot without a trigger, as older versions and users do."""
    path = place / f"{series}-{int(unix_s)}.zip"
    write_empty_snapshot(path, SnapshotOrigin("", CLUSTER, 10, 1, unix_s))
    return path


def keyspace(path: Path, revisions: int = 5) -> DatabaseSource:
    """Make a keyspace with the key ``a`` at each revision from 2 on."""
    snapshot_file.create_database(str(path))
    connection = apsw.Connection(str(path))
    store.create_tables(connection)
    for revision in range(2, revisions + 1):
        row = (store.row_id(revision, 0, 0), b"a", 2, revision - 1, 0, b"%d" % revision)
        connection.execute("INSERT INTO revisions VALUES(?, ?, ?, ?, ?, ?)", row)
    store.set_meta(connection, store.META_COMPACT_REVISION, 3)
    connection.close()
    return DatabaseSource("etcd", str(path))


def table(path: Path, rows: int, name: str = "app") -> DatabaseSource:
    snapshot_file.create_database(str(path))
    connection = sqlite3.connect(path)
    connection.execute("CREATE TABLE t(n INTEGER, text TEXT)")
    connection.executemany("INSERT INTO t VALUES(?, ?)", ((n, f"row {n}") for n in range(rows)))
    connection.commit()
    connection.close()
    return DatabaseSource(name, str(path), quota_bytes=1 << 30)

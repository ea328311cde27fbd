"""Reading and replacing a few etcd keys of an open snapshot.

The functions block, and raise SnapshotRefused and OSError.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager

import apsw

from dqlite_py.backup.formats import scratch
from dqlite_py.backup.formats.snapshot_file import DatabaseSource, SnapshotFileReader, SnapshotRefused, write_snapshot
from dqlite_py.etcd.kv import store


def read_keys(snapshot: SnapshotFileReader, prefixes: Iterable[bytes], parent: str) -> dict[bytes, bytes]:
    """Return the values of the text keys with these prefixes. The keyspace is unpacked below ``parent``."""
    with scratch.temporary_directory(parent) as work:
        snapshot.extract(snapshot.manifest.databases[0], f"{work}/etcd.sqlite", durable=False)
        with _transaction(f"{work}/etcd.sqlite", snapshot) as keyspace:
            return {
                row.key: row.value or b""
                for prefix in (prefixes if store.has_tables(keyspace) else ())
                for row in store.select_range(keyspace, prefix, prefix + b"\xff", store.UNBOUNDED_ID, with_value=True)
            }


def copy_with_replaced_key(snapshot: SnapshotFileReader, path: str, old_key: bytes, key: bytes, value: bytes) -> None:
    """Write a copy of a snapshot in which ``key`` and ``value`` replace the existing ``old_key``, which has no lease.

    Both keys lose their history, so the copy must be restored with a raised revision.
    """
    with scratch.temporary_directory(os.path.dirname(path)) as work:
        sources = []
        for number, one in enumerate(snapshot.manifest.databases):
            sources.append(DatabaseSource(one.name, f"{work}/{number}.sqlite", one.quota_bytes, one.creation_index))
            snapshot.extract(one, sources[-1].path, durable=False)
        with _transaction(sources[0].path, snapshot) as keyspace:
            ((row_id,),) = keyspace.execute("SELECT MAX(id) FROM revisions WHERE key=?", (old_key,))
            keyspace.execute("DELETE FROM revisions WHERE key IN (?, ?) AND id<>?", (old_key, key, row_id))
            keyspace.execute("UPDATE revisions SET key=?, value=? WHERE id=?", (key, value, row_id))
        write_snapshot(path, snapshot.manifest.origin, sources)


@contextmanager
def _transaction(path: str, snapshot: SnapshotFileReader) -> Iterator[apsw.Connection]:
    try:
        with closing(apsw.Connection(path)) as keyspace, keyspace:
            yield keyspace
    except apsw.Error as error:
        raise SnapshotRefused(reason=f"cannot use the etcd keys of {snapshot.path}: {error}") from error

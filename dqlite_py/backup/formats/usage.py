"""Counting the space that the keys of a snapshot take."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

import apsw

from dqlite_py.backup.formats.scratch import temporary_directory
from dqlite_py.backup.formats.snapshot_file import SnapshotFileReader
from dqlite_py.backup.formats.source_file import open_immutable
from dqlite_py.backup.storage.files import SnapshotRefused
from dqlite_py.etcd.kv import store
from dqlite_py.etcd.kv.usage import scan_chunk
from dqlite_py.pb.usage_pb2 import ScanUsageRequest, ScanUsageResponse
from dqlite_py.replica.core.catalog import PRIMARY_DATABASE


@contextmanager
def usage_scanner(snapshot: SnapshotFileReader) -> Iterator[Callable[[ScanUsageRequest], ScanUsageResponse]]:
    """Yield a function that serves ScanUsage requests from a temporary copy of the snapshot's keyspace.

    Raises SnapshotRefused if the snapshot is damaged or the copy does not fit.
    """
    manifest = snapshot.manifest
    keyspace = next(database for database in manifest.databases if database.name == PRIMARY_DATABASE)
    with temporary_directory(size_bytes=keyspace.size_bytes) as directory:
        path = os.path.join(directory, "keyspace")
        snapshot.extract(keyspace, path, durable=False)
        try:
            with open_immutable(path) as session:
                if store.has_tables(session):
                    view = store.RevisionView(session, store.UNBOUNDED_ID, manifest.revision, manifest.compact_revision)
                    yield partial(scan_chunk, view)
                else:  # the cluster had never elected a leader
                    yield lambda _request: ScanUsageResponse(revision=manifest.revision)
        except apsw.Error as error:
            raise SnapshotRefused(reason=f"{snapshot.path} does not contain a valid etcd database: {error}") from error

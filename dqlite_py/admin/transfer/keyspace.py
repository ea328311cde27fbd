"""The intermediate form of an import or export: etcd's keys in a standalone SQLite file.

No server has this file open. It has the same tables as a server's key-value store (``kv.store``),
and is modified with the same code.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from itertools import islice
from typing import Any, Final, NamedTuple

import apsw

from dqlite_py.backup.formats import snapshot_file
from dqlite_py.backup.formats.scratch import temporary_directory
from dqlite_py.backup.storage import encryption
from dqlite_py.errors import StartRefused
from dqlite_py.etcd.auth import tables
from dqlite_py.etcd.kv import compaction, leases, store
from dqlite_py.pb import kv_pb2
from dqlite_py.replica.core.catalog import PRIMARY_DATABASE
from dqlite_py.version import PRODUCT_VERSION

# Queries see no row beyond this revision.
REVISION_LIMIT: Final = store.UNBOUNDED_ID >> store.MAIN_REVISION_SHIFT
_ROWS: Final = 1000  # per transaction and per fsync: a few megabytes
_INSERT: Final = "INSERT INTO revisions VALUES(?, ?, ?, ?, ?, ?)"
# SQLite takes the other columns from the row that has the greatest id.
_ATTACH: Final = """INSERT INTO lease_keys SELECT lease, key FROM
    (SELECT key, lease, MAX(id) AS id FROM revisions GROUP BY key)
    WHERE id&1=0 AND lease IN (SELECT id FROM leases)"""

ProgressCallback = Callable[[int], Any]  # receives the number of rows processed since the last call
WarningCallback = Callable[[str], None]  # receives one line about data that was not copied exactly


class TransferRefused(StartRefused):
    """An import or export failed. ``reason`` is one line that names the file."""


class KeyChange(NamedTuple):
    """One put or deletion of one etcd key, as stored in a row of the ``revisions`` table."""

    id: int
    key: bytes
    create_revision: int
    version: int
    lease: int
    value: bytes | None


def change_from_key_value(pair: kv_pb2.KeyValue, main: int, sub: int, *, is_deletion: bool) -> KeyChange:
    """Convert an etcd KeyValue message to a row of the ``revisions`` table.

    ``main`` and ``sub`` are the revision and the sub-revision of the change.
    """
    if is_deletion:
        return KeyChange(store.row_id(main, sub, store.TOMBSTONE_BIT), pair.key, 0, 0, 0, None)
    numbers = pair.create_revision, pair.version, pair.lease
    return KeyChange(store.row_id(main, sub, 0), pair.key, *numbers, pair.value)


class KeyspaceSummary(NamedTuple):
    """Statistics of imported or exported etcd data.

    They are the numbers of keys and leases, the current revision and the compact revision.
    """

    keys: int
    leases: int
    revision: int
    compact_revision: int  # 0: never compacted


@contextmanager
def temp_directory_for_output(path: str) -> Iterator[str]:
    """Yield a temporary directory on the same disk as the output file ``path``.

    Raises TransferRefused if ``path`` exists, because a transfer never overwrites a file. Also
    converts file errors in the block, such as a full disk, to TransferRefused.
    """
    if "://" in path:
        raise TransferRefused(reason="the output must be a local file, not a URL")
    if os.path.lexists(path):
        raise TransferRefused(reason=f"{path} already exists: choose another name for the output file")
    beside = os.path.dirname(path) or "."
    try:
        with temporary_directory(beside) as name:
            yield name
    except (OSError, apsw.Error) as error:
        cause: BaseException = error
        # A failed rollback hides the original error.
        while isinstance(cause.__context__, apsw.Error):
            cause = cause.__context__
        detail = cause.strerror if isinstance(cause, OSError) else cause
        raise TransferRefused(reason=f"cannot write {path}: {detail}") from error


# --- import ---------------------------------------------------------------------------------------
@contextmanager
def create_keyspace(directory: str) -> Iterator[apsw.Connection]:
    """Create an empty SQLite file for etcd's keys in ``directory``, and yield a connection.

    After the ``with`` block, call ``save_snapshot`` to turn the file into a snapshot.
    """
    path = _path(directory)
    snapshot_file.create_database(path)
    with closing(apsw.Connection(path)) as session:
        # Only the snapshot must be durable. But with much unsynced data on the disk, the fsync of a
        # running server's log would take a second.
        session.execute("PRAGMA synchronous=NORMAL")
        store.create_tables(session)
        tables.create_tables(session)
        yield session


def insert_changes(session: apsw.Connection, changes: Iterable[KeyChange], on_progress: ProgressCallback) -> None:
    """Insert key changes, which must be in revision order, into the ``revisions`` table.

    ``changes`` is consumed one item at a time, so a generator may query the rows that were inserted
    before.
    """
    changes = iter(changes)
    while True:
        before = session.total_changes()
        with session:
            session.executemany(_INSERT, islice(changes, _ROWS))
        stored = session.total_changes() - before
        on_progress(stored)
        if stored < _ROWS:
            return


def append_changes(session: apsw.Connection, changes: Iterable[KeyChange]) -> None:
    """Append key changes to the ``revisions`` table in a single transaction."""
    with session:
        session.executemany(_INSERT, changes)


def verify_changes(session: apsw.Connection, expected: Iterable[KeyChange], on_progress: ProgressCallback) -> None:
    """Read back all stored changes, and raise TransferRefused unless they equal ``expected``."""
    stored = session.execute("SELECT * FROM revisions ORDER BY id")
    count = 0
    for change in expected:
        if next(stored, None) != change:
            revision = change.id >> store.MAIN_REVISION_SHIFT
            raise TransferRefused(reason=f"verification failed: revision {revision} differs from the source; retry")
        count += 1
        if not count % _ROWS:
            on_progress(_ROWS)
    on_progress(count % _ROWS)
    if next(stored, None) is not None:
        raise TransferRefused(reason="verification failed: the copy has more changes than the source; retry")


def finish_import(session: apsw.Connection, revision: int, compact_revision: int) -> KeyspaceSummary:
    """Complete an import of etcd data into ``session``, and return statistics of the result.

    Keys are attached to their leases, and the history is compacted at ``compact_revision``. The
    current revision becomes ``revision`` or the revision of the newest imported change, whichever
    is higher.
    """
    revision = max(revision, store.current_revision(session))
    with session:
        session.execute(_ATTACH)
        store.set_meta(session, store.META_REVISION_FLOOR, revision)
        if compact_revision > 0:
            compaction.set_compact_revision(session, compact_revision, store.NEVER_COMPACTED, revision)
    compact(session, compact_revision)
    return summarize(session)


def compact(session: apsw.Connection, revision: int) -> None:
    """Compact etcd's key history at ``revision``, with the same code that a server uses."""
    done, pace = revision <= 0, compaction.CompactionStepSizer()
    while not done:
        with session:
            done = compaction.run_compaction_step(session, revision, pace)


def discard_history(session: apsw.Connection) -> bool:
    """Compact the history at the current revision, and return whether that removed any change."""
    summary, count = summarize(session), count_changes(session)
    if summary.compact_revision < summary.revision:
        with session:
            compaction.set_compact_revision(session, summary.revision, summary.compact_revision, summary.revision)
        compact(session, summary.revision)
    return count_changes(session) < count


def release_free_pages(session: apsw.Connection) -> None:
    """Shrink the file by its free pages. Small transactions keep the WAL from needing the same space again."""
    while session.pragma("freelist_count"):
        session.execute(f"PRAGMA incremental_vacuum({_ROWS})").fetchall()


def newest_change_revision(session: apsw.Connection) -> int:
    """Return the revision of the newest stored change, or 0 if there is none."""
    return int(session.execute("SELECT IFNULL(MAX(id), 0) FROM revisions").get) >> store.MAIN_REVISION_SHIFT


def summarize(session: apsw.Connection) -> KeyspaceSummary:
    """Return statistics of the etcd data in ``session``.

    They are the numbers of keys and leases, the current revision and the compact revision.
    """
    return KeyspaceSummary(
        store.count_keys(session, b"\0", store.OPEN_RANGE_END, store.UNBOUNDED_ID),
        len(leases.load_leases(session)),
        store.current_revision(session),
        max(0, store.get_meta(session, store.META_COMPACT_REVISION, 0)),
    )


def save_snapshot(directory: str, path: str) -> None:
    """Write the imported etcd keys in ``directory`` to ``path`` as a dqlite-py snapshot.

    A new cluster can be restored from this snapshot. ``directory`` is the one that was passed to
    ``create_keyspace``.
    """
    origin = snapshot_file.SnapshotOrigin(PRODUCT_VERSION, 0, 0, 0, time.time())
    snapshot_file.write_snapshot(path, origin, [snapshot_file.DatabaseSource(PRIMARY_DATABASE, _path(directory))])


# --- export ---------------------------------------------------------------------------------------
@contextmanager
def open_keyspace_from_snapshot(
    snapshot: str, directory: str, identity_files: Sequence[str] = ()
) -> Iterator[apsw.Connection]:
    """Extract the database of etcd's keys from a dqlite-py snapshot, and yield a connection.

    The file is written to ``directory``. A compaction that was in progress when the snapshot was
    taken is completed first. ``identity_files`` hold the private keys for an encrypted snapshot.
    """
    path, identities = _path(directory), encryption.load_identities(identity_files)
    with snapshot_file.SnapshotFileReader(snapshot, identities, scratch_dir=directory) as file:
        file.extract(file.manifest.databases[0], path)
    with closing(apsw.Connection(path)) as session:
        session.execute("PRAGMA synchronous=NORMAL")
        if not store.has_tables(session):
            store.create_tables(session)
        compact(session, store.get_meta(session, store.META_COMPACT_REVISION, 0))
        yield session


def read_changes(session: apsw.Connection) -> Iterator[KeyChange]:
    """Yield all key changes in revision order."""
    return map(KeyChange._make, session.execute("SELECT * FROM revisions ORDER BY id"))


def read_leases(session: apsw.Connection) -> list[tuple[int, int]]:
    """Return all leases as (id, TTL in seconds). A lease that is being revoked gets a TTL of 1."""
    return [(lease, max(1, ttl_s)) for lease, ttl_s in leases.load_leases(session)]


def count_changes(session: apsw.Connection) -> int:
    """Return the number of puts and deletions in the etcd key history stored in ``session``."""
    return int(session.execute("SELECT COUNT(*) FROM revisions").get)


def progress_callback_with_fsync(path: str, on_progress: ProgressCallback) -> ProgressCallback:
    """Wrap a progress callback so that it also fsyncs the output file ``path`` periodically.

    Otherwise one large fsync would be needed at the end. That could stall the Raft log writes of a
    server that uses the same disk.
    """
    rows = 0

    def sync_and_report(count: int) -> None:
        nonlocal rows
        rows += count
        if rows >= _ROWS:
            rows = 0
            _sync(path)
        on_progress(count)

    return sync_and_report


def fsync_and_rename_output(unfinished: str, path: str) -> None:
    """Durably rename the completed output file to ``path``.

    The file is made readable by its owner only, because it contains secrets.
    """
    os.chmod(unfinished, 0o600)
    _sync(unfinished)
    os.rename(unfinished, path)
    _sync(os.path.dirname(path) or ".")


def _sync(path: str) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _path(directory: str) -> str:
    return os.path.join(directory, "etcd.sqlite")

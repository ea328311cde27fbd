"""Access to the history of etcd's keys in backups. All functions block, and raise SnapshotRefused."""

from __future__ import annotations

import os
from collections.abc import Iterator, MutableSequence
from contextlib import closing, contextmanager
from typing import cast

import apsw

from dqlite_py.backup import rewind, scratch, storage
from dqlite_py.backup.inventory import ListedSnapshot
from dqlite_py.backup.restore import RestoreSource
from dqlite_py.backup.snapshot_file import SnapshotOrigin, SnapshotRefused, ignore_progress, open_immutable
from dqlite_py.backup.targets import RecoveryTarget
from dqlite_py.backup.timeline_reader import TimelineReader
from dqlite_py.kv import store
from dqlite_py.kv.store import RevisionView
from dqlite_py.replica.contract import SqlConnection

_NO_SCRATCH_SPACE = "cannot write temporary files (TMPDIR selects their directory)"


@contextmanager
def open_keyspace(source: RestoreSource) -> Iterator[tuple[RevisionView, SnapshotOrigin]]:
    """Unpack or rebuild the keyspace of a backup in a temporary file, and yield it with its origin."""
    if rewind.is_destination(source.path):
        target = source.target or RecoveryTarget()
        with (
            scratch.temporary_directory() as parent,
            rewind.rebuild_databases(source.path, target, source.identities, parent, ignore_progress, source.warn) as (
                origin,
                databases,
            ),
            _open_view(databases[0].path) as view,
        ):
            source.warn_if_stale(origin)
            yield view, origin
        return
    with source.open_snapshot(None) as snapshot:
        keyspace = snapshot.manifest.databases[0]
        with scratch.temporary_directory(size_bytes=keyspace.size_bytes) as directory:
            path = os.path.join(directory, "keyspace.sqlite")
            snapshot.extract(keyspace, path, durable=False)
            with _open_view(path) as view:
                yield view, snapshot.manifest.origin


def replay_history(
    reader: TimelineReader, base: ListedSnapshot, last_index: int, revisions: MutableSequence[int]
) -> Iterator[tuple[RevisionView, bool]]:
    """Replay the archive from ``base`` to ``last_index`` or to a gap, and yield states of the keyspace.

    The states are those before each compaction, and the last one, so their histories contain every change.
    Each comes with whether it is the last, and is valid until the next is requested. ``revisions`` receives
    the revisions at which entries end. For an unusable snapshot,
    ``reader`` records a failure and nothing is yielded.
    """
    with storage.translate_os_errors(_NO_SCRATCH_SPACE), scratch.temporary_directory() as directory:
        state = rewind.replay_from_snapshot(reader, base, base.origin.index, None, directory, ignore_progress)
        if state is None:
            return
        path, compact_revision = state.sources[0].path, store.NEVER_COMPACTED
        revisions.append(state.revision)
        with closing(reader.read_log_entries(base.origin.first_replay_index, last_index)) as changes:
            for change in changes:
                metadata = state.keyspace_metadata(change)
                if metadata is not None and metadata.compact_revision > compact_revision:
                    compact_revision = metadata.compact_revision
                    with _open_view(path) as view:
                        yield view, False
                state.apply(change)
                revisions.append(state.revision)
        with _open_view(path) as view:
            yield view, True


@contextmanager
def _open_view(path: str) -> Iterator[RevisionView]:
    try:
        with open_immutable(path) as connection:
            session = cast("SqlConnection", connection)
            revision = store.current_revision(session)
            compact_revision = store.get_meta(session, store.META_COMPACT_REVISION, store.NEVER_COMPACTED)
            yield RevisionView(session, store.UNBOUNDED_ID, revision, compact_revision)
    except apsw.Error as error:
        raise SnapshotRefused(reason=f"cannot read the keys in the backup: {error}. Use another source") from error

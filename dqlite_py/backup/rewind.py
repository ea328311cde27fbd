"""Point-in-time recovery: rebuilding the cluster's data as of a given time or revision.

Archived log entries are replayed on top of a snapshot.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from itertools import islice
from typing import Final, NamedTuple

from dqlite_py.backup import encryption, preflight, s3, scratch, snapshot_file, storage
from dqlite_py.backup.encryption import NO_IDENTITIES, NO_RECIPIENTS, AgeIdentities, AgeRecipients, KeyRequired
from dqlite_py.backup.history import UNKNOWN_MARK, HistoryMismatch, mark_of, marks_differ, marks_prove_same
from dqlite_py.backup.inventory import BackupInventory, BackupLister, ListedSnapshot, Timeline, format_time
from dqlite_py.backup.replay import LogReplayer
from dqlite_py.backup.segment_builder import COMMIT_TIME_PRECISION_S
from dqlite_py.backup.segments import ArchiveSegment, to_ms
from dqlite_py.backup.snapshot_file import (
    DatabaseSource,
    SnapshotFileReader,
    SnapshotManifest,
    SnapshotOrigin,
    SnapshotRefused,
    Tick,
)
from dqlite_py.backup.targets import (
    RecoveryPoint,
    RecoveryTarget,
    choose_timeline,
    point_at_time,
    unrecoverable_time_error,
)
from dqlite_py.backup.timeline_reader import TimelineReader

# A snapshot without a history mark is compared with the entries of this many segments before it.
_COMPARED_SEGMENTS: Final = 16


class RevisionUnreachable(SnapshotRefused):
    """No snapshot or archived entry ends at the requested revision."""

    FIELDS = ("reason", "later_revision")
    later_revision: int  # the next one that can be recovered, or 0


class _Recovery(NamedTuple):
    """What a rewind must build, and from which backups."""

    reader: TimelineReader
    target: RecoveryTarget
    point: RecoveryPoint
    is_lenient: bool  # an older state is acceptable if the newest one is damaged


def write_snapshot_at(
    location: str,
    target: RecoveryTarget,
    path: str,
    *,
    warn: Callable[[str], None],
    identities: AgeIdentities = NO_IDENTITIES,
    recipients: AgeRecipients = NO_RECIPIENTS,
    tick: Tick = snapshot_file.ignore_progress,
    accepts_older: bool = False,
) -> SnapshotManifest:
    """Rebuild the cluster's data as of ``target``, and save it as the snapshot file ``path``.

    The data comes from the backups in ``location``. A ``target`` without a time or revision means
    the newest state. If that state is damaged and ``accepts_older`` is set, the newest undamaged
    state is used instead. ``warn`` is called for each backup file that is skipped.

    Blocks. On failure, writes nothing and raises SnapshotRefused, which names the nearest
    recoverable points.
    """
    recovery = _plan(location, target, identities, warn, accepts_older=accepts_older)
    parent = "" if s3.is_s3_url(path) else os.path.dirname(path) or "."
    with storage.translate_os_errors(f"cannot write {path}"), _best_state(recovery, parent, tick) as state:
        return snapshot_file.write_snapshot(path, _origin_of(recovery, state), state.sources, tick, recipients)


@contextmanager
def rebuild_databases(
    location: str,
    target: RecoveryTarget,
    identities: AgeIdentities,
    parent: str,
    tick: Tick,
    warn: Callable[[str], None],
    *,
    is_keyspace_only: bool = False,
) -> Iterator[tuple[SnapshotOrigin, list[DatabaseSource]]]:
    """Yield the state at ``target`` as unsynced files below ``parent``, which the caller may move away.

    The default target is the newest undamaged state. The free space and local backups are checked
    before any file is written. Blocks; raises SnapshotRefused.
    """
    recovery = _plan(location, target, identities, warn, accepts_older=True)
    recovery.reader.is_keyspace_only = is_keyspace_only
    with (
        storage.translate_os_errors(f"cannot write to {parent}"),
        _best_state(recovery, parent, tick, checks_first=True) as state,
    ):
        yield _origin_of(recovery, state), state.sources


def _plan(
    location: str,
    target: RecoveryTarget,
    identities: AgeIdentities,
    warn: Callable[[str], None],
    *,
    accepts_older: bool,
) -> _Recovery:
    inventory = BackupLister(location, identities).list()
    reader = TimelineReader(inventory, choose_timeline(inventory, target), identities, warn)
    is_lenient = accepts_older and target.unix_s is None and target.revision is None
    for unreadable in inventory.unreadable:
        warn(unreadable.error.reason)
    if target.unix_s is None:
        _require_known_end(inventory, reader.timeline, target, is_lenient)
        point = RecoveryPoint(reader.timeline.last_index)
    else:
        point = point_at_time(reader, target.unix_s, warn)
    reader.target_segment = point.segment
    return _Recovery(reader, target, point, is_lenient)


def _origin_of(recovery: _Recovery, state: LogReplayer) -> SnapshotOrigin:
    """Return the origin of a recovered state. Raises SnapshotRefused if a retry could recover more."""
    reader, target, point, is_lenient = recovery
    origin, last = state.origin, point.last_index
    if is_lenient and origin.index < last:
        require_only_damage(reader.failures)
        reader.warn(
            f"the newest changes are not recoverable. The result is the state of "
            f"{format_time(to_ms(origin.unix_time_s))}, at entry {origin.index} of {last}"
        )
    if target.unix_s is not None and origin.index == last:
        origin = replace(origin, stale=False, unix_time_s=target.unix_s, has_reliable_time=True)
    return origin


def _require_known_end(
    inventory: BackupInventory, timeline: Timeline, target: RecoveryTarget, is_lenient: bool
) -> None:
    """Raise SnapshotRefused if it is unclear which of a cluster's backups is the newest.

    That is the case if the backups contradict each other, or if an unreadable snapshot may be newer
    than all readable backups.
    """
    if inventory.is_forked(timeline.cluster_id):
        raise _several_histories(inventory.location, timeline)
    if (snapshot := timeline.out_of_order_snapshot()) is not None:
        raise SnapshotRefused(
            reason=f"{snapshot.file.path} has the latest time, but earlier backups contain more changes: a clock "
            "was wrong, or a data directory was replaced by an older copy. Specify a time or a snapshot "
            "file"
        )
    if target.timeline is None and not timeline.parent_and_branch_index[0]:
        # This may be an empty cluster, founded after the disk of the real one was lost.
        require_only_damage([error for _, error in inventory.unreadable])
    end_s = timeline.backup_time_span().until_ms // 1000
    newer = [error for file, error in inventory.unreadable if file.unix_s >= end_s]
    if newer and target.revision is None:
        require_only_damage(newer)
        if not is_lenient:
            raise unrecoverable_time_error(inventory.location, [timeline], None, newer[0].reason)


def _several_histories(location: str, timeline: Timeline) -> SnapshotRefused:
    return SnapshotRefused(
        reason=f"{location} has an abandoned history of timeline {timeline.cluster_id:x}, because "
        "a data directory was replaced by an older copy. Specify a time or a snapshot file"
    )


@contextmanager
def open_snapshot_at_recovery_target(
    path: str,
    target: RecoveryTarget,
    identities: AgeIdentities,
    scratch_parent: str | None,
    tick: Tick,
    warn: Callable[[str], None],
) -> Iterator[SnapshotFileReader]:
    """Yield the data to restore from ``path`` as an open snapshot.

    If ``path`` is a snapshot file, it is opened directly. If it is a backup directory or bucket, a
    temporary snapshot is built for the time or revision in ``target``. The default target is the
    newest undamaged state. Temporary files go into ``scratch_parent``, by default into the system's
    temporary directory. Blocks; raises SnapshotRefused.
    """
    if not is_destination(path):
        if target != RecoveryTarget():
            raise SnapshotRefused(
                reason=f"{path} is not a backup directory: a time, a revision or a timeline "
                "requires the directory or bucket that has the archived changes"
            )
        with SnapshotFileReader(path, identities, scratch_dir=scratch_parent) as snapshot:
            yield snapshot
        return
    with scratch.temporary_directory(scratch_parent or "") as directory:
        built = os.path.join(directory, f"recovered{snapshot_file.SNAPSHOT_SUFFIX}")
        write_snapshot_at(path, target, built, warn=warn, identities=identities, tick=tick, accepts_older=True)
        with SnapshotFileReader(built) as snapshot:
            yield snapshot


def is_destination(path: str) -> bool:
    """Return whether ``path`` is a backup directory or bucket, and not a snapshot file. Blocks."""
    if not s3.is_s3_url(path):
        return os.path.isdir(path)
    if path.endswith((snapshot_file.SNAPSHOT_SUFFIX, encryption.ENCRYPTED_SUFFIX)):
        return False
    return path.endswith("/") or not s3.split_url(path)[1] or not storage.exists(path)


def require_only_damage(failures: list[SnapshotRefused]) -> None:
    """Raise the first of ``failures`` that is an I/O error or a missing decryption key.

    Only a damaged file justifies falling back to an older state. With a retry or the right key, the
    newer data could still be recovered.
    """
    for failure in failures:
        if isinstance(failure, KeyRequired) or storage.is_io_failure(failure):
            raise failure


@contextmanager
def _best_state(recovery: _Recovery, parent: str, tick: Tick, *, checks_first: bool = False) -> Iterator[LogReplayer]:
    """Yield the state at the recovery target, built by replaying archived changes on the newest
    usable snapshot.
    """
    reader, target, point, is_lenient = recovery
    last = point.last_index
    for base in _candidate_bases(recovery):
        must_reach = not is_lenient and target.revision is None and base.origin.index < last
        if must_reach and not reader.reaches(base.origin.first_replay_index, last):
            continue
        if not checks_first or _passes_preflight(recovery, base, parent, tick):
            with scratch.temporary_directory(parent) as directory:
                state = replay_from_snapshot(
                    reader,
                    base,
                    last,
                    target.revision,
                    directory,
                    tick,
                    is_target=base == point.snapshot,
                    checks_space=checks_first,
                )
                if state is not None and _is_target_history(recovery, base, state):
                    _require_target(reader, state, target, last, is_lenient)
                    yield state
                    return
        is_committed = not (base.origin.stale or base.origin.unconfirmed_entries)
        if target.unix_s is None and is_committed and isinstance(reader.failures[-1], HistoryMismatch):
            raise _several_histories(reader.location, reader.timeline)
    if target.revision is not None and not reader.failures:
        raise _unreachable_revision(reader, target.revision, "the oldest snapshot is newer", [])
    raise _unreachable(reader, target)


def _passes_preflight(recovery: _Recovery, base: ListedSnapshot, parent: str, tick: Tick) -> bool:
    """Read ``base`` and the changes after it, and return whether it is usable. If not, skip it.

    In a bucket, only the replay reads them. Raises SnapshotRefused if the replay would end too
    early, or would not fit in ``parent``.
    """
    reader, target, point, is_lenient = recovery
    if s3.is_s3_url(reader.location):
        preflight.require_free_bytes(base.file.path, 0, parent, base.file.size_bytes * base.summary.is_encrypted)
        return True
    last = point.last_index if target.revision is None else base.origin.index  # only a replay finds a revision
    try:
        manifest = preflight.read_verified_manifest(base.file.path, reader.identities, tick, parent)
        reached, peak_bytes = preflight.measure_replay(reader, manifest, last, tick)
    except SnapshotRefused as error:
        tick()  # raises if the cause was a cancellation
        reader.skip_unusable_file(base, _misfit(base, error) if isinstance(error, HistoryMismatch) else error)
        return False
    if reached < last:
        if not is_lenient:
            raise _unreachable(reader, target)
        require_only_damage(reader.failures)
    preflight.require_space(base.file.path, peak_bytes, parent)
    return True


def _candidate_bases(recovery: _Recovery) -> list[ListedSnapshot]:
    """Return the snapshots on which the target may be built, the best first."""
    point, revision = recovery.point, recovery.target.revision or 1 << 63
    bases = [
        base
        for base in reversed(recovery.reader.timeline.snapshots)
        if base.origin.index <= point.last_index and base.summary.revision <= revision
    ]
    return sorted(bases, key=lambda base: (base != point.snapshot, _is_later(base, recovery.target)))


def _is_later(base: ListedSnapshot, target: RecoveryTarget) -> bool:
    return target.unix_s is not None and to_ms(base.origin.unix_time_s) > to_ms(target.unix_s)


def _is_target_history(recovery: _Recovery, base: ListedSnapshot, state: LogReplayer) -> bool:
    """Return whether a replay on ``base`` has led into the target's history. If not, skip ``base``.

    A snapshot that was taken after the target time is suspect until a history mark clears it.
    """
    reader, wanted = recovery.reader, recovery.point.snapshot
    if base == wanted:
        return True
    if wanted is not None:
        reached = state.origin
        marks = wanted.origin.history_mark, reached.history_mark if reached.index == wanted.origin.index else 0
        is_foreign = marks_differ(*marks) or (reader.is_forked and not marks_prove_same(*marks))
    elif _is_later(base, recovery.target) and not state.is_base_proven:
        is_foreign = reader.is_forked
        if not is_foreign:
            reader.warn(
                f"{base.file.path} was taken after the target time. The result is wrong if a data directory "
                "was replaced by an older copy in between"
            )
    else:
        is_foreign = False
    if is_foreign:
        why = "it may belong to another history, because a data directory was replaced by an older copy"
        reader.skip_unusable_file(base, HistoryMismatch(reason=f"cannot use {base.file.path}: {why}"))
    return not is_foreign


def replay_from_snapshot(
    reader: TimelineReader,
    base: ListedSnapshot,
    last: int,
    revision: int | None,
    directory: str,
    tick: Tick,
    *,
    is_target: bool = False,
    checks_space: bool = False,
) -> LogReplayer | None:
    """Unpack the snapshot ``base``, replay archived log entries on it, and return the resulting
    state.

    The replay stops at log index ``last``, at the etcd revision ``revision`` or at a gap in the
    archive, whichever comes first. If the snapshot is damaged or the entries do not fit it,
    ``reader`` stops using it and None is returned. A snapshot that ``is_target`` itself need not
    fit the archive. With ``checks_space``, raises NotEnoughSpace before it unpacks a snapshot that does not fit.
    """
    state = None
    try:
        with SnapshotFileReader(base.file.path, reader.identities, scratch_dir=directory) as snapshot:
            if checks_space:
                databases = snapshot.manifest.databases[: 1 if reader.is_keyspace_only else None]
                preflight.require_free_bytes(base.file.path, sum(one.size_bytes for one in databases), directory)
            state = LogReplayer(snapshot, directory, tick, is_keyspace_only=reader.is_keyspace_only)
        if not is_target:
            _require_same_history(reader, base, state)
        if base.origin.index < last:
            _replay(reader, state, base.origin.first_replay_index, last, revision, tick)
    except preflight.NotEnoughSpace:
        raise
    except SnapshotRefused as error:
        tick()  # raises if the cause was a cancellation
        reader.skip_unusable_file(base, error if state is None else _misfit(base, error))
        return None
    return state


def _misfit(base: ListedSnapshot, error: SnapshotRefused) -> SnapshotRefused:
    if isinstance(error, HistoryMismatch):
        return HistoryMismatch(
            reason=f"{base.file.path} and the archived changes belong to different histories ({error.reason}), "
            "probably because a data directory was replaced by an older copy"
        )
    return SnapshotRefused(reason=f"the archived changes do not fit {base.file.path}: {error.reason}")


def _require_same_history(reader: TimelineReader, base: ListedSnapshot, state: LogReplayer) -> None:
    """Raise HistoryMismatch if the archived entries up to a snapshot's index did not lead to it.

    History marks decide if both sides have one. Otherwise the snapshot's pages are compared.
    """
    own_mark = base.origin.history_mark
    for segment, end in islice(reader.history_before(base.origin.index), _COMPARED_SEGMENTS):
        changes = reader.read_segment(segment) if segment.first_index <= end else []
        if changes is None:
            return
        newest_first = [change for change in reversed(changes) if change.log_index <= end and change.data]
        mark = mark_of(newest_first[0].data or b"") if newest_first else segment.previous_mark
        if marks_differ(own_mark, mark):
            raise HistoryMismatch(reason=f"they differ at or before entry {base.origin.index}")
        state.is_base_proven = marks_prove_same(own_mark, mark)
        if state.is_base_proven:
            return
        if reader.is_forked and segment.first_index <= end and _begins_after(segment, base):
            raise HistoryMismatch(reason=f"entry {end} was committed after the snapshot was taken")
        if state.require_base_contains(newest_first):
            return
        if newest_first:  # older marks are those of earlier indexes
            own_mark = UNKNOWN_MARK


def _begins_after(segment: ArchiveSegment, base: ListedSnapshot) -> bool:
    taken_ms = to_ms(base.origin.unix_time_s + COMMIT_TIME_PRECISION_S)
    return base.has_trusted_time and segment.period is not None and segment.period.from_ms > taken_ms


def _replay(
    reader: TimelineReader, state: LogReplayer, first: int, last: int, revision: int | None, tick: Tick
) -> None:
    with closing(reader.read_log_entries(first, last)) as changes:
        for change in changes:
            tick()
            if revision is not None and (following := state.etcd_revision_after_entry(change)) > revision:
                state.next_revision = following
                break
            state.apply(change)


def _require_target(
    reader: TimelineReader, state: LogReplayer, target: RecoveryTarget, last: int, is_lenient: bool
) -> None:
    if is_lenient or state.revision == target.revision:
        return
    if target.revision is not None and state.next_revision:
        why = "it was committed together with other revisions"
        nearest = [state.revision, state.next_revision]
        raise _unreachable_revision(reader, target.revision, why, nearest)
    if target.revision is not None and target.unix_s is None:
        why = "the archived changes end earlier, or have a gap"
        raise _unreachable_revision(reader, target.revision, why, [state.revision])
    if state.origin.index < last:
        raise _unreachable(reader, target)


def _unreachable(reader: TimelineReader, target: RecoveryTarget) -> SnapshotRefused:
    for failure in reader.failures:
        if isinstance(failure, KeyRequired):
            return failure
    why = (
        reader.failures[-1].reason
        if reader.failures
        else "it has no snapshot from before that moment from which the changes continue without a gap"
    )
    return unrecoverable_time_error(reader.location, [reader.timeline], target.unix_s, why)


def _unreachable_revision(reader: TimelineReader, revision: int, why: str, nearest: list[int]) -> SnapshotRefused:
    if len(nearest) < 2:
        later = (snapshot.summary.revision for snapshot in reader.timeline.snapshots)
        nearest = nearest + sorted(number for number in later if number > revision)[:1]
    named = " and ".join(f"revision {number}" for number in nearest) or "none"
    return RevisionUnreachable(
        reason=f"cannot recover revision {revision} of timeline {reader.timeline.cluster_id:x} "
        f"from {reader.location}: {why}. Nearest recoverable: {named}. `dqlite-py snapshot list` "
        "shows any other timelines",
        later_revision=next((number for number in nearest if number > revision), 0),
    )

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

from dqlite_py.backup.formats import scratch, snapshot_file
from dqlite_py.backup.formats.history import UNKNOWN_MARK, HistoryMismatch, mark_of, marks_differ, marks_prove_same
from dqlite_py.backup.formats.inventory import (
    BackupInventory,
    BackupLister,
    ListedSnapshot,
    Timeline,
    UnreadableSnapshot,
)
from dqlite_py.backup.formats.segment_builder import COMMIT_TIME_PRECISION_S
from dqlite_py.backup.formats.segments import ArchiveSegment, to_ms
from dqlite_py.backup.formats.snapshot_file import (
    DatabaseSource,
    SnapshotFileReader,
    SnapshotManifest,
    SnapshotOrigin,
    SnapshotRefused,
    SnapshotSummary,
    Tick,
)
from dqlite_py.backup.formats.snapshot_names import SnapshotName
from dqlite_py.backup.restore import preflight
from dqlite_py.backup.restore.replay import LogReplayer
from dqlite_py.backup.restore.targets import (
    RecoveryPoint,
    RecoveryTarget,
    choose_timeline,
    foreign_backups_error,
    point_at_time,
    unrecoverable_time_error,
)
from dqlite_py.backup.restore.timeline_reader import TimelineReader
from dqlite_py.backup.storage import encryption, s3
from dqlite_py.backup.storage import files as storage
from dqlite_py.backup.storage.encryption import NO_IDENTITIES, NO_RECIPIENTS, AgeIdentities, AgeRecipients, KeyRequired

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


def write_snapshot_at(
    location: str,
    target: RecoveryTarget,
    path: str,
    *,
    warn: Callable[[str], None],
    identities: AgeIdentities = NO_IDENTITIES,
    recipients: AgeRecipients = NO_RECIPIENTS,
    tick: Tick = snapshot_file.ignore_progress,
) -> SnapshotManifest:
    """Rebuild the cluster's data as of ``target``, and save it as the snapshot file ``path``.

    The data comes from the backups in ``location``. A ``target`` without a time or revision means
    the newest state. ``warn`` is called for each backup file that is skipped.

    Blocks. On failure, writes nothing and raises SnapshotRefused, which names the nearest
    recoverable points.
    """
    recovery = _plan(location, target, identities, warn)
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
) -> Iterator[tuple[SnapshotOrigin, list[DatabaseSource], int]]:
    """Yield the state at ``target`` as unsynced files below ``parent``, which the caller may move away.

    The third value is the highest revision that is known of the cluster's other timelines.
    The free space and local backups are checked before any file is written. Blocks; raises SnapshotRefused.
    """
    recovery = _plan(location, target, identities, warn)
    recovery.reader.is_keyspace_only = is_keyspace_only
    with (
        storage.translate_os_errors(f"cannot write to {parent}"),
        _best_state(recovery, parent, tick, checks_first=True) as state,
    ):
        yield _origin_of(recovery, state), state.sources, recovery.reader.revision_elsewhere


def _plan(location: str, target: RecoveryTarget, identities: AgeIdentities, warn: Callable[[str], None]) -> _Recovery:
    inventory = BackupLister(location, identities).list()
    reader = TimelineReader(inventory, choose_timeline(inventory, target), identities, warn)
    if target.timeline is None and not target.own_ids:
        require_no_hidden_cluster(inventory, reader.timeline)
        own = inventory.own_past([reader.timeline.cluster_id]).unreadable
        if foreign := [one for one in inventory.unreadable if one not in own and not may_become_readable(one.error)]:
            raise _hidden_cluster_error(foreign[0], reader.timeline)
    for unreadable in _relevant_unreadable(inventory, reader.timeline, target):
        warn(unreadable.error.reason)
    if target.unix_s is None:
        _require_known_end(inventory, reader.timeline, target)
        point = RecoveryPoint(reader.timeline.last_index)
    else:
        point = point_at_time(reader, target.unix_s, warn)
    reader.target_segment = point.segment
    return _Recovery(reader, target, point)


def _origin_of(recovery: _Recovery, state: LogReplayer) -> SnapshotOrigin:
    unix_s = recovery.target.unix_s
    if unix_s is not None and state.origin.index == recovery.point.last_index:
        return replace(state.origin, stale=False, unix_time_s=unix_s, has_reliable_time=True)
    return state.origin


def require_no_hidden_cluster(inventory: BackupInventory, timeline: Timeline) -> None:
    """Raise SnapshotRefused if an unreadable snapshot may be of the cluster that the operator means.

    ``timeline`` may be another site, or an empty cluster that was founded after the real one had lost its disk.
    """
    own = inventory.own_past([timeline.cluster_id]).unreadable
    newest_s = max((one.file.unix_s for one in timeline.snapshots), default=0)
    for one in inventory.unreadable:
        is_old_archive = isinstance(one.error, storage.ObjectArchived) and one.file.unix_s < newest_s
        # A name without a cluster id counts as own, which proves nothing. Any two of these signs are enough.
        signs = is_old_archive + (one in own) + bool(timeline.parent_and_branch_index[0])
        if signs < 2 and may_become_readable(one.error):
            raise _hidden_cluster_error(one, timeline) from one.error


def _hidden_cluster_error(unreadable: UnreadableSnapshot, timeline: Timeline) -> SnapshotRefused:
    return SnapshotRefused(
        reason=f"{unreadable.error.reason.rstrip('.')}. That file may be of another cluster; to restore timeline "
        f"{timeline.cluster_id:x} without it, name it with --timeline (for a server: --restore-timeline)"
    )


def _require_known_end(inventory: BackupInventory, timeline: Timeline, target: RecoveryTarget) -> None:
    """Raise SnapshotRefused if the backups contradict each other, or if an unreadable snapshot may be the newest."""
    if inventory.is_forked(timeline.cluster_id):
        raise _several_histories(inventory.location, timeline)
    if (snapshot := timeline.out_of_order_snapshot()) is not None:
        raise SnapshotRefused(
            reason=f"{snapshot.file.path} has the latest time, but earlier backups contain more changes: a clock "
            "was wrong, or a data directory was replaced by an older copy. Specify a time or a snapshot "
            "file"
        )
    end_s = timeline.backup_time_span().until_ms // 1000
    newer = [error for file, error in _relevant_unreadable(inventory, timeline, target) if file.unix_s >= end_s]
    if newer and target.revision is None:
        require_only_damage(newer)
        raise unrecoverable_time_error(inventory.location, [timeline], None, newer[0].reason)


def _relevant_unreadable(
    inventory: BackupInventory, timeline: Timeline, target: RecoveryTarget
) -> list[UnreadableSnapshot]:
    """Unless the target names its timeline, an unreadable file may also be the only snapshot of a successor."""
    if target.timeline is None and not target.own_ids:
        return inventory.unreadable
    cluster_ids = timeline.cluster_id, *(target.own_ids if target.timeline is None else ())
    files = {one.file for cluster_id in cluster_ids for one in inventory.unreadable_of(cluster_id)}
    return [one for one in inventory.unreadable if one.file in files]


def _several_histories(location: str, timeline: Timeline) -> SnapshotRefused:
    return SnapshotRefused(
        reason=f"{location} has an abandoned history of timeline {timeline.cluster_id:x}, because "
        "a data directory was replaced by an older copy, or a copy of a server has saved backups there. Specify a "
        "time or a snapshot file"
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
    newest state. Temporary files go into ``scratch_parent``, by default into the system's
    temporary directory. Blocks; raises SnapshotRefused.
    """
    if not is_destination(path):
        if not target.is_newest:
            raise SnapshotRefused(
                reason=f"{path} is not a backup directory: a time or a revision "
                "requires the directory or bucket that has the archived changes"
            )
        with SnapshotFileReader(path, identities, scratch_dir=scratch_parent) as snapshot:
            _require_wanted_cluster(snapshot, target)
            yield snapshot
        return
    with scratch.temporary_directory(scratch_parent or "") as directory:
        built = os.path.join(directory, f"recovered{snapshot_file.SNAPSHOT_SUFFIX}")
        write_snapshot_at(path, target, built, warn=warn, identities=identities, tick=tick)
        with SnapshotFileReader(built) as snapshot:
            yield snapshot


def _require_wanted_cluster(snapshot: SnapshotFileReader, target: RecoveryTarget) -> None:
    """Raise SnapshotRefused unless a snapshot file is of the timeline, or else of the past, that ``target`` selects."""
    path, origin = snapshot.path, snapshot.manifest.origin
    if target.timeline not in (None, origin.cluster_id):
        raise SnapshotRefused(reason=f"{path} is of timeline {origin.cluster_id:x}, not of {target.timeline:x}")
    if target.timeline is None and target.own_ids and origin.cluster_id not in (0, *target.own_ids):
        inventory = BackupLister(os.path.dirname(path) or ".").list()
        inherited = (inventory.ancestry(one).get(origin.cluster_id, -1) for one in target.own_ids)
        if origin.index > max(inherited):
            saved = ListedSnapshot(SnapshotName(path, "", 0, 0), SnapshotSummary(origin, 0, (), is_encrypted=False))
            raise foreign_backups_error(path, [Timeline(origin.cluster_id, [saved])], target)


def is_destination(path: str) -> bool:
    """Return whether ``path`` is a backup directory or bucket, and not a snapshot file. Blocks."""
    if not s3.is_s3_url(path):
        return os.path.isdir(path)
    if path.endswith((snapshot_file.SNAPSHOT_SUFFIX, encryption.ENCRYPTED_SUFFIX)):
        return False
    return path.endswith("/") or not s3.split_url(path)[1] or not storage.exists(path)


def require_only_damage(failures: list[SnapshotRefused]) -> None:
    """Raise the first of ``failures`` that is an I/O error or a missing decryption key.

    With a retry or the right key, such a file could still be read, so nobody is advised to give it up.
    """
    for failure in failures:
        if may_become_readable(failure):
            raise failure


def may_become_readable(failure: SnapshotRefused) -> bool:
    """Return whether a retry or the right private key may make a file readable."""
    return isinstance(failure, KeyRequired) or storage.is_io_failure(failure)


@contextmanager
def _best_state(recovery: _Recovery, parent: str, tick: Tick, *, checks_first: bool = False) -> Iterator[LogReplayer]:
    """Yield the state at the recovery target, built by replaying archived changes on the newest
    usable snapshot.
    """
    reader, target, point = recovery
    last = point.last_index
    for base in _candidate_bases(recovery):
        must_reach = target.revision is None and base.origin.index < last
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
                    _require_target(reader, state, target, last)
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
    reader, target, point = recovery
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
        raise _unreachable(reader, target)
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


def _require_target(reader: TimelineReader, state: LogReplayer, target: RecoveryTarget, last: int) -> None:
    if state.revision == target.revision:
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
        if isinstance(failure, KeyRequired) or (target.is_newest and storage.is_io_failure(failure)):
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

"""Point-in-time recovery: rebuilding the cluster's data as of a given time or revision.

Archived log entries are replayed on top of a snapshot.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import replace

from dqlite_py.backup import encryption, s3, scratch, snapshot_file, storage
from dqlite_py.backup.encryption import NO_IDENTITIES, NO_RECIPIENTS, AgeIdentities, AgeRecipients, KeyRequired
from dqlite_py.backup.inventory import BackupInventory, BackupLister, ListedSnapshot, Timeline, format_time
from dqlite_py.backup.replay import LogReplayer
from dqlite_py.backup.segments import to_ms
from dqlite_py.backup.snapshot_file import SnapshotFileReader, SnapshotManifest, SnapshotRefused, Tick
from dqlite_py.backup.targets import RecoveryTarget, choose_timeline, index_at_time, unrecoverable_time_error
from dqlite_py.backup.timeline_reader import TimelineReader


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
    inventory = BackupLister(location, identities).list()
    reader = TimelineReader(location, choose_timeline(inventory, target), identities, warn)
    is_lenient = accepts_older and target.unix_s is None and target.revision is None
    for unreadable in inventory.unreadable:
        warn(unreadable.error.reason)
    if target.unix_s is None:
        _require_known_end(inventory, reader.timeline, target, is_lenient)
        last = reader.timeline.last_index
    else:
        last = index_at_time(reader, target.unix_s, warn)
    parent = "" if s3.is_s3_url(path) else os.path.dirname(path) or "."
    with (
        storage.translate_os_errors(f"cannot write {path}"),
        _best_state(reader, target, last, is_lenient, parent, tick) as state,
    ):
        origin = state.origin
        if is_lenient and origin.index < last:
            _require_only_damage(reader.failures)
            warn(
                f"the newest changes are not recoverable. The result is the state of "
                f"{format_time(to_ms(origin.unix_time_s))}, at entry {origin.index} of {last}"
            )
        if target.unix_s is not None and origin.index == last:
            origin = replace(origin, stale=False, unix_time_s=target.unix_s, has_reliable_time=True)
        return snapshot_file.write_snapshot(path, origin, state.sources, tick, recipients)


def _require_known_end(
    inventory: BackupInventory, timeline: Timeline, target: RecoveryTarget, is_lenient: bool
) -> None:
    """Raise SnapshotRefused if it is unclear which of a cluster's backups is the newest.

    That is the case if the backups contradict each other, or if an unreadable snapshot may be newer
    than all readable backups.
    """
    if inventory.is_forked(timeline.cluster_id):
        raise SnapshotRefused(
            reason=f"{inventory.location} has an abandoned history of timeline {timeline.cluster_id:x}, because "
            "a data directory was replaced by an older copy. Specify a time or a snapshot file"
        )
    if (snapshot := timeline.out_of_order_snapshot()) is not None:
        raise SnapshotRefused(
            reason=f"{snapshot.file.path} has the latest time, but earlier backups contain more changes: a clock "
            "was wrong, or a data directory was replaced by an older copy. Specify a time or a snapshot "
            "file"
        )
    if target.timeline is None and not timeline.parent_and_branch_index[0]:
        # This may be an empty cluster, founded after the disk of the real one was lost.
        _require_only_damage([error for _, error in inventory.unreadable])
    end_s = timeline.backup_time_span().until_ms // 1000
    newer = [error for file, error in inventory.unreadable if file.unix_s >= end_s]
    if newer and target.revision is None:
        _require_only_damage(newer)
        if not is_lenient:
            raise unrecoverable_time_error(inventory.location, [timeline], None, newer[0].reason)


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
    if not _is_destination(path):
        if target != RecoveryTarget():
            raise SnapshotRefused(
                reason=f"{path} is not a backup directory: a time, a revision or a timeline "
                "requires the directory or bucket that has the archived changes"
            )
        with SnapshotFileReader(path, identities) as snapshot:
            yield snapshot
        return
    with scratch.temporary_directory(scratch_parent or "") as directory:
        built = os.path.join(directory, f"recovered{snapshot_file.SNAPSHOT_SUFFIX}")
        write_snapshot_at(path, target, built, warn=warn, identities=identities, tick=tick, accepts_older=True)
        with SnapshotFileReader(built) as snapshot:
            yield snapshot


def _is_destination(path: str) -> bool:
    if not s3.is_s3_url(path):
        return os.path.isdir(path)
    if path.endswith((snapshot_file.SNAPSHOT_SUFFIX, encryption.ENCRYPTED_SUFFIX)):
        return False
    return path.endswith("/") or not s3.split_url(path)[1] or not storage.exists(path)


def _require_only_damage(failures: list[SnapshotRefused]) -> None:
    """Raise the first of ``failures`` that is an I/O error or a missing decryption key.

    Only a damaged file justifies falling back to an older state. With a retry or the right key, the
    newer data could still be recovered.
    """
    for failure in failures:
        if isinstance(failure, KeyRequired) or storage.is_io_failure(failure):
            raise failure


@contextmanager
def _best_state(
    reader: TimelineReader, target: RecoveryTarget, last: int, is_lenient: bool, parent: str, tick: Tick
) -> Iterator[LogReplayer]:
    """Yield the state at the recovery target, built by replaying archived changes on the newest
    usable snapshot.
    """
    for base in reversed(reader.timeline.snapshots[:]):
        if base.origin.index > last or base.summary.revision > (target.revision or 1 << 63):
            continue
        if not is_lenient and target.revision is None and not _reaches(reader, base, last):
            continue
        with scratch.temporary_directory(parent) as directory:
            state = replay_from_snapshot(reader, base, last, target.revision, directory, tick)
            if state is None:
                continue
            _require_target(reader, state, target, last, is_lenient)
            yield state
            return
    if target.revision is not None and not reader.failures:
        raise _unreachable_revision(reader, target.revision, "the oldest snapshot is newer", [])
    raise _unreachable(reader, target)


def _reaches(reader: TimelineReader, base: ListedSnapshot, last: int) -> bool:
    chains = reader.timeline.segment_chains()
    return base.origin.index == last or any(c.continues_snapshot(base) and c.last_index >= last for c in chains)


def replay_from_snapshot(
    reader: TimelineReader, base: ListedSnapshot, last: int, revision: int | None, directory: str, tick: Tick
) -> LogReplayer | None:
    """Unpack the snapshot ``base``, replay archived log entries on it, and return the resulting
    state.

    The replay stops at log index ``last``, at the etcd revision ``revision`` or at a gap in the
    archive, whichever comes first. If the snapshot is damaged or the entries do not fit it,
    ``reader`` stops using it and None is returned.
    """
    try:
        with SnapshotFileReader(base.file.path, reader.identities) as snapshot:
            state = LogReplayer(snapshot, directory, tick)
    except SnapshotRefused as error:
        tick()  # raises if the cause was a cancellation
        reader.skip_unusable_file(base, error)
        return None
    if base.origin.index >= last:
        return state
    with closing(reader.read_log_entries(base.origin.first_replay_index, last)) as changes:
        for change in changes:
            tick()
            if revision is not None and (following := state.etcd_revision_after_entry(change)) > revision:
                state.next_revision = following
                break
            try:
                state.apply(change)
            except SnapshotRefused as error:
                reason = f"the archived changes do not fit {base.file.path}: {error.reason}"
                reader.skip_unusable_file(base, SnapshotRefused(reason=reason))
                return None
    return state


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
    return SnapshotRefused(
        reason=f"cannot recover revision {revision} of timeline {reader.timeline.cluster_id:x} "
        f"from {reader.location}: {why}. Nearest recoverable: {named}. `dqlite-py snapshot list` "
        "shows any other timelines"
    )

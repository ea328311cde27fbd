"""Verification that backups are recoverable, by restoring them into a scratch directory."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise
from typing import Final, NamedTuple

import apsw

from dqlite_py.backup.formats import scratch, snapshot_file
from dqlite_py.backup.formats.inventory import BackupInventory, ListedSnapshot, SegmentChain, Timeline
from dqlite_py.backup.formats.retention import BASE_TRIGGER
from dqlite_py.backup.formats.segments import to_ms
from dqlite_py.backup.formats.snapshot_file import DatabaseSource, SnapshotRefused
from dqlite_py.backup.restore.rewind import replay_from_snapshot
from dqlite_py.backup.restore.timeline_reader import TimelineReader
from dqlite_py.backup.storage.encryption import AgeIdentities, KeyRequired
from dqlite_py.replica.sqlite.integrity import database_problems

# Only damaged page trees count. The other findings of SQLite's integrity check, such as a row that
# violates its CHECK, were in the database before it was backed up.
_DAMAGE: Final = "*** in database main ***"


class VerificationResult(NamedTuple):
    """The result of restoring one snapshot and replaying the changes up to the next snapshot."""

    timeline: int | None  # None if the file's timeline is unknown
    name: str
    first_index: int
    last_index: int
    problem: str  # empty if the check passed


def verify_backups(
    inventory: BackupInventory, timelines: list[Timeline], identities: AgeIdentities
) -> Iterator[VerificationResult]:
    """Restore each snapshot, replay the changes after it, and check every resulting database.

    Blocks. Raises KeyRequired, or SnapshotRefused if the scratch directory is unusable.
    """
    for file, error in inventory.unreadable:
        yield VerificationResult(None, file.name, 0, 0, error.reason)
    for timeline in timelines:
        yield from _verify_timeline(inventory, timeline, identities)


def _verify_timeline(
    inventory: BackupInventory, timeline: Timeline, identities: AgeIdentities
) -> Iterator[VerificationResult]:
    reader = TimelineReader(inventory, timeline, identities, lambda _: None)
    chains = timeline.segment_chains()
    for base, following in zip(timeline.snapshots, [*timeline.snapshots[1:], None], strict=False):
        last = next((chain.last_index for chain in chains if chain.continues_snapshot(base)), base.origin.index)
        last = min(last, following.origin.index) if following else last
        problem = _restore(reader, base, last, following)
        yield VerificationResult(timeline.cluster_id, base.file.name, base.origin.index, last, problem)
    oldest = min((snapshot.origin.first_replay_index for snapshot in timeline.snapshots), default=0)
    for segment in reader.timeline.segments[:]:  # redundant copies, which no replay has read
        is_unread = segment.name not in reader.verified_segments and segment.last_index >= oldest
        if is_unread and reader.read_segment(segment) is None:
            problem = _problem(reader.failures.pop())
            yield VerificationResult(
                timeline.cluster_id, segment.name, segment.first_index, segment.last_index, problem
            )
    if chains and timeline.lacks_base_snapshot():
        problem = "no snapshot precedes these changes without a gap, so they are not recoverable"
        newest = chains[-1]
        yield VerificationResult(
            timeline.cluster_id, newest.last_segment.name, newest.first_index, newest.last_index, problem
        )
    for earlier, chain in pairwise(chains):
        if _follows_lost_file(reader, chain):
            first, last = earlier.last_index + 1, chain.first_index - 1
            problem = f"the changes before this file, entries {first} to {last}, are missing"
            yield VerificationResult(timeline.cluster_id, chain.segments[0].name, first, last, problem)


def _follows_lost_file(reader: TimelineReader, chain: SegmentChain) -> bool:
    """Return whether the gap before a chain is a lost file, which makes changes up to a later snapshot useless.

    An archiver also leaves a gap after an outage. But it then saves a base snapshot, and its first
    period begins with its first change instead of continuing that of an earlier file.
    """
    later = (one for one in reader.timeline.snapshots if one.origin.first_replay_index >= chain.first_index)
    snapshot, first = next(later, None), chain.segments[0]
    if snapshot is None or snapshot.origin.trigger == BASE_TRIGGER or snapshot.origin.index < chain.first_index:
        return False
    changes = reader.read_segment(first) if first.previous_mark else None
    commit_s = next((change.unix_s for change in changes or () if change.data), None)
    return first.period is not None and commit_s is not None and first.period.from_ms < to_ms(commit_s)


def _restore(reader: TimelineReader, base: ListedSnapshot, last: int, following: ListedSnapshot | None) -> str:
    """Test-restore a snapshot and the archived changes up to log index ``last``.

    Returns a description of the problem found, or an empty string.
    """
    reader.failures.clear()
    try:
        with scratch.temporary_directory() as directory:
            state = replay_from_snapshot(reader, base, last, None, directory, snapshot_file.ignore_progress)
            if reader.failures or state is None:
                return "; ".join(map(_problem, reader.failures))
            if state.origin.index != last:
                return f"the changes after entry {state.origin.index} are missing"
            is_comparable = following is not None and following.origin.index == last
            if following and is_comparable and following.summary.revision != state.revision:
                return f"replaying its changes ends at a revision that differs from that of {following.file.name}"
            return next(filter(None, map(_damage_in, state.sources)), "")
    except OSError as error:
        raise SnapshotRefused(
            reason=f"cannot restore {base.file.path} for the check: {error.strerror}. Set TMPDIR "
            "to a directory with enough free space"
        ) from error


def _problem(error: SnapshotRefused) -> str:
    if isinstance(error, KeyRequired):
        raise error
    return error.reason


def _damage_in(source: DatabaseSource) -> str:
    try:
        with snapshot_file.open_immutable(source.path) as connection:
            problems = database_problems(connection)
    except apsw.Error as error:
        return f"database {source.name} is damaged: {error}"
    damage = [problem.removeprefix(_DAMAGE) for problem in problems if problem.startswith(_DAMAGE)]
    return f"database {source.name} is damaged: {' '.join(damage[0].split())}" if damage else ""

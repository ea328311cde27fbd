"""Rewinds to times at which the order of stamps and samples is not the order of the log."""

from __future__ import annotations

from pathlib import Path

import pytest

from dqlite_py.backup.formats import segments
from dqlite_py.backup.formats.segment_builder import CommitSample, CommitSamples, SegmentBuilder
from dqlite_py.backup.formats.snapshot_file import SnapshotRefused
from dqlite_py.backup.restore.rewind import RecoveryTarget
from dqlite_py.backup.storage.encryption import NO_RECIPIENTS
from dqlite_py.raft import Entry, EntryKind
from dqlite_py.replica.core import entries
from tests.backup.archives import rewind_to
from tests.backup.fake_member import CLUSTER
from tests.backup.segments import BASE, other_database_entry, save


def write(index: int, unix_s: int, *, is_stepped: bool = False) -> Entry:
    data = entries.with_stamp(other_database_entry(), unix_s * 1_000_000, True, is_stepped)
    return Entry(1, index, EntryKind.NORMAL, data)


def sample(samples: CommitSamples, applied: int, unix_s: int, steps: int = 0) -> CommitSample:
    taken = CommitSample(applied, unix_s, unix_s, steps)
    samples.add(taken)
    return taken


def archived(tmp_path: Path, builder: SegmentBuilder) -> Path:
    """Return a directory with a snapshot at ``BASE`` and the builder's segments."""
    place = tmp_path / "backup"
    save(place)
    builder.finish_batch()
    for batch in builder.finished_batches:
        segments.write_segment(str(place), *segments.encode_segment("n1", CLUSTER, batch, 3000.0, NO_RECIPIENTS))
    return place


def test_a_time_that_was_repeated_after_an_idle_period_is_refused(tmp_path: Path) -> None:
    samples, out = CommitSamples(), tmp_path / "out.zip"
    builder = SegmentBuilder(samples, BASE, 1, None)
    builder.add(write(BASE + 1, 2000))
    for unix_s in range(2000, 2051):
        sample(samples, BASE + 1, unix_s)
    builder.add(write(BASE + 2, 2020, is_stepped=True))  # the clocks went back by 30 s
    builder.record_idle_until(sample(samples, BASE + 2, 2060, steps=1))
    place = archived(tmp_path, builder)
    with pytest.raises(SnapshotRefused, match="--revision"):
        rewind_to(place, out, RecoveryTarget(2030.0))
    assert rewind_to(place, out, RecoveryTarget(2010.0)).origin.index == BASE + 1
    assert rewind_to(place, out, RecoveryTarget(2055.0)).origin.index == BASE + 2


def test_a_slow_commit_is_not_taken_for_a_step_of_the_clock(tmp_path: Path) -> None:
    samples, out = CommitSamples(), tmp_path / "out.zip"
    builder = SegmentBuilder(samples, BASE, 1, None)
    builder.add(write(BASE + 1, 1990))
    builder.record_idle_until(sample(samples, BASE + 1, 2003))
    builder.finish_batch()
    last = sample(samples, BASE + 2, 2010)
    builder.add(write(BASE + 2, 2000))  # proposed at 2000 s, committed at 2004 s
    builder.record_idle_until(last)
    place = archived(tmp_path, builder)
    assert rewind_to(place, out, RecoveryTarget(2001.0)).origin.index == BASE + 1
    assert rewind_to(place, out, RecoveryTarget(2005.0)).origin.index == BASE + 2


@pytest.mark.parametrize("is_split", [False, True])
def test_an_election_after_an_idle_period_is_not_taken_for_a_step_of_the_clock(tmp_path: Path, is_split: bool) -> None:
    samples = CommitSamples()
    stopped, successor = (SegmentBuilder(samples, BASE, 1, None) for _ in range(2))
    for builder in stopped, successor:
        builder.add(write(BASE + 1, 2000))
    stopped.record_idle_until(sample(samples, BASE + 1, 2050))
    stopped.finish_batch()
    successor.add(Entry(2, BASE + 2, EntryKind.NORMAL, b""))
    if is_split:
        successor.finish_batch()
    successor.record_idle_until(sample(samples, BASE + 2, 2060))
    successor.finished_batches += stopped.finished_batches
    manifest = rewind_to(archived(tmp_path, successor), tmp_path / "out.zip", RecoveryTarget(2030.0))
    assert manifest.origin.index in (BASE + 1, BASE + 2)


def test_members_may_date_the_last_write_before_an_election_differently(tmp_path: Path) -> None:
    samples = CommitSamples()
    stopped, successor = SegmentBuilder(samples, BASE, 1, 1_990_000), SegmentBuilder(samples, BASE, 1, 1_990_000)
    stopped.record_idle_until(sample(samples, BASE, 2001))
    for builder in stopped, successor:
        builder.add(write(BASE + 1, 2000))
    stopped.finish_batch()
    successor.add(Entry(2, BASE + 2, EntryKind.NORMAL, b""))
    successor.record_idle_until(sample(samples, BASE + 2, 2005))
    successor.finished_batches += stopped.finished_batches
    manifest = rewind_to(archived(tmp_path, successor), tmp_path / "out.zip", RecoveryTarget(2000.5))
    assert manifest.origin.index == BASE + 2

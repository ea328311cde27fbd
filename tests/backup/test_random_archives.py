"""Rewind and retention on random archives, compared with a model. The seed is the test's id."""

from __future__ import annotations

import re
from collections import Counter
from pathlib import Path
from random import Random

import pytest

from dqlite_py.backup.formats import retention
from dqlite_py.backup.formats.inventory import BackupLister, ListedSnapshot, Timeline, format_time
from dqlite_py.backup.formats.retention import RetentionPolicy
from dqlite_py.backup.formats.segments import to_ms
from dqlite_py.backup.formats.snapshot_file import SnapshotManifest, SnapshotRefused
from dqlite_py.backup.restore.rewind import write_snapshot_at
from dqlite_py.backup.restore.targets import RecoveryTarget
from dqlite_py.backup.restore.time_input import parse_time
from tests.backup.history_model import FIRST_REVISION, START_MS, HistoryModel, KeyspaceState, damage_file

SEEDS = [0, 1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 100))]
PROBES = 8  # of each kind
FOREIGN = ("notes.txt", "photos-2024.zip", "scheduled-n1-x.zip", "n1-7-9-1-3.changes", ".hidden")


def rewind(history: HistoryModel, unix_ms: int | None = None, revision: int | None = None) -> SnapshotManifest:
    target = RecoveryTarget(None if unix_ms is None else unix_ms / 1000, revision, history.cluster_id)
    out = history.place.parent / "out.zip"
    out.unlink(missing_ok=True)
    try:
        return write_snapshot_at(str(history.place), target, str(out), warn=lambda _: None)
    except SnapshotRefused:
        assert not out.exists()
        raise


def exact_at_time(history: HistoryModel, unix_ms: int) -> KeyspaceState:
    state = history.state_in(rewind(history, unix_ms))
    assert state in history.states_at(unix_ms), f"wrong state at {format_time(unix_ms)}"
    return state


def exact_at_revision(history: HistoryModel, revision: int) -> None:
    assert history.state_in(rewind(history, revision=revision)).revision == revision


def timeline_of(history: HistoryModel) -> Timeline:
    return BackupLister(str(history.place)).list().timeline(history.cluster_id)


def times_in_windows(history: HistoryModel, rng: Random) -> list[int]:
    """Return the ends of each window and times inside, except those that the clock repeated."""
    times = [
        unix_ms
        for window in timeline_of(history).recovery_windows()
        for unix_ms in (*window.period, rng.randint(*window.period))
        if not history.is_repeated(unix_ms)
    ]
    return rng.sample(times, min(len(times), 2 * PROBES))


def require_named_points(history: HistoryModel, refusal: SnapshotRefused) -> None:
    nearest = refusal.reason.partition("Nearest recoverable: ")[2]
    for revision in re.findall(r"revision (\d+)", nearest):
        exact_at_revision(history, int(revision))
    for text in re.findall(r"(\S+Z) \(", nearest):
        if not history.is_repeated(unix_ms := to_ms(parse_time(text))):
            exact_at_time(history, unix_ms)


def probe(history: HistoryModel, rng: Random, *, is_damaged: bool) -> Counter[str]:
    """Rewind to random points, and count the outcomes. Damage shows only when a file is read."""
    times = [rng.randint(START_MS - 2000, history.now_ms + 2000) for _ in range(PROBES)]
    times += rng.choices(history.boundaries_ms(), k=PROBES)
    revisions = range(FIRST_REVISION - 1, history.states[-1].revision + 2)
    attempts = [(exact_at_time, unix_ms) for unix_ms in times]
    outcomes: Counter[str] = Counter()
    for check, point in attempts + [(exact_at_revision, r) for r in rng.choices(revisions, k=PROBES)]:
        try:
            check(history, point)
            outcomes["exact"] += 1
        except SnapshotRefused as refusal:
            outcomes["refused"] += 1
            if not is_damaged:
                require_named_points(history, refusal)
    return outcomes


@pytest.mark.parametrize("seed", SEEDS)
def test_a_rewind_is_exact_or_refused(tmp_path: Path, seed: int) -> None:
    rng, place = Random(seed), tmp_path / "backup"
    history = HistoryModel(place, rng).run(100)
    outcomes: Counter[str] = Counter()
    for _ in range(2):  # with all files, and after some were deleted
        for unix_ms in times_in_windows(history, rng):
            exact_at_time(history, unix_ms)
            outcomes["exact"] += 1
        outcomes += probe(history, rng, is_damaged=False)
        files = sorted(place.iterdir())
        for path in rng.sample(files, len(files) // 8):
            path.unlink()
    files = sorted(place.iterdir())
    for path in rng.sample(files, len(files) // 5):
        damage_file(path, rng)
    outcomes += probe(history, rng, is_damaged=True)
    assert outcomes.keys() == {"exact", "refused"}


# --- retention ------------------------------------------------------------------------------------
def shared_destination(place: Path, rng: Random) -> list[HistoryModel]:
    """Return two timelines in one directory, which also has files that are not backups."""
    first = HistoryModel(place, rng).run(60)
    second = HistoryModel(place, rng, cluster_id=8, start_ms=first.now_ms + 60_000).run(60)
    for name in FOREIGN:
        (place / name).write_bytes(b"not a backup")
    return [first, second]


def random_policy(rng: Random) -> RetentionPolicy:
    return RetentionPolicy(rng.randint(1, 3), rng.choice((0.0, 0.0, 1.0, 150.0)))


def recoverable(history: HistoryModel, rng: Random) -> dict[int, SnapshotManifest]:
    """Return the results of rewinds to random times in the windows."""
    return {unix_ms: rewind(history, unix_ms) for unix_ms in times_in_windows(history, rng)}


def names_in(place: Path) -> set[str]:
    return {path.name for path in place.iterdir()}


def files_of(timeline: Timeline) -> set[str]:
    return {s.name for s in timeline.segments} | {s.file.name for s in timeline.snapshots}


def served_by(timeline: Timeline, before: dict[int, SnapshotManifest], kept: set[str]) -> list[int]:
    """Return the times that the snapshots named in ``kept`` gave with the timeline's changes."""

    def serves(base: ListedSnapshot, unix_ms: int, index: int) -> bool:
        is_earlier = base.origin.index <= index and to_ms(base.origin.unix_time_s) <= unix_ms
        return is_earlier and any(
            c.continues_snapshot(base) and c.last_index >= index for c in timeline.segment_chains()
        )

    bases = [snapshot for snapshot in timeline.snapshots if snapshot.file.name in kept]
    # A time that no segment covers is recoverable only from the snapshot of that very moment.
    lost = {to_ms(s.origin.unix_time_s) for s in timeline.snapshots if s not in bases}
    return [
        unix_ms
        for unix_ms, manifest in before.items()
        if unix_ms not in lost and any(serves(base, unix_ms, manifest.origin.index) for base in bases)
    ]


@pytest.mark.parametrize("seed", SEEDS)
def test_a_server_prunes_only_its_own_expired_backups(tmp_path: Path, seed: int) -> None:
    rng, place = Random(seed), tmp_path / "backup"
    other, own = rng.sample(shared_destination(place, rng), 2)
    newest = own.save_scheduled()  # retention follows each snapshot
    timeline, results, policy = timeline_of(own), recoverable(own, rng), random_policy(rng)
    manual = {s.file.name for s in timeline.snapshots if not s.origin.trigger}
    protected = {*FOREIGN, *manual, *files_of(timeline_of(other))}
    before, deleted, now_s = names_in(place), list[str](), own.now_ms / 1000
    inventory, members = BackupLister(str(place)).list(), ("n1", "n2", "n3")
    retention.prune_automatic_backups(inventory, own.cluster_id, members, policy, now_s, deleted.append)
    after = names_in(place)
    assert sorted(Path(path).name for path in deleted) == sorted(before - after)
    assert protected <= after
    scheduled = [s for s in timeline.snapshots if s.origin.trigger == "schedule" and s.has_trusted_time]
    young = [s for s in scheduled if not 0 < policy.max_age_s < now_s - s.origin.unix_time_s]
    assert newest.name in after
    assert [s for s in scheduled if s.file.name in after] == young[-policy.max_count :]
    for unix_ms in served_by(timeline, results, after - manual):
        exact_at_time(own, unix_ms)


@pytest.mark.parametrize("seed", SEEDS)
def test_prune_keeps_the_newest_good_snapshot_of_each_timeline(tmp_path: Path, seed: int) -> None:
    rng, place = Random(seed), tmp_path / "backup"
    histories = shared_destination(place, rng)
    expected = [(h, timeline_of(h), recoverable(h, rng)) for h in histories]
    damaged = set()
    for history in rng.sample(histories, rng.randint(1, 2)):
        path = history.save_scheduled()
        damage_file(path, rng, keeps_manifest=rng.random() < 0.7)
        damaged.add(path.name)
    before, deleted, now_s = names_in(place), list[str](), histories[-1].now_ms / 1000
    inventory = BackupLister(str(place)).list()
    retention.prune_destination(inventory, "", random_policy(rng), now_s, deleted.append, lambda _: None)
    after = names_in(place)
    assert sorted(Path(path).name for path in deleted) == sorted(before - after)
    assert set(FOREIGN) <= after
    for history, timeline, results in expected:
        good = [snapshot for snapshot in timeline.snapshots if not snapshot.origin.stale]
        kept = [snapshot.origin.index for snapshot in good if snapshot.file.name in after]
        assert good[-1].origin.index in kept
        for unix_ms in served_by(timeline, results, after - damaged):
            exact_at_time(history, unix_ms)
        remaining = timeline_of(history)
        oldest = remaining.snapshots[0].origin.index
        if not inventory.unreadable:  # otherwise it is unknown which changes are needed
            assert all(segment.last_index >= oldest for segment in remaining.segments)

"""The archive of ``--snapshot-history`` meets the live history, stays within its bound, and yields to writes."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from dqlite_py.backup.formats import segments
from dqlite_py.backup.formats.inventory import BackupLister
from dqlite_py.backup.restore.targets import RecoveryTarget
from dqlite_py.backup.storage.encryption import NO_IDENTITIES
from dqlite_py.backup.tasks import archive_bound
from dqlite_py.backup.tasks.health import DestinationHealth
from dqlite_py.cli.main import main
from dqlite_py.lib.config import SnapshotConfig
from dqlite_py.replica.core.free_space import FreeSpaceFloors
from harness.processes import Cluster, ServerProcess, eventually
from harness.products import Dqlite, Options
from tests.backup.archives import rewind_to, segments_in
from tests.backup.fake_member import NOON_S
from tests.backup.small_disks import free_bytes, leave_free, mounted
from tests.backup.writing_member import WritingMember, digests_in

MIB = 1 << 20
DISK_BYTES = 200 * MIB
LIMIT_BYTES = DISK_BYTES // 20
FLOORS = FreeSpaceFloors.for_capacity(DISK_BYTES)
FLAGS = ("--snapshot-schedule=@yearly", "--snapshot-history=48h")


def archive_bytes(place: Path) -> int:
    return sum(segment.size_bytes for segment in segments_in(place) if segment.is_compressed)


class Site:
    """A fake member with a bounded archive, on virtual time."""

    def __init__(self, place: Path, seed: int = 0, **settings) -> None:
        self.place, self.member = place, WritingMember(Random(seed), page_count=65)
        self.config = replace(SnapshotConfig("0 0 1 1 *", directory=str(place), history_s=48 * 3600), **settings)

    def write(self, count: int, *, every_s: float = 10, pages: int = 1, then: Callable = bool) -> DestinationHealth:
        """Run the member for ``count`` writes, and compact after each. ``then`` is called between them."""

        async def script() -> None:
            await asyncio.sleep(1)
            for _ in range(count):
                self.member.write(pages)
                self.member.revision = self.member.compact_revision = self.member.applied_index
                await asyncio.sleep(every_s)
                then()

        return self.member.run(self.config, count * every_s + 15, script)

    def assert_recoverable(self, scratch: Path) -> None:
        assert digests_in(rewind_to(self.place, scratch / "out.zip")) == self.member.digests()


def test_a_snapshot_is_saved_at_once_and_compacted_changes_do_not_wait_for_the_interval(tmp_path: Path) -> None:
    site = Site(tmp_path / "backup", mirror=str(tmp_path / "mirror"))
    health = site.write(3, then=lambda: site.assert_recoverable(tmp_path))
    assert (len(site.member.saved), int(health.archive_start_unix_s)) == (2, NOON_S)
    assert [one.suffix for one in (tmp_path / "mirror").iterdir()] == [".zip"]


def test_changes_that_the_live_history_has_share_one_file(tmp_path: Path) -> None:
    site = Site(tmp_path)

    async def script() -> None:
        for _ in range(25):
            await asyncio.sleep(10)
            site.member.write()
            site.member.revision += 1

    site.member.run(site.config, 310, script)
    (segment,) = segments_in(tmp_path)
    assert len(segments.read_segment(str(tmp_path), segment, NO_IDENTITIES)) == 25


def test_the_archive_does_not_seem_stalled_after_the_clock_was_corrected(tmp_path: Path) -> None:
    site = Site(tmp_path)
    site.member.clock_error_s = lambda elapsed_s: -1e8 if elapsed_s < 8 else 0
    assert site.write(0).archived_unix_s > NOON_S


def test_changes_expire_by_age_without_any_scheduled_snapshot(tmp_path: Path) -> None:
    site = Site(tmp_path / "backup", history_s=200)

    def check() -> None:
        now_s = site.member.now_s()
        reach_s = now_s - site.member.health.destinations[0].archive_start_unix_s
        assert min(200, now_s - NOON_S - 1) <= reach_s <= 380

    site.write(40, every_s=20, then=check)
    assert len(list(site.place.glob("*.zip"))) <= 4
    site.assert_recoverable(tmp_path)


@pytest.mark.parametrize("error_s", [0, -1e7, 1e7], ids=["right", "behind", "ahead"])
def test_a_step_of_the_clock_ages_a_snapshot_by_at_most_one_interval(tmp_path: Path, error_s: float) -> None:
    site = Site(tmp_path, schedule="* * * * *", retention=100, max_age_s=400, history_s=0)
    site.member.clock_error_s = lambda elapsed_s: error_s if 245 < elapsed_s < 290 else 0
    seen: set[Path] = set()

    def check() -> None:
        seen.update(present := set(tmp_path.glob("scheduled-*.zip")))
        assert len(seen) > 6 or present == seen

    site.write(90, then=check)
    ages_s = [NOON_S + 900 - int(one.stem.rpartition("-")[2]) for one in tmp_path.glob("scheduled-*.zip")]
    assert 340 < max(ages_s) < 480


@pytest.mark.parametrize("error_s", [-1e7, 1e7], ids=["behind", "ahead"])
def test_a_wrong_clock_expires_no_changes(tmp_path: Path, error_s: float) -> None:
    site = Site(tmp_path, history_s=3600)
    site.write(3)
    before, true_error_s = set(segments_in(tmp_path)), site.member.clock_error_s

    def save() -> None:
        site.member.write_snapshot(str(tmp_path / f"base-n1-{int(site.member.now_s())}.zip"), "base")

    site.member.clock_error_s = lambda elapsed_s: true_error_s(elapsed_s) + (error_s if elapsed_s < 25 else 0)
    site.write(5, then=save)
    assert {one for one in before if one.first_index <= one.last_index} <= set(segments_in(tmp_path))


def test_repeated_steps_of_the_clock_expire_no_changes(tmp_path: Path) -> None:
    """Each step happens while the server is stopped, and each start saves a scheduled snapshot."""
    site, written = Site(tmp_path, schedule="0 * * * *"), set()
    true_error_s = site.member.clock_error_s
    for days in (-30, 0, 30, 60, 90, 120, 150):
        site.member.clock_error_s = lambda elapsed_s, days=days: true_error_s(elapsed_s) + days * 86400
        site.write(2)
        written |= {one for one in segments_in(tmp_path) if one.first_index <= one.last_index}
    assert len(site.member.saved) > 5
    assert written <= set(segments_in(tmp_path))


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 10))])
def test_frequent_snapshots_do_not_shorten_the_history(tmp_path: Path, seed: int) -> None:
    random, history_s = Random(seed), 900
    site = Site(tmp_path / "backup", seed, schedule="* * * * *", retention=random.randint(1, 4), history_s=history_s)
    states: list[tuple[float, list[str]]] = []

    def check() -> None:
        now_s = site.member.now_s()
        states.append((now_s - 5, site.member.digests()))
        assert len(list(site.place.glob("*.zip"))) <= site.config.retention + 8
        if random.random() < 0.1:
            assert main(["snapshot", "prune", f"--dir={site.place}", "--retention=1"]) == 0
            then_s, digests = next(one for one in states if one[0] >= now_s - history_s)
            if then_s < now_s - 30:
                assert digests_in(rewind_to(site.place, tmp_path / "out.zip", RecoveryTarget(then_s))) == digests, seed

    health = site.write(100, every_s=25, then=check)
    assert history_s <= states[-1][0] - health.archive_start_unix_s < 2 * history_s


def test_the_archive_of_an_earlier_timeline_counts_towards_the_size_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(archive_bound, "MAX_ARCHIVE_BYTES", 40_000)
    site = Site(tmp_path)
    site.write(6)
    old, snapshots = set(segments_in(tmp_path)), set(tmp_path.glob("*.zip"))
    site.member.branch_origin = site.member.cluster_id, site.member.applied_index
    site.member.cluster_id += 1
    site.write(1)
    assert old <= set(segments_in(tmp_path))
    sizes = []
    site.write(12, then=lambda: sizes.append(archive_bytes(tmp_path)))
    assert max(sizes) <= 40_000
    assert old.isdisjoint(segments_in(tmp_path))
    assert snapshots <= set(tmp_path.glob("*.zip"))


def test_a_restored_copy_spares_the_archive_of_an_original_that_still_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(archive_bound, "MAX_ARCHIVE_BYTES", 40_000)
    site = Site(tmp_path)
    site.write(6)
    site.member.branch_origin = site.member.cluster_id, site.member.applied_index
    last = max(segments_in(tmp_path), key=lambda one: one.written_unix_s)
    later_name = last.name.replace(f"-{last.written_unix_s}.", f"-{last.written_unix_s + 3600}.")
    (tmp_path / last.name).rename(tmp_path / later_name)  # the original writes it after the copy has started
    original = set(segments_in(tmp_path))
    site.member.cluster_id += 1
    site.write(13)
    assert original <= set(segments_in(tmp_path))


@pytest.mark.parametrize("history_s", [600, 48 * 3600])
def test_a_history_that_the_size_limit_cuts_short_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, history_s: int
) -> None:
    monkeypatch.setattr(archive_bound, "MAX_ARCHIVE_BYTES", 20_000)
    site = Site(tmp_path, history_s=history_s)
    assert 0 < site.write(40).audit.short_history_s < 150


def test_the_first_snapshot_outlasts_retention_before_the_first_changes_are_archived(tmp_path: Path) -> None:
    site = Site(tmp_path, schedule="* * * * *", retention=1)
    first_index = site.member.applied_index

    async def script() -> None:
        for _ in range(40):  # without a compaction, the changes wait for the archive's interval
            await asyncio.sleep(10)
            site.member.write(1)

    site.member.run(site.config, 420, script)
    timeline = BackupLister(str(tmp_path)).list().timeline(site.member.cluster_id)
    assert min(window.first_index for window in timeline.recovery_windows()) == first_index
    assert len(timeline.snapshots) <= 4


def test_a_young_or_just_extended_history_is_not_short(tmp_path: Path) -> None:
    site = Site(tmp_path, history_s=100)
    lengths = set()
    for history_s in (100, 48 * 3600):
        site.config = replace(site.config, history_s=history_s)
        site.write(16, every_s=50, then=lambda: lengths.add(site.member.health.destinations[0].audit.short_history_s))
    assert lengths == {None}


def test_the_bound_spares_the_archive_of_snapshot_changes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(archive_bound, "MAX_ARCHIVE_BYTES", 20_000)
    site = Site(tmp_path / "backup", archive_interval_s=5)
    site.write(10)
    assert archive_bytes(site.place) == 0
    before, site.config = set(site.place.iterdir()), replace(site.config, archive_interval_s=0)
    site.write(15)
    assert before <= set(site.place.iterdir())
    assert 0 < archive_bytes(site.place) <= 20_000
    site.assert_recoverable(tmp_path)


@pytest.mark.extended
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 12))])
def test_random_shortages_and_gaps_keep_the_bound_and_the_space_for_writes(tmp_path: Path, seed: int) -> None:
    random = Random(seed)
    with mounted(tmp_path / "disk", DISK_BYTES) as disk:
        site = Site(disk / "backup", seed)
        site.member.data_dir = str(disk)
        for free_mib in (150, *random.choices((26, 40, 58, 63, 64, 66, 70, 150), k=5 if seed else 2)):
            leave_free(disk, free_mib * MIB)

            def check(floor_bytes: int = min(free_mib * MIB, FLOORS.temporary_bytes)) -> None:
                assert archive_bytes(site.place) <= LIMIT_BYTES
                assert free_bytes(disk) >= floor_bytes

            site.write(random.randint(20, 60), pages=random.choice((8, 64, 64)), then=check)
            assert 1 <= len(list(site.place.glob("*.zip"))) <= 7
            site.member.elect()
            if random.random() < 0.3:  # as after a Raft snapshot
                site.member.compacted_index = site.member.applied_index
        (disk / "filler").unlink()
        health = site.write(3)
        assert (health.archive_error, health.snapshot_error, health.retention_error) == ("", "", "")
        site.assert_recoverable(tmp_path)


@pytest.mark.extended
def test_only_a_lasting_shortage_erases_the_archive(tmp_path: Path) -> None:
    with mounted(tmp_path / "disk", DISK_BYTES) as disk:
        site = Site(disk / "backup")
        site.member.data_dir = str(disk)
        site.write(5)
        sizes = [archive_bytes(site.place)]
        leave_free(disk, 58 * MIB)
        site.write(2, every_s=350, then=lambda: sizes.append(archive_bytes(site.place)))
        assert sizes[0] == sizes[1] > sizes[2]


# --- real servers ---------------------------------------------------------------------------------
def place_of(member: ServerProcess) -> Path:
    return member.address.directory / "data-snapshots"


def assert_each_archive_reaches_a_compaction(cluster: Cluster, scratch: Path) -> None:
    client = cluster.wait_leader().client
    revision, status = client.put(b"last", b"").header.revision, client.status()
    client.compact(revision)
    for member in cluster.members:
        lister = BackupLister(str(place_of(member)))

        def is_archived(lister: BackupLister = lister) -> bool:
            return lister.list().timeline(status.header.cluster_id).recoverable_index() >= status.raftAppliedIndex

        eventually(is_archived, f"the archive of {member.name}", 120.0, 0.5)
    for member in cluster.members:
        member.kill()  # it may be about to trim its archive
        assert rewind_to(place_of(member), scratch / "out.zip").revision == revision


@pytest.mark.process
def test_a_server_that_joined_later_has_its_own_archive_after_a_change_of_leader(tmp_path: Path, capsys) -> None:
    trimming = ("--snapshot-count=10", "--snapshot-catchup-entries=1")
    with Cluster(Dqlite(), 2, options=Options(extra=(*FLAGS, *trimming))) as cluster:
        first, second = cluster.members
        first.start()
        for _ in range(50):
            first.client.put(b"early", b"")
        second.start()
        cluster.wait_voters()
        cluster.move_leader_to(second)

        def status(*words: str) -> str:
            main(["status", "--cluster", f"--endpoints={second.address.client}", *words])
            return capsys.readouterr().out

        eventually(
            lambda: all(row["backups"][0]["archive_start_unix_s"] for row in json.loads(status("-ojson"))), "the bases"
        )
        assert " on n2" in status()
        assert_each_archive_reaches_a_compaction(cluster, tmp_path)


@pytest.mark.process
@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", range(2))
def test_a_busy_server_on_a_nearly_full_disk_keeps_the_bound_and_refuses_no_write(tmp_path: Path, seed: int) -> None:
    """The load has ten times the writes of an idle k3s, with values that are large enough to reach the bound."""
    random, options = Random(seed), Options(heartbeat_ms=300, election_ms=3000, extra=FLAGS)
    with (
        mounted(tmp_path / "n1", DISK_BYTES) as disk,
        Cluster(Dqlite(), 3, options=options, directory=tmp_path) as cluster,
    ):
        small, trims = cluster.start().members[0], 0
        for free_mib in (0, 0, 0, *random.sample((55, 65, 75, 85, 95), 5)):
            if free_mib:
                leave_free(disk, free_mib * MIB)
            began_s = time.monotonic()
            for number in range(1, 301):
                revision = small.client.put(b"lease/%d" % (number % 10), random.randbytes(16_000)).header.revision
                if number % 100 == 0:
                    small.client.compact(revision - 50)
                assert archive_bytes(place_of(small)) <= LIMIT_BYTES
                time.sleep(max(0, began_s + number / 26.5 - time.monotonic()))
            trims += small.log().count(b"archive trimmed")
            random.choice(cluster.members).restart()
            cluster.wait_voters()
            cluster.move_leader_to(random.choice(cluster.members))
        assert trims
        (disk / "filler").unlink()
        assert_each_archive_reaches_a_compaction(cluster, tmp_path)

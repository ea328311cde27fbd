"""Members that share a bucket or a directory: what they list, and what they notice although they list little."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from dqlite_py.backup.formats import segments
from dqlite_py.backup.formats.inventory import fork_marker_name
from dqlite_py.backup.tasks import archive_bound
from dqlite_py.lib.config import SnapshotConfig
from tests.backup.bucket_site import DAY_S, NAMES, Site, add_other_clusters
from tests.backup.fake_member import CLUSTER, NOON_S
from tests.backup.hosted_bucket import PLACE, HostedBucket, hosted_bucket

pytestmark = pytest.mark.extended

YEARLY = "0 0 1 1 *"
EVERY_MINUTE = SnapshotConfig(YEARLY, directory=PLACE, archive_interval_s=60)
BOUNDED = SnapshotConfig(YEARLY, directory=PLACE, history_s=48 * 3600)
LIST = "ListObjectsV2"


@pytest.fixture
def bucket(monkeypatch: pytest.MonkeyPatch) -> Iterator[HostedBucket]:
    with hosted_bucket(monkeypatch) as started:
        yield started


@pytest.fixture
def crowded(bucket: HostedBucket) -> HostedBucket:
    """A bucket with so many files of another cluster that no audit lists all of them within an hour."""
    add_other_clusters(bucket, 1, 1000)
    return bucket


@pytest.fixture(params=["bucket", "directory"])
def place(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    return str(tmp_path / "share") if request.param == "directory" else request.getfixturevalue("crowded") and PLACE


def reset_counts(bucket: HostedBucket) -> None:
    bucket.requests.clear()
    bucket.sent_bytes.clear()


def complete_listings(bucket: HostedBucket) -> int:
    return sum(one[:2] == (LIST, "") for one in bucket.requests)


def recent_writers(site: Site, age_s: float) -> set[str]:
    return {one.member_name for one in site.timeline().segments if one.written_unix_s > site.leader.now_s() - age_s}


# --- costs ----------------------------------------------------------------------------------------
def test_uploads_and_snapshots_list_no_more_in_a_fuller_bucket(bucket: HostedBucket, tmp_path: Path) -> None:
    site = Site(tmp_path, SnapshotConfig("*/5 * * * *", 2, directory=PLACE, archive_interval_s=60))

    async def script() -> None:
        add_other_clusters(bucket, 3, 500)
        await site.start(*NAMES)
        await site.write_for(200)
        assert complete_listings(bucket) <= 3 * 2 * len(NAMES)  # of two pages each
        reset_counts(bucket)
        await site.write_for(900)
        assert (await site.errors(), complete_listings(bucket)) == ([], 0)
        assert bucket.sent_bytes[LIST] < 15 * 20_000  # one complete listing has 500,000
        assert (len(site.timeline().snapshots), recent_writers(site, 600)) == (2, {"n1"})
        assert len(site.timeline().segments) <= 10
        await asyncio.sleep(60)
        site.assert_recoverable()

    site.run(script)


@pytest.mark.long
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("other_clusters", [0, 39])
def test_a_day_of_archiving_lists_less_than_50_mb(bucket: HostedBucket, tmp_path: Path, other_clusters: int) -> None:
    """Each cluster has at least 7,200 files. `status --cluster` runs every minute. Pass -s to see the figures."""
    site = Site(tmp_path, SnapshotConfig("0 12 * * *", 6, directory=PLACE, archive_interval_s=60))

    def report(subject: str) -> None:
        requests = dict(Counter(one.operation for one in bucket.requests))
        print(f"\n{subject}: {bucket.sent_bytes[LIST] / 1e6:.1f} MB of listings, {len(bucket.files)} files, {requests}")

    async def script() -> None:
        site.add_earlier_backups(bucket, days=6, files_per_day=1440)
        add_other_clusters(bucket, other_clusters, 7200)
        reset_counts(bucket)
        await site.start(*NAMES)
        await site.write_for(600)
        report("the start")
        reset_counts(bucket)
        while site.leader.now_s() < NOON_S + 600 + DAY_S:
            await site.write_for(60)
            assert await site.errors() == []
        report("a day")
        assert bucket.sent_bytes[LIST] < 50e6
        await asyncio.sleep(60)
        site.assert_recoverable()

    site.run(script)


def test_a_busy_bounded_archive_takes_a_few_requests_for_each_file(crowded: HostedBucket, tmp_path: Path) -> None:
    site = Site(tmp_path, BOUNDED)

    async def script() -> None:
        await site.start(*NAMES)
        await site.write_for(600)
        reset_counts(crowded)
        await site.write_for(600, every_s=0.25, pages=5)
        assert (crowded.count("PutObject") > 20, complete_listings(crowded)) == (True, 0)
        assert len(crowded.requests) < 5 * crowded.count("PutObject")

    site.run(script)


# --- one writer -----------------------------------------------------------------------------------
@pytest.mark.parametrize("seed", range(3))
def test_one_member_writes_across_kills_and_restarts(crowded: HostedBucket, tmp_path: Path, seed: int) -> None:
    site = Site(tmp_path, EVERY_MINUTE, seed)

    async def assert_settles_on(writer: str) -> None:
        await site.write_for(360)
        reset_counts(crowded)
        await site.write_for(180)
        assert (complete_listings(crowded), recent_writers(site, 180)) == (0, {writer})

    async def script() -> None:
        await site.start("n3", "n2", "n1")
        await assert_settles_on("n1")
        await site.kill("n1")
        await site.write_for(20)
        await asyncio.sleep(120)
        site.assert_recoverable()
        await assert_settles_on("n2")
        await site.start("n1")
        await assert_settles_on("n1")
        assert (await site.errors(), len(site.timeline().segment_chains())) == ([], 1)

    site.run(script)


def test_a_standby_archives_what_a_compaction_removes_after_the_writer_has_died(place: str, tmp_path: Path) -> None:
    site = Site(tmp_path, SnapshotConfig(YEARLY, directory=place, history_s=48 * 3600))

    async def script() -> None:
        await site.start(*NAMES)
        for _ in range(4):
            await site.write_for(100)
            site.compact()
            await asyncio.sleep(60)
            site.assert_recoverable()
        assert recent_writers(site, 300) == {"n1"}
        await site.kill("n1")
        await site.write_for(20)
        site.compact()
        await asyncio.sleep(40)
        site.assert_recoverable()

    site.run(script)


# --- lost and foreign files -----------------------------------------------------------------------
@pytest.mark.parametrize("lost", ["everything", "snapshot"])
def test_the_writer_replaces_a_lost_base(crowded: HostedBucket, tmp_path: Path, lost: str) -> None:
    site = Site(tmp_path, EVERY_MINUTE)

    async def script() -> None:
        await site.start(*NAMES)
        await site.write_for(300)
        timeline = site.timeline()
        names = [one.file.name for one in timeline.snapshots]
        for name in names + [one.name for one in timeline.segments if lost == "everything"]:
            del crowded.files[name]
        await site.write_for(80)
        await asyncio.sleep(70)
        site.assert_recoverable()

    site.run(script)


def test_status_finds_a_lost_segment_and_its_return(crowded: HostedBucket, tmp_path: Path) -> None:
    site = Site(tmp_path, EVERY_MINUTE)

    async def script() -> None:
        await site.start("n1")
        await site.write_for(400)
        name = site.timeline().segments[-3].name
        content = crowded.files.pop(name)
        reset_counts(crowded)
        await asyncio.sleep(200)
        assert await site.errors() == [f"{PLACE}/{name} is missing"]
        crowded.files[name] = content
        await asyncio.sleep(60)
        assert (await site.errors(), complete_listings(crowded)) == ([], 0)

    site.run(script)


def test_a_writer_stops_at_the_segment_of_a_copy_and_resumes_once_the_files_are_moved(
    crowded: HostedBucket, tmp_path: Path
) -> None:
    site = Site(tmp_path, EVERY_MINUTE)

    async def script() -> None:
        await site.start(*NAMES)
        await site.write_for(300)
        own, tail = set(crowded.files), site.timeline().segments[-1]
        batch = segments.SegmentBatch(tail.last_index + 1, tail.last_index + 99, 1, None, [], 1, tail.last_mark, 3)
        crowded.files[segments.encode_segment("n1", CLUSTER, batch, NOON_S, ())[0].name] = b""
        await site.write_for(100)
        assert (len(crowded.files.keys() - own), fork_marker_name(CLUSTER) in crowded.files) == (2, True)
        assert "copy" in (await site.errors())[0]
        await site.write_for(200)
        reset_counts(crowded)
        await site.write_for(100)
        assert complete_listings(crowded) == 0
        crowded.files.clear()
        await site.write_for(200)
        await asyncio.sleep(70)
        assert await site.errors() == []
        site.assert_recoverable()

    site.run(script)


# --- the bound ------------------------------------------------------------------------------------
@pytest.mark.parametrize("limit", ["age", "size"])
def test_a_shared_archive_keeps_its_bound_beside_a_member_without_one(
    place: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    monkeypatch.setattr(archive_bound, "MAX_ARCHIVE_BYTES", 150_000 if limit == "size" else 1 << 30)
    history_s = 1200 if limit == "age" else 48 * 3600
    site = Site(tmp_path, SnapshotConfig("*/5 * * * *", 2, directory=place, history_s=history_s))

    async def script() -> None:
        await site.start("n1", history_s=0)
        await site.start("n2", "n3")
        for number in range(14):
            await site.write_for(300, every_s=50)
            site.compact()
            if number == 8:
                await site.kill("n2")
        await asyncio.sleep(10)
        timeline = site.timeline()
        (window,) = (one for one in timeline.recovery_windows() if one.first_index < one.last_index)
        length_s, size_bytes = (
            (window.period[1] - window.period[0]) / 1000,
            sum(s.size_bytes for s in timeline.segments),
        )
        assert 1200 <= length_s <= 2400 if limit == "age" else 75_000 < size_bytes <= 150_000
        assert await site.errors() == []
        site.assert_recoverable()

    site.run(script)


def test_the_bound_cuts_no_hole_into_the_archive_of_a_member_without_a_bound(place: str, tmp_path: Path) -> None:
    site = Site(tmp_path, SnapshotConfig("*/10 * * * *", 100, directory=place, history_s=600))

    async def script() -> None:
        await site.start("n1")
        await site.start("n2", archive_interval_s=60)
        await site.write_for(2400)
        (chain,) = site.timeline().segment_chains()
        assert chain.first_index <= 5
        assert sum(one.member_name == "n2" for one in chain.segments) >= 38

    site.run(script)


# --- locks and archive classes --------------------------------------------------------------------
@pytest.mark.parametrize("history_s", [0, 600], ids=["every minute", "bounded"])
def test_a_write_once_bucket_gets_each_backup_once(bucket: HostedBucket, tmp_path: Path, history_s: int) -> None:
    config = SnapshotConfig("*/5 * * * *", 100, directory=PLACE, archive_interval_s=0 if history_s else 60)
    site, bucket.is_write_once = Site(tmp_path, config), True

    async def script() -> None:
        await site.start(*NAMES, history_s=history_s)
        await site.write_for(1900)
        site.compact()
        await asyncio.sleep(70)
        site.assert_recoverable()
        assert len([one for one in site.timeline().snapshots if one.file.unix_s > NOON_S + 600]) == 4
        assert all("cannot delete" in error for error in await site.errors())
        assert any(one.retention_failures for one in await site.status()) == bool(history_s)
        bucket.is_write_once = False
        await site.write_for(700)
        assert await site.errors() == []

    site.run(script)


def test_a_bucket_without_the_rights_to_clean_up_uploads_causes_no_failure(
    bucket: HostedBucket, tmp_path: Path
) -> None:
    denied, site = ("AbortMultipartUpload", "ListMultipartUploads"), Site(tmp_path, EVERY_MINUTE)
    bucket.refuse = lambda request: (403, "AccessDenied") if request.operation in denied else None

    async def script() -> None:
        await site.start(*NAMES)
        await site.write_for(300)
        assert (await site.errors(), len(bucket.uploads)) == ([], len(NAMES))

    site.run(script)


def test_a_policy_that_allows_listing_only_the_whole_prefix_is_enough(crowded: HostedBucket, tmp_path: Path) -> None:
    site = Site(tmp_path, EVERY_MINUTE)
    crowded.refuse = lambda request: (403, "AccessDenied") if request.operation == LIST and request.name else None

    async def script() -> None:
        await site.start("n1")
        await site.write_for(100)
        await asyncio.sleep(60)
        assert await site.errors() == []
        site.assert_recoverable()

    site.run(script)


@pytest.mark.parametrize("restarts", [False, True])
def test_status_fails_only_if_the_newest_backup_is_archived(
    bucket: HostedBucket, tmp_path: Path, restarts: bool
) -> None:
    site = Site(tmp_path, SnapshotConfig("*/5 * * * *", 2, directory=PLACE, archive_interval_s=60))

    async def script() -> None:
        await site.start("n1")
        await site.write_for(420)
        bucket.archived = set(bucket.files)
        assert "archive storage class" in (await site.errors())[0]
        if restarts:
            await site.kill("n1")
            await site.start("n1")
        await site.write_for(900)
        (health,) = await site.status()
        assert (await site.errors(), health.audit.check_error) == ([], "")

    site.run(script)

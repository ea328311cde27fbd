"""Real servers back up to a bucket that throttles, expires credentials, locks objects and archives them."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random

import pytest

from dqlite_py.backup.formats.inventory import BackupLister, Timeline
from dqlite_py.backup.tasks.listing import FEW_FILES
from dqlite_py.cli.main import main
from harness import mixed_versions
from harness.processes import Cluster, eventually
from harness.products import Dqlite, Options, Product
from tests.backup.bucket_site import add_other_clusters
from tests.backup.hosted_bucket import PLACE, SLOW_DOWN, HostedBucket, hosted_bucket, use_credentials_file

pytestmark = pytest.mark.process

EVERY_SECOND = ("--snapshot-changes=1s",)
BOUNDED = ("--snapshot-schedule=* * * * *", "--snapshot-history=48h")


@pytest.fixture
def bucket(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[HostedBucket]:
    monkeypatch.setenv("KIT_STARTS", "whole")  # the servers need this process's environment
    with hosted_bucket(monkeypatch) as started:
        use_credentials_file(monkeypatch, started, f"{tmp_path}/credentials")
        add_other_clusters(started, 1, 3 * FEW_FILES)
        yield started


class Story:
    """A cluster, and the writes that it has acknowledged."""

    def __init__(self, cluster: Cluster, random: Random) -> None:
        self._cluster, self._random, self._lister = cluster, random, BackupLister(PLACE)
        self._cluster_id = cluster.wait_leader().client.status().header.cluster_id
        self._values: dict[bytes, bytes] = {}

    def timeline(self) -> Timeline:
        return self._lister.list().timeline(self._cluster_id)

    def write(self) -> None:
        """Write some keys, and compact, which makes a bounded archive upload them."""
        client = self._cluster.wait_leader().client
        for _ in range(self._random.randint(1, 9)):
            key, value = b"key/%d" % self._random.randrange(60), self._random.randbytes(self._random.randrange(9000))
            revision = client.put(key, value).header.revision
            self._values[key] = value
        client.compact(revision)

    def wait_archived(self) -> None:
        index = self._cluster.wait_leader().client.status().raftAppliedIndex
        eventually(lambda: self.timeline().recoverable_index() >= index, "the writes to be archived", 180.0, 0.5)

    def assert_restored_by(self, product: Product) -> None:
        with Cluster(product, 1) as restored:
            restored.members[0].command += [f"--restore={PLACE}", f"--restore-timeline={self._cluster_id:x}"]
            found = restored.start().members[0].client.range(b"key/", range_end=b"key0").kvs
            assert {one.key: one.value for one in found} == self._values


def shared_options(flags: tuple[str, ...]) -> Options:
    return Options(heartbeat_ms=300, election_ms=3000, extra=(f"--snapshot-dir={PLACE}", *flags))


@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 8))])
def test_every_archived_write_is_restored(bucket: HostedBucket, tmp_path: Path, seed: int) -> None:
    print(f"seed {seed}")
    random, throttle, bucket.is_write_once = Random(seed), Random(seed), True
    bucket.refuse = lambda _: SLOW_DOWN if throttle.random() < 0.08 else None

    def rotate_credentials() -> None:
        with bucket.lock:
            bucket.rotate_credentials(os.environ["AWS_SHARED_CREDENTIALS_FILE"])

    def archive_old_objects() -> None:
        flags = f"--dir={PLACE}", f"--name=manual{len(bucket.files)}"
        assert main(["snapshot", "save", *flags, f"--endpoints={cluster.wait_leader().address.client}"]) == 0
        *older, newest = (timeline := story.timeline()).snapshots
        bucket.archived |= {one.file.name for one in older if one.origin.index < newest.origin.index}
        bucket.archived |= {one.name for one in timeline.segments if one.last_index < newest.origin.index}

    def lose(name: str) -> None:
        cluster[name].kill()
        story.write()
        story.wait_archived()
        cluster[name].start()

    with Cluster(Dqlite(), 3, options=shared_options(BOUNDED if seed % 2 else EVERY_SECOND)) as cluster:
        story = Story(cluster.start(), random)
        story.wait_archived()
        steps: list[Callable[[], None]] = [
            lambda: lose(cluster.wait_leader().name),
            lambda: lose(story.timeline().segments[-1].member_name),
            *[archive_old_objects, story.wait_archived] * 2,
            *[rotate_credentials] * 4,
        ]
        for step in random.sample(steps, len(steps)):
            story.write()
            step()
        story.write()
        story.wait_archived()
    assert bucket.archived
    story.assert_restored_by(Dqlite())


@pytest.mark.long
@pytest.mark.timeout(900)
def test_an_undo_on_a_standby_finds_compacted_changes_after_the_writer_has_died(bucket: HostedBucket) -> None:
    with Cluster(Dqlite(), 3, options=shared_options(("--snapshot-schedule=@yearly", BOUNDED[1]))) as cluster:
        story = Story(cluster.start(), Random(0))
        for _ in range(3):
            story.write()
            story.wait_archived()
        cluster["n1"].kill()
        client = cluster.wait_leader().client
        client.put(b"/app/color", b"blue")
        client.delete(b"/app/color")
        story.write()
        story.wait_archived()
        words = "--prefix=/app/", f"--dir={PLACE}", f"--endpoints={cluster['n3'].address.client}", "--yes"
        assert main(["snapshot", "restore", *words]) == 0
        assert client.get(b"/app/color") == b"blue"


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("flags", [EVERY_SECOND, BOUNDED], ids=["every second", "bounded"])
@pytest.mark.parametrize("released_name", ["n1", "n2"])
def test_members_of_two_versions_take_turns_at_one_archive(
    bucket: HostedBucket, flags: tuple[str, ...], released_name: str
) -> None:
    def assert_only_writer(name: str) -> None:
        def writes_alone() -> bool:
            known = story.timeline().segments
            for _ in range(3):
                story.write()
                story.wait_archived()
            return {one.member_name for one in story.timeline().segments if one not in known} == {name}

        eventually(writes_alone, f"{name} to be the only writer", 240.0)

    with Cluster(Dqlite(), 3, options=shared_options(flags)) as cluster:
        mixed_versions.runs_as(cluster, cluster[released_name], released := mixed_versions.released_server())
        story = Story(cluster.start(), Random(0))
        assert_only_writer("n1")
        cluster["n1"].kill()
        story.write()
        story.wait_archived()
        cluster["n1"].start()
        story.write()
        story.wait_archived()
    assert len(story.timeline().segment_chains()) == 1
    for product in (Dqlite(), released):
        story.assert_restored_by(product)


@pytest.mark.long
def test_a_clean_stop_in_a_write_once_bucket_does_not_excuse_a_later_kill(bucket: HostedBucket) -> None:
    flags = ("--auto-restore", f"--snapshot-dir={PLACE}", "--snapshot-schedule=@yearly")
    bucket.files.clear()  # an automatic restore needs a prefix of its own
    bucket.is_write_once = True
    with Cluster(size=1, options=Options(extra=flags)) as cluster:
        (member,) = cluster.start().members
        member.terminate()
        member.start()
        seen = member.client.put(b"key", b"lost").header.revision
        member.kill()
        shutil.rmtree(member.address.data_dir)
        member.start()
        assert member.client.put(b"key", b"new").header.revision > seen

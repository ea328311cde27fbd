"""Defragmentation on real servers blocks no client, and shrinks the files of all members."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from dqlite_py.pb import rpc_pb2 as rpc
from harness.processes import Cluster, ServerProcess, eventually
from harness.products import Options

pytestmark = pytest.mark.process

KEYS = 100
VALUE = bytes(60_000)


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster(options=Options(snapshot_count=50)) as cluster:
        yield cluster.start()


def size_of(member: ServerProcess) -> int:
    size: int = member.client.status().dbSize
    return size


def file_bytes(member: ServerProcess) -> int:
    files: list[Path] = list(member.address.data_dir.rglob("*.sqlite"))
    return sum(path.stat().st_size for path in files)


def fill_and_empty(member: ServerProcess) -> None:
    client = member.client
    for number in range(KEYS):
        client.put(b"large/%d" % number, VALUE)
    client.call(rpc.DeleteRangeRequest(key=b"large/", range_end=b"large0"))
    client.call(rpc.CompactionRequest(revision=client.revision(), physical=True), 60.0)


class BusyClient:
    """A client thread that writes and reads continuously, and records its first error."""

    def __init__(self, member: ServerProcess) -> None:
        self.client = member.client
        self.done = 0
        self.error: Exception | None = None
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def _run(self) -> None:
        try:
            while not self._stop.is_set():
                key = b"busy/%d" % (self.done % 10)
                self.client.put(key, b"%d" % self.done)
                found = self.client.range(key).kvs[0].value
                assert found == b"%d" % self.done
                self.done += 1
        except Exception as error:
            self.error = error

    def __enter__(self) -> BusyClient:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()


@pytest.mark.core
def test_reads_and_writes_continue_while_the_database_shrinks(cluster: Cluster) -> None:
    first, second, third = cluster.members
    fill_and_empty(second)
    cluster.wait_same_revision()
    before = size_of(third)
    assert before > KEYS * len(VALUE)
    with BusyClient(third) as busy:
        eventually(lambda: busy.done > 2, "the first requests")
        done = busy.done
        second.client.raw("/etcdserverpb.Maintenance/Defragment", b"", 60.0)
        meanwhile = busy.done - done
    assert busy.error is None
    assert meanwhile > 0
    cluster.wait_same_revision()
    for member in cluster.members:
        assert size_of(member) < before // 10
    hashes = {m.client.call(rpc.HashKVRequest()).hash for m in cluster.members}
    assert len(hashes) == 1

    def files_are_short() -> bool:
        for _ in range(20):
            first.client.put(b"checkpoint", b"")
        return all(file_bytes(member) < before // 4 for member in cluster.members)

    eventually(files_are_short, "shorter files on all members")


def test_killing_the_leader_during_defragmentation_leaves_a_consistent_database(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    other = next(member for member in cluster.members if member is not leader)
    fill_and_empty(other)
    before = size_of(other)
    defragmenting = threading.Thread(target=_defragment, args=(other,))
    defragmenting.start()
    eventually(lambda: size_of(other) < before, "the first steps")
    leader.kill()
    defragmenting.join()
    cluster.wait_leader(cluster.running())
    other.client.raw("/etcdserverpb.Maintenance/Defragment", b"", 60.0)
    leader.start()
    cluster.wait_same_revision()
    for member in cluster.members:
        assert size_of(member) < before // 10
    everything = rpc.HashRequest().SerializeToString()
    answers = [m.client.raw("/etcdserverpb.Maintenance/Hash", everything) for m in cluster.members]
    assert len({rpc.HashResponse.FromString(answer).hash for answer in answers}) == 1


def _defragment(member: ServerProcess) -> None:
    try:
        member.client.raw("/etcdserverpb.Maintenance/Defragment", b"", 60.0)
    except Exception as error:
        print("the defragmentation was cut short:", error)

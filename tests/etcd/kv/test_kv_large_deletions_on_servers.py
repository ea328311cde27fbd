"""Deletions that exceed a log entry, on real servers with their default size limits."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from dqlite_py.backup.restore.targets import RecoveryTarget
from dqlite_py.pb import rpc_pb2 as rpc
from harness.memory import peak_bytes, reset_peak
from harness.mixed_versions import CURRENT_SERVER, released_server, runs_as
from harness.processes import Cluster, ServerProcess
from harness.products import Options
from harness.recovery import snapshot
from tests.backup.archives import manifest_of, rewind_to, wait_recoverable
from tests.kit.fakes.single_etcd import op_delete, op_put

pytestmark = pytest.mark.process

LEASE, TIMEOUT_S, MIB = 7, 1800.0, 1 << 20
TENANT = {"key": b"/tenant/", "range_end": b"/tenant0"}


class Keys(NamedTuple):
    """A number of keys of one size, whose values are their numbers."""

    number: int
    key_bytes: int

    def in_order(self) -> Iterator[tuple[bytes, bytes]]:
        for number in range(self.number):
            yield (b"/tenant/%08d" % number).ljust(self.key_bytes, b"k"), b"%d" % number

    def put(self, server: ServerProcess) -> None:
        server.client.grant(100_000, LEASE)
        pairs, per_txn = self.in_order(), min(128, MIB // self.key_bytes)

        def put_next(batch: list[tuple[bytes, bytes]]) -> None:
            server.client.txn(rpc.TxnRequest(success=[op_put(*pair, lease=LEASE) for pair in batch]), TIMEOUT_S)

        with ThreadPoolExecutor(4) as pool:
            list(pool.map(put_next, iter(lambda: list(islice(pairs, per_txn)), [])))

    def assert_deleted(self, responses: Iterator[Any], revision: int, *, with_prev_kv: bool = False) -> None:
        """Check that the next response of a watch, with its fragments, is the deletion of these keys."""
        expected, has_more = self.in_order(), True
        while has_more:
            response = next(responses)
            for event, (key, value) in zip(response.events, expected, strict=False):
                found = (event.type, event.kv.key, event.kv.mod_revision, event.prev_kv.value)
                assert found == (1, key, revision, value * with_prev_kv)
            has_more = response.fragment
        assert next(expected, None) is None
        assert response.events[-1].kv.key.startswith(b"/tenant/%08d" % (self.number - 1))


LONG_KEYS = Keys(1200, 30_000)  # their tombstones and index entries have more than 48 MiB


def delete(server: ServerProcess, method: str) -> Any:
    requests = {
        "range": rpc.DeleteRangeRequest(**TENANT),
        "prev_kv": rpc.TxnRequest(success=[op_put(b"other"), op_delete(**TENANT, prev_kv=True)]),
        "revoke": rpc.LeaseRevokeRequest(ID=LEASE),
    }
    return server.client.call(requests[method], TIMEOUT_S)


def assert_empty_and_identical(cluster: Cluster) -> None:
    revision = cluster.wait_same_revision(TIMEOUT_S)
    hashes = {one.client.call(rpc.HashKVRequest(revision=revision), TIMEOUT_S).hash for one in cluster.members}
    assert len(hashes) == 1
    assert not any(one.client.range(**TENANT, count_only=True, timeout_s=TIMEOUT_S).count for one in cluster.members)


def delete_under_watch(cluster: Cluster, keys: Keys, method: str, report: Callable[[str], None] = print) -> None:
    """Delete the keys through a follower, and check the response and a watcher on each member."""
    leader = cluster.wait_leader()
    first, second = (one for one in cluster.members if one is not leader)
    before = leader.client.status().header
    with leader.client.watch(TIMEOUT_S) as whole, first.client.watch(TIMEOUT_S) as fragments:
        whole.watch_key(**TENANT)
        fragments.watch_key(**TENANT, fragment=True, prev_kv=True)
        response = delete(first, method)
        report("deleted")
        revision = before.revision + 1
        assert response.header.revision == revision
        if method == "prev_kv":
            previous = response.responses[1].response_delete_range.prev_kvs
            assert all(pair == (one.key, one.value) for one, pair in zip(previous, keys.in_order(), strict=True))
        keys.assert_deleted(whole, revision)
        keys.assert_deleted(fragments, revision, with_prev_kv=True)
    with second.client.watch(TIMEOUT_S) as late:
        late.watch_key(**TENANT, start_revision=revision)
        keys.assert_deleted(late, revision)
    report("watched")
    assert leader.client.status().header.raft_term == before.raft_term


def test_a_deletion_larger_than_an_entry_reaches_its_client_and_all_watchers() -> None:
    with Cluster(options=Options(election_ms=5000)) as cluster:  # a busy machine must not cause an election
        leader = cluster.start().wait_leader()
        LONG_KEYS.put(leader)
        follower = next(one for one in cluster.members if one is not leader)
        assert len(follower.client.time_to_live(LEASE, keys=True).keys) == LONG_KEYS.number
        delete_under_watch(cluster, LONG_KEYS, "prev_kv")
        assert_empty_and_identical(cluster)


@pytest.mark.long
def test_a_large_deletion_survives_a_kill_and_is_replayed_from_the_archive(tmp_path: Path) -> None:
    place = tmp_path / "kept"
    with Cluster(size=1, options=Options(extra=("--snapshot-changes=500ms", f"--snapshot-dir={place}"))) as cluster:
        (server,) = cluster.start().members
        wait_recoverable(server, place)
        LONG_KEYS.put(server)
        snapshot("save", str(tmp_path / "before.zip"), f"--endpoints={cluster.endpoints[0]}")
        revision = delete(server, "range").header.revision
        server.kill()
        server.start()
        server.client.wait_connected()
        assert_empty_and_identical(cluster)
        wait_recoverable(server, place)
        snapshot("save", str(tmp_path / "now.zip"), f"--endpoints={cluster.endpoints[0]}")
    for name, wanted in (("before", revision - 1), ("now", revision)):
        replayed = rewind_to(place, tmp_path / f"{wanted}.zip", RecoveryTarget(revision=wanted))
        assert (replayed.revision, replayed.databases) == (wanted, manifest_of(tmp_path / f"{name}.zip").databases)


@pytest.mark.long
def test_members_of_the_previous_release_apply_a_large_deletion() -> None:
    with Cluster(released_server()) as cluster:
        old, upgraded, other = cluster.members
        runs_as(cluster, upgraded, CURRENT_SERVER)
        cluster.start().move_leader_to(old)
        LONG_KEYS.put(old)
        first_key, value = next(LONG_KEYS.in_order())
        assert upgraded.client.delete(first_key, prev_kv=True).prev_kvs[0].value == value
        upgraded.client.put(first_key, value, lease=LEASE)
        cluster.move_leader_to(upgraded)
        with other.client.watch(TIMEOUT_S) as stream:
            stream.watch_key(**TENANT)
            revision = delete(upgraded, "revoke").header.revision
            LONG_KEYS.assert_deleted(stream, revision)
        upgraded.kill()  # the older release replays the parts from the log
        runs_as(cluster, upgraded, released_server())
        upgraded.start()
        upgraded.client.wait_connected()
        assert_empty_and_identical(cluster)


@pytest.mark.long
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("method", ["range", "prev_kv", "revoke"])
def test_a_million_keys_are_deleted_in_one_revision_with_bounded_memory(
    method: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KIT_STARTS", "whole")
    keys = Keys(1_000_000, 100)
    with Cluster() as cluster:
        leader = cluster.start().wait_leader()
        keys.put(leader)
        cluster.wait_same_revision(TIMEOUT_S)
        for member in cluster.members:
            reset_peak(member.pid)
        began_s = time.monotonic()

        def report(stage: str) -> None:
            peaks = {one.name: peak_bytes(one.pid) // MIB for one in cluster.members}
            print(f"{method}: {stage} after {time.monotonic() - began_s:.1f} s; leader {leader.name}; peak MiB {peaks}")
            assert max(peaks.values()) < 384

        delete_under_watch(cluster, keys, method, report)
        assert_empty_and_identical(cluster)
        revision = leader.client.put(b"other", b"").header.revision
        leader.client.call(rpc.CompactionRequest(revision=revision, physical=True), TIMEOUT_S)
        report("compacted")
        assert_empty_and_identical(cluster)

"""Events that are built from log entries equal those that SQLite reads, and need no read transaction."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Coroutine
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any
from unittest import mock

import pytest

from dqlite_py.errors import DqliteError
from dqlite_py.kv.commands import KvCommand, KvCommandKind
from dqlite_py.kv.store import row_id
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.watch import entry_events
from dqlite_py.watch.history import HistoryReader
from dqlite_py.watch.hub import WatchHub, WatchLimits
from harness.mixed_versions import CURRENT_SERVER, released_server, restart_as
from harness.processes import Cluster
from tests.kit.fakes.single_etcd import op_delete, op_put
from tests.kit.fakes.watching import WatchClient
from tests.kit.simulation.cluster import SMALL_LIMITS, SimCluster, SimReplica
from tests.kit.simulation.scenarios import isolate, leader_of, outcome_of, put, run_scenario

KEYS = [prefix + bytes(length) for prefix in (b"k", b"unwatched") for length in (0, 1, 2, 60, 1500, 5000)]
LEASES = [1, 200, 1 << 20, 1 << 30, 1 << 40, (1 << 63) - 1, -5]


class WatchingReplica(SimReplica):
    """A member with two hubs, of which only the first keeps the log entries."""

    def __init__(self, cluster: SimCluster, number: int) -> None:
        super().__init__(cluster, number)
        self.client_pairs: list[list[WatchClient]] = []  # one for each start

    def services(self) -> list[Coroutine[Any, Any, None]]:
        self.history = mock.Mock(wraps=HistoryReader())
        hubs = [
            WatchHub(self.replica, self.machine, history, WatchLimits(), Random(1))
            for history in (self.history, HistoryReader())
        ]
        hubs[1]._entries.pending = deque(maxlen=0)
        clients = [WatchClient(hub) for hub in hubs]
        self.client_pairs.append(clients)
        for hub, client in zip(hubs, clients, strict=True):
            self.machine.subscribe_revision(hub.on_revision)
            client.create(b"k", b"l", prev_kv=True, start_revision=1)
        return [*super().services(), *(hub.run() for hub in hubs), *(outcome_of(one.run()) for one in clients)]


class WatchingCluster(SimCluster):
    def make_member(self, number: int) -> SimReplica:
        return WatchingReplica(self, number)


def events_of(client: WatchClient) -> list[Any]:
    return [event for response in client.responses for event in response.events]


def assert_same_events(cluster: Any, min_count: int) -> None:
    expected = events_of(cluster.members[0].client_pairs[-1][1])
    assert len(expected) >= min_count
    for member in cluster.members:
        for fast, _ in member.client_pairs:
            events = events_of(fast)
            assert events == expected[: len(events)]
        assert len(events) == len(expected)


def random_txn(rng: Random) -> rpc.TxnRequest:
    operations = []
    for key in rng.sample(KEYS, rng.choice((1, 1, 3))):
        value = rng.randbytes(rng.randrange(rng.choice((2, 200, 5000, 20_000))))
        lease = rng.choice([0, 0, 0, *LEASES])
        operations.append(op_delete(key) if rng.random() < 0.05 else op_put(key, value, lease=lease))
    return rpc.TxnRequest(success=operations)


async def grant(member: SimReplica, lease: int) -> None:
    await member.replica.write(KvCommand(KvCommandKind.LEASE_GRANT, rpc.LeaseGrantRequest(ID=lease, TTL=600)))


@pytest.mark.parametrize("seed", range(4))
def test_all_members_deliver_the_events_of_the_general_path_under_faults(
    tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(entry_events, "MAX_CACHE_BYTES", 30_000)
    rng = Random(seed)

    async def write(member: SimReplica) -> None:
        with suppress(DqliteError, TimeoutError):
            await asyncio.wait_for(member.kv.txn(random_txn(rng)), 3)

    async def scene(cluster: SimCluster) -> None:
        for lease in LEASES[1:] if seed % 2 else LEASES:  # a missing lease fails commands within a batch
            await grant(leader_of(cluster), lease)
        for step in range(60):
            writes = asyncio.gather(*(write(rng.choice(cluster.members)) for _ in range(rng.choice((1, 1, 6)))))
            await asyncio.sleep(rng.uniform(0, 0.004))
            if step % 20 == 5:
                isolate(cluster, cluster.leader or cluster.members[0])
            elif step % 20 == 10:
                cluster.network.heal()
            elif step % 20 == 15:
                victim = rng.choice(cluster.members)
                await victim.crash(killed=rng.random() < 0.5)
                await victim.start()
            await writes
        await cluster.settle()
        await asyncio.sleep(1)
        assert_same_events(cluster, 40)

    limits = replace(SMALL_LIMITS, page_size=(4096, 1024)[seed // 2])
    run_scenario(tmp_path, scene, seed=seed, limits=limits, kind=WatchingCluster)


def test_puts_of_the_sizes_at_which_rows_overflow_are_delivered_without_a_read(tmp_path: Path) -> None:
    async def scene(cluster: Any) -> None:
        await asyncio.sleep(1)
        for member in cluster.members:
            member.history.reset_mock()
        sizes = [0, 1, *range(970, 990), *range(1100, 1120), *range(1990, 2010)]
        for size_bytes in sizes:
            await put(leader_of(cluster), b"k", Random(size_bytes).randbytes(size_bytes))
            await asyncio.sleep(0.1)
        assert_same_events(cluster, len(sizes))
        assert [member.history.mock_calls for member in cluster.members] == [[], [], []]

    run_scenario(tmp_path, scene, kind=WatchingCluster)


def test_a_lease_whose_id_resembles_a_new_row_causes_no_event(tmp_path: Path) -> None:
    async def scene(cluster: Any) -> None:
        leader = cluster.leader
        revision = (await put(leader, b"k")).header.revision
        leader.history.reset_mock()
        resume = leader.parts.leadership.pause_batches(leader.primary)
        batch = asyncio.gather(put(leader, b"k"), grant(leader, row_id(revision + 1, 0, 0)))
        await asyncio.sleep(0.1)
        resume()
        await batch
        await asyncio.sleep(1)
        assert_same_events(cluster, 2)
        leader.history.read_watched_events.assert_called()

    run_scenario(tmp_path, scene, kind=WatchingCluster)


@pytest.mark.process
def test_a_member_of_the_previous_release_delivers_the_same_events_under_either_leader() -> None:
    rng = Random(1)
    with Cluster(CURRENT_SERVER, 3) as cluster, ExitStack() as stack:
        members = cluster.start().members
        restart_as(cluster, members[0], released_server())
        for lease in LEASES:
            first = members[1].client.grant(600, lease).header.revision + 1
        watches = [stack.enter_context(member.client.watch(120)) for member in members]
        for watch in watches:
            watch.watch_key(b"k", b"l", prev_kv=True, start_revision=first)
        for leader in members[:2]:
            cluster.move_leader_to(leader)
            for _ in range(50):
                rng.choice(members).client.txn(random_txn(rng))
        last = members[0].client.put(b"k", b"").header.revision
        delivered: list[list[Any]] = [[], [], []]
        for watch, events in zip(watches, delivered, strict=True):
            while not events or events[-1].kv.mod_revision < last:
                events.extend(next(watch).events)
        assert delivered[0] == delivered[1] == delivered[2]

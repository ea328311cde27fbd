"""A deletion of more keys than one log entry holds takes effect in one revision, or not at all."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Coroutine
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from dqlite_py.errors import NoSpace, OutcomeUnknown, RequestRefused
from dqlite_py.etcd.kv import compaction, compactor, count_cache, leases, store
from dqlite_py.etcd.lease.service import LeaseService
from dqlite_py.etcd.watch import history
from dqlite_py.etcd.watch.hub import WatchHub, WatchLimits
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.raft import Message, MessageKind
from tests.kit.fakes.single_etcd import op_delete, op_put
from tests.kit.fakes.watching import WatchClient
from tests.kit.simulation.cluster import SMALL_LIMITS, SimCluster, SimReplica
from tests.kit.simulation.scenarios import (
    assert_identical,
    isolate,
    leader_of,
    others_than,
    outcome_of,
    put,
    put_many,
    run_scenario,
    slow_down,
)
from tests.kit.simulation.witness import SimWitnessCluster
from tests.replica.lease_scenes import lease_service
from tests.replica.multi_part_scenes import parts_in

pytestmark = pytest.mark.ci

KIB, MIB = 1 << 10, 1 << 20
LIMITS = replace(
    SMALL_LIMITS,
    max_entry_frames_bytes=96 * KIB,
    multi_part_threshold_bytes=16 * KIB,
    max_part_frames_bytes=8 * KIB,
    max_parts_in_flight=2,
    apply_delay_s=0.0,
)
KEYS = [b"t/%0150d" % number for number in range(400)]
LEASE, LONG_TTL_S = 7, 100_000
TENANT = {"key": b"t/", "range_end": b"t0"}


@pytest.fixture(autouse=True)
def lower_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "_DELETE_BATCH_KEYS", 64)
    monkeypatch.setattr(store, "MAX_PREV_KVS_BYTES", 10 * KIB)
    monkeypatch.setattr(leases, "_MAX_BATCH_KEYS", 50)
    monkeypatch.setattr(history, "MAX_REVISION_EVENTS", 100)
    monkeypatch.setattr(count_cache, "MIN_KEYS_TO_CACHE", 100)
    monkeypatch.setattr(compactor, "MAX_STEP_PAGES", 20)  # a step must fit in the small entries
    monkeypatch.setattr(compaction, "MIN_STEP_ROWS", 10)


class ServingReplica(SimReplica):
    """A member that also serves leases and watches."""

    def services(self) -> list[Coroutine[Any, Any, None]]:
        self.leases: LeaseService = lease_service(self.cluster, self)
        self.hub = WatchHub(self.replica, self.machine, history.HistoryReader(), WatchLimits(), random.Random(1))
        self.machine.subscribe_revision(self.hub.on_revision)
        return [*super().services(), self.leases.run(), self.hub.run()]


class ServingCluster(SimCluster):
    def make_member(self, number: int) -> SimReplica:
        return ServingReplica(self, number)


class ServingWitnessCluster(ServingCluster, SimWitnessCluster):
    def __init__(self, seed: int, folder: Path, _size: int, limits: Any) -> None:
        super().__init__(seed, folder, limits=limits)


def play(folder: Path, scene: Any, **fields: Any) -> None:
    run_scenario(folder, scene, **{"limits": LIMITS, "kind": ServingCluster, **fields})


async def fill(cluster: SimCluster, ttl_s: int = LONG_TTL_S) -> Any:
    """Put ``KEYS`` with a lease, and one key on either side of them; return the leader."""
    leader: Any = leader_of(cluster)
    await leader.leases.grant(rpc.LeaseGrantRequest(ID=LEASE, TTL=ttl_s))
    for start in range(0, len(KEYS), 20):
        puts = [op_put(key, key[-4:], lease=LEASE) for key in KEYS[start : start + 20]]
        await leader.kv.txn(rpc.TxnRequest(success=puts))
    await put(leader, b"s")
    await put(leader, b"u")
    return leader


def delete(member: Any, method: str = "range") -> Awaitable[Any]:
    match method:
        case "txn":
            return member.kv.txn(rpc.TxnRequest(success=[op_put(b"s"), op_delete(**TENANT)]))
        case "revoke":
            return member.leases.revoke(rpc.LeaseRevokeRequest(ID=LEASE))
    return member.kv.delete_range(rpc.DeleteRangeRequest(**TENANT, prev_kv=method == "prev_kv"))


async def count(member: SimReplica, *, serializable: bool = False) -> int:
    found: Any = await member.kv.range_encoded(rpc.RangeRequest(**TENANT, count_only=True, serializable=serializable))
    return found.count


async def attached(member: SimReplica) -> list[bytes]:
    return await member.replica.read_committed(lambda session: leases.keys_of_lease(session, LEASE))


async def parts_applied(cluster: SimCluster, work: asyncio.Future[Any], parts: int, poll_s: float = 0.1) -> None:
    """Wait until a member has applied that many parts of the deletion, or the deletion has ended."""
    while not work.done():
        if any(len(m.primary.partial_indexes or ()) >= parts for m in cluster.members if m.up and m.primary):
            return
        await asyncio.sleep(poll_s)


def assert_deleted_once(client: WatchClient, *, with_prev_kv: bool) -> int:
    """Check that one response has exactly the deletion of ``KEYS``; return its revision."""
    (response,) = [one for one in client.responses if one.events]
    assert [(event.type, event.kv.key) for event in response.events] == [(1, key) for key in KEYS]
    assert [event.prev_kv.value for event in response.events] == [key[-4:] * with_prev_kv for key in KEYS]
    (revision,) = {event.kv.mod_revision for event in response.events}
    return revision


async def strike(cluster: SimCluster, rng: random.Random, leader: SimReplica) -> None:
    """Inject one random fault."""
    follower = rng.choice(others_than(cluster, leader))
    match fault := rng.choice(("kill", "power", "isolate", "transfer", "follower", "all", "full")):
        case "kill" | "power":
            await leader.crash(killed=fault == "kill")
        case "isolate":
            isolate(cluster, leader)
        case "transfer":
            await outcome_of(leader.replica.transfer_leadership(follower.number))
        case "follower":
            await follower.crash()
        case "all":
            for member in cluster.members:
                await member.crash()
        case "full":
            disk = rng.choice(cluster.members).disk
            disk.capacity = 64 * MIB
            disk.fill()
    print("fault:", fault)


@pytest.mark.parametrize("seed", [*range(6), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(6, 100))])
def test_a_large_deletion_is_atomic_under_faults_and_every_watcher_gets_it_once(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    method = rng.choice(("range", "prev_kv", "txn", "revoke"))

    async def scene(cluster: SimCluster) -> None:
        leader = await fill(cluster)
        before = leader.kv.revision
        assert [await count(member) for member in cluster.members] == [len(KEYS)] * len(cluster.members)
        clients = {member: WatchClient(member.hub) for member in list[Any](cluster.members)}
        streams = {member: asyncio.create_task(outcome_of(client.run())) for member, client in clients.items()}
        for client in clients.values():
            client.create(**TENANT, prev_kv=True)
            await client.received(1)
        deleting = asyncio.create_task(outcome_of(delete(rng.choice(cluster.members), method)))
        await parts_applied(cluster, deleting, rng.randrange(1, 40), poll_s=0.0002)
        for member in cluster.members:
            assert await count(member, serializable=True) in (0, len(KEYS))
        await strike(cluster, rng, leader)
        await asyncio.sleep(rng.choice((0.0, 5.0)))
        for member in cluster.members:
            member.disk.unfill()
        await cluster.wait_for(lambda: not any(m.machine.alarms for m in cluster.members), "no alarm", limit_s=5.0)
        await cluster.settle()
        outcome = (await asyncio.wait([deleting], timeout=60.0))[0] and deleting.result()
        deleting.cancel()  # its member may have crashed
        left = await count(leader_of(cluster))
        assert left in (0, len(KEYS))
        assert await attached(leader_of(cluster)) == KEYS[:left]
        if outcome and not isinstance(outcome, OutcomeUnknown):
            assert isinstance(outcome, RequestRefused) == bool(left), outcome
        if left:
            outcome = await delete(leader_of(cluster), method)
        if method == "prev_kv" and isinstance(outcome, rpc.DeleteRangeResponse):
            assert [(one.key, one.value) for one in outcome.prev_kvs] == [(key, key[-4:]) for key in KEYS]
        await check_watchers(cluster, clients, streams, before)
        await check_compaction(cluster)

    play(tmp_path, scene, seed=seed, kind=rng.choice((ServingCluster, ServingCluster, ServingWitnessCluster)))


async def check_watchers(
    cluster: SimCluster, clients: dict[Any, WatchClient], streams: dict[Any, asyncio.Task[Any]], before: int
) -> None:
    """Check the watchers of the members that kept running, and a new one on each member."""
    await cluster.settle()
    revisions = set()
    for member, client in clients.items():
        late = WatchClient(member.hub)
        late.create(**TENANT, start_revision=before + 1)
        catching_up = asyncio.create_task(late.run())
        await asyncio.sleep(1.0)
        revisions.add(assert_deleted_once(late, with_prev_kv=False))
        if member.lives == 1:
            revisions.add(assert_deleted_once(client, with_prev_kv=True))
        catching_up.cancel()
        streams[member].cancel()
        await asyncio.wait([catching_up, streams[member]])
    assert len(revisions) == 1


async def check_compaction(cluster: SimCluster) -> None:
    await assert_identical(cluster)
    leader = leader_of(cluster)
    await leader.kv.compact(rpc.CompactionRequest(revision=leader.kv.revision, physical=True))
    await assert_identical(cluster)
    for member in cluster.members:
        assert (await count(member), await attached(member)) == (0, [])
        rows = await member.replica.read(lambda session: list(session.execute("SELECT key FROM revisions")))
        assert {key for (key,) in rows} == {b"s", b"settled", b"u"}


@pytest.mark.core
def test_a_large_lease_expires_in_one_revision(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await fill(cluster, ttl_s=5)
        before = leader.kv.revision
        await cluster.wait_for(lambda: leader.kv.revision > before, "the expiry")
        assert parts_in(leader)
        assert (await count(leader), leader.kv.revision) == (0, before + 1)

    play(tmp_path, scene)


def test_a_deletion_that_does_not_fit_on_a_quorum_is_refused_and_an_expiry_goes_in_steps(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await fill(cluster, ttl_s=20)
        await leader.leases.grant(rpc.LeaseGrantRequest(ID=LEASE + 1, TTL=21))
        for follower in others_than(cluster, leader):
            follower.disk.free = 8 * MIB  # the size of the reserve
        await asyncio.sleep(3.0)
        before = leader.kv.revision
        for method in ("range", "revoke"):
            assert isinstance(await outcome_of(delete(leader, method)), NoSpace)
        assert (await count(leader), leader.kv.revision) == (len(KEYS), before)
        await asyncio.sleep(30.0)
        assert await count(leader) == 0
        assert not (await leader.leases.leases(rpc.LeaseLeasesRequest())).leases

    play(tmp_path, scene)


def test_a_slow_deletion_times_out_nowhere_and_delays_no_read(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await fill(cluster)
        slow_down(leader, "writer", 2.0)  # for the deletion, and for each of its parts
        deleting = asyncio.ensure_future(delete(others_than(cluster, leader)[0]))
        await parts_applied(cluster, deleting, 5)
        queued = asyncio.ensure_future(delete(leader, "revoke"))
        async with asyncio.timeout(0.5):
            assert await attached(leader) == KEYS
            assert await count(leader) == len(KEYS)
            assert (await leader.leases.keep_alive(rpc.LeaseKeepAliveRequest(ID=LEASE))).TTL == LONG_TTL_S
        assert (await deleting).deleted == len(KEYS)
        await queued

    play(tmp_path, scene)


def test_a_member_that_needs_a_snapshot_does_not_abort_a_slow_deletion(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        lagging = others_than(cluster, leader_of(cluster))[0]
        await lagging.crash()
        leader = await fill(cluster)
        await put_many(leader, "more", 200)
        restore_speed = slow_down(leader, "writer", 0.3)
        deleting = asyncio.ensure_future(delete(leader))
        await parts_applied(cluster, deleting, 2)
        await lagging.start()
        assert (await deleting).deleted == len(KEYS)
        assert leader.primary.rollback_count == 0
        restore_speed()
        await assert_identical(cluster)
        assert lagging.snapshots_received

    play(tmp_path, scene)


def test_a_large_deletion_succeeds_while_a_member_is_down_since_before_the_leader_started(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        await fill(cluster)
        for member in cluster.members:
            await member.crash()
        for member in cluster.members[:2]:
            await member.start()
        leader = await cluster.wait_for(lambda: cluster.leader, "a leader")
        assert (await delete(leader)).deleted == len(KEYS)
        await assert_identical(cluster)

    play(tmp_path, scene)


def test_a_step_down_before_the_first_part_leaves_no_task_behind(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await fill(cluster)
        raft, tasks, proposals = leader.parts.raft, leader.parts.tasks, []
        spawn, sender = tasks.spawn, others_than(cluster, leader)[0].number

        def step_down_and_spawn(work: Any) -> None:
            if work.__name__ == "_propose_in_parts":
                proposals.append(work)
                newer = Message(kind=MessageKind.APP_RESP, to=raft.id, from_=sender, term=raft.term + 1)
                leader.parts.driver.step(newer)
                isolate(cluster, leader)
            spawn(work)

        tasks.spawn = step_down_and_spawn
        await outcome_of(delete(leader, "range"))
        (proposal,) = proposals
        await cluster.wait_for(lambda: proposal.cr_frame is None, "the task ended")

    play(tmp_path, scene)

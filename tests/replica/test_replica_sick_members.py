"""A sick member names its fault, gives up leadership, and stops no write that a quorum can store."""

from __future__ import annotations

import asyncio
import random
from dataclasses import replace

import pytest

from dqlite_py.errors import NoSpace
from dqlite_py.etcd.kv.maintenance import KeyspaceMaintenance
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.replica.core.catch_up import Cause
from dqlite_py.replica.network.reachability import ADVICE_HANDSHAKE_FAILS, ADVICE_SILENT
from tests.kit.simulation.disk import no_space
from tests.kit.simulation.join import join
from tests.kit.simulation.scenarios import (
    diagnoses,
    leader_of,
    others_than,
    outcome_of,
    put,
    put_many,
    run_scenario,
    settle_follower,
)
from tests.replica import repair_scenes
from tests.simulation import availability
from tests.simulation.full_disks import ReservingCluster
from tests.simulation.lasting_faults import Sickness

pytestmark = pytest.mark.ci

MIB = 1 << 20
PAUSE_S = 3.0  # of virtual time, behind a stalled leader


@pytest.mark.parametrize("size", [3, 5])
def test_puts_are_refused_exactly_while_no_quorum_has_space(tmp_path, size):
    async def is_refused(cluster):
        await asyncio.sleep(8.0)
        outcome = await outcome_of(put(leader_of(cluster), b"k"))
        assert isinstance(outcome, NoSpace) or outcome.header.revision
        assert {bool(one.machine.alarms) for one in cluster.members if one.up} == {isinstance(outcome, NoSpace)}
        return isinstance(outcome, NoSpace)

    async def scene(cluster):
        for _ in range(size // 2):
            full = leader_of(cluster)
            full.disk.free = 8 * MIB
            assert not await is_refused(cluster)
            assert leader_of(cluster) is not full
        last = leader_of(cluster)
        ample, last.disk.free = last.disk.free, 8 * MIB
        assert await is_refused(cluster)
        last.disk.free = ample
        assert not await is_refused(cluster)
        await last.crash()
        assert await is_refused(cluster)
        await last.start()
        assert not await is_refused(cluster)

    run_scenario(tmp_path, scene, size=size)


@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize(
    ("fault", "severity", "cause"),
    [
        ("full-disk", 20, Cause.NO_SPACE),
        ("no-inodes", 0, Cause.NO_INODES),
        ("starved", 0.4, Cause.STARVED),
        ("lossy", 0.15, Cause.NETWORK),
        ("mtu-in", 0, Cause.NETWORK),
    ],
)
def test_only_the_sick_member_is_blamed_and_it_does_not_lead(tmp_path, role, fault, severity, cause):
    async def scene(scenario):
        world, seen, values = scenario.world, set(), random.Random(0)
        await asyncio.sleep(3.0)
        leader = leader_of(world)
        sick = leader if role == "leader" else others_than(world, leader)[0]
        healthy = others_than(world, sick)[0]  # a leader keeps its quorum if only this member's writes hang
        sickness = asyncio.create_task(Sickness(world, sick, fault, severity).run(20.0))
        while not sickness.done():
            await outcome_of(scenario.clients.put_through(healthy, b"a-large", values.randbytes(4000)))
            seen |= diagnoses(healthy)
            await asyncio.sleep(0.5)
        assert seen == {(sick.number, cause)}
        assert (leader_of(world) is leader) == (role == "follower")
        assert any("giving up leadership" in one for one in sick.warnings) == (role == "leader")
        await world.wait_for(lambda: not any(map(diagnoses, world.members)), "the end of the diagnosis", 30.0)

    availability.run(1, tmp_path, scene, shape="3")


@pytest.mark.parametrize(("gap_s", "is_tolerated"), [(0.4, True), (2.0, False)])
def test_a_long_election_timeout_tolerates_longer_waits_for_the_cpu(tmp_path, gap_s, is_tolerated):
    async def scene(scenario):
        leader = leader_of(scenario.world)
        await Sickness(scenario.world, leader, "starved", gap_s).run(20.0)
        assert (leader_of(scenario.world) is leader) == is_tolerated

    availability.run(1, tmp_path, scene, shape="3", limits=replace(availability.LIMITS, election_ticks=50))


def test_a_sick_leader_that_is_deposed_before_its_transfer_begins_does_not_disturb_the_election(tmp_path, monkeypatch):
    async def scene(scenario):
        await asyncio.sleep(3.0)
        world, sick = scenario.world, leader_of(scenario.world)
        offer, offers, transfers = sick.parts.membership.offer_leadership, [], []

        async def offer_too_late(servers):
            sick.raw.step_down()
            with monkeypatch.context() as patch:
                patch.setattr(type(sick.raw), "transfer_leader", lambda _, target: transfers.append(target))
                await offer(servers)
            offers.append(servers)

        sick.parts.membership.offer_leadership = offer_too_late
        await Sickness(world, sick, "no-inodes", 0).run(20.0)
        assert offers
        assert not transfers
        assert leader_of(world) is not sick

    availability.run(1, tmp_path, scene, shape="3")


async def fill_the_leaders_wal(scenario):
    """Return the leader when its log is idle, and all writes wait for its checkpoint."""
    await asyncio.sleep(3.0)
    leader = leader_of(scenario.world)
    leader.process.device.sync_s = 0.2  # this does not count as slow
    await scenario.clients.put_through(leader, b"a-large", random.Random(0).randbytes(MIB))
    await scenario.world.wait_for(lambda: leader.log.last_index() == leader.replica.applied_index, "an idle log")
    assert leader.replica.do_writes_wait_for_checkpoint()
    return leader


@pytest.mark.parametrize(
    ("fault", "severity", "power_cut_after_s"),
    [("stalled-disk", 0, None), ("stalled-disk", 0, 6.0), ("slow-disk", 1.0, None), ("slow-disk", 3.0, None)],
)
def test_a_leader_hands_over_if_its_disk_fails_while_writes_wait_for_a_checkpoint(
    tmp_path, fault, severity, power_cut_after_s
):
    async def scene(scenario):
        world, sick = scenario.world, await fill_the_leaders_wal(scenario)
        sickness = asyncio.create_task(Sickness(world, sick, fault, severity, power_cut_after_s).run(20.0))
        async with asyncio.timeout(PAUSE_S):
            await scenario.clients.put_through(others_than(world, sick)[0], b"a-small", b"v")
        assert leader_of(world) is not sick
        await sickness

    availability.run(1, tmp_path, scene, shape="3")


def test_a_leader_hands_over_if_its_disk_stalls_after_a_checkpoint_has_run_out_of_space(tmp_path):
    async def scene(scenario):
        world, sick = scenario.world, leader_of(scenario.world)
        await asyncio.sleep(3.0)
        sick.disk.fault = lambda operation, path: (
            no_space() if (operation, path[-7:]) == ("pwrite", ".sqlite") else None
        )
        sick.parts.storage.reserve.release_ballast()
        await scenario.clients.put_through(sick, b"a-large", random.Random(0).randbytes(MIB // 2))
        await world.wait_for(lambda: sick.parts.checkpointer.lacks_space, "a failed checkpoint")
        # Unless another server reports free space, full WALs alone cause no transfer.
        sick.parts._sick_leader_handoff._is_blocked_by_full_disk = lambda _: False
        await scenario.clients.put_through(sick, b"a-large", random.Random(1).randbytes(MIB))
        await world.wait_for(lambda: sick.log.last_index() == sick.replica.applied_index, "an idle log")
        sick.disk.fault = None
        sickness = asyncio.create_task(Sickness(world, sick, "stalled-disk").run(20.0))
        async with asyncio.timeout(PAUSE_S):
            await scenario.clients.put_through(others_than(world, sick)[0], b"a-small", b"v")
        assert sick.parts.checkpointer.lacks_space
        await sickness

    availability.run(1, tmp_path, scene, shape="3")


def test_a_stalled_leader_stays_and_serves_reads_if_no_other_server_could_be_elected(tmp_path):
    async def scene(scenario):
        world, leader = scenario.world, leader_of(scenario.world)
        healthy, dead = others_than(world, leader)
        await dead.crash()
        await asyncio.sleep(6.0)
        sickness = asyncio.create_task(Sickness(world, leader, "stalled-disk").run(20.0))
        await outcome_of(scenario.clients.put_through(healthy, b"a-small", b"v"))
        await scenario.clients.read_through(healthy, b"a-small")
        await sickness
        assert len(world.consensus.leaders) == 1
        await dead.start()

    availability.run(1, tmp_path, scene, shape="3")


async def hold_a_write_lock(leader):
    await leader.replica.databases.create("held")
    return await leader.replica.databases.begin_transaction("held", 5.0)


@pytest.mark.parametrize("pause_s", [0.1, 1.5])
def test_a_stalled_leader_stays_while_a_transaction_waits_only_for_its_client(tmp_path, pause_s):
    async def scene(scenario):
        await asyncio.sleep(3.0)
        world, leader = scenario.world, leader_of(scenario.world)
        transaction = await hold_a_write_lock(leader)
        sickness = asyncio.create_task(Sickness(world, leader, "stalled-disk").run(3.0))
        await scenario.clients.put_through(leader, b"a-small", b"v")  # the followers commit it
        while not sickness.done():
            await asyncio.sleep(pause_s)
            await transaction.run(lambda session: session.execute("SELECT 1").fetchall())
        assert len(world.consensus.leaders) == 1
        await leader.replica.databases.drop("held")

    availability.run(1, tmp_path, scene, shape="3")


def test_an_idle_transaction_does_not_hide_that_writes_wait_for_a_stalled_checkpoint(tmp_path):
    async def scene(scenario):
        world, sick = scenario.world, leader_of(scenario.world)
        await hold_a_write_lock(sick)
        await fill_the_leaders_wal(scenario)
        sickness = asyncio.create_task(Sickness(world, sick, "stalled-disk").run(20.0))
        await world.wait_for(lambda: world.leader not in (None, sick), "another leader", PAUSE_S)
        await leader_of(world).replica.databases.drop("held")
        await sickness

    availability.run(1, tmp_path, scene, shape="3")


def test_members_tell_a_stall_or_an_election_from_load(tmp_path):
    async def scene(scenario):
        world, leader = scenario.world, leader_of(scenario.world)
        follower = others_than(world, leader)[0]
        await asyncio.sleep(10.0)
        await asyncio.gather(*(scenario.clients.put_key(random.Random(n), b"a-small", 0) for n in range(100)))
        assert not follower.replica.has_stalled_within(5.0)
        sickness = asyncio.create_task(Sickness(world, leader, "stalled-disk").run(10.0))
        await scenario.clients.put_through(follower, b"a-small", b"v")
        await world.wait_for(lambda: follower.replica.has_stalled_within(5.0), "news of the stall", 5.0)
        await sickness
        await world.wait_for(lambda: not follower.replica.has_stalled_within(5.0), "the end of the stall", 20.0)
        await leader.crash()
        await asyncio.sleep(3.0)
        assert any(one.replica.has_stalled_within(5.0) for one in others_than(world, leader))
        await leader.start()

    availability.run(1, tmp_path, scene, shape="3")


def test_a_leader_with_a_healthy_disk_stays_while_writes_wait_for_a_checkpoint(tmp_path):
    async def scene(scenario):
        leader = await fill_the_leaders_wal(scenario)
        await asyncio.sleep(10.0)
        assert leader_of(scenario.world) is leader
        assert not leader.warnings

    availability.run(1, tmp_path, scene, shape="3")


def test_a_frozen_peer_is_not_blamed_on_certificates(tmp_path):
    async def scene(scenario):
        world, leader = scenario.world, leader_of(scenario.world)
        await Sickness(world, others_than(world, leader)[0], "frozen").run(20.0)
        log = "\n".join(leader.warnings)
        assert ADVICE_SILENT in log
        assert ADVICE_HANDSHAKE_FAILS not in log

    availability.run(1, tmp_path, scene, shape="3")


def test_a_member_logs_each_recurrence_of_its_fault(tmp_path):
    async def scene(cluster):
        await cluster.settle()
        sick = others_than(cluster, leader_of(cluster))[0]
        for lacks_inodes in (True, False, True):
            sick.disk.lacks_inodes = lacks_inodes
            await asyncio.sleep(10.0)
        assert sum("this member is unhealthy" in one for one in sick.warnings) == 2

    run_scenario(tmp_path, scene)


def test_leadership_stays_if_all_disks_fill_and_empty_at_nearly_the_same_time(tmp_path):
    async def scene(cluster):
        await cluster.settle()
        await asyncio.sleep(5.0)
        leader = leader_of(cluster)
        term, ample = leader.replica.term, leader.disk.free
        leader.disk.free = 8 * MIB
        await cluster.wait_for(lambda: diagnoses(leader), "a diagnosis")
        for free in (8 * MIB, ample):
            for member in cluster.members:
                member.disk.free = free
            await asyncio.sleep(20.0)
        assert leader_of(cluster).replica.term == term

    run_scenario(tmp_path, scene)


def test_leadership_stays_if_all_members_are_sick(tmp_path):
    async def scene(cluster):
        await cluster.settle()
        for member in cluster.members:
            member.disk.lacks_inodes = True
        await asyncio.sleep(10.0)
        term = leader_of(cluster).replica.term
        await asyncio.sleep(60.0)
        assert leader_of(cluster).replica.term == term
        assert diagnoses(leader_of(cluster)) == {(one.number, Cause.NO_INODES) for one in cluster.members}

    run_scenario(tmp_path, scene)


@pytest.mark.parametrize("sync_s", [0.0, 0.3])
def test_a_stalled_leader_hands_over_to_followers_that_are_short_of_space_or_slow(tmp_path, sync_s):
    async def scene(scenario):
        world, leader = scenario.world, leader_of(scenario.world)
        for follower in others_than(world, leader):
            follower.disk.fill(47 * MIB)
            follower.process.device.sync_s = sync_s
        episode = await scenario.measure([Sickness(world, leader, "stalled-disk")], 15.0)
        assert episode.pause_s < availability.BOUND_S

    availability.run(1, tmp_path, scene, shape="3")


def test_one_slow_sync_or_busy_followers_move_no_leadership(tmp_path):
    async def scene(scenario):
        leader, now_s = leader_of(scenario.world), asyncio.get_running_loop().time
        await asyncio.sleep(3.0)
        leader.process.device.stalled_until_s = now_s() + 0.9
        await leader.replica.databases.create("app")
        for _ in range(60):
            for follower in others_than(scenario.world, leader):
                follower.machine_clock.cpu_s = now_s
                follower.process.suspend_until(now_s() + 0.55)
            await asyncio.sleep(0.56)
        assert leader_of(scenario.world) is leader
        assert not [one for one in leader.warnings if "unhealthy" in one or "leadership" in one]

    availability.run(1, tmp_path, scene, shape="3")


@pytest.mark.parametrize("seed", [0, *(pytest.param(one, marks=pytest.mark.long) for one in range(1, 12))])
def test_a_follower_that_the_keys_have_filled_returns_after_their_deletion(tmp_path, seed):
    async def scene(cluster):
        leader = leader_of(cluster)
        small = others_than(cluster, leader)[0]
        for member in cluster.members:
            member.disk.capacity = random.Random(seed).randrange(4 * MIB, 6 * MIB) if member is small else 0
        await asyncio.sleep(3.0)
        await put_many(leader, "k", 300, 30_000)
        await asyncio.sleep(3.0)
        assert small.replica.why_cannot_serve()
        deleted = await leader.kv.delete_range(rpc.DeleteRangeRequest(key=b"k", range_end=b"l"))
        await leader.kv.compact(rpc.CompactionRequest(revision=deleted.header.revision, physical=True))
        await KeyspaceMaintenance(leader.replica, leader.machine, cluster_version="3.6.0").defragment()
        await cluster.wait_for(lambda: small.replica.applied_index == leader.replica.applied_index, "its return", 120)

    run_scenario(tmp_path, scene, seed=seed, kind=ReservingCluster)


def test_a_member_is_not_ready_while_its_keyspace_awaits_a_repair(tmp_path):
    async def scene(cluster):
        damaged = others_than(cluster, leader_of(cluster))[0]
        await cluster.settle()
        await put_many(damaged, "k", 100)
        await cluster.settle()
        await damaged.replica.checkpoint()
        await damaged.crash()
        repair_scenes.damage(damaged)
        damaged.disk.capacity = 1024 * MIB
        damaged.disk.fill(MIB)
        await damaged.start()
        await asyncio.sleep(10.0)
        assert "repair" in damaged.replica.why_cannot_serve()
        damaged.disk.unfill()
        await cluster.wait_for(lambda: not damaged.replica.why_cannot_serve(), "the repair")

    run_scenario(tmp_path, scene)


@pytest.mark.core
def test_a_transfer_avoids_a_sick_successor(tmp_path):
    async def scene(cluster):
        await cluster.settle()
        leader = leader_of(cluster)
        sick, healthy = others_than(cluster, leader)
        sick.disk.free = 8 * MIB
        await asyncio.sleep(8.0)
        await leader.replica.transfer_leadership(0)
        assert leader.replica.leader_id == healthy.number

    run_scenario(tmp_path, scene)


def test_the_promotion_of_a_learner_waits_while_its_disk_is_too_full_for_a_voter(tmp_path):
    async def scene(cluster):
        leader = leader_of(cluster)
        learner = await join(cluster, leader)
        await settle_follower(cluster, learner)
        ample, learner.disk.free = learner.disk.free, 8 * MIB
        assert await leader.replica.would_stop_writes(learner.number)
        assert diagnoses(leader) == {(learner.number, Cause.PROMOTION)}
        learner.disk.free = ample
        assert not await leader.replica.would_stop_writes(learner.number)
        assert not diagnoses(leader)

    run_scenario(tmp_path, scene, size=1)


def test_a_sick_member_that_reaches_a_quorum_but_has_no_leader_names_its_fault(tmp_path):
    async def scene(cluster):
        sick = others_than(cluster, leader_of(cluster))[0]
        sick.disk.lacks_inodes = True
        (fault,) = await cluster.wait_for(sick.replica.stats.catch_up_delays, "a diagnosis")
        sick.driver.step = lambda _message: None
        await cluster.wait_for(lambda: not sick.replica.leader_id, "the loss of the leader")
        assert sick.replica.why_not_ready().remedy == fault.remedy

    run_scenario(tmp_path, scene)

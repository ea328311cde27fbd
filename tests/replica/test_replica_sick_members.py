"""A sick member names its fault, gives up leadership, and stops no write that a quorum can store."""

from __future__ import annotations

import asyncio
import random

import pytest

from dqlite_py.errors import NoSpace
from dqlite_py.replica.core.catch_up import Cause
from dqlite_py.replica.network.reachability import ADVICE_HANDSHAKE_FAILS, ADVICE_SILENT
from tests.kit.simulation.scenarios import diagnoses, leader_of, others_than, outcome_of, put, run_scenario
from tests.simulation import availability
from tests.simulation.lasting_faults import Sickness

MIB = 1 << 20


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


def test_a_frozen_peer_is_not_blamed_on_certificates(tmp_path):
    async def scene(scenario):
        world, leader = scenario.world, leader_of(scenario.world)
        await Sickness(world, others_than(world, leader)[0], "frozen").run(20.0)
        log = "\n".join(leader.warnings)
        assert ADVICE_SILENT in log
        assert ADVICE_HANDSHAKE_FAILS not in log

    availability.run(1, tmp_path, scene, shape="3")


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

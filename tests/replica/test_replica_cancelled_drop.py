"""No entry of a database follows its drop in the log, even if the drop's caller is cancelled."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from dqlite_py.errors import DatabaseNotFound, NotLeader
from tests.kit.simulation.cluster import SimCluster
from tests.kit.simulation.scenarios import assert_identical, isolate, leader_of, outcome_of, run_scenario
from tests.replica.user_databases import MAKE, rows, write


@pytest.mark.parametrize("interactive", [False, True])
def test_no_write_follows_a_cancelled_drop(tmp_path: Path, interactive: bool) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await leader.replica.databases.create("app")
        await write(leader, "app", MAKE)
        held = await leader.replica.databases.begin_transaction("app", 2.0) if interactive else None
        before = leader.last_index
        dropping = asyncio.ensure_future(leader.replica.databases.drop("app"))
        while leader.last_index == before:
            await asyncio.sleep(0)
        if held is None:
            writing = asyncio.ensure_future(write(leader, "app", "INSERT INTO t(b) VALUES('late')"))
        else:
            await held.run(lambda session: list(session.execute("INSERT INTO t(b) VALUES('late')")))
            writing = asyncio.ensure_future(held.commit(lambda session: session.changes()))
        await asyncio.sleep(0)
        dropping.cancel()
        found = await outcome_of(writing)
        await asyncio.sleep(1)
        assert [member.stopped_by for member in cluster.members] == [None] * 3
        assert isinstance(found, DatabaseNotFound | NotLeader), found
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


def test_an_uncommitted_drop_does_not_block_later_writes(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        old = leader_of(cluster)
        await old.replica.databases.create("app")
        await write(old, "app", MAKE)
        isolate(cluster, old)
        before = old.last_index
        dropping = asyncio.ensure_future(old.replica.databases.drop("app"))
        while old.last_index == before:
            await asyncio.sleep(0)
        dropping.cancel()
        new = await cluster.wait_for(lambda: cluster.leader if cluster.leader is not old else None, "another leader")
        await write(new, "app", "INSERT INTO t(b) VALUES('new')")
        cluster.network.heal()
        await assert_identical(cluster)
        await new.replica.transfer_leadership(old.number)
        await cluster.wait_for(lambda: old.replica.is_leader, "the old leader")
        await write(old, "app", "INSERT INTO t(b) VALUES('old')")
        assert await rows(old, "app") == ["new", "old"]
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)

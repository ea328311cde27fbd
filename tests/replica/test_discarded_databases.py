"""A member that has discarded its databases for a snapshot refuses reads at once, and says why."""

from __future__ import annotations

import asyncio

import msgpack
import pytest

from dqlite_py.errors import DatabasesDiscarded, NoLeader, PeerFailed
from dqlite_py.etcd.kv.hashkv import CorruptionChecker
from dqlite_py.pb import rpc_pb2, sql_pb2
from dqlite_py.replica.core.catch_up import Cause
from tests.kit.simulation.scenarios import assert_identical, isolate, leader_of, run_scenario
from tests.kit.simulation.sql_cluster import NAME, SqlCluster, query, statement
from tests.replica.catch_up_scenes import LIMITS, fill, leave_behind, start_overwriting, trim_logs

pytestmark = pytest.mark.ci


async def interrupt_overwriting(cluster):
    """Return a member that has lost its peers in the middle of a transfer."""
    await fill(cluster)
    member = await leave_behind(cluster)
    await start_overwriting(cluster, member)
    isolate(cluster, member)
    return member


@pytest.mark.core
@pytest.mark.parametrize("is_local", [True, False])
def test_reads_of_keys_are_refused_so_that_clients_try_another_server(tmp_path, is_local):
    async def scene(cluster):
        member = await interrupt_overwriting(cluster)
        request = rpc_pb2.RangeRequest(key=b"first", range_end=b"g", serializable=is_local)
        with pytest.raises(NoLeader):
            await member.kv.range(request)
        with pytest.raises(NoLeader):
            await member.kv.hash_kv(rpc_pb2.HashKVRequest())
        await assert_identical(cluster)
        assert (await member.kv.range(request)).count == 30

    run_scenario(tmp_path, scene, limits=LIMITS)


@pytest.mark.parametrize("level", [sql_pb2.LOCAL, sql_pb2.LINEARIZABLE])
def test_sql_reads_are_refused_without_blaming_the_cluster(tmp_path, level):
    async def scene(cluster):
        await leader_of(cluster).replica.databases.create(NAME)
        member = await interrupt_overwriting(cluster)
        request = sql_pb2.QueryRequest(database=NAME, statement=statement("SELECT 1"), consistency=level)
        for read in (
            lambda: member.sql.query(request, None),
            lambda: member.sql.query_unary(request, None),
            lambda: member.sql.list_databases(None, local=level == sql_pb2.LOCAL),
            lambda: member.replica.databases.copy(NAME),
        ):
            with pytest.raises(DatabasesDiscarded):
                await read()
        await assert_identical(cluster)
        assert (await query(member, "SELECT 1", consistency=sql_pb2.LOCAL))[0] == [1]

    run_scenario(tmp_path, scene, limits=LIMITS, kind=SqlCluster)


def test_a_member_without_a_free_sector_overwrites_its_databases_once_they_have_shrunk(tmp_path):
    async def scene(cluster):
        databases = leader_of(cluster).replica.databases
        for number in range(20):
            await databases.create(f"dropped{number}")
        await fill(cluster)
        member = await leave_behind(cluster)
        for number in range(20):
            await databases.drop(f"dropped{number}")
        await trim_logs(cluster, "missed")
        isolate(cluster, member)
        await member.start()
        await asyncio.sleep(10)
        member.disk.fill()
        generation = member.parts.databases.generation
        cluster.network.heal()
        await cluster.wait_for(lambda: member.parts.databases.generation > generation, "the snapshot")

    run_scenario(tmp_path, scene, limits=LIMITS, kind=SqlCluster)


def test_the_initial_corruption_check_passes_without_databases(tmp_path):
    async def scene(cluster):
        member = await interrupt_overwriting(cluster)
        assert not await CorruptionChecker(member.replica, member.machine, interval_s=0).differs_from_peers()

    run_scenario(tmp_path, scene, limits=LIMITS)


@pytest.mark.parametrize("restarts", [False, True])
def test_the_lack_of_databases_is_reported_without_a_leader(tmp_path, restarts):
    async def scene(cluster):
        member = await interrupt_overwriting(cluster)
        if restarts:
            await member.crash()
            await member.start()
        await asyncio.sleep(10.0)
        assert [one[:2] for one in member.replica.stats.catch_up_delays()] == [(member.number, Cause.DISCARDED)]
        await assert_identical(cluster)
        await asyncio.sleep(10.0)
        assert not any(one.replica.stats.catch_up_delays() for one in cluster.members)

    run_scenario(tmp_path, scene, limits=LIMITS)


def test_a_member_without_databases_is_no_source_for_a_repair(tmp_path):
    async def scene(cluster):
        member = await interrupt_overwriting(cluster)
        with pytest.raises(PeerFailed):
            await member.parts.repair_source.serve_begin(msgpack.packb([member.replica.primary_database_id, 0]))

    run_scenario(tmp_path, scene, limits=LIMITS)

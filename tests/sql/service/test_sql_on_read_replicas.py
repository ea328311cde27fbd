"""A read replica shows its clients their own writes, and never understates the age of its data."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from random import Random
from typing import Any

import pytest

from dqlite_py.errors import DqliteError, NotSupportedForLearner, RequestTimeout
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.server.api.routes import CallContext
from tests.kit.simulation.cluster import SimCluster
from tests.kit.simulation.join import JoiningReplica, join
from tests.kit.simulation.scenarios import isolate, leader_of, outcome_of, run_scenario, settle_follower, slow_down
from tests.kit.simulation.served_cluster import ServedCluster, ServedReplica
from tests.kit.simulation.sql_cluster import NAME, plain, statement

pytestmark = pytest.mark.ci


class ReadReplica(JoiningReplica, ServedReplica):
    """A joining member with all services."""

    def age_s(self) -> float:
        age_s = self.served.data_age.measure_s()
        assert age_s is not None
        return age_s


async def insert(member: Any, value: int, key: str = "") -> None:
    statements = [statement(f"INSERT INTO t VALUES ({value})")]
    response = await member.call(
        "SQL/Execute", pb.ExecuteRequest(database=NAME, statements=statements, idempotency_key=key)
    )
    assert not response.HasField("error"), response.error


async def insert_in_transaction(member: Any, value: int, begin: pb.TransactRequest) -> None:
    async def requests() -> AsyncIterator[pb.TransactRequest]:
        yield begin
        yield pb.TransactRequest(execute=statement(f"INSERT INTO t VALUES ({value})"))
        yield pb.TransactRequest(commit=pb.TransactRequest.Commit())

    async def receive(response: pb.TransactResponse) -> None:
        assert not response.HasField("error"), response.error

    await member.routes["SQL/Transact"].handler(requests(), receive, CallContext())


async def values(member: Any, consistency: Any = pb.LOCAL) -> list[int]:
    request = pb.QueryRequest(database=NAME, statement=statement("SELECT v FROM t"), consistency=consistency)
    return [plain(row) for row in (await member.call("SQL/Query", request)).rows]


async def add_replica(cluster: SimCluster, *, publishes: bool = True) -> Any:
    leader: Any = leader_of(cluster)
    await leader.call("SQL/CreateDatabase", pb.CreateDatabaseRequest(name=NAME))
    await leader.call("SQL/Execute", pb.ExecuteRequest(database=NAME, statements=[statement("CREATE TABLE t (v)")]))
    replica = await join(cluster, leader, ReadReplica, read_replica=True)
    await settle_follower(cluster, replica)
    if publishes:
        await replica.replica.update_member(replica.number, client_urls=["http://replica:2379"])
    return replica


@pytest.mark.core
def test_a_replica_serves_sql_once_it_has_caught_up_and_still_refuses_etcds_calls(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        replica = await add_replica(cluster, publishes=False)
        assert isinstance(await outcome_of(values(replica)), NotSupportedForLearner)
        await replica.replica.update_member(replica.number, client_urls=["http://replica:2379"])
        await insert(replica, 1)
        for consistency in pb.LOCAL, pb.BOUNDED, pb.LINEARIZABLE:
            assert await values(replica, consistency) == [1]
        for name, request in ("KV/Put", rpc.PutRequest(key=b"k")), ("KV/Range", rpc.RangeRequest(key=b"k")):
            assert isinstance(await outcome_of(replica.call(name, request)), NotSupportedForLearner)

    run_scenario(tmp_path, scene, kind=ServedCluster)


def test_a_lagging_replica_acknowledges_neither_a_write_nor_its_retry(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        replica = await add_replica(cluster)
        begin = pb.TransactRequest(begin=pb.TransactRequest.Begin(database=NAME, idempotency_key="1:transaction"))
        async with replica.parts.applied.lock:  # it applies no entries
            for _ in range(2):
                assert isinstance(await outcome_of(insert(replica, 1, "1:key")), RequestTimeout)
            assert isinstance(await outcome_of(insert_in_transaction(replica, 2, begin)), RequestTimeout)
            assert isinstance(await outcome_of(replica.call("SQL/Transact", begin)), RequestTimeout)
            assert (await values(leader_of(cluster)), await values(replica)) == ([1, 2], [])
        await insert(replica, 1, "1:key")
        assert not (await replica.call("SQL/Transact", begin)).open  # it has committed
        assert await values(replica) == [1, 2]

    run_scenario(tmp_path, scene, kind=ServedCluster)


def test_the_age_stays_low_in_an_idle_cluster_and_grows_offline_even_across_a_restart(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        replica = await add_replica(cluster)
        await insert(leader_of(cluster), 1)
        await asyncio.sleep(30)
        assert replica.age_s() < 1.5
        isolate(cluster, replica)
        await asyncio.sleep(60)
        assert 60 <= replica.age_s() < 62
        await replica.crash(killed=True)
        await replica.start()
        await replica.replica.wait_ready()
        await asyncio.sleep(1)
        assert await values(replica) == [1]
        assert 90 <= replica.age_s() < 95  # since the last write
        cluster.network.heal()
        await cluster.wait_for(lambda: replica.age_s() < 1.5, "a current replica")

    run_scenario(tmp_path, scene, kind=ServedCluster)


def test_a_write_stays_visible_after_a_power_cut_without_a_leader(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        replica = await add_replica(cluster)
        await insert(replica, 1)
        isolate(cluster, replica)
        await replica.crash()
        await replica.start()
        await replica.replica.wait_ready()
        await asyncio.sleep(1)
        assert await values(replica) == [1]

    run_scenario(tmp_path, scene, kind=ServedCluster)


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(3))
def test_local_reads_see_own_writes_and_all_that_are_older_than_the_age_under_faults(tmp_path: Path, seed: int) -> None:
    async def scene(cluster: SimCluster) -> None:
        random, now_s = Random(seed), asyncio.get_running_loop().time
        replica = await add_replica(cluster)
        voters = cluster.members[:-1]
        acknowledged_s: dict[int, float] = {}
        own: set[int] = set()
        for value in range(80):
            if value % 8 == 0:
                cluster.network.heal()
                if value % 24:
                    isolate(cluster, random.choice([replica, *cluster.members]))
            through = random.choice([replica, random.choice(voters)])
            try:
                await insert(through, value)
            except DqliteError:
                continue
            acknowledged_s[value] = now_s()
            own |= {value} if through is replica else set()
            await asyncio.sleep(random.choice([0, 0, 1.5]))
            horizon_s = now_s() - replica.age_s()
            assert own | {one for one, at_s in acknowledged_s.items() if at_s < horizon_s} <= {*await values(replica)}
        assert own
        assert len(own) < len(acknowledged_s) < 80

    run_scenario(tmp_path, scene, seed=seed, kind=ServedCluster)


def test_the_age_covers_entries_that_are_committed_but_not_applied(tmp_path: Path) -> None:
    async def scene(cluster: ServedCluster) -> None:
        replica = await add_replica(cluster)
        await asyncio.sleep(3)
        async with replica.parts.applied.lock:  # as with a slow disk
            for value in range(30):
                await insert(leader_of(cluster), value)
                await asyncio.sleep(1)
            assert await values(replica) == []
            assert replica.age_s() >= 29

    run_scenario(tmp_path, scene, kind=ServedCluster)


@pytest.mark.extended
def test_the_data_version_is_current_while_a_snapshot_is_installed(tmp_path: Path) -> None:
    async def data_version(member: Any, method: str) -> Any:
        request = pb.QueryRequest(database=NAME, statement=statement("PRAGMA data_version"), consistency=pb.LOCAL)
        return plain((await member.call(method, request)).rows[0])

    async def scene(cluster: ServedCluster) -> None:
        replica, leader = await add_replica(cluster), leader_of(cluster)
        isolate(cluster, replica)
        await asyncio.sleep(100)  # outlasts the retention for its first snapshot
        for value in range(150):
            await insert(leader, value)
        await leader.replica.checkpoint()
        slow_down(replica, "file", 0.3)
        cluster.network.heal()
        await cluster.wait_for(lambda: not replica.replica.databases.list_databases(), "the installation", 100)
        versions = await asyncio.gather(data_version(replica, "SQL/Query"), data_version(replica, "SQL/Read"))
        assert set(versions) == {await data_version(leader, "SQL/Read")}

    run_scenario(tmp_path, scene, kind=ServedCluster)

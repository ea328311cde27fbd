"""The leader ends the transaction of an unreachable member only if it has a reason to."""

from __future__ import annotations

import asyncio

from dqlite_py.sql.service.client_liveness import MEMBER_LOST_AFTER_S
from dqlite_py.sql.service.transactions import LeaderTransactions
from tests.kit.simulation.scenarios import leader_of, others_than, run_scenario
from tests.kit.simulation.sql_cluster import NAME, SimTransaction, SqlCluster, query


def test_an_idle_transaction_survives_an_outage_beside_a_statement_in_another_database(tmp_path, monkeypatch):
    run = LeaderTransactions._run

    async def run_slowly(*arguments):
        await asyncio.sleep(2 * MEMBER_LOST_AFTER_S)  # SQLite itself takes no virtual time
        return await run(*arguments)

    async def scene(cluster):
        leader, network = leader_of(cluster), cluster.network
        follower = others_than(cluster, leader)[0]
        idle, busy = SimTransaction(follower), SimTransaction(leader)
        for transaction, name in ((idle, NAME), (busy, "other")):
            await leader.replica.databases.create(name)
            await transaction.begin(database=name)
        await idle.execute("CREATE TABLE t AS SELECT 1")
        with monkeypatch.context() as outage:
            outage.setattr(LeaderTransactions, "_run", run_slowly)
            for address in [address for address, (owner, *_) in network.listeners.items() if owner == follower.name]:
                outage.delitem(network.listeners, address)
            network.drop_connections(leader.name, follower.name)
            await busy.execute("SELECT 1")
        await busy.give_up()
        await asyncio.sleep(2)  # the members reconnect
        assert not (await idle.commit()).error.message
        assert (await query(leader, "SELECT * FROM t"))[0] == [1]

    run_scenario(tmp_path, scene, kind=SqlCluster)

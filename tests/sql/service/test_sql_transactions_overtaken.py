"""The response to a statement whose transaction ends while the statement is running."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from dqlite_py.replica.sqlite.statement_errors import SQLITE_ABORT_ROLLBACK
from tests.kit.simulation.cluster import SimCluster
from tests.kit.simulation.scenarios import isolate, leader_of, run_scenario, slow_down
from tests.kit.simulation.sql_cluster import NAME, SimTransaction, SqlCluster, execute, query

DOUBLE = "INSERT INTO t VALUES(1, 'again')"


@pytest.mark.parametrize("leads_on", [True, False])
def test_a_refused_statement_does_not_hide_that_the_transaction_is_over(tmp_path: Path, leads_on: bool) -> None:
    """Otherwise the client would see only the statement's error, and commit the second half.

    Other writers may wait longer than the idle limit, because a running statement is not idle time.
    """

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await leader.replica.databases.create(NAME)
        await execute(leader, "CREATE TABLE t(a INTEGER PRIMARY KEY, b)", "INSERT INTO t VALUES(1, 0)")
        talk = SimTransaction(leader)
        assert (await talk.begin(timeout_ms=1000)).open
        assert (await talk.execute("INSERT INTO t VALUES(2, 'first half')")).open
        undo = slow_down(leader, f"{NAME}-writer", 3.0)
        others = asyncio.ensure_future(execute(leader, "INSERT INTO t VALUES(3, 'other')"))
        if not leads_on:
            isolate(cluster, leader)
        answer = await talk.execute(DOUBLE)
        undo()
        if leads_on:
            assert answer.open
            assert answer.error.name == "SQLITE_CONSTRAINT_PRIMARYKEY"
        else:
            assert not answer.open
            assert answer.error.code == SQLITE_ABORT_ROLLBACK
            cluster.network.heal()
        await others
        assert (await query(leader, "SELECT a FROM t"))[0] == [1, 3]

    run_scenario(tmp_path, scene, kind=SqlCluster)

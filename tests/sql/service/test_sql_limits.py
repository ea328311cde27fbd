"""Time limits for statements, which are measured in CPU time."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace

import pytest

from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.sqlite.statement_errors import SQLITE_INTERRUPT
from dqlite_py.sql.service.limits import CpuDeadline, SqlTimeLimits
from dqlite_py.sql.service.service import SqlService
from tests.kit.simulation.cluster import SimCluster
from tests.kit.simulation.scenarios import leader_of, others_than
from tests.kit.simulation.sql_cluster import SimTransaction, execute, query
from tests.sql.service.table_scenes import COUNT, ENDLESS, play_sql


def test_only_cpu_time_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    used_s = [7.0]
    clock = SimpleNamespace(thread_time=lambda: used_s[0], pthread_getcpuclockid=lambda _: 0)
    monkeypatch.setattr("dqlite_py.sql.service.limits.time", clock)
    for requested_ms, limit_s in ((0, 5.0), (9000, 5.0), (2000, 2.0)):
        work = CpuDeadline(requested_ms, 5.0)
        work.start()
        used_s[0] += limit_s
        assert not work.is_expired()
        used_s[0] += 0.1
        assert work.is_expired()
        work.start()
        assert not work.is_expired()
        work.start_lazily()
        used_s[0] += 9.0  # counting starts at the first check
        assert not work.is_expired()
        used_s[0] += limit_s + 0.1
        assert work.is_expired()
        work.start()
        work.stopped = True
        assert work.is_expired()


def test_a_statement_that_exceeds_its_cpu_time_is_rolled_back(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        answer = await execute(leader, "INSERT INTO t(b) VALUES(1)", ENDLESS, timeout_ms=50)
        assert (answer.error.code, answer.error.statement) == (SQLITE_INTERRUPT, 1)
        assert answer.error.message == "interrupted: the statement took too long"
        talk = SimTransaction(leader)
        await talk.begin()  # a request's limit does not carry over to the next
        assert not (await talk.execute("INSERT INTO t(b) VALUES(2)")).HasField("error")
        assert not (await talk.commit()).HasField("error")
        assert (await query(leader, COUNT))[0] == [1]

    play_sql(tmp_path, scene)


def test_a_follower_waits_for_a_batch_whose_statements_each_have_the_limit(tmp_path, monkeypatch):
    serve, limit_s = SqlService._serve_execute, 1.0

    async def serve_slowly(service, payload):
        await asyncio.sleep(service._timeout_s + 2 * limit_s)
        return await serve(service, payload)

    async def scene(cluster: SimCluster) -> None:
        follower = others_than(cluster, leader_of(cluster))[0]
        follower.sql._limits = SqlTimeLimits(write_cpu_s=limit_s)
        inserts = ["INSERT INTO t(b) VALUES(1)"] * 3
        await execute(follower, *inserts, connection=pb.Connection(limits_each_statement=True))
        assert (await query(follower, COUNT))[0] == [3]

    monkeypatch.setattr(SqlService, "_serve_execute", serve_slowly)
    play_sql(tmp_path, scene)

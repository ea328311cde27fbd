"""Inline execution of short queries on the event loop, on simulated clusters."""

from __future__ import annotations

import asyncio
import random
from itertools import count, repeat
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from dqlite_py.etcd.auth.refusals import PermissionDenied, UserEmpty
from dqlite_py.etcd.auth.state import AuthState, Caller, User
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.sql.service import inline_query
from dqlite_py.sql.session.values import decode_rows
from tests.kit.simulation.cluster import SimCluster
from tests.kit.simulation.scenarios import isolate, leader_of, others_than, run_scenario
from tests.kit.simulation.sql_cluster import NAME, SqlCluster, SqlReplica, execute, statement
from tests.sql.service.inline_queries import ALL, InlineQueryCounter, read

pytestmark = pytest.mark.usefixtures("relaxed_query_timers")


def play_sql(folder: Path, scene: Any) -> None:
    async def with_row(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await leader.replica.databases.create(NAME)
        await execute(leader, "CREATE TABLE t(a INTEGER PRIMARY KEY)")
        await execute(leader, "INSERT INTO t VALUES (1)")
        await scene(cluster)

    run_scenario(folder, with_row, kind=SqlCluster)


def rows(response: pb.QueryResponse) -> list[Any]:
    return [row[0] for row in decode_rows(response)]


@pytest.mark.parametrize("consistency", [pb.LOCAL, pb.LINEARIZABLE])
def test_a_query_that_has_been_short_runs_on_the_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, consistency: pb.Consistency
) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        counted = InlineQueryCounter(leader, monkeypatch)
        first = await read(leader, consistency=consistency)
        assert counted.attempted == 0, "nobody knows yet what it takes"
        assert await read(leader, consistency=consistency) == first
        assert (counted.attempted, counted.completed) == (1, 1)
        version = (await execute(leader, "INSERT INTO t VALUES (2)")).version
        response = await read(leader, consistency=consistency)
        assert (rows(response), response.version) == ([1, 2], version)
        assert list(response.tables.names) == ["t"]

    play_sql(tmp_path, scene)


def test_a_query_that_runs_long_inline_goes_back_to_the_threads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    many = """SELECT count(*) FROM
        (WITH RECURSIVE r(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM r LIMIT {}) SELECT x FROM r),
        (SELECT max(a) FROM t)""".format("(SELECT max(a) FROM t)")

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        counted = InlineQueryCounter(leader, monkeypatch)
        for _ in range(2):
            assert rows(await read(leader, many)) == [1]
        assert (counted.attempted, counted.completed) == (1, 1)
        await execute(leader, "INSERT INTO t VALUES (20000)")
        for _ in range(3):
            response = await read(leader, many)
            assert response.unfinished or rows(response) == [20000]
        assert (counted.attempted, counted.completed) == (2, 1)

    play_sql(tmp_path, scene)


@pytest.mark.parametrize("reads_disk", [True, False])
def test_a_slow_query_loses_its_eligibility_only_if_it_read_the_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reads_disk: bool
) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        assert isinstance(leader, SqlReplica)
        blocks = count() if reads_disk else repeat(0)
        monkeypatch.setattr(inline_query.resource, "getrusage", lambda _: SimpleNamespace(ru_inblock=next(blocks)))
        seconds = count()
        monkeypatch.setattr(leader.sql._inline, "_now_s", lambda: float(next(seconds)))
        await read(leader)
        counted = InlineQueryCounter(leader, monkeypatch)
        for _ in range(4):
            assert rows(await read(leader)) == [1]
        assert counted.completed == (2 if reads_disk else 4)  # the first measurement has no baseline

    play_sql(tmp_path, scene)


def test_a_result_from_before_the_read_barrier_is_used_only_if_still_current(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scene(cluster: SimCluster) -> None:
        old = leader_of(cluster)
        assert rows(await read(old)) == [1]
        isolate(cluster, old)
        others = others_than(cluster, old)
        await cluster.wait_for(lambda: any(one.replica.is_leader for one in others), "another one leads")
        await execute(others[0], "INSERT INTO t VALUES (2)")
        counted = InlineQueryCounter(old, monkeypatch)
        reading = asyncio.ensure_future(read(old))
        await cluster.wait_for(lambda: counted.completed, "it has found the old state")
        assert not reading.done()
        cluster.network.heal()
        assert rows(await reading) == [1, 2]

    play_sql(tmp_path, scene)


def test_an_inline_query_reports_sqlites_error(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        before = await read(leader)
        await execute(leader, "DROP TABLE t")
        assert rows(before) == [1]
        assert (await read(leader)).error.message == "no such table: t"

    play_sql(tmp_path, scene)


def test_a_query_that_is_slow_on_a_thread_never_runs_inline(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # This is one uninterruptible step of SQLite's VM, like count(*) on a large table.
    one_step = "SELECT length(hex(zeroblob(20000000)))"

    monkeypatch.undo()  # this test concerns the real limit

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        counted = InlineQueryCounter(leader, monkeypatch)
        for _ in range(3):
            assert rows(await read(leader, one_step)) == [40000000]
        assert counted.attempted == 0

    play_sql(tmp_path, scene)


@pytest.mark.parametrize("expression", ["length(hex(zeroblob(?)))", "length(?)"])
def test_large_values_are_not_handled_inline(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, expression: str) -> None:
    small, large = (1, 1_000_000) if "zeroblob" in expression else ("a", "a" * 1_000_000)

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        counted = InlineQueryCounter(leader, monkeypatch)
        for _ in range(2):
            await read(leader, statement=statement(f"SELECT {expression}", [small]))
        assert (counted.attempted, counted.completed) == (1, 1)
        for _ in range(2):
            response = await read(leader, statement=statement(f"SELECT {expression}", [large]))
            assert rows(response)[0] >= 1_000_000
        assert (counted.attempted, counted.completed) == (2, 1)

    play_sql(tmp_path, scene)


def test_a_large_result_is_marked_unfinished(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    wide = """WITH RECURSIVE r(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM r LIMIT ?)
        SELECT x, hex(zeroblob(10000)) FROM r"""

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        counted = InlineQueryCounter(leader, monkeypatch)
        for _ in range(2):
            assert rows(await read(leader, statement=statement(wide, [1]))) == [1]
        assert (await read(leader, statement=statement(wide, [20]))).unfinished
        assert (counted.attempted, counted.completed) == (2, 1)

    play_sql(tmp_path, scene)


def test_eligibility_is_tracked_per_database(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await leader.replica.databases.create("other")
        counted = InlineQueryCounter(leader, monkeypatch)
        await read(leader, "SELECT 1")
        await read(leader, "SELECT 1", database="other")
        assert counted.attempted == 0
        await read(leader, "SELECT 1", database="other")
        assert counted.attempted == 1

    play_sql(tmp_path, scene)


def test_a_read_is_authorized_if_auth_is_enabled_during_its_barrier(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scene(cluster: SimCluster) -> None:
        old = leader_of(cluster)
        assert rows(await read(old)) == [1]
        isolate(cluster, old)
        counted = InlineQueryCounter(old, monkeypatch)
        reading = asyncio.ensure_future(read(old))
        await cluster.wait_for(lambda: counted.completed, "it has found the rows")
        assert not reading.done()
        old.machine.auth._install(AuthState(enabled=True))  # as if the log entry had been applied
        cluster.network.heal()
        with pytest.raises(UserEmpty):
            await reading

    play_sql(tmp_path, scene)


@pytest.mark.parametrize("consistency", [pb.LOCAL, pb.LINEARIZABLE])
def test_with_authentication_a_permitted_query_runs_on_the_loop_and_a_revoked_one_does_not(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, consistency: pb.Consistency
) -> None:
    def state(*roles: str) -> AuthState:
        users = {"alice": User(b"", True, roles), "bob": User(b"", True, ())}
        return AuthState(version=bytes(len(roles) + 1), enabled=True, users=users)

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        request = pb.QueryRequest(database=NAME, packs_rows=True, statement=statement(ALL), consistency=consistency)
        leader.machine.auth._install(state("root"))
        alice, bob = (Caller(name, leader.machine.auth.state.revision) for name in ("alice", "bob"))
        counted = InlineQueryCounter(leader, monkeypatch)
        for _ in range(2):
            assert rows(await leader.sql.query_unary(request, alice)) == [1]
        assert counted.completed == 1
        for caller, refusal in ((bob, PermissionDenied), (None, UserEmpty)):
            with pytest.raises(refusal):
                await leader.sql.query_unary(request, caller)
        queued = leader.sql.query_unary(request, alice)
        leader.machine.auth._install(state())
        with pytest.raises(PermissionDenied):
            await queued
        assert counted.attempted == 1

    play_sql(tmp_path, scene)


def test_a_query_needs_a_new_trial_run_after_its_database_has_grown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    count = "SELECT count(*) FROM t"  # one uninterruptible step

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        counted = InlineQueryCounter(leader, monkeypatch)
        for _ in range(2):
            assert rows(await read(leader, count)) == [1]
        assert counted.attempted == 1
        many = "WITH RECURSIVE r(x) AS (SELECT 2 UNION ALL SELECT x + 1 FROM r LIMIT 9999)"
        await execute(leader, f"{many} INSERT INTO t SELECT x FROM r")
        assert rows(await read(leader, count)) == [10_000]
        assert counted.attempted == 1
        assert rows(await read(leader, count)) == [10_000]
        assert counted.attempted == 2

    play_sql(tmp_path, scene)


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT type FROM pragma_table_list ORDER BY name",
        "SELECT ncol FROM pragma_table_list ORDER BY name",
        "SELECT name FROM pragma_module_list WHERE name GLOB 'fts*' ORDER BY name",
        "SELECT name FROM pragma_table_info('v')",
        "SELECT name FROM pragma_table_xinfo('search')",
    ],
)
def test_a_repeated_query_describes_views_and_virtual_tables_alike(tmp_path: Path, sql: str) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        for _ in range(3):  # so that the loop's connection loads the schema after its restrictions
            await read(leader)
        await execute(leader, "CREATE VIRTUAL TABLE search USING fts5(body)")
        await execute(leader, "CREATE VIEW v AS SELECT * FROM t")
        first = rows(await read(leader, sql))
        assert first
        assert [rows(await read(leader, sql)) for _ in range(3)] == [first] * 3

    play_sql(tmp_path, scene)


@pytest.mark.parametrize("seed", range(3))
def test_queries_of_one_batch_get_their_own_results_and_fail_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    counting = "WITH RECURSIVE r(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM r LIMIT ?) SELECT count(*) FROM r"
    own = "SELECT a * 1000 + last_insert_rowid() + ? FROM t"
    monkeypatch.setattr("dqlite_py.sql.service.unary_query.MAX_SHORT_CPU_S", 10.0)
    rng = random.Random(seed)

    async def check(member: Any, kind: str) -> None:
        number, (factor, database) = rng.randrange(100), rng.choices(((1, NAME), (2, "other")), (9, 1))[0]
        query, expected = {
            "own": (statement(own, [number]), [factor * 1000 + 2 * number]),
            "long": (statement(counting, [5000]), [5000]),
            "failing": (statement("SELECT json(?)", ["{"]), "malformed JSON"),
        }[kind]
        level, state = rng.choice((pb.LOCAL, pb.LINEARIZABLE)), pb.Connection(last_insert_rowid=number)
        response = await read(member, statement=query, database=database, consistency=level, connection=state)
        assert (response.error.message or rows(response)) == expected

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        assert isinstance(leader, SqlReplica)
        await leader.replica.databases.create("other")
        create = pb.ExecuteRequest(database="other", statements=[statement("CREATE TABLE t AS SELECT 2 AS a")])
        await leader.sql.execute(create, None)
        for database in (NAME, "other"):
            for sql in (own, counting, "SELECT json(?)"):
                await read(leader, statement=statement(sql, [1]), database=database)
        counted, readings = InlineQueryCounter(leader, monkeypatch), count()
        monkeypatch.setattr(leader.sql._inline, "_now_s", lambda: next(readings) / 8000)  # some batches end early
        monkeypatch.setattr(leader.sql._inline, "_is_late", bool)
        kinds = rng.choices(("own", "long", "failing"), (10, 1, 1), k=120)
        await asyncio.gather(*(check(leader, kind) for kind in kinds))
        assert counted.attempted == len(kinds) > 2 * counted.batches
        assert counted.completed > kinds.count("own") // 2  # on a busy machine, a watchdog may stop a few

    play_sql(tmp_path, scene)

"""Serializability: a write is refused if, and only if, a table that it has read has changed."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from unittest.mock import ANY

import pytest

from dqlite_py.errors import DqliteError, RequestRefused
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.sqlite.statement_errors import SQLITE_BUSY_SNAPSHOT
from jepsen.checkers.list_append import check_list_append
from jepsen.history import FAIL, INFO, INVOKE, OK, Event, pair_events
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.scenarios import assert_identical, leader_of, others_than
from tests.kit.simulation.sql_cluster import (
    NAME,
    SimTransaction,
    SqlReplica,
    execute,
    plain,
    run_query_request,
    statement,
)
from tests.sql.service.table_scenes import play_sql

LISTS = ("a", "b", "c", "d")
APPEND = "UPDATE {} SET list = list || ' ' || ?"
SCHEMA = [
    *(f"CREATE TABLE {name}(list)" for name in LISTS),
    *(f"INSERT INTO {name} VALUES('')" for name in LISTS),
    # A trigger copies each append from c to d, and the view reads both a and b.
    """CREATE TRIGGER copied AFTER UPDATE ON c BEGIN
    UPDATE d SET list = list || substr(new.list, length(old.list) + 1); END""",
    "CREATE VIEW both AS SELECT a.list || ',' || b.list AS lists FROM a, b",
]


async def read(member: SimReplica, sql: str, **fields: Any) -> tuple[Any, pb.Read]:
    """Return the first row of a query, and the read record that a client would store."""
    assert isinstance(member, SqlReplica)
    request = pb.QueryRequest(database=NAME, statement=statement(sql), **fields)
    if random.Random(sql).random() < 0.5:
        response = await member.sql.query_unary(request, None)
        rows = list(map(plain, response.rows))
    else:
        rows, response = await run_query_request(member, request)
    return rows[0], pb.Read(version=response.version, tables=response.tables.names)


def test_only_clients_that_read_the_written_table_are_refused(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        follower = others_than(cluster, leader)[0]
        await execute(leader, *SCHEMA)
        _, of_a = await read(follower, "SELECT list FROM a")
        _, of_b = await read(follower, "SELECT list FROM b")
        _, of_d = await read(follower, "SELECT list FROM d")
        assert [list(one.tables) for one in (of_a, of_b, of_d)] == [["a"], ["b"], ["d"]]

        async def skewed(reads: Sequence[pb.Read], writes: str) -> int:
            response = await execute(follower, f"UPDATE {writes} SET list = 1", reads=reads)
            return int(response.error.code)

        assert await skewed([of_a], "b") == 0  # a is unchanged
        assert await skewed([of_b], "a") == SQLITE_BUSY_SNAPSHOT
        assert await skewed([of_a], "c") == 0  # a is still unchanged
        assert await skewed([of_d], "a") == SQLITE_BUSY_SNAPSHOT  # by the trigger
        assert await skewed([pb.Read(version=of_a.version)], "a") == SQLITE_BUSY_SNAPSHOT
        for reads, hold in (([of_a], True), ([of_a, of_b], False), ([], False)):
            talk = SimTransaction(follower)
            assert (await talk.begin(reads=reads)).reads_hold is hold
            await talk.give_up()
        # A schema change counts as a write to every table.
        await execute(leader, "CREATE TABLE e(x)")
        assert await skewed([of_a], "a") == SQLITE_BUSY_SNAPSHOT
        _, of_a = await read(follower, "SELECT list FROM a")
        assert await skewed([of_a], "b") == 0

    play_sql(tmp_path, scene)


@pytest.mark.parametrize("failing", ["INSERT INTO e VALUES(?)", "INSERT OR FAIL INTO e VALUES(?), (7)"])
def test_partial_effects_of_a_failed_statement_count_as_writes(tmp_path: Path, failing: str) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await execute(leader, "CREATE TABLE e(x PRIMARY KEY)", "CREATE TABLE f(x)")
        await execute(leader, "INSERT INTO e VALUES(7)")
        _, of_e = await read(leader, "SELECT count(*) FROM e")
        _, of_f = await read(leader, "SELECT count(*) FROM f")
        talk = SimTransaction(leader)
        await talk.begin()
        refused = await talk.execute(failing, (1,), (7,))
        assert (refused.error.name, refused.open) == ("SQLITE_CONSTRAINT_PRIMARYKEY", True)
        assert not (await talk.commit()).HasField("error")
        assert await read(leader, "SELECT count(*) FROM e") == (2, ANY)
        response = await execute(leader, "INSERT INTO f VALUES(1)", reads=[of_e])
        assert response.error.code == SQLITE_BUSY_SNAPSHOT
        assert not (await execute(leader, "INSERT INTO f VALUES(1)", reads=[of_f])).error.code

    play_sql(tmp_path, scene)


def test_a_read_of_a_dropped_database_is_not_current_in_its_successor(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        assert isinstance(leader, SqlReplica)
        await execute(leader, *SCHEMA)
        _, of_a = await read(leader, "SELECT list FROM a", consistency=pb.LOCAL)
        await leader.sql.drop_database(pb.DropDatabaseRequest(name=NAME))
        await leader.sql.create_database(pb.CreateDatabaseRequest(name=NAME))
        assert (await execute(leader, "SELECT 1", reads=[of_a])).error.code == SQLITE_BUSY_SNAPSHOT

    play_sql(tmp_path, scene)


def test_a_new_leader_refuses_reads_from_before_its_leadership(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await execute(leader, *SCHEMA)
        _, of_a = await read(leader, "SELECT list FROM a")
        await execute(leader, "UPDATE b SET list = 1")
        target = others_than(cluster, leader)[0]
        await leader.replica.transfer_leadership(target.number)
        response = await execute(target, "UPDATE c SET list = 1", reads=[of_a])
        assert response.error.code == SQLITE_BUSY_SNAPSHOT
        _, of_a = await read(target, "SELECT list FROM a")
        assert not (await execute(target, "UPDATE c SET list = 1", reads=[of_a])).error.code

    play_sql(tmp_path, scene)


class ReadWriteClients:
    """Clients that read and then write based on those reads, with a history of their results."""

    def __init__(self, cluster: SimCluster, seed: int) -> None:
        self._cluster = cluster
        self._random = random.Random(seed)
        self._number = 0
        self.events: list[Event] = []

    def _record(self, kind: str, process: int, value: Any) -> None:
        now_ns = int(asyncio.get_running_loop().time() * 1e9)
        self.events.append(Event(len(self.events), now_ns, kind, process, "txn", value=value))

    async def run(self, transactions: int) -> None:
        for _ in range(transactions):
            await self._transaction()
            await asyncio.sleep(self._random.random() / 50)

    async def _transaction(self) -> None:
        rng = self._random
        self._number += 1
        number, process = self._number, 1000 + self._number
        wanted = rng.sample(["a", "b", "both", "c", "d"], rng.randint(1, 2))
        written = rng.sample(LISTS[:3], rng.randint(0, 1 if rng.random() < 0.8 else 2))
        seen = [name for one in wanted for name in (("a", "b") if one == "both" else (one,))]
        appended = [name for one in written for name in (("c", "d") if one == "c" else (one,))]
        appends = [["append", name, number] for name in appended]
        self._record(INVOKE, process, [*(["r", name, None] for name in seen), *appends])
        reads: list[list[Any]] = []
        kind = OK
        try:
            held = await self._read(wanted, reads)
            if written or len(wanted) > 1:  # one read is a transaction by itself
                kind = await self._write(written, number, held)
        except RequestRefused:
            kind = FAIL
        except DqliteError:
            kind = INFO
        self._record(kind, process, [*reads, *appends] if kind == OK else None)

    def _member(self) -> SimReplica:
        return self._random.choice(self._cluster.members)

    async def _read(self, wanted: Sequence[str], reads: list[list[Any]]) -> list[pb.Read]:
        found = []
        for name in wanted:
            column = "lists" if name == "both" else "list"
            row, seen = await read(self._member(), f"SELECT {column} FROM {name}")
            found.append(seen)
            lists = zip(("a", "b"), row.split(","), strict=True) if name == "both" else [(name, row)]
            reads += [["r", key, [int(one) for one in text.split()]] for key, text in lists]
        return found

    async def _write(self, written: Sequence[str], number: int, held: Sequence[pb.Read]) -> str:
        statements = [statement(APPEND.format(name), (str(number),)) for name in written]
        if self._random.random() < 0.5:
            response = await execute(self._member(), *statements, "SELECT 1", reads=held)
            return FAIL if response.HasField("error") else OK
        talk = SimTransaction(self._member())
        begun = await talk.begin(reads=held)
        if not begun.reads_hold:
            await talk.give_up()
            return FAIL
        for one in statements:
            await talk.send(execute=one)
        return FAIL if (await talk.commit()).HasField("error") else OK


@pytest.mark.parametrize("seed", range(4))
def test_transactions_that_declare_their_reads_are_serializable(tmp_path: Path, seed: int) -> None:
    async def scene(cluster: SimCluster) -> None:
        await execute(leader_of(cluster), *SCHEMA)
        programs = ReadWriteClients(cluster, seed)
        async with asyncio.TaskGroup() as group:
            for _ in range(6):
                group.create_task(programs.run(40))
            await asyncio.sleep(0.3)
            leader = leader_of(cluster)
            await leader.replica.transfer_leadership(others_than(cluster, leader)[0].number)
        found = check_list_append(pair_events(programs.events))
        assert found.kinds() == set()
        outcomes = [event.type for event in programs.events]
        assert outcomes.count(OK) > 60
        assert outcomes.count(FAIL) > 10  # otherwise there was too little contention
        await assert_identical(cluster)

    play_sql(tmp_path, scene, seed=seed)

"""Rebuilding a table keeps the rows that refer to it, however a client divides the statements among streams."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import closing

import pytest

from tests.kit.simulation.scenarios import others_than
from tests.server.api.hrana.hrana_client import CLOSE, execute, stmt, transaction_steps
from tests.server.api.hrana.simulated import SimStream, replace_leader, run_hrana_scenario

OFF, ON, DROP = "PRAGMA foreign_keys=OFF", "PRAGMA foreign_keys=ON", "DROP TABLE parent"
REBUILD = (
    "CREATE TABLE new_parent (id INTEGER PRIMARY KEY, name TEXT NOT NULL DEFAULT 'x')",
    "INSERT INTO new_parent SELECT * FROM parent",
    f"/* the old one */ {DROP.lower()};",
    "ALTER TABLE new_parent RENAME TO parent",
)
CHILDREN, ORPHAN = "SELECT * FROM child", "INSERT INTO child VALUES (9, 9)"
ALL_CHILDREN = [(1, 1), (2, 1)]
ACTIONS = ("CASCADE", "SET NULL", "SET DEFAULT", "RESTRICT", "NO ACTION")


def setup(action="CASCADE"):
    return (
        "DROP TABLE IF EXISTS child",
        "DROP TABLE IF EXISTS parent",
        "CREATE TABLE parent (id INTEGER PRIMARY KEY, name TEXT)",
        f"CREATE TABLE child (id INTEGER PRIMARY KEY, parent REFERENCES parent ON DELETE {action})",
        "INSERT INTO parent VALUES (1, 'a')",
        "INSERT INTO child VALUES (1, 1), (2, 1)",
    )


def each_in_a_stream(statements):
    return [[execute(sql)] for sql in statements]


def batch(statements):
    return {"type": "batch", "batch": {"steps": transaction_steps(*map(stmt, statements))}}


# The requests of each stream.
STREAMS = {
    "a stream for each statement": each_in_a_stream([OFF, *REBUILD, ON]),
    "another client starts meanwhile": each_in_a_stream([OFF, *REBUILD[:2], ON, *REBUILD[2:]]),
    "a transaction from a pool": [[execute(OFF)], list(map(execute, ["BEGIN", *REBUILD, "COMMIT"]))],
    "pragmas in the transaction": [list(map(execute, ["BEGIN", ON, OFF, *REBUILD, "COMMIT"]))],
    "a batch": [[execute(OFF)], [batch(REBUILD)]],
    "a script": [[{"type": "sequence", "sql": ";".join(REBUILD)}]],
    "one stream": [list(map(execute, [ON, OFF, *REBUILD, ON]))],
}


@pytest.mark.parametrize("name", STREAMS)
def test_a_rebuild_keeps_the_rows_that_refer_to_the_table(tmp_path, name):
    async def scene(cluster):
        checker = SimStream(cluster.leader)
        for action in ACTIONS:
            assert not any(await checker.run_each(*setup(action)))
            for number, requests in enumerate(STREAMS[name]):
                stream = SimStream(cluster.members[number % len(cluster.members)])
                _, body, _ = await stream.post("pipeline", requests=[*requests, CLOSE])
                assert "message" not in str(body)
            names = "SELECT name FROM sqlite_schema ORDER BY name"
            assert await checker.run_each(CHILDREN, names) == [ALL_CHILDREN, [("child",), ("parent",)]], action
            assert await checker.run(ORPHAN) == "SQLITE_CONSTRAINT"

    run_hrana_scenario(tmp_path, scene)


def test_a_stream_that_turns_foreign_keys_on_drops_tables_as_sqlite_does(tmp_path):
    def in_sqlite(action):
        with closing(sqlite3.connect(":memory:")) as connection:
            connection.executescript(";".join([*setup(action), ON]))
            try:
                outcome = connection.execute(DROP).fetchall()
            except sqlite3.IntegrityError:
                outcome = "SQLITE_CONSTRAINT"
            return [outcome, connection.execute(CHILDREN).fetchall()]

    async def scene(cluster):
        stream = SimStream(cluster.leader)
        for action in ACTIONS:
            await stream.run_each(*setup(action), ON)
            assert await stream.run_each(DROP, CHILDREN) == in_sqlite(action)

    run_hrana_scenario(tmp_path, scene)


def test_foreign_keys_are_enforced_after_a_drop_and_after_its_replay(tmp_path):
    async def scene(cluster):
        stream = SimStream(others_than(cluster, cluster.leader)[0])
        await stream.run_each(*setup())
        refused = ["SQLITE_ERROR", "SQLITE_CONSTRAINT", [(1,)]]
        assert await stream.run_each("DROP TABLE missing", ORPHAN, "PRAGMA foreign_keys") == refused
        await stream.run_each("BEGIN", *REBUILD)
        assert await stream.run_each("DROP TABLE missing", ORPHAN, "PRAGMA foreign_keys") == refused
        await replace_leader(cluster)
        assert await stream.run_each(ORPHAN, "COMMIT", CHILDREN) == ["SQLITE_CONSTRAINT", [], ALL_CHILDREN]
        assert await stream.run_each("DELETE FROM parent", CHILDREN) == [[], []]

    run_hrana_scenario(tmp_path, scene)


@pytest.mark.parametrize(
    ("pragmas", "enforces", "children"), [((), 1, ALL_CHILDREN), ((ON,), 1, []), ((OFF,), 0, ALL_CHILDREN)]
)
def test_the_successor_of_a_lost_stream_drops_tables_in_the_same_way(tmp_path, pragmas, enforces, children):
    async def scene(cluster):
        holder, other = others_than(cluster, cluster.leader)
        stream = SimStream(holder)
        await stream.run_each(*setup(), *pragmas)
        await holder.crash(killed=True)
        await asyncio.sleep(3)
        stream.member = other
        assert await stream.run_each(DROP, CHILDREN, "PRAGMA foreign_keys") == [[], children, [(enforces,)]]

    run_hrana_scenario(tmp_path, scene, size=3)


def test_foreign_keys_are_enforced_after_a_drop_although_the_next_request_is_refused(tmp_path):
    async def scene(cluster):
        stream = SimStream(others_than(cluster, cluster.leader)[0])
        await stream.run_each(*setup(), "CREATE TEMP TABLE large AS SELECT randomblob(3000000)")
        await replace_leader(cluster)  # which loses a temporary table of this size
        assert not any(await stream.run_each("BEGIN", "CREATE TABLE other (a)", "DROP TABLE other"))
        assert await stream.run_each("DELETE FROM large", ORPHAN) == ["SQLITE_ABORT", "SQLITE_CONSTRAINT"]

    run_hrana_scenario(tmp_path, scene)


@pytest.mark.parametrize("lost_after", range(1, 4))
def test_restoring_the_default_requests_no_cascade_even_on_a_successor(tmp_path, lost_after):
    async def scene(cluster):
        holder, other = others_than(cluster, cluster.leader)
        stream, pragmas = SimStream(holder), ("PRAGMA foreign_keys", OFF, ON)
        await stream.run_each(*setup(), *pragmas[:lost_after])
        await holder.crash(killed=True)
        await asyncio.sleep(3)
        stream.member = other
        assert not any(await stream.run_each(*pragmas[lost_after:], "BEGIN", *REBUILD, "COMMIT"))
        assert await stream.run_each(CHILDREN, ORPHAN) == [ALL_CHILDREN, "SQLITE_CONSTRAINT"]

    run_hrana_scenario(tmp_path, scene, size=3)

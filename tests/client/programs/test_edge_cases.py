"""Unusual statements, names and settings behave as in sqlite3."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import closing

import pytest

import dqlite_py

pytestmark = pytest.mark.process

INSERT = "INSERT INTO t VALUES (1)"
PROGRAMS = (
    ("SAVEPOINT a-b", INSERT),
    ("SAVEPOINT select", INSERT),
    ("SAVEPOINT Ä", "SAVEPOINT ä", INSERT, "RELEASE Ä"),
    ("SAVEPOINT Ä", INSERT, "RELEASE ä"),
    ('SAVEPOINT "a""b"', INSERT, 'RELEASE [A"b]'),
    ("SAVEPOINT a$b", "SAVEPOINT c$b", INSERT, "RELEASE a$b"),
    ("SAVEPOINT a", INSERT, "RELEASE b a"),
    ("SAVEPOINT a", INSERT, "RELEASE a; SELECT a"),
    ("SAVEPOINT a", INSERT, "ROLLBACK TRANSACTION x TO SAVEPOINT a", "RELEASE a -- done"),
    ("BEGIN", INSERT, "ROLLBACK SAVEPOINT a", "END TRANSACTION;"),
    ("BEGIN", INSERT, "COMMIT garbage"),
    (f"BEGIN; {INSERT}",),
    ("BEGIN", f"COMMIT; {INSERT}"),
    (f"PRAGMA foreign_keys = ON; {INSERT}",),
    ("PRAGMA query_only = ON", "SAVEPOINT a", INSERT, "RELEASE a"),
    ("INSERT INTO missing VALUES (1)", "CREATE TABLE missing(a)"),
    ("INSERT INTO t VALUES (abs(-9223372036854775807 - 1))", "CREATE TABLE undone(a)"),
)


def outcomes(connection, program):
    seen = []
    connection.executescript("DROP TABLE IF EXISTS missing; CREATE TABLE t(a)")
    for sql in program:
        try:
            connection.execute(sql)
            seen.append(("done", connection.in_transaction))
        except (sqlite3.Error, sqlite3.Warning):
            seen.append(("failed", connection.in_transaction))
    connection.rollback()
    seen.append(connection.execute("SELECT * FROM t").fetchall())
    seen.append(connection.execute("SELECT name FROM sqlite_schema ORDER BY 1").fetchall())
    connection.executescript("PRAGMA query_only = OFF; DROP TABLE t; DROP TABLE IF EXISTS undone")
    return seen


@pytest.mark.parametrize("level", [None, "DEFERRED"])
def test_transaction_control_is_parsed_as_by_sqlite(url, level):
    with (
        closing(dqlite_py.connect(url, isolation_level=level)) as real,
        closing(sqlite3.connect(":memory:", isolation_level=level)) as model,
    ):
        for program in PROGRAMS:
            assert outcomes(real, program) == outcomes(model, program), program


def test_a_cursor_converts_each_result_by_the_current_settings(url, monkeypatch):
    monkeypatch.setitem(sqlite3.converters, "NUMBER", int)
    with closing(dqlite_py.connect(url)) as connection:
        cursor = connection.cursor()
        connection.text_factory = bytes
        assert cursor.execute("SELECT 'a'").fetchall() == [(b"a",)]
        connection.text_factory = str
        assert cursor.execute("VALUES ('a', 2), ('b', 3)").fetchmany(-1) == [("a", 2), ("b", 3)]
    with closing(dqlite_py.connect(url, detect_types=sqlite3.PARSE_COLNAMES)) as connection:
        assert connection.execute("SELECT '' AS \"n [number]\"").fetchall() == [(None,)]


def test_adapters_do_not_affect_a_dump(url, monkeypatch):
    with closing(dqlite_py.connect(url)) as connection:
        connection.execute("CREATE TABLE t(a)")
        connection.execute("INSERT INTO t VALUES (1), (2)")
        expected = list(connection.iterdump())
        monkeypatch.setitem(sqlite3.adapters, (int, sqlite3.PrepareProtocol), abs)
        monkeypatch.setitem(sqlite3.adapters, (str, sqlite3.PrepareProtocol), repr)
        assert list(connection.iterdump()) == expected


@pytest.mark.parametrize("start", ["\ufeffCREATE TABLE", "create/**/table"])
def test_the_feed_has_the_rows_of_a_table_created_from_a_query(url, start):
    with closing(dqlite_py.connect(url)) as connection:
        connection.execute("PRAGMA change_log = ON")
        with connection.changes() as feed:
            connection.execute(f"{start} t AS SELECT 7 AS a")
            created, row = next(feed).changes
    assert (created["sql"], row["new"]) == ("CREATE TABLE t(a)", {"rowid": 1, "a": 7})


def test_a_restore_keeps_names_that_differ_in_case_and_stored_columns(url):
    with closing(dqlite_py.connect(url)) as connection, closing(sqlite3.connect(":memory:")) as source:
        source.executescript("""CREATE VIRTUAL TABLE Ü USING fts5(a);
            CREATE VIRTUAL TABLE ü USING fts5(b); INSERT INTO ü VALUES ('x');
            CREATE TABLE t(a, third AS (CAST(a / 3.0 AS TEXT)) STORED); INSERT INTO t VALUES (1);
            CREATE INDEX i ON t(a || '')""")
        connection.restore(source)
        for sql in ("SELECT * FROM Ü", "SELECT * FROM ü", "SELECT * FROM t"):
            assert connection.execute(sql).fetchall() == source.execute(sql).fetchall()


def test_a_repeated_commit_or_fetch_does_not_succeed_after_a_timeout(url):
    endless = "WITH RECURSIVE n(i) AS (VALUES (0) UNION ALL SELECT i + 1 FROM n)"

    async def scenario():
        async with dqlite_py.aconnect(url) as connection:
            await connection.execute("CREATE TABLE t(a)")
            await connection.execute(INSERT)
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(connection.execute(f"{endless} SELECT max(i) FROM n"), 0.05)
            for _ in range(3):
                with pytest.raises(dqlite_py.TransactionLost):
                    await connection.commit()
            cursor = await connection.execute(f"{endless} SELECT i FROM n")
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(cursor.fetchall(), 0.05)
            for _ in range(3):
                with pytest.raises(dqlite_py.OperationalError):
                    await cursor.fetchall()
            await connection.commit()  # a later statement has cleared the error

    asyncio.run(scenario())


def test_a_filtered_feed_reports_reread_for_a_table_that_a_migration_rebuilt(url):
    with closing(dqlite_py.connect(url)) as connection:
        connection.execute("PRAGMA change_log = ON")
        connection.execute("CREATE TABLE item(a)")
        with connection.changes("item") as feed:
            connection.executescript("""CREATE TABLE new(a); INSERT INTO new VALUES (7);
                DROP TABLE item; ALTER TABLE "new" RENAME TO "Item";""")
            *_, last = next(feed).changes
    assert last == {"op": "reread", "table": "Item"}


@pytest.mark.core
def test_a_transaction_with_a_failed_statement_is_replayed_on_a_new_leader(cluster, url):
    with closing(dqlite_py.connect(url)) as connection:
        connection.execute("CREATE VIEW v AS SELECT 1")
        connection.execute("BEGIN")
        with pytest.raises(dqlite_py.OperationalError, match="already exists"):
            connection.execute("CREATE VIEW v AS SELECT 1")  # from the leader's statement cache
        leader = cluster.wait_leader()
        cluster.move_leader_to(next(member for member in cluster.members if member is not leader))
        assert connection.execute("SELECT * FROM v").fetchall() == [(1,)]

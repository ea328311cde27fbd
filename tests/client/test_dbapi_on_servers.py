"""The tests of ``test_dbapi`` and a few more, on three real servers."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from dqlite_py import client
from tests.client.test_dbapi import *  # noqa: F403
from tests.kit.clients.sql_drivers import Driver
from tests.kit.requirements import not_applicable

pytestmark = pytest.mark.process
ENDLESS = "WITH RECURSIVE r(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM r) SELECT x FROM r"


@pytest.fixture(params=["sync", "asyncio"])
def driver(request: pytest.FixtureRequest, shared_url: str) -> Iterator[Driver]:
    """A driver with a database that only this test uses."""
    opened = Driver(request.param, shared_url)
    yield opened
    opened.close()


def test_a_large_transaction_is_committed_or_undone_as_a_whole(driver: Driver) -> None:
    connection = driver.connect()
    connection.execute("CREATE TABLE heap (piece BLOB)")
    for end, left in ((connection.rollback, 0), (connection.commit, 4)):
        for _ in range(4):
            connection.execute("INSERT INTO heap VALUES (randomblob(20000000))")
        end()
        assert connection.execute("SELECT count(*) FROM heap").fetchone() == (left,)


@pytest.mark.parametrize("isolation_level", [None, "DEFERRED"])
def test_a_writer_that_only_waited_gets_database_is_locked(driver: Driver, isolation_level: str | None) -> None:
    holder, waiter = driver.connect(), driver.connect(timeout=0, isolation_level=isolation_level)
    holder.execute("CREATE TABLE t (a)")
    holder.execute("INSERT INTO t VALUES ('holder')")
    for sql in ("INSERT INTO t VALUES ('refused')", "BEGIN IMMEDIATE"):
        with pytest.raises(client.OperationalError, match=r"^database is locked$"):
            waiter.execute(sql)
        assert waiter.in_transaction == (isolation_level is not None and sql.startswith("INSERT"))  # as in sqlite3
        waiter.rollback()
    holder.commit()
    waiter.execute("INSERT INTO t VALUES ('waiter')")
    waiter.commit()
    assert holder.execute("SELECT a FROM t").fetchall() == [("holder",), ("waiter",)]


@pytest.mark.core
def test_pipelined_transactions_behave_like_others(driver: Driver) -> None:
    first, second = driver.connect(pipelined=True), driver.connect(pipelined=True)
    first.execute("CREATE TABLE t (a INTEGER PRIMARY KEY)")
    (version,) = first.execute("PRAGMA data_version").fetchone()
    assert first.execute("INSERT INTO t DEFAULT VALUES").lastrowid == 1
    first.commit()
    assert first.execute("PRAGMA data_version").fetchone() == (version,)
    second.execute("BEGIN")
    with pytest.raises(client.IntegrityError):
        second.execute("INSERT INTO t VALUES (1)")
    assert second.execute("INSERT INTO t DEFAULT VALUES RETURNING a").fetchall() == [(2,)]
    second.commit()
    assert first.execute("PRAGMA data_version").fetchone() != (version,)


def test_a_transaction_reads_a_table_of_many_megabytes(driver: Driver) -> None:
    connection = driver.connect()
    connection.execute("CREATE TABLE heap (id INTEGER PRIMARY KEY, piece TEXT)")
    rows = [(None, "x" * 1000)] * 8000
    connection.executemany("INSERT INTO heap VALUES (?, ?)", rows)
    found = connection.execute("SELECT * FROM heap").fetchall()  # before they are committed
    assert [*map(len, found)] == [2] * 8000
    assert found[-1] == (8000, "x" * 1000)
    connection.commit()
    connection.isolation_level = None
    assert connection.execute("DELETE FROM heap RETURNING *").fetchall() == found
    assert connection.execute("SELECT count(*) FROM heap").fetchone() == (0,)


def test_rows_arrive_while_the_query_is_still_running(driver: Driver) -> None:
    connection = driver.connect()
    rows = connection.execute(ENDLESS)
    assert rows.fetchone() == (1,)
    assert rows.fetchmany(100_000)[-1] == (100_001,)
    rows.close()
    assert connection.execute(ENDLESS).fetchone() == (1,)
    connection.close()


def test_restore_loads_a_large_database_from_a_connection_or_a_file(driver: Driver, tmp_path: Path) -> None:
    if driver.kind == "asyncio":
        not_applicable("files are for threads that may wait")
    old = sqlite3.connect(":memory:")
    old.execute("CREATE TABLE heap (piece BLOB)")
    old.executemany("INSERT INTO heap VALUES (zeroblob(?))", [(700_000,)] * 80)
    connection = driver.connect()
    with pytest.raises(client.ProgrammingError, match="commit"):
        connection.restore(old)
    old.commit()
    connection.restore(old)
    count = "SELECT count(*), sum(length(piece)) FROM heap"
    assert connection.execute(count).fetchone() == (80, 56_000_000)
    old.executescript("CREATE TABLE wrong (a); INSERT INTO wrong VALUES (1); DROP TABLE heap")
    copy = driver.connect()
    copy.restore(old)
    old.close()
    assert copy.execute("SELECT name FROM sqlite_master").fetchall() == [("wrong",)]
    path = tmp_path / "old.db"
    with pytest.raises(client.DatabaseError, match=r"old\.db.*unable to open"):
        copy.restore(path)
    with closing(sqlite3.connect(path)) as file:
        file.execute("CREATE TABLE other (a)")
    copy.restore(path)
    assert copy.execute("SELECT name FROM sqlite_master").fetchall() == [("other",)]


@pytest.mark.core
def test_a_serializable_transaction_conflicts_only_on_tables_that_it_has_read(driver: Driver) -> None:
    connection = driver.connect(isolation_level="SERIALIZABLE")
    other = driver.connect(autocommit=True)
    for table in ("seen", "unseen", "written"):
        other.execute(f"CREATE TABLE {table} (a)")
    for table, holds in (("unseen", True), ("seen", False)):
        found = connection.execute("SELECT count(*) FROM seen").fetchone()
        other.execute(f"INSERT INTO {table} VALUES (1)")
        if holds:
            connection.execute("INSERT INTO written VALUES (?)", found)
            connection.commit()
        else:
            with pytest.raises(client.TransactionLost, match="changed"):
                connection.execute("INSERT INTO written VALUES (?)", found)
            connection.rollback()
    assert connection.execute("SELECT * FROM written").fetchall() == [(0,)]

"""A write fails while a cursor has rows left that another writer has outdated, as on a file."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import closing

import pytest
from sqlalchemy.ext.asyncio import create_async_engine

import dqlite_py
from tests.kit import dialects

QUERY, UPDATE = "SELECT balance - 10, id FROM account", "UPDATE account SET balance = ? WHERE id = ?"
MODES = [{}, {"isolation_level": None}, {"isolation_level": "IMMEDIATE"}, {"autocommit": False}]


@pytest.fixture
def other(connect):
    connection = connect(autocommit=True)
    connection.executescript(
        "CREATE TABLE account (id, balance); INSERT INTO account VALUES (1, 100), (2, 100), (3, 100)"
    )
    return connection


@pytest.fixture(params=["network", "embedded"])
def own(request, mode, connect, member, other):
    if request.param == "network":
        yield connect(**mode)
    else:
        with closing(member.node.connect(other.session.settings.database, **mode)) as connection:
            yield connection


def deposit(other):
    other.execute("UPDATE account SET balance = balance + 50 WHERE id = 2")


def balances(other):
    return [balance for (balance,) in other.execute("SELECT balance FROM account")]


@pytest.mark.parametrize("mode", MODES)
def test_a_loop_that_commits_each_row_does_not_overwrite_another_commit(own, other):
    cursor = own.execute(QUERY)
    own.execute(UPDATE, cursor.fetchone())
    own.commit()
    deposit(other)
    with pytest.raises(dqlite_py.TransactionLost, match=r"^database is locked: .*cursor") as refused:
        own.execute(UPDATE, cursor.fetchone())
    assert refused.value.sqlite_errorcode == sqlite3.SQLITE_BUSY_SNAPSHOT
    cursor.close()
    own.rollback()
    with own:
        for row in own.execute(QUERY):
            own.execute(UPDATE, row)
            own.commit()
    assert balances(other) == [80, 140, 90]


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("is_opened_by_iterator", [False, True])
def test_executemany_does_not_overwrite_a_commit_during_its_query(own, other, is_opened_by_iterator):
    def sets(cursor):
        for number, row in enumerate(cursor or own.execute(QUERY)):
            if number == 0:
                other.execute("PRAGMA busy_timeout = 0")
                try:
                    deposit(other)
                except dqlite_py.OperationalError:  # as on a file, BEGIN IMMEDIATE precedes the iterator
                    assert own.isolation_level == "IMMEDIATE"
                    raise
            yield row

    with pytest.raises(dqlite_py.OperationalError, match=r"^database is locked"):
        own.executemany(UPDATE, sets(None if is_opened_by_iterator else own.execute(QUERY)))
    own.rollback()
    assert balances(other)[::2] == [100, 100]


@pytest.mark.parametrize("mode", MODES[:3])
def test_a_finished_or_dropped_cursor_prevents_no_write(own, other):
    finished = own.execute(QUERY)
    rows = finished.fetchall()
    assert own.execute(QUERY).fetchone() == rows[0]
    deposit(other)
    with own:
        own.execute(UPDATE, rows[0])
    assert balances(other) == [90, 150, 100]


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("pragma", ["mmap_size = 1000000", "wal_autocheckpoint = 100", "synchronous"])
def test_the_unread_row_of_a_pragma_prevents_no_write(own, other, pragma):
    cursor = own.execute(f"PRAGMA {pragma}")
    own.commit()
    deposit(other)
    with own:
        own.execute(UPDATE, (90, 1))
    cursor.close()
    assert balances(other) == [90, 150, 100]


def test_a_buffered_result_of_sqlalchemy_prevents_no_write_of_the_next_checkout(other):
    async def run():
        engine = create_async_engine(f"dqlite://{settings.addresses[0]}/{settings.database}", pool_size=1)
        try:
            async with engine.connect() as connection:
                unread = await connection.exec_driver_sql(QUERY)
            deposit(other)
            async with engine.begin() as connection:
                await connection.exec_driver_sql(UPDATE, tuple(unread.fetchone()))
        finally:
            await engine.dispose()

    settings = other.session.settings
    dialects.register()
    asyncio.run(run())
    assert balances(other) == [90, 150, 100]

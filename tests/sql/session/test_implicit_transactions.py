"""A transaction that the driver begins by itself loses neither a pragma nor a row."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import suppress

import pytest

import dqlite_py
from tests.sql.session.interleaving.adapter_grammar import SCHEMA
from tests.sql.session.interleaving.adapters import REBUILD

INSERT = "INSERT INTO line VALUES (?)"


@pytest.mark.parametrize(
    ("level", "first", "books"),
    [
        ("IMMEDIATE", "SELECT * FROM line", 3),
        ("IMMEDIATE", "DELETE FROM missing", 3),
        ("SERIALIZABLE", "CREATE TABLE tag (name)", 3),
        ("DEFERRED", "WITH unused AS (SELECT 1) DELETE FROM line", 3),
        ("DEFERRED", "DELETE FROM line", 0),
        ("IMMEDIATE", "SELECT * FROM line; BEGIN", 0),
        ("IMMEDIATE", "SELECT * FROM line; SAVEPOINT a", 0),
        ("IMMEDIATE", "SELECT * FROM line; SAVEPOINT a; DELETE FROM line; RELEASE a", 3),
    ],
)
def test_foreign_keys_can_be_turned_off_wherever_sqlite3_has_no_transaction(connect, level, first, books):
    connection = connect(isolation_level=level, foreign_keys=True)
    connection.executescript(SCHEMA)
    for sql in first.split(";"):
        with suppress(sqlite3.OperationalError):
            connection.execute(sql)
    for sql in ("PRAGMA foreign_keys = OFF", *REBUILD):
        connection.execute(sql)
    assert connection.execute("SELECT count(*) FROM book").fetchone() == (books,)


def test_ctrl_c_in_the_iterator_of_executemany_keeps_the_earlier_sets(connect):
    def sets():
        yield from [(1,), (2,)]
        raise KeyboardInterrupt

    connection = connect()
    connection.executescript(SCHEMA)
    with pytest.raises(KeyboardInterrupt):
        connection.executemany(INSERT, sets())
    connection.commit()
    assert connect().execute("SELECT * FROM line").fetchall() == [(1,), (2,)]


def test_ctrl_c_while_a_set_is_encoded_fails_the_commit(connect):
    class Interrupting:
        def __conform__(self, _protocol):
            raise KeyboardInterrupt

    connection = connect()
    connection.executescript(SCHEMA)
    with pytest.raises(KeyboardInterrupt):
        connection.executemany(INSERT, [(1,), (Interrupting(),)])
    with pytest.raises(dqlite_py.TransactionLost):
        connection.commit()


def test_a_cancelled_iterator_fails_the_commit(member):
    async def sets():
        yield (1,)
        raise asyncio.CancelledError

    async def main():
        async with dqlite_py.aconnect(member.url("cancelled")) as connection:
            await connection.executescript(SCHEMA)
            with pytest.raises(asyncio.CancelledError):
                await connection.executemany(INSERT, sets())
            with pytest.raises(dqlite_py.TransactionLost):
                await connection.commit()
            await connection.rollback()

    asyncio.run(main())

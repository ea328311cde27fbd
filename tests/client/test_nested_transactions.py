"""With SQLAlchemy, a savepoint belongs to the transaction around it."""

from __future__ import annotations

import asyncio
from itertools import count

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session

from tests.kit import dialects

NUMBERS = count()
INSERT = text("INSERT INTO t VALUES (1)")


def nested(connection):
    with connection.begin_nested():
        connection.execute(INSERT)


def nested_twice(connection):
    with connection.begin_nested():
        nested(connection)


def nested_in_a_session(connection):
    with Session(connection, join_transaction_mode="create_savepoint") as session:
        nested(session)
        session.commit()


def as_statements(connection):
    for sql in ("SAVEPOINT a", INSERT.text, "RELEASE a"):
        connection.exec_driver_sql(sql)


def rows_after(connection, write, end):
    connection.exec_driver_sql("CREATE TABLE t(a)")
    connection.commit()
    connection.begin()
    write(connection)
    getattr(connection, end)()
    connection.invalidate()
    connection.rollback()
    return connection.scalar(text("SELECT count(*) FROM t"))


@pytest.fixture
def url(service):
    dialects.register()
    yield service.url(f"nested{next(NUMBERS)}")
    service.forget()


def on_blocking_engine(url, *arguments, **options):
    engine = create_engine(url, **options)
    try:
        with engine.connect() as connection:
            return rows_after(connection, *arguments)
    finally:
        engine.dispose()


def on_asyncio_engine(url, *arguments, **options):
    async def run():
        engine = create_async_engine(url, **options)
        try:
            async with engine.connect() as connection:
                return await connection.run_sync(rows_after, *arguments)
        finally:
            await engine.dispose()

    return asyncio.run(run())


@pytest.mark.parametrize("run", [on_blocking_engine, on_asyncio_engine])
@pytest.mark.parametrize("write", [nested, nested_twice, nested_in_a_session, as_statements])
@pytest.mark.parametrize(("end", "rows"), [("rollback", 0), ("commit", 1)])
def test_a_released_savepoint_ends_with_the_outer_transaction(url, run, write, end, rows):
    assert run(url, write, end) == rows


@pytest.mark.parametrize(("level", "rows"), [("SERIALIZABLE", 0), ("IMMEDIATE", 0), ("AUTOCOMMIT", 1)])
def test_only_with_autocommit_is_a_savepoint_a_transaction(url, level, rows):
    assert on_blocking_engine(url, nested, "rollback", isolation_level=level) == rows

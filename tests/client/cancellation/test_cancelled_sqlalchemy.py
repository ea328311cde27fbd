"""An interrupted SQLAlchemy transaction is all or nothing, and its pooled connection is clean."""

from __future__ import annotations

import asyncio
import gc
from contextlib import closing, suppress
from itertools import count

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.exc import OperationalError
from sqlalchemy.ext.asyncio import create_async_engine

import dqlite_py
from tests.client.cancellation.injection import EXPECTED_WARNINGS, SignalAtBlockingCalls, TaskCanceller
from tests.client.cancellation.targets import SoftTimeLimitError
from tests.kit import dialects

pytestmark = [pytest.mark.process, EXPECTED_WARNINGS]
NUMBERS = count()
INSERT = text("INSERT INTO t VALUES (:name, :data)")
FIRST, SECOND = ["first", "first, nested"], ["second", "second, nested"]


@pytest.fixture
def url(server):
    dialects.register()
    return f"dqlite://{server.endpoints[0]}/alchemy{next(NUMBERS)}?create=true"


@pytest.fixture
def observer(url):
    with closing(dqlite_py.connect(url, autocommit=True)) as connection:
        connection.execute("CREATE TABLE t(name, data)")
        yield connection
    gc.collect()


def write(connection, names):
    connection.execute(INSERT, {"name": names[0], "data": None})
    with connection.begin_nested():
        connection.execute(INSERT, {"name": names[1], "data": bytes(300_000)})
    connection.commit()  # if this fails, closing the connection skips the pool's rollback


def check_every_point(observer, injector_at, transact):
    for point in count():
        injector = injector_at(point)
        observer.execute("DELETE FROM t")
        # Rolling back to the savepoint of an aborted transaction raises TransactionLost.
        with suppress(injector.error_type, OperationalError):
            injector.armed(lambda injector=injector: transact(injector, FIRST))
        injector.disarm()
        transact(injector, SECOND)
        names = [name for (name,) in observer.execute("SELECT name FROM t")]
        assert names == FIRST + SECOND or (injector.fired and names == SECOND), f"point {point}"
        if not injector.fired:
            assert point > 5
            return


@pytest.mark.parametrize("error_type", [KeyboardInterrupt, SoftTimeLimitError])
def test_a_signal_at_any_blocking_call(url, observer, error_type):
    engine = create_engine(url, pool_size=1)

    def transact(_injector, names):
        with engine.connect() as connection:
            write(connection, names)

    try:
        transact(None, SECOND)
        check_every_point(observer, lambda point: SignalAtBlockingCalls(point, error_type), transact)
    finally:
        engine.dispose()


def test_a_cancellation_at_any_await(url, observer):
    engine = create_async_engine(url, pool_size=1)

    async def transact(names):
        async with engine.connect() as connection:
            await connection.run_sync(write, names)

    with asyncio.Runner() as runner:
        try:
            runner.run(transact(SECOND))
            check_every_point(
                observer,
                lambda point: TaskCanceller(point, runner.get_loop()),
                lambda injector, names: injector.run(transact(names)),
            )
        finally:
            runner.run(engine.dispose())

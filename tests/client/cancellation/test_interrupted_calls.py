"""The state of a connection after particular interruptions, with signals and stalled servers."""

from __future__ import annotations

import asyncio
import importlib
import signal
import sqlite3
import threading
from collections import deque
from contextlib import closing, contextmanager, suppress
from datetime import date
from itertools import count
from typing import NamedTuple
from unittest.mock import patch

import pytest

import dqlite_py
from dqlite_py.client import grpc_transport
from dqlite_py.client.sockets import BlockingSocket
from dqlite_py.pb import sql_pb2
from dqlite_py.sql.session import admin, session, session_state, statements
from dqlite_py.sql.session.failover import Idempotency
from dqlite_py.sql.session.transaction import Request
from dqlite_py.sql.session.transport import EXECUTE_RPC, run_blocking
from tests.client.cancellation.injection import EXPECTED_WARNINGS, SignalAnywhere
from tests.client.cancellation.targets import SoftTimeLimitError
from tests.kit.fakes.sql import FakeSql

pytestmark = [pytest.mark.process, EXPECTED_WARNINGS]
NUMBERS = count()


@pytest.fixture
def url(server):
    return f"dqlite://{server.endpoints[0]}/interrupted{next(NUMBERS)}?create=true"


@pytest.fixture
def connection(url):
    with closing(dqlite_py.connect(url)) as opened:
        opened.execute("CREATE TABLE t(a)")
        yield opened


@pytest.fixture
def default_adapters():
    """Register sqlite3's own adapters for dates, which Django replaces when another test imports it."""
    with patch.dict(sqlite3.adapters), patch.dict(sqlite3.converters):
        importlib.reload(sqlite3.dbapi2)
        yield


def committed(url):
    with closing(dqlite_py.connect(url)) as other:
        return [value for (value,) in other.execute("SELECT a FROM t")]


@contextmanager
def stalled(server):
    server.members[0].pause()
    try:
        yield
    finally:
        server.members[0].resume()


@contextmanager
def timing_out(server):
    """Stall the server, and expect the TimeoutError of a signal handler from the block."""

    finished = threading.Event()

    def handler(_number, frame):
        # An earlier exception could arrive before the driver has sent its request.
        if frame.f_code is BlockingSocket.read.__code__ and not finished.is_set():
            finished.set()
            raise TimeoutError("the application's")

    def send_signals(thread_id):
        while not finished.wait(0.2):
            signal.pthread_kill(thread_id, signal.SIGUSR1)

    previous = signal.signal(signal.SIGUSR1, handler)
    timer = threading.Thread(target=send_signals, args=[threading.get_ident()])
    try:
        with stalled(server), pytest.raises(TimeoutError, match="the application's"):
            timer.start()
            yield
    finally:
        finished.set()
        timer.join()
        signal.signal(signal.SIGUSR1, previous)


def test_a_timeout_while_a_large_statement_is_sent_aborts_the_transaction(server, url, connection):
    async def scene():
        async with dqlite_py.aconnect(url) as own:
            await own.execute("INSERT INTO t VALUES (1)")
            with stalled(server), pytest.raises(TimeoutError):
                await asyncio.wait_for(own.execute("SELECT ?", (bytes(1_400_000),)), 0.1)
            with pytest.raises(dqlite_py.TransactionLost):
                await own.execute("SELECT a FROM t")
            with pytest.raises(dqlite_py.TransactionLost):
                await own.commit()
            await own.rollback()

    asyncio.run(scene())
    assert connection.execute("SELECT a FROM t").fetchall() == []


@pytest.mark.core
def test_an_interrupted_commit_is_completed_by_the_next_one(server, url, connection):
    connection.execute("INSERT INTO t VALUES (1)")
    with timing_out(server):
        connection.commit()
    assert connection.in_transaction
    with pytest.raises(dqlite_py.OutcomeUnknown, match=r"commit\(\)"):
        connection.execute("INSERT INTO t VALUES (2)")
    connection.commit()
    assert committed(url) == [1]


def test_an_executemany_that_is_interrupted_between_requests_cannot_be_committed(url, connection, monkeypatch):
    def interrupt(_result):
        raise KeyboardInterrupt

    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(session_state, "last_change_count", interrupt)  # called after each response
        connection.executemany("INSERT INTO t VALUES (?)", [(bytes(600_000),)] * 2)
    with pytest.raises(dqlite_py.TransactionLost):
        connection.commit()
    assert committed(url) == []


@pytest.mark.parametrize(
    "runs",
    [
        [(1,), (2,), (3,)],
        [{"a": 1}, {"a": 2}],
        deque([(True,), (bytearray(1),)]),
        [NamedTuple("Set", [("a", int)])(1)] * 2,
        [(date(2027, 1, 1),), (date(2027, 1, 2),)],
    ],
    ids=["tuples", "dicts", "deque", "named tuples", "dates"],
)
@pytest.mark.usefixtures("default_adapters")
def test_a_time_limit_at_any_point_of_executemany_never_commits_a_part_of_a_list(connection, monkeypatch, runs):
    monkeypatch.setattr(statements, "MAX_REQUEST_BYTES", 20)  # each set begins a new request
    sql = f"INSERT INTO t VALUES ({':a' if isinstance(runs[0], dict) else '?'})"
    connection.executemany(sql, runs)  # it fills the caches, which would otherwise shift the points
    connection.rollback()
    interrupted_sets = 0
    for point in range(500):
        injector = SignalAnywhere(point, SoftTimeLimitError)
        with pytest.raises(SoftTimeLimitError):
            injector.armed(lambda: connection.executemany(sql, runs))
        with suppress(dqlite_py.TransactionLost):
            connection.commit()
        connection.rollback()
        assert connection.execute("SELECT a FROM t").fetchall() == [], injector.passed[-1]
        interrupted_sets += injector.passed[-1].startswith("call in ChunkEncoder.add")
        if "Batch.finish" in injector.passed[-1]:
            break
    assert interrupted_sets == len(runs)


def test_a_time_limit_in_a_query_of_the_iterator_never_drops_the_sets_that_it_has_yielded(connection):
    def sets(injector):
        yield (1,)
        connection.execute("SELECT 1").fetchall()
        yield (2,)
        injector.armed(lambda: connection.execute("SELECT 1"))

    for point in range(40):
        injector = SignalAnywhere(point, SoftTimeLimitError)
        with pytest.raises(SoftTimeLimitError):
            connection.executemany("INSERT INTO t VALUES (?)", sets(injector))
        with suppress(dqlite_py.TransactionLost):
            assert connection.execute("SELECT a FROM t").fetchall() == [(1,), (2,)], injector.passed[-1]
        connection.rollback()


def test_the_sets_before_the_error_of_an_adapter_take_effect_as_in_sqlite3(url, connection):
    class Unfit:
        def __conform__(self, _protocol):
            raise LookupError

    with pytest.raises(LookupError):
        connection.executemany("INSERT INTO t VALUES (?)", [(1,), (Unfit(),), (3,)])
    connection.commit()
    assert committed(url) == [1]


def test_a_block_whose_commit_is_interrupted_leaves_no_transaction(server, connection):
    connection.execute("INSERT INTO t VALUES (1)")
    with timing_out(server), connection:
        pass
    assert not connection.in_transaction


def test_a_timeout_of_a_signal_handler_is_not_taken_for_a_network_failure(server, url, connection):
    assert connection.execute("SELECT ?", (1,)).fetchall() == [(1,)]
    with timing_out(server):
        connection.execute("SELECT ?", (2,))
    with timing_out(server):
        dqlite_py.connect(url)
    assert connection.execute("SELECT ?", (3,)).fetchall() == [(3,)]


@pytest.mark.parametrize("level", ["DEFERRED", None])
@pytest.mark.parametrize("arrives_first", [True, False])
def test_an_interrupted_write_cannot_overtake_the_next_one(url, connection, monkeypatch, level, arrives_first):
    """The request is held back, as a stalled server would do, and delivered later."""
    held = []

    async def hold(_wire, _method, request, *_):
        held.append(request)
        raise KeyboardInterrupt

    def deliver():
        with closing(dqlite_py.connect(url)) as other:
            run_blocking(other.session.servers.call_unary(EXECUTE_RPC, held[0], Idempotency.KEYED))

    connection.isolation_level = None
    connection.execute("INSERT INTO t VALUES ('initial')")
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(grpc_transport.GrpcTransport, "call_unary", hold)
        connection.execute("UPDATE t SET a = 'interrupted'")
    if arrives_first:
        deliver()
    connection.isolation_level = level
    with connection:
        connection.execute("UPDATE t SET a = 'next'")
    if not arrives_first:
        with pytest.raises(dqlite_py.DatabaseError, match="idempotency key"):
            deliver()
    assert committed(url) == ["next"]


@contextmanager
def after_an_interrupted_write(fake, monkeypatch):
    """Yield an autocommit connection whose last write was interrupted before it reached the server."""

    async def interrupt(*_):
        raise KeyboardInterrupt

    with closing(dqlite_py.connect(fake.url(), isolation_level=None)) as connection:
        connection.execute("CREATE TABLE t(a)")
        with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
            patch.setattr(grpc_transport.GrpcTransport, "call_unary", interrupt)
            connection.execute("INSERT INTO t VALUES ('interrupted')")
        yield connection


@pytest.mark.parametrize("done", [True, False])
def test_a_leader_change_during_the_fence_does_not_fail_the_next_write(monkeypatch, done):
    with FakeSql() as fake, after_an_interrupted_write(fake, monkeypatch) as connection:
        fake.fail_next("Transact.commit", done=done)
        connection.execute("INSERT INTO t VALUES ('next')")
        assert not fake.faults
        assert committed(fake.url()) == ["next"]


def test_no_write_is_sent_until_the_fence_has_been_committed(monkeypatch):
    with FakeSql() as fake, after_an_interrupted_write(fake, monkeypatch) as connection:
        for _ in range(session.MAX_REPLAYS):
            fake.fail_next("Transact.commit")
        with pytest.raises(dqlite_py.OperationalError) as raised:
            connection.execute("INSERT INTO t VALUES ('refused')")
        assert isinstance(raised.value.__cause__, dqlite_py.TransactionLost)
        assert not fake.faults
        connection.execute("INSERT INTO t VALUES ('next')")
        assert committed(fake.url()) == ["next"]


@pytest.mark.parametrize("commits", [True, False])
def test_a_response_to_another_request_is_an_error(url, connection, commits):
    connection.execute("INSERT INTO t VALUES (1)")
    stale = Request(execute=sql_pb2.Statement(sql="SELECT 'stale'"), sequence=99)
    run_blocking(connection.session._transaction._stream.send(stale))
    with pytest.raises(dqlite_py.OutcomeUnknown if commits else dqlite_py.TransactionLost, match="another request"):
        connection.commit() if commits else connection.execute("SELECT 'own'")


@pytest.mark.parametrize("commits", [True, False])
def test_an_unread_response_is_an_error(commits):
    with FakeSql() as fake, closing(dqlite_py.connect(fake.url())) as connection:
        connection.execute("BEGIN IMMEDIATE")
        stale = Request(execute=sql_pb2.Statement(sql="SELECT 'stale'"))
        run_blocking(connection.session._transaction.send(stale))
        with pytest.raises(dqlite_py.TransactionLost, match="was interrupted"):
            connection.commit() if commits else connection.execute("SELECT 'own'")


def test_an_interrupted_read_in_the_callers_thread_leaves_the_members_readers_usable(member):
    """A leaked reader would keep the member from stopping; an open snapshot would be stale."""
    settings = {"create": True, "autocommit": True, "consistency": "local"}
    with closing(member.connect("direct", **settings)) as connection:
        connection.execute("CREATE TABLE t(a)")
        connection.executemany("INSERT INTO t VALUES (?)", [(0,)] * 300)
        tracebacks = []  # an application may keep them, and with them the driver's cursors
        for point in count():
            injector = SignalAnywhere(point, KeyboardInterrupt)
            try:
                injector.armed(lambda: connection.execute("SELECT a FROM t").fetchall())
                break
            except KeyboardInterrupt as error:
                tracebacks.append(error)
        assert len(tracebacks) > 20
        connection.execute("UPDATE t SET a = 1")
        connection.create_function("here", 1, int)  # only a read in this thread can call it
        for _ in range(20):
            assert connection.execute("SELECT here(sum(a)) FROM t").fetchall() == [(300,)]
        run_blocking(admin.drop_database(connection.session.servers, "direct"))

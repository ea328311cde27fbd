"""Hostile users that hold state on the servers: snapshots, locks, temporary tables and streams."""

from __future__ import annotations

import json
import resource
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from typing import Any

import dqlite_py
from jepsen.noisy import phases
from jepsen.noisy.accounts import PASSWORD, counter
from jepsen.noisy.phases import SESSION_USER, TABLE
from jepsen.noisy.senders import DRIVER_TIMEOUT_S, OK, Send, basic_authorization, http_call

MAX_SNAPSHOTS = 200  # on each member
WAITERS_PER_MEMBER = 80
LOCK_HOLD_S = 2.0
PIPELINES_PER_MEMBER = 30
MAX_TEMPORARY_CONNECTIONS = 100  # through each member; more than the leader accepts
STALLED_CALLS_PER_SENDER = 40
CALLBACK_WAIT_S = 2.0
NO_CALLBACK = "the function was not called in time"
REFUSAL_TIMEOUT_S = 2.0  # the driver retries a refused request for this long

Connect = Callable[..., dqlite_py.Connection]
NamedSenders = Iterator[tuple[str, Send]]

_FIRST_ROW = f"SELECT substr(body, 1, 8) FROM {TABLE} WHERE rowid = 1"
_CREATE_TEMPORARY = "CREATE TEMP TABLE IF NOT EXISTS scratch (body)"
_SMALL_WRITE = f"REPLACE INTO {TABLE} (rowid, body) VALUES (1, randomblob(1000))"


def _sender(work: Callable[[], object]) -> Send:
    def send() -> str:
        try:
            work()
        except dqlite_py.Error as error:
            return f"{type(error).__name__}: {error}"
        return OK

    return send


def _transaction(connection: dqlite_py.Connection, *statements: str) -> None:
    """Run statements that begin and end a transaction, and roll it back after an error."""
    try:
        for statement in statements:
            connection.execute(statement)
    finally:
        connection.rollback()


def _hold(held: deque[dqlite_py.Connection], limit: int, connect: Connect, *statements: str) -> None:
    """Open a connection, run statements, and keep it open in place of the oldest of ``limit``."""
    if len(held) >= limit:
        held.popleft().close()
    connection = connect(timeout_s=REFUSAL_TIMEOUT_S)
    try:
        for statement in statements:
            connection.execute(statement).fetchall()
    except dqlite_py.Error:
        connection.close()
        raise
    held.append(connection)


def _open_snapshots(connect: Connect) -> NamedSenders:
    held: deque[dqlite_py.Connection] = deque()
    watcher = connect()

    def read_until_lost() -> None:
        try:
            watcher.execute("BEGIN")
            while True:
                watcher.execute(_FIRST_ROW).fetchall()
                time.sleep(0.2)
        finally:
            watcher.rollback()

    yield "open snapshots", _sender(partial(_hold, held, MAX_SNAPSHOTS, connect, "BEGIN", _FIRST_ROW))
    yield "read a snapshot until it is lost", _sender(read_until_lost)
    # This is more than the old pages that a server retains for one tenant.
    yield "overwrite 40 MB", _sender(partial(connect().execute, phases.overwrite(400)))


def _lock_waiters(connect: Connect) -> NamedSenders:
    def hold_the_lock(connection: dqlite_py.Connection) -> None:
        try:
            connection.execute("BEGIN IMMEDIATE")
            time.sleep(LOCK_HOLD_S)
        finally:
            connection.rollback()

    for _ in range(WAITERS_PER_MEMBER // 2):
        yield "wait with a write", _sender(partial(connect().execute, _SMALL_WRITE))
        yield "wait for the lock and hold it", _sender(partial(hold_the_lock, connect()))


def _pipelined_transactions(connect: Connect) -> NamedSenders:
    for number in range(PIPELINES_PER_MEMBER):
        name, write = ("commit 1 MB", phases.overwrite(10)) if number % 10 == 0 else ("commit 1 kB", _SMALL_WRITE)
        yield name, _sender(partial(_transaction, connect(pipelined=True), "BEGIN IMMEDIATE", write, "COMMIT"))


def _huge_temporary_tables(connect: Connect) -> NamedSenders:
    filler = connect()

    def fill() -> None:
        filler.execute(_CREATE_TEMPORARY)
        filler.execute(f"{counter(200)} INSERT INTO scratch SELECT randomblob(100000) FROM c")

    yield "add 20 MB to a temporary table", _sender(fill)


def _many_temporary_tables(connect: Connect) -> NamedSenders:
    held: deque[dqlite_py.Connection] = deque()
    yield "hold temporary tables", _sender(partial(_hold, held, MAX_TEMPORARY_CONNECTIONS, connect, _CREATE_TEMPORARY))
    yield (
        "roll back a temporary table",
        _sender(partial(_transaction, connect(), "BEGIN", _CREATE_TEMPORARY, "ROLLBACK")),
    )


class StalledCalls:
    """Starts statements whose Python function does not return, and releases the oldest of them."""

    def __init__(self, connect: Connect, sql: str) -> None:
        self._connect, self._sql = connect, sql
        self._releases: deque[threading.Event] = deque()

    def __call__(self) -> str:
        """Start one statement, and return OK once the server waits for its function."""
        if len(self._releases) >= STALLED_CALLS_PER_SENDER:
            self._releases.popleft().set()
        outcomes: deque[str] = deque()
        has_outcome, release = threading.Event(), threading.Event()
        self._releases.append(release)

        def report(outcome: str) -> None:
            outcomes.append(outcome)
            has_outcome.set()

        def stall() -> None:
            report(OK)
            release.wait()

        def run() -> None:
            with closing(self._connect()) as connection:
                connection.create_function("stall", 0, stall)
                connection.execute(self._sql).fetchall()

        threading.Thread(target=lambda: report(_sender(run)()), daemon=True).start()
        return outcomes[0] if has_outcome.wait(CALLBACK_WAIT_S) else NO_CALLBACK


def _stalled_callbacks(connect: Connect) -> NamedSenders:
    yield "stall in a query", StalledCalls(connect, "SELECT stall()")
    yield "stall in a write", StalledCalls(connect, f"INSERT INTO {TABLE} VALUES (stall())")


def _idle_streams(address: str, database: str) -> NamedSenders:
    def execute(sql: str) -> dict[str, Any]:
        return {"type": "execute", "stmt": {"sql": sql}}

    headers = basic_authorization(SESSION_USER, PASSWORD)
    stored = {"type": "store_sql", "sql_id": 1}
    for name, copies, requests in (
        ("streams with stored SQL", 6, [{**stored, "sql": "SELECT 1"}]),
        ("streams with 500 kB of stored SQL", 1, [{**stored, "sql": f"SELECT '{'a' * 500_000}'"}]),
        ("streams with a read transaction", 1, [execute("BEGIN"), execute(_FIRST_ROW)]),
    ):
        body = json.dumps({"baton": None, "requests": requests}).encode()
        yield from [(name, partial(http_call, address, f"/hrana/{database}/v2/pipeline", body, headers))] * copies


_DRIVER_SENDERS: dict[str, Callable[[Connect], NamedSenders]] = {
    phases.OPEN_SNAPSHOTS: _open_snapshots,
    phases.LOCK_WAITERS: _lock_waiters,
    phases.PIPELINED: _pipelined_transactions,
    phases.HUGE_TEMPORARY_TABLES: _huge_temporary_tables,
    phases.MANY_TEMPORARY_TABLES: _many_temporary_tables,
    phases.STALLED_CALLBACKS: _stalled_callbacks,
}


def session_senders(phase: str, address: str) -> NamedSenders:
    """Return the named senders of a phase in ``phases.SESSION_PHASES`` for one member."""
    _, files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
    (database,) = phases.written_databases(phase)
    if phase == phases.IDLE_STREAMS:
        return _idle_streams(address, database)
    url = f"dqlite://{SESSION_USER}:{PASSWORD}@{address}/{database}"
    settings = {"autocommit": True, "timeout_s": DRIVER_TIMEOUT_S, "check_same_thread": False}
    return _DRIVER_SENDERS[phase](partial(dqlite_py.connect, url, **settings))

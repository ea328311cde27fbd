"""The SQL connection of one HTTP request: its pragmas and counters, and the session of its transactions.

rqlite's clients retry by themselves, so the session uses no idempotency keys and replays nothing. The
status of a failed call passes through it as GrpcError, which decides the HTTP status.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any, Final, NoReturn

import msgpack
from google.protobuf.message import Message

from dqlite_py import errors
from dqlite_py.api.sql_http.error_messages import ENDED_EARLY_MESSAGE
from dqlite_py.api.sql_http.options import UrlOptions
from dqlite_py.api.sql_http.response import ResultsWriter
from dqlite_py.api.sql_http.script_parser import statement_error
from dqlite_py.api.transport import InProcessRpcCaller, RouteCall, RouteTransport
from dqlite_py.http.grpc.service import Code, GrpcError
from dqlite_py.http.task_owner import TaskOwner
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.session import exceptions
from dqlite_py.session.failover import FailoverClient
from dqlite_py.session.session import AutoBegin, Policy, Session
from dqlite_py.session.session_state import MAX_LEADER_WAIT_MS, SessionState
from dqlite_py.session.settings import Settings
from dqlite_py.session.states import State
from dqlite_py.session.transport import CallFailed, RpcMethod, run_blocking
from dqlite_py.sqltext import Analysis, analyze
from dqlite_py.user_sql.statements import SQLITE_BUSY, SQLITE_ERROR, SQLITE_INTERRUPT

DB_TIMEOUT_MESSAGE: Final = "interrupted: the transaction took longer than db_timeout"
MAX_OFFLINE_SAVEPOINTS: Final = 1000  # the session searches them linearly, on the event loop
_POLICY: Final = Policy(caches_queries=False, uses_idempotency_keys=False)
_OFFLINE_POLICY: Final = _POLICY._replace(savepoint_takes_write_lock=False)


class StatusCall(RouteCall):
    """A bidirectional call with one response for each request. ``receive`` raises GrpcError once it has ended."""

    def __init__(self, run: InProcessRpcCaller, path: str) -> None:
        """Start the call. The caller must ``aclose`` it."""
        super().__init__()
        self._status = GrpcError(Code.UNAVAILABLE, ENDED_EARLY_MESSAGE)

        async def run_handler(*arguments: Any) -> None:
            try:
                await run(path, *arguments)
            except GrpcError as refused:
                if not isinstance(refused.__cause__, errors.TransactionEnded):  # by a leader change
                    self._status = refused

        self._bugs: list[BaseException] = []
        self._owner = TaskOwner(self._bugs.append)
        self.task = self._owner.create_task(self.serve(run_handler, None))

    async def receive(self) -> Any:
        """Return the next response. Raises GrpcError."""
        with suppress(CallFailed):  # after a cancellation
            if (response := await super().receive()) is not None:
                return response
        raise self._status

    async def exchange(self, request: Message) -> Any:
        """Send a request and return its response. Raises GrpcError."""
        await self.send(request)
        return await self.receive()

    async def aclose(self) -> None:
        """End the call, and wait until its handler has rolled back whatever it has not committed."""
        self.cancel()
        await self._owner.wait_until_idle()
        if self._bugs:
            raise self._bugs.pop()


class _TransactionTransport(RouteTransport):
    """The transport of a session that runs only transactions on the leader."""

    def __init__(self, run: InProcessRpcCaller) -> None:
        self._run = run
        self._calls: list[StatusCall] = []

    async def _run_unary(self, method: RpcMethod, request: Message, timeout_s: float | None) -> NoReturn:
        del request, timeout_s
        raise AssertionError(f"a transaction does not call {method.path}")

    def _start(self, method: RpcMethod, request: Message | None) -> StatusCall:
        assert request is None, "plain statements do not run on the session"
        self._calls.append(StatusCall(self._run, method.path))
        return self._calls[-1]

    async def close(self) -> None:
        """End all calls. The transport remains usable."""
        while self._calls:
            await self._calls.pop().aclose()


class RequestConnection:
    """The connection of one request. Its methods return SQLite's errors, and raise GrpcError for all others.

    ``end_transaction`` must follow each attempt to begin a transaction.
    """

    def __init__(self, run: InProcessRpcCaller, options: UrlOptions, results: ResultsWriter) -> None:
        self.state = SessionState(None, 0)
        self.state.state.MergeFrom(options.connection)
        self.state.set_busy_timeout(min(options.connection.busy_timeout_ms, MAX_LEADER_WAIT_MS))
        self._transport = _TransactionTransport(run)
        self._database = options.database
        self._results = results
        self._remaining_s = options.db_timeout_ms / 1000 or None  # the rest of db_timeout, for transactions

    @cached_property
    def session(self) -> Session:
        """The session, which a request of plain statements does not need."""
        settings = Settings(database=self._database)
        return Session(settings, FailoverClient(settings, lambda _address: self._transport), _POLICY, state=self.state)

    def is_local(self, analysis: Analysis) -> bool:
        """Return whether a statement needs no server: it is a stored pragma, or a write under ``query_only``."""
        if analysis.pragma is not None and self.state.stores(analysis.pragma):
            return True
        return self.state.query_only and bool(analysis.first_word) and not (analysis.is_query or analysis.control)

    def run_local(self, analysis: Analysis, *, in_transaction: bool) -> pb.Result | pb.StatementError:
        """Run a statement that ``is_local``."""
        try:
            if analysis.pragma is None or not self.state.stores(analysis.pragma):
                self.state.require_writable(analysis.verb)
        except exceptions.Error as error:
            return _to_statement_error(error)
        assert analysis.pragma is not None
        rows = self.state.run_pragma(analysis.pragma, in_transaction=in_transaction)
        if rows.description is None:
            return pb.Result()
        columns = [pb.Column(name=column[0]) for column in rows.description]
        return pb.Result(columns=columns, packed_rows=[msgpack.packb(rows.pop_all_if_complete())])

    async def run_control(self, sql: str, result_count: int = 1) -> pb.StatementError | None:
        """Run transaction control. Every transaction takes the write lock when it begins.

        ``result_count`` is the number of results in the response that depend on the transaction. If the
        outcome of a commit is unknown, each of them says so.
        """
        begin = AutoBegin.ALWAYS if analyze(sql).verb == "BEGIN" else None
        try:
            error = await self._attempt(self.session.execute(sql, begin=begin))
        except GrpcError:
            if self.session.state in {State.COMMIT_SENT, State.COMMIT_FAILED}:
                self._results.writes_in_flight = max(1, result_count)
            raise
        self._results.has_written |= self.session.committed_version > 0
        self._results.observe_version(self.session.committed_version)
        return error

    async def run_batch(self, statements: Sequence[pb.Statement], results: list[pb.Result]) -> pb.StatementError | None:
        """Run the first few statements in the open transaction, like ``Session.execute_batch``."""
        started_s = time.perf_counter()
        try:
            async with asyncio.timeout(self._remaining_s):
                return await self._attempt(self.session.execute_batch(statements, results))
        except TimeoutError:
            return statement_error(DB_TIMEOUT_MESSAGE, SQLITE_INTERRUPT)
        finally:
            if self._remaining_s is not None:
                self._remaining_s -= time.perf_counter() - started_s

    async def run_in_own_transaction(self, statement: pb.Statement) -> pb.Result | pb.StatementError:
        """Run one statement, and commit even the changes that it keeps when it fails, as with OR FAIL."""
        results: list[pb.Result] = []
        try:
            error = await self.run_control("BEGIN") or await self.run_batch([statement], results)
            if self.session.has_usable_transaction and (refused := await self.run_control("COMMIT")):
                error = refused
                self.state.record_failed_commit(results[0] if results else pb.Result())
        finally:
            await self.end_transaction()
        return error or results[0]

    async def end_transaction(self) -> None:
        """Roll back what has not been committed, and wait until the write lock is released."""
        self.session.abort()
        await self._transport.close()
        await self.session.rollback()

    async def _attempt(self, operation: Awaitable[object]) -> pb.StatementError | None:
        try:
            await operation
        except exceptions.OutcomeUnknown as error:
            raise GrpcError(Code.UNAVAILABLE, str(error)) from errors.OutcomeUnknown()
        except exceptions.Error as error:
            may_succeed_later = isinstance(error, exceptions.TransactionLost) or error.sqlite_errorcode == SQLITE_BUSY
            if may_succeed_later and not self.session.has_usable_transaction:
                raise GrpcError(Code.UNAVAILABLE, str(error)) from None
            return _to_statement_error(error)
        return None


def new_offline_session() -> Session:
    """Return a session for ``check_control``, which never contacts a server."""

    def dial(_address: str) -> NoReturn:
        raise AssertionError("a transaction without statements needs no server")

    settings = Settings()
    return Session(settings, FailoverClient(settings, dial), _OFFLINE_POLICY)


def check_control(session: Session, sql: str) -> pb.StatementError | None:
    """Run transaction control on an offline session, and return SQLite's error if it is misplaced."""
    verb = analyze(sql).verb
    if verb == "SAVEPOINT" and len(session.unsent_savepoints) >= MAX_OFFLINE_SAVEPOINTS:
        return statement_error(f"more than {MAX_OFFLINE_SAVEPOINTS} savepoints are open: release some")
    try:
        run_blocking(session.execute("BEGIN" if verb == "BEGIN" else sql))  # without the write lock
    except exceptions.Error as error:
        return _to_statement_error(error)
    return None


def _to_statement_error(error: exceptions.Error) -> pb.StatementError:
    return statement_error(str(error), error.sqlite_errorcode or SQLITE_ERROR)

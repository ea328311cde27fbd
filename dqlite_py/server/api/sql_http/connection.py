"""The SQL connection of one HTTP request: its pragmas and counters, and the session of its writes.

rqlite's clients retry by themselves, so the session uses no idempotency keys and replays nothing. The
status of a failed call passes through it as GrpcError, which decides the HTTP status.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any, Final, NoReturn

import msgpack
from google.protobuf.message import Message

from dqlite_py import errors
from dqlite_py.lib.http.grpc.service import Code, GrpcError
from dqlite_py.lib.http.task_owner import TaskOwner
from dqlite_py.lib.sqltext import Analysis, analyze
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.sqlite.statement_errors import SQLITE_BUSY, SQLITE_ERROR, SQLITE_INTERRUPT
from dqlite_py.server.api.sql_http.error_messages import ENDED_EARLY_MESSAGE, LOCKED_MESSAGE
from dqlite_py.server.api.sql_http.options import UrlOptions
from dqlite_py.server.api.sql_http.response import ResultsWriter
from dqlite_py.server.api.sql_http.script_parser import statement_error
from dqlite_py.server.api.transport import InProcessRpcCaller, RouteCall, RouteTransport
from dqlite_py.sql.session import exceptions
from dqlite_py.sql.session.failover import FailoverClient
from dqlite_py.sql.session.rows import ResultSet
from dqlite_py.sql.session.session import AutoBegin, Policy, Session
from dqlite_py.sql.session.session_state import MAX_LEADER_WAIT_MS, SessionState, warn_of_ignored_pragma
from dqlite_py.sql.session.settings import Settings
from dqlite_py.sql.session.states import State
from dqlite_py.sql.session.transport import CallFailed, CallMetadata, RpcMethod, run_blocking

Outcome = pb.Result | pb.StatementError
SendWrite = Callable[[pb.ExecuteRequest], Awaitable[pb.ExecuteResponse]]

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


class _WriteTransport(RouteTransport):
    """The transport of a session that runs no query outside a transaction."""

    def __init__(self, run: InProcessRpcCaller, send_write: SendWrite) -> None:
        self._run, self._send_write = run, send_write
        self._calls: list[StatusCall] = []

    async def _run_unary(self, method: RpcMethod, request: Message, timeout_s: float | None) -> pb.ExecuteResponse:
        del timeout_s
        assert isinstance(request, pb.ExecuteRequest), f"a write does not call {method.path}"
        return await self._send_write(request)

    async def call_unary(
        self, method: RpcMethod, request: Message, metadata: CallMetadata, timeout_s: float | None
    ) -> pb.ExecuteResponse:
        """Run Execute. Raises GrpcError instead of CallFailed, so that the session does not retry it."""
        del metadata
        return await self._run_unary(method, request, timeout_s)

    def _start(self, method: RpcMethod, request: Message | None) -> StatusCall:
        assert request is None, "plain queries do not run on the session"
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

    def __init__(
        self, run: InProcessRpcCaller, options: UrlOptions, results: ResultsWriter, send_write: SendWrite
    ) -> None:
        self.state = SessionState(None, 0)
        self.state.state.MergeFrom(options.connection)
        self.state.set_busy_timeout(min(options.connection.busy_timeout_ms, MAX_LEADER_WAIT_MS))
        self._transport = _WriteTransport(run, send_write)
        self._database = options.database
        self._results = results
        self._remaining_s = options.db_timeout_ms / 1000 or None  # the rest of db_timeout, for transactions

    @cached_property
    def session(self) -> Session:
        """The session, which a request of plain queries does not need."""
        settings, transport = Settings(database=self._database), self._transport  # no cycle may retain the results
        return Session(settings, FailoverClient(settings, lambda _address: transport), _POLICY, state=self.state)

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
        return _to_result(self.state.run_pragma(analysis.pragma, in_transaction=in_transaction))

    def run_if_local(self, analysis: Analysis) -> Outcome | None:
        """Run a statement outside a transaction if it needs no server, and otherwise return None."""
        if (pragma := analysis.pragma) is not None and pragma.is_deferral:
            return _to_result(self.state.run_deferral(pragma))
        if self.is_local(analysis):
            return self.run_local(analysis, in_transaction=False)
        if pragma is not None and pragma.is_ignored:
            warn_of_ignored_pragma(pragma.name)
        return None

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
        self._record_commits()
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

    async def commit_batch(
        self, statements: Sequence[pb.Statement], result_count: int, *, each: bool = False, is_atomic: bool = False
    ) -> list[Outcome] | pb.StatementError:
        """Return the outcomes of ``Session.commit_batch``, or the error that has undone the batch.

        ``result_count`` is as for ``run_control``.
        """
        self._results.writes_in_flight = result_count
        try:
            outcomes = await self.session.commit_batch(statements, each=each, is_atomic=is_atomic)
        except exceptions.OutcomeUnknown as error:
            raise GrpcError(Code.UNAVAILABLE, str(error)) from errors.OutcomeUnknown()
        except exceptions.Error as error:
            self._results.writes_in_flight = 0
            if error.sqlite_errorcode == SQLITE_BUSY:  # ends the request, or each later statement would wait too
                raise GrpcError(Code.UNAVAILABLE, LOCKED_MESSAGE) from None
            if isinstance(error, exceptions.TransactionLost):
                raise GrpcError(Code.UNAVAILABLE, str(error)) from None
            return _to_statement_error(error)
        finally:
            await self._transport.close()
        self._results.writes_in_flight = 0
        self._record_commits()
        return [one if isinstance(one, pb.Result) else _to_statement_error(one) for one in outcomes]

    def _record_commits(self) -> None:
        self._results.has_written |= self.session.committed_version > 0
        self._results.observe_version(self.session.committed_version)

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
    message = statement_error(str(error), error.sqlite_errorcode or SQLITE_ERROR)
    message.statement = error.position
    return message


def _to_result(rows: ResultSet) -> pb.Result:
    if rows.description is None:
        return pb.Result()
    columns = [pb.Column(name=column[0]) for column in rows.description]
    return pb.Result(columns=columns, packed_rows=[msgpack.packb(rows.pop_all_if_complete())])

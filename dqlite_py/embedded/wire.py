"""The driver's transport to a member in the same process, which calls the handlers directly."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from concurrent.futures import CancelledError
from contextlib import suppress
from functools import partial
from typing import Any, Final, TypeVar

from google.protobuf.message import Message

from dqlite_py import sqltext
from dqlite_py.api.routes import Call, Route, each
from dqlite_py.api.status import status_of
from dqlite_py.auth.state import OWNER
from dqlite_py.client import statements
from dqlite_py.client.exceptions import OperationalError, from_statement, interrupted
from dqlite_py.client.pragmas import ERROR, asks_connection
from dqlite_py.client.rows import Rows
from dqlite_py.client.servers import Servers
from dqlite_py.client.session import Session, Values
from dqlite_py.client.settings import Settings
from dqlite_py.client.values import Verbatim, adapted, has_adapter
from dqlite_py.client.wire import (
    READS,
    CallFailed,
    Interrupted,
    Metadata,
    Method,
    Stream,
    raise_if_callers,
)
from dqlite_py.embedded.pending import PendingCall
from dqlite_py.embedded.thread import ELSEWHERE, MemberThread
from dqlite_py.errors import DqliteError, ServerStopped
from dqlite_py.sql.values import state, statement_error
from dqlite_py.sqlite.lending import Lending
from dqlite_py.sqlite.statements import ANYBODYS, Found, StatementError, look, refusal

T = TypeVar("T")
CALL: Final = Call(caller=OWNER)
AHEAD: Final = 2
LOOKS: Final = 5  # for a query that uses Python functions, which no server can run
BEHIND: Final = 16  # the driver sends at most two at a time

HERE: Final = ("local", "linearizable")
# Types that SQLite binds directly. The driver converts or refuses all others.
PLAIN: Final = frozenset((int, float, str, bytes, type(None)))
PLAINS: Final = frozenset((tuple, list, dict))


class InsideStream:
    """A streaming call to the member in this process. It is cancelled when garbage collected.

    As with gRPC, an interrupted ``send`` or ``receive`` also cancels the call. The message may
    already have been transferred, so later responses would be matched with the wrong requests.
    """

    handling: PendingCall[None] | None = None

    def __init__(self, wait: Callable[[Coroutine[Any, Any, Any]], Awaitable[Any]]) -> None:
        self._wait = wait
        self._requests: asyncio.Queue[Message] = asyncio.Queue(BEHIND)
        self._responses: asyncio.Queue[Any] = asyncio.Queue(AHEAD)
        self._over = self._given_up = False

    async def send(self, message: Message) -> None:
        """Queue one more request for the handler."""
        await self._whole(self._requests.put(message))

    async def receive(self) -> Any:
        """Return the next response, or None after the last one. Raises CallFailed."""
        if self._over and not self._given_up:
            return None
        response = await self._whole(self._responses.get())
        self._over = response is None or isinstance(response, CallFailed)
        if isinstance(response, CallFailed):
            raise response
        return response

    async def _whole(self, work: Coroutine[Any, Any, Any]) -> Any:
        if self._given_up:
            work.close()
            raise CallFailed("CANCELLED", "the call was given up")
        try:
            return await self._wait(work)
        except BaseException:
            self.cancel()
            raise

    def cancel(self) -> None:
        """Cancel the call and its handler."""
        self._given_up = True
        if self.handling is not None:
            self.handling.cancel()

    def __del__(self) -> None:
        self.cancel()

    def serve(self, route: Route, request: Message | None) -> Coroutine[Any, Any, None]:
        """Return the coroutine that runs the route's handler on the member's event loop.

        ``request`` is the call's only request, or None if the client streams its requests.
        """
        return _serve(route, request or _each_of(self._requests), self._responses)


async def _each_of(requests: asyncio.Queue[Message]) -> AsyncIterator[Message]:
    while True:
        yield await requests.get()


async def _serve(route: Route, requests: Any, responses: asyncio.Queue[Any]) -> None:
    async def send(sent: Any) -> None:
        for one in each(sent):
            await responses.put(one)

    end: CallFailed | None = None
    try:
        await route.handler(requests, send, CALL)
    except Exception as error:  # reported to the caller as CallFailed
        end = _failure(error)
    await responses.put(end)


def _failure(error: Exception) -> CallFailed:
    code, text = status_of(error)
    failure = CallFailed(code.name, text)
    failure.__cause__ = error
    return failure


class InsideWire:
    """A blocking transport that calls the request handlers of an embedded member."""

    def __init__(self, member: MemberThread) -> None:
        self._member = member
        self._reading: PendingCall[Any] | None = None  # the latest wait of a query
        self._interrupted: PendingCall[Any] | None = None

    async def ask(
        self, method: Method, request: Message, metadata: Metadata, timeout_s: float | None
    ) -> Any:
        """Run a unary call, and block until its response is available."""
        del metadata  # in-process calls need no authentication
        handler = self._member.routes[method.path].handler

        async def answered() -> Any:
            try:
                return await handler(request, CALL)
            except Exception as error:
                raise _failure(error) from error

        return await self._wait(answered(), timeout_s, reads=method in READS)

    async def again(self, method: Method, request: bytes, metadata: Metadata) -> bytes | None:
        """Return None, so that the caller uses ``call_unary``. This transport has no fast path."""

    async def converse(
        self, method: Method, requests: Sequence[Message], metadata: Metadata
    ) -> Stream:
        """Open a bidirectional stream and send its first requests."""
        del metadata
        stream = self._begin(method, None)
        for request in requests:
            await stream.send(request)
        return stream

    async def listen(self, method: Method, request: Message, metadata: Metadata) -> Stream:
        """Open a call with one request and a stream of responses."""
        del metadata
        return self._begin(method, request)

    def interrupt(self) -> None:
        """Interrupt the running query. Thread-safe."""
        self._interrupted = self._reading
        if self._interrupted is not None:
            self._interrupted.cancel()

    async def pause(self, seconds: float) -> None:
        """Block the calling thread for ``seconds``."""
        time.sleep(seconds)  # noqa: ASYNC251 - the caller's thread has no event loop of ours

    async def close(self) -> None:
        """Do nothing, because this transport has no connection to close."""

    def _begin(self, method: Method, request: Message | None) -> InsideStream:
        stream = InsideStream(partial(self._wait, reads=method in READS))
        stream.handling = self._submit(stream.serve(self._member.routes[method.path], request))
        return stream

    def _submit(self, work: Coroutine[Any, Any, T]) -> PendingCall[T]:
        try:
            return self._member.submit(work)
        except ServerStopped:
            # There is no other server, so use a code that is not retried.
            why = ELSEWHERE if self._member.is_elsewhere else "the member has stopped"
            raise CallFailed("FAILED_PRECONDITION", why) from None

    async def _wait(
        self, work: Coroutine[Any, Any, T], timeout_s: float | None = None, *, reads: bool = False
    ) -> T:
        """Run ``work`` on the member's loop and return its result.

        Cancel it if the wait ends early.
        """
        future = self._submit(work)
        if reads:
            self._reading = future
        try:
            return await self._result(future, timeout_s)
        except CancelledError:
            if self._interrupted is future:
                raise Interrupted from None
            raise CallFailed("CANCELLED", "the member was stopped") from None
        except TimeoutError:
            raise CallFailed("DEADLINE_EXCEEDED", "no answer in time") from None
        finally:
            future.cancel()

    async def _result(self, future: PendingCall[T], timeout_s: float | None) -> T:
        started_s = time.monotonic()
        try:
            return future.result(timeout_s)
        except TimeoutError as error:
            raise_if_callers(error, started_s, timeout_s)
            raise


class AsyncInsideWire(InsideWire):
    """An in-process transport for asyncio, which does not block the application's event loop."""

    async def pause(self, seconds: float) -> None:
        """Suspend the calling task for ``seconds``."""
        await asyncio.sleep(seconds)

    async def _result(self, future: PendingCall[T], timeout_s: float | None) -> T:
        ended = asyncio.Event()
        loop = asyncio.get_running_loop()

        def wake(_call: object) -> None:
            with suppress(RuntimeError):  # the application's loop is closed
                loop.call_soon_threadsafe(ended.set)

        future.add_done_callback(wake)
        async with asyncio.timeout(timeout_s):
            await ended.wait()
        return future.result()


class InsideSession(Session):
    """A session that runs most reads outside a transaction directly in the caller's thread.

    All other statements go to the member through the in-process transport.
    """

    def __init__(self, settings: Settings, member: MemberThread) -> None:
        super().__init__(settings, Servers(settings, lambda _address: InsideWire(member)))
        self._name = settings.database
        self._member = member
        self._read = member.directory.read_directly
        self.lending = Lending()

    async def execute(self, sql: str, values: Values, consistency: str | None = None) -> Rows:
        """Run one statement, directly if it is an eligible read, else through the member."""
        wanted = consistency or self.settings.consistency
        if not (type(values) in PLAINS and wanted in HERE and self._reads_here(sql, wanted)):
            return await super().execute(sql, values, consistency)
        kinds = _kinds(values)
        if not PLAIN.issuperset(kinds):
            return await super().execute(sql, values, consistency)
        bound = values
        if any(map(has_adapter, kinds)):
            bound = _converted(adapted, sql, values)
            values, kinds = _converted(Verbatim, sql, bound), _kinds(bound)
        if PLAIN.issuperset(kinds) and (wanted == "local" or self._is_newest()):
            before = self.servers.interruptions
            found = await self._look(sql, bound)
            if found is not None:
                self.trace(sql)
                return Rows.found(found.columns, found.rows)
            if self.servers.interruptions != before:
                raise interrupted()
        return await super().execute(sql, values, consistency)

    async def _look(self, sql: str, values: Values) -> Found | None:
        """Run a query in this thread, with the program's Python functions. None if that fails."""
        names, kept = self.lending.names, self.kept.asked_by(sql)  # a view may read the counters
        known = ANYBODYS if kept is None else state(kept)
        if not names or names.isdisjoint(map(str.lower, sqltext.token_texts(sql))):
            return self._read(self._name, partial(look, sql=sql, parameters=values, state=known))

        def with_functions(connection: object) -> Found | StatementError | None:
            with self.lending.lent(connection):
                found = look(connection, sql, values, known)
                if found is not None or self.lending.error is not None:
                    return found
                return refusal(connection, sql, values, known)  # no server could report this error

        for _ in range(LOOKS):
            found = self._read(self._name, with_functions)
            if isinstance(found, StatementError):
                raise from_statement(statement_error(found))
            if found is not None:
                return found
            if self.lending.error is not None:
                text = "user-defined function raised exception"
                raise OperationalError(text, ERROR, "SQLITE_ERROR") from self.lending.error
            # The database is closed, or a write is uncommitted. A read through the member waits for
            # both.
            (await super().execute("SELECT 1", ())).close()
        return None

    def _reads_here(self, sql: str, wanted: str) -> bool:
        if self.closed or self.in_transaction or self._commit_failure or self._member.is_elsewhere:
            return False
        if not self.autocommit:
            if self.isolation_level == "IMMEDIATE":
                return False
            if self.isolation_level == "SERIALIZABLE" and wanted == "linearizable":
                return False  # the next transaction must know which version was read
        return statements.reads(sql) and not asks_connection(sql)

    def _is_newest(self) -> bool:
        """Block until all acknowledged writes are visible on this member.

        Return False on failure.
        """
        try:
            self._member.submit(self._member.newest()).result()
        except (DqliteError, CancelledError):
            return False  # the regular path reports the error
        return True


def _kinds(values: Values) -> set[type]:
    return set(map(type, values.values() if type(values) is dict else values))


def _converted(convert: Callable[[Any], Any], sql: str, values: Values) -> Values:
    """Return the parameters that ``sql`` uses, each passed through ``convert``."""
    if not isinstance(values, dict):
        return [convert(value) for value in values]
    names = statements.parameter_names(sql)
    return {name: convert(values[name]) for name in names if name in values}


def open_async_session(settings: Settings, member: MemberThread) -> Session:
    """Return an asyncio session on an embedded member.

    It never runs SQLite on the caller's loop.
    """
    return Session(settings, Servers(settings, lambda _address: AsyncInsideWire(member)))

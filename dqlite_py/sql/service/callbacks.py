"""Statements that call functions in their client, over the client's own stream.

The statement's thread sends calls and waits inside SQLite for their result. To the stream, the
calls are the response to one request, and the result is the next request. Members therefore forward
them like any other step of a transaction, and the driver records them for a replay.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Coroutine, Iterator, Sequence
from contextlib import contextmanager, suppress
from queue import Empty, SimpleQueue
from typing import Any, Final, Generic, TypeVar

from dqlite_py.lib.system.time_slices import release_slice
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.sqlite.readers import is_read_cancelled
from dqlite_py.replica.sqlite.statement_errors import SQLITE_MISUSE
from dqlite_py.sql.engine.client_functions import (
    MAX_FUNCTIONS,
    ArgumentsTooLarge,
    CallFailed,
    CallInterrupted,
    ClientFunctions,
    Kind,
    Method,
    Registration,
)
from dqlite_py.sql.service import values
from dqlite_py.sql.service.limits import SqlTimeLimits
from dqlite_py.sql.service.machine import whole_request_error

T = TypeVar("T")

MAX_ARGUMENT_BYTES: Final = 4 << 20  # of one call
FUNCTION_FAILED: Final = "user-defined function raised exception"  # sqlite3's text
UNEXPECTED_RESULT_ERROR: Final = whole_request_error(SQLITE_MISUSE, "no statement is waiting for a function's result")
_MAX_UNSENT_CALLS: Final = 64
_MAX_UNSENT_BYTES: Final = 64 << 10
_MAX_CACHED_BYTES: Final = 1 << 20  # per statement
_CACHE_ENTRY_BYTES: Final = 128
_POLL_S: Final = 0.02  # how soon a waiting thread notices that its statement must end


class CallingStatement(Generic[T]):
    """One running statement that may call functions in its client, and ends with an outcome of type ``T``.

    Its owner must call ``close`` or ``cancel`` unless it has seen the statement end.
    """

    def __init__(self, callbacks: pb.Callbacks, limits: SqlTimeLimits) -> None:
        """Create the statement on the event loop."""
        self._callbacks = callbacks
        self._limits = limits
        self._loop = asyncio.get_running_loop()
        self._results: SimpleQueue[pb.FunctionResult | None] = SimpleQueue()  # None ends the wait
        self.has_called = False
        self.timeout_reason = ""  # set if the client was too slow
        # Event loop only:
        self._task: asyncio.Future[T] | None = None
        self._progress = asyncio.Event()
        self._calls: pb.FunctionCalls | None = None  # the calls that ``next_calls`` returns
        self._expects_result = False
        # The statement's thread only:
        self._functions: ClientFunctions | None = None
        self._registrations: list[Registration] = []
        self._unsent, self._unsent_bytes = pb.FunctionCalls(), 0
        self._cache: dict[bytes, Any] = {}  # results of deterministic calls
        self._cached_bytes = 0
        self._waited_s = 0.0
        self._has_failed = False

    # --- on the event loop ------------------------------------------------------------------------
    def start(self, run: Coroutine[Any, Any, T]) -> None:
        """Start ``run``, which executes the statement on a thread within ``installed_on``."""
        self._task = asyncio.ensure_future(run)
        self._task.add_done_callback(self._on_ended)

    def _on_ended(self, task: asyncio.Future[T]) -> None:
        if not task.cancelled():
            task.exception()  # mark it as retrieved; ``outcome`` raises it
        self._progress.set()

    def _on_calls(self, calls: pb.FunctionCalls) -> None:
        self._calls = calls
        self._progress.set()

    async def next_calls(self) -> pb.FunctionCalls | None:
        """Wait for the next calls that the client must run. Return None once the statement has ended."""
        assert self._task is not None
        if not self._task.done():
            await self._progress.wait()
        self._progress.clear()
        calls, self._calls = None if self._task.done() else self._calls, None
        self._expects_result = calls is not None
        return calls

    def resume(self, result: pb.FunctionResult) -> bool:
        """Pass the client's result to the statement. Return False if no calls were awaiting one."""
        if not self._expects_result:
            return False
        self._expects_result = False
        self._results.put(result)
        return True

    def outcome(self) -> T:
        """Return the outcome of the statement that has ended, or raise its exception."""
        assert self._task is not None
        return self._task.result()

    def close(self) -> None:
        """Make the statement fail if it is waiting for the client, or as soon as it does."""
        self._results.put(None)

    def cancel(self) -> None:
        """Like ``close``, but also cancel the coroutine that was passed to ``start``."""
        if self._task is not None:
            self._task.cancel()
        self.close()

    # --- on the statement's thread ----------------------------------------------------------------
    @contextmanager
    def installed_on(self, session: object) -> Iterator[None]:
        """Let the statement in the ``with`` block call the client's functions. Raises StatementError."""
        declared = self._callbacks.functions
        if len(declared) > MAX_FUNCTIONS or any(function.kind not in {*Kind} for function in declared):
            message = f"a statement takes at most {MAX_FUNCTIONS} functions, each of a known kind"
            raise whole_request_error(SQLITE_MISUSE, message)
        self._registrations = decode_registrations(self._callbacks)
        functions = self._functions = ClientFunctions.for_connection(session)
        with functions.guarding(), functions.calling(self._registrations, self._callbacks.limits, self):
            yield

    def call(self, function: int, method: Method, instance: int, arguments: Sequence[Any]) -> Any:
        """Implement ``FunctionClient.call``.

        The steps of aggregates return nothing, so they are sent with later calls. The results of
        deterministic functions and of collations are cached for the statement.
        """
        if self._has_failed:
            if method is Method.FINALIZE:
                return None  # SQLite is only releasing the aggregate
            raise CallFailed(FUNCTION_FAILED)
        registration = self._registrations[function]
        # Check before encoding too, which takes several times as much memory.
        self._require_small(registration, sum(len(value) for value in arguments if isinstance(value, str | bytes)))
        call = pb.FunctionCall(function=function, method=pb.FunctionCall.Method.ValueType(method), instance=instance)
        values.encode_row_into(call.arguments, tuple(arguments))
        encoded = call.SerializeToString()
        self._require_small(registration, len(encoded))
        if encoded in self._cache:
            return self._cache[encoded]
        self._unsent.calls.append(call)
        self._unsent_bytes += len(encoded)
        has_capacity = len(self._unsent.calls) < _MAX_UNSENT_CALLS and self._unsent_bytes < _MAX_UNSENT_BYTES
        if method in {Method.STEP, Method.INVERSE} and has_capacity:
            return None
        result = self._exchange(registration.name)
        value = values.decode_value(result.value)
        if method is Method.CALL and (registration.is_deterministic or registration.kind is Kind.COLLATION):
            self._cached_bytes += len(encoded) + result.ByteSize() + _CACHE_ENTRY_BYTES
            if self._cached_bytes <= _MAX_CACHED_BYTES:
                self._cache[encoded] = value
        return value

    def _require_small(self, registration: Registration, argument_bytes: int) -> None:
        if argument_bytes > MAX_ARGUMENT_BYTES:
            self._has_failed = True
            raise ArgumentsTooLarge(f"the arguments of {registration.name} exceed {MAX_ARGUMENT_BYTES >> 20} MiB")

    def _exchange(self, name: str) -> pb.FunctionResult:
        """Send the unsent calls, and return the result of the last one. Raises CallFailed or CallInterrupted."""
        calls, self._unsent, self._unsent_bytes = self._unsent, pb.FunctionCalls(), 0
        self.has_called = self._has_failed = True
        with suppress(RuntimeError):  # the event loop is closed, and the statement is being stopped
            self._loop.call_soon_threadsafe(self._on_calls, calls)
        result = self._wait_for_result(name)
        if result.failed:
            raise CallFailed(FUNCTION_FAILED)
        self._has_failed = False
        return result

    def _wait_for_result(self, name: str) -> pb.FunctionResult:
        """Wait without a time slice, until the result arrives, a limit is reached or the statement must end."""
        assert self._functions is not None
        limits, started_s = self._limits, time.monotonic()
        left_s = min(limits.function_call_s, limits.function_calls_s - self._waited_s)
        result: pb.FunctionResult | None = None
        has_ended = False
        while not has_ended:
            if time.monotonic() - started_s >= left_s:
                self.timeout_reason = _timeout_reason(name, limits, is_total=left_s < limits.function_call_s)
                raise CallFailed(self.timeout_reason)
            release_slice()
            with suppress(Empty):
                result, has_ended = self._results.get(timeout=_POLL_S), True
            if self._functions.should_stop() or is_read_cancelled() or (has_ended and result is None):
                raise CallInterrupted("interrupted")
        self._waited_s += time.monotonic() - started_s
        assert result is not None
        return result


def decode_registrations(callbacks: pb.Callbacks) -> list[Registration]:
    """Return a client's registrations, whose kinds must be known."""
    return [
        Registration(Kind(one.kind), one.name, one.argument_count, one.deterministic, one.is_case_sensitive_like)
        for one in callbacks.functions
    ]


def _timeout_reason(name: str, limits: SqlTimeLimits, *, is_total: bool) -> str:
    if is_total:
        return f"the statement waited {limits.function_calls_s:g} s for the client's functions: process fewer rows"
    return f"the client's function {name} did not return within {limits.function_call_s:g} s"

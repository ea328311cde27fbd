"""The SQL driver's transport to a member in the same process.

It hands the calls of ``api.transport`` over to the member's thread.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import CancelledError
from contextlib import suppress
from functools import partial
from typing import Any, Final, TypeVar

from google.protobuf.message import Message

from dqlite_py.errors import ServerStopped
from dqlite_py.etcd.auth.state import EMBEDDING_PROGRAM_CALLER
from dqlite_py.server.api.error_codes import grpc_error_of
from dqlite_py.server.api.routes import CallContext, Route
from dqlite_py.server.api.transport import RouteCall, RouteTransport, cancelled_failure
from dqlite_py.server.embedded.pending import PendingCall
from dqlite_py.server.embedded.thread import FORKED_MESSAGE, MemberThread
from dqlite_py.sql.session.transport import (
    READ_METHODS,
    CallFailed,
    CallInterrupted,
    RpcMethod,
    raise_if_signal_handler_timeout,
)

T = TypeVar("T")
OWNER_CALL: Final = CallContext(caller=EMBEDDING_PROGRAM_CALLER)


class InProcessStream:
    """A streaming call to the cluster member that runs in this process.

    The call is cancelled when this object is garbage collected. As with gRPC, it is also cancelled
    if ``send`` or ``receive`` is interrupted. An interrupted message may or may not have been
    transferred, so later responses could be matched with the wrong requests.
    """

    handler_call: PendingCall[None] | None = None

    def __init__(self, call: RouteCall, wait: Callable[[Coroutine[Any, Any, Any]], Awaitable[Any]]) -> None:
        self._call = call
        self._wait = wait
        self._has_ended = self._is_cancelled = False

    async def send(self, message: Message) -> None:
        """Queue one more request for the handler."""
        await self._await_or_cancel(self._call.send(message))

    async def receive(self) -> Any:
        """Return the next response, or None after the last one. Raises CallFailed."""
        if self._has_ended and not self._is_cancelled:
            return None
        response = await self._await_or_cancel(self._call.receive())
        self._has_ended = response is None
        return response

    async def _await_or_cancel(self, work: Coroutine[Any, Any, Any]) -> Any:
        if self._is_cancelled:
            work.close()
            raise cancelled_failure()
        try:
            return await self._wait(work)
        except BaseException:
            self.cancel()
            raise

    def cancel(self) -> None:
        """Cancel the call and its handler."""
        self._is_cancelled = True
        if self.handler_call is not None:
            self.handler_call.cancel()

    def __del__(self) -> None:
        self.cancel()


async def _run_as_owner(route: Route, *arguments: Any) -> Any:
    try:
        return await route.handler(*arguments, OWNER_CALL)
    except Exception as error:
        raise grpc_error_of(error) from error


class InProcessTransport(RouteTransport):
    """A blocking transport that calls the request handlers of an embedded member."""

    def __init__(self, member: MemberThread) -> None:
        self._member = member
        self._reading: PendingCall[Any] | None = None  # the latest wait of a query
        self._interrupted: PendingCall[Any] | None = None

    async def _run_unary(self, method: RpcMethod, request: Message, timeout_s: float | None) -> Any:
        work = _run_as_owner(self._member.routes[method.path], request)
        return await self._wait(work, timeout_s, reads=method in READ_METHODS)

    def _start(self, method: RpcMethod, request: Message | None) -> InProcessStream:
        call = RouteCall()
        stream = InProcessStream(call, partial(self._wait, reads=method in READ_METHODS))
        stream.handler_call = self._submit(
            call.serve(partial(_run_as_owner, self._member.routes[method.path]), request)
        )
        return stream

    def interrupt(self) -> None:
        """Interrupt the running query. Thread-safe."""
        self._interrupted = self._reading
        if self._interrupted is not None:
            self._interrupted.cancel()

    async def sleep(self, seconds: float) -> None:
        """Block the calling thread for ``seconds``."""
        time.sleep(seconds)  # noqa: ASYNC251 - the caller's thread has no event loop of ours

    def _submit(self, work: Coroutine[Any, Any, T]) -> PendingCall[T]:
        try:
            return self._member.submit(work)
        except ServerStopped:
            # There is no other server, so use a code that is not retried.
            why = FORKED_MESSAGE if self._member.is_in_forked_child else "the node has stopped"
            raise CallFailed("FAILED_PRECONDITION", why) from None

    async def _wait(self, work: Coroutine[Any, Any, T], timeout_s: float | None = None, *, reads: bool = False) -> T:
        """Run the coroutine ``work`` on the member's event loop, and wait for its result.

        The coroutine is cancelled if the wait times out or is interrupted.
        """
        future = self._submit(work)
        if reads:
            self._reading = future
        try:
            return await self._result(future, timeout_s)
        except CancelledError:
            if self._interrupted is future:
                raise CallInterrupted from None
            raise CallFailed("CANCELLED", "the node was stopped during the request") from None
        except TimeoutError:
            raise CallFailed("DEADLINE_EXCEEDED", "the node did not respond in time") from None
        finally:
            future.cancel()

    async def _result(self, future: PendingCall[T], timeout_s: float | None) -> T:
        started_s = time.monotonic()
        try:
            return future.result(timeout_s)
        except TimeoutError as error:
            raise_if_signal_handler_timeout(error, started_s, timeout_s)
            raise


class AsyncInProcessTransport(InProcessTransport):
    """An in-process transport for asyncio, which does not block the application's event loop."""

    async def sleep(self, seconds: float) -> None:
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

"""An in-process client for bidirectional streaming calls, which sends one request at a time and
waits for its response.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from dqlite_py.api.sql_http.error_messages import ENDED_EARLY_MESSAGE
from dqlite_py.api.sql_http.statements import InProcessRpcCaller
from dqlite_py.errors import TransactionEnded
from dqlite_py.http.grpc.service import Code, GrpcError


class InProcessBidiCall:
    """The client side of a bidirectional call whose handler sends one response for each request."""

    def __init__(self) -> None:
        self._requests: asyncio.Queue[Any] = asyncio.Queue(1)  # None ends the call
        self._responses: asyncio.Queue[Any] = asyncio.Queue(2)  # a response and the final status
        self._is_waiting = False

    async def exchange(self, request: Any) -> Any:
        """Send a request and return its response. Raises GrpcError if the call has ended."""
        self._is_waiting = True
        self._requests.put_nowait(request)
        response = await self._responses.get()
        if isinstance(response, GrpcError):
            raise response
        self._is_waiting = False
        return response

    async def run_handler(self, run: InProcessRpcCaller, path: str) -> None:
        """Run the call's handler until it returns."""

        async def requests() -> AsyncIterator[Any]:
            while (request := await self._requests.get()) is not None:
                yield request

        try:
            await run(path, requests(), self._responses.put)
        except GrpcError as refused:
            is_rolled_back = isinstance(refused.__cause__, TransactionEnded)  # by a leader change
            retry = GrpcError(Code.UNAVAILABLE, ENDED_EARLY_MESSAGE)
            self._responses.put_nowait(retry if is_rolled_back else refused)
        else:
            self._responses.put_nowait(GrpcError(Code.UNAVAILABLE, ENDED_EARLY_MESSAGE))

    def close(self, handler: asyncio.Task[None]) -> None:
        """End the call. The handler rolls back whatever it has not committed."""
        if self._is_waiting:
            handler.cancel()
        else:
            self._requests.put_nowait(None)


@asynccontextmanager
async def open_bidi_call(run: InProcessRpcCaller, path: str) -> AsyncIterator[InProcessBidiCall]:
    """Start an in-process call of the bidirectional gRPC method at ``path``.

    The call ends when the ``async with`` block exits.
    """
    stream, failure = InProcessBidiCall(), None
    async with asyncio.TaskGroup() as tasks:
        handler = tasks.create_task(stream.run_handler(run, path))
        try:
            yield stream
        except Exception as error:  # raised below, without an ExceptionGroup
            failure = error
        stream.close(handler)
    if failure is not None:
        raise failure

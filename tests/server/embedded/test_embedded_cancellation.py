"""Cancelling one message of an in-process call ends the whole call, as it does with gRPC.

Otherwise every later response would be matched with the wrong request.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Coroutine
from concurrent.futures import Future
from threading import Thread
from typing import Any, cast

import pytest

from dqlite_py.pb import sql_pb2
from dqlite_py.server.api.routes import Access, CallContext, Route, SendResponse, make_route
from dqlite_py.server.embedded.thread import MemberThread
from dqlite_py.server.embedded.transport import AsyncInProcessTransport
from dqlite_py.sql.session.exceptions import OperationalError, TransactionLost
from dqlite_py.sql.session.rows import ResultSet
from dqlite_py.sql.session.transaction import ClientTransaction
from dqlite_py.sql.session.transport import QUERY_RPC, TRANSACT_RPC, CallStream

CHUNKS = 6


class FakeMemberThread:
    """A stand-in for ``MemberThread``: an event loop in another thread, and two routes."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = Thread(target=self._loop.run_forever)
        self._thread.start()
        self.routes: dict[str, Route] = {
            TRANSACT_RPC.path: make_route(TRANSACT_RPC.path, self._transact, Access.PUBLIC),
            QUERY_RPC.path: make_route(QUERY_RPC.path, self._query, Access.PUBLIC),
        }

    def submit(self, work: Coroutine[Any, Any, Any]) -> Future[Any]:
        return asyncio.run_coroutine_threadsafe(work, self._loop)

    async def _transact(self, requests: AsyncIterator[Any], send: SendResponse, _call: CallContext) -> None:
        async for request in requests:
            result = sql_pb2.Result(columns=[sql_pb2.Column(name=request.execute.sql)])
            await send(sql_pb2.TransactResponse(result=result, open=True, sequence=request.sequence))

    async def _query(self, _request: Any, send: SendResponse, _call: CallContext) -> None:
        for number in range(CHUNKS):
            row = sql_pb2.Row(values=[sql_pb2.Value(integer=number)])
            await send(sql_pb2.QueryResponse(rows=[row]))

    def end(self) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()


async def cancel_after_response(work: Coroutine[Any, Any, Any]) -> None:
    """Cancel ``work`` after the member has responded, but before this loop has noticed."""
    task = asyncio.ensure_future(work)
    await asyncio.sleep(0)
    time.sleep(0.1)  # noqa: ASYNC251 - this loop is busy with something else
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


def play(scene: Any) -> None:
    member = FakeMemberThread()
    try:
        asyncio.run(scene(AsyncInProcessTransport(cast("MemberThread", member))))
    finally:
        member.end()


def test_no_statement_gets_the_response_of_an_earlier_cancelled_one() -> None:
    async def scene(transport: AsyncInProcessTransport) -> None:
        stream: CallStream = await transport.open_bidi_stream(TRANSACT_RPC, (), ())
        transaction = ClientTransaction(cast("Any", None), sql_pb2.TransactRequest.Begin(), stream, 0)

        async def execute(sql: str) -> sql_pb2.Result:
            request = sql_pb2.TransactRequest(execute=sql_pb2.Statement(sql=sql))
            await transaction.send(request)
            return await transaction.result()

        first = await execute("first")
        assert first.columns[0].name == "first"
        await cancel_after_response(execute("second"))
        with pytest.raises(TransactionLost):
            await execute("third")

    play(scene)


def test_a_fetch_after_a_cancelled_one_fails_instead_of_skipping_rows() -> None:
    async def scene(transport: AsyncInProcessTransport) -> None:
        rows = ResultSet(stream=await transport.open_server_stream(QUERY_RPC, sql_pb2.QueryRequest(), ()))
        assert await rows.fetch(1) == [(0,)]
        await cancel_after_response(rows.fetch(1))
        with pytest.raises(OperationalError, match="incomplete"):
            await rows.fetch()

    play(scene)

"""Forwarded SQL is refused on a congested connection, so that it does not delay heartbeats."""

from __future__ import annotations

import asyncio

import pytest

from dqlite_py.errors import ConnectionLost, TooManyRequests
from dqlite_py.replica.peers.contract import TransportLimits
from tests.kit.simulation.loop import run_virtual
from tests.kit.simulation.members import running
from tests.replica.peers.member_pair import pair


async def serve_slowly(payload: bytes, finished: list[bytes]) -> bytes:
    await asyncio.sleep(2)
    finished.append(payload)
    return payload


@pytest.mark.parametrize(("request_bytes", "response_bytes"), [(2000, 0), (0, 2000)])
def test_only_bulk_calls_are_rejected_on_a_congested_connection(request_bytes: int, response_bytes: int) -> None:
    async def main() -> None:
        _, one, two = pair(limits=TransportLimits(bulk_backlog_bytes=1000))
        two.handler.answer = lambda *_: bytes(response_bytes)
        async with running(one, two):
            await one.until_connected()
            methods = ("sql.execute", "sql.execute", "write")
            calls = [one.transport.call(2, name, bytes(request_bytes), 1) for name in methods]
            results = await asyncio.gather(*calls, return_exceptions=True)
            assert [type(result) for result in results] == [bytes, TooManyRequests, bytes]
            assert await one.transport.call(2, "sql.execute", b"", 1) == bytes(response_bytes)

    run_virtual(main)


@pytest.mark.parametrize(("method", "is_cancelled"), [("sql.execute", True), ("other", False)])
def test_an_abandoned_bulk_call_is_cancelled_on_the_peer(method: str, is_cancelled: bool) -> None:
    async def main() -> None:
        _, one, two = pair()
        finished: list[bytes] = []
        two.handler.answer = lambda _from, _method, payload: serve_slowly(payload, finished)
        async with running(one, two):
            await one.until_connected()
            call = asyncio.ensure_future(one.transport.call(2, method, b"gone", 10))
            await asyncio.sleep(0)
            call.cancel()
            assert await one.transport.call(2, method, b"stays", 10) == b"stays"
            await asyncio.sleep(1)
            assert sorted(finished) == ([b"stays"] if is_cancelled else [b"gone", b"stays"])

    run_virtual(main)


@pytest.mark.parametrize(("method", "is_cancelled"), [("sql.execute", True), ("other", False)])
def test_a_bulk_call_is_cancelled_when_its_connection_breaks(method: str, is_cancelled: bool) -> None:
    async def main() -> None:
        net, one, two = pair()
        finished: list[bytes] = []
        two.handler.answer = lambda _from, _method, payload: serve_slowly(payload, finished)
        async with running(one, two):
            await one.until_connected()
            call = asyncio.ensure_future(one.transport.call(2, method, b"gone", 10))
            await asyncio.sleep(0.5)
            net.drop_connections("member1", "member2")
            with pytest.raises(ConnectionLost):
                await call
            await one.until_connected()
            assert await one.transport.call(2, method, b"retry", 10) == b"retry"
            assert finished == ([b"retry"] if is_cancelled else [b"gone", b"retry"])

    run_virtual(main)

"""A call carries the time for which its caller still waits."""

from __future__ import annotations

import asyncio

import pytest

from dqlite_py.errors import RequestTimeout
from dqlite_py.lib.loop.deadlines import RequestDeadline, time_left_s
from tests.kit.simulation.loop import run_virtual
from tests.kit.simulation.members import running
from tests.replica.peers.member_pair import pair


async def report_after_a_second(*_: object) -> bytes:
    await asyncio.sleep(1)
    return str(time_left_s()).encode()


def test_a_handler_gets_the_earlier_of_timeout_and_deadline_and_no_expired_call() -> None:
    async def main() -> None:
        _, one, two = pair()
        two.handler.answer = report_after_a_second
        async with running(one, two):
            await one.until_connected()
            with RequestDeadline(5):
                assert float(await one.transport.call(2, "any", b"", 60)) == pytest.approx(4, abs=0.01)
                assert float(await one.transport.call(2, "any", b"", 3)) == pytest.approx(2, abs=0.01)
                await asyncio.sleep(5)
                with pytest.raises(RequestTimeout):
                    await one.transport.call(2, "any", b"", 60)

    run_virtual(main)


def test_the_wait_for_a_connection_counts_against_the_time_of_a_call() -> None:
    async def main() -> None:
        network, one, two = pair()
        two.handler.answer = report_after_a_second
        network.pause(two.name)
        async with running(one, two):
            await asyncio.sleep(1)
            assert not one.transport.connected_peers()
            call = one.transport.start_call(2, "any", b"", 10)
            await asyncio.sleep(2)
            network.resume(two.name)
            assert float(await call) == pytest.approx(7, abs=0.2)

    run_virtual(main)

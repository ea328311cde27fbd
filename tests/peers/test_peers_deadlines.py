"""A call carries the time for which its caller still waits, if the peer's protocol version allows that."""

from __future__ import annotations

import asyncio
import math

import pytest

from dqlite_py.errors import RequestTimeout
from dqlite_py.loop.deadlines import RequestDeadline, time_left_s
from dqlite_py.peers.contract import CALL_DEADLINE_VERSION, VersionRange
from tests.kit.simulation.loop import run_virtual
from tests.kit.simulation.members import SimMember, running, until
from tests.peers.member_pair import pair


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


def test_a_call_that_waits_for_a_connection_uses_the_version_of_that_connection() -> None:
    async def main() -> None:
        network, one, _ = pair()
        new, old = CALL_DEADLINE_VERSION, CALL_DEADLINE_VERSION - 1
        async with running(one):
            for life, version in enumerate((new, old, new)):
                await until(lambda: not one.transport.connected_peers())
                two = SimMember(network, 2, [1], life=life, versions=VersionRange(old, version))
                two.handler.answer = report_after_a_second
                network.pause(two.name)
                async with running(two):
                    await asyncio.sleep(1)
                    assert not one.transport.connected_peers()
                    call = one.transport.start_call(2, "any", b"", 10)
                    await asyncio.sleep(2)
                    network.resume(two.name)
                    assert float(await call) == pytest.approx(7 if version == new else math.inf, abs=0.2)

    run_virtual(main)

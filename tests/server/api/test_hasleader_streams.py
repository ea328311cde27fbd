"""Streams with `hasleader` end when the leader is lost. The tests run on virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from dqlite_py.errors import NoLeader
from dqlite_py.server.api.routes import Access, CallContext, make_route
from tests.kit.fakes.replica import FakeReplica
from tests.kit.simulation.loop import run_virtual
from tests.server.api.disabled_auth import gate_without_auth

TIMEOUT_S = 1.0
HASLEADER_CALL = CallContext({"hasleader": "true"})


def streams(scenario: Callable[[FakeReplica, Callable[[CallContext], Any]], Awaitable[None]]) -> None:
    """Run a scenario, giving it a function that starts an endless stream for a call."""

    async def endless(*_: Any) -> None:
        await asyncio.get_running_loop().create_future()

    async def main() -> None:
        replica = FakeReplica()
        watch = make_route("/etcdserverpb.Watch/Watch", endless, Access.PUBLIC)
        [guarded] = gate_without_auth(replica, TIMEOUT_S).guard_routes([watch])
        loop = asyncio.get_running_loop()
        await scenario(replica, lambda call: loop.create_task(guarded.handler(iter(()), endless, call)))

    run_virtual(main)


def test_only_hasleader_streams_end_after_three_leaderless_timeouts() -> None:
    async def scenario(replica: FakeReplica, stream: Callable[[CallContext], Any]) -> None:
        requiring_leader = [stream(HASLEADER_CALL) for _ in range(100)]
        other = stream(CallContext())
        await asyncio.sleep(10 * TIMEOUT_S)
        replica.leader_id = 0
        await asyncio.sleep(1.9 * TIMEOUT_S)
        assert not any(one.done() for one in requiring_leader)
        await asyncio.sleep(1.2 * TIMEOUT_S)
        assert all(isinstance(one.exception(), NoLeader) for one in requiring_leader)
        assert not other.done()
        other.cancel()

    streams(scenario)


def test_a_returning_leader_resets_the_count() -> None:
    async def scenario(replica: FakeReplica, stream: Callable[[CallContext], Any]) -> None:
        requiring_leader = stream(HASLEADER_CALL)
        await asyncio.sleep(0)
        for _ in range(10):
            replica.leader_id = 0
            await asyncio.sleep(1.7 * TIMEOUT_S)
            replica.leader_id = 1
            await asyncio.sleep(1.3 * TIMEOUT_S)
        assert not requiring_leader.done()
        requiring_leader.cancel()

    streams(scenario)


def test_cancelled_streams_stay_cancelled_and_the_last_one_stops_the_timer() -> None:
    async def scenario(replica: FakeReplica, stream: Callable[[CallContext], Any]) -> None:
        requiring_leader = [stream(HASLEADER_CALL) for _ in range(3)]
        await asyncio.sleep(TIMEOUT_S / 2)
        for one in requiring_leader:
            one.cancel()
        await asyncio.wait(requiring_leader)
        assert all(one.cancelled() for one in requiring_leader)
        replica.leader_id = 0
        await asyncio.sleep(10 * TIMEOUT_S)
        replica.leader_id = 1
        late = stream(HASLEADER_CALL)
        await asyncio.sleep(0)
        replica.leader_id = 0
        await asyncio.sleep(2.5 * TIMEOUT_S)
        assert not late.done()  # leaderless time before the stream began does not count
        late.cancel()

    streams(scenario)

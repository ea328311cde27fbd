from __future__ import annotations

import asyncio
import inspect

import pytest

from dqlite_py.errors import (
    ConnectionLost,
    CorruptFile,
    KeyNotFound,
    LeaderChanged,
    PeerFailed,
    PeerUnreachable,
    RequestTimeout,
    RequestTooLarge,
    TooManyRequests,
)
from dqlite_py.lib.loop.promise import Promise
from dqlite_py.replica.peers.contract import PeerCallResult, TransportLimits
from dqlite_py.replica.peers.frames import FrameKind, encode_frame
from tests.kit.simulation.loop import run_virtual
from tests.kit.simulation.members import running, until
from tests.replica.peers.member_pair import pair

SMALL = TransportLimits(max_frame_bytes=64 << 10, send_queue_bytes=80 << 10, max_calls_in_flight=4)


def _bytes(payload: bytes) -> PeerCallResult:
    return payload


def _promise(payload: bytes) -> PeerCallResult:
    promise: Promise[bytes] = Promise()
    asyncio.get_running_loop().call_later(0.01, promise.set_result, payload)
    return promise


def _coroutine(payload: bytes) -> PeerCallResult:
    async def answer() -> bytes:
        await asyncio.sleep(0.01)
        return payload

    return answer()


@pytest.mark.parametrize("kind", [_bytes, _promise, _coroutine])
def test_a_call_returns_the_handlers_result_in_each_of_its_forms(kind) -> None:  # type: ignore[no-untyped-def]
    async def main() -> None:
        _, one, two = pair()
        two.handler.answer = lambda from_id, method, payload: kind(f"{from_id} {method} ".encode() + payload)
        async with running(one, two):
            await one.until_connected()
            answers = await asyncio.gather(*[one.transport.call(2, "m", str(n).encode(), 1) for n in range(20)])
            assert answers == [f"1 m {n}".encode() for n in range(20)]

    run_virtual(main)


def test_calls_overtake_each_other() -> None:
    async def main() -> None:
        _, one, two = pair()
        two.handler.answer = lambda _, method, payload: (_promise if method == "slow" else _bytes)(payload)
        async with running(one, two):
            await one.until_connected()
            slow = asyncio.ensure_future(one.transport.call(2, "slow", b"", 1))
            await one.transport.call(2, "fast", b"", 1)
            assert not slow.done()
            await slow

    run_virtual(main)


def _raise(error: BaseException):  # type: ignore[no-untyped-def]
    raise error


async def _raise_later(error: BaseException) -> bytes:
    await asyncio.sleep(0.01)
    raise error


@pytest.mark.parametrize("later", [False, True])
@pytest.mark.parametrize("error", [KeyNotFound(), LeaderChanged(), PeerFailed(detail="x")])
def test_an_error_of_the_handler_is_raised_at_the_caller_with_class_and_data(error: Exception, later: bool) -> None:
    async def main() -> None:
        _, one, two = pair()
        two.handler.answer = lambda *_: (_raise_later if later else _raise)(error)
        async with running(one, two):
            await one.until_connected()
            with pytest.raises(type(error)) as raised:
                await one.transport.call(2, "m", b"", 1)
            assert str(raised.value) == str(error)
            assert two.handler.errors == []

    run_virtual(main)


@pytest.mark.parametrize("later", [False, True])
@pytest.mark.parametrize("error", [ValueError("bug"), CorruptFile(path="/x", detail="y")])
def test_a_bug_or_fatal_error_in_a_handler_is_reported_there_and_unknown_to_the_caller(
    error: Exception, later: bool
) -> None:
    async def main() -> None:
        _, one, two = pair()
        two.handler.answer = lambda *_: (_raise_later if later else _raise)(error)
        async with running(one, two):
            await one.until_connected()
            with pytest.raises(PeerFailed, match=type(error).__name__):
                await one.transport.call(2, "m", b"", 1)
            assert two.handler.errors == [error]
            two.handler.answer = lambda _, method, payload: payload
            assert await one.transport.call(2, "m", b"still alive", 1) == b"still alive"

    run_virtual(main)


def test_a_call_to_a_member_that_is_down_or_unknown_was_not_sent() -> None:
    async def main() -> None:
        _, one, _ = pair()
        async with running(one):
            await until(lambda: one.handler.disconnected)
            for to in (2, 3):
                with pytest.raises(PeerUnreachable):
                    await one.transport.call(to, "m", b"", 1)

    run_virtual(main)


def test_a_call_held_for_a_connection_that_is_not_made_was_not_sent() -> None:
    async def main() -> None:
        net, one, two = pair()
        net.cut("member1", "member2")
        async with running(two):
            await asyncio.sleep(0.01)
            async with running(one):
                await asyncio.sleep(0.01)
                with pytest.raises(PeerUnreachable):
                    await one.transport.call(2, "m", b"", 0.2)
                assert net.loop.time() < 0.4
                net.heal()
                await one.until_connected()
                await asyncio.sleep(1)
                assert two.transport.counters.calls_served == 0

    run_virtual(main)


def test_a_call_that_times_out_is_unknown_and_a_late_response_is_ignored() -> None:
    async def main() -> None:
        net, one, two = pair()
        answers: list[Promise[bytes]] = []

        def never(*_: object) -> PeerCallResult:
            answers.append(Promise())
            return answers[-1]

        two.handler.answer = never
        async with running(one, two):
            await one.until_connected()
            started_s = net.loop.time()
            with pytest.raises(RequestTimeout):
                await one.transport.call(2, "m", b"", 0.5)
            assert 0.5 <= net.loop.time() - started_s < 0.56
            answers[0].set_result(b"late")
            two.handler.answer = lambda _, method, payload: payload
            assert await one.transport.call(2, "m", b"next", 1) == b"next"

    run_virtual(main)


def test_a_call_whose_connection_breaks_is_unknown() -> None:
    async def main() -> None:
        net, one, two = pair()
        two.handler.answer = lambda *_: _raise_later(ValueError())
        async with running(one, two):
            await one.until_connected()
            call = asyncio.ensure_future(one.transport.call(2, "m", b"", 10))
            await until(lambda: two.transport.counters.calls_served)
            net.drop_connections("member1", "member2")
            with pytest.raises(ConnectionLost):
                await call

    run_virtual(main)


def test_pending_calls_fail_when_the_transport_stops() -> None:
    async def main() -> None:
        _, one, two = pair()
        two.handler.answer = lambda *_: Promise()
        async with running(two):
            async with running(one):
                await one.until_connected()
                call = asyncio.ensure_future(one.transport.call(2, "m", b"", 10))
                await until(lambda: two.transport.counters.calls_served)
            with pytest.raises(ConnectionLost):
                await call
            with pytest.raises(PeerUnreachable):
                await one.transport.call(2, "m", b"", 10)

    run_virtual(main)


def test_calls_in_flight_are_bounded_and_a_cancelled_call_frees_its_slot() -> None:
    async def main() -> None:
        _, one, two = pair(limits=SMALL)
        two.handler.answer = lambda *_: Promise()
        async with running(one, two):
            await one.until_connected()
            calls = [asyncio.ensure_future(one.transport.call(2, "m", b"", 1)) for _ in range(4)]
            await asyncio.sleep(0)
            with pytest.raises(TooManyRequests):
                await one.transport.call(2, "m", b"", 1)
            calls[0].cancel()
            await asyncio.wait([calls[0]])
            # The caller has a free slot, but the server still runs all four and rejects the fifth.
            with pytest.raises(TooManyRequests):
                await one.transport.call(2, "m", b"", 1)
            assert two.transport.counters.calls_served == 4
            await asyncio.wait(calls)
            assert all(isinstance(call.exception(), RequestTimeout) for call in calls[1:])

    run_virtual(main)


def test_a_call_that_does_not_fit_is_not_sent() -> None:
    async def main() -> None:
        net, one, two = pair(limits=SMALL)
        async with running(one, two):
            await one.until_connected()
            with pytest.raises(RequestTooLarge):
                await one.transport.call(2, "m", bytes(64 << 10), 1)
            net.pause("member2")
            first = asyncio.ensure_future(one.transport.call(2, "m", bytes(60 << 10), 10))
            await asyncio.sleep(0)
            with pytest.raises(TooManyRequests):
                await one.transport.call(2, "m", bytes(60 << 10), 10)
            net.resume("member2")
            with pytest.raises(PeerFailed, match="exceeds"):
                two.handler.answer = lambda *_: bytes(64 << 10)
                await first

    run_virtual(main)


def test_a_caller_that_reads_no_responses_is_disconnected() -> None:
    async def main() -> None:
        net, one, two = pair(limits=SMALL)
        two.handler.answer = lambda *_: bytes(40 << 10)
        async with running(one, two):
            await one.until_connected()
            net.cut("member2", "member1")
            calls = [asyncio.ensure_future(one.transport.call(2, "m", b"", 60)) for _ in range(4)]
            await until(lambda: not two.transport.inbound_members())
            net.heal()
            await asyncio.wait(calls)
            failed = [call for call in calls if call.exception() is not None]
            assert failed
            assert all(isinstance(call.exception(), ConnectionLost) for call in failed)

    run_virtual(main)


def test_a_member_that_dials_while_the_transport_stops_does_not_keep_it_from_stopping() -> None:
    async def main() -> None:
        net, one, two = pair()

        async def slow_to_stop() -> bytes:
            try:
                return await net.loop.create_future()
            finally:
                await asyncio.sleep(2)

        two.handler.answer = lambda *_: slow_to_stop()
        async with running(one):
            async with running(two) as tasks:
                await one.until_connected()
                call = asyncio.ensure_future(one.transport.call(2, "m", b"", 10))
                await until(lambda: two.transport.counters.calls_served)
                tasks[0].cancel()
                stopping_s = net.loop.time()
                await asyncio.wait(tasks)
                assert net.loop.time() - stopping_s < 2.1
            with pytest.raises(ConnectionLost):
                await call
            assert len(one.handler.connected) == 1

    run_virtual(main)


@pytest.mark.parametrize("has_failed", [False, True])
def test_calls_that_arrive_while_the_transport_stops_leave_no_coroutine_open(has_failed: bool) -> None:
    async def main() -> None:
        net, one, two = pair()
        answers = []

        async def fail() -> bytes:
            raise ValueError("the handler fails")

        def answer(_from_id, method, _payload):
            answers.append(fail() if method == "fail" else asyncio.sleep(1, b""))
            return answers[-1]

        def call(method: str) -> None:
            inbound.arrive(encode_frame([FrameKind.CALL.value, len(answers) + 1, method, b""]))

        two.handler.answer, two.handler.on_error = answer, _raise
        async with running(one):
            stopping = asyncio.create_task(two.transport.run())
            await one.until_connected()
            (inbound,) = (stream for stream in net.streams() if stream.owner == two.name)
            if has_failed:
                call("fail")
            else:
                stopping.cancel()
            while not stopping.done():  # one call in each iteration of the loop
                call("m")
                await asyncio.sleep(0)
        assert stopping.exception().subgroup(ValueError) if has_failed else stopping.cancelled()
        assert len(answers) >= 2
        assert {inspect.getcoroutinestate(answer) for answer in answers} == {inspect.CORO_CLOSED}

    run_virtual(main)

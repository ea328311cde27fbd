"""An overloaded port refuses calls that would be late, but none of a burst that it can serve in time."""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from random import Random

import pytest

from dqlite_py.http.grpc.service import Code, GrpcError, GrpcMethod, MethodKind
from tests.http.grpc_harness import serving
from tests.kit.clients import raw_h2 as h2

WRITE, RENEW = "/t.T/Write", "/t.T/Renew"
CAPACITY_PER_S, BATCH_S = 80, 0.1


class Store:
    """Executes calls in order and in batches, which commit a little later. It drops those that have expired."""

    def __init__(self, seed, *, sheds):
        self.random, self.executed, self.stalled_until_s = Random(seed), set(), 0.0
        self._slots = asyncio.Semaphore(round(CAPACITY_PER_S * BATCH_S))
        error = GrpcError(Code.RESOURCE_EXHAUSTED, "too many requests") if sheds else None
        self.methods = (
            GrpcMethod(WRITE, MethodKind.UNARY, bytes, self._write, overload_error=error),
            GrpcMethod(RENEW, MethodKind.UNARY, bytes, self._write),
        )

    async def _write(self, request, _call):
        await self._slots.acquire()
        self.executed.add(request)
        loop = asyncio.get_running_loop()
        taken_s = max(BATCH_S, self.stalled_until_s - loop.time())
        loop.call_later(taken_s, self._slots.release)
        await asyncio.sleep(taken_s)
        return request

    async def load(self, peer, count, seconds, timeout_s=1.0, *, after_s=0.0, path=WRITE, body_delay_s=0.0):
        """Start ``count`` calls at random times within ``seconds``, and count their status codes."""
        deadline = [] if timeout_s == math.inf else [(b"grpc-timeout", b"%dm" % (1000 * timeout_s))]

        async def call(key, delay_s):
            await asyncio.sleep(after_s + delay_s)
            number = peer.begin()
            peer.transport.receive(h2.headers(number, h2.request_fields(path.encode(), *deadline), end_stream=False))
            await asyncio.sleep(body_delay_s)
            peer.transport.receive(h2.data(number, h2.message(key), end_stream=True))
            await asyncio.sleep(10)
            peer.hear()
            code, _ = peer.answers[number].status
            assert code == Code.DEADLINE_EXCEEDED or (key in self.executed) == (code == Code.OK)
            return code

        calls = [call(self.random.randbytes(8), self.random.uniform(0, seconds)) for _ in range(count)]
        return Counter(await asyncio.gather(*calls))

    def overload(self, peer, seconds, **options):
        return self.load(peer, 2 * CAPACITY_PER_S * seconds, seconds, **options)


def play(seed, loads, *, sheds=True):
    """Run the loads that ``loads(store, peer, other_peer)`` returns, and return their counts."""
    store, counts = Store(seed, sheds=sheds), []

    async def scene(site):
        counts.extend(await asyncio.gather(*loads(store, await site.connect(), await site.connect())))

    serving(scene, *store.methods)
    return counts


@pytest.mark.extended
@pytest.mark.parametrize("body_delay_s", [0.0, 0.1])
@pytest.mark.parametrize("seed", range(2))
def test_twice_the_capacity_leaves_most_of_it_useful(seed, body_delay_s):
    def loads(store, peer, _other):
        return [store.overload(peer, 20, body_delay_s=body_delay_s)]

    (shedding,), (queueing,) = play(seed, loads), play(seed, loads, sheds=False)
    assert shedding[Code.OK] > 0.7 * CAPACITY_PER_S * 20 > 3 * queueing[Code.OK]


@pytest.mark.parametrize("seed", range(2))
def test_an_overload_refuses_no_call_of_another_kind_timeout_or_connection(seed):
    def loads(store, peer, other):
        yield store.overload(peer, 5)
        yield store.load(peer, 20, 5, math.inf)
        yield store.load(peer, 20, 5, 5.0)
        yield store.load(peer, 20, 5, path=RENEW)
        yield store.load(other, 20, 5)

    assert [bool(counts[Code.RESOURCE_EXHAUSTED]) for counts in play(seed, loads)] == [True, False, False, False, False]


async def stall(store, peer):
    calls = asyncio.ensure_future(store.load(peer, 120, 3))
    await asyncio.sleep(store.random.uniform(1, 2))
    store.stalled_until_s = asyncio.get_running_loop().time() + store.random.uniform(0.9, 1.5)
    return await calls


DISTURBANCES = {
    "stall": stall,
    "overload": lambda store, peer: store.overload(peer, 3),
    "impatient calls": lambda store, peer: store.load(peer, 60, 4, 0.05),
    "slow message": lambda store, peer: store.load(peer, 3, 3, body_delay_s=2.0),
}


@pytest.mark.sampled
@pytest.mark.parametrize("disturbance", DISTURBANCES)
@pytest.mark.parametrize("seed", range(4))
def test_a_burst_that_is_in_time_without_shedding_is_served(seed, disturbance):
    def loads(store, peer, _other):
        return DISTURBANCES[disturbance](store, peer), store.load(peer, 60, store.random.uniform(0, 0.3), after_s=4)

    for sheds in (False, True):
        earlier, burst = play(seed, loads, sheds=sheds)
        assert earlier[Code.DEADLINE_EXCEEDED] or disturbance == "stall"
        assert bool(earlier[Code.RESOURCE_EXHAUSTED]) == (sheds and disturbance == "overload")
        assert burst == {Code.OK: 60}


def test_an_excessive_burst_does_not_limit_the_next_one():
    def loads(store, peer, _other):
        return store.load(peer, 130, 0.01), store.load(peer, 64, 0.01, after_s=1.5)

    excessive, following = play(1, loads)
    assert excessive[Code.DEADLINE_EXCEEDED]
    assert following == {Code.OK: 64}


def test_a_connection_does_not_count_as_idle_while_the_event_loop_is_blocked():
    async def burst_behind_a_slow_callback(store, peer):
        await asyncio.sleep(1.05)
        asyncio.get_running_loop().stall(0.45)
        return await store.load(peer, 130, 0)

    def loads(store, peer, _other):
        return store.load(peer, 130, 0.01), burst_behind_a_slow_callback(store, peer)

    assert play(1, loads)[1].keys() == {Code.OK, Code.RESOURCE_EXHAUSTED}


def test_refusals_end_although_bursts_near_the_capacity_follow_an_overload():
    def loads(store, peer, _other):
        return store.overload(peer, 3), *(store.load(peer, 32, 0.01, after_s=3 + 0.45 * n) for n in range(20))

    assert play(1, loads)[-10:] == [{Code.OK: 32}] * 10


@pytest.mark.extended
def test_the_messages_of_refused_calls_do_not_count_as_a_flood():
    def loads(store, peer, _other):
        return store.overload(peer, 5), store.load(peer, 11_000, 0.1, after_s=4), store.load(peer, 1, 0, after_s=6)

    _, flood, later = play(1, loads)
    assert flood[Code.RESOURCE_EXHAUSTED] > 10_900
    assert later == {Code.OK: 1}

"""An overloaded port refuses calls that would be late, but none of a burst that it can serve in time."""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from random import Random

import pytest

from dqlite_py.lib.http.grpc.service import Code, GrpcError, GrpcMethod, MethodKind
from tests.kit.clients import raw_h2 as h2
from tests.lib.http.grpc_harness import serving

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


class GroupCommitStore(Store):
    """Commits the waiting calls together. A batch takes CPU time for each call, and one sync."""

    sync_s, call_cpu_s, max_batch_calls = 0.0, 0.0, 512

    def __init__(self, seed, *, sheds):
        super().__init__(seed, sheds=sheds)
        self._waiting, self._is_busy = [], False

    async def _write(self, request, _call):
        self._waiting.append(committed := asyncio.get_running_loop().create_future())
        if not self._is_busy:
            self._commit([])
        await committed
        await asyncio.sleep(self.sync_s)  # the member that responds syncs too
        self.executed.add(request)
        return request

    def _commit(self, batch):
        for committed in batch:
            if not committed.done():
                committed.set_result(None)
        waiting = [one for one in self._waiting if not one.done()]
        batch, self._waiting = waiting[: self.max_batch_calls], waiting[self.max_batch_calls :]
        self._is_busy = bool(batch)
        if batch:
            taken_s = (self.sync_s + len(batch) * self.call_cpu_s) * self.random.uniform(0.9, 1.1)
            asyncio.get_running_loop().call_later(taken_s, self._commit, batch)


class DistantStore(Store):
    """Delays each call by a time that does not depend on the load."""

    delay_range_s = 0.7, 1.05

    async def _write(self, request, _call):
        self.executed.add(request)
        await asyncio.sleep(self.random.uniform(*self.delay_range_s))
        return request


async def change(store, after_s, **values):
    await asyncio.sleep(after_s)
    vars(store).update(values)


def play(seed, loads, *, sheds=True, kind=Store, has_stalled=True):
    """Run the loads that ``loads(store, peer, other_peer)`` returns, and return their counts."""
    store, counts = kind(seed, sheds=sheds), []

    async def scene(site):
        site.service.backlog.has_stalled_within = lambda _seconds: has_stalled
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


SEEDS = [*range(2), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 20))]


@pytest.mark.parametrize("seed", SEEDS)
def test_slow_syncs_cause_no_refusal(seed):
    def loads(store, peer, _other):
        yield store.load(peer, 35 * store.random.randint(8, 25), 35, 5.0)
        for after_s, range_s in ((0, (0.2, 1.5)), (5, (1.8, 2.2)), (12, (1.8, 3.0)), (20, (0.2, 1.5))):
            yield change(store, after_s, sync_s=store.random.uniform(*range_s))

    assert play(seed, loads, kind=GroupCommitStore)[0].keys() == {Code.OK, Code.DEADLINE_EXCEEDED}


@pytest.mark.extended
@pytest.mark.parametrize("bottleneck", ["cpu", "full batches"])
@pytest.mark.parametrize("seed", SEEDS)
def test_calls_that_wait_for_cpu_time_or_behind_other_batches_are_shed(seed, bottleneck):
    capacity_per_s, seconds = 15, 60

    def loads(store, peer, _other):
        store.max_batch_calls = store.random.randint(2, 8)
        if bottleneck == "cpu":
            store.call_cpu_s = 1 / capacity_per_s
        else:
            store.sync_s = store.max_batch_calls / capacity_per_s
        return [store.load(peer, round(store.random.uniform(1.5, 3) * capacity_per_s * seconds), seconds, 5.0)]

    assert play(seed, loads, kind=GroupCommitStore)[0][Code.OK] > 0.7 * capacity_per_s * seconds


@pytest.mark.extended
@pytest.mark.parametrize("seed", SEEDS)
def test_limits_that_do_not_lower_the_latency_end_and_become_rare(seed):
    def loads(store, peer, _other):
        return store.load(peer, 450, 15), store.load(peer, 900, 30, after_s=15)

    early, late = play(seed, loads, kind=DistantStore)
    assert early[Code.RESOURCE_EXHAUSTED]
    assert late[Code.RESOURCE_EXHAUSTED] < 0.15 * late.total()


@pytest.mark.parametrize("seed", SEEDS)
def test_refusals_end_soon_after_calls_are_in_time_again(seed):
    def loads(store, peer, _other):
        delay_s = store.random.uniform(0.1, 0.9)
        yield store.load(peer, 300, 10)
        yield store.load(peer, 90, 3, after_s=10)
        yield change(store, store.random.uniform(2, 4), delay_range_s=(0.9 * delay_s, delay_s))

    assert play(seed, loads, kind=DistantStore)[1] == {Code.OK: 90}


@pytest.mark.extended
@pytest.mark.parametrize("seed", SEEDS)
def test_a_cpu_whose_batches_take_seconds_is_not_mistaken_for_a_slow_disk(seed):
    capacity_per_s, seconds = 35, 50

    def loads(store, *peers):
        store.call_cpu_s, store.max_batch_calls = 1 / capacity_per_s, store.random.randint(50, 60)
        return [store.load(peer, capacity_per_s * seconds, seconds, 5.0) for peer in peers]

    assert sum(counts[Code.OK] for counts in play(seed, loads, kind=GroupCommitStore)) > 0.6 * capacity_per_s * seconds


@pytest.mark.extended
@pytest.mark.parametrize("seed", SEEDS)
def test_a_batch_that_takes_over_half_of_the_timeout_is_overload_unless_the_server_has_stalled(seed):
    capacity_per_s, seconds = 50, 50

    def loads(store, *peers):
        store.call_cpu_s, store.max_batch_calls = 1 / capacity_per_s, store.random.randint(140, 170)
        return [store.load(peer, capacity_per_s * seconds, seconds, 5.0) for peer in peers]

    def served(has_stalled):
        return sum(counts[Code.OK] for counts in play(seed, loads, kind=GroupCommitStore, has_stalled=has_stalled))

    assert served(has_stalled=False) > 0.6 * capacity_per_s * seconds > 2 * served(has_stalled=True)

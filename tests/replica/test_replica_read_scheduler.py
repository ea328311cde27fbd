"""Fair scheduling of reads by connection and by duration, and their cancellation."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from dqlite_py.errors import ReadInterrupted, TooManyRequests
from dqlite_py.lib.loop import client_context
from dqlite_py.lib.loop.tenants import CURRENT_TENANT, Tenant
from dqlite_py.replica.storage import read_scheduler
from dqlite_py.replica.storage.handles import Phase
from tests.kit.simulation.loop import run_virtual
from tests.replica.scheduler_harness import Client, SchedulerHarness

BIG_S, SMALL_S = 1.0, 0.001


def play(scene: Callable[[], Coroutine[Any, Any, None]]) -> None:
    run_virtual(scene, limit_s=100_000.0)


async def begun(tasks: list[asyncio.Task[Any]]) -> None:
    del tasks
    for _ in range(5):
        await asyncio.sleep(0)


def test_a_flood_of_long_reads_delays_another_client_by_one_of_them_at_most() -> None:
    async def main() -> None:
        scene, flooder, other = SchedulerHarness(), Client(), Client()
        flood = scene.flood(flooder, 100, BIG_S)
        await begun(flood)
        await scene.submit(other, "other", SMALL_S)
        assert scene.ended_s["other"][0] <= BIG_S + 2 * SMALL_S
        # The flooder's reads are now known to be slow, so one thread is kept free of them.
        for _ in range(50):
            before_s = asyncio.get_running_loop().time()
            await scene.submit(other, "other", SMALL_S)
            assert scene.ended_s["other"][-1] - before_s <= 2 * SMALL_S
        assert not any(one.done() for one in flood[5:])
        await asyncio.gather(*flood)

    play(main)


@pytest.mark.parametrize("cost_s", [0.02, 0.005])
def test_two_clients_get_equal_time_regardless_of_the_cost_of_their_reads(cost_s: float) -> None:
    async def main() -> None:
        scene, one, two = SchedulerHarness(threads=1), Client(), Client()
        dear = scene.flood(one, 200, cost_s)
        cheap = [scene.submit(two, "cheap", SMALL_S) for _ in range(2_000)]
        await asyncio.wait([*dear[100:101], *cheap[1_900:1_901]], return_when="FIRST_COMPLETED")
        spent_s = {"flood": cost_s * len(scene.ended_s["flood"]), "cheap": SMALL_S * len(scene.ended_s["cheap"])}
        assert abs(spent_s["flood"] - spent_s["cheap"]) < 5 * cost_s, spent_s
        await asyncio.gather(*dear, *cheap)

    play(main)


def test_many_clients_are_served_round_robin() -> None:
    async def main() -> None:
        scene = SchedulerHarness(threads=1)
        clients = [Client() for _ in range(5)]
        tasks = [one for client in clients for one in scene.flood(client, 10, SMALL_S)]
        await asyncio.gather(*tasks)
        rounds = [[client for client, _ in scene.begun[at : at + 5]] for at in range(0, 50, 5)]
        assert all(set(one) == set(clients) for one in rounds[1:])

    play(main)


def test_an_idle_client_accumulates_no_credit() -> None:
    async def main() -> None:
        scene, steady, late = SchedulerHarness(threads=1), Client(), Client()
        flood = scene.flood(steady, 1_000, SMALL_S)
        await asyncio.wait(flood[500:501])
        burst = [scene.submit(late, "burst", SMALL_S) for _ in range(100)]
        done_before = sum(one.done() for one in flood)
        await asyncio.gather(*burst)
        assert sum(one.done() for one in flood) - done_before >= 95
        await asyncio.gather(*flood)

    play(main)


def test_long_reads_leave_one_thread_free_unless_there_is_only_one() -> None:
    async def main(threads: int, at_once: int) -> None:
        scene, client = SchedulerHarness(threads), Client()
        await scene.submit(client, "first", BIG_S)
        flood = scene.flood(client, 10, BIG_S)
        before_s = asyncio.get_running_loop().time()
        await asyncio.gather(*flood)
        took_s = asyncio.get_running_loop().time() - before_s
        assert took_s == pytest.approx(BIG_S * 10 / at_once, abs=BIG_S)

    play(lambda: main(3, 2))
    play(lambda: main(1, 1))


def test_a_read_cancelled_while_waiting_never_starts() -> None:
    async def main() -> None:
        scene, client = SchedulerHarness(threads=1), Client()
        first = scene.submit(client, "first", SMALL_S)
        waiting = [scene.submit(client, "never", SMALL_S) for _ in range(20)]
        await begun(waiting)
        for one in waiting:
            one.cancel()
        await asyncio.wait(waiting)
        assert scene.turns.waiting == 0
        await first
        await scene.submit(client, "last", SMALL_S)
        assert [name for _, name in scene.begun] == ["first", "last"]

    play(main)


def test_a_read_cancelled_while_running_is_interrupted() -> None:
    async def main() -> None:
        scene, client = SchedulerHarness(threads=1), Client()
        running = scene.submit(client, "running", BIG_S)
        await begun([running])
        assert [one.cancelled for one in scene.stops] == [False]
        running.cancel()
        await asyncio.wait([running])
        assert [one.cancelled for one in scene.stops] == [True]
        await scene.submit(client, "next", SMALL_S)
        assert scene.ended_s["next"][0] >= BIG_S, "the thread is busy until its query has ended"

    play(main)


def test_the_longest_queue_loses_reads_when_too_many_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(read_scheduler, "MAX_WAITING_READS", 10)

    async def main() -> None:
        scene, flooder, other = SchedulerHarness(threads=1), Client(), Client()
        flood = scene.flood(flooder, 12, SMALL_S)
        await begun(flood)
        assert [one.done() for one in flood] == [False] * 11 + [True]
        assert isinstance(flood[11].exception(), TooManyRequests)
        fine = [scene.submit(other, "fine", SMALL_S) for _ in range(5)]
        await asyncio.gather(*fine)
        await asyncio.wait(flood)
        refused = [one for one in flood if one.exception() is not None]
        assert len(refused) == 6
        assert scene.turns.waiting == 0

    play(main)


def test_a_client_with_unsent_responses_is_skipped_until_it_catches_up() -> None:
    async def main() -> None:
        scene, slow, other = SchedulerHarness(threads=1), client_context.ClientState(), Client()
        first = scene.submit(slow, "first", SMALL_S)
        held_back = scene.flood(slow, 5, SMALL_S)
        await begun(held_back)
        slow.reads_paused = True
        await first
        await asyncio.gather(*(scene.submit(other, "other", BIG_S) for _ in range(3)))
        assert not any(one.done() for one in held_back)
        held_back[0].cancel()
        await begun(held_back)
        slow.resume_reads()
        await asyncio.gather(*held_back[1:])
        assert scene.turns.waiting == 0
        assert [name for _, name in scene.begun].count("flood") == 4

    play(main)


def test_held_back_reads_count_against_the_limit_and_fail_on_close(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(read_scheduler, "MAX_WAITING_READS", 10)

    async def main() -> None:
        scene, slow, other = SchedulerHarness(threads=1), client_context.ClientState(), Client()
        slow.reads_paused = True
        held_back = scene.flood(slow, 10, SMALL_S)
        await begun(held_back)
        await asyncio.gather(*(scene.submit(other, "other", SMALL_S) for _ in range(5)))
        assert any(one.done() for one in held_back), "who waits for itself made no room"
        await scene.handles.drain(Phase.CLOSED, bool)
        slow.resume_reads()
        await asyncio.wait(held_back)
        assert {type(one.exception()) for one in held_back} == {TooManyRequests, ReadInterrupted}

    play(main)


def test_closing_fails_the_reads_that_have_not_started() -> None:
    async def main() -> None:
        scene, client = SchedulerHarness(threads=1), Client()
        reads = scene.flood(client, 3, SMALL_S)
        await begun(reads)
        await scene.handles.drain(Phase.CLOSED, bool)
        await asyncio.wait(reads)
        assert reads[0].exception() is None
        assert [type(one.exception()) for one in reads[1:]] == [ReadInterrupted] * 2
        late = scene.submit(client, "late", SMALL_S)
        await asyncio.wait([late])
        assert isinstance(late.exception(), ReadInterrupted)

    play(main)


def test_idle_users_are_forgotten_but_waiting_reads_are_not(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(read_scheduler, "MAX_IDLE_USERS", 2)

    async def main() -> None:
        scene = SchedulerHarness()
        CURRENT_TENANT.set(Tenant("busy", "app"))
        flood = scene.flood(Client(), 3, BIG_S)
        for name in ("first", "second", "third"):
            CURRENT_TENANT.set(Tenant(name, "app"))
            await scene.submit(Client(), name, SMALL_S)
        assert set(scene.turns._users) == {"busy", "third"}
        await asyncio.gather(*flood)

    play(main)

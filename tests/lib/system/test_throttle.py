"""Tenants are slowed down only while the event loop is late for requests that have priority."""

from __future__ import annotations

import asyncio
import errno
import socket
import threading
from collections.abc import Iterator
from itertools import count

import pytest

from dqlite_py.lib.http import acceptor
from dqlite_py.lib.http.task_owner import TaskOwner
from dqlite_py.lib.loop import throttle
from dqlite_py.lib.loop.share import LoopShare
from dqlite_py.lib.loop.throttle import TENANT_THROTTLE
from dqlite_py.lib.system import time_slices
from dqlite_py.lib.system.time_slices import TenantRoundRobin, TimeSlicedJob, TimeSliceScheduler
from dqlite_py.server.api.listeners import connection_limits
from tests.kit.simulation.loop import run_virtual

MIN_SHARE = 0.05


@pytest.fixture(autouse=True)
def _unthrottled_afterwards() -> Iterator[None]:
    yield
    TENANT_THROTTLE.share = 1.0


@pytest.mark.parametrize(
    ("is_late", "has_priority_work", "share"), [(True, True, MIN_SHARE), (True, False, 1.0), (False, True, 1.0)]
)
def test_the_share_follows_loop_lag_and_recovers(
    is_late: bool, has_priority_work: bool, share: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        loop, lateness = asyncio.get_running_loop(), count()
        step_s = [2 * throttle.LATE_THRESHOLD_S if is_late else 0.0]
        monkeypatch.setattr(throttle, "monotonic", lambda: loop.time() + next(lateness) * step_s[0])
        requests = count(step=int(has_priority_work))
        regulating = asyncio.ensure_future(TENANT_THROTTLE.monitor_loop_lag(MIN_SHARE, requests.__next__))

        async def work(seconds: int) -> None:
            for _ in range(20 * seconds):
                TENANT_THROTTLE.mark_active_and_check_throttled()
                await asyncio.sleep(0.05)

        await work(1)
        assert TENANT_THROTTLE.share == share
        step_s[0] = 0.0
        await work(3)
        assert TENANT_THROTTLE.share == 1.0
        await asyncio.sleep(2 * throttle.ACTIVE_FOR_S)
        looks = next(lateness)
        await asyncio.sleep(60)
        assert next(lateness) == looks + 1, "an idle server sets no timer"
        regulating.cancel()

    run_virtual(main)


@pytest.mark.parametrize(("share", "paused_s"), [(1.0, 0.0), (0.1, 0.18)])
def test_work_on_the_loop_pauses_in_proportion_to_its_cost(share: float, paused_s: float) -> None:
    async def main() -> None:
        TENANT_THROTTLE.share, turns, now_s = (share, LoopShare(0.001), asyncio.get_running_loop().time)
        began_s = now_s()
        for _ in range(11):
            await turns.admit("tenant", 0.001)
        assert now_s() - began_s == pytest.approx(paused_s, abs=0.001)

    run_virtual(main)


def test_busy_tenants_share_the_throttled_time_and_a_light_one_does_not_wait() -> None:
    TENANT_THROTTLE.share, places, now_s = 0.1, TenantRoundRobin(4), 0.0
    used_s = dict.fromkeys(("a", "b"), 0.0)
    running = [job for name in "a" * 20 + "b" for job in places.add(TimeSlicedJob(name), now_s)]
    for step in range(5000):
        now_s += time_slices.SLICE_S
        finished, running = running, places.assign_slots(now_s)
        for job in finished:
            used_s[job.tenant] += time_slices.SLICE_S
            job.prepaid_pause_s = 0.0
            running += places.add(job, now_s)
        if step % 25 == 24:
            light = TimeSlicedJob("light")
            started = places.add(light, now_s)
            assert light in started
            places.charge(light, 0.0002, now_s)
            running += [job for job in started + places.remove(light, now_s) if job is not light]
    assert used_s["a"] == pytest.approx(used_s["b"], rel=0.1)
    assert sum(used_s.values()) / now_s == pytest.approx(0.1, rel=0.25)


def test_a_cancelled_job_does_not_wait_for_its_slice(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time_slices, "SLOT_LEASE_S", 3600.0)
    monkeypatch.setattr(time_slices, "_MAX_POLL_S", 0.001)
    scheduler, holder, cancelled, later = (
        TimeSliceScheduler(1, 1),
        TimeSlicedJob("a"),
        TimeSlicedJob("a"),
        TimeSlicedJob("a"),
    )
    scheduler.wait_for_slot(holder)
    cancelled.is_cancelled = lambda: True
    waiting = threading.Thread(target=scheduler.wait_for_slot, args=(cancelled,), daemon=True)
    waiting.start()
    waiting.join(30)
    assert not waiting.is_alive()
    scheduler.release(holder)
    scheduler.wait_for_slot(later)
    assert (cancelled.slice_started_s, later.slice_started_s is not None) == (None, True)


@pytest.mark.parametrize("share", [1.0, MIN_SHARE])
def test_every_waiting_connection_is_accepted(share: float) -> None:
    class Greeting(asyncio.Protocol):
        def connection_made(self, transport) -> None:
            transport.write(b"hello")
            transport.close()

    async def greeted(address: tuple[str, int]) -> bytes:
        reader, writer = await asyncio.open_connection(*address)
        try:
            return await reader.read()
        finally:
            writer.close()

    async def main() -> None:
        TENANT_THROTTLE.share, failures = share, []
        listener, clients = (socket.create_server(("127.0.0.1", 0), backlog=256), 3 * acceptor.ACCEPT_BATCH_SIZE)
        accepting = acceptor.Acceptor(listener, Greeting, TaskOwner(failures.append), failures.append)
        greetings = await asyncio.gather(*(greeted(listener.getsockname()) for _ in range(clients)))
        accepting.close()
        assert (greetings, failures) == ([b"hello"] * clients, [])

    asyncio.run(asyncio.wait_for(main(), 60))


def test_a_failed_accept_is_counted_and_retried() -> None:
    counted: list[str] = []

    class OutOfDescriptors(socket.socket):
        def accept(self):
            if not counted:
                raise OSError(errno.EMFILE, "Too many open files")
            return super().accept()

    async def main() -> None:
        accepted = asyncio.Event()

        class Closing(asyncio.Protocol):
            def connection_made(self, transport) -> None:
                transport.close()

            def connection_lost(self, error) -> None:
                accepted.set()

        listener = OutOfDescriptors(fileno=socket.create_server(("127.0.0.1", 0)).detach())
        accepting = acceptor.Acceptor(listener, Closing, TaskOwner(counted.append), counted.append)
        with socket.socket() as client:
            client.connect(listener.getsockname())
            await accepted.wait()
        accepting.close()

    asyncio.run(asyncio.wait_for(main(), 60))
    assert counted == ["accept_failed"]


def test_little_memory_allows_fewer_connections() -> None:
    assert connection_limits(1 << 20, 2 << 30).max_connections == 10_000
    small = connection_limits(1 << 20, 512 * 10**6)
    assert (small.max_connections, small.max_connections_per_address) == (3125, 1562)

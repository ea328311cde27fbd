"""The mechanisms that divide quotas, reader threads and the event loop among tenants."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from functools import partial

import pytest

from dqlite_py.errors import TooManyRequests
from dqlite_py.lib.loop.share import LoopShare
from dqlite_py.lib.loop.tenants import FairQuota, Tenant, charged_to
from dqlite_py.replica.storage import read_scheduler
from tests.kit.simulation.loop import run_virtual
from tests.replica.scheduler_harness import Client, SchedulerHarness

SEEDS = [*range(10), *(pytest.param(n, marks=pytest.mark.long) for n in range(10, 300))]
TENANTS = [Tenant(user, database) for user in ("", "ann", "bob") for database in "xyz"]
Held = list[tuple[Tenant, int]]


def model_admits(capacity: int, held: Held, tenant: Tenant) -> bool:
    free = capacity - sum(amount for _, amount in held)
    own = sum(amount for one, amount in held if one == tenant)
    of_user = sum(amount for one, amount in held if one.user == tenant.user)
    return own < free and (not tenant.user or of_user < 2 * free)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_quota_admits_as_the_model_does_and_strands_no_waiter(seed: int) -> None:
    async def scene() -> None:
        rng = random.Random(seed)
        capacity = rng.choice((4, 100, 1000))
        quota, largest = FairQuota(capacity), max(1, capacity // 10)
        held: Held = []
        waiting: dict[asyncio.Task[None], tuple[Tenant, int]] = {}
        for _ in range(400):
            tenant, amount, action = rng.choice(TENANTS), rng.randint(1, largest), rng.random()
            if action < 0.35:
                expected = model_admits(capacity, held, tenant)
                assert quota.try_acquire(tenant, amount) == expected
                held += [(tenant, amount)] * expected
            elif action < 0.55:
                waiting[asyncio.create_task(quota.acquire(tenant, amount))] = tenant, amount
            elif held:
                quota.release(*held.pop(rng.randrange(len(held))))
            if waiting and rng.random() < 0.1:  # perhaps just after it was granted
                rng.choice(list(waiting)).cancel()
            await asyncio.sleep(1)
            for task in [one for one in waiting if one.done()]:
                taken = waiting.pop(task)
                held += [] if task.cancelled() else [taken]
            assert quota.free_capacity == capacity - sum(amount for _, amount in held) > -largest
            assert not any(model_admits(capacity, held, one) for one, _ in waiting.values())

    run_virtual(scene)


def test_one_user_leaves_a_third_of_a_quota_whatever_the_number_of_databases() -> None:
    quota = FairQuota(300)
    for number in range(1000):
        quota.try_acquire(Tenant("ann", str(number)))
    assert quota.free_capacity == 100
    assert quota.try_acquire(Tenant("bob", "0"))


@pytest.mark.parametrize("seed", SEEDS)
def test_users_get_equal_time_on_a_reader_whatever_their_connections(seed: int) -> None:
    async def scene() -> None:
        rng, one = random.Random(seed), SchedulerHarness(threads=1)
        costs_s = {user: rng.choice((0.01, 0.03, 0.1)) for user in ("ann", "bob", "cy")}
        for user, cost_s in costs_s.items():
            clients = [Client() for _ in range(rng.choice((1, 3, 50)))]
            with charged_to(Tenant(user, "app")):
                for _ in range(round(2 / cost_s)):
                    one.submit(rng.choice(clients), user, cost_s)
        await asyncio.sleep(3)
        for user, cost_s in costs_s.items():  # an ideal scheduler gives each one second
            assert len(one.ended_s[user]) * cost_s == pytest.approx(1.0, abs=0.2)

    run_virtual(scene)


def test_a_user_with_many_connections_leaves_a_reader_thread_free() -> None:
    async def scene() -> None:
        one, clients = SchedulerHarness(threads=3), [Client() for _ in range(20)]
        with charged_to(Tenant("ann", "app")):
            for client in clients:
                one.submit(client, "endless", 1000.0)
        await asyncio.sleep(1)
        with charged_to(Tenant("bob", "app")):
            await one.submit(Client(), "short", 0.001)
        assert "endless" not in one.ended_s

    run_virtual(scene)


def test_a_full_read_queue_refuses_the_user_with_the_most(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(read_scheduler, "MAX_WAITING_READS", 10)

    async def scene() -> None:
        one, clients = SchedulerHarness(threads=1), [Client() for _ in range(11)]
        with charged_to(Tenant("ann", "app")):
            flood = [one.submit(client, "flood", 1.0) for client in clients]
        with charged_to(Tenant("bob", "app")):
            await one.submit(Client(), "short", 0.001)
        results = await asyncio.gather(*flood, return_exceptions=True)
        assert sum(isinstance(result, TooManyRequests) for result in results) == 1

    run_virtual(scene)


def test_deferred_work_is_bounded_in_each_iteration_and_tenants_alternate() -> None:
    async def scene() -> None:
        share, done = LoopShare(budget_s=4.0), list[str]()

        def work(tenant: str) -> float:
            done.append(tenant)
            return 1.0

        for tenant in "a" * 100 + "b" * 10:
            share.defer(tenant, partial(work, tenant))
        for _ in range(30):
            before = len(done)
            await asyncio.sleep(0)
            assert len(done) - before <= 4
        assert Counter(done[:20]) == {"a": 10, "b": 10}
        assert len(done) == 110
        assert not share.is_exhausted

    run_virtual(scene)

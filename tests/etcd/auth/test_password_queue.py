"""Floods of logins delay other users by a few checks, and take bounded resources."""

from __future__ import annotations

import asyncio
import os
import random
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest

from dqlite_py.errors import TooManyRequests
from dqlite_py.etcd.auth import passwords, tables
from dqlite_py.etcd.auth.fair_queue import FairQueue
from dqlite_py.etcd.auth.passwords import MIN_BCRYPT_COST, PasswordHasher
from tests.kit.fakes.single_auth import SingleAuth
from tests.kit.requirements import requires, unavailable
from tests.kit.simulation.loop import run_virtual

CHECK_S = 0.1
HERE, ELSEWHERE = "10.0.0.1", "10.0.0.2"
FLOODERS = 100
# From a flooder's number and a random number: its address, user, stored hash and password.
FLOODS: dict[str, Callable[[int, float], tuple[str, str, bytes | None, str]]] = {
    "another user": lambda _, r: (HERE, "app", b"right", f"{r}"),
    "many users": lambda n, r: (HERE, f"user{n}", b"right", f"{r}"),
    "unknown users": lambda _, r: (HERE, f"{r}", None, "x"),
    "root elsewhere": lambda _, r: (ELSEWHERE, "root", b"right", f"{r}"),
    "root from one IPv6 network": lambda _, r: (f"fd00::{int(r * 9999)}", "root", b"right", f"{r}"),
    "root with an outdated password": lambda *_: (HERE, "root", b"right", "outdated"),
    "successful logins": lambda *_: (HERE, "app", b"right", "right"),
}


@pytest.mark.parametrize("max_waiting", [passwords.MAX_QUEUED_CHECKS, FLOODERS // 2])
@pytest.mark.parametrize("flood", FLOODS)
def test_root_logs_in_within_a_few_checks_during_a_flood(
    monkeypatch: pytest.MonkeyPatch, flood: str, max_waiting: int
) -> None:
    monkeypatch.setattr(passwords, "MAX_QUEUED_CHECKS", max_waiting)
    monkeypatch.setattr(passwords, "_matches", lambda stored, plain: stored == plain)
    monkeypatch.setattr(PasswordHasher, "_hash", lambda *_: b"")
    rng, checker = random.Random(1), PasswordHasher()

    async def flooder(number: int) -> None:
        while True:
            client, user, stored, password = FLOODS[flood](number, rng.random())
            with suppress(TooManyRequests):
                await checker.check_password(stored, password, client=client, user=user)
            await asyncio.sleep(2.0)

    async def main() -> None:
        loop: Any = asyncio.get_running_loop()
        loop.run_in_executor = lambda _, work: loop.create_task(asyncio.sleep(CHECK_S, work()))
        flooders = [loop.create_task(flooder(number)) for number in range(FLOODERS)]
        await asyncio.sleep(2 * FLOODERS * CHECK_S)
        for _ in range(10):
            async with asyncio.timeout(8 * CHECK_S):
                assert await checker.check_password(b"right", "right", client=HERE, user="root")
            await asyncio.sleep(rng.random())
        assert not any(task.done() for task in flooders)

    run_virtual(main)


@pytest.mark.parametrize("seed", range(5))
def test_slots_and_waiters_stay_bounded_under_cancellation(seed: int) -> None:
    rng, queue = random.Random(seed), FairQueue(2, 20)
    holders: set[int] = set()

    async def client(number: int) -> None:
        path = rng.randrange(3), rng.randrange(5)
        with suppress(TooManyRequests):
            await queue.acquire(path)
            holders.add(number)
            try:
                assert len(holders) <= 2
                await asyncio.sleep(rng.choice([0, 1, 3]))
            finally:
                holders.remove(number)
                queue.release()
            queue.penalize(path[: rng.randrange(3)])

    async def main() -> None:
        tasks = []
        for number in range(500):
            tasks.append(asyncio.ensure_future(client(number)))
            if rng.random() < 0.3:
                rng.choice(tasks[-10:]).cancel()
            await asyncio.sleep(rng.choice([0, 0, 0, 1]))
            assert sum(not task.done() for task in tasks) <= 2 + 20 + 10  # some are just ending
        results = await asyncio.gather(*tasks, return_exceptions=True)
        assert not [result for result in results if isinstance(result, Exception)]
        assert queue.is_idle

    run_virtual(main)


def test_checks_run_on_their_own_threads_at_a_lower_priority() -> None:
    if sys.platform != "linux":
        requires(unavailable("linux", "only Linux has a nice value per thread"))
    seen = []

    def check() -> bool:
        seen.append((threading.current_thread().name, os.nice(0)))
        return True

    own = os.nice(0)
    assert asyncio.run(PasswordHasher(MIN_BCRYPT_COST).run_credential_check(check, HERE))
    assert seen == [("passwords_0", min(19, own + passwords.THREAD_NICENESS))]
    assert os.nice(0) == own


def test_many_logins_of_one_user_evict_only_its_own_tokens(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tables, "MAX_TOKENS_PER_USER", 5)
    etcd = SingleAuth()
    etcd.populate()
    root = etcd.log_in("root", "secret")
    for _ in range(30):
        assert etcd.caller_of(etcd.log_in("alice", "wonder")).name == "alice"
    assert len(etcd.run(etcd.replica.read_committed(tables.token_hashes))) == 5 + 1
    assert etcd.caller_of(root).name == "root"

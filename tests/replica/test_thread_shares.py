"""Clients whose statements occupy all the threads that they can get do not stop a member."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable
from contextlib import closing
from pathlib import Path

import pytest

from dqlite_py.lib.system import threads
from dqlite_py.replica.replica import Replica
from tests.kit.single_member import TIMEOUT_S, SingleMember

pytestmark = pytest.mark.process

TASK_LIMIT = 16
BLOCKED = [f"blocked{number}" for number in range(TASK_LIMIT // 2 + 1)]


def play(directory: Path, scene: Callable[[Replica, threading.Event], Awaitable[None]]) -> None:
    """Run a scene on the event loop of a real member. The event is set afterwards."""
    release = threading.Event()

    async def bounded(replica: Replica) -> None:
        try:
            async with asyncio.timeout(TIMEOUT_S / 2):
                await scene(replica, release)
        finally:
            release.set()

    with SingleMember(directory) as member:
        for name in (*BLOCKED, "other"):
            with closing(member.node.connect(name, create=True, autocommit=True)) as connection:
                connection.execute("CREATE TABLE t(a)")
        thread = member.node._running()
        thread.submit(bounded(thread.server_future.result().replica)).result()


@pytest.fixture(autouse=True)
def _low_task_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(threads, "task_limit", lambda: TASK_LIMIT)


def test_blocked_reads_delay_no_write_and_no_closing_of_a_database(tmp_path: Path) -> None:
    """The applier needs the same thread as a write. It also waits for the closing, in a repair or a snapshot."""

    async def scene(replica: Replica, release: threading.Event) -> None:
        databases = replica.databases
        blocked = asyncio.gather(*(databases.read(name, lambda _: release.wait()) for name in BLOCKED))
        waiting = asyncio.gather(databases.read("other", bool), return_exceptions=True)
        await asyncio.sleep(0)
        transaction = await databases.begin_transaction("other", TIMEOUT_S)
        assert await transaction.run(lambda _: "served") == "served"
        transaction.roll_back()
        assert not waiting.done()
        await databases.drop("other")
        await waiting
        assert not blocked.done()
        release.set()
        await blocked

    play(tmp_path, scene)


@pytest.mark.parametrize("has_pages_to_write", [True, False])
def test_blocked_writes_delay_no_checkpoint(tmp_path: Path, has_pages_to_write: bool) -> None:
    """Without pages to write, a checkpoint closes the connections of an idle database, on its writer thread."""

    async def scene(replica: Replica, release: threading.Event) -> None:
        if not has_pages_to_write:
            await replica.checkpoint()
        transactions = [await replica.databases.begin_transaction(name, TIMEOUT_S) for name in BLOCKED]
        blocked = asyncio.gather(*(one.run(lambda _: release.wait()) for one in transactions))
        await asyncio.sleep(0)
        for _ in range(3):
            await replica.checkpoint()
        assert not blocked.done()
        release.set()
        await blocked
        for transaction in transactions:
            transaction.roll_back()

    play(tmp_path, scene)

"""Results that arrive after their request has ended, and several failures at once."""

from __future__ import annotations

import asyncio

import pytest

from dqlite_py.errors import DiskFailed, InvariantBroken, NotLeader
from dqlite_py.lib.loop.promise import Promise
from dqlite_py.replica.core.owned_tasks import OwnedTasks
from dqlite_py.replica.write.write_queue import fail_promise, resolve_promise
from tests.kit.simulation.loop import run_virtual


def test_a_promise_is_resolved_only_once() -> None:
    async def main() -> None:
        answer: Promise[object] = Promise()
        resolve_promise(answer, 1)
        resolve_promise(answer, 2)
        fail_promise(answer, NotLeader())
        assert await answer == 1
        given_up: Promise[object] = Promise()
        given_up.cancel()
        resolve_promise(given_up, 1)
        fail_promise(given_up, NotLeader())
        assert given_up.cancelled()

    run_virtual(main, limit_s=10)


def test_only_the_first_failure_is_recorded() -> None:
    async def main() -> None:
        tasks = OwnedTasks()
        tasks.fail(InvariantBroken(detail="first"))
        tasks.fail(InvariantBroken(detail="second"))
        async with asyncio.TaskGroup() as group:
            tasks.bind_task_group(group)
            with pytest.raises(InvariantBroken, match="first"):
                await tasks.wait_for_failure()
            tasks.fail(InvariantBroken(detail="third"))

    run_virtual(main, limit_s=10)


def test_a_disk_failure_during_a_request_stops_the_replica() -> None:
    async def main() -> None:
        tasks = OwnedTasks()
        async with asyncio.TaskGroup() as group:
            tasks.bind_task_group(group)
            with pytest.raises(DiskFailed), tasks.stop_on_fatal():
                raise DiskFailed(path="/d", detail="gone")
            with pytest.raises(DiskFailed):
                await tasks.wait_for_failure()
            with pytest.raises(NotLeader), tasks.stop_on_fatal():
                raise NotLeader

    run_virtual(main, limit_s=10)

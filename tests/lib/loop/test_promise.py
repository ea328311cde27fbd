"""``Promise``: resolution, ``then`` steps, retries and cancellation."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from dqlite_py.lib.loop.promise import Promise


def test_the_callback_is_synchronous_and_steps_run_when_the_result_is_read() -> None:
    order: list[str] = []
    answer: Promise[int] = Promise()
    done = answer.then(lambda value: order.append("first") or value + 1)
    done = done.then(lambda value: order.append("second") or value * 10)
    answer.add_done_callback(lambda one: order.append("callback"))
    answer.set_result(1)
    order.append("given")
    assert done.result() == 20
    assert done.result() == 20
    assert order == ["callback", "given", "first", "second"]


def test_the_callback_of_a_resolved_promise_is_called_at_once() -> None:
    answer: Promise[int] = Promise()
    answer.set_result(1)
    completed: list[Any] = []
    answer.add_done_callback(completed.append)
    assert completed == [answer]


def test_a_steps_exception_is_raised_on_every_read() -> None:
    runs: list[int] = []

    def step(value: int) -> int:
        runs.append(value)
        raise ValueError("no")

    answer: Promise[int] = Promise()
    answer.then(step)
    answer.set_result(1)
    for _ in range(2):
        with pytest.raises(ValueError, match="no"):
            answer.result()
    assert runs == [1]


@pytest.mark.parametrize("given_before", [True, False])
def test_a_promise_can_be_awaited(given_before: bool) -> None:
    async def main() -> int:
        answer: Promise[int] = Promise()
        if given_before:
            answer.set_result(1)
        else:
            asyncio.get_running_loop().call_soon(answer.set_result, 1)
        return await answer.then(lambda value: value + 1)

    assert asyncio.run(main()) == 2


def test_awaiting_retries_after_the_named_errors() -> None:
    async def again() -> int:
        await asyncio.sleep(0)
        return 5

    async def main(error: Exception) -> tuple[bool, int]:
        answer: Promise[int] = Promise()
        answer.retry_on((KeyError,), again)
        answer.set_exception(error)
        return answer.needs_retry, await answer.then(lambda value: value + 1)

    assert asyncio.run(main(KeyError())) == (True, 6)
    with pytest.raises(ValueError, match="other"):
        asyncio.run(main(ValueError("other")))


def test_cancelling_the_waiter_cancels_the_promise() -> None:
    async def main() -> Promise[int]:
        answer: Promise[int] = Promise()

        async def wait() -> None:
            await answer

        async with asyncio.TaskGroup() as group:
            task = group.create_task(wait())
            await asyncio.sleep(0)
            task.cancel()
        return answer

    answer = asyncio.run(main())
    assert answer.done()
    assert answer.cancelled()


def test_cancel_notifies_once_and_does_not_change_a_resolved_promise() -> None:
    completed: list[Any] = []
    answer: Promise[int] = Promise()
    answer.add_done_callback(completed.append)
    assert answer.cancel()
    assert not answer.cancel()
    assert len(completed) == 1
    with pytest.raises(asyncio.CancelledError):
        answer.result()
    other: Promise[int] = Promise()
    other.set_result(3)
    assert not other.cancel()
    assert (other.result(), other.cancelled(), other.exception()) == (3, False, None)

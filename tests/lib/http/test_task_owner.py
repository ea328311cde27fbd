"""``TaskOwner`` delivers every resolved promise, even if other callbacks fail."""

from __future__ import annotations

import asyncio
from typing import Any

from dqlite_py.lib.http.task_owner import TaskOwner
from dqlite_py.lib.loop.promise import Promise


def test_a_producer_can_flush_callbacks_except_during_a_delivery() -> None:
    events: list[str] = []

    async def main() -> None:
        owner = TaskOwner(lambda error: events.append(repr(error)))
        first: Promise[str] = Promise()
        second: Promise[str] = Promise()

        def give(answer: Promise[str], value: str) -> None:
            answer.set_result(value)
            assert answer.flush_callbacks is not None
            answer.flush_callbacks()

        def on_first_done(answer: Promise[Any]) -> None:
            give(second, "second")
            events.append(answer.result())

        owner.watch_promise(first, on_first_done)
        owner.watch_promise(second, lambda answer: events.append(answer.result()))
        give(first, "first")
        assert events == ["first"]
        await owner.wait_until_idle()

    asyncio.run(main())
    assert events == ["first", "second"]


def test_a_failing_connection_does_not_block_the_responses_of_others() -> None:
    failures: list[BaseException] = []
    flushed: list[str] = []

    def break_down() -> None:
        raise OSError("the peer has gone")

    async def main() -> None:
        owner = TaskOwner(failures.append)

        def on_done(_answer: Promise[Any]) -> None:
            owner.call_after_delivery(break_down)
            owner.call_after_delivery(lambda: flushed.append("the other"))

        answer: Promise[int] = Promise()
        owner.watch_promise(answer, on_done)
        answer.set_result(1)
        await owner.wait_until_idle()

    asyncio.run(main())
    assert flushed == ["the other"]
    assert [str(error) for error in failures] == ["the peer has gone"]

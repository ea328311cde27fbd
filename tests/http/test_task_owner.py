"""``TaskOwner`` delivers every resolved promise, even if other callbacks fail."""

from __future__ import annotations

import asyncio
from typing import Any

from dqlite_py.http.owner import TaskOwner
from dqlite_py.loop.answers import Answer


def test_a_producer_can_flush_callbacks_except_during_a_delivery() -> None:
    told: list[str] = []

    async def main() -> None:
        owner = TaskOwner(lambda error: told.append(repr(error)))
        first: Answer[str] = Answer()
        second: Answer[str] = Answer()

        def give(answer: Answer[str], value: str) -> None:
            answer.set_result(value)
            assert answer.deliver is not None
            answer.deliver()

        def first_told(answer: Answer[Any]) -> None:
            give(second, "second")
            told.append(answer.result())

        owner.wait_for(first, first_told)
        owner.wait_for(second, lambda answer: told.append(answer.result()))
        give(first, "first")
        assert told == ["first"]
        await owner.ended()

    asyncio.run(main())
    assert told == ["first", "second"]


def test_a_failing_connection_does_not_block_the_responses_of_others() -> None:
    failures: list[BaseException] = []
    flushed: list[str] = []

    def break_down() -> None:
        raise OSError("the peer has gone")

    async def main() -> None:
        owner = TaskOwner(failures.append)

        def told(_answer: Answer[Any]) -> None:
            owner.soon(break_down)
            owner.soon(lambda: flushed.append("the other"))

        answer: Answer[int] = Answer()
        owner.wait_for(answer, told)
        answer.set_result(1)
        await owner.ended()

    asyncio.run(main())
    assert flushed == ["the other"]
    assert [str(error) for error in failures] == ["the peer has gone"]

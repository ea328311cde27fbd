"""LangGraph, with the checkpoints of its graphs in the database."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any, TypedDict

import pytest

from tests.kit.requirements import require_module

# ruff: noqa: E402
require_module("langgraph.checkpoint.sqlite")

import aiosqlite
from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.checkpoint.sqlite.aio import AsyncSqliteSaver
from langgraph.graph import START, StateGraph
from langgraph.store.sqlite import SqliteStore

import dqlite_py

pytestmark = [pytest.mark.process, pytest.mark.long]


class Total(TypedDict):
    total: int
    add: int


def graph(saver: Any) -> Any:
    made = StateGraph(Total)
    made.add_node("sum", lambda state: {"total": state.get("total", 0) + state["add"]})
    made.add_edge(START, "sum")
    return made.compile(checkpointer=saver)


def test_a_graph_resumes_from_its_checkpoint(url: str, steps: Callable[[], Iterator[int]]) -> None:
    thread: Any = {"configurable": {"thread_id": "one"}}
    with dqlite_py.connect(url) as connection:
        summing = graph(SqliteSaver(connection))
        for number in steps():
            assert summing.invoke({"add": number}, thread)["total"] == sum(range(number + 1))
        assert len(list(summing.get_state_history(thread))) == 3 * (number + 1)

    async def another_program() -> int:
        async with aiosqlite.Connection(lambda: dqlite_py.connect(url), 64) as connection:
            found = await graph(AsyncSqliteSaver(connection)).ainvoke({"add": 1000}, thread)
            return int(found["total"])

    assert asyncio.run(another_program()) == sum(range(number + 1)) + 1000


def test_the_store_finds_items_by_prefix_and_filter(url: str) -> None:
    with closing(dqlite_py.connect(url, isolation_level=None)) as connection:
        store = SqliteStore(connection)
        store.setup()
        for name, colour in (("lamp", "red"), ("chair", "blue")):
            store.put(("shop", name), "item", {"colour": colour})
        assert [item.namespace for item in store.search(("shop",), filter={"colour": "red"})] == [("shop", "lamp")]
        assert store.list_namespaces(suffix=("chair",)) == [("shop", "chair")]

"""Counts the queries that run inline on the event loop."""

from __future__ import annotations

from typing import Any

import pytest

from dqlite_py.pb import sql_pb2 as pb
from tests.kit.simulation.sql_cluster import NAME, SqlReplica, statement

ALL = "SELECT a FROM t"


async def read(member: Any, sql: str = ALL, **fields: Any) -> pb.QueryResponse:
    assert isinstance(member, SqlReplica)
    fields = {"database": NAME, "packs_rows": True, "statement": statement(sql), **fields}
    return await member.sql.query_unary(pb.QueryRequest(**fields), None)


class InlineQueryCounter:
    """Counts the queries that a member has tried inline, and those that completed there."""

    def __init__(self, member: Any, monkeypatch: pytest.MonkeyPatch) -> None:
        self.batches = self.attempted = self.completed = 0
        databases = member.replica.databases
        read_now = databases.read_inline

        def counting(*arguments: Any) -> Any:
            found = read_now(*arguments)
            results = [None] if found is None else found[0]
            self.batches += 1
            self.attempted += len(results)
            self.completed += len(results) - results.count(None)
            return found

        monkeypatch.setattr(databases, "read_inline", counting)

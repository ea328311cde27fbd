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
        self.attempted = self.completed = 0
        databases = member.replica.databases
        read_now = databases.read_inline

        def counting(*arguments: Any) -> Any:
            self.attempted += 1
            found = read_now(*arguments)
            self.completed += found is not None and found[0] is not None
            return found

        monkeypatch.setattr(databases, "read_inline", counting)

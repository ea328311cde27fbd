"""Simulated clusters whose members serve SQL, and shortcuts for making requests to them."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Coroutine
from dataclasses import replace
from typing import Any

from dqlite_py.etcd.auth.state import Caller
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.assembly import ReplicaSettings
from dqlite_py.sql.engine.statements import Parameters
from dqlite_py.sql.service.keyspace import KeyspaceTables
from dqlite_py.sql.service.machine import SqlMachine
from dqlite_py.sql.service.service import SqlService
from dqlite_py.sql.session.values import encode_parameters_into
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.switch_points import sleep

NAME = "app"


class SqlReplica(SimReplica):
    """A simulated member that also runs the SQL service."""

    sql: SqlService

    def settings(self) -> ReplicaSettings:
        return replace(super().settings(), machine_for=lambda record: SqlMachine(record.quota_bytes))

    def services(self) -> list[Coroutine[Any, Any, None]]:
        self.serve_sql()
        return super().services()

    def serve_sql(self) -> None:
        self.sql = SqlService(
            self.replica,
            self.machine.auth,
            self.clock(asyncio.get_running_loop()).now_s,
            new_id=random.Random(f"{self.cluster.seed}/{self.name}/{self.lives}/ids").randbytes,
            request_timeout_s=self.cluster.limits.request_timeout_s,
            keyspace=KeyspaceTables(self.replica, self.machine),
            pause=sleep,
        )


class SqlCluster(SimCluster):
    """A simulated cluster whose members serve SQL."""

    def make_member(self, number: int) -> SqlReplica:
        return SqlReplica(self, number)


def statement(sql: str, *runs: Parameters) -> pb.Statement:
    """Return a statement with one set of parameters for each execution."""
    found = pb.Statement(sql=sql)
    for run in runs:
        encode_parameters_into(found.parameters.add(), run)
    return found


async def execute(member: SimReplica, *statements: str | pb.Statement, **fields: Any) -> Any:
    """Run statements through ``member``; see ``SqlService.execute``."""
    assert isinstance(member, SqlReplica)
    parsed = [statement(one) if isinstance(one, str) else one for one in statements]
    request = pb.ExecuteRequest(database=NAME, statements=parsed, **fields)
    return await member.sql.execute(request, None)


class SimTransaction:
    """An interactive transaction through one member."""

    def __init__(self, member: SimReplica) -> None:
        assert isinstance(member, SqlReplica)
        self._conversation = member.sql.create_transaction_proxy()

    @property
    def open(self) -> bool:
        return self._conversation.is_open

    async def begin(self, **fields: Any) -> pb.TransactResponse:
        begin = pb.TransactRequest.Begin(**{"database": NAME, **fields})
        return await self._conversation.begin(pb.TransactRequest(begin=begin), None)

    async def execute(self, sql: str, *runs: Parameters) -> pb.TransactResponse:
        return await self.send(execute=statement(sql, *runs))

    async def commit(self) -> pb.TransactResponse:
        return await self.send(commit=pb.TransactRequest.Commit())

    async def send(self, **request: Any) -> pb.TransactResponse:
        return await self._conversation.forward(pb.TransactRequest(**request), None)

    async def give_up(self) -> None:
        await self._conversation.abort()


async def query(member: SimReplica, sql: str, **fields: Any) -> tuple[list[Any], int]:
    """Return the rows of a query on ``member``, and the version that it saw."""
    assert isinstance(member, SqlReplica)
    request = pb.QueryRequest(database=NAME, statement=statement(sql), **fields)
    rows, head = await run_query_request(member, request)
    assert not head.HasField("error"), head.error
    return rows, head.version


async def run_query_request(
    member: SqlReplica, request: pb.QueryRequest, caller: Caller | None = None
) -> tuple[list[Any], pb.QueryResponse]:
    """Return the rows of a query and the first chunk of its response."""
    found = await member.sql.query(request, caller)
    try:
        chunks = [chunk async for chunk in found.responses()]
    finally:
        found.close()
    return [plain(row) for chunk in chunks for row in chunk.rows], chunks[0]


def plain(row: pb.Row) -> Any:
    """Return a row as a tuple, or its value if it has only one column."""
    found = tuple(
        None if value.WhichOneof("kind") is None else getattr(value, value.WhichOneof("kind")) for value in row.values
    )
    return found if len(found) > 1 else found[0]

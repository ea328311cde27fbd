"""Begins and uses read transactions on simulated members."""

from __future__ import annotations

from contextlib import closing
from typing import Any

from dqlite_py import errors
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.sql.service.read_transactions import ReadTransaction
from tests.kit.simulation.sql_cluster import NAME, plain, statement
from tests.sql.service.stream_scenes import collect_responses

COUNT = "SELECT count(*) FROM t"
UNAVAILABLE = (errors.OutcomeUnknown, errors.NoLeader, errors.NotLeader, errors.LeaderChanged)


def begin(member: Any) -> closing[ReadTransaction]:
    return closing(member.sql.create_read_transaction())


async def read(transaction: ReadTransaction, sql: str = COUNT, **fields: Any) -> tuple[list[Any], int]:
    request = pb.QueryRequest(**{"database": NAME, "statement": statement(sql), **fields})
    responses = await collect_responses(await transaction.query(request, None))
    assert not responses[-1].HasField("error"), responses[-1].error
    return [plain(row) for message in responses for row in message.rows], responses[0].version

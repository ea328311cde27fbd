"""The results of an HTTP request whose leader is lost while it runs."""

from __future__ import annotations

import asyncio
from typing import Any

from dqlite_py.errors import LeaderChanged
from dqlite_py.lib.http.grpc.service import GrpcError
from dqlite_py.lib.loop.executor import BoundedExecutor
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.server.api.error_codes import Code
from dqlite_py.server.api.sql_http.error_messages import NOT_RUN_PREFIX, OUTCOME_UNKNOWN_PREFIX
from dqlite_py.server.api.sql_http.options import UrlOptions
from dqlite_py.server.api.sql_http.response import BufferedResponse, ResultsWriter
from dqlite_py.server.api.sql_http.statements import HttpStatementRunner
from tests.kit.clients.web_client import RecordedResponse


def test_each_statement_has_a_result_when_the_outcome_is_unknown() -> None:
    batch_sizes: list[int] = []

    async def run(_path: str, request: pb.ExecuteRequest) -> Any:
        batch_sizes.append(len(request.statements))
        if len(batch_sizes) == 1:
            return pb.ExecuteResponse(results=[pb.Result(rows_affected=1)] * len(request.statements))
        raise GrpcError(Code.UNAVAILABLE, "the leader changed") from LeaderChanged()

    async def answer() -> Any:
        recorded, options = RecordedResponse(), UrlOptions.parse("")
        results = ResultsWriter(BufferedResponse(recorded), options)
        statements = [pb.Statement(sql=f"DELETE FROM t{number}") for number in range(4)]
        statements[2:2] = [pb.Statement(sql="PRAGMA user_version=1")]
        try:
            await HttpStatementRunner(run, options, results, BoundedExecutor(1)).write_each(statements)
        except GrpcError as refused:
            await results.end_with_grpc_error(refused, len(statements))
        return recorded.json()["results"]

    first, second, *others = asyncio.run(answer())
    assert batch_sizes == [2, 1]
    assert first == second == {"rows_affected": 1}
    prefixes = [one["error"].partition(": ")[0] for one in others]
    assert prefixes == [OUTCOME_UNKNOWN_PREFIX, NOT_RUN_PREFIX, NOT_RUN_PREFIX]

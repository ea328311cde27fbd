"""The results of an HTTP request whose leader is lost while it runs."""

from __future__ import annotations

import asyncio
from typing import Any

from dqlite_py.api.error_codes import Code
from dqlite_py.api.sql_http.options import UrlOptions
from dqlite_py.api.sql_http.response import (
    NOT_RUN_MESSAGE,
    OUTCOME_UNKNOWN_MESSAGE,
    BufferedResponse,
    ResultsWriter,
)
from dqlite_py.api.sql_http.statements import HttpStatementRunner
from dqlite_py.errors import LeaderChanged
from dqlite_py.http.grpc.service import GrpcError
from dqlite_py.loop.executor import BoundedExecutor
from dqlite_py.pb import sql_pb2 as pb
from tests.kit.web_client import RecordedAnswer


def test_each_statement_has_a_result_when_the_outcome_is_unknown() -> None:
    asked: list[int] = []

    async def run(_path: str, request: pb.ExecuteRequest) -> Any:
        asked.append(len(request.statements))
        if len(asked) == 1:
            return pb.ExecuteResponse(
                results=[pb.Result(rows_affected=1)] * len(request.statements)
            )
        raise GrpcError(Code.UNAVAILABLE, "the leader changed") from LeaderChanged()

    async def answer() -> Any:
        recorded, options = RecordedAnswer(), UrlOptions.parse("")
        results = ResultsWriter(BufferedResponse(recorded), options)
        said = [pb.Statement(sql=f"DELETE FROM t{number}") for number in range(4)]
        said[2:2] = [pb.Statement(sql="PRAGMA user_version=1")]
        try:
            await HttpStatementRunner(run, options, results, BoundedExecutor(1)).write_each(said)
        except GrpcError as refused:
            await results.end_with_refusal(refused, len(said))
        return recorded.json()["results"]

    first, second, *others = asyncio.run(answer())
    assert asked == [2, 1]
    assert first == second == {"rows_affected": 1}
    told = [one["error"].partition(": ")[0] for one in others]
    assert told == [OUTCOME_UNKNOWN_MESSAGE, NOT_RUN_MESSAGE, NOT_RUN_MESSAGE]

"""Large texts and blobs in the results of SQL over HTTP, on virtual time."""

from __future__ import annotations

import asyncio
import base64
import json
from pathlib import Path
from typing import Any

import pytest

from dqlite_py.lib.http.web import BodyReadError
from dqlite_py.sql.service import admission
from tests.kit.clients.web_client import RecordedResponse, call_handler, request
from tests.server.api.hrana.simulated import run_hrana_scenario
from tests.server.api.sql_http.handlers import sql_handler

SIZE_BYTES = 400_000
VALUES = f"CAST(zeroblob({SIZE_BYTES}) AS TEXT), zeroblob({SIZE_BYTES})"
SELECT, INSERT = f"SELECT {VALUES}", f"INSERT INTO t VALUES (1) RETURNING {VALUES}"


@pytest.fixture(autouse=True)
def _no_backpressure_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    """A reader thread would pause in real time."""
    monkeypatch.setattr("dqlite_py.sql.service.result_stream.MAX_TOTAL_PAUSE_S", 0)


@pytest.mark.parametrize("option", ["", "&blob_array&pretty"])
def test_large_values_are_sent_in_parts_by_every_endpoint(tmp_path: Path, option: str) -> None:
    blob = [0] * SIZE_BYTES if option else base64.b64encode(bytes(SIZE_BYTES)).decode()
    requests = [
        ("/db/query?", [SELECT]),
        ("/db/query?transaction&", ["SELECT 1", SELECT]),
        ("/db/execute?", [INSERT]),
        ("/db/execute?", ["BEGIN", INSERT, "COMMIT"]),
        ("/db/request?", ["DELETE FROM t", SELECT]),
    ]

    async def scene(cluster: Any) -> None:
        handler = sql_handler(cluster.leader, tmp_path)
        await call_handler(handler, request("/db/execute?database=app", b"CREATE TABLE t (a)"))
        for path, statements in requests:
            body = json.dumps(statements).encode()
            response = await call_handler(handler, request(f"{path}database=app{option}", body))
            assert max(map(len, response.pieces)) < SIZE_BYTES, (path, statements)
            result = response.json()["results"][min(1, len(statements) - 1)]
            assert (result["types"], result["values"]) == (["text", "blob"], [["\0" * SIZE_BYTES, blob]])

    run_hrana_scenario(tmp_path, scene, size=1)


def test_other_tasks_run_between_long_error_messages(tmp_path: Path) -> None:
    ticks: list[int] = []

    class FastResponse(RecordedResponse):
        async def write(self, data: bytes) -> None:
            await super().write(data)
            asyncio.get_running_loop().call_soon(lambda: ticks.append(len(self.pieces)))

    async def scene(cluster: Any) -> None:
        body = json.dumps(["SELECT json_extract('1', hex(zeroblob(30000)))"] * 10).encode()
        await sql_handler(cluster.leader, tmp_path)(request("/db/query?database=app&transaction", body), FastResponse())

    run_hrana_scenario(tmp_path, scene, size=1)
    assert ticks[:5] == [1, 2, 3, 4, 5]


class _SlowResponse(RecordedResponse):
    async def write(self, data: bytes) -> None:
        await super().write(data)
        await asyncio.sleep(1)


def test_a_timeout_inside_a_large_value_aborts_the_response(tmp_path: Path) -> None:
    async def scene(cluster: Any) -> None:
        query, response = request("/db/query?database=app&timeout=2500ms", SELECT.encode()), _SlowResponse()
        with pytest.raises(BodyReadError, match="large row"):
            await sql_handler(cluster.leader, tmp_path)(query, response)
        assert response.body.endswith(rb"\u0000")

    run_hrana_scenario(tmp_path, scene, size=1)


@pytest.mark.parametrize(
    ("path", "statements"),
    [("/db/query?transaction", ["SELECT 1", SELECT]), ("/db/execute?", ["DELETE FROM t WHERE 0", INSERT])],
)
def test_requests_wait_while_unsent_results_use_up_the_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, path: str, statements: list[str]
) -> None:
    monkeypatch.setattr(admission, "MAX_RESULTS_BYTES", 1000)

    async def scene(cluster: Any) -> None:
        handler, responses = sql_handler(cluster.leader, tmp_path), [_SlowResponse() for _ in range(3)]
        await call_handler(handler, request("/db/execute?database=app", b"CREATE TABLE t (a)"))
        serving = []
        for response in responses:
            large = request(f"{path}&database=app", json.dumps(statements).encode())
            serving.append(asyncio.ensure_future(handler(large, response)))
            await asyncio.sleep(1)
        small = await call_handler(handler, request("/db/request?database=app", b"INSERT INTO t VALUES (2); SELECT 3"))
        assert small.json()["results"][1]["values"] == [[3]]
        assert [bool(response.pieces) for response in responses] == [True, False, False]
        await asyncio.gather(*serving)
        assert all(response.json()["results"][1]["values"][0][0] == "\0" * SIZE_BYTES for response in responses)

    run_hrana_scenario(tmp_path, scene, size=1)

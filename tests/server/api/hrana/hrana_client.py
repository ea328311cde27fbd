"""A minimal client of Hrana over HTTP, which can send each request of a stream to another server."""

from __future__ import annotations

import base64
import json
from collections.abc import Sequence
from itertools import cycle
from typing import Any

from tests.server.api.sql_http.http_client import HttpResponse, send_request

CLOSE = {"type": "close"}
GET_AUTOCOMMIT = {"type": "get_autocommit"}


class StatementFailed(Exception):
    """A request of a pipeline has returned an error."""

    def __init__(self, error: dict[str, str]) -> None:
        super().__init__(error["message"])
        self.code = error["code"]
        self.extended_code = error.get("extended_code", self.code)


def encode_value(value: Any) -> dict[str, Any]:
    match value:
        case None:
            return {"type": "null"}
        case int():
            return {"type": "integer", "value": str(value)}
        case bytes():
            return {"type": "blob", "base64": base64.b64encode(value).decode()}
    return {"type": "float" if isinstance(value, float) else "text", "value": value}


def decode_value(value: dict[str, Any]) -> Any:
    if value["type"] == "blob":
        assert not value["base64"].endswith("=")
        return base64.b64decode(value["base64"] + "==")
    return int(value["value"]) if value["type"] == "integer" else value.get("value")


def decode_rows(result: dict[str, Any]) -> list[tuple[Any, ...]]:
    return [tuple(map(decode_value, row)) for row in result["rows"]]


def stmt(sql: str | int, args: Sequence[Any] | dict[str, Any] = ()) -> dict[str, Any]:
    """Return a statement message. An integer is the ID of stored SQL."""
    message: dict[str, Any] = {"sql" if isinstance(sql, str) else "sql_id": sql}
    if isinstance(args, dict):
        return {**message, "named_args": [{"name": name, "value": encode_value(args[name])} for name in args]}
    return {**message, "args": list(map(encode_value, args))}


def execute(sql: str | int, args: Sequence[Any] | dict[str, Any] = ()) -> dict[str, Any]:
    return {"type": "execute", "stmt": stmt(sql, args)}


def transaction_steps(*statements: dict[str, Any], begin: str = "BEGIN IMMEDIATE") -> list[dict[str, Any]]:
    """Return the steps that ``batch()`` of @libsql/client sends."""
    chained = [
        {"stmt": message, "condition": {"type": "ok", "step": previous}}
        for previous, message in enumerate((*statements, stmt("COMMIT")))
    ]
    not_committed = {"type": "not", "cond": {"type": "ok", "step": len(chained)}}
    return [{"stmt": stmt(begin)}, *chained, {"stmt": stmt("ROLLBACK"), "condition": not_committed}]


class HranaStream:
    """One stream, whose requests go to the ``endpoints`` in turn, as through a round-robin balancer."""

    def __init__(self, endpoints: Sequence[str], database: str = "", **headers: str) -> None:
        self.baton: str | None = None
        self.endpoints = cycle(endpoints)
        self.headers = headers
        self._prefix = f"/hrana/{database}" if database else ""

    def post(self, endpoint: str, **fields: Any) -> HttpResponse:
        body = {"baton": self.baton, **fields}
        return send_request(next(self.endpoints), f"{self._prefix}/{endpoint}", body, **self.headers)

    def pipeline(self, *requests: dict[str, Any]) -> list[dict[str, Any]]:
        response = self.post("v3/pipeline", requests=requests)
        results, self.baton = response.results, response.json()["baton"]
        assert len(results) == len(requests)
        assert (self.baton is None) == (CLOSE in requests)
        return results

    def request(self, request: dict[str, Any]) -> Any:
        """Send one request and return its response. Raises StatementFailed."""
        (result,) = self.pipeline(request)
        if result["type"] == "error":
            raise StatementFailed(result["error"])
        assert result["response"]["type"] == request["type"]
        return result["response"]

    def rows(self, sql: str | int, args: Sequence[Any] | dict[str, Any] = ()) -> list[tuple[Any, ...]]:
        return decode_rows(self.request(execute(sql, args))["result"])

    def error_code(self, sql: str | int, args: Sequence[Any] | dict[str, Any] = ()) -> str:
        (result,) = self.pipeline(execute(sql, args))
        assert result["type"] == "error", result
        return str(result["error"].get("extended_code", result["error"]["code"]))

    def batch(self, steps: Sequence[dict[str, Any]]) -> Any:
        return self.request({"type": "batch", "batch": {"steps": steps}})["result"]

    def describe(self, sql: str) -> Any:
        return self.request({"type": "describe", "sql": sql})["result"]

    def cursor(self, steps: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
        response = self.post("v3/cursor", batch={"steps": steps})
        assert response.status == 200, response
        header, *entries = map(json.loads, response.text.removesuffix("\n").split("\n"))
        self.baton = header["baton"]
        return entries

    @property
    def is_autocommit(self) -> bool:
        return bool(self.request(GET_AUTOCOMMIT)["is_autocommit"])

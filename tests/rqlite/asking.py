"""Requests to a server over plain HTTP, as anybody's program sends them."""

from __future__ import annotations

import json
import urllib.error
import urllib.request
from collections.abc import Mapping
from email.message import Message
from typing import Any, NamedTuple

TIMEOUT_S = 60.0


class Answer(NamedTuple):
    """What came back."""

    status: int
    headers: Mapping[str, str]
    text: str

    def json(self) -> Any:
        return json.loads(self.text)

    @property
    def results(self) -> list[dict[str, Any]]:
        assert self.status == 200, self
        found: list[dict[str, Any]] = self.json()["results"]
        return found

    @property
    def error(self) -> str:
        """The one line of a request that was refused."""
        said = self.json()
        assert list(said) == ["error"], self
        assert "\n" not in said["error"], self
        return str(said["error"])


def _headers(headers: Message) -> dict[str, str]:
    return {name.lower(): value for name, value in headers.items()}


class _Stays(urllib.request.HTTPRedirectHandler):
    def redirect_request(self, *_: Any) -> None:
        """Let the caller see where it is sent."""


OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}), _Stays)


def ask(endpoint: str, path: str, said: Any = None, **headers: str) -> Answer:
    """GET, or POST what is said: bytes as they are, anything else as JSON."""
    body = said if said is None or isinstance(said, bytes) else json.dumps(said).encode()
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    request = urllib.request.Request(f"http://{endpoint}{path}", body, named)
    try:
        with OPENER.open(request, timeout=TIMEOUT_S) as answer:
            return Answer(answer.status, _headers(answer.headers), answer.read().decode())
    except urllib.error.HTTPError as refused:
        return Answer(refused.code, _headers(refused.headers), refused.read().decode())


def download(endpoint: str, path: str) -> bytes:
    """GET a body that is no text."""
    with OPENER.open(f"http://{endpoint}{path}", timeout=TIMEOUT_S) as answer:
        return bytes(answer.read())


def rows(endpoint: str, database: str, sql: str) -> list[list[Any]]:
    """Return the rows of a query that must succeed."""
    (result,) = ask(endpoint, f"/db/query?database={database}", [sql]).results
    assert "error" not in result, result
    return list(result.get("values", []))

"""A minimal HTTP client for the tests, which sends requests as an ordinary program would."""

from __future__ import annotations

import json
import urllib.error
import urllib.request
from collections.abc import Mapping
from email.message import Message
from typing import Any, NamedTuple

TIMEOUT_S = 60.0


class Answer(NamedTuple):
    """The status, headers and body of an HTTP response."""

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
        """The one-line error message of a refused request."""
        said = self.json()
        assert list(said) == ["error"], self
        assert "\n" not in said["error"], self
        return str(said["error"])


def _headers(headers: Message) -> dict[str, str]:
    return {name.lower(): value for name, value in headers.items()}


class _Stays(urllib.request.HTTPRedirectHandler):
    def redirect_request(self, *_: Any) -> None:
        """Do not follow redirects, so that the test can inspect them."""


OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}), _Stays)


def ask(endpoint: str, path: str, said: Any = None, **headers: str) -> Answer:
    """Send a GET, or a POST if there is a body. Bytes are sent unchanged, anything else as JSON."""
    body = said if said is None or isinstance(said, bytes) else json.dumps(said).encode()
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    request = urllib.request.Request(f"http://{endpoint}{path}", body, named)
    try:
        with OPENER.open(request, timeout=TIMEOUT_S) as answer:
            return Answer(answer.status, _headers(answer.headers), answer.read().decode())
    except urllib.error.HTTPError as refused:
        return Answer(refused.code, _headers(refused.headers), refused.read().decode())


def download(endpoint: str, path: str) -> bytes:
    """Send a GET and return the binary body."""
    with OPENER.open(f"http://{endpoint}{path}", timeout=TIMEOUT_S) as answer:
        return bytes(answer.read())


def rows(endpoint: str, database: str, sql: str) -> list[list[Any]]:
    """Return the rows of a query that must succeed."""
    (result,) = ask(endpoint, f"/db/query?database={database}", [sql]).results
    assert "error" not in result, result
    return list(result.get("values", []))

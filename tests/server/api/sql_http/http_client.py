"""A minimal HTTP client for the tests, which sends requests as an ordinary program would."""

from __future__ import annotations

import base64
import json
import urllib.error
import urllib.request
from collections.abc import Mapping
from email.message import Message
from typing import Any, NamedTuple

TIMEOUT_S = 240.0


class HttpResponse(NamedTuple):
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
        body = self.json()
        assert list(body) == ["error"], self
        assert "\n" not in body["error"], self
        return str(body["error"])


def _headers(headers: Message) -> dict[str, str]:
    return {name.lower(): value for name, value in headers.items()}


class _NoRedirects(urllib.request.HTTPRedirectHandler):
    def redirect_request(self, *_: Any) -> None:
        """Do not follow redirects, so that the test can inspect them."""


OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}), _NoRedirects)


def send_request(
    endpoint: str, path: str, payload: Any = None, method: str | None = None, **headers: str
) -> HttpResponse:
    """Send a request, by default a GET, or a POST if there is a body. Any body but bytes is sent as JSON."""
    body = payload if payload is None or isinstance(payload, bytes) else json.dumps(payload).encode()
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    request = urllib.request.Request(f"http://{endpoint}{path}", body, named, method=method)
    try:
        with OPENER.open(request, timeout=TIMEOUT_S) as response:
            return HttpResponse(response.status, _headers(response.headers), response.read().decode())
    except urllib.error.HTTPError as refused:
        with refused:
            return HttpResponse(refused.code, _headers(refused.headers), refused.read().decode())


def download(endpoint: str, path: str) -> bytes:
    """Send a GET and return the binary body."""
    with OPENER.open(f"http://{endpoint}{path}", timeout=TIMEOUT_S) as response:
        return bytes(response.read())


def query_rows(endpoint: str, database: str, sql: str) -> list[list[Any]]:
    """Return the rows of a query that must succeed."""
    (result,) = send_request(endpoint, f"/db/query?database={database}", [sql]).results
    assert "error" not in result, result
    return list(result.get("values", []))


def basic(credentials: str) -> str:
    return f"Basic {base64.b64encode(credentials.encode()).decode()}"

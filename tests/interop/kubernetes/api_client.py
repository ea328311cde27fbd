"""A Kubernetes API client without retries, which reports every failed call as an error."""

from __future__ import annotations

import http.client
import json
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from harness.pki import trusting_context

CALL_TIMEOUT_S = 60.0
IDLE_S = 30.0
JSON = "application/json"
MERGE = "application/merge-patch+json"
APPLY = "application/apply-patch+yaml"  # JSON is valid YAML


class ApiError(Exception):
    """The API server responded with an error, or not at all (status 0)."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(f"{status}: {text}")
        self.status = status


class ApiClient:
    """An admin client of one API server. It is thread-safe, with one connection per thread."""

    def __init__(self, port: int, authority: Path, token: str) -> None:
        self.port = port
        self._context = trusting_context(authority)
        self._token = token
        self._own = threading.local()

    def call(
        self, method: str, path: str, body: Any = None, kind: str = JSON, timeout_s: float = CALL_TIMEOUT_S
    ) -> Any:
        """Return the parsed JSON response. Raises ApiError, and never retries."""
        text = self.text(method, path, body, kind, timeout_s)
        return json.loads(text)

    def text(
        self, method: str, path: str, body: Any = None, kind: str = JSON, timeout_s: float = CALL_TIMEOUT_S
    ) -> bytes:
        """Return the raw response body. Raises ApiError."""
        connection = getattr(self._own, "connection", None)
        if connection is None:
            connection = self._own.connection = self._connect(timeout_s)
        elif time.monotonic() - self._own.used_s > IDLE_S:
            connection.close()  # before the server closes it; the next request reconnects
        connection.timeout = timeout_s
        sent = None if body is None else json.dumps(body).encode()
        try:
            connection.request(method, path, sent, self._headers(kind))
            response = connection.getresponse()
            content: bytes = response.read()
        except (OSError, http.client.HTTPException) as error:
            connection.close()
            raise ApiError(0, f"{method} {path}: {type(error).__name__}: {error}") from error
        finally:
            self._own.used_s = time.monotonic()
        if response.status >= http.client.BAD_REQUEST:
            raise ApiError(response.status, f"{method} {path}: {_reason(content)}")
        return content

    def close(self) -> None:
        """Close the connection of the calling thread."""
        if connection := getattr(self._own, "connection", None):
            connection.close()

    def get(self, path: str) -> Any:
        return self.call("GET", path)

    def create(self, path: str, body: Any) -> Any:
        return self.call("POST", path, body)

    @contextmanager
    def watch(self, path: str, timeout_s: float) -> Iterator[Iterator[Any]]:
        """Yield an iterator over the events of a watch, which ends after ``timeout_s``."""
        with closing(self._connect(timeout_s + CALL_TIMEOUT_S)) as connection:
            joint = "&" if "?" in path else "?"
            path += f"{joint}watch=true&timeoutSeconds={timeout_s:.0f}"
            connection.request("GET", path, headers=self._headers(JSON))
            response = connection.getresponse()
            if response.status >= http.client.BAD_REQUEST:
                raise ApiError(response.status, f"watch {path}: {_reason(response.read())}")
            yield (json.loads(line) for line in response)

    def _connect(self, timeout_s: float) -> http.client.HTTPSConnection:
        return http.client.HTTPSConnection("127.0.0.1", self.port, timeout=timeout_s, context=self._context)

    def _headers(self, kind: str) -> dict[str, str]:
        return {"Authorization": f"Bearer {self._token}", "Content-Type": kind, "Accept": JSON}


def _reason(content: bytes) -> str:
    try:
        return str(json.loads(content)["message"])
    except (ValueError, KeyError, TypeError):
        return content[:200].decode(errors="replace")

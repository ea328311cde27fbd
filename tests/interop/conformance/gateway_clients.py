"""HTTP clients that compare the responses of two JSON gateways."""

from __future__ import annotations

import http.client
import json
import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from harness.products import OLDER_ETCD, EtcdVersion

TIMEOUT_S = 60.0
IDENTITY = re.compile(r'"(cluster_id|member_id|raft_term)":"\d+",? *')
LAST_COMMA = re.compile(r", *}")
ALARM = re.compile(r'{"memberID":"\d+", ?"alarm":"\w+"}')
HttpResult = tuple[int, str, Any]  # status, content type, body


def without_identity(text: str) -> str:
    return LAST_COMMA.sub("}", IDENTITY.sub("", text))


def in_order(answer: HttpResult) -> HttpResult:
    """Return the response with its alarms sorted, because etcd lists them in map order."""
    status, content_type, text = answer
    alarms = iter(sorted(ALARM.findall(text)))
    return status, content_type, ALARM.sub(lambda _: next(alarms), text)


class HttpClient:
    """One connection to one server."""

    def __init__(self, endpoint: str) -> None:
        self._connection = http.client.HTTPConnection(endpoint, timeout=TIMEOUT_S)

    def send(
        self, path: str, body: str = "", method: str = "POST", headers: dict[str, str] | None = None
    ) -> http.client.HTTPResponse:
        self._connection.request(method, path, body.encode() if body else None, headers or {})
        return self._connection.getresponse()

    def request(self, path: str, body: str = "", method: str = "POST", **headers: str) -> HttpResult:
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        response = self.send(path, body, method, named)
        text = without_identity(response.read().decode())
        return response.status, response.getheader("content-type", ""), text

    def close(self) -> None:
        self._connection.close()


@dataclass(frozen=True)
class ClientPair:
    """Connections to this server and to an etcd of some version."""

    ours: HttpClient
    theirs: HttpClient
    version: EtcdVersion

    def __iter__(self) -> Iterator[HttpClient]:
        yield self.ours
        yield self.theirs

    def both(self, path: str, body: str = "", method: str = "POST", **headers: str) -> list[HttpResult]:
        """Send a request to both servers, and return the responses in a comparable form."""
        answers = [in_order(client.request(path, body, method, **headers)) for client in self]
        if self.version == OLDER_ETCD:
            return answers
        # 3.7 sends no content type for a response without a body.
        return [(status, kind * bool(text), fields_of(text)) for status, kind, text in answers]


def fields_of(text: str) -> list[Any]:
    """Parse each line as JSON, keeping only 3.7's error fields. Other lines are unchanged."""
    found: list[Any] = []
    for line in text.splitlines():
        try:
            fields = json.loads(line)
        except ValueError:
            found.append(line)
            continue
        if isinstance(fields.get("error"), str):
            del fields["error"]
        for name in ("cluster_id", "member_id", "raft_term"):
            fields.get("result", fields).get("header", {}).pop(name, None)
        found.append(fields)
    return found


def lines_of(response: http.client.HTTPResponse, count: int) -> list[Any]:
    """Read ``count`` lines of an endless stream."""
    lines = [response.readline().decode() for _ in range(count)]
    assert all(line.endswith("\n") for line in lines)
    return fields_of("".join(lines))

"""JSON clients of a real server: size limits, abandoned streams and shutdown."""

from __future__ import annotations

import base64
import http.client
import json
import re
import urllib.request
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest

from harness.processes import Cluster, ServerProcess, eventually
from harness.products import Dqlite

pytestmark = pytest.mark.process

TIMEOUT_S = 20.0
MIB = 1024 * 1024
WATCH_ALL = b'{"create_request":{"key":"AA==","range_end":"AA=="}}'


class Stream:
    """One gateway request on its own connection, whose response is read incrementally."""

    def __init__(self, member: ServerProcess, path: str, body: bytes) -> None:
        self._connection = http.client.HTTPConnection(member.address.client, timeout=TIMEOUT_S)
        self._connection.request("POST", f"/v3/{path}", body)
        self.answer = self._connection.getresponse()

    def line(self) -> Any:
        return json.loads(self.answer.readline())["result"]

    def close(self) -> None:
        self.answer.close()
        self._connection.close()


@pytest.fixture
def member() -> Iterator[ServerProcess]:
    with Cluster(Dqlite(), 1) as cluster:
        yield cluster.start().members[0]


def call_gateway(member: ServerProcess, path: str, **fields: Any) -> tuple[int, Any]:
    with closing(Stream(member, path, json.dumps(fields).encode())) as stream:
        return stream.answer.status, json.loads(stream.answer.read())


def encoded(value: bytes) -> str:
    return base64.b64encode(value).decode()


def metric_value(member: ServerProcess, name: str) -> float:
    with urllib.request.urlopen(f"http://{member.address.client}/metrics") as response:
        text = response.read().decode()
    found = re.search(rf"^{name} (\S+)$", text, re.MULTILINE)
    assert found is not None
    return float(found[1])


def test_the_request_size_limits_match_etcds(member: ServerProcess) -> None:
    value = bytes(range(256)) * 4096  # 1 MiB
    assert call_gateway(member, "kv/put", key=encoded(b"k"), value=encoded(value))[0] == 200
    _, answer = call_gateway(member, "kv/range", key=encoded(b"k"))
    assert base64.b64decode(answer["kvs"][0]["value"]) == value
    status, answer = call_gateway(member, "kv/put", key=encoded(b"k"), value=encoded(b"x" * (7 * MIB // 4)))
    assert (status, answer["message"]) == (400, "etcdserver: request is too large")
    status, answer = call_gateway(member, "kv/put", key=encoded(b"k"), value=encoded(b"x" * (5 * MIB // 2)))
    assert (status, answer["code"]) == (429, 8)


def test_a_watch_is_removed_when_its_client_disconnects(member: ServerProcess) -> None:
    streams = [Stream(member, "watch", WATCH_ALL) for _ in range(20)]
    for stream in streams:
        assert stream.line()["created"]
    assert metric_value(member, "etcd_debugging_mvcc_watch_stream_total") == 20
    call_gateway(member, "kv/put", key=encoded(b"k"))
    for stream in streams:
        [event] = stream.line()["events"]
        assert event["kv"]["key"] == encoded(b"k")
        stream.close()
    eventually(
        lambda: metric_value(member, "etcd_debugging_mvcc_watch_stream_total") == 0, "the server forgets the watches"
    )


def test_a_stalled_watch_client_does_not_block_writers(member: ServerProcess) -> None:
    with closing(Stream(member, "watch", WATCH_ALL)) as idle:
        for _ in range(40):
            status, _ = call_gateway(member, "kv/put", key=encoded(b"k"), value=encoded(b"x" * 300_000))
            assert status == 200
        # The server does not queue the 12 MB of events, but the client still gets them all.
        assert metric_value(member, "dqlite_watch_queued_bytes") < 8 * MIB
        assert idle.line()["created"]
        events: list[Any] = []
        while len(events) < 40:
            events += idle.line()["events"]
        versions = [int(event["kv"]["version"]) for event in events]
    assert versions == list(range(1, 41))


def test_a_stopping_server_ends_its_streams_and_exits_in_time(member: ServerProcess) -> None:
    with closing(Stream(member, "watch", WATCH_ALL)) as stream:
        assert stream.line()["created"]
        assert member.terminate() == 0
        try:
            rest = stream.answer.read()
        except (http.client.IncompleteRead, ConnectionError):
            return  # the connection was aborted
    # Otherwise the stream must end with an error line.
    assert json.loads(rest)["error"]["message"] == "etcdserver: server stopped"

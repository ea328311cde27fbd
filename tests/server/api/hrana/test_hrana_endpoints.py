"""The endpoints of Hrana 1, and the errors of the libSQL endpoints that are not served."""

from __future__ import annotations

import json
import socket
from urllib.parse import unquote

import pytest

from tests.kit.clients.web_client import call_handler, request
from tests.kit.simulation.scenarios import isolate, others_than
from tests.server.api.hrana.hrana_client import decode_rows, stmt, transaction_steps
from tests.server.api.hrana.simulated import (
    COUNT,
    CREATE,
    INSERT,
    SimStream,
    enable_auth,
    error_codes,
    replace_leader,
    run_hrana_scenario,
)
from tests.server.api.sql_http.http_client import TIMEOUT_S, send_request

# The example of RFC 6455, section 1.3.
KEY, ACCEPT = "dGhlIHNhbXBsZSBub25jZQ==", "s3pPLMBiTxaQ9kYGzzhZRbK+xOo="


async def post(member, kind, body, token="None"):
    """Send a request of Hrana 1 as Python's libsql-client does, and return its status and body."""
    headers = {"authorization": f"Bearer {token}"}
    sent = request(f"/hrana/app/v1/{kind}", json.dumps(body).encode(), headers=headers)
    response = await call_handler(member.hrana, sent)
    return response.status, response.json()


async def run(member, sql, token="None"):
    """Return the rows of a statement, or the status and code of its error."""
    status, body = await post(member, "execute", {"stmt": stmt(sql)}, token)
    return decode_rows(body["result"]) if status == 200 else (status, body["code"])


def test_each_request_of_version_1_has_a_connection_of_its_own(tmp_path):
    async def scene(cluster):
        member = others_than(cluster, cluster.leader)[0]
        assert [await run(member, sql) for sql in (CREATE, "BEGIN IMMEDIATE", INSERT)] == [[], [], []]
        assert await run(member, "ROLLBACK") == (400, "SQLITE_ERROR")
        await replace_leader(cluster)
        for second, codes in ((INSERT, [None] * 5), ("not SQL", [None, None, "SQLITE_ERROR", None, None])):
            _, body = await post(member, "batch", {"batch": {"steps": transaction_steps(stmt(INSERT), stmt(second))}})
            assert error_codes(body) == codes
        await post(member, "batch", {"batch": {"steps": [{"stmt": stmt("BEGIN")}, {"stmt": stmt(INSERT)}]}})
        assert await SimStream(member).run_each("PRAGMA busy_timeout = 1000", INSERT, COUNT) == [[(1000,)], [], [(4,)]]
        for kind, malformed in (("execute", {"batch": {"steps": []}}), ("batch", {"stmt": stmt(INSERT)}), ("batch", 1)):
            status, body = await post(member, kind, malformed)
            assert (status, body["code"]) == (400, "PROTOCOL_ERROR")

    run_hrana_scenario(tmp_path, scene)


def test_version_1_reports_an_unknown_outcome_as_a_server_error(tmp_path):
    async def scene(cluster):
        leader = cluster.leader
        assert [await run(leader, sql) for sql in (CREATE, INSERT)] == [[], []]
        isolate(cluster, leader)
        assert await run(leader, INSERT) == (500, "OUTCOME_UNKNOWN")
        cluster.network.heal()

    run_hrana_scenario(tmp_path, scene)


def test_version_1_requires_credentials_and_permissions(tmp_path):
    async def scene(cluster):
        root, alice = (issued.token for issued in await enable_auth(cluster.leader))
        member = cluster.members[0]
        assert await run(member, CREATE, root) == []
        assert [await run(member, COUNT, token) for token in ("None", "wrong")] == [(401, "UNAUTHORIZED")] * 2
        assert [await run(member, sql, alice) for sql in (COUNT, INSERT)] == [[(0,)], (400, "SQLITE_AUTH")]

    run_hrana_scenario(tmp_path, scene)


@pytest.mark.process
def test_version_1_serves_the_default_database_and_large_values(follower):
    text = "é" * 200_000
    response = send_request(follower, "/v1/execute", {"stmt": stmt("SELECT 42, ?", [text])})
    assert decode_rows(response.json()["result"]) == [(42, text)]


@pytest.mark.process
@pytest.mark.parametrize(
    ("path", "body", "suffix"),
    [
        ("/", {"statements": ["SELECT 1"]}, ""),
        ("/hrana/shop", {"statements": ["SELECT 1"]}, "/hrana/shop/"),
        ("/info", None, ""),
        ("/hrana/shop//info", None, "/hrana/shop/"),
        ("/v3-protobuf/pipeline", b"\0", ""),
        ("/v1/jobs", {}, ""),
        ("/hrana/v1/execute", {}, "/hrana/NAME/, with the final slash"),
    ],
)
def test_an_endpoint_that_is_not_served_names_the_url_that_works(follower, path, body, suffix):
    response = send_request(follower, path, body)
    assert (response.status, response.headers["content-type"]) == (404, "application/json")
    assert response.json()["message"].endswith(f" http://{follower}{suffix}")
    assert response.json()["error"] == response.json()["message"]


@pytest.mark.process
def test_the_root_remains_etcds_missing_page(follower):
    assert send_request(follower, "/")[::2] == (404, "404 page not found\n")


@pytest.mark.process
def test_replication_over_grpc_web_fails_with_the_url_of_the_proxy(follower):
    headers = {"content_type": "application/grpc-web", "host": "db.example", "x_forwarded_proto": "https"}
    response = send_request(follower, "/wal_log.ReplicationLog/Hello", bytes(5), **headers)
    assert (response.status, response.headers["grpc-status"]) == (200, "12")
    assert unquote(response.headers["grpc-message"]).endswith(" https://db.example")


def handshake(endpoint, start, *fields):
    """Request a WebSocket, and return the lines of the response's head and all bytes after it."""
    host, port = endpoint.split(":")
    lines = start, f"Host: {endpoint}", "Upgrade: WebSocket", *fields, "", ""
    with socket.create_connection((host, int(port)), TIMEOUT_S) as connection, connection.makefile("rb") as received:
        connection.sendall("\r\n".join(lines).encode("latin-1"))
        head, _, rest = received.read().partition(b"\r\n\r\n")
    return head.decode().split("\r\n"), rest


@pytest.mark.process
@pytest.mark.parametrize(("path", "suffix"), [("/", ""), ("/hrana/shop/", "/hrana/shop/")])
def test_a_websocket_receives_one_error_and_is_closed(follower, path, suffix):
    fields = "Connection: Upgrade", f"Sec-WebSocket-Key: {KEY}", "Sec-WebSocket-Protocol: hrana3-protobuf, hrana2"
    head, frames = handshake(follower, f"GET {path} HTTP/1.1", *fields)
    assert head[0].startswith("HTTP/1.1 101")
    assert {f"sec-websocket-accept: {ACCEPT}", "sec-websocket-protocol: hrana2"} <= {*head}
    assert frames[:2] == b"\x81\x7e"
    end = 4 + int.from_bytes(frames[2:4])
    assert end - 4 >= 126  # a shorter frame would need the short form of its length
    hello = json.loads(frames[4:end])
    assert (hello["type"], hello["error"]["message"].split()[-1]) == ("hello_error", f"http://{follower}{suffix}")
    assert frames[end:] == b"\x88\x02\x03\xf0"


@pytest.mark.process
@pytest.mark.parametrize(
    ("start", "fields", "status"),
    [
        ("GET / HTTP/1.1", (), 400),
        ("POST / HTTP/1.1", (f"Sec-WebSocket-Key: {KEY}",), 400),
        ("GET / HTTP/1.0", ("Sec-WebSocket-Key: \xff",), 101),
        ("GET / HTTP/1.1", ("Sec-WebSocket-Key: a", "Content-Length: 0", "Expect: 100-continue"), 101),
    ],
)
def test_an_odd_handshake_is_no_internal_error(follower, start, fields, status):
    head, rest = handshake(follower, start, "Connection: close", *fields)
    assert f"HTTP/1.1 {status}".encode() in head[0].encode() + rest
    assert f"http://{follower}".encode() in rest

"""Unusual and malformed requests to a real server."""

from __future__ import annotations

import base64
import gzip
import http.client
import json
import re
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import bcrypt
import hpack
import pytest

from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import RpcFailed
from harness.processes import Cluster, ServerProcess
from tests.kit.clients import raw_h2 as h2
from tests.kit.clients.raw_h2_client import RawConnection
from tests.kit.clients.users import UserClient, add_user, grant_role

pytestmark = pytest.mark.process

UNKNOWN = 9  # not a value of any enum
TIMEOUT_S = 20.0


@pytest.fixture(scope="module")
def member() -> Iterator[ServerProcess]:
    with Cluster(size=1) as cluster:
        yield cluster.start().members[0]


@pytest.fixture
def client(member: ServerProcess) -> Iterator[UserClient]:
    with UserClient(member.address.client) as client:
        yield client


@pytest.mark.parametrize(
    ("request_", "refusal"),
    [
        (
            rpc.RangeRequest(key=b"k", sort_order=UNKNOWN),  # type: ignore[arg-type]
            ("INVALID_ARGUMENT", "etcdserver: invalid sort option"),
        ),
        (
            rpc.DowngradeRequest(action=UNKNOWN),  # type: ignore[arg-type]
            ("UNKNOWN", "etcdserver: unknown method"),
        ),
        (add_user("long", "x" * 73), ("UNKNOWN", "bcrypt: password length exceeds 72 bytes")),
    ],
    ids=lambda value: type(value).__name__,
)
def test_invalid_requests_get_etcds_messages(client: UserClient, request_: Any, refusal: tuple[str, str]) -> None:
    assert client.outcome(request_) == refusal


def call(member: ServerProcess, *fields: tuple[bytes, bytes], message: bytes = b"", method: bytes = b"POST") -> str:
    """Send a Range call as raw HTTP/2 frames, and return the error message."""
    head = [(b":method", method), *h2.request_fields(b"/etcdserverpb.KV/Range", *fields)[1:]]
    with RawConnection(member.address.client_port) as stranger:
        stranger.send(h2.headers(1, head) + h2.data(1, message, end_stream=True))
        answer = stranger.until(h2.HEADERS)
    assert answer is not None
    return dict(hpack.Decoder().decode(answer.payload))["grpc-message"]


def test_a_client_api_version_that_is_not_utf_8_is_refused(member: ServerProcess) -> None:
    error_text = call(member, (b"client-api-version", b"3.\xff"), message=h2.message(b""))
    assert error_text == "etcdserver: invalid client api version"


def test_a_grpc_call_without_post_is_refused(member: ServerProcess) -> None:
    error_text = call(member, method=b"PUT")
    assert error_text == 'Received a HEADERS frame with :method "PUT" which should be POST'


def test_two_compressed_messages_in_one_are_refused(member: ServerProcess) -> None:
    packed = gzip.compress(b"") * 2
    envelope = b"\1" + len(packed).to_bytes(4, "big")
    error_text = call(member, (b"grpc-encoding", b"gzip"), message=envelope + packed)
    assert error_text == "grpc: failed to decompress the received message: more than one"


def test_an_oversized_object_on_a_json_stream_is_refused(member: ServerProcess) -> None:
    connection = http.client.HTTPConnection(member.address.client, timeout=TIMEOUT_S)
    with closing(connection):
        connection.request("POST", "/v3/watch", b'{"create_request": {"key": "' + b"A" * 5_000_000)
        body = json.loads(connection.getresponse().read())
    assert re.fullmatch(r"an object has more than \d+ bytes", body["message"])


def test_a_watch_from_a_negative_revision_is_compacted(member: ServerProcess) -> None:
    with member.client.watch() as watch:
        answer = watch.watch_key(b"k", start_revision=-1)
    assert (answer.watch_id, answer.canceled) == (-1, True)
    assert answer.cancel_reason == "etcdserver: mvcc: required revision has been compacted"


def test_auth_enable_requires_root_to_have_the_root_role(client: UserClient) -> None:
    client.call(rpc.AuthUserAddRequest(name="root", password="secret"))
    with pytest.raises(RpcFailed, match="root user does not have root role"):
        client.call(rpc.AuthEnableRequest())
    client.call(rpc.AuthUserDeleteRequest(name="root"))


def test_a_hashed_password_works_for_a_password_change_but_not_for_user_add(client: UserClient) -> None:
    """etcd 3.5.1 behaves the same way."""
    hashed = base64.b64encode(bcrypt.hashpw(b"secret", bcrypt.gensalt(4))).decode()
    client.call(add_user("root", hashedPassword=hashed))
    client.call(grant_role("root", "root"))
    client.call(rpc.AuthEnableRequest())
    token = client.log_in("root", "")
    client.call(rpc.AuthUserChangePasswordRequest(name="root", hashedPassword=hashed), token)
    client.call(rpc.AuthDisableRequest(), client.log_in("root", "secret"))

"""Login by client certificate and by JSON web token, on three servers with mutual TLS."""

from __future__ import annotations

import base64
import json
import re
import urllib.error
import urllib.request
from collections.abc import Iterator
from typing import Any

import jwt
import pytest

from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import RpcFailed
from harness.pki import Authority, trusting_context
from harness.processes import Cluster, ServerProcess
from harness.products import Options
from harness.tls_servers import SecureDqlite, credentials
from tests.kit.clients.users import UserClient, add_user, enable_auth_with_users

pytestmark = [pytest.mark.process, pytest.mark.dqlite_only]

DENIED = "etcdserver: permission denied"
EMPTY = "etcdserver: user name is empty"
OLD = "etcdserver: revision of auth store is old"


@pytest.fixture(scope="module")
def ca(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("pki"))


@pytest.fixture(scope="module")
def cluster(ca: Authority, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    signer = ca.issue("signer")
    kind = f"jwt,sign-method=ES256,pub-key={signer.certificate},priv-key={signer.key},ttl=1h"
    options = Options(extra=(f"--auth-token={kind}", "--bcrypt-cost=4"))
    folder = tmp_path_factory.mktemp("cluster")
    with Cluster(SecureDqlite(ca), 3, directory=folder, options=options) as running:
        for member in running.members:
            member.credentials = credentials(ca, ca.issue("kit-client"))
        running.start()
        with client_of(ca, running.members[0], "kit-client") as client:
            enable_auth_with_users(client)
        yield running
        for member in running.members:
            assert b"Traceback" not in member.log()


def client_of(ca: Authority, member: ServerProcess, name: str) -> UserClient:
    return UserClient(member.address.client, credentials(ca, ca.issue(name)))


def refusal(client: UserClient, request: Any, token: str | None = None, **metadata: str) -> str:
    with pytest.raises(RpcFailed) as caught:
        client.call(request, token, **metadata)
    return caught.value.text


@pytest.mark.core
def test_the_common_name_of_a_certificate_is_its_user(ca: Authority, cluster: Cluster) -> None:
    for member in cluster.members:
        with client_of(ca, member, "alice") as alice:
            alice.call(rpc.PutRequest(key=b"a"))
            assert refusal(alice, rpc.PutRequest(key=b"b")) == DENIED
            assert refusal(alice, rpc.AuthUserListRequest()) == DENIED
        with client_of(ca, member, "root") as root:
            assert list(root.call(rpc.AuthUserListRequest()).users)[:2] == ["alice", "root"]
        with client_of(ca, member, "stranger") as stranger:
            assert refusal(stranger, rpc.PutRequest(key=b"a")) == DENIED


def test_a_user_without_a_password_logs_in_only_by_certificate(ca: Authority, cluster: Cluster) -> None:
    with client_of(ca, cluster.members[1], "root") as root:
        root.call(add_user("machine", options={"no_password": True}))
        root.call(rpc.AuthUserGrantRoleRequest(user="machine", role="as"))
    with client_of(ca, cluster.members[2], "machine") as machine:
        machine.call(rpc.PutRequest(key=b"a"))
        login = rpc.AuthenticateRequest(name="machine", password="")
        assert refusal(machine, login).endswith("password was given for no password user")


def test_a_token_takes_precedence_over_a_certificate(ca: Authority, cluster: Cluster) -> None:
    with client_of(ca, cluster.members[0], "root") as root:
        alice = root.log_in("alice", "wonder")
        assert refusal(root, rpc.PutRequest(key=b"b"), alice) == DENIED
        assert refusal(root, rpc.PutRequest(key=b"b"), "x") == "etcdserver: invalid auth token"
        root.call(rpc.PutRequest(key=b"b"))


@pytest.mark.core
def test_a_jwt_has_etcds_claims_and_is_valid_on_every_member(ca: Authority, cluster: Cluster) -> None:
    with client_of(ca, cluster.members[0], "stranger") as client:
        token = client.log_in("alice", "wonder")
        claims = jwt.decode(token, options={"verify_signature": False})
        assert set(claims) == {"username", "revision", "exp"}
        assert claims["username"] == "alice"
        assert claims["revision"] == client.call(rpc.AuthStatusRequest()).authRevision
    for member in cluster.members:
        with client_of(ca, member, "stranger") as client:
            client.call(rpc.PutRequest(key=b"a"), token)
            with client.watch(token) as stream:
                assert stream.watch_key(b"a").created


def test_a_jwt_of_an_older_auth_revision_is_rejected(ca: Authority, cluster: Cluster) -> None:
    with client_of(ca, cluster.members[0], "root") as root:
        old = root.log_in("alice", "wonder")
        root.call(add_user("somebody", "x"))
    for member in cluster.members:
        with client_of(ca, member, "stranger") as client:
            assert refusal(client, rpc.PutRequest(key=b"a"), old) == OLD
            assert refusal(client, rpc.RangeRequest(key=b"a"), old) == OLD
            client.call(rpc.PutRequest(key=b"a"), client.log_in("alice", "wonder"))


def test_the_gateway_ignores_client_certificates(ca: Authority, cluster: Cluster) -> None:
    pair = ca.issue("root")
    context = trusting_context(ca.path)
    context.load_cert_chain(pair.certificate, pair.key)
    address = cluster.members[2].address.client
    request = urllib.request.Request(f"https://{address}/v3/kv/range", b'{"key":"YQ=="}')
    with pytest.raises(urllib.error.HTTPError) as caught:
        urllib.request.urlopen(request, timeout=10, context=context)
    with caught.value as refused:
        assert (refused.code, json.load(refused)["message"]) == (400, EMPTY)
    with client_of(ca, cluster.members[2], "root") as root:
        put = rpc.PutRequest(key=b"a")
        assert refusal(root, put, **{"grpcgateway-accept": "*/*"}) == EMPTY


def test_sql_over_http_accepts_certificates_and_passwords(ca: Authority, cluster: Cluster) -> None:
    def query_status(name: str, **headers: str) -> int:
        pair = ca.issue(name)
        context = trusting_context(ca.path)
        context.load_cert_chain(pair.certificate, pair.key)
        url = f"https://{cluster.members[1].address.client}/db/query"
        request = urllib.request.Request(url, b'["SELECT 1"]', headers)
        try:
            with urllib.request.urlopen(request, timeout=10, context=context) as answer:
                return int(answer.status)
        except urllib.error.HTTPError as refused:
            with refused:
                return refused.code

    password = base64.b64encode(b"root:secret").decode()
    assert query_status("root") == 200
    assert query_status("alice") == query_status("stranger") == 403
    assert query_status("stranger", Authorization=f"Basic {password}") == 200
    with client_of(ca, cluster.members[0], "root") as root:
        root.call(add_user("newcomer", "x"))  # invalidates earlier tokens
    assert query_status("stranger", Authorization=f"Basic {password}") == 200


def test_a_member_without_the_private_key_verifies_tokens_but_issues_none(ca: Authority, cluster: Cluster) -> None:
    member = cluster.members[2]
    with client_of(ca, cluster.members[0], "stranger") as client:
        token = client.log_in("alice", "wonder")
    member.kill()
    member.start(command=[re.sub(r",priv-key=[^,]+", "", flag) for flag in member.command])
    with client_of(ca, member, "stranger") as client:
        client.call(rpc.PutRequest(key=b"a"), token)
        login = rpc.AuthenticateRequest(name="alice", password="wonder")
        assert refusal(client, login) == "auth: token signing attempted with verify-only key"
    member.restart()


def test_an_unusable_signing_key_fails_the_start(cluster: Cluster, ca: Authority) -> None:
    member = cluster.members[2]
    member.kill()
    other = ca.issue("other").key
    wrong = [
        f"--auth-token=jwt,sign-method=RS256,priv-key={other}" if flag.startswith("--auth-token=") else flag
        for flag in member.command
    ]
    member.start(wait=False, command=wrong)
    assert member.wait_exit() == 1
    assert re.search(rb"--auth-token: .*priv-key", member.log())
    member.start(wait=False)
    member.wait_log(b"ready to serve client requests")

"""Authentication and permissions on three real servers, including failovers."""

from __future__ import annotations

import json
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator
from functools import partial
from typing import Any

import grpc
import pytest
from google.protobuf.message_factory import GetMessageClass

from dqlite_py.pb import admin_pb2, election_pb2, lock_pb2
from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import RpcFailed
from harness.processes import Cluster, eventually, run
from harness.products import Options
from tests.kit.clients.users import UserClient, add_user, enable_auth_with_users, grant, grant_role

pytestmark = [pytest.mark.process, pytest.mark.dqlite_only("stricter than etcd 3.5.1")]

EMPTY = ("INVALID_ARGUMENT", "etcdserver: user name is empty")
DENIED = ("PERMISSION_DENIED", "etcdserver: permission denied")
INVALID = ("UNAUTHENTICATED", "etcdserver: invalid auth token")
# The methods that need no login.
OPEN = {"AuthStatus", "Authenticate"}
SERVICES = ("KV", "Lease", "Cluster", "Maintenance", "Auth")


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(options=Options(extra=("--bcrypt-cost=4",))) as running:
        running.start()
        yield running
        for member in running.members:
            assert b"Traceback" not in member.log()


@pytest.fixture(scope="module")
def clients(cluster: Cluster) -> Iterator[list[UserClient]]:
    clients = [UserClient(member.address.client) for member in cluster.members]
    yield clients
    for client in clients:
        client.__exit__()


@pytest.fixture(scope="module")
def root(clients: list[UserClient]) -> str:
    return enable_auth_with_users(clients[0])


@pytest.fixture(scope="module")
def alice(clients: list[UserClient], root: str) -> str:
    return clients[1].log_in("alice", "wonder")


def outcome(work: Any, *arguments: Any) -> Any:
    try:
        return work(*arguments)
    except RpcFailed as refused:
        return refused.code, refused.text


def catch_up(clients: list[UserClient], token: str) -> None:
    """Make each member apply all writes, because it authorizes watches and renewals from local state."""
    for client in clients:
        client.call(rpc.RangeRequest(key=b"a"), token)


def unary_methods() -> list[tuple[str, Any]]:
    return [
        (method.name, GetMessageClass(method.input_type)())
        for service in SERVICES
        for method in rpc.DESCRIPTOR.services_by_name[service].methods
        if not method.server_streaming and method.name not in OPEN
    ]


def filled(request: Any) -> Any:
    """Fill in a request so that it is valid, and can fail only for lack of a user."""
    for field in ("key", "name", "role", "user"):
        described = request.DESCRIPTOR.fields_by_name.get(field)
        if described is not None:
            setattr(request, field, b"a" if described.type == described.TYPE_BYTES else "a")
    if isinstance(request, rpc.MemberAddRequest | rpc.MemberUpdateRequest):
        request.peerURLs.append("http://127.0.0.1:1")
    if isinstance(request, rpc.LeaseTimeToLiveRequest):
        request.keys = True
    return request


@pytest.mark.parametrize(("name", "request_"), unary_methods(), ids=[n for n, _ in unary_methods()])
def test_unary_calls_require_a_valid_token(clients: list[UserClient], root: str, name: str, request_: Any) -> None:
    for client in clients:
        assert outcome(client.call, filled(request_)) == EMPTY
        assert outcome(client.call, filled(request_), "nonsense.1") == INVALID


@pytest.mark.parametrize(
    ("path", "request_"),
    [
        ("/etcdserverpb.KV/RangeStream", rpc.RangeRequest(key=b"a")),
        ("/etcdserverpb.Maintenance/Snapshot", rpc.SnapshotRequest()),
        ("/dqlite.v1.Admin/Check", admin_pb2.CheckRequest()),
    ],
)
def test_streams_and_admin_calls_require_a_user(
    cluster: Cluster, clients: list[UserClient], root: str, path: str, request_: Any
) -> None:
    stream = clients[0]._channel.unary_stream(path)
    with pytest.raises(grpc.RpcError, match="user name is empty"):
        list(stream(request_.SerializeToString(), timeout=10))


def test_locks_and_elections_require_a_user(clients: list[UserClient], root: str) -> None:
    for path, request_ in (
        ("/v3lockpb.Lock/Lock", lock_pb2.LockRequest(name=b"a", lease=1)),
        ("/v3lockpb.Lock/Unlock", lock_pb2.UnlockRequest(key=b"a/1")),
        ("/v3electionpb.Election/Campaign", election_pb2.CampaignRequest(name=b"a", lease=1)),
        ("/v3electionpb.Election/Leader", election_pb2.LeaderRequest(name=b"a")),
    ):
        with pytest.raises(grpc.RpcError, match="user name is empty"):
            clients[0]._channel.unary_unary(path)(request_.SerializeToString(), timeout=10)


def test_auth_status_needs_no_login(clients: list[UserClient], root: str) -> None:
    for client in clients:
        status = client.call(rpc.AuthStatusRequest())
        assert status.enabled
        assert status.authRevision >= 7


@pytest.mark.parametrize(("name", "request_"), unary_methods(), ids=[n for n, _ in unary_methods()])
def test_administrative_calls_require_the_root_role(
    clients: list[UserClient], root: str, alice: str, name: str, request_: Any
) -> None:
    allowed = {"Range", "Put", "DeleteRange", "Txn", "LeaseGrant", "LeaseRevoke", "MemberList"}
    allowed |= {"LeaseTimeToLive", "LeaseLeases", "Status", "Alarm"}
    result = outcome(clients[2].call, filled(request_), alice)
    if name in allowed:
        assert result not in (EMPTY, DENIED, INVALID)
    else:
        assert result == DENIED


def test_a_new_token_is_immediately_valid_on_every_member(clients: list[UserClient], root: str) -> None:
    for number in range(12):
        token = clients[number % 3].log_in("alice", "wonder")
        put = rpc.PutRequest(key=b"a", value=b"%d" % number)
        clients[(number + 1) % 3].call(put, token)
        local = rpc.RangeRequest(key=b"a", serializable=True)
        clients[(number + 2) % 3].call(local, token)
        clients[number % 3].call(local, None, authorization=f"Bearer {token}")
        clients[number % 3].call(local, None, authorization=token)


@pytest.mark.core
def test_a_revocation_takes_effect_immediately_on_every_member(clients: list[UserClient], root: str) -> None:
    clients[0].call(add_user("bob", "x"), root)
    tokens = [client.log_in("bob", "x") for client in clients]
    for number in range(6):
        client, others = clients[number % 3], clients[:]
        client.call(grant_role("bob", "as"), root)
        for other, token in zip(others, tokens, strict=True):
            assert not other.call(rpc.RangeRequest(key=b"ab"), token).kvs
        client.call(rpc.AuthUserRevokeRoleRequest(name="bob", role="as"), root)
        for other, token in zip(others, tokens, strict=True):
            assert outcome(other.call, rpc.RangeRequest(key=b"ab"), token) == DENIED
            assert outcome(other.call, rpc.PutRequest(key=b"ab"), token) == DENIED
    clients[1].call(rpc.AuthUserDeleteRequest(name="bob"), root)
    for other, token in zip(clients, tokens, strict=True):
        assert outcome(other.call, rpc.PutRequest(key=b"ab"), token) == INVALID


def test_each_watcher_is_authorized_separately(clients: list[UserClient], root: str, alice: str) -> None:
    with clients[2].watch(alice) as stream:
        assert stream.watch_key(b"a", b"b").created
        for key, end in ((b"b", b""), (b"a", b"\0"), (b"", b"")):
            answer = stream.watch_key(key, end)
            assert (answer.created, answer.canceled, answer.watch_id) == (True, True, -1)
            assert answer.cancel_reason == ("rpc error: code = PermissionDenied desc = etcdserver: permission denied")
        clients[0].call(rpc.PutRequest(key=b"ax"), alice)
        assert next(stream).events[0].kv.key == b"ax"
    for token, reason in (
        (None, "code = InvalidArgument desc = etcdserver: user name is empty"),
        ("x", "code = Unauthenticated desc = etcdserver: invalid auth token"),
    ):
        with clients[0].watch(token) as stream:
            answer = stream.watch_key(b"a")
            assert answer.canceled
            assert answer.cancel_reason == f"rpc error: {reason}"


@pytest.mark.core
def test_a_watch_is_cancelled_when_its_read_permission_is_revoked(
    clients: list[UserClient], root: str, alice: str
) -> None:
    clients[0].call(grant("as", b"n"), root)
    catch_up(clients, root)
    streams = [client.watch(alice) for client in clients]
    try:
        for stream in streams:
            for key in (b"a", b"n"):
                assert stream.watch_key(key).created
        clients[1].call(rpc.AuthRoleRevokePermissionRequest(role="as", key=b"n"), root)
        for stream in streams:
            answer = next(stream)
            assert (answer.watch_id, answer.canceled) == (1, True)
            assert answer.cancel_reason.endswith("etcdserver: permission denied")
        clients[1].call(rpc.PutRequest(key=b"n"), root)
        clients[1].call(rpc.PutRequest(key=b"a"), root)
        for stream in streams:
            assert next(stream).events[0].kv.key == b"a"
    finally:
        for stream in streams:
            stream.__exit__()


def test_lease_calls_require_permission_on_the_attached_keys(clients: list[UserClient], root: str, alice: str) -> None:
    for lease, key in ((71, b"al"), (72, b"zl")):
        clients[0].call(rpc.LeaseGrantRequest(ID=lease, TTL=1000), root)
        clients[0].call(rpc.PutRequest(key=key, lease=lease), root)
    catch_up(clients, root)
    assert clients[1].renew(71, alice).TTL == 1000
    for client in clients:
        assert outcome(client.renew, 72, alice) == DENIED
        assert outcome(client.renew, 71) == EMPTY
        assert outcome(client.renew, 71, "x") == INVALID
        look = rpc.LeaseTimeToLiveRequest(ID=72, keys=True)
        assert outcome(client.call, look, alice) == DENIED
        assert list(client.call(look, root).keys) == [b"zl"]
        assert client.call(rpc.LeaseTimeToLiveRequest(ID=72), alice).grantedTTL == 1000
        assert outcome(client.call, rpc.LeaseLeasesRequest(), alice) == DENIED
        assert outcome(client.call, rpc.LeaseRevokeRequest(ID=72), alice) == DENIED
        taken = rpc.PutRequest(key=b"ay", lease=72)
        assert outcome(client.call, taken, alice) == DENIED
    clients[2].call(rpc.LeaseRevokeRequest(ID=71), alice)
    clients[2].call(rpc.LeaseRevokeRequest(ID=72), root)


def post(cluster: Cluster, number: int, path: str, body: Any, token: str = "") -> Any:
    address = cluster.members[number].address.client
    headers = {"Authorization": token} if token else {}
    request_ = urllib.request.Request(f"http://{address}/v3/{path}", json.dumps(body).encode(), headers)
    try:
        with urllib.request.urlopen(request_, timeout=10) as response:
            return response.status, json.load(response)
    except urllib.error.HTTPError as error:
        with error:
            return error.code, json.load(error)


@pytest.mark.core
def test_the_gateway_authenticates_by_the_authorization_header(cluster: Cluster, root: str) -> None:
    status, answer = post(cluster, 0, "kv/range", {"key": "YQ=="})
    assert (status, answer["message"]) == (400, EMPTY[1])
    status, answer = post(cluster, 1, "auth/authenticate", {"name": "alice", "password": "wonder"})
    token = answer["token"]
    assert post(cluster, 2, "kv/put", {"key": "YQ=="}, token)[0] == 200
    assert post(cluster, 2, "kv/put", {"key": "Yg=="}, token)[0] == 403
    assert post(cluster, 2, "kv/put", {"key": "YQ=="}, "Bearer " + token)[0] == 200
    assert post(cluster, 2, "kv/put", {"key": "YQ=="}, "x")[0] == 401
    assert post(cluster, 2, "auth/user/list", {}, root)[1]["users"][:1] == ["alice"]
    role = post(cluster, 2, "auth/role/get", {"role": "as"}, token)[1]
    assert role["perm"] == [{"permType": "READWRITE", "key": "YQ==", "range_end": "Yg=="}]


def test_the_command_line_logs_in(cluster: Cluster, root: str) -> None:
    endpoints = ",".join(f"http://{endpoint}" for endpoint in cluster.endpoints)
    command = [sys.executable, "-m", "dqlite_py", "member", "list", f"--endpoints={endpoints}"]
    refused = run(command)
    assert refused.returncode == 1
    assert "user name is empty" in refused.stderr
    assert "--user" in refused.stderr
    listed = run([*command, "--user=alice:wonder"])
    assert listed.returncode == 0, listed.stderr
    assert all(member.name in listed.stdout for member in cluster.members)
    wrong = run([*command, "--user=alice:x"])
    assert "authentication failed, invalid user ID or password" in wrong.stderr


def test_users_and_tokens_survive_failovers_and_restarts(cluster: Cluster, root: str) -> None:
    for round_ in range(2):
        leader = leader_of(cluster, root)
        leader.kill()
        others = [member for member in cluster.members if member is not leader]
        for member in others:
            with UserClient(member.address.client) as client:
                put = rpc.PutRequest(key=b"a", value=b"%d" % round_)
                eventually(partial(client.call, put, root), "a write by root")
                assert outcome(client.call, put) == EMPTY
        leader.start(wait=False)
        with UserClient(leader.address.client) as client:
            local = rpc.RangeRequest(key=b"a")
            eventually(partial(client.call, local, root), "the member serves root again")
            assert outcome(client.call, local) == EMPTY


def leader_of(cluster: Cluster, token: str) -> Any:
    def find() -> Any:
        by_id = {}
        leaders = set()
        for member in cluster.running():
            with UserClient(member.address.client) as client:
                status = client.call(rpc.StatusRequest(), token)
                by_id[status.header.member_id] = member
                leaders.add(status.leader)
        return by_id.get(leaders.pop()) if len(leaders) == 1 else None

    return eventually(find, "agreement on a leader")


def test_disabling_auth_allows_anonymous_calls_and_invalidates_tokens(
    clients: list[UserClient], cluster: Cluster, root: str
) -> None:
    clients[0].call(grant("as", b"q"), root)  # a connection that outlived the restarts
    clients[1].call(rpc.AuthDisableRequest(), root)
    for client in clients:
        client.call(rpc.PutRequest(key=b"zz"))
        client.call(rpc.PutRequest(key=b"zz"), root)  # etcd behaviour: the token is ignored
        not_enabled = ("FAILED_PRECONDITION", "etcdserver: authentication is not enabled")
        assert outcome(client.log_in, "root", "secret") == not_enabled
    clients[0].call(rpc.AuthEnableRequest())
    for client in clients:
        assert outcome(client.call, rpc.PutRequest(key=b"zz"), root) == INVALID

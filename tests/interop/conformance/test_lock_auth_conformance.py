"""Authorization of locks and elections, compared with the real etcd 3.5.1.

Every response must be equal, with two exceptions. An observer without read permission gets an
error, whereas etcd ends its stream normally. A waiter whose deadline passes has its key deleted,
whereas etcd attempts the delete without the user's credentials and leaves the key.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from dqlite_py.pb import auth_pb2
from dqlite_py.pb import election_pb2 as election
from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import EtcdClient, RpcFailed
from harness.processes import Cluster, eventually
from harness.products import Etcd, Options, under_test
from tests.kit.clients.lock_client import LockClient

pytestmark = pytest.mark.process

AUTH = "/etcdserverpb.Auth/"
USERS = {"root": "secret", "worker": "password"}
LEASES = {"": 31, "nonsense": 32, "worker": 33, "root": 34}
WAITER = 35
# The worker may read and write below mine/, read below seen/, and nothing else.
NAMES = (b"mine", b"seen", b"other")
LONG_AGO = 1


def call_auth(client: EtcdClient, method: str, request: Any) -> bytes:
    return client.raw(AUTH + method, request.SerializeToString())


def set_up(client: EtcdClient) -> dict[str, str]:
    """Enable authentication, and return a token for each kind of caller."""
    for lease in (*LEASES.values(), WAITER):
        client.grant(600, lease)
    for name, password in USERS.items():
        call_auth(client, "UserAdd", rpc.AuthUserAddRequest(name=name, password=password))
        call_auth(client, "RoleAdd", rpc.AuthRoleAddRequest(name=name))
        call_auth(client, "UserGrantRole", rpc.AuthUserGrantRoleRequest(user=name, role=name))
    for kind, key in ((auth_pb2.Permission.READWRITE, b"mine/"), (auth_pb2.Permission.READ, b"seen/")):
        perm = auth_pb2.Permission(permType=kind, key=key, range_end=key[:-1] + b"0")
        request = rpc.AuthRoleGrantPermissionRequest(name="worker", perm=perm)
        call_auth(client, "RoleGrantPermission", request)
    call_auth(client, "AuthEnable", rpc.AuthEnableRequest())
    tokens = {"": "", "nonsense": "abcdefghijklmnop.1"}
    for name, password in USERS.items():
        request = rpc.AuthenticateRequest(name=name, password=password)
        answered = rpc.AuthenticateResponse.FromString(call_auth(client, "Authenticate", request))
        tokens[name] = answered.token
    return tokens


Side = tuple[str, dict[str, str]]  # a member's address, tokens by kind of caller


@pytest.fixture(scope="module")
def sides() -> Iterator[tuple[Side, Side]]:
    options = Options(extra=("--bcrypt-cost=4",))
    with Cluster(under_test(), options=options) as ours, Cluster(Etcd(), 1, options=options) as theirs:
        pair = []
        for cluster in (ours, theirs):
            member = cluster.start().members[-1]
            pair.append((member.address.client, set_up(member.client)))
        yield pair[0], pair[1]


def outcome(call: Callable[[], Any]) -> str:
    try:
        found = call()
    except RpcFailed as refused:
        return f"{refused.code}: {refused.text}"
    for field in ("cluster_id", "member_id", "raft_term"):
        if "header" in found.DESCRIPTOR.fields_by_name:
            found.header.ClearField(field)
    return str(found)


def outcomes(side: Side, caller: str) -> list[str]:
    """Return the result of each call for one caller and each name."""
    address, tokens = side
    lease, found = LEASES[caller], []
    with LockClient(address, tokens[caller]) as client:
        for name in NAMES:
            key = name + b"/%x" % lease
            leader = election.LeaderKey(name=name, key=key, rev=LONG_AGO, lease=lease)
            found += [
                outcome(lambda name=name: client.lock(name, lease)),
                outcome(lambda key=key: client.unlock(key)),
                outcome(lambda name=name: client.leader(name)),
                outcome(lambda name=name: client.campaign(name, lease, b"v")),
                outcome(lambda name=name: client.leader(name)),
                outcome(lambda leader=leader: client.proclaim(leader, b"w")),
                outcome(lambda leader=leader: client.resign(leader)),
                outcome(lambda key=key: client.unlock(key)),
            ]
    return found


@pytest.mark.parametrize("caller", LEASES)
def test_every_caller_gets_the_same_responses_as_from_etcd(sides: tuple[Side, Side], caller: str) -> None:
    ours, theirs = sides
    expected = outcomes(theirs, caller)
    assert outcomes(ours, caller) == expected
    refused = [text.startswith("UNKNOWN: etcdserver:") for text in expected]
    assert any(refused) == (caller != "root")
    assert all(refused) == (caller in {"", "nonsense"})


@pytest.mark.parametrize("name", NAMES)
def test_an_observer_without_read_permission_gets_an_error(sides: tuple[Side, Side], name: bytes) -> None:
    (address, tokens), _ = sides
    with LockClient(address, tokens["root"]) as root:
        leader = root.campaign(name, LEASES["root"], b"value").leader
        with LockClient(address, tokens["worker"]) as worker:
            observed = worker.observe(name)
            if name == b"other":
                with pytest.raises(RpcFailed, match="permission denied"):
                    next(observed)
            else:
                assert next(observed).value == b"value"
            observed.close()
        root.resign(leader)


def test_a_timed_out_waiter_deletes_its_key_with_its_own_permissions(sides: tuple[Side, Side]) -> None:
    (address, tokens), _ = sides
    with LockClient(address, tokens["worker"]) as worker:
        key = worker.lock(b"mine", LEASES["worker"]).key
        with pytest.raises(RpcFailed, match="DEADLINE_EXCEEDED"):
            worker.lock(b"mine", WAITER, timeout_s=0.5)

        def line() -> list[bytes]:
            request = rpc.RangeRequest(key=b"mine/", range_end=b"mine0")
            found = worker.call("/etcdserverpb.KV/Range", request, rpc.RangeResponse)
            return [one.key for one in found.kvs]

        eventually(lambda: line() == [key], "the waiter's key is gone")
        worker.unlock(key)

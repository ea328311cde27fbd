"""The same auth requests against three members of this server and one real etcd 3.5.1.

Every response must be equal except for cluster and member IDs, terms and tokens. These cases are
left out, because this server is deliberately stricter than etcd 3.5.1 or follows a later etcd:

- AuthStatus while authentication is enabled: since 3.7, any client may call it.
- LeaseGrant, LeaseRevoke, LeaseTimeToLive and LeaseLeases without a user: 3.5.1 allows them.
- LeaseTimeToLive and LeaseLeases with keys that the user may not read: 3.5.1 returns the keys.
- A put with ``prev_kv`` or a lease inside a transaction: 3.5.1 authorizes neither there.
- Compact: 3.5.1 allows it for any client.
- Nested transactions: 3.5.1 does not authorize their operations.
- Permissions for an empty range: 3.5.1 grants them.
- RoleGet of root: 3.5.1 returns only what was explicitly granted.
- A token while authentication is disabled: 3.5.1 rejects an unknown one.
- Updating one of two permissions with the same key: 3.5.1 may add it twice.
- The Maintenance calls and MemberList, whose messages and required permissions have changed.

``DIFFERENTIAL_SEEDS=1,2,3`` sets the seeds, ``DIFFERENTIAL_REQUESTS=1000`` the number of requests.
"""

from __future__ import annotations

import os
from random import Random
from typing import Any

import pytest

from dqlite_py.etcd.auth.state import is_valid_range
from dqlite_py.pb import rpc_pb2 as rpc
from harness.processes import Cluster
from tests.kit.clients.users import UserClient, add_user, permission

SEEDS = [int(seed) for seed in os.environ.get("DIFFERENTIAL_SEEDS", "1,2").split(",")]
REQUESTS = int(os.environ.get("DIFFERENTIAL_REQUESTS", "300"))
USERS = ("root", "alice", "bob", "carol", "")
ROLES = ("root", "reader", "writer", "")
KEYS = (b"a", b"aa", b"ab", b"b", b"c")
ENDS = (b"", b"", b"ab", b"b", b"c", b"d", b"\0")
PASSWORDS = ("", "x", "secret")

pytestmark = pytest.mark.process


class AuthRequestGenerator:
    """Generates random requests on only a few users, roles and keys, so that they interact."""

    def __init__(self, random: Random) -> None:
        self._random = random

    def next(self) -> Any:
        make = self._random.choices(
            (self.manage_user, self.manage_role, self.operate, self.lease, self.switch), (4, 4, 8, 1, 1)
        )[0]
        return make()

    def manage_user(self) -> Any:
        pick = self._random.choice
        user, role, password = pick(USERS), pick(ROLES), pick(PASSWORDS)
        return pick(
            (
                add_user(user, password),
                add_user(user, password, options={"no_password": pick((True, False))}),
                rpc.AuthUserDeleteRequest(name=user),
                rpc.AuthUserChangePasswordRequest(name=user, password=password),
                rpc.AuthUserGrantRoleRequest(user=user, role=role),
                rpc.AuthUserGrantRoleRequest(user=user, role=role),
                rpc.AuthUserGrantRoleRequest(user=user, role=role),
                rpc.AuthUserRevokeRoleRequest(name=user, role=role),
                rpc.AuthUserGetRequest(name=user),
                rpc.AuthUserListRequest(),
            )
        )

    def manage_role(self) -> Any:
        pick = self._random.choice
        role, key, end = pick(ROLES), pick(KEYS), pick(ENDS)
        if not is_valid_range(key, end):
            end = b""
        granted = permission(key, end, pick((0, 1, 2)))
        return pick(
            (
                rpc.AuthRoleAddRequest(name=role),
                rpc.AuthRoleDeleteRequest(role=role),
                rpc.AuthRoleGrantPermissionRequest(name=role, perm=granted),
                rpc.AuthRoleGrantPermissionRequest(name=role, perm=granted),
                rpc.AuthRoleGrantPermissionRequest(name=role, perm=granted),
                rpc.AuthRoleGrantPermissionRequest(name=role),
                rpc.AuthRoleRevokePermissionRequest(role=role, key=key, range_end=end),
                rpc.AuthRoleGetRequest(role=pick(ROLES[1:])),
                rpc.AuthRoleListRequest(),
            )
        )

    def operate(self) -> Any:
        pick = self._random.choice
        key, end = pick(KEYS), pick(ENDS)
        return pick(
            (
                self.range(),
                rpc.PutRequest(key=key, value=b"v", prev_kv=pick((True, False))),
                rpc.PutRequest(key=key, value=b"v"),
                rpc.DeleteRangeRequest(key=key, range_end=end, prev_kv=pick((True, False))),
                rpc.TxnRequest(
                    compare=[rpc.Compare(key=pick(KEYS), range_end=pick(ENDS))],
                    success=[self.op() for _ in range(pick((0, 1, 2)))],
                    failure=[self.op() for _ in range(pick((0, 1)))],
                ),
            )
        )

    def range(self) -> rpc.RangeRequest:
        pick = self._random.choice
        return rpc.RangeRequest(key=pick(KEYS), range_end=pick(ENDS), serializable=pick((True, False)))

    def op(self) -> rpc.RequestOp:
        pick = self._random.choice
        deleted = rpc.DeleteRangeRequest(key=b"z" + pick(KEYS), prev_kv=pick((True, False)))
        return pick(
            (
                rpc.RequestOp(request_range=self.range()),
                rpc.RequestOp(request_put=rpc.PutRequest(key=pick(KEYS), value=b"t")),
                rpc.RequestOp(request_delete_range=deleted),
            )
        )

    def lease(self) -> Any:
        pick = self._random.choice
        number = pick((1, 2))
        return pick(
            (
                rpc.LeaseGrantRequest(ID=number, TTL=10_000),
                rpc.LeaseRevokeRequest(ID=number),
                rpc.PutRequest(key=pick(KEYS), lease=number),
            )
        )

    def switch(self) -> Any:
        pick = self._random.choice
        return pick(
            (rpc.AuthEnableRequest(), rpc.AuthEnableRequest(), rpc.AuthEnableRequest(), rpc.AuthDisableRequest())
        )


class TokenPairs:
    """Each user's token on both servers. A login must succeed on both or on neither."""

    def __init__(self) -> None:
        self.known: dict[str, tuple[str, str]] = {}
        self.needed = True

    def log_in(self, ours: UserClient, theirs: UserClient, request: Any) -> None:
        answers = [client.outcome(request) for client in (ours, theirs)]
        assert answers[0] == answers[1], request
        if answers[0][0] == "AuthenticateResponse":
            self.known[request.name] = (
                ours.log_in(request.name, request.password),
                theirs.log_in(request.name, request.password),
            )

    def for_user(self, user: str) -> tuple[str | None, str | None]:
        return self.known.get(user, (None, None)) if self.needed else (None, None)

    def track_auth_state(self, request: Any, answer: Any) -> None:
        """Track whether authentication is enabled, so that tokens are needed."""
        if answer[0] in ("AuthEnableResponse", "AuthDisableResponse"):
            self.needed = isinstance(request, rpc.AuthEnableRequest)


FIRST = (
    add_user("root", "secret"),
    rpc.AuthUserGrantRoleRequest(user="root", role="root"),
    add_user("alice", "secret"),
    rpc.AuthRoleAddRequest(name="reader"),
    rpc.AuthRoleGrantPermissionRequest(name="reader", perm=permission(b"a", b"b", 0)),
    rpc.AuthUserGrantRoleRequest(user="alice", role="reader"),
    rpc.AuthEnableRequest(),
)


def is_serializable(request: Any) -> bool:
    """Return whether a member serves the request from its local state, which may be stale."""
    if isinstance(request, rpc.TxnRequest):
        return all(operation.request_range.serializable for operation in (*request.success, *request.failure))
    return isinstance(request, rpc.RangeRequest) and request.serializable


def is_comparable(request: Any, user: str) -> bool:
    """Return whether 3.5.1 and this server treat the request alike; see the module docstring."""
    leases = (rpc.LeaseGrantRequest, rpc.LeaseRevokeRequest)
    return bool(user) or not isinstance(request, leases)


@pytest.mark.parametrize("seed", SEEDS)
def test_users_get_the_same_responses_from_both_servers(seed: int, pair: tuple[Cluster, Cluster]) -> None:
    random = Random(seed)
    cluster, oracle = pair
    requests, tokens = AuthRequestGenerator(random), TokenPairs()
    members = [UserClient(member.address.client) for member in cluster.members]
    with UserClient(oracle.members[0].address.client) as theirs:
        for request in FIRST:
            assert members[0].outcome(request) == theirs.outcome(request), request
        for number in range(REQUESTS):
            ours = random.choice(members)
            if random.random() < 0.1 or not tokens.known:
                name, password = random.choice(USERS[:3]), random.choice(PASSWORDS)
                login = rpc.AuthenticateRequest(name=name, password=password)
                tokens.log_in(ours, theirs, login)
                continue
            request, user = requests.next(), random.choice([*tokens.known, *tokens.known, ""])
            if not is_comparable(request, user):
                continue
            mine, etcds = tokens.for_user(user)
            if tokens.needed and random.random() < 0.03:
                mine = etcds = "nonsense"
            answer = ours.outcome(request, mine)
            if is_serializable(request):
                ours.outcome(rpc.RangeRequest(key=b"a"), mine)  # local state catches up
                answer = ours.outcome(request, mine)
            expected = theirs.outcome(request, etcds)
            assert answer == expected, f"request {number} of {user!r}: {request}"
            tokens.track_auth_state(request, answer)
    for member in members:
        member.__exit__()

"""The ``auth`` workload: users access keys while their permissions and passwords change.

A right is one user's access to one key range. Half of the rights are granted and revoked as
permissions of the user's role, and the other half by granting and revoking a role. Regular users
get new passwords. Guests, who have no rights, are deleted and recreated. Clients also try old
passwords, invalidated tokens, and no token at all.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Any

from dqlite_py.pb import auth_pb2 as auth
from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import EtcdClient, Login, RpcFailed, prefix_end
from jepsen.checkers.permissions import BAD_LOGIN, DENIED, DONE, NO_LOGIN, ROOT, check_permissions
from jepsen.checkers.result import Result
from jepsen.history import Event, Operation
from jepsen.workloads.session import TIMEOUT_S, Reply, Session, put
from jepsen.workloads.workload import RunSize, Workload

USERS = ("u0", "u1", "u2", "u3")
GUESTS = ("g0", "g1")
RIGHTS_PER_USER = 2
SPARE_ROLES = 24
KEYS_PER_RANGE = 3
KNOWN_TOKENS = 8
FORGED = "abcdefghijklmnop.7"
CLOSING_S = 20.0
OUTCOMES = {
    "etcdserver: permission denied": DENIED,
    "etcdserver: invalid auth token": BAD_LOGIN,
    "etcdserver: authentication failed, invalid user ID or password": BAD_LOGIN,
    "etcdserver: user name is empty": NO_LOGIN,
}


@dataclass
class Right:
    """One user's access to one range. If ``role`` is set, granting that role gives the access."""

    user: str
    range: str
    role: str | None
    granted: bool = False


@dataclass
class Account:
    """The password versions of a user that may currently be valid."""

    versions: list[int] = field(default_factory=list)
    newest: int = 0


Token = tuple[str, int]
"""A token, and the version of the password that obtained it."""


class AuthWorkload(Workload):
    """Sends requests as users whose rights, passwords and accounts keep changing."""

    name = "auth"
    flags = ("--bcrypt-cost=4",)  # otherwise password hashing would take most of the CPU
    login = Login(ROOT, "secret")

    def __init__(self, random: Random, scale: RunSize) -> None:
        super().__init__(random, scale)
        self._values = itertools.count()
        self._ranges = itertools.count()
        self._accounts = {name: Account() for name in (*USERS, *GUESTS)}
        self._roles: list[tuple[str, str]] = []
        self._rights: list[Right] = []
        self._tokens: list[dict[str, list[Token]]] = [{} for _ in range(scale.clients)]

    def open(self, session: Session) -> None:
        call = session.cluster.nodes[0].client.call
        call(rpc.AuthUserAddRequest(name=ROOT, password=self.login.password))
        call(rpc.AuthUserGrantRoleRequest(user=ROOT, role=ROOT))
        for name in USERS:
            self._set_password(session, name, exists=False)
            call(rpc.AuthRoleAddRequest(name=f"of-{name}"))
            call(rpc.AuthUserGrantRoleRequest(user=name, role=f"of-{name}"))
        for _ in range(SPARE_ROLES):
            name = self._new_range()
            call(rpc.AuthRoleAddRequest(name=f"on-{name}"))
            call(grant_request(f"on-{name}", name))
            self._roles.append((f"on-{name}", name))
        call(rpc.AuthEnableRequest())
        self._rights = [
            self._right(name, by_role=number % 2 == 0) for name in USERS for number in range(RIGHTS_PER_USER)
        ]

    def _new_range(self) -> str:
        return f"p{next(self._ranges)}/"

    def _right(self, user: str, *, by_role: bool) -> Right:
        """Return a right that has never been granted, on a new range."""
        if by_role and self._roles:
            role, keys = self._roles.pop()
            return Right(user, keys, role)
        return Right(user, self._new_range(), None)

    def step(self, session: Session) -> None:
        kind = session.random.random()
        if kind < 0.12:
            self._change_right(session)
        elif kind < 0.16:
            self._change_account(session)
        elif kind < 0.20:
            self._send_unauthenticated(session)
        elif kind < 0.25:
            self._read_or_write(session, ROOT, session.random.choice(self._rights).range, None)
        else:
            self._act_as_user(session)

    def _change_right(self, session: Session) -> None:
        mine = range(session.number, len(self._rights), self.scale.clients)
        if not mine:
            return
        place = session.random.choice(mine)
        right = self._rights[place]
        value = {"user": right.user, "range": right.range, "may": not right.granted}
        process = session.process
        key = f"{right.user} {right.range}"
        if _change(session, "permit", key, value, toggle_request(right)) is not None:
            right.granted = not right.granted
        elif session.process != process:
            # The change may take effect at any time, so this right can no longer be checked.
            self._rights[place] = self._right(right.user, by_role=right.role is not None)

    def _change_account(self, session: Session) -> None:
        names = list(self._accounts)
        mine = names[session.number :: self.scale.clients]
        if not mine:
            return
        name = session.random.choice(mine)
        if name in USERS:
            self._set_password(session, name, exists=True)
        elif not self._accounts[name].versions:
            self._set_password(session, name, exists=False)
        else:
            request = rpc.AuthUserDeleteRequest(name=name)
            value = {"user": name, "version": None}
            if _change(session, "password", name, value, request) is not None:
                self._accounts[name].versions = []

    def _set_password(self, session: Session, name: str, *, exists: bool) -> None:
        account = self._accounts[name]
        account.newest += 1
        version = account.newest
        kind = rpc.AuthUserChangePasswordRequest if exists else rpc.AuthUserAddRequest
        request = kind(name=name, password=f"{name}.{version}")
        value = {"user": name, "version": version}
        if _change(session, "password", name, value, request) is not None:
            account.versions = [version]
        else:
            account.versions = [*account.versions, version]

    def _act_as_user(self, session: Session) -> None:
        """Read or write as a user, usually within one of the user's rights, or log in."""
        random = session.random
        right = random.choice(self._rights)
        user = right.user if random.random() < 0.85 else random.choice((*USERS, *GUESTS))
        tokens = self._tokens[session.number].setdefault(user, [])
        if not tokens or random.random() < 0.02:
            self._log_in(session, user, tokens)
            return
        token = tokens[-1] if random.random() < 0.9 else random.choice(tokens)
        outcome = self._read_or_write(session, user, right.range, token)
        if outcome == BAD_LOGIN and token == tokens[-1]:
            self._log_in(session, user, tokens)

    def _log_in(self, session: Session, user: str, tokens: list[Token]) -> None:
        account = self._accounts[user]
        if account.versions and session.random.random() < 0.8:
            version = session.random.choice(account.versions)
        else:
            version = session.random.randint(max(0, account.newest - 3), account.newest)
        found: list[str] = []

        def call(client: EtcdClient) -> dict[str, Any]:
            found.append(client.log_in(Login(user, f"{user}.{version}"), TIMEOUT_S))
            return {}

        _perform_deniable(session, "login", user, {"user": user, "version": version}, call)
        if found:
            tokens.append((found[0], version))
            del tokens[:-KNOWN_TOKENS]

    def _read_or_write(self, session: Session, user: str, keys: str, token: Token | None) -> str | None:
        """Read or write as a user or as root, and return the outcome."""
        text, version = token or ("", None)
        value: dict[str, Any] = {"user": user, "range": keys, "version": version}
        node = session.pick_server()
        reads = user == ROOT or session.random.random() < 0.5
        if not reads:
            value["value"] = next(self._values)
        request = read_request(keys) if reads else write_request(keys, value["value"], session.random)

        def call(client: EtcdClient) -> dict[str, Any]:
            caller = node.client if user == ROOT else client
            return {"values": values_of(caller.call(request, TIMEOUT_S, token=text))}

        f = "read" if reads else "write"
        return _perform_deniable(session, f, keys, value, call, reads_only=reads, node=node)

    def _send_unauthenticated(self, session: Session) -> None:
        random = session.random
        keys = random.choice(self._rights).range
        forged = random.random() < 0.5
        reads = random.random() < 0.5
        number = None if reads else next(self._values)
        request = read_request(keys) if number is None else write_request(keys, number, random)
        value = {"token": "forged" if forged else "none", "range": keys, "value": number}

        def call(client: EtcdClient) -> dict[str, Any]:
            response = client.call(request, TIMEOUT_S, token=FORGED if forged else "")
            return {"values": values_of(response)}

        _perform_deniable(session, "intrude", keys, value, call, reads_only=reads)

    def close(self, session: Session) -> None:
        """Read everything that was written."""
        session.retry_until(lambda: self._read_or_write(session, ROOT, "p", None) is not None, within_s=CLOSING_S)

    def check(self, operations: Sequence[Operation], events: Sequence[Event]) -> list[Result]:
        return [check_permissions(operations, time_limit_s=self.scale.check_limit_s)]


def _change(session: Session, f: str, key: str, value: Any, request: Any) -> Reply | None:
    """Send a change of users or roles as root, and record it."""
    node = session.pick_server()

    def call(_: EtcdClient) -> Reply:
        node.client.call(request, TIMEOUT_S)
        return Reply(value)

    return session.perform(f, call, key=key, value=value, node=node)


def _perform_deniable(
    session: Session, f: str, key: str, value: Any, call: Callable[[EtcdClient], dict[str, Any]], **more: Any
) -> str | None:
    """Run and record a request that may be denied. A denial counts as its result."""

    def judge(client: EtcdClient) -> Reply:
        try:
            return Reply({"outcome": DONE, **call(client)})
        except RpcFailed as error:
            if error.text not in OUTCOMES:
                raise
            return Reply({"outcome": OUTCOMES[error.text]})

    reply = session.perform(f, judge, key=key, value=value, **more)
    return None if reply is None else str(reply.value["outcome"])


def grant_request(role: str, keys: str) -> rpc.AuthRoleGrantPermissionRequest:
    """Return the request that lets a role read and write a range."""
    start = keys.encode()
    kind = auth.Permission.READWRITE
    permission = auth.Permission(permType=kind, key=start, range_end=prefix_end(start))
    return rpc.AuthRoleGrantPermissionRequest(name=role, perm=permission)


def toggle_request(right: Right) -> Any:
    """Return the request that grants a right, or revokes it if it is granted."""
    if right.role is not None:
        kind = rpc.AuthUserRevokeRoleRequest if right.granted else rpc.AuthUserGrantRoleRequest
        return kind(**{"name" if right.granted else "user": right.user, "role": right.role})
    role, start = f"of-{right.user}", right.range.encode()
    if right.granted:
        end = prefix_end(start)
        return rpc.AuthRoleRevokePermissionRequest(role=role, key=start, range_end=end)
    return grant_request(role, right.range)


def read_request(keys: str) -> rpc.RangeRequest:
    """Return the request that reads a range."""
    return rpc.RangeRequest(key=keys.encode(), range_end=prefix_end(keys.encode()))


def write_request(keys: str, value: int, random: Random) -> Any:
    """Return a request that writes a key of a range: a put, or a transaction that reads too."""
    key = f"{keys}{random.randrange(KEYS_PER_RANGE)}"
    if random.random() < 0.5:
        return rpc.PutRequest(key=key.encode(), value=b"%d" % value)
    read = rpc.RequestOp(request_range=read_request(keys))
    return rpc.TxnRequest(success=[read, put(key, str(value))])


def values_of(response: Any) -> list[int]:
    """Return the values in a range or transaction response."""
    if isinstance(response, rpc.TxnResponse):
        response = response.responses[0].response_range
    return [int(kv.value) for kv in response.kvs] if isinstance(response, rpc.RangeResponse) else []

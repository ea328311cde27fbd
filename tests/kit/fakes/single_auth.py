"""Authentication, keys and leases on a single replica, without a server."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from random import Random
from typing import Any, TypeVar

from dqlite_py.etcd.auth.passwords import MIN_BCRYPT_COST, PasswordHasher
from dqlite_py.etcd.auth.service import AuthService
from dqlite_py.etcd.auth.state import Caller
from dqlite_py.etcd.auth.tokens import SimpleTokens
from dqlite_py.etcd.kv.service import AuthCommandWriter
from dqlite_py.pb import rpc_pb2 as rpc
from tests.kit.clients.users import add_user, grant, grant_role
from tests.kit.fakes.single_etcd import SingleEtcd

T = TypeVar("T")

TTL_S = 100.0


class SingleAuth(SingleEtcd):
    """A one-replica auth service. ``populate`` adds root and alice, who may use keys a to b."""

    def __init__(self) -> None:
        super().__init__()
        self.now_s = 0.0
        self.book = self.machine.auth
        self.commands = AuthCommandWriter(self.replica, self.machine)
        self.tokens = SimpleTokens(self.replica, self.book, self.commands, Random(1), lambda: self.now_s, ttl_s=TTL_S)
        self.auth = AuthService(self.replica, self.book, self.commands, self.tokens, PasswordHasher(MIN_BCRYPT_COST))

    def run(self, work: Awaitable[T]) -> T:
        async def wait() -> T:
            return await work

        return asyncio.run(wait())

    def change(self, request: Any, caller: Caller | None = None) -> Any:
        """Change users or roles; passwords are hashed first."""
        if isinstance(request, rpc.AuthUserAddRequest):
            return self.run(self.auth.user_add(request, caller))
        if isinstance(request, rpc.AuthUserChangePasswordRequest):
            return self.run(self.auth.user_change_password(request, caller))
        return self.run(self.auth.apply_change(request, caller))

    def populate(self, *, enable: bool = True) -> None:
        self.change(add_user("root", "secret"))
        self.change(grant_role("root", "root"))
        self.change(add_user("alice", "wonder"))
        self.change(rpc.AuthRoleAddRequest(name="as"))
        self.change(grant("as", b"a", b"b"))
        self.change(grant_role("alice", "as"))
        if enable:
            self.change(rpc.AuthEnableRequest())

    def who(self, name: str) -> Caller:
        """Return the user as a caller authenticated at the current auth revision."""
        return Caller(name, self.book.state.revision)

    @property
    def root(self) -> Caller:
        return self.who("root")

    @property
    def alice(self) -> Caller:
        return self.who("alice")

    def log_in(self, name: str, password: str) -> str:
        request = rpc.AuthenticateRequest(name=name, password=password)
        return self.run(self.auth.authenticate(request)).token

    def caller_of(self, token: str) -> Caller:
        return self.run(self.tokens.identify_caller(token))

"""Authentication on three simulated members under crashes and network partitions.

One client changes users on random members, and reads keys on others with a token that it obtained
once. Every response must be consistent with the earlier ones: no member may use an auth state older
than one that another member has acknowledged.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Coroutine
from pathlib import Path
from typing import Any

import pytest

from dqlite_py.errors import OutcomeUnknown, RequestRefused
from dqlite_py.etcd.auth import tables
from dqlite_py.etcd.auth.passwords import MIN_BCRYPT_COST, PasswordHasher
from dqlite_py.etcd.auth.refusals import PermissionDenied, UserEmpty
from dqlite_py.etcd.auth.service import AuthService
from dqlite_py.etcd.auth.state import Caller
from dqlite_py.etcd.auth.tokens import SimpleTokens
from dqlite_py.etcd.kv.service import AuthCommandWriter
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.server.api import auth, kv
from dqlite_py.server.api.gate import AccessGate
from dqlite_py.server.api.header import HeaderFiller
from dqlite_py.server.api.routes import CallContext, Route, routes_by_path
from tests.etcd.auth.accounts import SETUP_REQUESTS
from tests.kit.clients.users import grant_role
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.scenarios import isolate, others_than, run_virtual

STEPS = 60
LIMIT_S = 900.0
RETRY_TIMEOUT_S = 30.0


class UserMember(SimReplica):
    """A simulated member with authentication, whose calls go through the gate."""

    def services(self) -> list[Coroutine[Any, Any, None]]:
        commands = AuthCommandWriter(self.replica, self.machine)
        clock = self.clock(asyncio.get_running_loop())
        self.tokens = SimpleTokens(
            self.replica,
            self.machine.auth,
            commands,
            random.Random(f"{self.cluster.seed}/{self.name}/{self.lives}/tokens"),
            clock.now_s,
            ttl_s=LIMIT_S,
        )
        self.auth = AuthService(self.replica, self.machine.auth, commands, self.tokens, PasswordHasher(MIN_BCRYPT_COST))
        headers = HeaderFiller(self.replica)
        routes = [*kv.routes(self.kv, headers), *auth.routes(self.auth, headers)]
        self.calls: dict[str, Route] = routes_by_path(AccessGate(self.auth).guard_routes(routes))
        return [*super().services(), self.auth.run()]

    async def call(self, method: str, request: Any, token: str = "") -> Any:
        """Make a call as a client does."""
        route = self.calls[f"/etcdserverpb.{method}"]
        return await route.handler(request, CallContext({"token": token} if token else {}))


class UserCluster(SimCluster):
    def make_member(self, number: int) -> SimReplica:
        return UserMember(self, number)


async def call_until_response(cluster: SimCluster, method: str, request: Any, token: str = "") -> Any:
    """Heal all faults and retry until a member responds. A rejection of the request is raised."""
    cluster.network.heal()
    for member in cluster.members:
        if not member.up:
            await member.start()
    deadline_s = asyncio.get_running_loop().time() + RETRY_TIMEOUT_S
    while True:
        for member in cluster.members:
            assert asyncio.get_running_loop().time() < deadline_s, f"nobody answers {method}"
            try:
                async with asyncio.timeout(8.0):
                    return await member.call(method, request, token)
            except (OutcomeUnknown, TimeoutError):
                continue
        await asyncio.sleep(0.1)


class RoleModel:
    """One client's model of whether alice has her role, according to the responses so far."""

    def __init__(self, cluster: SimCluster, seed: int) -> None:
        self._cluster = cluster
        self._random = random.Random(f"{seed}/story")
        self._root = self._alice = ""
        self._granted = False
        self.history: list[str] = []

    async def begin(self) -> None:
        for request in SETUP_REQUESTS:
            await self._cluster.members[0].call(f"Auth/{_METHODS[type(request)]}", request)
        for name in ("root", "alice"):
            member = self._cluster.members[1]
            state = await member.auth.linearizable_state()
            token = await member.tokens.issue_token(Caller(name, state.revision))
            self._root, self._alice = self._alice, token

    async def step(self) -> None:
        pick = self._random.choices(
            (self._switch, self._write, self._read, self._intrude, self._disturb), (4, 5, 4, 2, 3)
        )[0]
        await pick()

    def _member(self) -> UserMember | None:
        member = self._random.choice(self._cluster.members)
        return member if member.up and member.stopped_by is None else None

    async def _try(self, method: str, request: Any, token: str) -> str:
        """Return the outcome of a call to one member: done, denied or inconclusive."""
        member = self._member()
        if member is None:
            return "down"
        try:
            async with asyncio.timeout(3.0):
                await member.call(method, request, token)
        except (OutcomeUnknown, TimeoutError):
            return "unknown"
        except (PermissionDenied, UserEmpty) as refusal:
            return type(refusal).__name__
        except RequestRefused as refusal:
            return f"refused: {refusal}"
        return "done"

    async def _switch(self) -> None:
        request: Any = rpc.AuthUserRevokeRoleRequest(name="alice", role="as")
        method = "Auth/UserRevokeRole"
        if not self._granted:
            request, method = grant_role("alice", "as"), "Auth/UserGrantRole"
        outcome = await self._try(method, request, self._root)
        self.history.append(f"{method}: {outcome}")
        if outcome == "done":
            self._granted = not self._granted
        elif outcome == "unknown":
            # It may still take effect later, so follow it with a call that is certain to come
            # after.
            await call_until_response(self._cluster, "Auth/UserAdd", _nobody(len(self.history)), self._root)
            answer = await call_until_response(
                self._cluster, "Auth/UserGet", rpc.AuthUserGetRequest(name="alice"), self._root
            )
            self._granted = "as" in answer.roles
        else:
            assert outcome == "down", outcome

    async def _write(self) -> None:
        await self._check_access("KV/Put", rpc.PutRequest(key=b"a"))

    async def _read(self) -> None:
        await self._check_access("KV/Range", rpc.RangeRequest(key=b"a"))

    async def _check_access(self, method: str, request: Any) -> None:
        outcome = await self._try(method, request, self._alice)
        self.history.append(f"{method}: {outcome}, granted: {self._granted}")
        expected = "done" if self._granted else "PermissionDenied"
        assert outcome in (expected, "down", "unknown"), self.history[-5:]

    async def _intrude(self) -> None:
        outcome = await self._try("KV/Range", rpc.RangeRequest(key=b"a"), "")
        assert outcome in ("UserEmpty", "down", "unknown"), outcome

    async def _disturb(self) -> None:
        cluster, member = self._cluster, self._random.choice(self._cluster.members)
        kind = self._random.choice(("crash", "start", "isolate", "heal", "heal", "wait"))
        self.history.append(f"{kind} {member.name}")
        if kind == "crash" and all(other.up for other in others_than(cluster, member)):
            if member.up:
                await member.crash()
        elif kind == "start" and not member.up:
            await member.start()
        elif kind == "isolate":
            cluster.network.heal()
            isolate(cluster, member)
        elif kind == "heal":
            cluster.network.heal()
        else:
            await asyncio.sleep(self._random.random() * 3)


_METHODS = {
    rpc.AuthUserAddRequest: "UserAdd",
    rpc.AuthUserGrantRoleRequest: "UserGrantRole",
    rpc.AuthRoleAddRequest: "RoleAdd",
    rpc.AuthRoleGrantPermissionRequest: "RoleGrantPermission",
    rpc.AuthEnableRequest: "AuthEnable",
}


def _nobody(number: int) -> rpc.AuthUserAddRequest:
    return rpc.AuthUserAddRequest(name=f"nobody{number}", options={"no_password": True})


@pytest.mark.parametrize("seed", range(1, 7))
def test_every_member_reflects_acknowledged_auth_changes(seed: int, tmp_path: Path) -> None:
    async def main() -> None:
        cluster = UserCluster(seed, tmp_path)
        await cluster.start()
        await cluster.wait_for(lambda: cluster.leader, "a first leader")
        story = RoleModel(cluster, seed)
        await story.begin()
        for _ in range(STEPS):
            await story.step()
        await call_until_response(cluster, "Auth/UserList", rpc.AuthUserListRequest(), story._root)
        states = []
        for member in cluster.members:
            state = await member.auth.linearizable_state()
            assert state == await member.replica.read_committed(tables.load_state)
            states.append(state)
        assert states[0] == states[1] == states[2]
        kv_calls = [line for line in story.history if line.startswith("KV/")]
        assert any(": done" in line for line in kv_calls), story.history
        assert any(": PermissionDenied" in line for line in kv_calls), story.history
        await cluster.stop()

    run_virtual(main, limit_s=LIMIT_S)

"""The sessions of the data browser on the server's side, without a browser."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from functools import wraps
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.etcd.auth.cache import AuthCache
from dqlite_py.etcd.auth.state import AuthState
from dqlite_py.lib.http.grpc.service import CallContext, Code, GrpcError
from dqlite_py.lib.http.web import WebRequest
from dqlite_py.lib.system.audit import AuditLog
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.server.api.http_auth import HttpAuthenticator
from dqlite_py.server.status import logins
from harness.processes import Cluster, ServerProcess
from harness.products import TOKEN, Options
from tests.kit.clients.users import UserClient, enable_auth_with_users
from tests.kit.simulation.loop import run_virtual
from tests.server.status.page_checks import open_session, request_json

USER_TOKEN = "the user's auth token"
ON_AND_OFF = pytest.mark.parametrize("enabled", [False, True])


def on_virtual_time(test: Callable[..., Any]) -> Callable[..., None]:
    @wraps(test)
    def run(**arguments: Any) -> None:
        run_virtual(lambda: test(**arguments), limit_s=None)

    return run


class Site:
    """The logins of one server, with a real auth cache. Every user's password is accepted."""

    def __init__(self, *, enabled: bool) -> None:
        self.cache = AuthCache()
        self.during_login = lambda: None
        passwords = SimpleNamespace(run_credential_check=self._check)
        service: Any = SimpleNamespace(cache=self.cache, audit=AuditLog(), passwords=passwords)
        dependencies: Any = SimpleNamespace(
            routes={logins.AUTHENTICATE_PATH: None}, dispatcher=SimpleNamespace(run=self._authenticate)
        )
        self.logins = logins.StatusPageLogins(dependencies, HttpAuthenticator(service, ()), ClusterToken.parse(TOKEN))
        self._changes = 0
        self.change_auth(enabled=enabled)

    async def _check(self, check: Any, _client: str) -> Any:
        self.during_login()
        return check()

    async def _authenticate(self, *_: object) -> rpc.AuthenticateResponse:
        self.during_login()
        return rpc.AuthenticateResponse(token=USER_TOKEN)

    def make_stale(self) -> None:
        self._changes += 1
        self.cache.on_applied(b"%d" % self._changes)

    def change_auth(self, *, enabled: bool) -> None:
        self.make_stale()
        self.cache.finish_reload(self._changes, AuthState(b"%d" % self._changes, enabled=enabled))

    async def log_in(self, **connection: Any) -> str:
        body = json.dumps({"name": "alice", "password": TOKEN}).encode()
        return (await self.logins.log_in(web_request(**connection), body))["login"]

    async def read(self, session: str, meanwhile: Any = lambda: None) -> CallContext:
        async def read(call: CallContext) -> CallContext:
            meanwhile()
            return call

        return await self.logins.run_in_session(web_request(session), read)

    async def assert_refused(self, session: str, meanwhile: Any = lambda: None) -> None:
        with pytest.raises(GrpcError) as refused:
            await self.read(session, meanwhile)
        assert refused.value.code is Code.UNAUTHENTICATED


def web_request(session: str = "", address: str = "127.0.0.1", *, secure: bool = False) -> WebRequest:
    chunks: Any = None
    return WebRequest("POST", "", "", {"authorization": session}, chunks, secure=secure, client_address=address)


@ON_AND_OFF
@on_virtual_time
async def test_a_stale_auth_cache_admits_only_sessions(enabled: bool) -> None:
    site = Site(enabled=enabled)
    session = await site.log_in()
    site.make_stale()
    assert site.logins.login_requirements(web_request())["users"] is enabled
    for header in ("", "anything", USER_TOKEN, TOKEN):
        await site.assert_refused(header)
    call = await site.read(session)
    assert (call.metadata, call.is_vouched_for) == (({"authorization": USER_TOKEN}, False) if enabled else ({}, True))


@ON_AND_OFF
@on_virtual_time
async def test_only_turning_authentication_on_or_off_ends_a_session(enabled: bool) -> None:
    site = Site(enabled=enabled)
    session = await site.log_in()
    site.change_auth(enabled=enabled)
    await site.read(session)
    site.change_auth(enabled=not enabled)
    site.change_auth(enabled=enabled)
    await site.assert_refused(session)


@ON_AND_OFF
@on_virtual_time
async def test_a_read_that_outlasts_its_session_returns_nothing(enabled: bool) -> None:
    site = Site(enabled=enabled)
    await site.assert_refused(await site.log_in(), lambda: site.change_auth(enabled=not enabled))

    def fail() -> None:
        site.change_auth(enabled=enabled)
        raise GrpcError(Code.NOT_FOUND, "key not found")

    await site.assert_refused(await site.log_in(), fail)


@ON_AND_OFF
@on_virtual_time
async def test_a_login_during_which_authentication_is_switched_is_void(enabled: bool) -> None:
    site = Site(enabled=enabled)
    site.during_login = lambda: site.change_auth(enabled=not enabled)
    await site.assert_refused(await site.log_in())


@ON_AND_OFF
@on_virtual_time
async def test_a_login_needs_a_private_connection(enabled: bool) -> None:
    site = Site(enabled=enabled)
    for address, secure in (("127.0.0.1", False), ("::1", False), ("unix", False), ("10.0.0.2", True)):
        assert not site.logins.login_requirements(web_request(address=address, secure=secure))["closed"]
        await site.read(await site.log_in(address=address, secure=secure))
    site.during_login = lambda: pytest.fail("the secret was checked")
    for address in ("10.0.0.2", ""):
        assert "--listen-metrics-urls" in site.logins.login_requirements(web_request(address=address))["closed"]
        with pytest.raises(GrpcError) as refused:
            await site.log_in(address=address)
        assert refused.value.code is Code.PERMISSION_DENIED


@on_virtual_time
async def test_idle_and_least_recently_used_sessions_end(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logins, "MAX_SESSIONS", 2)
    site = Site(enabled=True)
    used, unused = await site.log_in(), await site.log_in()
    await site.read(used)
    await site.log_in()
    await site.assert_refused(unused)
    for _ in range(2):
        await asyncio.sleep(logins.SESSION_IDLE_TIMEOUT_S - 1)
        await site.read(used)
    await asyncio.sleep(logins.SESSION_IDLE_TIMEOUT_S + 1)
    await site.assert_refused(used)


def check_logout(server: ServerProcess, name: str, password: str) -> str:
    """Check that a logout ends exactly its own session, and return another one."""
    ended, other = open_session(server, name, password), open_session(server, name, password)
    assert request_json(server, "login", ended, more={"origin": "http://elsewhere.example"}, method="DELETE")[0] == 403
    assert request_json(server, "data/keys", ended)[0] == 200
    assert request_json(server, "login", ended, method="DELETE") == (200, {})
    assert request_json(server, "data/keys", ended)[0] == 401
    assert request_json(server, "login", ended, method="DELETE")[0] == 401
    assert request_json(server, "data/keys", other)[0] == 200
    return other


@pytest.mark.process
@pytest.mark.parametrize("tokens", ["simple", "jwt,sign-method=HS256,priv-key={}"])
def test_a_logout_ends_the_session_of_every_kind_of_login(tmp_path: Path, tokens: str) -> None:
    (tmp_path / "key").write_text("k" * 64)
    options = Options(extra=(f"--auth-token={tokens.format(tmp_path / 'key')}", "--bcrypt-cost=4"))
    with Cluster(size=1, options=options) as cluster, UserClient(cluster.start().members[0].address.client) as users:
        (server,) = cluster.members
        with_cluster_token = check_logout(server, "", TOKEN)
        root = enable_auth_with_users(users)
        alice = check_logout(server, "alice", "wonder")
        # A session id and an auth token cannot replace each other.
        assert request_json(server, "data/keys", root)[0] == 401
        assert users.outcome(rpc.RangeRequest(key=b"a"), alice)[1] == "etcdserver: invalid auth token"
        users.call(rpc.AuthDisableRequest(), root)
        for session in (alice, with_cluster_token):
            assert request_json(server, "data/keys", session)[0] == 401

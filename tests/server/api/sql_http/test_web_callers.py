"""Authentication and origin checks for HTTP clients, on a single-member replica."""

from __future__ import annotations

import asyncio
import base64

import pytest

from dqlite_py.etcd.auth.refusals import WrongPassword
from dqlite_py.lib.http.grpc.service import GrpcError
from dqlite_py.lib.http.web import WebRequest
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.server.api.http_auth import HttpAuthenticator
from tests.kit.clients.web_client import request
from tests.kit.fakes.single_auth import SingleAuth


def basic(credentials: str) -> WebRequest:
    header_value = base64.b64encode(credentials.encode()).decode()
    return request("/db/query", headers={"authorization": f"Basic {header_value}"})


def token(site: SingleAuth, callers: HttpAuthenticator, web_request: WebRequest) -> str:
    return str(site.run(callers.make_call_context(web_request)).metadata.get("authorization", ""))


@pytest.fixture
def site() -> SingleAuth:
    site = SingleAuth()
    site.populate()
    return site


def test_a_password_is_verified_only_once(site: SingleAuth) -> None:
    callers, alice = HttpAuthenticator(site.auth, ()), basic("alice:wonder")

    async def many() -> set[object]:
        calls = await asyncio.gather(*(callers.make_call_context(alice) for _ in range(5)))
        return {call.metadata["authorization"] for call in calls}

    (first,) = site.run(many())
    assert site.caller_of(str(first)).name == "alice"
    assert token(site, callers, alice) == first
    assert token(site, callers, basic("root:secret")) != first
    assert callers.drop_cached_token(alice)
    assert not callers.drop_cached_token(alice)
    assert token(site, callers, alice) != first


def test_a_password_change_invalidates_the_cached_login(site: SingleAuth) -> None:
    callers, alice = HttpAuthenticator(site.auth, ()), basic("alice:wonder")
    token(site, callers, alice)
    site.change(rpc.AuthUserChangePasswordRequest(name="alice", password="other"), site.root)
    for _ in range(2):
        with pytest.raises(WrongPassword):
            token(site, callers, alice)
    assert token(site, callers, basic("alice:other"))


def test_a_password_is_ignored_while_authentication_is_off(site: SingleAuth) -> None:
    callers = HttpAuthenticator(site.auth, ())
    site.change(rpc.AuthDisableRequest(), site.root)
    assert token(site, callers, basic("alice:wrong")) == ""


@pytest.mark.parametrize("header_value", ["Basic", "Basic !", "Basic YWxpY2U=", "basic /w=="])
def test_malformed_credentials_are_refused(site: SingleAuth, header_value: str) -> None:
    web_request = request("/db/query", headers={"authorization": header_value})
    if header_value == "Basic":  # treated as a token, which is invalid
        assert token(site, HttpAuthenticator(site.auth, ()), web_request) == header_value
        return
    with pytest.raises(GrpcError, match="NAME:PASSWORD"):
        token(site, HttpAuthenticator(site.auth, ()), web_request)


@pytest.mark.parametrize(
    ("origin", "host", "is_allowed"),
    [
        ("http://10.0.0.1:2379", "10.0.0.1:2379", True),
        ("http://[::1]:2379", "[::1]:2379", True),
        ("http://localhost:2379", "localhost:2379", True),
        ("http://db.example:2379", "db.example:2379", True),
        ("https://proxy.example", "proxy.example", True),  # TLS has verified the name
        ("http://site.example", "10.0.0.1:2379", True),  # allowed by --cors
        ("http://other.example:2379", "other.example:2379", False),  # DNS rebinding
        ("http://other.example", "10.0.0.1:2379", False),
        ("http://10.0.0.2:2379", "10.0.0.1:2379", False),
        ("http://[", "[", False),
        ("null", "", False),
    ],
)
def test_an_origin_is_accepted_only_if_it_is_this_server_or_allowed(
    site: SingleAuth, origin: str, host: str, is_allowed: bool
) -> None:
    callers = HttpAuthenticator(site.auth, ("*", "http://site.example"), ("db.example", "*"))
    web_request = request("/db/execute", method="POST", headers={"origin": origin, "host": host})
    if is_allowed:
        callers.reject_cross_origin(web_request)
        return
    setting = "--host-whitelist" if origin == f"http://{host}" else "--cors"
    with pytest.raises(GrpcError, match=setting):
        callers.reject_cross_origin(web_request)


@pytest.mark.parametrize("host", ["other.example:2379", "other.example", "[", ""])
def test_a_browser_cannot_read_under_a_host_name_that_others_may_own(site: SingleAuth, host: str) -> None:
    callers = HttpAuthenticator(site.auth, ("*", "http://site.example:81"), ("db.example", "*"))

    def check_request(host: str, **headers: str) -> None:
        header_value = {name.replace("_", "-"): value for name, value in headers.items()}
        web_request = request("/db/query", method="GET", headers={"host": host, **header_value})
        callers.reject_cross_origin(web_request)

    with pytest.raises(GrpcError, match="--host-whitelist"):
        check_request(host, accept_language="en")
    check_request(host)  # not a browser
    check_request(host, accept_language="*", sec_fetch_mode="cors")  # Node.js
    check_request(host, accept_language="en", sec_fetch_mode="cors", sec_fetch_site="same-origin")  # over TLS
    for ours in ("db.example:2379", "10.0.0.1:2379", "[::1]:2379", "localhost", "site.example:81"):
        check_request(ours, accept_language="en")

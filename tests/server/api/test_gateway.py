"""Unary calls of the JSON gateway, and its CORS handling."""

from __future__ import annotations

import asyncio

import pytest

from dqlite_py.errors import Compacted, LeaseNotFound, NoLeader, NoSpace
from dqlite_py.server.api.error_codes import Code
from dqlite_py.server.api.gateway import METHOD_BY_URL_PATH
from dqlite_py.server.api.web import WebApp
from tests.kit.clients.web_client import call_handler, chunks_of, request
from tests.kit.fakes.transport import settle
from tests.server.api.fake_gateway import RANGE_BODY, FakeGateway, run_with_gateway


@pytest.mark.parametrize("prefix", ["/v3", "/v3beta"])
def test_the_response_is_compact_json(prefix: str) -> None:
    async def scenario(site: FakeGateway) -> None:
        response = await site.post(f"{prefix}/kv/range", RANGE_BODY)
        assert response.body == (b'{"header":{"revision":"7"},"kvs":[{"key":"Zm9v","value":"dg=="}],"count":"1"}')
        assert (response.status, response.body_bytes) == (200, len(response.body))
        assert response.headers["content-type"] == "application/json"

    assert run_with_gateway(scenario).finished_calls == [("Range", Code.OK)]


@pytest.mark.parametrize(
    ("error", "status", "code", "text"),
    [
        (Compacted(), 400, 11, "etcdserver: mvcc: required revision has been compacted"),
        (LeaseNotFound(), 404, 5, "etcdserver: requested lease not found"),
        (NoLeader(), 503, 14, "etcdserver: no leader"),
        (NoSpace(), 429, 8, "etcdserver: mvcc: database space exceeded"),
        (ValueError("secret"), 500, 13, "internal error"),
        (TimeoutError("secret"), 500, 13, "internal error"),
    ],
)
def test_errors_have_etcds_format(error: Exception, status: int, code: int, text: str) -> None:
    async def scenario(site: FakeGateway) -> None:
        site.error = error
        response = await site.post("/v3/kv/range", RANGE_BODY)
        assert response.status == status
        assert response.json() == {"error": text, "code": code, "message": text}
        assert response.headers["content-type"] == "application/json"

    site = run_with_gateway(scenario)
    assert site.finished_calls == [("Range", Code(code))]
    assert len(site.failures) == (1 if code == 13 else 0)


@pytest.mark.parametrize("body", [b"{", b"[]", b'{"key":5}', b'{"key":"\xff"}', b'{"limit":"x"}'])
def test_a_malformed_body_is_rejected_before_the_call_starts(body: bytes) -> None:
    async def scenario(site: FakeGateway) -> None:
        response = await site.post("/v3/kv/range", body)
        assert (response.status, response.json()["code"]) == (400, 3)
        assert response.json()["message"]

    assert run_with_gateway(scenario).finished_calls == []


def test_no_body_is_an_empty_request() -> None:
    async def scenario(site: FakeGateway) -> None:
        assert (await site.post("/v3/kv/range")).status == 200

    run_with_gateway(scenario)


def test_large_requests_are_refused() -> None:
    async def scenario(site: FakeGateway) -> None:
        value = b'{"key":"' + b"AAAA" * 350 + b'"}'  # 1,050 bytes as 1,400 characters of base64
        response = await site.post("/v3/kv/range", value)
        text = "grpc: received message larger than max (1053 vs. 1000)"
        assert (response.status, response.json()["message"]) == (429, text)
        response = await site.post("/v3/kv/range", chunks_of(*[b" " * 500] * 5))
        assert (response.status, response.json()["code"]) == (429, 8)

    assert run_with_gateway(scenario).finished_calls == []


def test_unknown_paths_methods_and_services_get_distinct_errors() -> None:
    async def scenario(site: FakeGateway) -> None:
        response = await site.post("/v3/kv/nothing")
        error = {"error": "Not Found", "code": 5, "message": "Not Found"}
        assert (response.status, response.json()) == (404, error)
        assert (await site.post("/v3/kv/range/")).status == 404
        response = await call_handler(site.gateway, request("/v3/kv/range", method="GET"))
        assert (response.status, response.json()["code"]) == (501, 12)
        assert response.json()["message"] == "Method Not Allowed"
        response = await site.post("/v3/auth/enable", b"{}")
        text = "unknown method AuthEnable for service etcdserverpb.Auth"
        assert (response.status, response.json()["code"]) == (501, 12)
        assert response.json()["message"] == text
        assert not site.gateway.serves("/v3alpha/kv/range")

    run_with_gateway(scenario)


def test_headers_become_metadata() -> None:
    async def scenario(site: FakeGateway) -> None:
        await site.post(
            "/v3/kv/range",
            RANGE_BODY,
            authorization="Bearer token",
            grpc_metadata_hasleader="true",
            grpc_metadata_raw_bin="AAAA",
            x_other="y",
            accept="text/html",
        )
        [call] = site.calls
        assert call.metadata == {
            "authorization": "Bearer token",
            "hasleader": "true",
            "grpcgateway-accept": "text/html",
        }
        assert call.time_to_deadline_s is None

    run_with_gateway(scenario)


@pytest.mark.parametrize(("timeout", "seconds"), [("1H", 3600), ("2M", 120), ("3S", 3), ("4m", 0.004), ("5u", 5e-6)])
def test_a_timeout_is_the_calls_deadline(timeout: str, seconds: float) -> None:
    async def scenario(site: FakeGateway) -> None:
        loop = asyncio.get_running_loop()
        response = await site.post("/v3/kv/range", b'{"limit":99}', grpc_timeout=timeout)
        assert loop.time() == pytest.approx(seconds)
        assert response.status == 504
        expected = "context deadline exceeded"
        assert response.json() == {"error": expected, "code": 4, "message": expected}
        assert site.calls[0].time_to_deadline_s == pytest.approx(seconds)

    assert run_with_gateway(scenario).finished_calls == [("Range", Code.DEADLINE_EXCEEDED)]


@pytest.mark.parametrize("timeout", ["", "5", "S", "5x", "-1S", "1.5S", "123456789S", "\u0661S"])
def test_an_invalid_timeout_is_rejected(timeout: str) -> None:
    async def scenario(site: FakeGateway) -> None:
        response = await site.post("/v3/kv/range", RANGE_BODY, grpc_timeout=timeout)
        assert (response.status, response.json()["code"]) == (400, 3)
        assert response.json()["message"] == f"invalid grpc-timeout: {timeout}"

    run_with_gateway(scenario)


def test_a_client_disconnect_cancels_the_call() -> None:
    async def scenario(site: FakeGateway) -> None:
        async with asyncio.TaskGroup() as group:
            task = group.create_task(site.post("/v3/kv/range", b'{"limit":99}'))
            await settle()
            assert site.blocked_handlers == 1
            task.cancel()

    assert run_with_gateway(scenario).finished_calls == [("Range", Code.CANCELLED)]


# --- the gateway inside WebApp --------------------------------------------------------------------
def test_cors_allows_a_named_origin() -> None:
    async def scenario(site: FakeGateway) -> None:
        app = WebApp({}, site.gateway, ("http://a",))
        response = await call_handler(app, request("/v3/kv/range", RANGE_BODY, headers={"origin": "http://a"}))
        assert response.headers["access-control-allow-origin"] == "http://a"
        assert response.headers["access-control-allow-headers"] == ("accept, content-type, authorization")
        before = await call_handler(app, request("/v3/kv/range", method="OPTIONS", headers={"origin": "http://a"}))
        assert (before.status, before.body) == (200, b"")
        assert before.headers["access-control-allow-methods"] == "POST, GET, OPTIONS, PUT, DELETE"

    run_with_gateway(scenario)


def test_cors_headers_are_omitted_for_other_origins() -> None:
    async def scenario(site: FakeGateway) -> None:
        app = WebApp({}, site.gateway, ("http://a",))
        own = await call_handler(app, request("/v3/kv/range", RANGE_BODY, headers={"origin": "http://a"}))
        other = await call_handler(app, request("/v3/kv/range", RANGE_BODY, headers={"origin": "http://b"}))
        assert own.headers["access-control-allow-origin"] == "http://a"
        assert "access-control-allow-origin" not in other.headers

    run_with_gateway(scenario)


def test_without_a_gateway_its_paths_do_not_exist() -> None:
    async def scenario(_site: FakeGateway) -> None:
        response = await call_handler(WebApp({}), request("/v3/kv/range", RANGE_BODY))
        assert (response.status, response.body) == (404, b"404 page not found\n")
        assert "access-control-allow-origin" not in response.headers

    run_with_gateway(scenario)


def test_the_path_table_covers_48_methods() -> None:
    assert len(METHOD_BY_URL_PATH) == 51  # three of the 48 methods have two paths
    assert len(set(METHOD_BY_URL_PATH.values())) == 48

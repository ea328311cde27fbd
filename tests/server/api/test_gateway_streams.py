"""Streaming calls of the JSON gateway."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator

import pytest

from dqlite_py.lib.http.web import BodyReadError
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.server.api.error_codes import Code
from dqlite_py.server.api.json_messages import to_json
from tests.kit.clients.web_client import RecordedResponse, chunks_of, request
from tests.kit.fakes.transport import settle
from tests.server.api.fake_gateway import FakeGateway, run_with_gateway


def test_a_stream_sends_one_line_per_response() -> None:
    async def scenario(site: FakeGateway) -> None:
        response = await site.post("/v3/lease/keepalive", chunks_of(b'{"ID":5}{"I', b'D":"7"}'))
        assert response.body == (b'{"result":{"ID":"5","TTL":"10"}}\n{"result":{"ID":"7","TTL":"10"}}\n')
        assert (response.status, response.body_bytes) == (200, None)

    assert run_with_gateway(scenario).finished_calls == [("LeaseKeepAlive", Code.OK)]


def test_a_stream_without_requests_is_empty() -> None:
    async def scenario(site: FakeGateway) -> None:
        response = await site.post("/v3/lease/keepalive")
        assert (response.status, response.body) == (200, b"")

    run_with_gateway(scenario)


def test_a_response_is_sent_before_the_next_request_arrives() -> None:
    more = asyncio.Event()

    async def slowly() -> AsyncIterator[bytes]:
        yield b'{"ID":1}'
        await more.wait()
        yield b'{"ID":2}'

    async def scenario(site: FakeGateway) -> None:
        response = RecordedResponse()
        http_request = request("/v3/lease/keepalive", slowly())
        async with asyncio.TaskGroup() as group:
            group.create_task(site.gateway(http_request, response))
            await response.next()
            await settle()
            assert [line["result"]["ID"] for line in response.lines()] == ["1"]
            more.set()
        assert [line["result"]["ID"] for line in response.lines()] == ["1", "2"]

    run_with_gateway(scenario)


def test_a_watch_outlives_its_requests_until_the_client_disconnects() -> None:
    async def scenario(site: FakeGateway) -> None:
        response = RecordedResponse()
        http_request = request("/v3/watch", b'{"create_request":{"watch_id":3}}')
        async with asyncio.TaskGroup() as group:
            task = group.create_task(site.gateway(http_request, response))
            await asyncio.sleep(1000.0)
            assert response.lines() == [{"result": {"watch_id": "3", "created": True}}]
            task.cancel()

    assert run_with_gateway(scenario).finished_calls == [("Watch", Code.CANCELLED)]


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_a_large_watch_response_is_sent_in_parts_that_form_one_line(is_interrupted: bool) -> None:
    parts = [rpc.WatchResponse(header=rpc.ResponseHeader(revision=7), watch_id=3)]
    parts += [rpc.WatchResponse(events=[{"type": "DELETE", "kv": {"key": key}}] * 2) for key in (b"a", b"b", b"c")]
    whole = rpc.WatchResponse.FromString(b"".join(part.SerializeToString() for part in parts))

    async def scenario(site: FakeGateway) -> None:
        site.large_response = parts
        response = await site.post("/v3/watch", b"{}", grpc_timeout="1500m" if is_interrupted else "10S")
        _, line, error = response.body.decode().splitlines()
        expected = f'{{"result":{to_json(whole)}}}'
        assert expected.startswith(line)
        assert line.count("DELETE") == (2 if is_interrupted else 6)
        assert (line == expected) != is_interrupted
        assert json.loads(error)["error"]["message"] == "context deadline exceeded"

    run_with_gateway(scenario)


def test_an_error_before_the_first_message_sets_the_http_status() -> None:
    async def scenario(site: FakeGateway) -> None:
        response = await site.post("/v3/lease/keepalive", b'{"ID":13}')
        assert (response.status, response.json()["code"]) == (404, 5)
        assert response.json()["error"]["code"] == 5

    run_with_gateway(scenario)


def test_an_error_after_messages_is_the_last_line() -> None:
    async def scenario(site: FakeGateway) -> None:
        response = await site.post("/v3/lease/keepalive", b'{"ID":5}{"ID":13}{"ID":6}')
        assert response.status == 200
        assert response.lines()[1:] == [
            {
                "error": {
                    "grpc_code": 5,
                    "http_code": 404,
                    "message": "etcdserver: requested lease not found",
                    "http_status": "Not Found",
                    "code": 5,
                }
            }
        ]

    assert run_with_gateway(scenario).finished_calls == [("LeaseKeepAlive", Code.NOT_FOUND)]


def test_a_deadline_ends_a_stream_with_an_error() -> None:
    async def scenario(site: FakeGateway) -> None:
        response = await site.post("/v3/watch", b'{"create_request":{}}', grpc_timeout="300m")
        created, error = response.lines()
        assert created["result"]["created"]
        assert error["error"]["message"] == "context deadline exceeded"
        assert (error["error"]["grpc_code"], error["error"]["http_code"]) == (4, 504)

    run_with_gateway(scenario)


@pytest.mark.parametrize("body", [b"x", b"[]", b'{"ID":true}', b"{"])
def test_a_malformed_first_request_is_rejected_before_the_call_starts(body: bytes) -> None:
    async def scenario(site: FakeGateway) -> None:
        response = await site.post("/v3/lease/keepalive", body)
        assert (response.status, response.json()["code"]) == (400, 3)

    assert run_with_gateway(scenario).finished_calls == []


@pytest.mark.parametrize("rest", [b"x", b'{"ID":true}', b"{"])
def test_a_malformed_later_request_ends_the_stream_with_an_error(rest: bytes) -> None:
    async def scenario(site: FakeGateway) -> None:
        response = await site.post("/v3/lease/keepalive", b'{"ID":5}' + rest)
        result, error = response.lines()
        assert result["result"]["ID"] == "5"
        assert error["error"]["grpc_code"] == 3

    assert run_with_gateway(scenario).finished_calls == [("LeaseKeepAlive", Code.INVALID_ARGUMENT)]


def test_a_broken_body_propagates_to_the_http_server() -> None:
    async def broken() -> AsyncIterator[bytes]:
        yield b'{"ID":5}'
        raise BodyReadError(400, "bad chunk")

    async def scenario(site: FakeGateway) -> None:
        for path in ("/v3/lease/keepalive", "/v3/kv/range"):
            with pytest.raises(BodyReadError):
                await site.post(path, broken())

    assert run_with_gateway(scenario).failures == []


def test_a_server_stream_takes_one_request() -> None:
    async def scenario(site: FakeGateway) -> None:
        response = await site.post("/v3/maintenance/snapshot", b"{}")
        assert response.lines() == [
            {"result": {"remaining_bytes": "2", "blob": "eA=="}},
            {"result": {"remaining_bytes": "1", "blob": "eA=="}},
            {"result": {"blob": "eA=="}},
        ]

    run_with_gateway(scenario)

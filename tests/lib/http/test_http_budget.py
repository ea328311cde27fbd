"""The memory budget evicts stalled incomplete requests in favor of active ones."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from dqlite_py.lib.http.budget import RequestMemoryBudget
from dqlite_py.lib.http.connections import ConnectionLimits, ConnectionRegistry
from dqlite_py.lib.http.grpc.service import CallContext, Code, GrpcLimits, GrpcMethod, GrpcService, MethodKind
from dqlite_py.lib.http.h2_protocol import H2Config, H2Protocol
from dqlite_py.lib.http.task_owner import TaskOwner
from dqlite_py.lib.http.web import BodyReadError, WebRequest, WebResponse
from tests.kit.clients import raw_h2 as h2
from tests.kit.fakes.transport import FakeTransport, settle
from tests.lib.http.call_recorder import CallRecorder

SIZE_BYTES = 10_000
PATH = "/test.Test/Ask"
MESSAGE = h2.message(bytes(6_000))
JSON = [(b":method", b"POST"), (b":scheme", b"http"), (b":path", b"/"), (b":authority", b"a")]


class Site:
    """Connections of one server that holds at most SIZE_BYTES of incomplete requests."""

    def __init__(self) -> None:
        self._calls = CallRecorder()
        self.read: list[int] = []
        self.budget = RequestMemoryBudget(SIZE_BYTES)
        method = GrpcMethod(PATH, MethodKind.UNARY, bytes, self._unary)
        service = GrpcService({PATH.encode(): method}, self._calls, GrpcLimits(), self.budget)
        self._setting = H2Config(service, self._page, self._failed)
        self._connections = ConnectionRegistry(ConnectionLimits(), lambda why: None)
        self._owner = TaskOwner(self._failed)

    def connect(self) -> FakeTransport:
        protocol = H2Protocol(self._setting, self._connections, self._owner, secure=False, certificate_name=None)
        self._connections.admit(protocol, "somewhere")
        transport = FakeTransport(protocol)
        transport.connect()
        transport.receive(h2.PREFACE + h2.settings())
        return transport

    @property
    def handled(self) -> list[Code]:
        assert not self._calls.failures
        return [code for _, code in self._calls.finished]

    @staticmethod
    async def _unary(_request: bytes, _call: CallContext) -> bytes:
        return b""

    async def _page(self, request: WebRequest, response: WebResponse) -> None:
        self.read.append(len(await request.read(SIZE_BYTES)))
        await response.start(200, [])

    @staticmethod
    def _failed(*error: Any) -> Any:
        raise AssertionError(error)


def begin(fields: h2.Fields) -> bytes:
    return h2.headers(1, fields) + h2.data(1, MESSAGE[:-1])


def end() -> bytes:
    return h2.data(1, MESSAGE[-1:], end_stream=True)


CALL = h2.request_fields(PATH.encode())


@pytest.mark.parametrize("first", [CALL, JSON])
@pytest.mark.parametrize("second", [CALL, JSON])
def test_the_oldest_incomplete_request_is_evicted(first: h2.Fields, second: h2.Fields) -> None:
    async def scene() -> None:
        site = Site()
        idle, busy = site.connect(), site.connect()
        idle.receive(begin(first))
        await settle()
        busy.receive(begin(second))
        await settle()
        busy.receive(end())
        await settle()
        calls = [Code.RESOURCE_EXHAUSTED] if first is CALL else []
        assert site.handled == calls + ([Code.OK] if second is CALL else [])
        assert site.read == ([] if second is CALL else [len(MESSAGE)])
        frames, _ = h2.parse(bytes(idle.sent))
        ended = [one for one in frames if one.stream_id == 1 and one.flags & h2.END_STREAM]
        assert ended, "the evicted stream was not ended"
        assert site.budget.available_bytes == SIZE_BYTES

    asyncio.run(scene())


def test_a_request_larger_than_the_budget_evicts_itself() -> None:
    async def chunks() -> AsyncIterator[bytes]:
        yield bytes(SIZE_BYTES)
        yield b"x"

    async def scene() -> None:
        budget = RequestMemoryBudget(SIZE_BYTES)
        request = WebRequest("POST", "/", "", {}, chunks(), budget=budget)
        with pytest.raises(BodyReadError):
            await request.read(2 * SIZE_BYTES)
        assert budget.available_bytes == SIZE_BYTES

    asyncio.run(scene())

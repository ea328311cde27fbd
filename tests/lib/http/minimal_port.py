"""A client port with one gRPC method and no pages."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from dqlite_py.lib.http.client_port import ClientPort, ClientPortConfig
from dqlite_py.lib.http.connections import ConnectionLimits
from dqlite_py.lib.http.grpc.service import (
    CallContext,
    GrpcLimits,
    GrpcMethod,
    GrpcService,
    MethodKind,
    RequestMemoryBudget,
)
from dqlite_py.lib.http.h2_protocol import H2Config
from dqlite_py.lib.http.web import WebRequest, WebResponse
from tests.lib.http.call_recorder import CallRecorder

LARGE = "/test.Test/Large"
LARGE_BYTES = 1_000_000  # many times the client's window


async def large(_request: bytes, _call: CallContext) -> bytes:
    return bytes(LARGE_BYTES)


async def no_page(_request: WebRequest, response: WebResponse) -> None:
    await response.start(404, [])


def failed(*error: Any) -> Any:
    raise AssertionError(error)


def port(connections: ConnectionLimits | None = None, count: Callable[[str], None] = lambda why: None) -> ClientPort:
    method = GrpcMethod(LARGE, MethodKind.UNARY, bytes, large)
    service = GrpcService({LARGE.encode(): method}, CallRecorder(), GrpcLimits(), RequestMemoryBudget(1 << 20))
    setting = H2Config(service, no_page, failed)
    return ClientPort(ClientPortConfig(setting, count, connection_limits=connections or ConnectionLimits()))

"""HTTP/2 connections that share one server."""

from __future__ import annotations

from typing import Any

from dqlite_py.lib.http.connections import ConnectionLimits, ConnectionRegistry
from dqlite_py.lib.http.grpc.service import GrpcLimits, GrpcService, RequestMemoryBudget
from dqlite_py.lib.http.h2_protocol import H2Config, H2Protocol
from dqlite_py.lib.http.task_owner import TaskOwner
from dqlite_py.lib.http.web import WebRequest, WebResponse
from tests.kit.clients import raw_h2 as h2
from tests.kit.fakes.transport import FakeTransport
from tests.lib.http.call_recorder import CallRecorder


class Site:
    """Connections of one server on fake transports."""

    def __init__(self, limits: ConnectionLimits | None = None) -> None:
        self.ended: list[str] = []
        self.connections = ConnectionRegistry(limits or ConnectionLimits(), self.ended.append)
        self.owner = TaskOwner(self._failed)
        failed = self._failed
        service = GrpcService({}, CallRecorder(), GrpcLimits(), RequestMemoryBudget(1 << 20))
        self.setting = H2Config(service, self._answer, failed)

    def connect(self) -> FakeTransport:
        protocol = H2Protocol(self.setting, self.connections, self.owner, secure=False, certificate_name=None)
        self.connections.admit(protocol, "somewhere")
        transport = FakeTransport(protocol)
        transport.connect()
        transport.receive(h2.PREFACE + h2.settings())
        return transport

    @staticmethod
    async def _answer(request: WebRequest, response: WebResponse) -> None:
        """Respond with the number of bytes given in the path."""
        await response.start(200, [])
        await response.write(bytes(int(request.path[1:])))

    @staticmethod
    def _failed(*error: Any) -> Any:
        raise AssertionError(error)


def acks(transport: FakeTransport) -> int:
    frames, _ = h2.parse(bytes(transport.sent))
    return sum((one.kind, one.flags) == (h2.PING, h2.ACK) for one in frames)

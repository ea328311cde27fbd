"""The transport of a Hrana stream, which accounts for the memory of its transaction.

Its calls pass the access gate with the credentials of the HTTP client, so permissions, limits,
metrics and the audit log are those of the same calls over gRPC.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final

from google.protobuf.message import Message

from dqlite_py.api.dispatch import CallInstrumentation
from dqlite_py.api.routes import CallContext, Route
from dqlite_py.api.transport import LARGE_MESSAGE_BYTES, RouteCall, RouteTransport
from dqlite_py.http.task_owner import TaskOwner
from dqlite_py.pb.sql_pb2 import Result
from dqlite_py.session.transport import CallStream, RpcMethod
from dqlite_py.sql.admission import ResultMemory

MESSAGE_OVERHEAD_BYTES: Final = 512


class HranaTransport(RouteTransport):
    """Calls this server's handlers as the client in ``call``.

    ``transaction_bytes`` grows with each message of a transaction, all of which the session may retain
    for a replay.
    """

    unsent_results: ResultMemory  # each HTTP request sets and closes its own

    def __init__(self, routes: Mapping[str, Route], dispatcher: CallInstrumentation, tasks: TaskOwner) -> None:
        self.call = CallContext()
        self.transaction_bytes = 0
        self._routes = routes
        self._dispatcher = dispatcher
        self._tasks = tasks

    def try_reserve_result(self, result: Result) -> bool:
        """Charge a large result of a write transaction to ``unsent_results``, before the transaction can commit."""
        size_bytes = result.ByteSize()
        return size_bytes <= LARGE_MESSAGE_BYTES or self.unsent_results.try_reserve(size_bytes)

    async def _run_unary(self, method: RpcMethod, request: Message, timeout_s: float | None) -> Any:
        call = self.call if timeout_s is None else replace(self.call, time_to_deadline_s=timeout_s)
        return await self._dispatcher.run(self._routes[method.path], call, request)

    def _start(self, method: RpcMethod, request: Message | None) -> CallStream:
        stream = RouteCall(self._count if request is None else None)
        route, call, run = self._routes[method.path], self.call, self._dispatcher.run
        stream.task = self._tasks.create_task(stream.serve(lambda *arguments: run(route, call, *arguments), request))
        return stream

    def _count(self, message: Message) -> None:
        self.transaction_bytes += message.ByteSize() + MESSAGE_OVERHEAD_BYTES

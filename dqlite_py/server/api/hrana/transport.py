"""The transport of a Hrana stream, which accounts for the memory of its transaction.

Its calls pass the access gate with the credentials of the HTTP client, so permissions, limits,
metrics and the audit log are those of the same calls over gRPC.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final

from google.protobuf.message import Message

from dqlite_py.lib.http.task_owner import TaskOwner
from dqlite_py.server.api.dispatch import CallInstrumentation
from dqlite_py.server.api.routes import CallContext, Route
from dqlite_py.server.api.transport import RouteCall, RouteTransport
from dqlite_py.server.api.unsent_results import UnsentResults
from dqlite_py.sql.session.transport import CallStream, RpcMethod

MESSAGE_OVERHEAD_BYTES: Final = 512


class HranaTransport(RouteTransport):
    """Calls this server's handlers as the client in ``call``.

    ``transaction_bytes`` grows with each message of a transaction, all of which the session may retain
    for a replay.
    """

    def __init__(self, routes: Mapping[str, Route], dispatcher: CallInstrumentation, tasks: TaskOwner) -> None:
        self.call = CallContext()
        self.unsent_results = UnsentResults()
        self.transaction_bytes = 0
        self._routes = routes
        self._dispatcher = dispatcher
        self._tasks = tasks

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

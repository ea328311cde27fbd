"""A member's reports to the proxies for k3s, and the HTTP handler for the proxies on other machines."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Collection
from typing import Final

from dqlite_py.cluster.ca_names import SERVER_PAIR
from dqlite_py.errors import DqliteError
from dqlite_py.lib.http.web import WebRequest, WebResponse
from dqlite_py.lib.system.handoff import MAX_MESSAGE_BYTES, REPORT_PATH, Report
from dqlite_py.replica.replica import Replica
from dqlite_py.server.api.web import JSON_CONTENT_TYPE, PageResponse, error_page, send_page

READ_TIMEOUT_S: Final = 1.0


def report_of(replica: Replica) -> Report:
    """Return the member's current report. Performs no I/O."""
    # A learner, such as a read replica, accepts connections but refuses k3s's calls.
    voters = {one.id: one.client_urls for one in replica.members() if not one.is_learner}
    return Report.of(replica.why_cannot_serve(), replica.cluster_id, replica.member_id, voters)


class ProxyReportHandler:
    """Serves ``REPORT_PATH``, only to clients with a member's certificate.

    ``drain`` receives the caller's address, and the source ports of the connections to close gracefully.
    """

    def __init__(self, replica: Replica, drain: Callable[[str, Collection[int]], None]) -> None:
        self._replica = replica
        self._drain = drain

    def serves(self, path: str) -> bool:
        """Return whether ``path`` is that of the report."""
        return path == REPORT_PATH

    async def __call__(self, request: WebRequest, response: WebResponse) -> None:
        """Drain the connections that the request lists, and respond with the report."""
        await send_page(response, await self._respond(request, await request.read(MAX_MESSAGE_BYTES)))

    async def _respond(self, request: WebRequest, body: bytes) -> PageResponse:
        if request.certificate_name != SERVER_PAIR:
            return error_page(404, "404 page not found")
        try:
            ports = set(json.loads(body))
        except (TypeError, ValueError):
            return error_page(400, "the body must be a JSON list of ports")
        if ports:
            self._drain(request.client_address, ports)
        report = report_of(self._replica)
        if not (report.problem or await self._can_read()):
            report = report._replace(problem="its linearizable reads fail")
        return PageResponse(report.encode(), 200, JSON_CONTENT_TYPE)

    async def _can_read(self) -> bool:
        """A member that has not yet noticed the loss of its leader must not attract connections."""
        try:
            async with asyncio.timeout(READ_TIMEOUT_S):
                await self._replica.read_barrier()
        except (TimeoutError, DqliteError):
            return False
        return True

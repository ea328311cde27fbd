"""Routes of dqlite.v1.Usage."""

from __future__ import annotations

from typing import Final

from dqlite_py.etcd.kv.usage import UsageScanner
from dqlite_py.pb.usage_pb2 import ScanUsageRequest, ScanUsageResponse
from dqlite_py.server.api.routes import Access, CallContext, Route, make_route

SCAN_USAGE_PATH: Final = "/dqlite.v1.Usage/ScanUsage"


def routes(scanner: UsageScanner) -> list[Route]:
    """Return the route that counts keys. Like a serializable range, it is served by any member."""

    async def scan(request: ScanUsageRequest, call: CallContext) -> ScanUsageResponse:
        return await scanner.scan(request, call.caller)

    return [make_route(SCAN_USAGE_PATH, scan, Access.USER_LOCAL, allowed_on_learner=True)]

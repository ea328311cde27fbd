"""Routes of grpc.health.v1.Health, which reports one status for the whole process."""

from __future__ import annotations

from asyncio import Event

from dqlite_py.errors import UnknownService
from dqlite_py.pb import health_pb2
from dqlite_py.server.api.routes import Access, CallContext, Route, SendResponse, make_route


def routes() -> list[Route]:
    """Return the routes of the standard gRPC health service.

    Only the empty service name, which stands for the whole server, is known; Check raises
    UnknownService for any other name. Watch sends the status once and then stays open.
    """

    async def check(request: health_pb2.HealthCheckRequest, _call: CallContext) -> health_pb2.HealthCheckResponse:
        if request.service:
            raise UnknownService
        return health_pb2.HealthCheckResponse(status=health_pb2.HealthCheckResponse.SERVING)

    async def watch(request: health_pb2.HealthCheckRequest, send: SendResponse, _call: CallContext) -> None:
        known = not request.service
        response = health_pb2.HealthCheckResponse
        status = response.SERVING if known else response.SERVICE_UNKNOWN
        await send(health_pb2.HealthCheckResponse(status=status))
        await Event().wait()  # the status never changes; the client ends the call

    path = "/grpc.health.v1.Health/"
    return [make_route(path + "Check", check, Access.PUBLIC), make_route(path + "Watch", watch, Access.PUBLIC)]

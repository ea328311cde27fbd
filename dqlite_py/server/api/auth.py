"""Routes of etcdserverpb.Auth: users, roles, permissions and login."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from dqlite_py.etcd.auth.service import AuthService
from dqlite_py.etcd.auth.state import Caller
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.server.api.header import HeaderFiller
from dqlite_py.server.api.routes import Access, CallContext, Route, make_route

AUTH_PATH_PREFIX = "/etcdserverpb.Auth/"
_METHODS = [one.name for one in rpc.DESCRIPTOR.services_by_name["Auth"].methods]

# Serves one request for a caller. Of the response header, only the revision is set.
AuthOperation = Callable[[Any, Caller | None], Awaitable[Any]]


def routes(service: AuthService, headers: HeaderFiller) -> list[Route]:
    """Return the routes of etcd's Auth service.

    Errors that ``service`` raises pass through the handlers unchanged.
    """

    async def authenticate(request: rpc.AuthenticateRequest, call: CallContext) -> Any:
        return headers.fill(await service.authenticate(request, call.client_address))

    async def status(request: rpc.AuthStatusRequest, call: CallContext) -> rpc.AuthStatusResponse:
        # No login is required, but a token that is presented must be valid (etcd behaviour).
        await service.identify_caller(call.metadata, call.certificate_name)
        return headers.fill(await service.status(request))

    special: dict[str, AuthOperation] = {
        "UserAdd": service.user_add,
        "UserChangePassword": service.user_change_password,
        "UserGet": service.user_get,
        "UserList": service.user_list,
        "RoleGet": service.role_get,
        "RoleList": service.role_list,
    }
    return [
        make_route(AUTH_PATH_PREFIX + "AuthStatus", status, Access.PUBLIC),
        make_route(AUTH_PATH_PREFIX + "Authenticate", authenticate, Access.PUBLIC),
        *(
            make_route(
                AUTH_PATH_PREFIX + method,
                _make_handler(service, special.get(method, service.apply_change), headers),
                Access.SERVICE_AUTHORIZES,
            )
            for method in _METHODS
            if method not in {"AuthStatus", "Authenticate"}
        ),
    ]


def _make_handler(
    service: AuthService, work: AuthOperation, headers: HeaderFiller
) -> Callable[[Any, CallContext], Awaitable[Any]]:
    async def handle(request: Any, call: CallContext) -> Any:
        if call.caller is not None:
            # The check for the role root ignores the caller's revision, so a token that was revoked
            # while this member lagged must be refused here.
            await service.linearizable_state()
            await service.identify_caller(call.metadata, call.certificate_name)
        return headers.fill(await work(request, call.caller))

    return handle

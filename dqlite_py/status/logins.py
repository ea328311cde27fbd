"""Login for the data browser of the web status page, which shows keys and rows.

The page is served on the metrics port, which has no authentication of its own. If etcd
authentication is on, users log in with their password and get their usual permissions. If it is
off, the cluster's join token serves as the password: anyone who has that token could join as a
member and read everything anyway.
"""

from __future__ import annotations

import asyncio
import json
import secrets
from functools import partial
from ipaddress import ip_address
from typing import Any, Final

from dqlite_py.api.error_codes import grpc_status_of
from dqlite_py.api.http_auth import HttpAuthenticator
from dqlite_py.auth.refusals import AuthNotEnabled
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import InvalidSetting, TooManyRequests
from dqlite_py.http.grpc.service import CallContext, Code, GrpcError
from dqlite_py.http.web import WebRequest
from dqlite_py.pb import rpc_pb2
from dqlite_py.status.contract import StatusDependencies
from dqlite_py.system.audit import AuditOutcome

AUTHENTICATE_PATH: Final = "/etcdserverpb.Auth/Authenticate"
SESSION_IDLE_TIMEOUT_S: Final = 3600.0  # for logins with the cluster token
MAX_SESSIONS: Final = 100  # the least recently used session is evicted
PLAINTEXT_MESSAGE: Final = (
    "login is disabled because the cluster token would be sent unencrypted. Connect through an SSH "
    "tunnel, or give --listen-metrics-urls an https URL"
)
WRONG_TOKEN_MESSAGE: Final = "invalid cluster token"  # noqa: S105
LOGIN_REQUIRED_MESSAGE: Final = "login required"


class StatusPageLogins:
    """Issues and checks the session tokens that browsers send in the Authorization header."""

    def __init__(self, dependencies: StatusDependencies, authenticator: HttpAuthenticator, token: ClusterToken) -> None:
        self._auth_cache = authenticator.auth_service.cache
        self._authenticator = authenticator
        self._route = dependencies.routes[AUTHENTICATE_PATH]
        self._dispatcher = dependencies.dispatcher
        self._tokens = token.accepted_tokens
        self._last_used_s: dict[str, float] = {}  # by session, least recently used first

    def login_requirements(self, request: WebRequest) -> dict[str, Any]:
        """Return what the login form needs to know, as a dictionary.

        "users" is true if login takes a user name and password, and false if it takes the cluster
        token. "closed" is the reason why login is not possible on this connection, or an empty
        string.
        """
        users = not self._auth_cache.is_auth_disabled
        return {"users": users, "closed": "" if users or _is_private(request) else PLAINTEXT_MESSAGE}

    async def log_in(self, request: WebRequest, body: bytes) -> dict[str, str]:
        """Verify a user name and password, or the cluster token, and return a session token.

        Raises GrpcError.
        """
        # Other sites must not be able to guess passwords.
        self._authenticator.reject_cross_origin(request)
        try:
            fields = json.loads(body)
            auth_request = rpc_pb2.AuthenticateRequest(name=str(fields["name"]), password=str(fields["password"]))
        except (ValueError, TypeError, KeyError, RecursionError):
            raise GrpcError(
                Code.INVALID_ARGUMENT, 'the request body must be a JSON object with "name" and "password"'
            ) from None
        if not self._auth_cache.is_auth_disabled:
            try:
                response = await self._dispatcher.run(
                    self._route, CallContext(client_address=request.client_address), auth_request
                )
            except GrpcError as refused:
                if not isinstance(refused.__cause__, AuthNotEnabled):
                    raise
            else:
                return {"login": response.token}
        if not _is_private(request):
            raise GrpcError(Code.PERMISSION_DENIED, PLAINTEXT_MESSAGE)
        await self._require_token(auth_request.password, request.client_address)
        login = secrets.token_urlsafe()
        self._last_used_s[login] = asyncio.get_running_loop().time()
        if len(self._last_used_s) > MAX_SESSIONS:
            del self._last_used_s[next(iter(self._last_used_s))]
        return {"login": login}

    def make_call_context(self, request: WebRequest) -> CallContext:
        """Build the ``CallContext`` for a logged-in browser.

        Raises GrpcError without a valid session.
        """
        self._authenticator.reject_cross_origin(request)
        login = request.headers.get("authorization", "")
        if not login:
            raise GrpcError(Code.UNAUTHENTICATED, LOGIN_REQUIRED_MESSAGE)
        if not self._auth_cache.is_auth_disabled:  # the access gate validates the token
            return CallContext({"authorization": login}, client_address=request.client_address)
        now_s = asyncio.get_running_loop().time()
        if now_s - self._last_used_s.pop(login, -SESSION_IDLE_TIMEOUT_S) >= SESSION_IDLE_TIMEOUT_S:
            raise GrpcError(Code.UNAUTHENTICATED, LOGIN_REQUIRED_MESSAGE)
        self._last_used_s[login] = now_s
        return CallContext(client_address=request.client_address)

    async def _require_token(self, given: str, client: str) -> None:
        """Raise GrpcError unless ``given`` is the cluster's join token.

        The attempt is written to the audit log.
        """
        users = self._authenticator.auth_service
        try:
            is_valid = await users.passwords.run_credential_check(partial(self._is_token, given), client)
        except TooManyRequests as error:
            raise GrpcError(*grpc_status_of(error)) from error
        outcome = AuditOutcome.OK if is_valid else AuditOutcome.DENIED
        users.audit.record("login", outcome, client=client, credential="cluster-token")
        if not is_valid:
            raise GrpcError(Code.UNAUTHENTICATED, WRONG_TOKEN_MESSAGE)

    def _is_token(self, given: str) -> bool:
        try:
            token = ClusterToken.parse(given.strip())
        except InvalidSetting:
            return False
        return any(token.matches(accepted) for accepted in self._tokens)


def _is_private(request: WebRequest) -> bool:
    """Return whether the request came over TLS, loopback or a Unix socket."""
    try:
        return request.secure or ip_address(request.client_address).is_loopback
    except ValueError:  # a Unix socket
        return not request.client_address

"""Login for the data browser of the web status page, which shows keys and rows.

The page is served on the metrics port, which has no authentication of its own. If etcd
authentication is on, users log in with their password and get their usual permissions. If it is
off, the cluster's join token serves as the password: anyone who has that token could join as a
member and read everything anyway.

Either way, the browser receives only the id of a session on this server, so that a logout can end
it. A user's auth token stays here, because a JWT cannot be revoked.
"""

from __future__ import annotations

import asyncio
import json
import secrets
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from ipaddress import ip_address
from typing import Any, Final, TypeVar

from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import InvalidSetting, TooManyRequests
from dqlite_py.etcd.auth.state import AuthState
from dqlite_py.lib.http.grpc.service import CallContext, Code, GrpcError
from dqlite_py.lib.http.web import WebRequest
from dqlite_py.lib.system.audit import AuditOutcome
from dqlite_py.pb import rpc_pb2
from dqlite_py.server.api.error_codes import grpc_status_of
from dqlite_py.server.api.http_auth import HttpAuthenticator
from dqlite_py.server.status.contract import StatusDependencies

T = TypeVar("T")

AUTHENTICATE_PATH: Final = "/etcdserverpb.Auth/Authenticate"
SESSION_IDLE_TIMEOUT_S: Final = 3600.0
MAX_SESSIONS: Final = 1000  # the least recently used session is evicted
PLAINTEXT_MESSAGE: Final = (
    "login is disabled because the password or token would be sent unencrypted. Connect through an SSH "
    "tunnel, or give --listen-metrics-urls an https URL"
)
WRONG_TOKEN_MESSAGE: Final = "invalid cluster token"  # noqa: S105
LOGIN_REQUIRED_MESSAGE: Final = "login required"


@dataclass(slots=True)
class _Session:
    auth_token: str = field(repr=False)  # the user's; empty after a login with the cluster token
    last_used_s: float


class StatusPageLogins:
    """Owns the sessions whose ids browsers send in the Authorization header.

    A session ends at its logout, after SESSION_IDLE_TIMEOUT_S without a request, and when
    authentication is turned on or off.
    """

    def __init__(self, dependencies: StatusDependencies, authenticator: HttpAuthenticator, token: ClusterToken) -> None:
        self._auth_cache = authenticator.auth_service.cache
        self._authenticator = authenticator
        self._route = dependencies.routes[AUTHENTICATE_PATH]
        self._dispatcher = dependencies.dispatcher
        self._tokens = token.accepted_tokens
        self._sessions: dict[str, _Session] = {}  # by id, least recently used first
        self._auth_cache.observers[self._end_outdated_sessions] = None

    def login_requirements(self, request: WebRequest) -> dict[str, Any]:
        """Return what the login form needs to know, as a dictionary.

        "users" is true if login takes a user name and password, and false if it takes the cluster
        token. "closed" is the reason why login is not possible on this connection, or an empty
        string.
        """
        return {"users": self._auth_cache.state.enabled, "closed": "" if _is_private(request) else PLAINTEXT_MESSAGE}

    async def log_in(self, request: WebRequest, body: bytes) -> dict[str, str]:
        """Verify a user name and password, or the cluster token, and return the id of a new session.

        Raises GrpcError.
        """
        # Other sites must not be able to guess passwords.
        self._authenticator.reject_cross_origin(request)
        if not _is_private(request):
            raise GrpcError(Code.PERMISSION_DENIED, PLAINTEXT_MESSAGE)
        try:
            fields = json.loads(body)
            auth_request = rpc_pb2.AuthenticateRequest(name=str(fields["name"]), password=str(fields["password"]))
        except (ValueError, TypeError, KeyError, RecursionError):
            raise GrpcError(
                Code.INVALID_ARGUMENT, 'the request body must be a JSON object with "name" and "password"'
            ) from None
        if self._auth_cache.state.enabled:
            call = CallContext(client_address=request.client_address)
            auth_token = (await self._dispatcher.run(self._route, call, auth_request)).token
        else:
            await self._require_token(auth_request.password, request.client_address)
            auth_token = ""
        session_id = secrets.token_urlsafe()
        self._sessions[session_id] = _Session(auth_token, asyncio.get_running_loop().time())
        if len(self._sessions) > MAX_SESSIONS:
            del self._sessions[next(iter(self._sessions))]
        # Authentication may have been turned on or off during the check.
        self._end_outdated_sessions(self._auth_cache.state)
        return {"login": session_id}

    async def log_out(self, request: WebRequest) -> dict[str, str]:
        """End the request's session, for every tab that holds its id.

        Raises GrpcError without a valid session.
        """
        self._authenticator.reject_cross_origin(request)
        self._use_session(request)
        del self._sessions[request.headers["authorization"]]
        return {}

    async def run_in_session(self, request: WebRequest, read: Callable[[CallContext], Awaitable[T]]) -> T:
        """Run ``read`` with the credentials of the request's session, and return its result.

        The access gate validates a user's auth token as for any client. It does not know the cluster
        token, so the call vouches for such a login. Raises GrpcError without a valid session, and
        instead of the result or error of a read that outlasts its session.
        """
        self._authenticator.reject_cross_origin(request)
        auth_token = self._use_session(request).auth_token
        metadata = {"authorization": auth_token} if auth_token else {}
        call = CallContext(metadata, client_address=request.client_address, is_vouched_for=not auth_token)
        try:
            result = await read(call)
        except GrpcError:
            self._use_session(request)
            raise
        self._use_session(request)
        return result

    def _use_session(self, request: WebRequest) -> _Session:
        """Return the request's session, and restart its idle timeout. Raises GrpcError if it has ended."""
        session_id, now_s = request.headers.get("authorization", ""), asyncio.get_running_loop().time()
        session = self._sessions.pop(session_id, None)
        if session is None or now_s - session.last_used_s >= SESSION_IDLE_TIMEOUT_S:
            raise GrpcError(Code.UNAUTHENTICATED, LOGIN_REQUIRED_MESSAGE)
        session.last_used_s = now_s
        self._sessions[session_id] = session
        return session

    def _end_outdated_sessions(self, state: AuthState) -> None:
        """End the sessions of users if authentication is off, and those of the cluster token if it is on.

        While authentication is off, the access gate ignores auth tokens, so a restricted user would
        read everything.
        """
        self._sessions = {
            session_id: session
            for session_id, session in self._sessions.items()
            if bool(session.auth_token) == state.enabled
        }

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
    except ValueError:
        return request.client_address == "unix"

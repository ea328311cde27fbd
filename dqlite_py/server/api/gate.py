"""The access gate: the checks that every call passes before its handler runs.

The gate first applies etcd's preconditions. The client-api-version metadata must be valid UTF-8,
``hasleader: true`` requires a member that knows a leader, and a learner serves only a few calls.
A read replica is a learner that also serves SQL.

If authentication is on, the gate then identifies the caller and enforces the route's access level,
such as "any user" or "root". Permissions on individual keys are checked later, by the code that
executes the write, read or watch. Denials and administrative calls are written to the audit log.
If authentication is off, the gate refuses strangers; see ``etcd/auth/strangers.py``.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar

from dqlite_py.errors import InvalidClientApiVersion, NoLeader, NotSupportedForLearner
from dqlite_py.etcd.auth.cache import AuthCache
from dqlite_py.etcd.auth.grants import PermissionCheck, cancel_on_revocation, cancel_when_auth_is_disabled
from dqlite_py.etcd.auth.refusals import AuthOldRevision, AuthRefusal, UserEmpty
from dqlite_py.etcd.auth.service import TOKEN_METADATA_KEYS, AuthService
from dqlite_py.etcd.auth.state import ANONYMOUS_CALLER, AuthState, Caller
from dqlite_py.etcd.auth.strangers import Strangers
from dqlite_py.etcd.auth.stream_login import StreamLogin
from dqlite_py.lib.http.grpc.service import Attempt
from dqlite_py.lib.loop.promise import Promise
from dqlite_py.pb.rpc_pb2 import RangeRequest
from dqlite_py.replica.contract import ReplicaPort
from dqlite_py.server.api.audit import CURRENT_TRAIL, CallAuditor, needs_audit_trail, with_audit
from dqlite_py.server.api.routes import (
    ROOT_LEVELS,
    Access,
    CallContext,
    FastPathHandler,
    MethodKind,
    Route,
    SendResponse,
)

T = TypeVar("T")
_Begun = tuple[CallContext, Awaitable[Any]]  # the context with which a handler was called, and its result

UNKNOWN_API_VERSION = "unknown"  # etcd's label for a client that sends no version
# Clients choose the label, so any further versions are counted together as "other".
MAX_COUNTED_API_VERSIONS = 32
MAX_LEADERLESS_CHECKS = 3  # consecutive election timeouts without a leader that end a stream
MAX_AUTH_ATTEMPTS = 10  # per call, while users and roles keep changing
# SQL drivers log in with etcd's call, so it is the one call that a read replica serves and etcd's learner does not.
_READ_REPLICA_PATHS = ("/dqlite.v1.SQL/", "/etcdserverpb.Auth/Authenticate")
_USER_LEVELS = frozenset({Access.ANY_USER, Access.USER_LOCAL})
_LOCAL_LEVELS = frozenset({Access.ROOT_LOCAL, Access.USER_LOCAL})


class AccessGate:
    """Wraps routes so that a handler runs only for a permitted call, with the caller identified.

    Without a ``replica``, the gate checks authentication only, not leadership or learner status.
    """

    def __init__(
        self,
        auth: AuthService,
        replica: ReplicaPort | None = None,
        *,
        election_timeout_s: float = 1.0,
        strangers: Strangers | None = None,
    ) -> None:
        self._auth = auth
        self._strangers = strangers or Strangers()
        self._is_stranger = self._strangers.is_stranger
        self._replica = replica
        self._leader_monitor = _LeaderMonitor(self._has_leader, election_timeout_s)
        self._audited_paths: set[str] = set()  # whose calls set ``CURRENT_TRAIL``
        self.unary_calls_by_api_version: Counter[str] = Counter()
        self.streams_by_api_version: Counter[str] = Counter()

    @property
    def auth_cache(self) -> AuthCache:
        """This member's cached users, roles and permissions."""
        return self._auth.cache

    def certificate_user(self, call: CallContext) -> str | None:
        """Return the user that the call's client certificate logs in as, or None."""
        return self._auth.certificate_user(call.metadata, call.certificate_name)

    def refused_addresses(self) -> list[str]:
        """Return the addresses of the strangers that were recently refused, unless they can log in by now."""
        return [] if self.auth_cache.state.enabled else self._strangers.recently_refused()

    async def run_as_caller(
        self, call: CallContext, work: Callable[[Caller | None], Awaitable[T]], login: StreamLogin | None = None
    ) -> T:
        """Authenticate the call, then run ``work`` with the authenticated user as its argument.

        ``work`` receives None while authentication is off. Streaming handlers use this method to
        authorize each message separately. With ``login``, the stream can outlive its token. Raises
        InvalidAuthToken or CredentialRequired.
        """
        if self._auth.cache.is_auth_disabled and not self._is_stranger(call.client_address, call.certificate_name):
            return await work(None)
        trail = CURRENT_TRAIL.get() or self._new_trail("", call)
        return await self._run_with_auth_retry(
            call, Access.SERVICE_AUTHORIZES, lambda known: work(known.caller), trail, login
        )

    def guard_routes(self, routes: Iterable[Route]) -> list[Route]:
        """Return the routes with the access checks in front of each handler.

        The preconditions are checked first, and raise InvalidClientApiVersion,
        NotSupportedForLearner or NoLeader. Authentication follows, and raises InvalidAuthToken,
        UserEmpty, UserNotFound, PermissionDenied or CredentialRequired. The handler finds the
        authenticated user in ``CallContext.caller``.

        A stream whose client requires a leader ends with NoLeader once no leader has been known for
        three election timeouts.
        """
        return [
            replace(
                route,
                handler=self._guarded(route),
                fast_path=route.fast_path and self._guard_fast_path(route, route.fast_path),
            )
            for route in routes
        ]

    def _guarded(self, route: Route) -> Callable[..., Awaitable[Any]]:
        admitted = self._guard_unary(route) if route.kind is MethodKind.UNARY else self._guard_stream(route)
        if not needs_audit_trail(route):
            return admitted
        self._audited_paths.add(route.path)
        return with_audit(route, admitted, self._auth.audit, self._auth.cache)

    def _new_trail(self, path: str, call: CallContext) -> CallAuditor:
        return CallAuditor(self._auth.audit, self._auth.cache, path, call.client_address)

    def _guard_fast_path(self, route: Route, fast_path: FastPathHandler) -> FastPathHandler:
        """Wrap a route's fast-path handler so that it serves only calls that need no access checks.

        If the call has metadata or comes from a stranger, authentication is on, or this member is a
        learner that may refuse the call, the wrapper returns None. The regular handler then serves the call.
        """
        replica, auth_cache, versions = (self._replica, self._auth.cache, self.unary_calls_by_api_version)

        def admitted(message: bytes, call: CallContext) -> bytes | Awaitable[Any] | None:
            is_learner = replica is not None and not replica.is_leader and replica.is_learner
            if call.metadata or not auth_cache.is_auth_disabled or (is_learner and not self._serves_as_replica(route)):
                return None
            if self._is_stranger(call.client_address, call.certificate_name):
                return None
            response = fast_path(message, call)
            if response is not None:  # otherwise the general path counts the call
                versions[UNKNOWN_API_VERSION] += 1
            return response

        return admitted

    def _guard_unary(self, route: Route) -> Callable[[Any, CallContext], Awaitable[Any]]:
        handler, access, learner_serves = route.handler, route.access, route.allowed_on_learner
        replica, auth_cache, versions = (self._replica, self._auth.cache, self.unary_calls_by_api_version)
        is_unchecked, is_strict = access in {Access.PUBLIC, Access.DELEGATED}, access is Access.ROOT_GATE_ONLY
        is_stranger, known_caller = self._is_stranger, self._auth.known_caller
        needs_only_a_user = access is Access.SERVICE_AUTHORIZES and not needs_audit_trail(route)
        token_key, other_token_key = TOKEN_METADATA_KEYS

        def admitted(request: Any, call: CallContext) -> Awaitable[Any]:
            metadata = call.metadata
            version = metadata.get("client-api-version", UNKNOWN_API_VERSION)
            if version in versions and "hasleader" not in metadata:  # the common case
                versions[version] += 1  # type: ignore[index]
            else:
                self._check_metadata(call)
                _count_api_version(versions, version)
            # ``is_leader`` is the cheaper test, and a leader is never a learner.
            is_learner = replica is not None and not replica.is_leader and replica.is_learner
            if is_learner and not (learner_serves(request) or self._serves_as_replica(route)):
                raise NotSupportedForLearner
            # A token suggests that authentication may be on, although this member does not know it yet.
            is_open = auth_cache.is_auth_disabled and not (
                is_strict or token_key in metadata or other_token_key in metadata
            )
            if is_unchecked or (is_open and not is_stranger(call.client_address, call.certificate_name)):
                return handler(request, call)
            if not needs_only_a_user or (caller := known_caller(metadata, call.certificate_name)) is None:
                return self._run_unary(route, request, call)
            known = call.with_caller(caller)
            try:
                work = handler(request, known)
            except AuthRefusal as refusal:
                work = Promise()
                work.set_exception(refusal)
            return Attempt(work, partial(self._run_unary, route, request, call, (known, work)))

        return admitted

    def _run_unary(self, route: Route, request: Any, call: CallContext, begun: _Begun | None = None) -> Awaitable[Any]:
        access = route.access if isinstance(route.access, Access) else route.access(request)
        trail = (route.path in self._audited_paths and CURRENT_TRAIL.get()) or self._new_trail(route.path, call)
        trail.request = request
        return self._run_with_auth_retry(call, access, partial(route.handler, request), trail, begun=begun)

    def _guard_stream(self, route: Route) -> Callable[[Any, SendResponse, CallContext], Awaitable[None]]:
        handler, access = route.handler, route.access
        assert isinstance(access, Access), "a stream's access level cannot depend on its request"

        async def admitted(requests: AsyncIterator[Any] | Any, send: SendResponse, call: CallContext) -> None:
            self._check_metadata(call)
            version = call.metadata.get("client-api-version", UNKNOWN_API_VERSION)
            _count_api_version(self.streams_by_api_version, version)
            is_learner = self._replica is not None and self._replica.is_learner
            if is_learner and not (route.allowed_on_learner(None) or self._serves_as_replica(route)):
                raise NotSupportedForLearner
            if _requires_leader(call):
                await self._leader_monitor.run_while_leader_known(authorized(requests, send, call))
            else:
                await authorized(requests, send, call)

        async def authorized(requests: AsyncIterator[Any] | Any, send: SendResponse, call: CallContext) -> None:
            if access is Access.DELEGATED and self._is_stranger(call.client_address, call.certificate_name):
                async with self._while_logins_are_checked(call):
                    await handler(requests, send, call)
            elif access is Access.PUBLIC or access is Access.DELEGATED:
                await handler(requests, send, call)
            else:
                known = await self._authorize(call, access, CURRENT_TRAIL.get() or self._new_trail(route.path, call))
                async with cancel_on_revocation(self.auth_cache, known.caller, _requirement(access, requests)):
                    await handler(requests, send, known)

        return admitted

    @asynccontextmanager
    async def _while_logins_are_checked(self, call: CallContext) -> AsyncIterator[None]:
        """Run a stranger's stream only while authentication is on, because its service admits everybody otherwise."""
        if call.is_vouched_for:
            yield
            return
        if not (await self.auth_cache.committed_state()).enabled:
            await self._state_for_login(call)
        async with cancel_when_auth_is_disabled(self.auth_cache):
            yield

    async def _state_for_login(self, call: CallContext) -> AuthState:
        """Refuse a stranger, unless it has a token and this member has missed that authentication is on."""
        if _has_token(call) and (state := await self._auth.linearizable_state()).enabled:
            return state
        raise self._strangers.refusal(call.client_address)

    def _serves_as_replica(self, route: Route) -> bool:
        """Return whether this member is a read replica, and read replicas serve the route."""
        replica = self._replica
        return route.path.startswith(_READ_REPLICA_PATHS) and replica is not None and replica.is_read_replica

    def _check_metadata(self, call: CallContext) -> None:
        version = call.metadata.get("client-api-version", "")
        if isinstance(version, bytes):
            try:
                version.decode()
            except UnicodeDecodeError:
                raise InvalidClientApiVersion from None
        if _requires_leader(call) and not self._has_leader():
            raise NoLeader

    def _has_leader(self) -> bool:
        return self._replica is None or self._replica.leader_id != 0

    async def _run_with_auth_retry(
        self,
        call: CallContext,
        access: Access,
        work: Callable[[CallContext], Awaitable[T]],
        trail: CallAuditor,
        login: StreamLogin | None = None,
        begun: _Begun | None = None,
    ) -> T:
        """Authorize the call and run ``work``, retrying if the cached users and roles were stale.

        ``work`` reports stale data by raising AuthOldRevision or UserEmpty before it changes
        anything. This method then waits for the current users and roles, and tries again.
        ``begun`` is the first attempt, if it has been authorized and started already.

        The error reaches the client only if retrying does not help. That happens when the call has
        no token, or has a JWT that was issued before the users or roles last changed. etcd, in
        contrast, can return AuthOldRevision for a token that is still valid.
        """
        last: Caller | None = ANONYMOUS_CALLER
        try:
            for _ in range(MAX_AUTH_ATTEMPTS):
                if begun is None:
                    admitted, attempt = await self._authorize(call, access, trail, login), None
                else:
                    (admitted, attempt), begun = begun, None
                    trail.user = admitted.caller.name
                try:
                    return await (attempt or work(admitted))
                except (AuthOldRevision, UserEmpty):
                    if admitted.caller in (last, ANONYMOUS_CALLER):
                        raise
                    last = admitted.caller
                await self._auth.linearizable_state()
        except AuthRefusal as refusal:
            trail.record_denial(refusal)
            raise
        raise AuthOldRevision

    async def _authorize(
        self, call: CallContext, access: Access, trail: CallAuditor, login: StreamLogin | None = None
    ) -> CallContext:
        """Check that the caller has the ``access`` level, and return the call context with the
        authenticated user filled in. Raises if access is denied.
        """
        auth = self._auth
        needs_login = not call.is_vouched_for and self._is_stranger(call.client_address, call.certificate_name)
        known = await (
            auth.state_for_authorizing_change() if access is Access.ROOT_GATE_ONLY else auth.cache.committed_state()
        )
        if not (known.enabled or needs_login):
            return call
        if not known.enabled:
            known = await self._state_for_login(call)
        verification = auth.identify_caller(call.metadata, call.certificate_name)
        caller = await (verification if login is None else login.identify_caller(verification)) or ANONYMOUS_CALLER
        trail.user, is_restricted = caller.name, call.is_restricted
        if caller is ANONYMOUS_CALLER and access not in _LOCAL_LEVELS and not (await auth.linearizable_state()).enabled:
            if needs_login:
                raise self._strangers.refusal(call.client_address)
            return call  # authentication was disabled, and this member had lagged
        if access in ROOT_LEVELS:
            # Use the latest state, so that a role revoked before this call no longer grants access.
            state = await (auth.cache.committed_state() if access in _LOCAL_LEVELS else auth.linearizable_state())
            if state.version != known.version:  # the token may have been revoked too
                caller = await auth.identify_caller(call.metadata, call.certificate_name) or ANONYMOUS_CALLER
            state.require_root(caller)
        elif access in _USER_LEVELS:
            state = await auth.cache.committed_state()
            state.require_user(caller)
            is_restricted = not state.is_root_or_auth_disabled(caller)
        elif caller is ANONYMOUS_CALLER:
            raise UserEmpty  # an anonymous client must not even get validation errors
        if needs_login and caller is ANONYMOUS_CALLER:  # authentication was disabled during these checks
            raise self._strangers.refusal(call.client_address)
        admitted = call.with_caller(caller)
        return admitted if is_restricted == call.is_restricted else replace(admitted, is_restricted=is_restricted)


class _LeaderMonitor:
    """Ends streams that were opened with etcd's require-leader option when this member loses its
    leader.

    One timer serves all such streams.
    """

    def __init__(self, has_leader: Callable[[], bool], election_timeout_s: float) -> None:
        self._has_leader = has_leader
        self._election_timeout_s = election_timeout_s
        self._misses = 0
        # By task: whether this monitor cancelled it.
        self._streams: dict[asyncio.Task[Any], bool] = {}
        self._timer: asyncio.TimerHandle | None = None

    async def run_while_leader_known(self, handling: Awaitable[None]) -> None:
        """Run a stream's handler.

        Cancel it and raise NoLeader if no leader is known for three election timeouts.
        """
        task = asyncio.current_task()
        assert task is not None
        self._streams[task] = False
        if self._timer is None:
            self._misses = 0
            self._start_timer()
        try:
            await handling
        except asyncio.CancelledError:
            if not self._streams[task]:
                raise
            task.uncancel()
            raise NoLeader from None
        finally:
            del self._streams[task]
            if not self._streams and self._timer is not None:
                self._timer.cancel()
                self._timer = None

    def _start_timer(self) -> None:
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(self._election_timeout_s, self._check)

    def _check(self) -> None:
        self._misses = 0 if self._has_leader() else self._misses + 1
        if self._misses >= MAX_LEADERLESS_CHECKS:
            for task, lost in self._streams.items():
                if not lost:
                    self._streams[task] = True
                    task.cancel()
        self._start_timer()


def _requirement(access: Access, request: object) -> PermissionCheck:
    """Return a function that checks whether a user may continue to receive a stream.

    The function requires the root role for a root-only route, and read permission on the keys for a
    Range request. Otherwise it only requires a valid user.
    """
    if access in ROOT_LEVELS:
        return AuthState.require_root
    if isinstance(request, RangeRequest):
        return lambda state, caller: state.require_read(caller, request.key, request.range_end)
    return AuthState.require_user


def _has_token(call: CallContext) -> bool:
    return not call.metadata.keys().isdisjoint(TOKEN_METADATA_KEYS)


def _requires_leader(call: CallContext) -> bool:
    return call.metadata.get("hasleader") == "true"


def _count_api_version(versions: Counter[str], version: str | bytes) -> None:
    # Validated by ``_check_metadata``.
    text = version if isinstance(version, str) else version.decode()
    text = text or UNKNOWN_API_VERSION
    if text not in versions and len(versions) >= MAX_COUNTED_API_VERSIONS:
        text = "other"
    versions[text] += 1

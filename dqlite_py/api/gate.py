"""The access gate: the checks that every call passes before its handler runs.

The gate first applies etcd's preconditions. The client-api-version metadata must be valid UTF-8,
``hasleader: true`` requires a member that knows a leader, and a learner serves only a few calls.

If authentication is on, the gate then identifies the caller and enforces the route's ``Access``
level. Permissions on individual keys are checked where the request is executed: in the leader's
writer, the reader or the watch stream. Denials and administrative calls go to the audit log; see
``audit``.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from dataclasses import replace
from typing import Any, TypeVar

from dqlite_py.api.audit import TRAIL, Trail, audited, needs_trail
from dqlite_py.api.routes import Access, AtOnce, Call, Kind, Route, Send
from dqlite_py.auth.book import AuthBook
from dqlite_py.auth.grants import Requirement, until_revoked
from dqlite_py.auth.refusals import AuthOldRevision, AuthRefusal, UserEmpty
from dqlite_py.auth.service import TOKEN_KEYS, AuthService
from dqlite_py.auth.state import ANONYMOUS, AuthState, Caller
from dqlite_py.errors import InvalidClientApiVersion, NoLeader, NotSupportedForLearner
from dqlite_py.pb.rpc_pb2 import RangeRequest
from dqlite_py.replica.contract import ReplicaPort

T = TypeVar("T")

UNKNOWN_VERSION = "unknown"  # etcd's label for a client that sends no version
# Clients choose the label, so any further versions are counted together as "other".
MOST_VERSIONS = 32
LEADERLESS_CHECKS = 3  # consecutive election timeouts without a leader that end a stream
MOST_ATTEMPTS = 10  # per call, while users and roles keep changing
_ROOT = frozenset({Access.ROOT, Access.ROOT_HERE, Access.ROOT_UNJUDGED})
_USER = frozenset({Access.USER, Access.USER_HERE})
_HERE = frozenset({Access.ROOT_HERE, Access.USER_HERE})


class Gate:
    """Wraps routes so that a handler runs only for a permitted call, with the caller identified.

    Without a ``replica``, the gate checks authentication only, not leadership or learner status.
    """

    def __init__(
        self,
        auth: AuthService,
        replica: ReplicaPort | None = None,
        *,
        election_timeout_s: float = 1.0,
    ) -> None:
        self._auth = auth
        self._replica = replica
        self._leadership = _Leadership(self._has_leader, election_timeout_s)
        self.unary_versions: Counter[str] = Counter()
        self.stream_versions: Counter[str] = Counter()

    @property
    def book(self) -> AuthBook:
        """This member's cached users, roles and permissions."""
        return self._auth.book

    def certificate_user(self, call: Call) -> str | None:
        """Return the user that the call's client certificate logs in as, or None."""
        return self._auth.certificate_user(call.metadata, call.certificate_name)

    async def as_caller(self, call: Call, work: Callable[[Caller | None], Awaitable[T]]) -> T:
        """Authenticate the call and run ``work`` with the caller.

        This is for services that authorize each message of a stream.

        The caller is None while authentication is off. Raises InvalidAuthToken.
        """
        if self._auth.book.is_off:
            return await work(None)
        trail = TRAIL.get() or self._trail("", call)
        return await self._attempt(call, Access.JUDGED, lambda known: work(known.caller), trail)

    def guard(self, routes: Iterable[Route]) -> list[Route]:
        """Return the routes with the gate's checks in front of each handler.

        The handler finds the authenticated user in ``Call.caller``.

        A rejected call raises InvalidClientApiVersion, NotSupportedForLearner or NoLeader.
        Authentication follows, and raises InvalidAuthToken, UserEmpty, UserNotFound or
        PermissionDenied. A stream that requires a leader ends with NoLeader once no leader has been
        known for three election timeouts.
        """
        return [
            replace(
                route,
                handler=self._guarded(route),
                at_once=route.at_once and self._at_once(route.at_once),
            )
            for route in routes
        ]

    def _guarded(self, route: Route) -> Callable[..., Awaitable[Any]]:
        admitted = self._unary(route) if route.kind is Kind.UNARY else self._stream(route)
        if not needs_trail(route):
            return admitted
        return audited(route, admitted, self._auth.audit, self._auth.book)

    def _trail(self, path: str, call: Call) -> Trail:
        return Trail(self._auth.audit, self._auth.book, path, call.client)

    def _at_once(self, answer: AtOnce) -> AtOnce:
        """Restrict a route's fast path to calls that need none of the gate's checks."""
        replica, book, versions = self._replica, self._auth.book, self.unary_versions

        def admitted(message: bytes, call: Call) -> bytes | Awaitable[Any] | None:
            learns = replica is not None and not replica.is_leader and replica.is_learner
            if call.metadata or not book.is_off or learns:
                return None
            found = answer(message, call)
            if found is not None:  # otherwise the general path counts the call
                versions[UNKNOWN_VERSION] += 1
            return found

        return admitted

    def _unary(self, route: Route) -> Callable[[Any, Call], Awaitable[Any]]:
        handler, access, learner_serves = route.handler, route.access, route.learner_serves
        replica, book, versions = self._replica, self._auth.book, self.unary_versions
        anybody, unjudged = access is Access.ANYBODY, access is Access.ROOT_UNJUDGED
        has_trail = needs_trail(route)

        def admitted(request: Any, call: Call) -> Awaitable[Any]:
            metadata = call.metadata
            if metadata:
                self._check_metadata(call)
            version = metadata.get("client-api-version", UNKNOWN_VERSION)
            if version in versions:  # the common case
                versions[version] += 1  # type: ignore[index]
            else:
                _count_new(versions, version)
            # ``is_leader`` is the cheaper test, and a leader is never a learner.
            learns = replica is not None and not replica.is_leader and replica.is_learner
            if learns and not learner_serves(request):
                raise NotSupportedForLearner
            # A token suggests that authentication may be on, although this member does not know it
            # yet.
            doubtful = unjudged or (metadata and _bears_token(call))
            if anybody or (book.is_off and not doubtful):
                return handler(request, call)
            needed = access if isinstance(access, Access) else access(request)
            trail = (has_trail and TRAIL.get()) or self._trail(route.path, call)
            trail.request = request
            return self._attempt(call, needed, lambda known: handler(request, known), trail)

        return admitted

    def _stream(self, route: Route) -> Callable[[Any, Send, Call], Awaitable[None]]:
        handler, access = route.handler, route.access
        assert isinstance(access, Access), "a stream's access level cannot depend on its request"

        async def admitted(requests: AsyncIterator[Any] | Any, send: Send, call: Call) -> None:
            self._check_metadata(call)
            version = call.metadata.get("client-api-version", UNKNOWN_VERSION)
            _count_new(self.stream_versions, version)
            learns = self._replica is not None and self._replica.is_learner
            if learns and not route.learner_serves(None):
                raise NotSupportedForLearner
            if _wants_leader(call):
                await self._leadership.lead(judged(requests, send, call))
            else:
                await judged(requests, send, call)

        async def judged(requests: AsyncIterator[Any] | Any, send: Send, call: Call) -> None:
            if access is Access.ANYBODY:
                await handler(requests, send, call)
                return
            known = await self._admit(call, access, TRAIL.get() or self._trail(route.path, call))
            async with until_revoked(self.book, known.caller, _requirement(access, requests)):
                await handler(requests, send, known)

        return admitted

    def _check_metadata(self, call: Call) -> None:
        version = call.metadata.get("client-api-version", "")
        if isinstance(version, bytes):
            try:
                version.decode()
            except UnicodeDecodeError:
                raise InvalidClientApiVersion from None
        if _wants_leader(call) and not self._has_leader():
            raise NoLeader

    def _has_leader(self) -> bool:
        return self._replica is None or self._replica.leader_id != 0

    async def _attempt(
        self, call: Call, access: Access, work: Callable[[Call], Awaitable[T]], trail: Trail
    ) -> T:
        """Authorize the call and run ``work``; retry if this member's auth state was stale.

        ``work`` has had no effect when it raises AuthOldRevision or UserEmpty. Unlike with etcd, a
        client therefore never sees AuthOldRevision for a token that is still valid. A retry cannot
        help a token that embeds its revision, or a call without a token, so those errors propagate.
        """
        last: Caller | None = ANONYMOUS
        try:
            for _ in range(MOST_ATTEMPTS):
                admitted = await self._admit(call, access, trail)
                try:
                    return await work(admitted)
                except (AuthOldRevision, UserEmpty):
                    if admitted.caller in (last, ANONYMOUS):
                        raise
                    last = admitted.caller
                await self._auth.newest()
        except AuthRefusal as refusal:
            trail.note_error(refusal)
            raise
        raise AuthOldRevision

    async def _admit(self, call: Call, access: Access, trail: Trail) -> Call:
        """Return the call with its authenticated caller; raise if access is denied."""
        auth = self._auth
        known = await (
            auth.before_change() if access is Access.ROOT_UNJUDGED else auth.book.known()
        )
        if not known.enabled:
            return call
        caller = await auth.caller(call.metadata, call.certificate_name) or ANONYMOUS
        trail.user = caller.name
        if caller is ANONYMOUS and access not in _HERE and not (await auth.newest()).enabled:
            return call  # authentication was disabled, and this member had lagged
        if access in _ROOT:
            # Use the latest state, so that a role revoked before this call no longer grants access.
            state = await (auth.book.known() if access in _HERE else auth.newest())
            if state.version != known.version:  # the token may have been revoked too
                caller = await auth.caller(call.metadata, call.certificate_name) or ANONYMOUS
            state.require_root(caller)
        elif access in _USER:
            state = await auth.book.known()
            state.require_user(caller)
            return replace(call, caller=caller, is_restricted=not state.is_root(caller))
        elif caller is ANONYMOUS:
            raise UserEmpty  # an anonymous client must not even get validation errors
        return replace(call, caller=caller)


class _Leadership:
    """Ends the streams that require a leader when it is lost, with one timer for all streams."""

    def __init__(self, has_leader: Callable[[], bool], election_timeout_s: float) -> None:
        self._has_leader = has_leader
        self._election_timeout_s = election_timeout_s
        self._misses = 0
        # By task: whether this monitor cancelled it.
        self._streams: dict[asyncio.Task[Any], bool] = {}
        self._timer: asyncio.TimerHandle | None = None

    async def lead(self, handling: Awaitable[None]) -> None:
        """Run a stream's handler; raise NoLeader after three leaderless election timeouts."""
        task = asyncio.current_task()
        assert task is not None
        self._streams[task] = False
        if self._timer is None:
            self._misses = 0
            self._arm()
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

    def _arm(self) -> None:
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(self._election_timeout_s, self._check)

    def _check(self) -> None:
        self._misses = 0 if self._has_leader() else self._misses + 1
        if self._misses >= LEADERLESS_CHECKS:
            for task, lost in self._streams.items():
                if not lost:
                    self._streams[task] = True
                    task.cancel()
        self._arm()


def _requirement(access: Access, request: object) -> Requirement:
    """Return the permission that a stream needs for as long as it runs."""
    if access in _ROOT:
        return AuthState.require_root
    if isinstance(request, RangeRequest):
        return lambda state, caller: state.require_read(caller, request.key, request.range_end)
    return AuthState.require_user


def _bears_token(call: Call) -> bool:
    return any(key in call.metadata for key in TOKEN_KEYS)


def _wants_leader(call: Call) -> bool:
    return call.metadata.get("hasleader") == "true"


def _count_new(versions: Counter[str], version: str | bytes) -> None:
    # Validated by ``_check_metadata``.
    text = version if isinstance(version, str) else version.decode()
    text = text or UNKNOWN_VERSION
    if text not in versions and len(versions) >= MOST_VERSIONS:
        text = "other"
    versions[text] += 1

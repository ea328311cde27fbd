"""The calls that the audit log records, and the request fields that it may show for each."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextvars import ContextVar
from typing import Any, Final, NamedTuple

from dqlite_py.api.routes import Access, Call, Kind, Route, Send
from dqlite_py.auth.book import AuthBook
from dqlite_py.auth.refusals import InvalidAuthToken, PermissionDenied, UserEmpty, UserNotFound
from dqlite_py.auth.state import OWNER
from dqlite_py.errors import AuthenticationFailed, OutcomeUnknown
from dqlite_py.http.grpc.service import Refused
from dqlite_py.pb import auth_pb2
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.system.audit import UNKNOWN_USER, AuditLog, Outcome, Value

Fields = dict[str, Value]
Handler = Callable[..., Awaitable[Any]]

# The client name logged for calls from the program that embeds this member.
EMBEDDED: Final = "embedded"


class Event(NamedTuple):
    """Describes how the calls of one gRPC method appear in the audit log."""

    name: str
    # Selects the fields to log from the request (for a stream, from the first request). A result of
    # None marks a read that is not logged.
    fields: Callable[[Any], Fields | None] = lambda _request: {}
    # Returns the outcome if a response determines it. A later error does not undo a success.
    outcome: Callable[[Any], Outcome | None] = lambda _response: None
    is_change: bool = True  # see ``AuditLog.record``


def _copied(**names: str) -> Callable[[Any], Fields]:
    """Return a selector that copies request fields, given as ``log_field="request_field"``."""
    return lambda request: {logged: getattr(request, own) for logged, own in names.items()}


def _key_range(message: Any) -> Fields:
    keys = {"key": message.key, "range_end": message.range_end}
    return {name: key.decode(errors="backslashreplace") for name, key in keys.items()}


def _enum_name(enum: Any, number: int) -> str:
    """Return the lower-case name of a protobuf enum's value; a client may send any number."""
    return str(enum.Name(number)).lower() if number in enum.values() else "invalid"


def _granted(request: Any) -> Fields:
    kind = _enum_name(auth_pb2.Permission.Type, request.perm.permType)
    return {"role": request.name, "permission": kind, **_key_range(request.perm)}


def _urls(urls: Iterable[str]) -> str:
    """Join URLs with commas, removing any user name and password."""
    return ",".join(url.rpartition("@")[2] for url in urls)


def _member(request: Any) -> Fields:
    return {"member": f"{request.ID:x}"}


def _alarm(request: Any) -> Fields | None:
    if request.action == rpc.AlarmRequest.GET:
        return None
    is_raised = request.action == rpc.AlarmRequest.ACTIVATE
    alarm = _enum_name(rpc.AlarmType, request.alarm)
    return {"member": f"{request.memberID:x}", "alarm": alarm, "raised": is_raised}


def _downgrade(request: Any) -> Fields:
    return {"action": _enum_name(rpc.DowngradeRequest.DowngradeAction, request.action)}


def _restored(response: Any) -> Outcome | None:
    return Outcome.OK if response.version else Outcome.FAILED


_USER: Final = _copied(target_user="name")
_DATABASE: Final = _copied(database="name")
_QUOTA: Final = _copied(database="name", quota_bytes="quota_bytes")
# Keyed by "Service/Method". A call that requires the root role and is not listed here is logged as
# "admin".
EVENTS: Final[Mapping[str, Event | None]] = {
    "Auth/AuthEnable": Event("auth.enable"),
    "Auth/AuthDisable": Event("auth.disable"),
    "Auth/UserAdd": Event("user.add", _USER),
    "Auth/UserDelete": Event("user.delete", _USER),
    "Auth/UserChangePassword": Event("user.change-password", _USER),
    "Auth/UserGrantRole": Event("user.grant-role", _copied(target_user="user", role="role")),
    "Auth/UserRevokeRole": Event("user.revoke-role", _copied(target_user="name", role="role")),
    "Auth/RoleAdd": Event("role.add", _copied(role="name")),
    "Auth/RoleDelete": Event("role.delete", _copied(role="role")),
    "Auth/RoleGrantPermission": Event("role.grant-permission", _granted),
    "Auth/RoleRevokePermission": Event(
        "role.revoke-permission", lambda request: {"role": request.role, **_key_range(request)}
    ),
    "Cluster/MemberAdd": Event(
        "member.add",
        lambda request: {"peer_urls": _urls(request.peerURLs), "learner": request.isLearner},
    ),
    "Cluster/MemberUpdate": Event(
        "member.update", lambda request: {**_member(request), "peer_urls": _urls(request.peerURLs)}
    ),
    "Cluster/MemberRemove": Event("member.remove", _member),
    "Cluster/MemberPromote": Event("member.promote", _member),
    "Join/Challenge": None,
    "Auth/AuthStatus": None,
    "Join/Redeem": Event(
        "member.join",
        lambda request: {"member_name": request.name, "peer_urls": _urls(request.peer_urls)},
        lambda response: Outcome.FAILED if response.refusal else Outcome.OK,
    ),
    "Maintenance/MoveLeader": Event(
        "leader.move", lambda request: {"member": f"{request.targetID:x}"}
    ),
    "Maintenance/Alarm": Event("alarm.change", _alarm),
    "Maintenance/Defragment": Event("member.defragment"),
    "Maintenance/Downgrade": Event("cluster.downgrade", _downgrade),
    "Maintenance/Snapshot": Event("snapshot.download"),
    "Admin/Snapshot": Event("snapshot.download"),
    "SQL/CreateDatabase": Event("database.create", _QUOTA),
    "SQL/SetQuota": Event("database.set-quota", _QUOTA),
    "SQL/DropDatabase": Event("database.drop", _DATABASE),
    "SQL/Backup": Event(
        "database.download",
        _copied(database="database"),
        lambda response: Outcome.OK if response.sha256 else None,
        is_change=False,
    ),
    "SQL/Restore": Event(
        "database.restore", lambda request: {"database": request.begin.database}, _restored
    ),
    # Routine maintenance and checks, which return no stored data. Only denials are logged.
    **dict.fromkeys(("KV/Compact", "Maintenance/Hash", "Maintenance/HashKV", "Admin/Check")),
}
LOAD: Final = Event("database.load")  # /db/load and /boot, each of which makes several calls
_ROOT_ONLY: Final = frozenset({Access.ROOT, Access.ROOT_HERE, Access.ROOT_UNJUDGED})


class Trail:
    """The audit record of one call. The access gate adds the authenticated user to it."""

    __slots__ = ("_audit", "_book", "_client", "_denial", "_path", "is_event", "request", "user")

    def __init__(self, audit: AuditLog, book: AuthBook, path: str, client: str) -> None:
        self._audit = audit
        self._book = book
        self._client = client
        self._denial: BaseException | None = None
        self._path = path
        self.user = ""
        self.request: Any = None  # for a stream, the first request
        self.is_event = False  # the call is logged whatever its outcome

    def note_error(self, error: BaseException) -> None:
        """Log ``error`` if it is an access denial that no other audit line covers."""
        if self.is_event or error is self._denial or self.outcome(error) is not Outcome.DENIED:
            return
        self._denial = error
        fields: Fields = {"method": _method(self._path), "reason": _reason(error)}
        if database := getattr(getattr(self.request, "begin", self.request), "database", ""):
            fields["database"] = database
        self.record("request", Outcome.DENIED, fields)

    def outcome(self, error: BaseException) -> Outcome:
        """Classify the error that ended the call as a denial, a failure or an unknown outcome."""
        error = _cause(error)
        # These errors can refer to the caller or to the user that the request changes.
        if isinstance(error, UserEmpty | UserNotFound):
            state = self._book.state
            is_denied = state.enabled and self.user not in state.users
            return Outcome.DENIED if is_denied else Outcome.FAILED
        if isinstance(error, PermissionDenied | InvalidAuthToken | AuthenticationFailed):
            return Outcome.DENIED
        is_unknown = isinstance(error, OutcomeUnknown | asyncio.CancelledError)
        return Outcome.UNKNOWN if is_unknown else Outcome.FAILED

    def record(self, event: str, outcome: Outcome, fields: Fields, is_change: bool = False) -> None:
        """Write one line to the audit log, with this call's user and client address."""
        user, client = self.user, self._client
        self._audit.record(event, outcome, user=user, client=client, is_change=is_change, **fields)

    def record_end(
        self,
        event: Event,
        fields: Fields,
        outcome: Outcome | None,
        error: BaseException | None,
    ) -> None:
        """Log the end of an audited call.

        ``outcome`` is the outcome that a response determined, if any.
        """
        if error is not None and outcome is not Outcome.OK:
            outcome, fields = self.outcome(error), {**fields, "reason": _reason(error)}
        outcome = outcome or Outcome.OK
        target = fields.get("target_user")
        if outcome is not Outcome.OK and target and target not in self._book.state.users:
            # The unknown name may be a mistyped password.
            fields = {**fields, "target_user": UNKNOWN_USER}
        self.record(event.name, outcome, fields, event.is_change)


# Set while a stream or an audited call is served, so that the gate finds the call's trail.
TRAIL: ContextVar[Trail | None] = ContextVar("trail", default=None)


def _method(path: str) -> str:
    return path.rpartition(".")[2]


def _cause(error: BaseException) -> BaseException:
    return error.__cause__ or error if isinstance(error, Refused) else error


def _reason(error: BaseException) -> str:
    """Return the type name of an error.

    The error's text is never logged, because it may quote a request.
    """
    return type(_cause(error)).__name__


def event_of(route: Route) -> Event | None:
    """Return the audit event of a route, or None if only the route's denials are logged."""
    method = _method(route.path)
    fallback = Event("admin", lambda _request: {"method": method})
    return EVENTS.get(method, fallback if route.access in _ROOT_ONLY else None)


def needs_trail(route: Route) -> bool:
    """Return whether a route's handler must be wrapped by `with_audit`.

    Ordinary unary calls stay unwrapped, for speed: the access gate logs their denials itself.
    """
    is_listed = _method(route.path) in EVENTS
    return is_listed or route.kind is not Kind.UNARY or event_of(route) is not None


def audited(route: Route, handler: Handler, audit: AuditLog, book: AuthBook) -> Handler:
    """Wrap a handler so that each call gets an `AuditTrail` and is logged when it ends."""
    event = event_of(route)

    async def handle(*arguments: Any) -> Any:
        call: Call = arguments[-1]
        trail = Trail(audit, book, route.path, EMBEDDED if call.caller == OWNER else call.client)
        trail.user = "" if call.caller is None else call.caller.name
        outer = TRAIL.get()
        TRAIL.set(trail)
        try:
            return await _Observed(trail, event).run(route.kind, handler, *arguments)
        finally:
            TRAIL.set(outer)

    return handle


class _Observed:
    """Observes the messages of one call, and writes the audit record when the call ends."""

    def __init__(self, trail: Trail, event: Event | None) -> None:
        self._trail = trail
        self._event = event
        self._fields: Fields | None = None
        self._outcome: Outcome | None = None

    async def run(self, kind: Kind, handler: Handler, request: Any, *rest: Any) -> Any:
        """Call the handler. For a bidirectional call, ``request`` is an iterator of requests."""
        if kind is not Kind.BIDI:
            self._see_request(request)
        elif self._event is not None:
            request = self._requests(request)
        if kind is not Kind.UNARY and self._event is not None:
            rest = self._sender(rest[0]), rest[1]
        try:
            response = await handler(request, *rest)
        except BaseException as error:
            self._trail.note_error(error)
            self._end(error)
            raise
        if kind is Kind.UNARY:
            self._see_response(response)
        self._end(None)
        return response

    def _see_request(self, request: Any) -> None:
        if self._trail.request is None:
            self._trail.request = request
            self._fields = self._event and self._event.fields(request)
            self._trail.is_event = self._fields is not None

    def _see_response(self, response: Any) -> None:
        if self._event is not None:
            self._outcome = self._event.outcome(response)

    async def _requests(self, requests: AsyncIterator[Any]) -> AsyncIterator[Any]:
        async for request in requests:
            self._see_request(request)
            yield request

    def _sender(self, send: Send) -> Send:
        def observed(response: Any) -> Awaitable[None]:
            self._see_response(response)
            return send(response)

        return observed

    def _end(self, error: BaseException | None) -> None:
        if self._event is not None and self._fields is not None:
            self._trail.record_end(self._event, self._fields, self._outcome, error)

"""The calls that the audit log records, and the request fields that it may show for each."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextvars import ContextVar
from typing import Any, Final, NamedTuple

from dqlite_py.errors import AuthenticationFailed, OutcomeUnknown
from dqlite_py.etcd.auth.bearer_tokens import TOKEN_ID_PATTERN
from dqlite_py.etcd.auth.cache import AuthCache
from dqlite_py.etcd.auth.refusals import InvalidAuthToken, PermissionDenied, UserEmpty, UserNotFound
from dqlite_py.etcd.auth.state import EMBEDDING_PROGRAM_CALLER
from dqlite_py.lib.http.grpc.service import GrpcError
from dqlite_py.lib.system.audit import UNKNOWN_USER, AuditLog, AuditOutcome, AuditValue
from dqlite_py.pb import auth_pb2
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.server.api.routes import ROOT_LEVELS, CallContext, MethodKind, Route, SendResponse

AuditFields = dict[str, AuditValue]
Handler = Callable[..., Awaitable[Any]]

# The client name logged for calls from the program that embeds this member.
EMBEDDED_CLIENT: Final = "embedded"
# Operators filter on ``reason``, so its values stay the same when a class is renamed.
_REASON_BY_TYPE_NAME: Final = {"GrpcError": "Refused", "BodyReadError": "BodyUnusable"}


class AuditEventSpec(NamedTuple):
    """Describes how the calls of one gRPC method appear in the audit log."""

    name: str
    # Selects the fields to log from the request (for a stream, from the first request). A result of
    # None marks a read that is not logged.
    select_fields: Callable[[Any], AuditFields | None] = lambda _request: {}
    # Returns the outcome if a response determines it. A later error does not undo a success.
    outcome_of_response: Callable[[Any], AuditOutcome | None] = lambda _response: None
    is_change: bool = True  # see ``AuditLog.record``


def _copy_fields(**names: str) -> Callable[[Any], AuditFields]:
    """Return a function that extracts the fields to log from a request.

    Each keyword argument has the form ``name_in_the_log="name_in_the_request"``.
    """
    return lambda request: {logged: getattr(request, own) for logged, own in names.items()}


def _key_range(message: Any) -> AuditFields:
    keys = {"key": message.key, "range_end": message.range_end}
    return {name: key.decode(errors="backslashreplace") for name, key in keys.items()}


def _enum_name(enum: Any, number: int) -> str:
    """Return the lower-case name of a protobuf enum value, or "invalid" if the enum has no such
    number.
    """
    return str(enum.Name(number)).lower() if number in enum.values() else "invalid"


def _permission_fields(request: Any) -> AuditFields:
    kind = _enum_name(auth_pb2.Permission.Type, request.perm.permType)
    return {"role": request.name, "permission": kind, **_key_range(request.perm)}


def _join_urls(urls: Iterable[str]) -> str:
    """Join URLs with commas, removing any user name and password."""
    return ",".join(url.rpartition("@")[2] for url in urls)


def _member_fields(request: Any) -> AuditFields:
    return {"member": f"{request.ID:x}"}


def _alarm_fields(request: Any) -> AuditFields | None:
    if request.action == rpc.AlarmRequest.GET:
        return None
    is_raised = request.action == rpc.AlarmRequest.ACTIVATE
    alarm = _enum_name(rpc.AlarmType, request.alarm)
    return {"member": f"{request.memberID:x}", "alarm": alarm, "raised": is_raised}


def _downgrade_fields(request: Any) -> AuditFields:
    return {"action": _enum_name(rpc.DowngradeRequest.DowngradeAction, request.action)}


def _token_fields(request: Any) -> AuditFields:
    # Anything else may be a whole token, sent by mistake.
    return {"token_id": request.id if TOKEN_ID_PATTERN.fullmatch(request.id) else "invalid"}


def _restore_outcome(response: Any) -> AuditOutcome | None:
    return AuditOutcome.OK if response.version else AuditOutcome.FAILED


_USER_FIELDS: Final = _copy_fields(target_user="name")
_DATABASE_FIELDS: Final = _copy_fields(database="name")
_QUOTA_FIELDS: Final = _copy_fields(database="name", quota_bytes="quota_bytes")
# Keyed by "Service/Method". A call that requires the root role and is not listed here is logged as
# "admin".
AUDIT_EVENTS: Final[Mapping[str, AuditEventSpec | None]] = {
    "Auth/AuthEnable": AuditEventSpec("auth.enable"),
    "Auth/AuthDisable": AuditEventSpec("auth.disable"),
    "Auth/UserAdd": AuditEventSpec("user.add", _USER_FIELDS),
    "Auth/UserDelete": AuditEventSpec("user.delete", _USER_FIELDS),
    "Auth/UserChangePassword": AuditEventSpec("user.change-password", _USER_FIELDS),
    "Auth/UserGrantRole": AuditEventSpec("user.grant-role", _copy_fields(target_user="user", role="role")),
    "Auth/UserRevokeRole": AuditEventSpec("user.revoke-role", _copy_fields(target_user="name", role="role")),
    "Auth/RoleAdd": AuditEventSpec("role.add", _copy_fields(role="name")),
    "Auth/RoleDelete": AuditEventSpec("role.delete", _copy_fields(role="role")),
    "Auth/RoleGrantPermission": AuditEventSpec("role.grant-permission", _permission_fields),
    "Auth/RoleRevokePermission": AuditEventSpec(
        "role.revoke-permission", lambda request: {"role": request.role, **_key_range(request)}
    ),
    "BearerTokens/IssueToken": AuditEventSpec("bearer-token.issue", _copy_fields(target_user="user", ttl_s="ttl_s")),
    "BearerTokens/RevokeToken": AuditEventSpec("bearer-token.revoke", _token_fields),
    "BearerTokens/ListTokens": None,
    "Cluster/MemberAdd": AuditEventSpec(
        "member.add", lambda request: {"peer_urls": _join_urls(request.peerURLs), "learner": request.isLearner}
    ),
    "Cluster/MemberUpdate": AuditEventSpec(
        "member.update", lambda request: {**_member_fields(request), "peer_urls": _join_urls(request.peerURLs)}
    ),
    "Cluster/MemberRemove": AuditEventSpec("member.remove", _member_fields),
    "Cluster/MemberPromote": AuditEventSpec("member.promote", _member_fields),
    "Join/Challenge": None,
    "Auth/AuthStatus": None,
    "Join/Redeem": AuditEventSpec(
        "member.join",
        lambda request: {"member_name": request.name, "peer_urls": _join_urls(request.peer_urls)},
        lambda response: AuditOutcome.FAILED if response.refusal else AuditOutcome.OK,
    ),
    "Maintenance/MoveLeader": AuditEventSpec("leader.move", lambda request: {"member": f"{request.targetID:x}"}),
    "Admin/TransferLeadership": AuditEventSpec("leader.move", lambda request: {"member": f"{request.member_id:x}"}),
    "Admin/Checkpoint": AuditEventSpec("member.checkpoint"),
    "Maintenance/Alarm": AuditEventSpec("alarm.change", _alarm_fields),
    "Maintenance/Defragment": AuditEventSpec("member.defragment"),
    "Maintenance/Downgrade": AuditEventSpec("cluster.downgrade", _downgrade_fields),
    "Maintenance/Snapshot": AuditEventSpec("snapshot.download"),
    "Admin/Snapshot": AuditEventSpec("snapshot.download"),
    "KeyRestore/ReadHistory": None,
    "KeyRestore/RestoreKeys": AuditEventSpec(
        "keys.restore",
        lambda request: {"selection": request.selection, "source": request.source, "keys": len(request.keys)},
        lambda response: AuditOutcome.FAILED if response.conflict else AuditOutcome.OK,
    ),
    "SQL/CreateDatabase": AuditEventSpec("database.create", _QUOTA_FIELDS),
    "SQL/SetQuota": AuditEventSpec("database.set-quota", _QUOTA_FIELDS),
    "SQL/DropDatabase": AuditEventSpec("database.drop", _DATABASE_FIELDS),
    # The URL is not logged, because it may contain a secret.
    "Webhooks/SetWebhook": AuditEventSpec("webhook.set", _copy_fields(database="database")),
    "Webhooks/ResetWebhook": AuditEventSpec("webhook.reset", _copy_fields(database="database")),
    "Webhooks/RemoveWebhook": AuditEventSpec("webhook.remove", _copy_fields(database="database")),
    "Webhooks/ListWebhooks": None,
    "SQL/Backup": AuditEventSpec(
        "database.download",
        _copy_fields(database="database"),
        lambda response: AuditOutcome.OK if response.sha256 else None,
        is_change=False,
    ),
    "SQL/Restore": AuditEventSpec(
        "database.restore", lambda request: {"database": request.begin.database}, _restore_outcome
    ),
    # Routine maintenance and checks, which return no stored data. Only denials are logged.
    **dict.fromkeys(("KV/Compact", "Maintenance/Hash", "Maintenance/HashKV", "Admin/Check")),
}
# For /db/load and /boot, each of which makes several calls.
LOAD_EVENT: Final = AuditEventSpec("database.load")


class CallAuditor:
    """Writes the audit log lines of one call, and holds the call's user and client address.

    The authorization check sets ``user`` once it has authenticated the caller.
    """

    __slots__ = ("_audit", "_auth_cache", "_client", "_denial", "_path", "has_own_event", "request", "user")

    def __init__(self, audit: AuditLog, auth_cache: AuthCache, path: str, client: str) -> None:
        self._audit = audit
        self._auth_cache = auth_cache
        self._client = client
        self._denial: BaseException | None = None
        self._path = path
        self.user = ""
        self.request: Any = None  # for a stream, the first request
        self.has_own_event = False  # the call is logged whatever its outcome

    def record_denial(self, error: BaseException) -> None:
        """Write ``error`` to the audit log if it means that the caller was denied access.

        To avoid duplicates, two cases are skipped: the same error was already logged, or this kind
        of call is always logged when it ends.
        """
        if self.has_own_event or error is self._denial or self.outcome_of_error(error) is not AuditOutcome.DENIED:
            return
        self._denial = error
        fields: AuditFields = {"method": _method(self._path), "reason": _reason(error)}
        if database := getattr(getattr(self.request, "begin", self.request), "database", ""):
            fields["database"] = database
        self.record("request", AuditOutcome.DENIED, fields)

    def outcome_of_error(self, error: BaseException) -> AuditOutcome:
        """Classify the error that ended the call as a denial, a failure or an unknown outcome."""
        error = _cause(error)
        # These errors can refer to the caller or to the user that the request changes.
        if isinstance(error, UserEmpty | UserNotFound):
            state = self._auth_cache.state
            is_denied = state.enabled and self.user not in state.users
            return AuditOutcome.DENIED if is_denied else AuditOutcome.FAILED
        if isinstance(error, PermissionDenied | InvalidAuthToken | AuthenticationFailed):
            return AuditOutcome.DENIED
        is_unknown = isinstance(error, OutcomeUnknown | asyncio.CancelledError)
        return AuditOutcome.UNKNOWN if is_unknown else AuditOutcome.FAILED

    def record(self, event: str, outcome: AuditOutcome, fields: AuditFields, is_change: bool = False) -> None:
        """Write one line to the audit log, with this call's user and client address."""
        user, client = self.user, self._client
        self._audit.record(event, outcome, user=user, client=client, is_change=is_change, **fields)

    def record_end(
        self, event: AuditEventSpec, fields: AuditFields, outcome: AuditOutcome | None, error: BaseException | None
    ) -> None:
        """Write the audit log line of a call that has ended.

        ``outcome`` is the result that the call's response reported, if any. ``error`` is the
        exception that ended the call, if any. A call that reported success is logged as successful,
        even if an error followed. Otherwise the error determines the logged result.
        """
        if error is not None and outcome is not AuditOutcome.OK:
            outcome, fields = self.outcome_of_error(error), {**fields, "reason": _reason(error)}
        outcome = outcome or AuditOutcome.OK
        target = fields.get("target_user")
        if outcome is not AuditOutcome.OK and target and target not in self._auth_cache.state.users:
            # The unknown name may be a mistyped password.
            fields = {**fields, "target_user": UNKNOWN_USER}
        self.record(event.name, outcome, fields, event.is_change)


# Set while a stream or an audited call is served, so that the gate finds the call's trail.
CURRENT_TRAIL: ContextVar[CallAuditor | None] = ContextVar("trail", default=None)


def _method(path: str) -> str:
    return path.rpartition(".")[2]


def _cause(error: BaseException) -> BaseException:
    return error.__cause__ or error if isinstance(error, GrpcError) else error


def _reason(error: BaseException) -> str:
    """Return the type name of an error.

    The error's text is never logged, because it may quote a request.
    """
    name = type(_cause(error)).__name__
    return _REASON_BY_TYPE_NAME.get(name, name)


def audit_event_for(route: Route) -> AuditEventSpec | None:
    """Return the description of how a route's calls appear in the audit log.

    Returns None for a route whose calls are logged only when access is denied.
    """
    method = _method(route.path)
    fallback = AuditEventSpec("admin", lambda _request: {"method": method})
    return AUDIT_EVENTS.get(method, fallback if route.access in ROOT_LEVELS else None)


def needs_audit_trail(route: Route) -> bool:
    """Return whether a route's handler must be wrapped for audit logging by `with_audit`.

    Streams and administrative calls are wrapped. Ordinary unary calls are not, for speed. If such a
    call is denied, the authorization check writes the audit log line instead.
    """
    is_listed = _method(route.path) in AUDIT_EVENTS
    return is_listed or route.kind is not MethodKind.UNARY or audit_event_for(route) is not None


def with_audit(route: Route, handler: Handler, audit: AuditLog, auth_cache: AuthCache) -> Handler:
    """Wrap a route's handler for audit logging.

    Access denials are always logged. If the route has an audit event, each call is also logged when
    it ends.
    """
    event = audit_event_for(route)

    async def handle(*arguments: Any) -> Any:
        call: CallContext = arguments[-1]
        trail = CallAuditor(
            audit,
            auth_cache,
            route.path,
            EMBEDDED_CLIENT if call.caller == EMBEDDING_PROGRAM_CALLER else call.client_address,
        )
        trail.user = "" if call.caller is None else call.caller.name
        outer = CURRENT_TRAIL.get()
        CURRENT_TRAIL.set(trail)
        try:
            return await _AuditedCall(trail, event).run(route.kind, handler, *arguments)
        finally:
            CURRENT_TRAIL.set(outer)

    return handle


class _AuditedCall:
    """Observes the messages of one call, and writes the audit record when the call ends."""

    def __init__(self, trail: CallAuditor, event: AuditEventSpec | None) -> None:
        self._trail = trail
        self._event = event
        self._fields: AuditFields | None = None
        self._outcome: AuditOutcome | None = None

    async def run(self, kind: MethodKind, handler: Handler, request: Any, *rest: Any) -> Any:
        """Call the handler and return its result, writing the audit log line when the call ends.

        For a bidirectional call, ``request`` is an iterator of requests.
        """
        if kind is not MethodKind.BIDI:
            self._on_request(request)
        elif self._event is not None:
            request = self._observe_requests(request)
        if kind is not MethodKind.UNARY and self._event is not None:
            rest = self._observe_send(rest[0]), rest[1]
        try:
            response = await handler(request, *rest)
        except BaseException as error:
            self._trail.record_denial(error)
            self._end(error)
            raise
        if kind is MethodKind.UNARY:
            self._on_response(response)
        self._end(None)
        return response

    def _on_request(self, request: Any) -> None:
        if self._trail.request is None:
            self._trail.request = request
            self._fields = self._event and self._event.select_fields(request)
            self._trail.has_own_event = self._fields is not None

    def _on_response(self, response: Any) -> None:
        if self._event is not None:
            self._outcome = self._event.outcome_of_response(response)

    async def _observe_requests(self, requests: AsyncIterator[Any]) -> AsyncIterator[Any]:
        async for request in requests:
            self._on_request(request)
            yield request

    def _observe_send(self, send: SendResponse) -> SendResponse:
        def observed(response: Any) -> Awaitable[None]:
            self._on_response(response)
            return send(response)

        return observed

    def _end(self, error: BaseException | None) -> None:
        if self._event is not None and self._fields is not None:
            self._trail.record_end(self._event, self._fields, self._outcome, error)

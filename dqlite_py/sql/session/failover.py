"""Failover, retries and authentication for the driver's calls.

Any member can serve any request, so the driver stays with one server until it fails. A call that
may have been executed is retried only if that is safe: because it is idempotent, or because the
servers recognize it by its idempotency key.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Awaitable, Callable
from enum import Enum
from typing import Any, TypeVar

from google.protobuf.message import Message

from dqlite_py.pb import sql_pb2
from dqlite_py.pb.sql_pb2 import Reason
from dqlite_py.sql.session import exceptions, forks
from dqlite_py.sql.session.logins import log_in, probe_request
from dqlite_py.sql.session.server_errors import describe_failure, describe_failures, too_large_error
from dqlite_py.sql.session.settings import Settings
from dqlite_py.sql.session.transport import (
    STATEMENT_METHODS,
    TRANSIENT_CODES,
    UNEXPLAINED_CODES,
    CallFailed,
    CallMetadata,
    CallStream,
    RpcMethod,
    Transport,
)

log = logging.getLogger(__name__)

T = TypeVar("T")
Attempt = Callable[[Transport, CallMetadata, float], Awaitable[T]]
FindRefusal = Callable[[Any], sql_pb2.StatementError | None]

FIRST_BACKOFF_S, MAX_BACKOFF_S = 0.02, 0.5
CONNECT_WARNING_AFTER_S = 1.0
LOGIN_REASONS = {Reason.LOGIN_EXPIRED, Reason.LOGIN_REQUIRED}
EARLIER_ATTEMPT_MESSAGE = "an earlier attempt got no response, and the retry was rejected"

ERROR_CLASS_BY_CODE: dict[str, type[exceptions.Error]] = {
    "INVALID_ARGUMENT": exceptions.ProgrammingError,
    "ALREADY_EXISTS": exceptions.ProgrammingError,
    "UNIMPLEMENTED": exceptions.NotSupportedError,
    "INTERNAL": exceptions.InternalError,
    "DATA_LOSS": exceptions.InternalError,
}


def _no_refusal(_response: object) -> None:
    """Return None, because the method's responses have no error."""


def _require_accepted_retry(refusal: sql_pb2.StatementError | None) -> None:
    """Raise if a server has refused the retry of a request whose earlier attempt may have run.

    A locked database raises CallFailed, because a further retry can still learn the outcome. Any
    other refusal raises OutcomeUnknown.
    """
    if refusal is not None:
        text = f"{EARLIER_ATTEMPT_MESSAGE} ({refusal.message})"
        if refusal.reason == Reason.LOCK_TIMEOUT:
            raise CallFailed("UNAVAILABLE", text)
        raise exceptions.outcome_unknown_error(text)


class Idempotency(Enum):
    """Whether a call is safe to retry when it may already have been executed."""

    IDEMPOTENT = "idempotent"
    KEYED = "keyed"  # it takes effect once under its idempotency key
    NOT_IDEMPOTENT = "not idempotent"


class FailoverClient:
    """A client for the servers of one cluster, which connects lazily and retries on the next
    server.
    """

    def __init__(self, settings: Settings, dial: Callable[[str], Transport], *, is_connecting: bool = False) -> None:
        """Create a client that opens transports with ``dial``.

        With ``is_connecting``, the first call obeys ``connect_timeout_s``, and logs a warning if it
        has to wait for the servers.
        """
        self._is_connecting = self._warns = is_connecting
        self._settings = settings
        self._timeout_s = settings.timeout_s
        self._addresses = list(settings.addresses)
        self._dial = dial
        self._must_log_in = bool(settings.user)  # before the next call
        self._metadata: CallMetadata = ()  # holds the auth token after the login
        self._probe_response: sql_pb2.QueryResponse | None = None  # of a login during the current call
        self._transports: dict[str, Transport] = {}
        self._closed = False
        self.interruptions = 0
        self.call_started_s: float | None = None  # monotonic; None if no call is in flight
        self.retry_reason = ""  # why the current call is being retried
        forks.register_fork_listener(self)

    def clone(self, timeout_s: float | None = None) -> FailoverClient:
        """Return a client for the same servers with connections of its own. Thread-safe."""
        clone = FailoverClient(self._settings, self._dial)
        clone._addresses = self._addresses  # it begins with the current server
        clone._timeout_s = timeout_s or self._timeout_s
        return clone

    def interrupt(self) -> None:
        """Cancel the read-only RPCs in flight, and stop all RPCs from retrying. Thread-safe."""
        self.interruptions += 1
        for transport in list(self._transports.values()):
            transport.interrupt()

    def rotate_servers(self) -> None:
        """Send the next call to the next server, and try the current one last."""
        self._addresses = [*self._addresses[1:], self._addresses[0]]

    def leave_behind(self) -> None:
        """In a forked child, drop the parent's transports, so that the next call reconnects."""
        self._transports = {}

    def raise_if_beyond_repair(self, failure: CallFailed) -> None:
        """Raise the error for damage that the only server reports. It then stops, so a retry would hide the cause."""
        if failure.code == "DATA_LOSS" and len(set(self._addresses)) == 1:
            raise _to_driver_error(failure, False, self._settings.database) from None

    async def call_unary(
        self, method: RpcMethod, request: Message, idempotency: Idempotency, refusal: FindRefusal = _no_refusal
    ) -> Any:
        """Send a unary request, with failover between servers, and return the response.

        ``refusal`` is a function that inspects a response. It returns the error if the server
        rejected the request, and None otherwise.

        Raises OutcomeUnknown if the request may have had an effect and no server responded in time.
        It is also raised if a retry was rejected while an earlier attempt may still succeed. Other
        failures raise the matching PEP 249 exception.
        """

        async def attempt(transport: Transport, metadata: CallMetadata, left_s: float) -> Any:
            if self._probe_response is not None and request == probe_request(self._settings.database):
                return self._probe_response
            # The timeout limits the search for a server, not the run time of statements.
            timeout_s = None if method in STATEMENT_METHODS else left_s
            return await transport.call_unary(method, request, metadata, timeout_s)

        named: Any = request
        database = getattr(named, "database", "") or getattr(named, "name", "")
        return await self.call_with_failover(attempt, idempotency, refusal, database)

    async def call_server_stream(
        self, method: RpcMethod, request: Message, if_empty: tuple[str, str] | None = None
    ) -> tuple[CallStream, Any]:
        """Start a server-streaming call, with failover. Return the stream and its first response.

        The call must be idempotent, and has no deadline.

        If the stream ends without any response, None is returned in place of the response. To treat
        that as a failed attempt instead, pass a gRPC status code and message as ``if_empty``.
        """

        async def attempt(transport: Transport, metadata: CallMetadata, _left_s: float) -> tuple[CallStream, Any]:
            stream = await transport.open_server_stream(method, request, metadata)
            try:
                response = await stream.receive()
            except BaseException:
                stream.cancel()
                raise
            if response is None and if_empty is not None:
                raise CallFailed(*if_empty)
            return stream, response

        return await self.call_with_failover(attempt, Idempotency.IDEMPOTENT)

    async def try_fast_path_read(self, method: RpcMethod, request: bytes) -> bytes | None:
        """Send a serialized read request to the current server once, without retries.

        This is the fast path for cached queries.

        Return the serialized response, or None if the caller must fall back to ``call_unary``.
        Raises InternalError for an internal server error, and OperationalError if interrupted.
        """
        transport = self._transports.get(self._addresses[0])
        if transport is None or self._must_log_in:
            return None
        before = self.interruptions
        self.call_started_s, self.retry_reason = time.monotonic(), ""
        response = None
        try:
            response = await transport.try_fast_path_unary(method, request, self._metadata)
        except CallFailed as failure:
            if failure.code == "INTERNAL":
                raise _to_driver_error(failure, may_have_run=False, database="") from None
            if failure.code in TRANSIENT_CODES:
                self.rotate_servers()
        finally:
            self.call_started_s = None
        if response is None and self.interruptions != before:
            raise exceptions.interrupted_error()
        return response

    async def call_with_failover(
        self, call: Attempt[T], idempotency: Idempotency, refusal: FindRefusal = _no_refusal, database: str = ""
    ) -> T:
        """Run ``call`` on one server after another, with backoff, until it succeeds or time runs
        out.

        ``database`` is the name for error messages, if it differs from the connection's. Raises the
        same errors as ``call_unary``.
        """
        self.call_started_s, self.retry_reason = time.monotonic(), ""
        try:
            return await self._retry_loop(call, idempotency, refusal, database)
        finally:
            self.call_started_s, self._is_connecting, self._probe_response = None, False, None

    async def _retry_loop(self, call: Attempt[T], idempotency: Idempotency, refusal: FindRefusal, database: str) -> T:
        before = self.interruptions
        started_s = time.monotonic()
        deadline_s = started_s + self._timeout_s
        backoff_s, tried = FIRST_BACKOFF_S, 0
        may_have_run = logged_in_again = False
        failures: dict[str, CallFailed] = {}  # the latest of each server
        while True:
            try:
                transport = self._transports.get(self._addresses[0]) or self._connect()
                left_s = max(deadline_s - time.monotonic(), 0.001)
                if self._must_log_in:
                    self._metadata, self._probe_response = await log_in(self._settings, transport, left_s)
                    self._must_log_in = False
                response = await call(transport, self._metadata, left_s)
                if may_have_run:
                    _require_accepted_retry(refusal(response))
                return response
            except CallFailed as failure:
                if failure.reason in LOGIN_REASONS and self._settings.user and not logged_in_again:
                    logged_in_again, self._must_log_in, self._metadata = True, True, ()
                    continue
                is_transient = failure.code in TRANSIENT_CODES or failure.was_not_executed
                is_uncertain = (is_transient and not failure.was_not_executed) or failure.code in UNEXPLAINED_CODES
                may_have_run |= idempotency is not Idempotency.IDEMPOTENT and is_uncertain
                interrupted = self.interruptions != before
                is_unsafe = may_have_run and idempotency is Idempotency.NOT_IDEMPOTENT
                failures[self._addresses[0]] = failure.copy()
                all_unusable = self._have_all_failed(failures) and all(one.is_permanent for one in failures.values())
                should_retry = is_transient and not (is_unsafe or all_unusable or self._closed or interrupted)
                if interrupted and not may_have_run:
                    raise exceptions.interrupted_error() from None
                is_late = time.monotonic() + backoff_s > deadline_s
                if not should_retry or is_late or not self._keep_connecting(failures, time.monotonic() - started_s):
                    name = database or self._settings.database
                    raise _to_driver_error(failure, may_have_run, name, failures if is_transient else None) from None
                self.retry_reason = failure.detail or failure.code
            self.rotate_servers()
            tried += 1
            if tried % len(self._addresses) == 0:
                await transport.sleep(backoff_s)
                backoff_s = min(backoff_s * 2, MAX_BACKOFF_S)

    def _keep_connecting(self, failures: dict[str, CallFailed], waited_s: float) -> bool:
        """Return whether ``connect_timeout_s`` allows a retry, and warn once about a long wait.

        The servers may be starting, so a refused connection is not final. But a mistyped address
        looks the same, and must not leave the user without a message until the timeout.
        """
        if not (self._is_connecting and self._have_all_failed(failures)):
            return True
        limit_s = self._settings.connect_timeout_s
        is_unreachable = all(failure.was_not_sent for failure in failures.values())
        if is_unreachable and limit_s is not None and waited_s >= limit_s:
            return False
        if self._warns and waited_s >= CONNECT_WARNING_AFTER_S:
            self._warns = False
            total_s = min(limit_s, self._timeout_s) if is_unreachable and limit_s else self._timeout_s
            log.warning("dqlite-py: %s. Retrying for up to %g s", describe_failures(failures), total_s)
        return True

    def _have_all_failed(self, failures: dict[str, CallFailed]) -> bool:
        return len(failures) == len(set(self._addresses))

    async def close(self) -> None:
        """Close all connections. Calls in flight are cancelled and not retried."""
        self._closed = True
        while self._transports:
            await self._transports.popitem()[1].close()

    def _connect(self) -> Transport:
        if self._closed:
            raise CallFailed("CANCELLED", "the connection is closed")
        transport = self._transports[self._addresses[0]] = self._dial(self._addresses[0])
        return transport


def _to_driver_error(
    failure: CallFailed, may_have_run: bool, database: str, failures: dict[str, CallFailed] | None = None
) -> exceptions.Error:
    """Return the PEP 249 exception for a failed call that will not be retried.

    If the call has failed over, ``failures`` has the latest failure of each server, and the message
    names all of them: the last server's alone might hide the cause.
    """
    text = describe_failures(failures) if failures else describe_failure(failure)
    if may_have_run:
        # A write that waits for the lock times out with the same status as one that lacks a quorum.
        timed_out = exceptions.TIMED_OUT_MESSAGE
        text = text.replace(timed_out, f"{timed_out}, or another transaction may hold the write lock")
        return exceptions.outcome_unknown_error(text)
    if failure.reason == Reason.NO_DATABASE:
        return exceptions.no_such_database_error(database)
    if failure.reason == Reason.MESSAGE_TOO_LARGE:
        return too_large_error(failure)
    kind = ERROR_CLASS_BY_CODE.get(failure.code, exceptions.OperationalError)
    if failure.reason == Reason.WRONG_PASSWORD:
        kind = exceptions.OperationalError
    reasons = {one.reason for one in failures.values()} if failures else set()
    if reasons & {Reason.NO_LEADER, Reason.TIMED_OUT}:
        text += exceptions.STATUS_HINT
    error = kind(text)
    error.status_code = failure.code
    return error.with_reason(Reason.TIMED_OUT if Reason.TIMED_OUT in reasons else failure.reason)

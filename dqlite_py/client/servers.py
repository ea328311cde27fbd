"""Failover, retries and authentication for the driver's calls.

Any member can serve any request, so the driver stays with one server until it fails. A call that
may have been executed is retried only if that is safe: because it is idempotent, or because the
servers recognize it by its idempotency key.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from enum import Enum
from typing import Any, TypeVar

from google.protobuf.message import Message

from dqlite_py.client import exceptions, forks
from dqlite_py.client.settings import Settings
from dqlite_py.client.wire import AUTHENTICATE, STATEMENTS, CallFailed, Metadata, Method, Wire
from dqlite_py.pb import rpc_pb2

T = TypeVar("T")
Call = Callable[[Wire, Metadata, float], Awaitable[T]]

PAUSE_FIRST_S, PAUSE_MAX_S = 0.02, 0.5
# gRPC codes that may be caused by one server or the network, so that a retry can succeed.
PASSING = {"UNAVAILABLE", "DEADLINE_EXCEEDED", "CANCELLED", "ABORTED"}
# etcd's error messages, which its own clients also compare as strings.
NOT_DONE = {"etcdserver: no leader", "etcdserver: too many requests"}
NO_DATABASE = "dqlite: no such database"
NO_LOGINS = "etcdserver: authentication is not enabled"
WRONG_PASSWORD = "etcdserver: authentication failed, invalid user ID or password"  # noqa: S105
NOBODY = "etcdserver: user name is empty"
LOGIN_AGAIN = {"etcdserver: invalid auth token", "etcdserver: revision of auth store is old"}

KINDS: dict[str, type[exceptions.Error]] = {
    "INVALID_ARGUMENT": exceptions.ProgrammingError,
    "ALREADY_EXISTS": exceptions.ProgrammingError,
    "UNIMPLEMENTED": exceptions.NotSupportedError,
    "INTERNAL": exceptions.InternalError,
    "DATA_LOSS": exceptions.InternalError,
}


def _no_refusal(_response: object) -> str:
    return ""


class Effect(Enum):
    """Whether a call is safe to retry when it may already have been executed."""

    NONE = "it reads"
    KEYED = "it takes effect once, under its key"
    REPEATED = "it may do harm"


class Servers:
    """A client for the servers of one cluster, which connects lazily and retries on the next
    server.
    """

    def __init__(self, settings: Settings, dial: Callable[[str], Wire]) -> None:
        self._settings = settings
        self._timeout_s = settings.timeout_s
        self._addresses = list(settings.addresses)
        self._dial = dial
        self._login = (settings.user, settings.password) if settings.user else None
        self._metadata: Metadata = ()  # holds the auth token after the login
        self._wires: dict[str, Wire] = {}
        self._closed = False
        self.interruptions = 0
        self.asking_since_s: float | None = None  # monotonic; None if no call is in flight
        self.failure = ""  # why the current call is being retried
        forks.watch(self)

    def beside(self) -> Servers:
        """Return a client for the same servers with connections of its own. Thread-safe."""
        return Servers(self._settings, self._dial)

    def interrupt(self) -> None:
        """Cancel the reads in flight, and stop the retries of any call. Thread-safe."""
        self.interruptions += 1
        for wire in list(self._wires.values()):
            wire.interrupt()

    def rotate(self) -> None:
        """Send the next call to the next server, and try the current one last."""
        self._addresses = [*self._addresses[1:], self._addresses[0]]

    def leave_behind(self) -> None:
        """In a forked child, drop the parent's transports, so that the next call reconnects."""
        self._wires = {}

    async def ask(
        self,
        method: Method,
        request: Message,
        effect: Effect,
        refusal: Callable[[Any], str] = _no_refusal,
    ) -> Any:
        """Send a unary request, with failover, and return the first response.

        ``refusal`` returns the reason if a response shows that the call had no effect. Raises
        OutcomeUnknown if the call may have had an effect and no server responded in time, or if a
        server refused it while an earlier attempt may still succeed. Other failures raise the
        matching PEP 249 exception.
        """

        async def once(wire: Wire, metadata: Metadata, left_s: float) -> Any:
            # The timeout limits the search for a server, not the run time of statements.
            timeout_s = None if method in STATEMENTS else left_s
            return await wire.ask(method, request, metadata, timeout_s)

        named: Any = request
        database = getattr(named, "database", "") or getattr(named, "name", "")
        return await self.reach(once, effect, refusal, database)

    async def again(self, method: Method, request: bytes) -> bytes | None:
        """Send an encoded read to the current server on the fast path, without retries.

        Return the encoded response, or None if the caller must fall back to ``call_unary``. Raises
        InternalError for an internal server error, and OperationalError if interrupted.
        """
        wire = self._wires.get(self._addresses[0])
        if wire is None or (self._login is not None and not self._metadata):
            return None
        before = self.interruptions
        self.asking_since_s, self.failure = time.monotonic(), ""
        answer = None
        try:
            answer = await wire.again(method, request, self._metadata)
        except CallFailed as failure:
            if failure.code == "INTERNAL":
                raise _exception(failure, maybe_done=False, database="") from None
            if failure.code in PASSING:
                self.rotate()
        finally:
            self.asking_since_s = None
        if answer is None and self.interruptions != before:
            raise exceptions.interrupted()
        return answer

    async def reach(
        self,
        call: Call[T],
        effect: Effect,
        refusal: Callable[[T], str] = _no_refusal,
        database: str = "",
    ) -> T:
        """Run ``call`` on one server after another, with backoff, until it succeeds or time runs
        out.

        ``database`` is the name for error messages, if it differs from the connection's. Raises the
        same errors as ``call_unary``.
        """
        self.asking_since_s, self.failure = time.monotonic(), ""
        try:
            return await self._reach(call, effect, refusal, database)
        finally:
            self.asking_since_s = None

    async def _reach(
        self, call: Call[T], effect: Effect, refusal: Callable[[T], str], database: str
    ) -> T:
        before = self.interruptions
        deadline_s = time.monotonic() + self._timeout_s
        pause_s, tried = PAUSE_FIRST_S, 0
        maybe_done = logged_in_again = False
        unfit: set[str] = set()  # servers with a permanent failure
        while True:
            try:
                wire = self._wires.get(self._addresses[0]) or self._connect()
                left_s = max(deadline_s - time.monotonic(), 0.001)
                if self._login is not None and not self._metadata:
                    await self._log_in(wire, self._login, left_s)
                response = await call(wire, self._metadata, left_s)
                if maybe_done and (reason := refusal(response)):
                    raise exceptions.OutcomeUnknown(
                        f"an earlier attempt may still take effect; the latest did not: {reason}"
                    )
                return response
            except CallFailed as failure:
                if failure.detail in LOGIN_AGAIN and self._login and not logged_in_again:
                    logged_in_again, self._metadata = True, ()
                    continue
                not_done = failure.unsent or failure.detail in NOT_DONE
                passing = failure.code in PASSING or failure.detail in NOT_DONE
                unsure = (passing and not not_done) or failure.code == "INTERNAL"
                maybe_done |= effect is not Effect.NONE and unsure
                interrupted = self.interruptions != before
                harmful = maybe_done and effect is Effect.REPEATED
                (unfit.add if failure.lasting else unfit.discard)(self._addresses[0])
                hopeless = len(unfit) == len(set(self._addresses))
                again = passing and not (harmful or hopeless or self._closed or interrupted)
                if interrupted and not maybe_done:
                    raise exceptions.interrupted() from None
                if not again or time.monotonic() + pause_s > deadline_s:
                    name = database or self._settings.database
                    raise _exception(failure, maybe_done, name) from None
                self.failure = failure.detail or failure.code
            self.rotate()
            tried += 1
            if tried % len(self._addresses) == 0:
                await wire.pause(pause_s)
                pause_s = min(pause_s * 2, PAUSE_MAX_S)

    async def close(self) -> None:
        """Close all connections. Calls in flight are cancelled and not retried."""
        self._closed = True
        while self._wires:
            await self._wires.popitem()[1].close()

    def _connect(self) -> Wire:
        if self._closed:
            raise CallFailed("CANCELLED", "the connection is closed")
        wire = self._wires[self._addresses[0]] = self._dial(self._addresses[0])
        return wire

    async def _log_in(self, wire: Wire, login: tuple[str, str], left_s: float) -> None:
        request = rpc_pb2.AuthenticateRequest(name=login[0], password=login[1])
        try:
            response = await wire.ask(AUTHENTICATE, request, (), left_s)
            self._metadata = (("token", response.token),)
        except CallFailed as failure:
            if failure.detail != NO_LOGINS:
                raise
            self._login = None


def _exception(failure: CallFailed, maybe_done: bool, database: str) -> exceptions.Error:
    """Return the PEP 249 exception for a failed call that will not be retried."""
    if maybe_done:
        return exceptions.OutcomeUnknown(
            f"it is not known whether this took effect: {failure.detail or failure.code}"
        )
    if failure.detail == NO_DATABASE:
        return exceptions.no_database(database)
    if (refused := exceptions.too_large(failure.detail)) is not None:
        return refused
    kind = KINDS.get(failure.code, exceptions.OperationalError)
    if failure.detail == WRONG_PASSWORD:
        kind = exceptions.OperationalError
    if failure.detail == NOBODY:
        return kind(f"{NOBODY}{exceptions.NAMING}")
    if failure.detail in {exceptions.TIMED_OUT, exceptions.NO_LEADER}:
        return kind(f"{failure.detail}{exceptions.LOOKING}")
    return kind(failure.detail or failure.code)

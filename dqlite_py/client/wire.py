"""What the driver needs of a way to talk to one server.

The driver's logic is written once, as coroutines over this interface. ``blocking`` answers within
the call, so that its coroutines never suspend and ``finish`` runs them to their end without an
event loop; ``asynchronous`` suspends as usual.
"""

from __future__ import annotations

import time
from collections.abc import Coroutine, Sequence
from typing import Any, NamedTuple, Protocol, TypeVar

from google.protobuf.message import Message

from dqlite_py.pb import rpc_pb2, sql_pb2

T = TypeVar("T")
Metadata = Sequence[tuple[str, str]]


class Method(NamedTuple):
    """A call of the service: its path and what it answers with."""

    path: str
    response: type[Message]


def _sql(name: str, response: type[Message]) -> Method:
    return Method(f"/dqlite.v1.SQL/{name}", response)


EXECUTE = _sql("Execute", sql_pb2.ExecuteResponse)
QUERY = _sql("Query", sql_pb2.QueryResponse)
READ = _sql("Read", sql_pb2.QueryResponse)
TRANSACT = _sql("Transact", sql_pb2.TransactResponse)
INTERRUPT = _sql("Interrupt", sql_pb2.InterruptResponse)
CREATE_DATABASE = _sql("CreateDatabase", sql_pb2.CreateDatabaseResponse)
SET_QUOTA = _sql("SetQuota", sql_pb2.SetQuotaResponse)
DROP_DATABASE = _sql("DropDatabase", sql_pb2.DropDatabaseResponse)
LIST_DATABASES = _sql("ListDatabases", sql_pb2.ListDatabasesResponse)
BACKUP = _sql("Backup", sql_pb2.BackupResponse)
CHANGES = _sql("Changes", sql_pb2.ChangesResponse)
AUTHENTICATE = Method("/etcdserverpb.Auth/Authenticate", rpc_pb2.AuthenticateResponse)


READS = frozenset((QUERY, READ))
STATEMENTS = frozenset((EXECUTE, READ))  # which take as long as they take


class CallFailed(Exception):
    """A call ended with a status other than OK.

    ``code`` is gRPC's name of it. ``unsent`` tells that no server has seen the call, ``lasting``
    that it would fail later, too: the settings do not fit the server.
    """

    def __init__(self, code: str, detail: str, *, lasting: bool = False) -> None:
        super().__init__(f"{code}: {detail}")
        self.code = code
        self.detail = detail
        self.lasting = lasting
        self.unsent = code == "UNAVAILABLE" and "failed to connect" in detail


class Interrupted(CallFailed):
    """A call that another thread has ended with ``Wire.interrupt``: it is not to be repeated."""

    def __init__(self) -> None:
        super().__init__("CANCELLED", "interrupted")


class CallerTimeout(BaseException):
    """Carries a TimeoutError that a signal handler raised during a blocking call to ``finish``.

    TimeoutError is an OSError, which the driver would take for a network failure and retry.
    """

    def __init__(self, error: TimeoutError) -> None:
        super().__init__()
        self.error = error


def raise_if_callers(error: TimeoutError, started_s: float, timeout_s: float | None) -> None:
    """Raise CallerTimeout unless ``error`` is the timeout of the blocking call itself.

    ``started_s`` is the monotonic time at which that call began.
    """
    if error.errno is None and (not timeout_s or time.monotonic() - started_s < 0.99 * timeout_s):
        raise CallerTimeout(error) from None


class Stream(Protocol):
    """A call in which messages come one after the other."""

    async def send(self, message: Message) -> None:
        """Send one more request. Raises CallFailed if the call has ended."""

    async def receive(self) -> Any:
        """Return the next response, None after the last. Raises CallFailed."""

    def cancel(self) -> None:
        """End the call, so that ``receive`` raises CallFailed; nothing happens if it has ended."""


class Wire(Protocol):
    """The way to one server."""

    async def ask(
        self, method: Method, request: Message, metadata: Metadata, timeout_s: float | None
    ) -> Any:
        """Return the one response, however long it takes without a timeout. Raises CallFailed."""

    async def again(self, method: Method, request: bytes, metadata: Metadata) -> bytes | None:
        """Return the response to a request like the one before, which may happen twice.

        None if there is a reason to use ``ask``, whatever it is. Raises CallFailed.
        """

    async def converse(
        self, method: Method, requests: Sequence[Message], metadata: Metadata
    ) -> Stream:
        """Begin a call with many requests, the first of which are here."""

    async def listen(self, method: Method, request: Message, metadata: Metadata) -> Stream:
        """Begin a call with one request and many responses."""

    async def pause(self, seconds: float) -> None:
        """Return after ``seconds``."""

    def interrupt(self) -> None:
        """(any thread) Let all calls that only read end with Interrupted."""

    async def close(self) -> None:
        """End all calls and the connection."""


def finish(coroutine: Coroutine[Any, Any, T]) -> T:
    """Return the result of a coroutine that rests on a blocking wire."""
    try:
        coroutine.send(None)
    except StopIteration as done:
        return done.value  # type: ignore[no-any-return]
    except CallerTimeout as carrier:
        raise carrier.error from None
    coroutine.close()
    raise AssertionError("a blocking wire has suspended its caller")

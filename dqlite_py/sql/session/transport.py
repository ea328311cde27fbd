"""The interface between the driver's logic and a transport to one server.

The logic is written once, as coroutines over ``Transport``. A blocking transport completes each
operation without suspending, so ``run_blocking`` can run these coroutines without an event loop. An
asyncio transport suspends as usual.
"""

from __future__ import annotations

import time
from collections.abc import Coroutine, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, TypeVar

from google.protobuf.message import Message

from dqlite_py.pb import rpc_pb2, sql_pb2
from dqlite_py.pb.sql_pb2 import Reason

if TYPE_CHECKING:  # the first connection loads the network code
    from dqlite_py.lib.http.grpc.service import GrpcError

T = TypeVar("T")
CallMetadata = Sequence[tuple[str, str]]
# gRPC codes that may be caused by one server or the network, so that a retry can succeed.
TRANSIENT_CODES = {"UNAVAILABLE", "DEADLINE_EXCEEDED", "CANCELLED", "ABORTED"}
# The call may have run. A proxy causes UNKNOWN if it responds with HTTP 500, or drops the trailers.
UNEXPLAINED_CODES = {"INTERNAL", "UNKNOWN"}
# On Windows the clock may advance in steps of 16 ms, so a short timeout can seem to end early.
CLOCK_TOLERANCE_S = 2 * time.get_clock_info("monotonic").resolution


class RpcMethod(NamedTuple):
    """A gRPC method: its path and the type of its responses."""

    path: str
    response: type[Message]


def _sql(name: str, response: type[Message]) -> RpcMethod:
    return RpcMethod(f"/dqlite.v1.SQL/{name}", response)


EXECUTE_RPC = _sql("Execute", sql_pb2.ExecuteResponse)
QUERY_RPC = _sql("Query", sql_pb2.QueryResponse)
READ_RPC = _sql("Read", sql_pb2.QueryResponse)
SNAPSHOT_RPC = _sql("Snapshot", sql_pb2.QueryResponse)
TRANSACT_RPC = _sql("Transact", sql_pb2.TransactResponse)
HOLD_TEMPORARY_RPC = _sql("HoldTemporary", sql_pb2.HoldTemporaryResponse)
INTERRUPT_RPC = _sql("Interrupt", sql_pb2.InterruptResponse)
KEEP_ALIVE_RPC = _sql("KeepAlive", sql_pb2.KeepAliveResponse)
CREATE_DATABASE_RPC = _sql("CreateDatabase", sql_pb2.CreateDatabaseResponse)
SET_QUOTA_RPC = _sql("SetQuota", sql_pb2.SetQuotaResponse)
DROP_DATABASE_RPC = _sql("DropDatabase", sql_pb2.DropDatabaseResponse)
LIST_DATABASES_RPC = _sql("ListDatabases", sql_pb2.ListDatabasesResponse)
BACKUP_RPC = _sql("Backup", sql_pb2.BackupResponse)
CHANGES_RPC = _sql("Changes", sql_pb2.ChangesResponse)
AUTHENTICATE_RPC = RpcMethod("/etcdserverpb.Auth/Authenticate", rpc_pb2.AuthenticateResponse)


READ_METHODS = frozenset((QUERY_RPC, READ_RPC, SNAPSHOT_RPC))
STATEMENT_METHODS = frozenset((EXECUTE_RPC, READ_RPC))  # these calls get no deadline


class CallFailed(Exception):
    """A call has ended with a gRPC status other than OK.

    ``code`` is the name of the status, and ``reason`` its ``Reason``. ``was_not_sent`` means that no
    server has seen the call. ``is_permanent`` means that a retry on this server would fail too, because
    the settings do not match the server.
    """

    def __init__(self, code: str, detail: str, *, was_not_sent: bool = False, is_permanent: bool = False) -> None:
        super().__init__(f"{code}: {detail}")
        self.code = code
        self.detail = detail
        self.reason: Reason.ValueType = Reason.NO_REASON
        self.was_not_sent = was_not_sent
        self.is_permanent = is_permanent

    @classmethod
    def from_status(cls, status: GrpcError) -> CallFailed:
        """Return the failure for a status that a server has sent."""
        failure = cls(status.code.name, status.text)
        if status.reason in Reason.keys():  # noqa: SIM118 - not a mapping
            failure.reason = Reason.Value(status.reason)
        elif failure.code == "RESOURCE_EXHAUSTED" and "larger than max" in status.text:  # a gRPC proxy sends no reason
            failure.reason = Reason.MESSAGE_TOO_LARGE
        return failure

    @property
    def was_not_executed(self) -> bool:
        """Whether the call certainly had no effect, although its code says that it may succeed later."""
        return self.was_not_sent or self.reason in {Reason.NO_LEADER, Reason.OVERLOADED}

    def copy(self) -> CallFailed:
        """Return a copy without the traceback, which would keep the caller's frames alive if stored."""
        copied = CallFailed(self.code, self.detail)
        vars(copied).update(vars(self))
        return copied


class CallInterrupted(CallFailed):
    """A call that another thread has aborted with ``Transport.interrupt``. It is not retried."""

    def __init__(self) -> None:
        super().__init__("CANCELLED", "interrupted")


class CallerTimeout(BaseException):
    """A wrapper for a TimeoutError that a signal handler raised during a blocking call.

    TimeoutError is an OSError, which the driver would take for a network failure and retry. The
    wrapper carries it past the retry logic, and ``run_blocking`` raises it again.
    """

    def __init__(self, error: TimeoutError) -> None:
        super().__init__()
        self.error = error


def raise_if_signal_handler_timeout(error: TimeoutError, started_s: float, timeout_s: float | None) -> None:
    """Raise CallerTimeout if a signal handler of the program, and not the socket, raised this
    TimeoutError.

    The error is attributed to a handler if it has no errno and came before the socket's
    ``timeout_s`` had passed. ``started_s`` is the monotonic time at which the socket operation
    began.
    """
    elapsed_s = time.monotonic() - started_s + CLOCK_TOLERANCE_S
    if error.errno is None and (not timeout_s or elapsed_s < 0.99 * timeout_s):
        raise CallerTimeout(error) from None


class CallStream(Protocol):
    """The client's end of a streaming call."""

    async def send(self, message: Message) -> None:
        """Send one more request. Raises CallFailed if the call has ended."""

    async def receive(self) -> Any:
        """Return the next response, or None after the last one. Raises CallFailed."""

    def cancel(self) -> None:
        """Cancel the call, so that ``receive`` raises CallFailed. Does nothing if it has ended."""


class Transport(Protocol):
    """A channel for RPCs to one server, over the network or to a server embedded in this process."""

    async def call_unary(
        self, method: RpcMethod, request: Message, metadata: CallMetadata, timeout_s: float | None
    ) -> Any:
        """Send one request and return its response. Raises CallFailed.

        If ``timeout_s`` is None, the call has no deadline.
        """

    async def try_fast_path_unary(self, method: RpcMethod, request: bytes, metadata: CallMetadata) -> bytes | None:
        """Send an encoded, idempotent request on the fast path, and return the encoded response.

        Return None if the caller must use ``call_unary`` instead. Raises CallFailed.
        """

    async def open_bidi_stream(
        self, method: RpcMethod, requests: Sequence[Message], metadata: CallMetadata
    ) -> CallStream:
        """Open a bidirectional stream and send its first requests."""

    async def open_server_stream(self, method: RpcMethod, request: Message, metadata: CallMetadata) -> CallStream:
        """Open a call with one request and a stream of responses."""

    async def sleep(self, seconds: float) -> None:
        """Wait for ``seconds``, by blocking or suspending as the transport requires."""

    def interrupt(self) -> None:
        """Make all calls that only read fail with ``CallInterrupted``. Thread-safe."""

    async def close(self) -> None:
        """Cancel all calls and close the connections."""


def run_blocking(coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that uses only blocking transports, and return its result."""
    try:
        coroutine.send(None)
    except StopIteration as done:
        return done.value  # type: ignore[no-any-return]
    except CallerTimeout as carrier:
        raise carrier.error from None
    coroutine.close()
    raise AssertionError("a blocking transport suspended its coroutine")

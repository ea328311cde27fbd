"""The client side of an interactive transaction, and its replay after a leader change.

Nothing reaches the Raft log before the commit, so a lost transaction has had no effect. The client
records all requests and responses. If a replay of the requests returns the same responses, the
program cannot distinguish the new transaction from the lost one, and continues in the new one.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from sqlite3 import SQLITE_INTERRUPT
from typing import Any

import msgpack

from dqlite_py.pb import sql_pb2
from dqlite_py.sql.session import exceptions
from dqlite_py.sql.session.failover import FailoverClient, Idempotency
from dqlite_py.sql.session.forks import CallOwnedByParent
from dqlite_py.sql.session.large_values import SEQUENCE_BYTES, SMALL_REQUEST_BYTES, split_request
from dqlite_py.sql.session.read_set import ReadSet
from dqlite_py.sql.session.server_errors import describe_failure, oversized_request_error, too_large_error
from dqlite_py.sql.session.session_state import last_change_count
from dqlite_py.sql.session.transport import TRANSACT_RPC, CallFailed, CallMetadata, CallStream, Transport
from dqlite_py.sql.session.values import decode_rows

Request = sql_pb2.TransactRequest

# Limits of the history for a replay. A larger transaction is lost when its leader changes.
MAX_REPLAY_REQUESTS, MAX_REPLAY_BYTES = 1000, 4 << 20
MAX_REPLAYS = 5  # for a transaction that is lost repeatedly
_CALLBACK_STEP_BYTES = 256  # the result of a function counts as this many more bytes, but not as a request
# After such a pause, a server or a proxy may have ended the transaction without being able to say why.
LONG_PAUSE_S = 9.0
BEGIN_SEQUENCE_NUMBER = 1
SEQUENCE_MISMATCH_MESSAGE = "the server's response belongs to another request"
# A function that calls its argument with a new idempotency key.
WithNewKey = Callable[[Callable[[str], Awaitable["ClientTransaction"]]], Awaitable["ClientTransaction"]]


class ReplayHistory:
    """The requests of a transaction, each with the response that a replay must get for it.

    The calls of Python functions and their results are steps too, so a replay calls no function again.
    """

    def __init__(self) -> None:
        self.steps: list[tuple[Request, Any]] = []
        self._requests = self._size_bytes = 0

    def record(self, request: Request, response: Any) -> bool:
        """Record a request. Return False, and forget everything, if the history has become too large.

        An interrupted query is not recorded, because it had no effect and might not end in a replay. Nor
        can a replay interrupt a write at the same point, so the result is False for that.
        """
        if response.HasField("error") and response.error.code == SQLITE_INTERRUPT:
            while self.steps and self.steps[-1][1].HasField("function_calls"):
                self.steps.pop()
            return not (response.results or response.error.HasField("counters"))
        steps = _replay_steps(request, response)
        self.steps += steps
        self._size_bytes += request.ByteSize() + response.ByteSize()
        if request.HasField("function_result"):
            self._size_bytes += _CALLBACK_STEP_BYTES
        else:
            self._requests += len(steps)
        if self._size_bytes > MAX_REPLAY_BYTES or self._requests > MAX_REPLAY_REQUESTS:
            self.steps.clear()
            return False
        return True


class ClientTransaction:
    """The client's side of one interactive transaction: a ``Transact`` gRPC stream with at most one
    request in flight.

    - ``is_open``: the transaction accepts further requests.
    - ``is_lost``: it ended unexpectedly and had no effect.
    - ``is_replayable``: ``replay`` can repeat it after a loss. A forked child cannot replay its
      parent's transaction.
    - ``commit_sent``: it may have been committed.
    """

    def __init__(self, servers: FailoverClient, begin: Request.Begin, stream: CallStream, version: int) -> None:
        """Wrap the stream of a transaction that has just begun.

        ``version`` is the database's version at that moment.
        """
        self.version = version
        self.are_reads_current = False  # as reported by the leader
        self.required_reads = ReadSet()  # earlier reads on which it depends, and which a replay does not repeat
        self.is_open = True
        self.is_lost = False
        self.is_replayable = True
        self.commit_sent = False
        self.begin = begin
        self.results: Sequence[sql_pb2.Result] = ()  # of the latest request's successful statements
        self.temporary_objects: sql_pb2.TemporaryObjects | None = None  # as last reported by the leader
        self.has_written_temporary = False  # the client's copy of the temporary database is outdated
        self.has_restored_temporary = False  # from that copy; only a commit makes the leader retain it
        self._temporary_copy: sql_pb2.TemporaryCopy | None = None
        self.function_calls: sql_pb2.FunctionCalls | None = None  # that the latest statement is waiting for
        self.has_callbacks = False  # the leader has installed them, so every further statement needs them
        self._servers = servers
        self._stream = stream
        self._sequence = BEGIN_SEQUENCE_NUMBER  # of the latest request
        self._pending: Request | None = None  # the statement that has no response yet
        self._max_request_bytes = 0  # of the connected server; 0 if it has announced no limit
        self._is_pending_unsent = False  # it may be too large for one message
        self._finished_requests = 0  # a statement's callbacks do not count
        self._response_time_s = time.time()  # unlike the monotonic clock, this includes a suspension
        self._pause_s = 0.0  # before a request that has not been served yet
        self._history = ReplayHistory()
        self._replay_target: ClientTransaction | None = None  # an open transaction to replay in

    @classmethod
    async def start(
        cls,
        servers: FailoverClient,
        begin: Request.Begin,
        first: Request | None = None,
        temporary_copy: sql_pb2.TemporaryCopy | None = None,
    ) -> ClientTransaction:
        """Begin a transaction through the first server that accepts it.

        The request ``first`` is sent together with the Begin message, to save a round trip. Call
        ``result`` to get its result.

        If the leader has lost the connection's temporary objects, the transaction begins again with
        ``temporary_copy``. That message is cleared if the leader refuses it.
        """
        requests = [Request(begin=begin, sequence=BEGIN_SEQUENCE_NUMBER)]
        if first is not None and first.ByteSize() <= SMALL_REQUEST_BYTES:  # otherwise the limit must be known
            first.sequence = BEGIN_SEQUENCE_NUMBER + 1
            requests.append(first)
        stream, response = await _open(servers, requests)
        is_restored = False
        if response.temporary_lost and temporary_copy is not None and temporary_copy.image:
            stream.cancel()
            requests[0].begin.temporary_copy.CopyFrom(temporary_copy)
            stream, response = await _open(servers, requests)
            is_restored = not response.temporary_lost
            if response.temporary_lost:
                temporary_copy.Clear()
        begun = cls(servers, begin, stream, response.version)
        begun._temporary_copy, begun.has_restored_temporary = temporary_copy, is_restored
        begun.is_open, begun.are_reads_current = response.open, response.reads_hold
        begun._sequence, begun._pending = requests[-1].sequence, first
        begun._max_request_bytes = response.max_request_bytes
        begun._is_pending_unsent = first is not None and len(requests) == 1
        return begun

    def is_current(self, reads: ReadSet) -> bool:
        """Return whether no table of ``reads``, which were part of the Begin message, has been written since."""
        return self.are_reads_current or reads.all_reads_saw_version(self.version)

    async def require_reads_current(self) -> None:
        """Raise TransactionLost if a table of ``required_reads`` was written before this transaction began."""
        if not self.is_current(self.required_reads):
            self.is_lost, self.is_replayable = True, False
            await self.rollback()  # last, because the caller may be cancelled here
            raise exceptions.read_conflict_error()

    async def replay(self, with_new_key: WithNewKey) -> ClientTransaction | None:
        """Repeat this aborted transaction's requests in a new transaction, and return the new one.

        This recovers from a leader change. A request that was still awaiting its response is
        repeated too. If ``_look_up_outcome`` has already begun a new transaction, the requests run
        there. Otherwise a transaction is begun with a new idempotency key.

        Returns None if the new transaction is aborted too. Raises TransactionLost if a response
        differs from the original response, if no server can be reached, or if another writer has
        committed during a long pause, in which the program believed that it had the lock.
        """
        replayed, self._replay_target = self._replay_target, None
        if replayed is None:
            try:
                replayed = await with_new_key(self._start_again)
            except exceptions.OperationalError as error:
                raise exceptions.transaction_lost_error(f"it could not be replayed: {error}") from error
        try:
            if self._pause_s >= LONG_PAUSE_S and replayed.version != self.version:
                raise exceptions.transaction_lost_error(
                    f"another writer got its lock while the program paused for {self._pause_s:.0f} s"
                )
            replayed.required_reads = self.required_reads
            return replayed if await self._replay_in(replayed) else None
        except BaseException:
            replayed.close()  # it holds the database's write lock
            raise

    async def _replay_in(self, replayed: ClientTransaction) -> bool:
        for request, response in self._history.steps:
            await replayed.send(request)
            try:
                is_same = are_equivalent(await replayed.receive_response(), response)
            except exceptions.TransactionLost:
                if not replayed.is_replayable:
                    raise
                return False
            if not is_same:
                await replayed.rollback()
                raise exceptions.transaction_lost_error("the driver replayed it and got different results")
        if self._pending is not None:
            await replayed.send(self._pending)
        return True

    async def _start_again(self, key: str) -> ClientTransaction:
        begin = Request.Begin()
        begin.CopyFrom(self.begin)  # includes the original connection state
        begin.idempotency_key = key
        begin.anew = True  # asks the leader for priority over new transactions
        return await self.start(self._servers, begin, None, self._temporary_copy)

    async def send(self, request: Request) -> None:
        """Send a statement or a blob write without waiting for the response.

        Call ``result`` to get its result.

        Raises TransactionLost if the response to the previous request was never read.
        """
        self._require_idle()
        self._pending, self.results, self._is_pending_unsent = request, (), request.ByteSize() > SMALL_REQUEST_BYTES
        if not self._is_pending_unsent:
            with suppress(CallFailed):  # the stream raises the error again when the response is read
                await self._send(request)

    async def _exchange_large(self) -> Any:
        """Send the pending request, in parts if the server needs that, and return its response.

        Raises TransactionLost. If the request is refused for its size, that error is raised, and the
        transaction continues as if the request had not been made.
        """
        request, max_bytes = self._pending, self._max_request_bytes
        assert request is not None, "a response follows a request"
        size_bytes, refusal = request.ByteSize() + SEQUENCE_BYTES, None
        messages: Iterable[Request] = [request]
        if 0 < max_bytes < size_bytes:
            messages = split_request(request, max_bytes) or ()
        for message in messages:
            with suppress(CallFailed):  # the stream raises the error again when the response is read
                await self._send(message)
            response = await self._receive()
            if not (message.HasField("value_part") and response.open):
                return response
            if response.HasField("error"):
                refusal = response.error
                break
        self._pending = None
        raise exceptions.from_statement_error(refusal) if refusal else oversized_request_error(size_bytes, max_bytes)

    def _require_idle(self) -> None:
        if self._pending is not None:
            self.abort()
            raise exceptions.transaction_lost_error("a statement was interrupted")

    async def _send(self, request: Request) -> None:
        request.sequence = self._sequence = self._sequence + 1
        self._pause_s = time.time() - self._response_time_s
        await self._stream.send(request)

    async def result(self) -> sql_pb2.Result:
        """Return the result of the pending request.

        Raises TransactionLost or the statement's own error. After the latter, ``is_open`` shows
        whether the transaction continues.
        """
        response = await self.receive_response()
        if response.HasField("error"):
            error = exceptions.from_statement_error(response.error)
            # A program expects ON CONFLICT ROLLBACK, or its own interrupt of a write, to end the
            # transaction. That does not count as a loss.
            foreseen = (
                isinstance(error, exceptions.IntegrityError) or error.reason_code == sql_pb2.INTERRUPTED_BY_CLIENT
            )
            # As in sqlite3, a statement that does not compile begins no implicit transaction.
            foreseen |= self.begin.implicit and self._finished_requests == 1
            self.is_lost = not (self.is_open or foreseen)
            try:
                raise error
            finally:
                del error  # break the cycle between the error and this frame
        return response.result  # type: ignore[no-any-return]

    async def receive_response(self) -> Any:
        """Return the next response, and record it with its request for a replay.

        Raises TransactionLost.
        """
        response = await (self._exchange_large() if self._is_pending_unsent else self._receive())
        self.is_open = response.open
        if response.HasField("error") and not self.is_open:
            error = self._final_error(response)
            if isinstance(error, exceptions.TransactionLost):
                self.is_lost = True
                raise error
        request, self._pending = self._pending, None
        assert request is not None, "a response follows a request"
        if response.HasField("temporary_objects"):
            self.temporary_objects = response.temporary_objects
        self.has_written_temporary |= response.temporary_written
        self.function_calls = response.function_calls if response.HasField("function_calls") else None
        self._finished_requests += self.function_calls is None
        is_single = not (request.HasField("batch") or response.HasField("error") or response.results)
        self.results = (response.result,) if is_single else response.results
        self.record(request, response)
        return response

    def _final_error(self, response: Any) -> exceptions.DatabaseError:
        """Return the error of a response that has ended the transaction."""
        self.is_replayable &= response.error.reason != sql_pb2.IDLE_TIMEOUT
        return exceptions.from_statement_error(response.error)

    def record(self, request: Request, response: Any) -> None:
        """Record a request with the response that a replay must get for it."""
        if request.HasField("execute_with_callbacks"):
            self.has_callbacks = True
        self.is_replayable = self.is_replayable and self._history.record(request, response)

    async def copy_temporary_database(self) -> sql_pb2.TemporaryCopy | None:
        """Return a copy that becomes valid with the commit, which must follow; None if the leader makes none.

        Raises TransactionLost, or an error that has ended the transaction.
        """
        self._require_idle()
        with suppress(CallFailed):  # the stream raises the error again when the response is read
            await self._send(Request(copy_temporary=Request.CopyTemporary()))
        response = await self._receive()
        if not response.open:
            self.is_open, self.is_lost = False, True
            raise self._final_error(response)
        return response.temporary_copy if response.HasField("temporary_copy") else None

    async def commit(self, temporary_id: bytes = b"") -> int:
        """Commit the transaction and return the database's new version.

        The leader retains the connection's temporary objects under ``temporary_id``, if it is given.

        If the response is lost, or an earlier call was interrupted, the outcome is looked up by the
        transaction's idempotency key. Raises TransactionLost if the transaction had no effect,
        OutcomeUnknown if no server can report the outcome, or SQLite's error, such as a deferred
        foreign key violation.
        """
        if self.commit_sent:
            return await self._look_up_outcome()
        self._require_idle()
        self.commit_sent = True
        try:
            await self._send(Request(commit=Request.Commit(temporary_id=temporary_id)))
            response = await self._stream.receive()
        except CallOwnedByParent as failure:
            raise self._mark_lost(failure) from None
        except CallFailed as failure:
            self._leave_failed_server(failure)
            response = None
        finally:
            self.close()
        if response is None:
            return await self._look_up_outcome()
        if response.open or response.sequence != self._sequence:
            raise exceptions.outcome_unknown_error(SEQUENCE_MISMATCH_MESSAGE)
        if response.HasField("error"):
            self.commit_sent, self.is_lost = False, True
            raise self._final_error(response)
        return response.version  # type: ignore[no-any-return]

    async def commit_as_fence(self) -> int:
        """Commit this empty transaction, so that an earlier write can no longer take effect.

        The earlier write has an unknown outcome. This transaction uses the same idempotency key, so
        the leader will reject that write if it arrives later. If the write has already taken
        effect, nothing is committed. Return the database's version.
        """
        try:
            return await self.commit() if self.is_open else self.version
        finally:
            self.close()

    async def rollback(self) -> None:
        """Roll back the transaction, and wait until the leader has released the write lock."""
        try:
            if self.is_open:
                await self._send(Request(rollback=Request.Rollback()))
                await self._stream.receive()
        except CallFailed:
            return  # the server rolls back when the stream breaks
        finally:
            self.close()

    def abort(self) -> None:
        """Cancel the transaction's gRPC stream without waiting for the server.

        Unless the commit was already sent, the transaction is marked as lost and cannot be
        replayed.
        """
        if not self.commit_sent:
            self.is_lost, self.is_replayable = True, False
        self.close()

    def close(self) -> None:
        """Cancel the transaction's gRPC stream.

        The server rolls back whatever has not been committed.
        """
        self.is_open = False
        self._stream.cancel()
        if self._replay_target is not None:
            self._replay_target.close()

    async def _look_up_outcome(self) -> int:
        """Find out whether this transaction was committed, after the commit's response was lost.

        The method begins a second transaction with the same idempotency key. If the leader already
        knows the key, the commit succeeded, and the database's version is returned. Otherwise
        TransactionLost is raised. The second transaction then stays open if ``replay`` can use it,
        so that no other writer gets in first.
        """
        try:
            lookup = await self._start_again(self.begin.idempotency_key)
        except exceptions.Error as error:
            raise exceptions.outcome_unknown_error(
                f"the commit got no response, and looking up its outcome failed: {error}"
            ) from error
        if not lookup.is_open:
            lookup.close()
            return lookup.version
        self.commit_sent, self.is_lost = False, True
        if self.is_replayable:
            self._replay_target = lookup
        else:
            lookup.close()
        raise exceptions.transaction_lost_error("the commit did not complete")

    async def _receive(self) -> Any:
        try:
            response = await self._stream.receive()
        except CallFailed as failure:
            raise self._mark_lost(failure) from None
        if response is None:
            raise self._mark_lost(CallFailed("OK", "the server closed the stream"))
        if response.sequence != self._sequence:
            self.abort()
            raise exceptions.transaction_lost_error(SEQUENCE_MISMATCH_MESSAGE)
        self._response_time_s = time.time()
        return response

    def _leave_failed_server(self, failure: CallFailed) -> None:
        """After a broken connection, begin with the next server, because a frozen one costs another timeout."""
        if failure.code == "UNAVAILABLE" and failure.reason == sql_pb2.NO_REASON:
            self._servers.rotate_servers()

    def _mark_lost(self, failure: CallFailed) -> exceptions.DatabaseError:
        self._leave_failed_server(failure)
        self.is_lost = True
        self.is_replayable &= not isinstance(failure, CallOwnedByParent)
        self.close()
        if failure.reason == sql_pb2.MESSAGE_TOO_LARGE:
            return too_large_error(failure)  # a retry would fail in the same way
        return exceptions.transaction_lost_error(describe_failure(failure))


def _replay_steps(request: Request, response: Any) -> list[tuple[Request, Any]]:
    """Return the (request, response) pairs to record for one request of a transaction.

    The driver uses the recorded pairs to rerun the transaction after a leader change. A batch
    becomes one pair per statement, so that the results are compared one by one.
    """
    if not request.HasField("batch"):
        return [(request, response)]
    responses = [sql_pb2.TransactResponse(result=result, open=True) for result in response.results]
    if response.HasField("error"):
        responses.append(sql_pb2.TransactResponse(error=response.error, open=response.open))
    pairs = zip(request.batch.statements, responses, strict=False)
    exchanges = [
        (Request(execute=statement, uses_temporary=request.uses_temporary), single) for statement, single in pairs
    ]
    if exchanges:
        exchanges[0][0].connection.CopyFrom(request.connection)
    return exchanges


def are_equivalent(first: Any, second: Any) -> bool:
    """Return whether two responses have the same rows, types, counters, calls and error.

    Comparing the messages is not enough, because snapshots, transactions and different releases encode
    the same result differently.
    """
    errors = first.error, second.error
    if all(error.HasField("counters") for error in errors) and errors[0].counters != errors[1].counters:
        return False
    return _observable(first) == _observable(second)


def _observable(response: Any) -> tuple[Any, ...]:
    results = list(map(_observable_result, (response.result, *response.results)))
    # Not the error's offset: SQLite reports none if the statement came from the leader's cache.
    return (
        response.error.code,
        response.error.message,
        response.open,
        results,
        response.function_calls.SerializeToString(),
    )


def _observable_result(result: sql_pb2.Result) -> tuple[Any, ...]:
    counters = result.rows_affected, last_change_count(result), result.total_changes, result.last_insert_rowid
    # Unlike Python's values, their encoding distinguishes 1 from 1.0, and 0.0 from -0.0.
    return list(result.columns), msgpack.packb(list(decode_rows(result))), counters


async def _open(servers: FailoverClient, requests: Sequence[Request]) -> tuple[CallStream, Any]:
    """Open the gRPC stream for a transaction, with failover, and send ``requests``.

    Return the stream and its first response.
    """

    async def attempt(transport: Transport, metadata: CallMetadata, _left_s: float) -> tuple[CallStream, Any]:
        # There is no deadline: the call lives as long as the transaction.
        stream = await transport.open_bidi_stream(TRANSACT_RPC, requests, metadata)
        try:
            response = await stream.receive()
        except BaseException:
            stream.cancel()
            raise
        if response is None:
            raise CallFailed("UNAVAILABLE", "the server closed the stream before the transaction began")
        if response.sequence != BEGIN_SEQUENCE_NUMBER:
            stream.cancel()
            raise CallFailed("INTERNAL", SEQUENCE_MISMATCH_MESSAGE)
        if response.HasField("error"):
            stream.cancel()
            raise exceptions.from_statement_error(response.error)
        return stream, response

    return await servers.call_with_failover(attempt, Idempotency.IDEMPOTENT)

"""The client side of an interactive transaction, and its replay after a leader change.

Nothing reaches the Raft log before the commit, so a lost transaction has had no effect. The client
records all requests and responses. If a replay of the requests returns the same responses, the
program cannot distinguish the new transaction from the lost one, and continues in the new one.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any

from dqlite_py.client.exceptions import (
    INTERRUPTED,
    DatabaseError,
    Error,
    IntegrityError,
    OperationalError,
    OutcomeUnknown,
    TransactionLost,
    from_statement,
    too_large,
)
from dqlite_py.client.forks import LeftBehind
from dqlite_py.client.servers import Effect, Servers
from dqlite_py.client.values import from_rows
from dqlite_py.client.wire import TRANSACT, CallFailed, Metadata, Stream, Wire
from dqlite_py.pb import sql_pb2

Request = sql_pb2.TransactRequest

# Limits of the history for a replay. A larger transaction is lost when its leader changes.
KEPT_MAX, KEPT_MAX_BYTES = 1000, 4 << 20
BEGIN_SEQUENCE = 1
MISMATCH = "the server's response belongs to another request"
# The response of an older leader to a batch. It leaves the transaction open.
UNKNOWN_REQUEST = "a transaction begins once, and a request says what it wants"
# A function that calls its argument with a new idempotency key.
UnderNewKey = Callable[[Callable[[str], Awaitable["Transaction"]]], Awaitable["Transaction"]]


class Reads:
    """The tables that were read before a transaction began, each with the version that was read."""

    def __init__(self) -> None:
        self._versions: dict[str, int] = {}  # by table; the empty name stands for all tables

    def add(self, answer: sql_pb2.QueryResponse) -> None:
        """Record the tables that a query has read. Older servers name none, which counts as all."""
        names = answer.tables.names if answer.HasField("tables") else ("",)
        for name in names:
            self._versions.setdefault(name, answer.version)

    def messages(self) -> list[sql_pb2.Read]:
        """Encode the reads for the leader, which knows when each table was last written."""
        return [
            sql_pb2.Read(version=version, tables=[name] if name else ())
            for name, version in self._versions.items()
        ]

    def hold_at(self, version: int) -> bool:
        """Return whether all reads saw ``version``, so that nothing can have been written since."""
        return all(version == read for read in self._versions.values())


class Transaction:
    """One Transact call to a server, with at most one request in flight.

    ``is_open`` means that it accepts further requests. ``is_lost`` means that it ended unexpectedly
    and had no effect; ``replay`` can then repeat it if ``is_replayable``. A transaction that
    belongs to the parent of a forked process is not replayable. ``commit_sent`` means that it may
    have been committed.
    """

    def __init__(
        self, servers: Servers, begin: Request.Begin, stream: Stream, version: int
    ) -> None:
        """``version`` is the database's version in the response to ``begin``."""
        self.version = version
        self.reads_hold = False  # as reported by the leader
        self.open = True
        self.lost = False
        self.repeatable = True
        self.commit_sent = False
        self.begin = begin
        self.results: Sequence[sql_pb2.Result] = ()  # of the latest request's successful statements
        self._sends_batches = True
        self._commit_status = ""  # the gRPC status of a failed commit
        self._servers = servers
        self._stream = stream
        self._sequence = BEGIN_SEQUENCE  # of the latest request
        self._pending: Request | None = None  # the statement that has no response yet
        self._answered: list[tuple[Request, Any]] = []
        self._kept_bytes = 0
        self._turn: Transaction | None = None  # an open transaction to replay in

    @classmethod
    async def start(
        cls, servers: Servers, asked: Request.Begin, first: Request | None = None
    ) -> Transaction:
        """Begin a transaction through the first server that accepts it.

        The request ``first`` is sent together with Begin to save a round trip; ``result`` returns
        its result.
        """
        requests = [Request(begin=asked, sequence=BEGIN_SEQUENCE)]
        if first is not None:
            first.sequence = BEGIN_SEQUENCE + 1
            requests.append(first)
        stream, response = await _open(servers, requests)
        begun = cls(servers, asked, stream, response.version)
        begun.open, begun.reads_hold = response.open, response.reads_hold
        begun._sequence, begun._pending = requests[-1].sequence, first
        return begun

    async def anew(self, under_new_key: UnderNewKey) -> Transaction | None:
        """Replay this lost transaction in a new one, and return the new one.

        The new transaction gets a new key, unless a commit lookup has already begun it. The pending
        request is sent again too. Returns None if the new transaction is also lost. Raises
        TransactionLost if a response differs or no server can be reached.
        """
        again, self._turn = self._turn, None
        if again is None:
            try:
                again = await under_new_key(
                    lambda key: self.start(self._servers, self._begin_anew(key))
                )
            except OperationalError as error:
                raise TransactionLost(f"the transaction was lost, run it again: {error}") from error
        try:
            return again if await self._replay_in(again) else None
        except BaseException:
            again.end()  # it holds the database's write lock
            raise

    async def _replay_in(self, again: Transaction) -> bool:
        for request, answer in self._answered:
            await again.send(request)
            try:
                alike = _are_alike(await again.answer(), answer)
            except TransactionLost:
                if not again.repeatable:
                    raise
                return False
            if not alike:
                await again.rollback()
                raise TransactionLost("the transaction was lost; run anew it does something else")
        if self._pending is not None:
            await again.send(self._pending)
        return True

    def _begin_anew(self, key: str) -> Request.Begin:
        begin = Request.Begin()
        begin.CopyFrom(self.begin)  # includes the original connection state
        begin.idempotency_key = key
        begin.anew = True  # asks the leader for priority over new transactions
        return begin

    def batch_of(self, parts: Iterable[sql_pb2.Statement], state: sql_pb2.Connection) -> Request:
        """Return a request for the statements, or for the first if the leader takes no batches."""
        if self._sends_batches:
            return Request(batch=Request.Batch(statements=parts), connection=state)
        return Request(execute=next(iter(parts)), connection=state)

    async def send(self, request: Request) -> None:
        """Send a statement or a blob write; ``result`` returns its result.

        Raises TransactionLost if the response to the previous request was never read.
        """
        self._require_idle()
        self._pending, self.results = request, ()
        with suppress(CallFailed):  # the stream raises the error again when the response is read
            await self._send(request)

    def _require_idle(self) -> None:
        # Older servers do not echo sequence numbers, so this check is what protects their clients.
        if self._pending is not None:
            self.abort()
            raise TransactionLost(
                "the transaction was aborted because a statement was interrupted. "
                "Nothing was committed: roll back and retry"
            )

    async def _send(self, request: Request) -> None:
        request.sequence = self._sequence = self._sequence + 1
        await self._stream.send(request)

    async def result(self) -> sql_pb2.Result:
        """Return the result of the pending request.

        Raises TransactionLost or the statement's own error. After the latter, ``is_open`` shows
        whether the transaction continues.
        """
        response = await self.answer()
        if response.error.message == UNKNOWN_REQUEST and self._sends_batches and self.open:
            self._sends_batches = False
        elif response.HasField("error"):
            error = from_statement(response.error)
            # A program expects ON CONFLICT ROLLBACK, or its own interrupt of a write, to end the
            # transaction. That does not count as a loss.
            foreseen = isinstance(error, IntegrityError) or str(error) == INTERRUPTED
            # As in sqlite3, a statement that does not compile begins no implicit transaction.
            foreseen |= self.begin.implicit and self._sequence == BEGIN_SEQUENCE + 1
            self.lost = not (self.open or foreseen)
            try:
                raise error
            finally:
                del error  # break the cycle between the error and this frame
        return response.result  # type: ignore[no-any-return]

    async def answer(self) -> Any:
        """Return the next response, and record it with its request for a replay.

        Raises TransactionLost.
        """
        response = await self._receive()
        self.open = response.open
        if response.HasField("error") and not self.open:
            error = from_statement(response.error)
            if isinstance(error, TransactionLost):
                self.lost = True
                raise error
        request, self._pending = self._pending, None
        assert request is not None, "a response follows a request"
        is_single = not (request.HasField("batch") or response.HasField("error"))
        self.results = (response.result,) if is_single else response.results
        if self.repeatable:
            self._answered.extend(_exchanges(request, response))
            self._kept_bytes += request.ByteSize() + response.ByteSize()
            if self._kept_bytes > KEPT_MAX_BYTES or len(self._answered) > KEPT_MAX:
                self.repeatable = False
                self._answered.clear()
        return response

    async def commit(self) -> int:
        """Commit the transaction and return the database's new version.

        If the response is lost, or an earlier call was interrupted, the outcome is looked up by the
        transaction's idempotency key. Raises TransactionLost if the transaction had no effect,
        OutcomeUnknown if no server can report the outcome, or SQLite's error, such as a deferred
        foreign key violation.
        """
        if self.commit_sent:
            return await self._look_up()
        self._require_idle()
        self.commit_sent = True
        try:
            await self._send(Request(commit=Request.Commit()))
            response = await self._stream.receive()
        except LeftBehind as failure:
            raise self._was_lost(failure) from None
        except CallFailed as failure:
            response, self._commit_status = None, failure.code
        finally:
            self.end()
        if response is None:
            return await self._look_up()
        if response.open or not _matches(response, self._sequence):
            raise OutcomeUnknown(f"it is not known whether this was committed: {MISMATCH}")
        if response.HasField("error"):
            self.commit_sent, self.lost = False, True
            raise from_statement(response.error)
        return response.version  # type: ignore[no-any-return]

    async def commit_as_fence(self) -> int:
        """Commit the empty transaction unless its key has been used; return the version.

        A leader of an earlier release refuses a key that is too old only at the commit, as an
        internal error. It refuses the fenced request in the same way, so that counts as success.
        """
        try:
            return await self.commit() if self.open else self.version
        except TransactionLost:
            if self._commit_status != "INTERNAL":
                raise
            return self.version
        finally:
            self.end()

    async def rollback(self) -> None:
        """Roll back the transaction, and wait until the leader has released the write lock."""
        try:
            if self.open:
                await self._send(Request(rollback=Request.Rollback()))
                await self._stream.receive()
        except CallFailed:
            return  # the server rolls back when the stream breaks
        finally:
            self.end()

    def abort(self) -> None:
        """Cancel the call without waiting.

        Unless the commit was sent, the transaction is lost for good.
        """
        if not self.commit_sent:
            self.lost, self.repeatable = True, False
        self.end()

    def end(self) -> None:
        """Cancel the call. The server rolls back whatever has not been committed."""
        self.open = False
        self._stream.cancel()
        if self._turn is not None:
            self._turn.end()

    async def _look_up(self) -> int:
        """Find out whether a commit without a response took effect, and return its version if so.

        Otherwise raise TransactionLost. The lookup has then begun a new transaction, which is saved
        for ``replay`` so that no other writer gets in between.
        """
        begin = self._begin_anew(self.begin.idempotency_key)
        try:
            lookup = await Transaction.start(self._servers, begin)
        except Error as error:
            raise OutcomeUnknown(f"it is not known whether this was committed: {error}") from error
        if not lookup.open:
            lookup.end()
            return lookup.version
        self.commit_sent, self.lost = False, True
        if self.repeatable:
            self._turn = lookup
        else:
            lookup.end()
        raise TransactionLost("the transaction was lost while it was committed; run it again")

    async def _receive(self) -> Any:
        try:
            response = await self._stream.receive()
        except CallFailed as failure:
            raise self._was_lost(failure) from None
        if response is None:
            raise self._was_lost(CallFailed("OK", "the server ended it"))
        if not _matches(response, self._sequence):
            self.abort()
            raise TransactionLost(f"{MISMATCH}. Nothing was committed: roll back and retry")
        return response

    def _was_lost(self, failure: CallFailed) -> DatabaseError:
        self.lost = True
        self.repeatable &= not isinstance(failure, LeftBehind)
        self.end()
        if (refused := too_large(failure.detail)) is not None:
            return refused  # a retry would fail in the same way
        why = failure.detail or failure.code
        return TransactionLost(f"the transaction was lost, run it again: {why}")


def _exchanges(request: Request, response: Any) -> list[tuple[Request, Any]]:
    """Return the steps to record for a replay.

    A batch is split, because older leaders refuse it.
    """
    if not request.HasField("batch"):
        return [(request, response)]
    responses = [sql_pb2.TransactResponse(result=result, open=True) for result in response.results]
    if response.HasField("error") and response.error.message != UNKNOWN_REQUEST:
        responses.append(sql_pb2.TransactResponse(error=response.error, open=response.open))
    pairs = zip(request.batch.statements, responses, strict=False)
    exchanges = [(Request(execute=statement), single) for statement, single in pairs]
    if exchanges:
        exchanges[0][0].connection.CopyFrom(request.connection)
    return exchanges


def _matches(response: Any, sequence: int) -> bool:
    """Return whether a response belongs to the request with this number; older servers send 0."""
    return response.sequence in {sequence, 0}


def _are_alike(one: Any, other: Any) -> bool:
    """Return whether two responses look the same to a program. Releases encode them differently."""
    return one == other or _seen(one) == _seen(other)


def _seen(answer: Any) -> tuple[Any, ...]:
    result = answer.result
    rows, columns = list(from_rows(result)), list(result.columns)
    # Not the error's offset: SQLite reports none if the statement came from the leader's cache.
    error = answer.error.code, answer.error.message
    return error, answer.open, columns, rows, result.rows_affected, result.last_insert_rowid


async def _open(servers: Servers, requests: Sequence[Request]) -> tuple[Stream, Any]:
    """Open a Transact call, send ``requests``, and return the stream and its first response."""

    async def once(wire: Wire, metadata: Metadata, left_s: float) -> tuple[Stream, Any]:
        del left_s  # the call lives as long as the transaction
        stream = await wire.converse(TRANSACT, requests, metadata)
        try:
            response = await stream.receive()
        except BaseException:
            stream.cancel()
            raise
        if response is None:
            raise CallFailed("UNAVAILABLE", "the server ended the transaction at once")
        if not _matches(response, BEGIN_SEQUENCE):
            stream.cancel()
            raise CallFailed("INTERNAL", MISMATCH)
        if response.HasField("error"):
            stream.cancel()
            raise from_statement(response.error)
        return stream, response

    return await servers.reach(once, Effect.NONE)

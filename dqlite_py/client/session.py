"""The logic of a connection, as coroutines that the blocking and the asyncio interface share.

A read outside a transaction goes to the connected member, at the requested consistency level. A
write begins a transaction on the leader, or commits by itself in autocommit mode. Under
SERIALIZABLE, a transaction fails if the tables that were read before its first write have changed
since, just as SQLite refuses to write from an old snapshot.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from copy import copy
from typing import Any, TypeVar

from dqlite_py import sqltext
from dqlite_py.client import databases, statements
from dqlite_py.client.exceptions import (
    CLOSED,
    TIMED_OUT,
    DataError,
    Error,
    IntegrityError,
    NotSupportedError,
    OperationalError,
    OutcomeUnknown,
    ProgrammingError,
    TransactionLost,
    changed_meanwhile,
    from_statement,
    is_denied,
    is_of_no_database,
    locked,
)
from dqlite_py.client.pragmas import ERROR, TOO_LARGE, Kept, asks_connection, changed_last
from dqlite_py.client.repeated import Repeated
from dqlite_py.client.restore import upload
from dqlite_py.client.rows import CHANGES, Rows, of_result
from dqlite_py.client.servers import Effect, Servers
from dqlite_py.client.settings import BY_LEVEL, Consistency, Settings
from dqlite_py.client.transaction import Reads, Request, Transaction
from dqlite_py.client.values import SEQUENCES, from_rows, put_parameters
from dqlite_py.client.wire import (
    EXECUTE,
    INTERRUPT,
    QUERY,
    READ,
    CallFailed,
    Metadata,
    Stream,
    Wire,
)
from dqlite_py.client.write_keys import TOO_OLD, WriteKeys, fence_failed, is_stale
from dqlite_py.pb import sql_pb2

T = TypeVar("T")
Values = Sequence[Any] | Mapping[str, Any]

# Servers refuse requests above their limit (--max-request-bytes, 1.5 MiB by default).
REQUEST_MAX_BYTES = 1 << 20
FRAMING_BYTES = 8  # per parameter set; may exceed the set's own size
REPEATS_MAX = 5  # for a transaction that is lost repeatedly
SAVEPOINTS = {"SAVEPOINT", "RELEASE", "ROLLBACK TO"}
READS_BELONG = {"IMMEDIATE", "SERIALIZABLE"}
STREAMED_MAX = 256
REPEATED_MAX = 256
NOTHING = sql_pb2.Statement(sql="SELECT 1")


class Session:
    """The state of one connection: its database, its settings and its open transaction."""

    def __init__(self, settings: Settings, servers: Servers) -> None:
        self.settings = settings
        self.consistency = Consistency.parse(settings.consistency)
        self.isolation_level = settings.isolation_level
        self.autocommit = settings.autocommit or self.isolation_level is None
        self.closed = False
        self.servers = servers
        self.lending: Any = None  # registry of Python functions; embedded sessions only
        self.trace: Callable[[str], Any] = _untold  # is called with each statement
        self.kept = Kept(settings.foreign_keys)
        self.text_factory: Any = str  # converts TEXT values; gets UTF-8 unless it is str
        # For frameworks that end every transaction themselves: unless autocommit is on, releasing
        # the outermost savepoint does not commit, although it does in sqlite3.
        self.release_commits = True
        self.ddl_begins = False  # whether a schema change begins a transaction under IMMEDIATE
        self._transaction: Transaction | None = None
        # Why the last commit failed, until the next statement or rollback.
        self._commit_failure: Error | None = None
        # The open savepoints, if one began the transaction.
        self._savepoints: list[str] | None = None
        self._reads = Reads()  # the reads that the next transaction depends on
        self._rests_on = Reads()  # the reads that the open one depends on
        self._keys = WriteKeys()
        self._streamed: set[int] = set()  # hashes of queries whose results need a stream
        self._repeated: dict[str, Repeated] = {}  # queries with short results, by SQL text

    @property
    def in_transaction(self) -> bool:
        """Whether a transaction is open on the server, or is lost and awaits its rollback."""
        return self._transaction is not None

    @property
    def accepts_statements(self) -> bool:
        """Whether a transaction is open on the server, and has not been lost."""
        return self._transaction is not None and self._transaction.open

    @property
    def control(self) -> int:
        """The value of ``Connection.autocommit``: True, or -1 if ``isolation_level`` decides.

        That -1 is falsy unless each statement commits by itself.
        """
        if not self.autocommit:
            return BY_LEVEL
        return True if self.isolation_level is not None else int(BY_LEVEL)

    def set_control(self, value: int) -> None:
        """Apply a value that was assigned to ``Connection.autocommit``."""
        if value not in {True, False, -1}:
            raise ValueError("autocommit is True, False or sqlite3.LEGACY_TRANSACTION_CONTROL")
        if int(value) == -1:
            self.autocommit = self.isolation_level is None
            return
        self.autocommit = bool(value)
        if self.isolation_level is None:
            self.isolation_level = "DEFERRED"

    async def connect(self) -> None:
        """Check that the database responds. Create it if it is missing and the settings say so."""
        try:
            await self._contact(self.consistency)
        except OperationalError as error:
            if not (self.settings.create and is_of_no_database(error)):
                raise
            await databases.create(self.servers, self.settings.database, if_absent=True)
            await self._contact(self.consistency)

    async def execute(self, sql: str, values: Values, consistency: str | None = None) -> Rows:
        """Run one statement with one set of parameters, and return its result."""
        if self._commit_failure is not None and sqltext.verb(sql) not in {"COMMIT", "END"}:
            self._commit_failure = None
        repeated = self._repeated.get(sql)
        if repeated is not None and self._reads_alone():
            wanted = self.consistency if consistency is None else Consistency.parse(consistency)
            try:
                return await self._repeat(repeated, sql, values, wanted)
            except BaseException:
                self._repeated.pop(sql, None)  # an interruption may have left it half updated
                raise
        statement = _statement(sql)
        if type(values) is not tuple or values:
            names = () if type(values) in SEQUENCES else statements.parameter_names(sql)
            put_parameters(statement.parameters.add(), values, names)
        verb = sqltext.verb(sql)
        if verb in CONTROL:
            self._check_open()
            statements.control(sql)
            if verb == "BEGIN":
                self.trace(sql)
            await CONTROL[verb](self)
            return Rows()
        if self.closed or self._transaction is not None:
            self.check_usable()
        if verb == "PRAGMA":
            told = self.kept.pragma(sql, in_transaction=self.in_transaction)
            if told is not None:
                self.trace(sql)
                return told
        reads = statements.reads(sql)
        if reads and self._reads_alone():
            self.trace(sql)
            wanted = self.consistency if consistency is None else Consistency.parse(consistency)
            return await self._query(statement, wanted)
        if verb in SAVEPOINTS:
            return of_result(await self.guarded(self._run_savepoint(statement)), verb)
        if not reads:
            self.kept.check_writes()
        return of_result(await self.guarded(self._run(verb, [statement])), verb)

    async def guarded(self, operation: Awaitable[T]) -> T:
        """Await an operation, and abort the open transaction if the operation is interrupted.

        Any exception other than the driver's own is an interruption: a cancellation, or whatever a
        signal handler raises. The transaction may then hold any part of the operation.
        """
        try:
            return await operation
        except Error:
            raise
        except BaseException:
            if self._transaction is not None:
                self._transaction.abort()
            raise

    def _reads_alone(self) -> bool:
        """Return whether a query would run outside of any transaction."""
        holds = not self.autocommit and self.isolation_level == "IMMEDIATE"
        return self._transaction is None and not holds and not self.closed

    async def execute_many(self, sql: str, runs: Iterable[Values]) -> Rows:
        """Run one statement for each parameter set in ``runs``, atomically and in few requests."""
        self.check_usable()
        verb = sqltext.verb(sql)
        if verb in CONTROL or verb in SAVEPOINTS or statements.reads(sql):
            raise ProgrammingError("executemany() is for statements that write")
        self.kept.check_writes()
        pieces = list(_pieces(sql, runs))
        if not pieces:
            return Rows(changed=0)
        rows = of_result(await self.guarded(self._run(verb, pieces)), verb)
        rows.last_insert_rowid = None
        return rows

    async def execute_at_once(self, texts: Sequence[str]) -> None:
        """Commit statements together in one request, without tracing them."""
        results = await self._at_once([_statement(sql) for sql in texts])
        for sql, result in zip(texts, results, strict=True):
            self.kept.ran(sqltext.verb(sql), result)

    async def execute_batch(self, texts: Sequence[str], *, traces: bool) -> int:
        """Run a prefix of the statements in the open transaction, and return its length (maybe 0).

        The statements before one that fails stay in effect. Their rows are discarded.
        """
        self.check_usable()
        assert self._transaction is not None, "the caller has begun one"
        request = self._transaction.batch_of(map(_statement, texts), self.kept.state)
        failure: list[Error] = []
        try:
            await self._ask(request)
        except Error as error:
            failure.append(error)
        results = self._transaction.results
        for sql in texts[: len(results) + len(failure)] if traces else ():
            self.trace(sql)
        for sql, result in zip(texts, results, strict=False):
            self.kept.ran(sqltext.verb(sql), result)
        if not failure:
            return len(results)
        if isinstance(failure[0], IntegrityError):
            self.kept.refused(sqltext.verb(texts[len(results)]))
        self._forget_ended()
        raise failure.pop()

    async def probe(self, sql: str) -> tuple[Any, ...] | None:
        """Run an internal query and return its first row, or None if the server refuses it."""
        try:
            if self._transaction is None:
                rows = await self._own_query(_statement(sql), Consistency())
            else:
                rows = of_result(await self._in_transaction([_statement(sql)]), "SELECT")
        except Error as error:
            if not (is_denied(error) or error.sqlite_errorcode == ERROR):
                raise
            return None
        return (await rows.take())[0]

    async def write_blob(self, pieces: Iterable[sql_pb2.TransactRequest.WriteBlob]) -> None:
        """Write chunks of a blob. In autocommit mode they share one new transaction."""
        self.check_usable()
        self.kept.check_writes()

        async def write() -> None:
            for piece in pieces:
                await self._ask(Request(write_blob=piece))

        alone = self._transaction is None and self.autocommit
        await self.guarded(self._in_own_transaction(write) if alone else write())

    async def restore(self, path: str, progress: Callable[[int], Any]) -> None:
        """Replace the database with the file at ``path``, which must not change meanwhile."""
        self.check_usable()
        self.kept.check_writes()
        self._keys.renew()  # so that no upload is wasted on a client that servers have evicted
        key, database = await self._new_key(), self.settings.database
        self._reads = Reads()
        with self._keys.in_flight(key):
            self._keys.saw(await upload(self.servers, database, path, key, progress))

    async def _in_own_transaction(self, operation: Callable[[], Awaitable[T]]) -> T:
        """Run an operation in a transaction that ends with it, whatever the outcome."""
        try:
            await self.begin()
            result = await self.guarded(operation())
            await self.commit()
        except BaseException:
            await self.rollback()
            raise
        return result

    async def begin(self) -> None:
        """Begin a transaction on the leader."""
        if self._transaction is not None:
            text = "cannot start a transaction within a transaction"
            raise OperationalError(text, ERROR, "SQLITE_ERROR")
        await self.guarded(self._begin())

    async def _begin(self, first: Request | None = None) -> None:
        """Begin a transaction, and send its first request with Begin."""
        self._savepoints = None
        begin = Request.Begin(
            database=self.settings.database,
            connection=self.kept.state,
            reads=self._reads.messages(),
            packs_rows=True,
            implicit=first is not None and self.isolation_level not in READS_BELONG,
        )
        transaction = await self._under_new_key(lambda key: self._start(begin, key, first))
        self._rests_on, self._reads = self._reads, Reads()
        # Set first, so that the caller must roll back if it is lost.
        self._transaction = transaction
        await self._see_what_it_rests_on(transaction)

    async def _start(
        self, begin: Request.Begin, key: str, first: Request | None = None
    ) -> Transaction:
        begin.idempotency_key = key
        try:
            return await Transaction.start(self.servers, begin, first)
        except OperationalError as error:
            if str(error).startswith(TIMED_OUT):  # the leader did not get the write lock in time
                raise locked(TIMED_OUT) from None
            raise

    async def _fence_abandoned_write(self) -> None:
        """Ensure that a write with an unknown outcome cannot take effect after the next write.

        A stalled server may still hold its request. Committing an empty transaction under the same
        idempotency key makes the leader refuse that request.
        """
        if not self._keys.abandoned:
            return
        begin = Request.Begin(database=self.settings.database)
        try:
            fence = await self._start(begin, self._keys.abandoned)
            self.kept.committed(fence.version, await fence.commit_as_fence())
        except Error as error:
            # A refusal of the key means that the write has happened, or is too old to be accepted.
            if not (isinstance(error, ProgrammingError) or TOO_OLD in str(error)):
                raise fence_failed(error) from error
        self._keys.abandoned = ""
        self._keys.renew()  # the age of the key may have been the cause

    async def _see_what_it_rests_on(self, begun: Transaction) -> None:
        """Raise TransactionLost if data that was read before the transaction has changed since."""
        self._keys.saw(begun.version)
        if not (begun.reads_hold or self._rests_on.hold_at(begun.version)):
            begun.lost, begun.repeatable = True, False
            await begun.rollback()  # last, because the caller may be cancelled here
            raise changed_meanwhile()

    async def commit(self) -> None:
        """Commit the transaction if there is one.

        Raises the errors of ``ClientTransaction.commit``.

        An interrupted call leaves the transaction in place, so that a retry reports its outcome. A
        retry of a call that failed raises the same error: it must not look like a success.
        """
        self._check_open()
        if self._transaction is None and self._commit_failure is not None:
            raise copy(self._commit_failure)
        self._reads = Reads()
        if self._transaction is not None:
            self.trace("COMMIT")
            await self.guarded(self._commit(self._transaction))

    async def _commit(self, transaction: Transaction) -> None:
        try:
            if transaction.lost:
                raise TransactionLost("the transaction was lost before; nothing was committed")
            for left in reversed(range(REPEATS_MAX)):
                try:
                    version = await transaction.commit()
                    break
                except TransactionLost:
                    if not (left and transaction.repeatable):
                        raise
                    transaction = await self._anew(transaction)
        except IntegrityError:
            # SQLite leaves the transaction open when a deferred foreign key fails; servers end it.
            if transaction.repeatable:
                with suppress(TransactionLost):  # it stays lost, and the caller must roll back
                    await self._anew(transaction)
            raise
        except Error as error:
            transaction.end()
            self._keys.renew()  # a leader of an earlier release refuses a stale key only here
            self._transaction, self._commit_failure = None, copy(error)  # without its traceback
            raise
        self._transaction = None
        self.kept.committed(transaction.version, version)

    async def _anew(self, lost: Transaction) -> Transaction:
        """Replay a lost transaction and return its replacement.

        Raises TransactionLost if the replay fails or returns different results.
        """
        for _ in range(REPEATS_MAX):
            again = await lost.anew(self._under_new_key)
            if again is not None:
                self._transaction = again
                await self._see_what_it_rests_on(again)
                return again
        raise TransactionLost("the transaction was lost again and again; run it again")

    async def rollback(self) -> None:
        """Roll back the transaction, if any.

        An interrupted commit may already have taken effect.
        """
        self._check_open()
        self._reads, self._commit_failure = Reads(), None
        transaction, self._transaction = self._transaction, None
        if transaction is not None:
            try:
                self.trace("ROLLBACK")
                await transaction.rollback()
            finally:
                transaction.end()

    async def interrupt(self) -> None:
        """Interrupt the running statement, in the client and on the server. Thread-safe."""
        self._check_open()
        self.servers.interrupt()
        if self._keys.newest:
            beside = self.servers.beside()
            request = sql_pb2.InterruptRequest(
                database=self.settings.database, idempotency_key=self._keys.newest
            )
            try:
                await beside.ask(INTERRUPT, request, Effect.NONE)
            finally:
                await beside.close()

    async def close(self) -> None:
        """Close the session, which rolls back its transaction. Further calls do nothing."""
        if not self.closed:
            self.closed = True
            if self._transaction is not None:
                self._transaction.end()
            await self.servers.close()

    def abandon(self) -> None:
        """Mark the session as closed and drop its transaction, without waiting for a server."""
        self.closed = True
        if self._transaction is not None:
            self._transaction.end()

    async def _run_savepoint(self, statement: sql_pb2.Statement) -> sql_pb2.Result:
        """Run SAVEPOINT, RELEASE or ROLLBACK TO, which may begin or end the transaction."""
        control = statements.control(statement.sql)
        begins = self._transaction is None
        if begins and control.verb != "SAVEPOINT":
            text = f"no such savepoint: {control.savepoint}"
            raise OperationalError(text, ERROR, "SQLITE_ERROR")
        if control.verb == "RELEASE" and self._is_outermost(control.key):
            await self.commit()  # if it fails, the transaction and its savepoint stay open
            return sql_pb2.Result()
        if begins:
            await self.begin()
            if self.release_commits or self.autocommit:
                self._savepoints = []
        try:
            result = await self._run(control.verb, [statement])
        except Error:
            if begins:  # or later autocommit writes would join a transaction that is never ended
                await self.rollback()
            raise
        if self._savepoints is not None:
            control.apply_to(self._savepoints)
        return result

    async def _run(self, verb: str, pieces: Sequence[sql_pb2.Statement]) -> sql_pb2.Result:
        """Run one statement, with its parameter sets in chunks, and update the change counters."""
        begins = self._transaction is None and self._begins(verb, pieces[0].sql)
        if begins:
            self.trace("BEGIN")
        self.trace(pieces[0].sql)
        try:
            if self._transaction is not None or begins:
                result = await self._in_transaction(pieces)
            else:
                result = await self._alone(pieces)
        except IntegrityError:
            self.kept.refused(verb)
            raise
        self.kept.ran(verb, result)
        return result

    async def _alone(self, pieces: Sequence[sql_pb2.Statement]) -> sql_pb2.Result:
        """Run one statement as its own transaction, in a single request if its result fits."""
        if len(pieces) == 1:
            try:
                (result,) = await self._at_once(pieces)
            except DataError as error:
                if error.sqlite_errorcode != TOO_LARGE:
                    raise
            else:
                return result
        return await self._in_own_transaction(lambda: self._in_transaction(pieces))

    def _is_outermost(self, name: str) -> bool:
        """Return whether the newest savepoint with this name began the open transaction."""
        names = (self._savepoints or []) if self._transaction is not None else []
        return names[:1] == [name] and name not in names[1:]

    def _begins(self, verb: str, sql: str) -> bool:
        """Return whether a statement implicitly begins a transaction. In sqlite3, only DML does."""
        if self.autocommit or verb in CHANGES:
            return not self.autocommit
        if self.isolation_level == "IMMEDIATE":
            return self.ddl_begins or statements.reads(sql)
        return self.isolation_level == "SERIALIZABLE"

    async def _in_transaction(self, pieces: Sequence[sql_pb2.Statement]) -> sql_pb2.Result:
        total = sql_pb2.Result()
        try:
            for piece in pieces:
                result = await self._ask(Request(execute=piece, connection=self.kept.news()))
                if len(pieces) == 1:
                    return result
                if not total.columns:
                    total.columns.extend(result.columns)
                total.rows.extend(result.rows)
                total.packed_rows.extend(result.packed_rows)
                total.rows_affected += result.rows_affected
                total.total_changes += result.total_changes
                total.last_insert_rowid = result.last_insert_rowid
                total.changes = changed_last(result)
        except Error:
            self._forget_ended()
            raise
        return total

    async def _ask(self, request: Request) -> sql_pb2.Result:
        """Send a request in the transaction, which begins if necessary, and return its result.

        If the transaction is lost meanwhile, it is replayed, including this request.
        """
        if self._transaction is None:
            await self._begin(request)
        else:
            await self._transaction.send(request)
        for left in reversed(range(REPEATS_MAX)):
            transaction = self._transaction
            assert transaction is not None, "it is open"
            try:
                return await transaction.result()
            except TransactionLost:
                if not (left and transaction.repeatable):
                    raise
                await self._anew(transaction)
        raise AssertionError("the last attempt returns or raises")

    def _forget_ended(self) -> None:
        """Forget a transaction that a statement has rolled back, as INSERT OR ROLLBACK can."""
        transaction = self._transaction
        if transaction is not None and not transaction.open and not transaction.lost:
            self._transaction = None

    async def _at_once(self, parts: Sequence[sql_pb2.Statement]) -> Sequence[sql_pb2.Result]:
        """Run statements as one transaction in one request."""

        async def write(key: str) -> Any:
            request = sql_pb2.ExecuteRequest(
                database=self.settings.database,
                statements=parts,
                idempotency_key=key,
                connection=self.kept.state,
            )
            with self._keys.in_flight(key):
                return await self.servers.ask(
                    EXECUTE, request, Effect.KEYED, lambda answer: str(answer.error.message)
                )

        response = await self._under_new_key(write)
        if response.HasField("error"):
            raise from_statement(response.error)
        self._keys.saw(response.version)
        if response.HasField("previous_version"):
            self.kept.committed(response.previous_version, response.version)
        return response.results  # type: ignore[no-any-return]

    async def _query(self, statement: sql_pb2.Statement, wanted: Consistency) -> Rows:
        request = sql_pb2.QueryRequest(
            database=self.settings.database,
            statement=statement,
            consistency=wanted.level,
            max_staleness_ms=wanted.max_staleness_ms,
            connection=self.kept.asked_by(statement.sql),
            packs_rows=True,
        )
        if (answer := await self._short_answer(request)) is not None:
            self._saw(answer, wanted)
            sql = statement.sql
            if len(sql) <= sqltext.KNOWN_CHARACTERS_MAX and not asks_connection(sql):
                if len(self._repeated) == REPEATED_MAX:
                    del self._repeated[next(iter(self._repeated))]
                self._repeated[sql] = Repeated(request)
            return Rows(answer.columns, from_rows(answer))

        async def once(wire: Wire, metadata: Metadata, left_s: float) -> tuple[Stream, Any]:
            del left_s  # the caller may fetch rows for as long as it likes
            stream = await wire.listen(QUERY, request, metadata)
            response = await stream.receive()
            if response is None:
                raise CallFailed("INTERNAL", "the server has answered nothing")
            return stream, response

        stream, response = await self.servers.reach(once, Effect.NONE)
        self._saw(response, wanted)
        return Rows(response.columns, from_rows(response), stream=stream)

    async def _repeat(
        self, repeated: Repeated, sql: str, values: Values, wanted: Consistency
    ) -> Rows:
        """Run a cached query on the fast path, and fall back to the general path if that fails."""
        names = () if type(values) in SEQUENCES else statements.parameter_names(sql)
        request = repeated.asked(values, names, wanted, self.kept.counts)
        self.trace(sql)
        data = await self.servers.again(READ, request)
        if data is not None:
            answer = sql_pb2.QueryResponse.FromString(data)
            if not answer.unfinished:
                self._saw(answer, wanted)
                return repeated.rows(data, answer)
        self._repeated.pop(sql, None)
        return await self._query(sql_pb2.QueryRequest.FromString(request).statement, wanted)

    async def _short_answer(self, request: sql_pb2.QueryRequest) -> Any:
        """Return the response if the result fits into one message, or None if it needs a stream."""
        known = hash(request.statement.sql)
        if known in self._streamed:
            return None
        try:
            answer = await self.servers.ask(READ, request, Effect.NONE)
        except NotSupportedError:  # an older server
            answer = None
        if answer is not None and not answer.unfinished:
            return answer
        if len(self._streamed) == STREAMED_MAX:
            self._streamed.clear()
        self._streamed.add(known)
        return None

    def _saw(self, response: sql_pb2.QueryResponse, wanted: Consistency) -> None:
        """Record the version and the tables that a query has read. Raises the query's error."""
        refused = response.HasField("error")
        if wanted.level == sql_pb2.LINEARIZABLE:
            if not refused:
                self._keys.saw(response.version)
            counts = not self.autocommit and self.isolation_level == "SERIALIZABLE"
            if counts:  # even "no such table" is a read
                self._reads.add(response)
        if refused:
            raise from_statement(response.error)

    async def _own_query(self, statement: sql_pb2.Statement, wanted: Consistency) -> Rows:
        """Run a query that the program's next transaction does not depend on."""
        before, self._reads = self._reads, Reads()
        try:
            return await self._query(statement, wanted)
        finally:
            self._reads = before

    async def _contact(self, wanted: Consistency) -> None:
        """Check that the database responds and, if the read is linearizable, record its version."""
        try:
            (await self._own_query(NOTHING, wanted)).close()
        except OperationalError as error:
            if not is_denied(error):
                raise
            # Older servers refuse every query of a write-only user, but accept an empty write.
            empty = sql_pb2.ExecuteRequest(database=self.settings.database)
            self._keys.saw((await self.servers.ask(EXECUTE, empty, Effect.NONE)).version)

    async def _new_key(self) -> str:
        """Return the key for the next write, which an abandoned write can no longer overtake."""
        await self._fence_abandoned_write()
        if self._keys.needs_version:
            await self._contact(Consistency())
        return self._keys.make()

    async def _under_new_key(self, write: Callable[[str], Awaitable[T]]) -> T:
        """Run ``write`` with a new key, and once more if servers have evicted this client."""
        try:
            return await write(await self._new_key())
        except OperationalError as error:
            if not is_stale(error):
                raise
        self._keys.renew()
        return await write(await self._new_key())

    def _check_open(self) -> None:
        if self.closed:
            raise ProgrammingError(CLOSED)

    def check_usable(self) -> None:
        """Raise if the session is closed, or its transaction is lost or awaits a commit retry."""
        self._check_open()
        self._commit_failure = None
        if self._transaction is None:
            return
        if self._transaction.lost:
            raise TransactionLost("the transaction was lost before; roll back and run it again")
        if self._transaction.commit_sent:
            raise OutcomeUnknown(
                "commit() was interrupted, and the transaction may have been committed. Call "
                "commit() again to complete it, or rollback() to go on without knowing"
            )


CONTROL = {
    "BEGIN": Session.begin,
    "COMMIT": Session.commit,
    "END": Session.commit,
    "ROLLBACK": Session.rollback,
}


def _untold(_statement: str) -> None:
    """The default trace callback, which does nothing."""


def _statement(sql: str) -> sql_pb2.Statement:
    try:
        return sql_pb2.Statement(sql=sql)
    except UnicodeError:
        raise DataError("a statement with half a surrogate pair has no UTF-8") from None


def _pieces(sql: str, runs: Iterable[Values]) -> Iterator[sql_pb2.Statement]:
    """Yield copies of the statement, each with as many parameter sets as fit into a request."""
    piece, size_bytes, names = _statement(sql), 0, statements.parameter_names(sql)
    for run in runs:
        parameters = piece.parameters.add()
        put_parameters(parameters, run, names)
        own_bytes = parameters.ByteSize() + FRAMING_BYTES
        size_bytes += own_bytes
        if size_bytes > REQUEST_MAX_BYTES and len(piece.parameters) > 1:
            following = sql_pb2.Statement(sql=sql, parameters=[parameters])
            del piece.parameters[-1]
            yield piece
            piece, size_bytes = following, own_bytes
    if piece.parameters:
        yield piece


# --- opening sessions; the network code is imported on first use ----------------------------------
def open_session(settings: Settings, dial: Callable[[str], Wire] | None = None) -> Session:
    """Return a session whose coroutines never suspend. ``dial`` replaces the default transport.

    Raises InterfaceError if a TLS file of the settings cannot be read.
    """
    if dial is not None:
        return Session(settings, Servers(settings, dial))
    from dqlite_py.client.calls import CallWire
    from dqlite_py.client.lines import blocking_dial, tls_context

    line, secure = blocking_dial(tls_context(settings)), settings.secure
    return Session(settings, Servers(settings, lambda at: CallWire(at, line, secure=secure)))


def open_async_session(settings: Settings) -> Session:
    """Return a session for the running event loop.

    Raises InterfaceError if a TLS file of the settings cannot be read.
    """
    from dqlite_py.client.calls import AsyncCallWire
    from dqlite_py.client.lines import async_dial

    line, secure = async_dial(settings), settings.secure
    return Session(settings, Servers(settings, lambda at: AsyncCallWire(at, line, secure=secure)))

"""The logic of a connection, as coroutines that the blocking and the asyncio interface share.

A read outside a transaction goes to the connected member, at the requested consistency level. A
write begins a transaction on the leader, or commits by itself in autocommit mode. Under
SERIALIZABLE, a transaction fails if the tables that were read before its first write have changed
since, just as SQLite refuses to write from an old snapshot. After a plain BEGIN, reads use a
snapshot until the first write; see ``deferred``.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from copy import copy
from functools import partial
from typing import Any, TypeVar

from dqlite_py import sqltext
from dqlite_py.pb import sql_pb2
from dqlite_py.session import admin, exceptions, statements
from dqlite_py.session.deferred import DeferredTransaction, SnapshotUnsupported
from dqlite_py.session.failover import FailoverClient, Idempotency
from dqlite_py.session.functions import ConnectionFunctions
from dqlite_py.session.idempotency_keys import (
    IdempotencyKeyGenerator,
    earlier_write_in_flight_error,
)
from dqlite_py.session.query_cache import CachedQuery
from dqlite_py.session.restore import upload_database
from dqlite_py.session.rows import ResultSet, to_result_set
from dqlite_py.session.session_state import (
    SQLITE_ERROR,
    SQLITE_TOOBIG,
    SessionState,
    last_change_count,
)
from dqlite_py.session.settings import LEGACY_TRANSACTION_CONTROL, Consistency, Settings
from dqlite_py.session.temporary_tables import TemporaryTables
from dqlite_py.session.transaction import ClientTransaction, ReadSet, Request
from dqlite_py.session.transport import EXECUTE_RPC, INTERRUPT_RPC, QUERY_RPC, READ_RPC
from dqlite_py.session.values import SEQUENCE_TYPES, decode_rows, encode_parameters_into
from dqlite_py.sqltext import DML_VERBS

T = TypeVar("T")
ParameterValues = Sequence[Any] | Mapping[str, Any]

# Servers refuse requests above their limit (--max-request-bytes, 1.5 MiB by default).
MAX_REQUEST_BYTES = 1 << 20
PARAMETER_FRAMING_BYTES = 8  # per parameter set; may exceed the set's own size
MAX_REPLAYS = 5  # for a transaction that is lost repeatedly
BUSY_TOLERANCE_S = 0.05  # a leader's timer may fire slightly early; that is not worth another attempt
SAVEPOINT_VERBS = {"SAVEPOINT", "RELEASE", "ROLLBACK TO"}
LEVELS_THAT_ISOLATE_READS = {"IMMEDIATE", "SERIALIZABLE"}
MAX_KNOWN_STREAMED_QUERIES = 256
MAX_CACHED_QUERIES = 256
ALREADY_ABORTED_REASON = "an earlier error or interruption ended it"
LOST_QUERY_MESSAGE = "the query lost its snapshot repeatedly, in failovers or after too many writes. Run it again"
PROBE_STATEMENT = sql_pb2.Statement(sql="SELECT 1")


class DriverSession:
    """The state of one connection: its database, its settings and its open transaction."""

    def __init__(self, settings: Settings, servers: FailoverClient) -> None:
        self.settings = settings
        self.consistency = Consistency.parse(settings.consistency)
        self.isolation_level = settings.isolation_level
        self.autocommit = settings.autocommit or self.isolation_level is None
        self.closed = False
        self.servers = servers
        self.app_functions: Any = None  # registry of Python functions; embedded sessions only
        self.functions = ConnectionFunctions(partial(_query_committed, settings, servers))
        self.trace: Callable[..., None] = _no_trace  # is called with each statement, and its chunks of parameters
        self.begin_sql = "BEGIN"  # how the trace shows an implicit BEGIN
        busy_timeout_s = settings.timeout_s if settings.busy_timeout_s is None else settings.busy_timeout_s
        self.session_state = SessionState(settings.foreign_keys, busy_timeout_s)
        self.session_state.is_read_only = settings.mode == "ro"
        self.temporary_tables = TemporaryTables(servers, settings.database)
        self.text_factory: Any = str  # converts TEXT values; gets UTF-8 unless it is str
        # For frameworks that end every transaction themselves: unless autocommit is on, releasing
        # the outermost savepoint does not commit, although it does in sqlite3.
        self.commits_on_release = True
        # Whether a schema change begins a transaction under IMMEDIATE.
        self.ddl_begins_transaction = False
        # At most one of these is set: the first write replaces the second by the first.
        self._transaction: ClientTransaction | None = None
        self._deferred: DeferredTransaction | None = None
        # Why the last commit failed, until the next statement or rollback.
        self._commit_failure: exceptions.Error | None = None
        # The open savepoints, if one began the transaction.
        self._savepoints: list[str] | None = None
        self._reads = ReadSet()  # the reads that the next transaction depends on
        self._transaction_reads = ReadSet()  # the reads that the open one depends on
        self._keys = IdempotencyKeyGenerator()
        self._streamed: set[int] = set()  # hashes of queries whose results need a stream
        self._query_cache: dict[str, CachedQuery] = {}  # queries with short results, by SQL text

    @property
    def in_transaction(self) -> bool:
        """Whether a transaction is open, or is lost and awaits its rollback."""
        return self._transaction is not None or self._deferred is not None

    @property
    def has_usable_transaction(self) -> bool:
        """Whether a transaction is open, and has not been lost."""
        if self._deferred is not None:
            return not self._deferred.is_lost
        return self._transaction is not None and self._transaction.is_open

    @property
    def autocommit_value(self) -> int:
        """The value that ``Connection.autocommit`` returns.

        It is True if autocommit is on and ``isolation_level`` is not None. Otherwise it is -1,
        sqlite3's ``LEGACY_TRANSACTION_CONTROL``. If autocommit is off, this -1 is a special integer
        that is falsy.
        """
        if not self.autocommit:
            return LEGACY_TRANSACTION_CONTROL
        return True if self.isolation_level is not None else int(LEGACY_TRANSACTION_CONTROL)

    def set_autocommit_value(self, value: int) -> None:
        """Apply a value that was assigned to ``Connection.autocommit``."""
        if value not in {True, False, -1}:
            raise ValueError("autocommit must be True, False or sqlite3.LEGACY_TRANSACTION_CONTROL")
        if int(value) == -1:
            self.autocommit = self.isolation_level is None
            return
        self.autocommit = bool(value)
        if self.isolation_level is None:
            self.isolation_level = "DEFERRED"

    async def connect(self) -> None:
        """Check that the database responds. Create it if it is missing and the settings say so."""
        try:
            await self._probe_database(self.consistency)
        except exceptions.OperationalError as error:
            if not (self.settings.create and exceptions.is_no_such_database(error)):
                raise
            await admin.create_database(self.servers, self.settings.database, if_absent=True)
            await self._probe_database(self.consistency)

    async def execute_with_functions(
        self, sql: str, values: ParameterValues, consistency: str | None = None
    ) -> ResultSet:
        """Like ``execute``, but with the connection's Python functions, authorizer and limits."""
        self._check_open()
        if not self.functions.authorize_emulated(sql):
            return ResultSet()
        parameters: Any = values
        if isinstance(parameters, Iterator):
            parameters = list(parameters)  # the statement may be sent twice
        return await self.functions.run(sql, lambda: self.execute(sql, parameters, consistency))

    async def execute(self, sql: str, values: ParameterValues, consistency: str | None = None) -> ResultSet:
        """Run one statement with one set of parameters, and return its result."""
        if self._commit_failure is not None and sqltext.analyze(sql).verb not in {"COMMIT", "END"}:
            self._commit_failure = None
        needs_leader = False
        if self.temporary_tables.hold_id:
            await self.await_aborting_on_interrupt(self.temporary_tables.keep_alive())
            needs_leader = self.uses_temporary(sql)
        cached = self._query_cache.get(sql)
        if cached is not None and not (needs_leader or self.functions.is_active) and self._reads_outside_transaction():
            level = self.consistency if consistency is None else Consistency.parse(consistency)
            try:
                return await self._run_cached_query(cached, sql, values, level)
            except BaseException:
                self._query_cache.pop(sql, None)  # an interruption may have left it half updated
                raise
        statement = _statement(sql)
        if type(values) is not tuple or values:
            names = () if type(values) in SEQUENCE_TYPES else sqltext.analyze(sql).parameter_keys
            encode_parameters_into(statement.parameters.add(), values, names)
        verb = sqltext.analyze(sql).verb
        if verb in CONTROL_HANDLERS:
            await self._run_control(verb, sql)
            return ResultSet()
        if self.closed or self.in_transaction:
            self.require_usable()
        if verb == "PRAGMA":
            rows = self.session_state.handle_pragma(sql, in_transaction=self.in_transaction)
            if rows is not None:
                self.trace(sql)
                return rows
        reads = sqltext.analyze(sql).is_query
        if reads and not needs_leader and self._reads_outside_transaction():
            self.trace(sql, statement)
            level = self.consistency if consistency is None else Consistency.parse(consistency)
            query = self._query_with_callbacks if self.functions.is_active else self._query
            return await query(statement, level)
        if reads and not needs_leader and self._deferred is not None:
            self.trace(sql, statement)
            level = self.consistency if consistency is None else Consistency.parse(consistency)
            return await self.await_aborting_on_interrupt(self._read_snapshot(self._deferred, statement, level))
        if verb in SAVEPOINT_VERBS:
            return to_result_set(await self.await_aborting_on_interrupt(self._run_savepoint(statement)), verb)
        if not reads:
            self.session_state.require_writable()
        return to_result_set(await self.await_aborting_on_interrupt(self._run(verb, [statement])), verb)

    def uses_temporary(self, sql: str) -> bool:
        """Return whether a statement may create or use a temporary object, and so needs a transaction on the leader."""
        return self.temporary_tables.may_be_used_by(sql, self._transaction)

    @property
    def may_have_temporary_objects(self) -> bool:
        """Whether the connection or its open transaction may have temporary objects."""
        transaction = self._transaction
        return bool(self.temporary_tables.hold_id) or (
            transaction is not None and transaction.temporary_objects is not None
        )

    async def _run_control(self, verb: str, sql: str) -> None:
        """Run BEGIN, COMMIT or ROLLBACK."""
        self._check_open()
        control = statements.parse_transaction_control_or_raise(sql)
        if verb == "BEGIN":
            self.require_usable()
            self.trace(sql)
            # Only the leader can check the reads that SERIALIZABLE has recorded before the BEGIN.
            if self._reads_outside_transaction() and not (self._reads or control.takes_write_lock):
                self._deferred = DeferredTransaction(self.servers, self.settings.database)
                return
        await CONTROL_HANDLERS[verb](self)

    async def _read_snapshot(
        self, deferred: DeferredTransaction, statement: sql_pb2.Statement, level: Consistency
    ) -> ResultSet:
        """Run a query in a transaction that has not written yet: on its snapshot, or else on the leader."""
        with suppress(SnapshotUnsupported):
            calls = await self.functions.new_evaluator() if self.functions.is_active else None
            return await deferred.read(statement, self.session_state.state, level, calls)
        return to_result_set(await self._in_transaction([statement]), "SELECT")

    async def _query_with_callbacks(self, statement: sql_pb2.Statement, level: Consistency) -> ResultSet:
        """Run a query outside a transaction on a snapshot of its own, whose stream carries the callbacks."""
        for left in reversed(range(MAX_REPLAYS)):
            snapshot = DeferredTransaction(self.servers, self.settings.database)
            try:
                calls = await self.functions.new_evaluator()
                return await snapshot.read(statement, self.session_state.state, level, calls)
            except SnapshotUnsupported:
                break
            except exceptions.TransactionLost:
                if not left:
                    raise exceptions.OperationalError(LOST_QUERY_MESSAGE) from None
            finally:
                snapshot.close()
                if (
                    level.level == sql_pb2.LINEARIZABLE
                    and self.isolation_level == "SERIALIZABLE"
                    and not self.autocommit
                ):
                    self._reads.update(snapshot.reads)
        reads, self._reads = self._reads, ReadSet()
        try:
            (result,) = await self._run_in_hidden_transaction([statement])
        finally:
            self._reads = reads
        return to_result_set(result, "SELECT")

    async def await_aborting_on_interrupt(self, operation: Awaitable[T]) -> T:
        """Await an operation, and abort the open transaction if the operation is interrupted.

        Any exception other than the driver's own counts as an interruption: a cancellation, or
        whatever a signal handler raises. The transaction must be aborted because it is unknown how
        much of the operation has run.
        """
        try:
            return await operation
        except exceptions.Error:
            raise
        except BaseException:
            if self._transaction is not None:
                self._transaction.abort()
            if self._deferred is not None:
                self._deferred.abort()
            raise

    def _reads_outside_transaction(self) -> bool:
        """Return whether a query would run outside of any transaction."""
        holds = not self.autocommit and self.isolation_level == "IMMEDIATE"
        return self._transaction is None and self._deferred is None and not holds and not self.closed

    async def execute_many(self, sql: str, runs: Iterable[ParameterValues]) -> ResultSet:
        """Run one statement for each parameter set in ``runs``, atomically and in few requests."""
        self.require_usable()
        verb = sqltext.analyze(sql).verb
        if verb in CONTROL_HANDLERS or verb in SAVEPOINT_VERBS or sqltext.analyze(sql).is_query:
            raise exceptions.ProgrammingError("executemany() can only execute statements that write")
        self.session_state.require_writable()
        chunks = list(_chunk_parameters(sql, runs))
        if not chunks:
            return ResultSet(rowcount=0)

        def run() -> Awaitable[sql_pb2.Result]:
            return self.await_aborting_on_interrupt(self._run(verb, chunks))

        rows = to_result_set(await (self.functions.run(sql, run) if self.functions.is_needed else run()), verb)
        rows.last_insert_rowid = None
        return rows

    async def execute_and_commit_batch(self, texts: Sequence[str]) -> None:
        """Run statements as one transaction in a single request, without calling the trace
        callback.
        """
        results = await self._commit_in_one_request([_statement(sql) for sql in texts])
        for sql, result in zip(texts, results, strict=True):
            self.session_state.record_result(sqltext.analyze(sql).verb, result)

    async def execute_batch(self, texts: Sequence[str], *, traces: bool) -> int:
        """Send statements to the open transaction in one request, and return how many of them the
        leader ran.

        The leader may run only the first few; the caller sends the rest again. If a
        statement fails, its error is raised, and the statements before it stay in effect. Result
        rows are discarded.
        """
        self.require_usable()
        if self._deferred is not None:
            await self._upgrade(self._deferred)
        assert self._transaction is not None, "a batch needs an open transaction"
        request = sql_pb2.TransactRequest(
            batch=sql_pb2.TransactRequest.Batch(statements=map(_statement, texts)), connection=self.session_state.state
        )
        request.uses_temporary = self.may_have_temporary_objects and any(map(self.uses_temporary, texts))
        failure: list[exceptions.Error] = []
        try:
            await self._request(request)
        except exceptions.Error as error:
            failure.append(error)
        results = self._transaction.results
        for sql in texts[: len(results) + len(failure)] if traces else ():
            self.trace(sql)
        for sql, result in zip(texts, results, strict=False):
            self.session_state.record_result(sqltext.analyze(sql).verb, result)
        if not failure:
            return len(results)
        if isinstance(failure[0], exceptions.IntegrityError):
            self.session_state.record_constraint_failure(sqltext.analyze(texts[len(results)]).verb)
        self._forget_ended()
        raise failure.pop()

    async def query_first_row(self, sql: str) -> tuple[Any, ...] | None:
        """Run an internal query and return its first row, or None if the server refuses it."""
        try:
            if not self.in_transaction:
                rows = await self._internal_query(_statement(sql), Consistency())
            else:
                rows = to_result_set(await self._in_transaction([_statement(sql)]), "SELECT")
        except exceptions.Error as error:
            if not (exceptions.is_permission_denied(error) or error.sqlite_errorcode == SQLITE_ERROR):
                raise
            return None
        return (await rows.fetch())[0]

    async def write_blob(self, chunks: Iterable[sql_pb2.TransactRequest.WriteBlob]) -> None:
        """Write chunks of data into a blob in the database.

        In autocommit mode, if no transaction is open, all chunks are committed together in a new
        one.
        """
        self.require_usable()
        self.session_state.require_writable()

        async def write() -> None:
            for chunk in chunks:
                await self._request(Request(write_blob=chunk))

        alone = not self.in_transaction and self.autocommit
        await self.await_aborting_on_interrupt(self._in_own_transaction(write) if alone else write())

    async def restore(self, path: str, progress: Callable[[int], Any]) -> None:
        """Replace the database with the file at ``path``, which must not change meanwhile."""
        self.require_usable()
        self.session_state.require_writable()
        self._keys.renew_client_id()  # an evicted client ID would waste the upload
        key, database = await self._new_key(), self.settings.database
        self._reads = ReadSet()
        with self._keys.remember_key_if_outcome_unknown(key):
            self._keys.observe_database_version(await upload_database(self.servers, database, path, key, progress))

    async def _in_own_transaction(self, operation: Callable[[], Awaitable[T]]) -> T:
        """Begin a transaction, run ``operation`` in it, and commit. Roll back if anything fails."""
        try:
            await self.begin()
            result = await self.await_aborting_on_interrupt(operation())
            await self.commit()
        except BaseException:
            await self.rollback()
            raise
        return result

    async def begin(self) -> None:
        """Begin a transaction on the leader, which takes the write lock."""
        if self.in_transaction:
            raise exceptions.generic_sqlite_error("cannot start a transaction within a transaction")
        await self.await_aborting_on_interrupt(self._begin())

    async def _begin(self, first: Request | None = None) -> None:
        """Begin a transaction on the leader.

        ``first`` is the transaction's first request. If given, it is sent together with the Begin
        message, to save a round trip.
        """
        self._savepoints = None
        begin = self._begin_message(self._reads)
        begin.implicit = first is not None and self.isolation_level not in LEVELS_THAT_ISOLATE_READS
        begin.pipelined = self.settings.pipelined
        transaction = await self._with_new_key(lambda key: self._start(begin, key, first))
        self._transaction_reads, self._reads = self._reads, ReadSet()
        # Set first, so that the caller must roll back if it is lost.
        self._transaction = transaction
        await self._validate_reads(transaction)

    def _begin_message(self, reads: ReadSet) -> Request.Begin:
        state = self.session_state.state
        return Request.Begin(
            database=self.settings.database, connection=state, reads=reads.to_messages(), packs_rows=True
        )

    async def _upgrade(self, deferred: DeferredTransaction, first: Request | None = None) -> None:
        """Move a transaction that has not written yet to the leader, and send ``first`` there.

        If the write lock is not granted or the transaction's reads are outdated, the error is raised
        and the transaction continues on its snapshot, as in SQLite.
        """
        deferred.require_current()
        begin, with_begin = self._begin_message(deferred.reads), first if deferred.is_empty else None
        begin.pipelined = self.settings.pipelined and deferred.is_empty
        for left in reversed(range(MAX_REPLAYS)):
            transaction = await self._with_new_key(lambda key: self._start(begin, key, with_begin))
            try:
                await deferred.transfer_to(transaction)
                break
            except BaseException as error:
                transaction.close()
                if not (isinstance(error, exceptions.TransactionLost) and transaction.is_lost):
                    raise
                if not left:
                    deferred.abort()
                    raise
        # A replay repeats the recorded reads. If they were too many, the leader checks their tables.
        self._transaction_reads = ReadSet() if deferred.is_replayable else deferred.reads
        self._transaction, self._deferred, self._savepoints = transaction, None, None
        deferred.close()
        if first is not None and with_begin is None:
            first.connection.CopyFrom(self.session_state.state)  # the reads may have had older pragmas
            await transaction.send(first)

    def _end_deferred(self, verb: str) -> None:
        """End the transaction that has not written yet, if there is one."""
        deferred, self._deferred = self._deferred, None
        if deferred is not None:
            deferred.close()
            self.trace(verb)

    async def _start(self, begin: Request.Begin, key: str, first: Request | None = None) -> ClientTransaction:
        begin.idempotency_key, begin.temporary_id = key, self.temporary_tables.hold_id
        started_s = time.monotonic()
        try:
            transaction = await ClientTransaction.start(self.servers, begin, first, self.temporary_tables.copy)
        except exceptions.OperationalError as error:
            if error.reason_code == sql_pb2.TIMED_OUT:  # the leader did not get the write lock in time
                raise exceptions.locked_error(time.monotonic() - started_s) from None
            raise
        if not begin.pipelined:  # a key must not contain a version that may be rolled back
            self._keys.observe_database_version(transaction.version)
        return transaction

    async def _fence_abandoned_write(self) -> None:
        """Ensure that an earlier write with an unknown outcome cannot take effect after the next
        write.

        A stalled server may still hold the earlier request. This method commits an empty
        transaction under that request's idempotency key, so the leader will refuse the request if
        it arrives later.
        """
        if not self._keys.abandoned_key:
            return
        try:
            await self._commit_fence()
        except exceptions.Error as error:
            # A refusal of the key means that the write has happened, or is too old to be accepted.
            if not (
                isinstance(error, exceptions.ProgrammingError)
                or error.reason_code in {sql_pb2.KEY_FORGOTTEN, sql_pb2.RESPONSE_EVICTED}
            ):
                raise earlier_write_in_flight_error(error) from error
        self._keys.abandoned_key = ""
        self._keys.renew_client_id()  # the age of the key may have been the cause

    async def _commit_fence(self) -> None:
        """Commit an empty transaction under the abandoned key, and retry it if a leader change aborts it."""
        for left in reversed(range(MAX_REPLAYS)):
            fence = await self._start(Request.Begin(database=self.settings.database), self._keys.abandoned_key)
            try:
                self.session_state.record_own_version_advance(fence.version, await fence.commit_as_fence())
                return
            except exceptions.TransactionLost:
                if not left:
                    raise

    async def _validate_reads(self, begun: ClientTransaction) -> None:
        """Raise TransactionLost if data that was read before the transaction has changed since."""
        if not (begun.are_reads_current or self._transaction_reads.all_reads_saw_version(begun.version)):
            begun.is_lost, begun.is_replayable = True, False
            await begun.rollback()  # last, because the caller may be cancelled here
            raise exceptions.read_conflict_error()

    async def commit(self) -> None:
        """Commit the open transaction, if there is one.

        Raises TransactionLost, OutcomeUnknown or an error of SQLite. If the call is interrupted,
        the transaction stays in place, and calling ``commit`` again reports its outcome. If the
        commit has failed, calling ``commit`` again raises the same error, so that it does not look
        like a success.
        """
        self._check_open()
        if self._deferred is not None and self._deferred.is_lost:
            self._commit_failure = exceptions.transaction_lost_error(ALREADY_ABORTED_REASON)
        self._end_deferred("COMMIT")
        if self._transaction is None and self._commit_failure is not None:
            raise copy(self._commit_failure)
        self._reads = ReadSet()
        if self._transaction is not None:
            self.trace("COMMIT")
            await self.await_aborting_on_interrupt(self._commit(self._transaction))

    async def _commit(self, transaction: ClientTransaction) -> None:
        try:
            if transaction.is_lost:
                raise exceptions.transaction_lost_error(ALREADY_ABORTED_REASON)
            for left in reversed(range(MAX_REPLAYS)):
                try:
                    version = await self.temporary_tables.commit(transaction)
                    break
                except exceptions.TransactionLost:
                    if not (left and transaction.is_replayable):
                        raise
                    transaction = await self._replay(transaction)
        except exceptions.IntegrityError:
            # SQLite leaves the transaction open when a deferred foreign key fails; servers end it.
            if transaction.is_replayable:
                with suppress(exceptions.TransactionLost):  # it stays lost, and the caller must roll back
                    await self._replay(transaction)
            raise
        except exceptions.Error as error:
            transaction.close()
            self._keys.renew_client_id()  # an older leader refuses a stale key only here
            self._transaction, self._commit_failure = None, copy(error)  # without its traceback
            raise
        self._transaction = None
        self.session_state.record_own_version_advance(transaction.version, version)

    async def _replay(self, lost: ClientTransaction) -> ClientTransaction:
        """Rerun an aborted transaction's requests in a new transaction, and return the new one.

        This recovers from a leader change, for example. Raises TransactionLost if the requests fail
        or return different results.
        """
        for _ in range(MAX_REPLAYS):
            replayed = await lost.replay(self._with_new_key)
            if replayed is not None:
                self._transaction = replayed
                await self._validate_reads(replayed)
                return replayed
        raise exceptions.transaction_lost_error(f"it was aborted again in each of {MAX_REPLAYS} replays")

    async def rollback(self) -> None:
        """Roll back the open transaction, if there is one.

        If an earlier ``commit`` call was interrupted, the transaction may nevertheless have been
        committed.
        """
        self._check_open()
        self._reads, self._commit_failure = ReadSet(), None
        self._end_deferred("ROLLBACK")
        transaction, self._transaction = self._transaction, None
        if transaction is not None:
            try:
                self.trace("ROLLBACK")
                await transaction.rollback()
            finally:
                transaction.close()

    async def interrupt(self) -> None:
        """Interrupt the running statement, in the client and on the server. Thread-safe."""
        self._check_open()
        self.servers.interrupt()
        if self._keys.latest_key:
            side_client = self.servers.clone()
            request = sql_pb2.InterruptRequest(database=self.settings.database, idempotency_key=self._keys.latest_key)
            try:
                await side_client.call_unary(INTERRUPT_RPC, request, Idempotency.IDEMPOTENT)
            finally:
                await side_client.close()

    async def close(self) -> None:
        """Close the session, which rolls back its transaction. Further calls do nothing."""
        if not self.closed:
            self.abandon()
            await self.servers.close()

    def abandon(self) -> None:
        """Mark the session as closed and drop its transaction, without waiting for a server."""
        self.closed = True
        self.temporary_tables.close()
        if self._transaction is not None:
            self._transaction.close()
        if self._deferred is not None:
            self._deferred.close()

    async def _run_savepoint(self, statement: sql_pb2.Statement) -> sql_pb2.Result:
        """Run SAVEPOINT, RELEASE or ROLLBACK TO, which may begin or end the transaction."""
        control = statements.parse_transaction_control_or_raise(statement.sql)
        if self._deferred is not None:
            self.trace(statement.sql)
            self._deferred.run_savepoint(control)
            return sql_pb2.Result()
        begins = self._transaction is None
        if begins and control.verb != "SAVEPOINT":
            raise exceptions.generic_sqlite_error(f"no such savepoint: {control.savepoint}")
        if control.verb == "RELEASE" and self._is_outermost(control.savepoint_key):
            await self.commit()  # if it fails, the transaction and its savepoint stay open
            return sql_pb2.Result()
        if begins:
            await self.begin()
            if self.commits_on_release or self.autocommit:
                self._savepoints = []
        try:
            result = await self._run(control.verb, [statement])
        except exceptions.Error:
            if begins:  # or later autocommit writes would join a transaction that is never ended
                await self.rollback()
            raise
        if self._savepoints is not None:
            control.update_savepoints(self._savepoints)
        return result

    async def _run(self, verb: str, chunks: Sequence[sql_pb2.Statement]) -> sql_pb2.Result:
        """Run one statement on the leader, and update the counters behind changes() and
        last_insert_rowid().

        ``chunks`` holds copies of the statement, each with as many parameter sets as fit into one
        request.
        """
        begins = not self.in_transaction and self._should_begin(verb, chunks[0].sql)
        if begins:
            self.trace(self.begin_sql)
        self.trace(chunks[0].sql, *chunks)
        try:
            if self.in_transaction or begins:
                result = await self._in_transaction(chunks)
            else:
                result = await self._run_autocommit(chunks)
        except exceptions.IntegrityError:
            self.session_state.record_constraint_failure(verb)
            raise
        self.session_state.record_result(verb, result)
        return result

    async def _run_autocommit(self, chunks: Sequence[sql_pb2.Statement]) -> sql_pb2.Result:
        """Run one statement as its own transaction, in a single request if its result fits."""
        if len(chunks) == 1:
            try:
                (result,) = await self._commit_in_one_request(chunks)
            except exceptions.DataError as error:
                if error.sqlite_errorcode != SQLITE_TOOBIG:
                    raise
            else:
                return result
        return await self._in_own_transaction(lambda: self._in_transaction(chunks))

    def _is_outermost(self, name: str) -> bool:
        """Return whether the open transaction was begun by the savepoint called ``name``.

        If several savepoints have this name, only the newest counts, as in SQLite.
        """
        names = (self._savepoints or []) if self._transaction is not None else []
        return names[:1] == [name] and name not in names[1:]

    def _should_begin(self, verb: str, sql: str) -> bool:
        """Return whether the driver must implicitly begin a transaction before this statement.

        INSERT, UPDATE and DELETE begin one unless autocommit is on, as in sqlite3. For other
        statements the result also depends on the isolation level.
        """
        if self.autocommit or verb in DML_VERBS:
            return not self.autocommit
        if self.isolation_level == "IMMEDIATE":
            return self.ddl_begins_transaction or sqltext.analyze(sql).is_query
        return self.isolation_level == "SERIALIZABLE"

    async def _in_transaction(self, chunks: Sequence[sql_pb2.Statement]) -> sql_pb2.Result:
        total = sql_pb2.Result()
        try:
            for chunk in chunks:
                state, uses_temporary = (
                    self.session_state.take_state_if_pragma_changed(),
                    self.uses_temporary(chunk.sql),
                )
                if self.functions.is_active or self.has_callbacks or (uses_temporary and self.functions.is_needed):
                    result = await self._request_with_callbacks(chunk, state, uses_temporary=uses_temporary)
                else:
                    result = await self._request(
                        Request(execute=chunk, connection=state, uses_temporary=uses_temporary)
                    )
                if len(chunks) == 1:
                    return result
                if not total.columns:
                    total.columns.extend(result.columns)
                total.rows.extend(result.rows)
                total.packed_rows.extend(result.packed_rows)
                total.rows_affected += result.rows_affected
                total.total_changes += result.total_changes
                total.last_insert_rowid = result.last_insert_rowid
                total.changes = last_change_count(result)
        except exceptions.Error as error:
            self.temporary_tables.are_lost |= error.reason_code == sql_pb2.TEMPORARY_LOST
            self._forget_ended()
            raise
        return total

    @property
    def has_callbacks(self) -> bool:
        """Whether the leader's connection may have this client's functions, which any statement can then reach."""
        if not self.functions.were_sent:
            return False
        return self.may_have_temporary_objects or (self._transaction is not None and self._transaction.has_callbacks)

    async def _request_with_callbacks(
        self, statement: sql_pb2.Statement, state: sql_pb2.Connection | None, *, uses_temporary: bool
    ) -> sql_pb2.Result:
        """Run a statement like ``_request``, and serve its calls of this connection's functions."""
        calls = await self.functions.new_evaluator()
        request = calls.request(statement, state)
        while True:
            request.uses_temporary = uses_temporary
            result = await self._request(request)
            assert self._transaction is not None, "a request leaves its transaction in place"
            if self._transaction.function_calls is None:
                return result
            request = Request(function_result=calls.evaluate(self._transaction.function_calls))
            self._check_open()  # the function may have closed the connection

    async def _request(self, request: Request) -> sql_pb2.Result:
        """Send a request in the open transaction and return its result.

        Begin a transaction first if none is open.

        If the transaction is lost meanwhile, for example in a leader change, it is replayed,
        including this request.
        """
        if self._deferred is not None:
            await self._upgrade(self._deferred, request)
        elif self._transaction is None:
            await self._begin(request)
        else:
            await self._transaction.send(request)
        for left in reversed(range(MAX_REPLAYS)):
            transaction = self._transaction
            assert transaction is not None, "a request needs an open transaction"
            try:
                return await transaction.result()
            except exceptions.TransactionLost:
                if not (left and transaction.is_replayable):
                    raise
                await self._replay(transaction)
        raise AssertionError("the last attempt returns or raises")

    def _forget_ended(self) -> None:
        """Forget a transaction that a statement has rolled back, as INSERT OR ROLLBACK can."""
        transaction = self._transaction
        if transaction is not None and not transaction.is_open and not transaction.is_lost:
            self._transaction = None

    async def _commit_in_one_request(self, parts: Sequence[sql_pb2.Statement]) -> Sequence[sql_pb2.Result]:
        """Run statements as one transaction: in one request, unless they need temporary objects or callbacks."""
        if self.functions.is_active or any(self.uses_temporary(part.sql) for part in parts):
            return await self._run_in_hidden_transaction(parts)

        async def write(key: str) -> Any:
            request = sql_pb2.ExecuteRequest(
                database=self.settings.database,
                statements=parts,
                idempotency_key=key,
                connection=self.session_state.state,
            )
            with self._keys.remember_key_if_outcome_unknown(key):
                reply = await self.servers.call_unary(
                    EXECUTE_RPC,
                    request,
                    Idempotency.KEYED,
                    lambda reply: reply.error if reply.HasField("error") else None,
                )
            if reply.HasField("error"):
                raise exceptions.from_statement_error(reply.error)
            return reply

        response = await self._with_new_key(write)
        self._keys.observe_database_version(response.version)
        if response.HasField("previous_version"):
            self.session_state.record_own_version_advance(response.previous_version, response.version)
        return response.results  # type: ignore[no-any-return]

    async def _run_in_hidden_transaction(self, parts: Sequence[sql_pb2.Statement]) -> list[sql_pb2.Result]:
        """Run statements in an interactive transaction of their own, which the trace callback does not see."""
        trace, self.trace = self.trace, _no_trace
        try:
            results = [await self.await_aborting_on_interrupt(self._in_transaction([part])) for part in parts]
            is_restored = self._transaction is not None and self._transaction.has_restored_temporary
            if is_restored or not all(sqltext.analyze(part.sql).is_query for part in parts):
                await self.commit()
            return results
        finally:
            try:
                await self.rollback()
            finally:
                self.trace = trace

    async def _query(self, statement: sql_pb2.Statement, level: Consistency) -> ResultSet:
        request = sql_pb2.QueryRequest(
            database=self.settings.database,
            statement=statement,
            consistency=level.level,
            max_staleness_ms=level.max_staleness_ms,
            connection=self.session_state.state_for_query(statement.sql),
            packs_rows=True,
        )
        if (reply := await self._try_unary_query(request)) is not None:
            self._record_response(reply, level)
            sql = statement.sql
            if len(sql) <= sqltext.MAX_CACHED_SQL_CHARS and not sqltext.analyze(sql).mentions_pragma:
                if len(self._query_cache) == MAX_CACHED_QUERIES:
                    del self._query_cache[next(iter(self._query_cache))]
                self._query_cache[sql] = CachedQuery(request)
            return ResultSet(reply.columns, decode_rows(reply))
        if_empty = "INTERNAL", "the server sent no response"
        stream, response = await self.servers.call_server_stream(QUERY_RPC, request, if_empty)
        self._record_response(response, level)
        return ResultSet(response.columns, decode_rows(response), stream=stream)

    async def _run_cached_query(
        self, cached: CachedQuery, sql: str, values: ParameterValues, level: Consistency
    ) -> ResultSet:
        """Run a query from its cached request message.

        If that fails, evict it from the cache and run it as a new query.
        """
        names = () if type(values) in SEQUENCE_TYPES else sqltext.analyze(sql).parameter_keys
        request = cached.encode_request(values, names, level, self.session_state.counters)
        self.trace(sql, values)
        data = await self.servers.try_fast_path_read(READ_RPC, request)
        if data is not None:
            reply = sql_pb2.QueryResponse.FromString(data)
            if not reply.unfinished:
                self._record_response(reply, level)
                return cached.decode_rows(data, reply)
        self._query_cache.pop(sql, None)
        return await self._query(sql_pb2.QueryRequest.FromString(request).statement, level)

    async def _try_unary_query(self, request: sql_pb2.QueryRequest) -> Any:
        """Try to run a query with a unary call, and return the response.

        Return None if the result needs a streaming call. The session remembers such queries and
        does not try them again.
        """
        sql_hash = hash(request.statement.sql)
        if sql_hash in self._streamed:
            return None
        try:
            reply = await self.servers.call_unary(READ_RPC, request, Idempotency.IDEMPOTENT)
        except exceptions.NotSupportedError:  # an older server
            reply = None
        if reply is not None and not reply.unfinished:
            return reply
        if len(self._streamed) == MAX_KNOWN_STREAMED_QUERIES:
            self._streamed.clear()
        self._streamed.add(sql_hash)
        return None

    def _record_response(self, response: sql_pb2.QueryResponse, level: Consistency) -> None:
        """Record the metadata of a query response, then raise the query's error if there is one.

        The metadata is the database's version and the tables that the query has read. Later
        idempotency keys include the version. The tables are needed to detect conflicts under
        SERIALIZABLE.
        """
        refused = response.HasField("error")
        if level.level == sql_pb2.LINEARIZABLE:
            if not refused:
                self._keys.observe_database_version(response.version)
            counts = not self.autocommit and self.isolation_level == "SERIALIZABLE"
            if counts:  # even "no such table" is a read
                self._reads.add(response)
        if refused:
            raise exceptions.from_statement_error(response.error)

    async def _internal_query(self, statement: sql_pb2.Statement, level: Consistency) -> ResultSet:
        """Run a query that the driver itself needs.

        Unlike the program's queries, it does not count as a read in the conflict check of
        SERIALIZABLE.
        """
        before, self._reads = self._reads, ReadSet()
        try:
            return await self._query(statement, level)
        finally:
            self._reads = before

    async def _probe_database(self, level: Consistency) -> None:
        """Send a trivial query to check that the database exists and that a server responds.

        If the consistency ``level`` is linearizable, also record the database's current version,
        which later idempotency keys include.
        """
        try:
            (await self._internal_query(PROBE_STATEMENT, level)).close()
        except exceptions.OperationalError as error:
            if not exceptions.is_permission_denied(error):
                raise
            # Older servers refuse every query of a write-only user, but accept an empty write.
            empty = sql_pb2.ExecuteRequest(database=self.settings.database)
            self._keys.observe_database_version(
                (await self.servers.call_unary(EXECUTE_RPC, empty, Idempotency.IDEMPOTENT)).version
            )

    async def _new_key(self) -> str:
        """Return the idempotency key for the next write.

        If an earlier write has an unknown outcome, first make sure that it can no longer take
        effect.
        """
        await self.temporary_tables.settle_abandoned_commit()
        await self._fence_abandoned_write()
        if self._keys.is_database_version_stale:
            await self._probe_database(Consistency())
        return self._keys.next_key()

    async def _with_new_key(self, write: Callable[[str], Awaitable[T]]) -> T:
        """Call ``write`` with a new idempotency key, and return its result.

        If the server refuses the key as too old, retry once with a key that has a new client ID. If
        the database is locked, retry until the busy timeout has passed. Neither refusal has had an
        effect, so a new key is safe.
        """
        busy_deadline_s = time.monotonic() + self.session_state.busy_timeout_ms / 1000
        interruptions, has_renewed = self.servers.interruptions, False
        while True:
            try:
                return await write(await self._new_key())
            except exceptions.OperationalError as error:
                if error.reason_code == sql_pb2.KEY_FORGOTTEN and not has_renewed:
                    self._keys.renew_client_id()
                    has_renewed = True
                elif not exceptions.is_locked(error) or time.monotonic() >= busy_deadline_s - BUSY_TOLERANCE_S:
                    raise
                elif self.servers.interruptions != interruptions:
                    raise exceptions.interrupted_error() from None

    def _check_open(self) -> None:
        if self.closed:
            raise exceptions.ProgrammingError(exceptions.CLOSED_MESSAGE)

    def require_usable(self) -> None:
        """Raise an error if the session cannot run statements now.

        That is the case if the session is closed, if its transaction was aborted and needs a
        rollback, or if an interrupted ``commit`` must be called again.
        """
        self._check_open()
        self._commit_failure = None
        transaction = self._transaction or self._deferred
        if transaction is not None and transaction.is_lost:
            raise exceptions.transaction_lost_error(ALREADY_ABORTED_REASON)
        if self._transaction is not None and self._transaction.commit_sent:
            raise exceptions.OutcomeUnknown(
                "commit() was interrupted, and the transaction may have been committed. Call "
                "commit() again to complete it, or rollback() to continue without learning the outcome"
            )


CONTROL_HANDLERS = {
    "BEGIN": DriverSession.begin,
    "COMMIT": DriverSession.commit,
    "END": DriverSession.commit,
    "ROLLBACK": DriverSession.rollback,
}


async def _query_committed(
    settings: Settings, servers: FailoverClient, sql: str, consistency: str
) -> list[tuple[Any, ...]]:
    """Return all rows of a query, without affecting the state of any session."""
    session = DriverSession(settings.with_changes(autocommit=True), servers)
    return await (await session.execute(sql, (), consistency)).fetch()


def _no_trace(_sql: str, *_parameters: object) -> None:
    """The default trace callback, which does nothing."""


def _statement(sql: str) -> sql_pb2.Statement:
    try:
        return sql_pb2.Statement(sql=sql)
    except UnicodeError:
        exceptions.require_encodable(sql)
        raise


def _chunk_parameters(sql: str, runs: Iterable[ParameterValues]) -> Iterator[sql_pb2.Statement]:
    """Yield copies of the statement, each with as many parameter sets as fit into a request."""
    chunk, size_bytes, names = _statement(sql), 0, sqltext.analyze(sql).parameter_keys
    for run in runs:
        parameters = chunk.parameters.add()
        encode_parameters_into(parameters, run, names)
        own_bytes = parameters.ByteSize() + PARAMETER_FRAMING_BYTES
        size_bytes += own_bytes
        if size_bytes > MAX_REQUEST_BYTES and len(chunk.parameters) > 1:
            following = sql_pb2.Statement(sql=sql, parameters=[parameters])
            del chunk.parameters[-1]
            yield chunk
            chunk, size_bytes = following, own_bytes
    if chunk.parameters:
        yield chunk

"""A session: one connection to a database, which behaves like a SQLite connection in autocommit mode.

Its methods are coroutines that blocking and asyncio code share. A protocol holds a session, and adds
its own rules, such as the implicit transactions of ``sqlite3``.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from copy import copy
from enum import Enum, auto
from sqlite3 import SQLITE_BUSY_SNAPSHOT, SQLITE_ERROR, SQLITE_FULL, SQLITE_TOOBIG
from typing import Any, Final, NamedTuple, TypeVar

from dqlite_py.lib.sqltext import CONTROL_VERBS, Analysis, Pragma, TransactionControl, analyze
from dqlite_py.pb import sql_pb2
from dqlite_py.sql.session import admin, exceptions
from dqlite_py.sql.session.deferred import DeferredTransaction, SnapshotUnsupported
from dqlite_py.sql.session.failover import FailoverClient
from dqlite_py.sql.session.functions import ConnectionFunctions
from dqlite_py.sql.session.heartbeats import HEARTBEATS, BlockingClientFactory
from dqlite_py.sql.session.idempotency_keys import IdempotencyKeyGenerator
from dqlite_py.sql.session.queries import QueryRunner
from dqlite_py.sql.session.read_set import ReadSet
from dqlite_py.sql.session.rows import ResultSet, to_result_set
from dqlite_py.sql.session.session_state import SessionState, warn_of_ignored_pragma
from dqlite_py.sql.session.settings import Consistency, Settings
from dqlite_py.sql.session.statements import ParameterValues, encode_statement, require_control
from dqlite_py.sql.session.states import TRANSITIONS, Event, State
from dqlite_py.sql.session.temporary_tables import TemporaryTables
from dqlite_py.sql.session.transaction import MAX_REPLAYS, ClientTransaction, Request
from dqlite_py.sql.session.unfinished_queries import outdated_query_error
from dqlite_py.sql.session.writes import Writer

T = TypeVar("T")
Transaction = ClientTransaction | DeferredTransaction

# Looking up a member of an enumeration is slow in Python 3.11.
_IDLE, _READING, _WRITING = State.IDLE, State.READING, State.WRITING
# The size of a whole request may cause these errors, whichever statement reports them.
WHOLE_REQUEST_CODES: Final = frozenset((SQLITE_FULL, SQLITE_TOOBIG))
_DEFER_KEYS: Final = sql_pb2.Statement(sql="PRAGMA defer_foreign_keys = ON")
_NO_OPERATION: Final = sql_pb2.Statement(sql="SELECT 1")
_ALREADY_ABORTED_REASON: Final = "an earlier error or interruption ended it"


class AutoBegin(Enum):
    """How a statement outside a transaction begins one, which then holds the write lock and stays open."""

    ALWAYS = auto()
    IF_IT_COMPILES = auto()  # as in sqlite3


class Policy(NamedTuple):
    """The choices that a protocol makes for its sessions."""

    caches_queries: bool = True  # the cache saves only the work of a network transport
    # If false, an outermost SAVEPOINT is like a plain BEGIN, whose first write can fail with a conflict.
    savepoint_takes_write_lock: bool = True
    # If true, a SAVEPOINT after a plain BEGIN takes the write lock if it can, so that later writes cannot conflict.
    inner_savepoint_requests_write_lock: bool = False
    # If true, a BEGIN after a plain BEGIN succeeds. It takes the write lock if it is IMMEDIATE or follows a read.
    inner_begin_takes_write_lock: bool = False
    # If true, PRAGMA foreign_keys takes effect inside a transaction too.
    sets_foreign_keys_in_transaction: bool = False
    # If true, each query after a plain BEGIN reads the newest state in which the earlier reads still hold.
    advances_snapshots: bool = False
    # If false, the leader stores no idempotency record, and a lost transaction is not replayed. The
    # transport must then raise exceptions of its own instead of CallFailed, so that no write is retried.
    uses_idempotency_keys: bool = True
    max_buffered_bytes: int | None = None  # of a result; the rest is streamed, or decoded as it is fetched
    # Creates the client for the heartbeats of a transaction. Without them, the leader limits its pauses.
    heartbeat_client: BlockingClientFactory | None = None
    # Runs a query outside a transaction without a server, or returns None.
    read_directly: Callable[[Session, Analysis, ParameterValues, Consistency], ResultSet | None] | None = None


DEFAULT_POLICY: Final = Policy()


class Session:
    """One connection: its database, its pragmas and counters, and its transaction. Runs one call at a time.

    Its methods raise the errors of ``exceptions``. Any other exception counts as an interruption, and
    aborts the transaction, unless it interrupts a query on a snapshot.
    """

    def __init__(
        self,
        settings: Settings,
        servers: FailoverClient,
        policy: Policy = DEFAULT_POLICY,
        keys: IdempotencyKeyGenerator | None = None,
        state: SessionState | None = None,
    ) -> None:
        """Create a session without contacting a server.

        ``keys`` may come from a closed one of the same user. ``state`` has the pragmas and counters, if the
        protocol also runs statements without the session.
        """
        self.settings, self.servers, self.policy = settings, servers, policy
        self.consistency = Consistency.parse(settings.consistency)
        self.keys = keys = keys or IdempotencyKeyGenerator()
        busy_timeout_s = settings.timeout_s if settings.busy_timeout_s is None else settings.busy_timeout_s
        self.session_state = state = state or SessionState(settings.foreign_keys, busy_timeout_s, has_time_zone=True)
        state.is_read_only = settings.mode == "ro"
        self.functions = ConnectionFunctions()
        self.temporary_tables = TemporaryTables(servers, settings.database)
        self.queries = QueryRunner(
            servers, settings.database, state, self.functions, keys, caches=policy.caches_queries
        )
        self._writer = Writer(servers, settings.database, state, self.temporary_tables, self.queries, keys)
        self._writer.uses_keys = policy.uses_idempotency_keys
        self.committed_version = 0  # of the database, after the latest commit on the leader
        self._lock_version = 0  # of the database, when the latest transaction began on the leader
        # Only ``_move`` assigns these two.
        self.state = _IDLE
        self._transaction: Transaction | None = None
        self._commit_failure: exceptions.Error | None = None  # for COMMIT_FAILED
        # The transaction has begun implicitly, and sqlite3 would have none outside of its savepoints.
        self._is_early = False
        # The open savepoints, if the leader does not know them yet, one has begun the transaction, or that is early.
        self._savepoints: list[str] = []
        self._began_with_savepoint = False

    # --- the state --------------------------------------------------------------------------------
    def _move(self, event: Event, transaction: Transaction | None) -> None:
        if transaction is None and self._transaction is not None:
            self.session_state.defers_keys = False
        # One assignment, so that a signal handler cannot interrupt it halfway.
        self.state, self._transaction = TRANSITIONS[self.state][event], transaction

    def _hold_lock(self, transaction: ClientTransaction) -> None:
        self._move(Event.LOCK, transaction)
        self._lock_version = transaction.version
        if self.policy.heartbeat_client is not None:
            HEARTBEATS.keep_alive(transaction, self.policy.heartbeat_client)

    @property
    def closed(self) -> bool:
        """Whether the session has been closed."""
        return self.state is State.CLOSED

    @property
    def in_transaction(self) -> bool:
        """Whether a transaction is open, or is lost and awaits its rollback."""
        return self._transaction is not None

    @property
    def _in_sqlite_transaction(self) -> bool:
        """Whether the same statements would have left a transaction open on a file."""
        return self._transaction is not None and (not self._is_early or bool(self._savepoints))

    @property
    def has_usable_transaction(self) -> bool:
        """Whether a transaction is open, and accepts statements."""
        return self.state is _WRITING or self.state is _READING

    @property
    def has_read_snapshot(self) -> bool:
        """Whether the open transaction has run a query, and has not taken the write lock."""
        return isinstance(self._transaction, DeferredTransaction) and self._transaction.has_read

    @property
    def unsent_savepoints(self) -> Sequence[str]:
        """The names of the savepoints that only this session stores, because its transaction has not written yet."""
        return self._savepoints if self.state is _READING else ()

    @property
    def may_have_temporary_objects(self) -> bool:
        """Whether the connection or its open transaction may have temporary objects."""
        transaction = self._transaction
        is_changed = isinstance(transaction, ClientTransaction) and transaction.temporary_objects is not None
        return is_changed or bool(self.temporary_tables.hold_id)

    @property
    def needs_callbacks(self) -> bool:
        """Whether statements on the leader need callbacks. Functions that were removed may still be installed there."""
        if self.functions.callbacks is not None or not self.functions.were_sent:
            return self.functions.callbacks is not None
        transaction = self._transaction
        is_installed = isinstance(transaction, ClientTransaction) and transaction.has_callbacks
        return is_installed or self.may_have_temporary_objects

    def unfinished_reads(self) -> ReadSet | None:
        """Return what the unfinished queries have read, except on the open transaction's snapshot, or None."""
        if not (unfinished := self.queries.unfinished):
            return None
        own = self._transaction.reads if isinstance(self._transaction, DeferredTransaction) else None
        return unfinished.reads(self.committed_version, own) or None

    def require_open(self) -> None:
        """Raise ProgrammingError if the session is closed."""
        if self.state is State.CLOSED:
            raise exceptions.ProgrammingError(exceptions.CLOSED_MESSAGE)

    def require_usable(self) -> None:
        """Raise an error unless the session can run a statement. A failed commit is forgotten."""
        self.require_open()
        self.session_state.follow_time_zone()
        if self.state is State.COMMIT_FAILED:
            self._move(Event.END, None)
        elif self.state is State.LOST:
            raise exceptions.transaction_lost_error(_ALREADY_ABORTED_REASON)
        elif self.state is State.COMMIT_SENT:
            raise exceptions.OutcomeUnknown(
                "commit() was interrupted, and the transaction may have been committed. Call "
                "commit() again to complete it, or rollback() to continue without learning the outcome"
            )

    async def guarded(self, operation: Awaitable[T]) -> T:
        """Await an operation, and update the state if it fails.

        After an interruption, such as a cancellation or the exception of a signal handler, it is
        unknown how much of the operation has run. The transaction is then aborted.
        """
        try:
            try:
                return await operation
            except exceptions.Error:
                self._follow_transaction()
                raise
        except exceptions.Error:
            raise
        except BaseException:
            self.abort()
            raise

    def _follow_transaction(self) -> None:
        """Update the state if the transaction is lost, or if a statement has ended it, as OR ROLLBACK does."""
        transaction = self._transaction
        if transaction is not None and transaction.is_lost:
            self._move(Event.LOSE, transaction)
        elif self.state is _WRITING and isinstance(transaction, ClientTransaction) and not transaction.is_open:
            self._move(Event.END, None)

    def abort(self) -> None:
        """Give up the transaction without waiting for a server. Unless its commit was sent, it is then lost."""
        if self._transaction is not None:
            self._transaction.abort()
            self._follow_transaction()

    def lose_transaction(self) -> None:
        """Like ``abort``, but if the transaction has not begun yet, the program must roll back all the same."""
        if self.state is _IDLE:
            self._move(Event.BEGIN, DeferredTransaction(self.servers, self.settings.database))
        self.abort()

    # --- statements -------------------------------------------------------------------------------
    async def connect(self) -> None:
        """Check that the database responds. Create it if it is missing and the settings say so."""
        try:
            await self._writer.probe_database(self.consistency)
        except exceptions.OperationalError as error:
            if not (self.settings.create and exceptions.is_no_such_database(error)):
                raise
            await admin.create_database(self.servers, self.settings.database, if_absent=True)
            await self._writer.probe_database(self.consistency)

    async def execute(
        self, sql: str, values: ParameterValues = (), consistency: str | None = None, begin: AutoBegin | None = None
    ) -> ResultSet:
        """Run one statement with one set of parameters, and return its result. See ``run``."""
        self.session_state.follow_time_zone()
        analysis = analyze(sql)
        if analysis.is_query and self.state is _IDLE and begin is None and not self.session_state.defers_keys:
            if self.temporary_tables.hold_id:
                await self.temporary_tables.keep_alive()
            if not (self.temporary_tables.hold_id and self._uses_temporary(analysis)):
                level = self.consistency if consistency is None else Consistency.parse(consistency)
                read_directly = self.policy.read_directly
                if read_directly is not None and (rows := read_directly(self, analysis, values, level)) is not None:
                    return rows
                if (cached := self.queries.cache.get(sql)) is not None:
                    outcome = await self.queries.run_cached(cached, values, level)
                    return (
                        outcome if isinstance(outcome, ResultSet) else await self.run(analysis, [outcome], consistency)
                    )
        return await self.run(analysis, [encode_statement(analysis, values)], consistency, begin)

    async def run(
        self,
        analysis: Analysis,
        chunks: Sequence[sql_pb2.Statement],
        consistency: str | None = None,
        begin: AutoBegin | None = None,
    ) -> ResultSet:
        """Run one statement atomically, and return its result. The caller must close or exhaust that.

        ``chunks`` holds copies of the statement, each with as many parameter sets as fit into a
        request; a query has one. ``consistency`` overrides the setting for a query. With ``begin``, a
        statement outside a transaction begins one, and a plain BEGIN takes the write lock.
        """
        self.session_state.follow_time_zone()
        if analysis.verb in CONTROL_VERBS:
            await self.guarded(self._run_control(require_control(analysis), chunks[0], begin))
            return ResultSet()
        if self.state is not _IDLE and self.state is not _WRITING:
            self.require_usable()
        if self.temporary_tables.hold_id:
            await self.guarded(self.temporary_tables.keep_alive())
        if (pragma := analysis.pragma) is not None and (rows := self._run_local_pragma(pragma)) is not None:
            if pragma.announces_writes and (self.state is _READING or begin) and self.session_state.is_writable:
                await self._try_on_leader(self._defer_keys_on_leader())
            return rows
        if not analysis.is_query:
            if pragma is None or not pragma.is_deferral:
                self.session_state.require_writable(analysis.verb)
        elif self.state is _READING or (self.state is _IDLE and begin is None):
            level = self.consistency if consistency is None else Consistency.parse(consistency)
            if (rows := await self._query(analysis, chunks[0], level)) is not None:
                # Programs leave the row of a pragma unread when they only change a setting.
                return rows if pragma is None else self.queries.forget(rows)
            begin = AutoBegin.ALWAYS if self.queries.tracks_reads else None  # the leader reports no read set
        if self.state is _IDLE and begin is None:
            result = await self._commit_alone(analysis, chunks)
        else:
            result = await self.guarded(self._in_transaction(analysis, chunks, begin))
        rows = to_result_set(result, analysis.verb, is_lazy=self.policy.max_buffered_bytes is not None)
        return self.queries.remember(rows, ReadSet(self._lock_version)) if analysis.is_query else rows

    def _run_local_pragma(self, pragma: Pragma) -> ResultSet | None:
        """Run a pragma, or return None if it needs a server. Warn if it has no effect."""
        if self.session_state.stores(pragma):
            in_transaction = self._in_sqlite_transaction and not self.policy.sets_foreign_keys_in_transaction
            return self.session_state.run_pragma(pragma, in_transaction=in_transaction)
        if pragma.is_deferral and self.state is not _WRITING:
            return self.session_state.run_deferral(pragma)
        if pragma.is_ignored:
            warn_of_ignored_pragma(pragma.name)
        return None

    async def _query(self, analysis: Analysis, statement: sql_pb2.Statement, level: Consistency) -> ResultSet | None:
        """Run a query without the write lock. Return None if only a transaction on the leader can run it."""
        if self.temporary_tables.hold_id and self._uses_temporary(analysis):
            return None
        if not isinstance(snapshot := self._transaction, DeferredTransaction):
            return await self.queries.run(analysis, statement, level)
        calls = None if self.functions.callbacks is None else self.functions.new_evaluator()
        try:
            rows = await snapshot.read(statement, self.session_state.state, level, calls)
            return self.queries.remember(rows, snapshot.reads)
        except SnapshotUnsupported:
            return None
        except exceptions.Error:
            self._follow_transaction()
            raise
        except BaseException:
            snapshot.close()  # the stream may be inside a message, so the next query needs a new one
            self._follow_transaction()
            raise

    async def query_first_row(self, sql: str) -> tuple[Any, ...] | None:
        """Run an internal query and return its first row, or None if the server refuses it."""
        analysis = analyze(sql)
        try:
            if self.state is _IDLE:
                rows = await self.queries.run_internal(sql, Consistency())
            else:
                result = await self.guarded(self._in_transaction(analysis, [encode_statement(analysis)]))
                rows = to_result_set(result, analysis.verb)
        except exceptions.Error as error:
            if not (exceptions.is_permission_denied(error) or error.sqlite_errorcode == SQLITE_ERROR):
                raise
            return None
        return (await rows.fetch())[0]

    async def execute_batch(self, statements: Sequence[sql_pb2.Statement], results: list[sql_pb2.Result]) -> None:
        """Send statements to the open transaction in one request, and append their results to ``results``.

        The leader may run only the first few; the caller sends the rest again. If a statement fails, its
        error is raised, and the statements before it stay in effect. The leader gets each statement as it
        is, so none may be one that the session executes itself. With functions, each must be one that changes rows.
        """
        self.require_usable()
        assert self.in_transaction, "a batch needs an open transaction"
        analyses = [analyze(statement.sql) for statement in statements]
        await self.guarded(self._run_batch(statements, analyses, results))

    async def _run_batch(
        self, statements: Sequence[sql_pb2.Statement], analyses: Sequence[Analysis], results: list[sql_pb2.Result]
    ) -> None:
        def record() -> int:
            done = self._transaction.results if isinstance(self._transaction, ClientTransaction) else ()
            self.session_state.record_results(analyses, done)
            results.extend(done)
            return len(done)

        state = self.session_state.state
        uses_temporary = self.may_have_temporary_objects and any(map(self._uses_temporary, analyses))
        try:
            if self.needs_callbacks:
                await self._request_with_callbacks(statements, state, uses_temporary)
            else:
                batch = Request.Batch(statements=statements)
                await self._request(Request(batch=batch, connection=state, uses_temporary=uses_temporary))
        except exceptions.Error as error:
            self.session_state.record_failure(analyses[record()].verb, error)
            raise
        record()

    async def commit_statements(self, statements: Sequence[sql_pb2.Statement]) -> Sequence[sql_pb2.Result]:
        """Run statements as one transaction, in one request if possible. No transaction may be open.

        After any error but OutcomeUnknown, nothing has changed, not even a counter.
        """
        self.require_usable()
        analyses = [analyze(statement.sql) for statement in statements]
        try:
            if self._fit_one_request(analyses):
                return (await self._commit_in_one_request(analyses, statements)).results
        except exceptions.TransactionLost as error:
            if error.sqlite_errorcode != SQLITE_BUSY_SNAPSHOT:
                raise

        async def run_each() -> list[sql_pb2.Result]:
            return [await self._in_transaction(one, [sql]) for one, sql in zip(analyses, statements, strict=True)]

        before = self.session_state.snapshot()
        try:
            return await self._in_own_transaction(run_each())
        except exceptions.Error:
            self.session_state.restore_snapshot(before)
            raise

    async def commit_batch(
        self, statements: Sequence[sql_pb2.Statement], *, each: bool = False, is_atomic: bool = False
    ) -> list[sql_pb2.Result | exceptions.Error]:
        """Commit statements in one request, and return the outcome of each that has run.

        The session must have no transaction, functions or temporary objects. With ``each``, the leader
        continues after most errors. If an error undoes the request, it is raised with its ``position``. But
        unless the batch ``is_atomic``, a first statement that fails has the effects of autocommit mode, and
        its error is the only outcome.
        """
        self.require_usable()
        analyses = [analyze(statement.sql) for statement in statements]
        try:
            if is_atomic or not self.session_state.defers_keys:
                response = await self._commit_in_one_request(analyses, statements, each=each)
                failures = _failures(response)
                return [failures.get(position, result) for position, result in enumerate(response.results)]
        except exceptions.Error as error:
            is_first = len(statements) == 1 or not (error.position or error.sqlite_errorcode in WHOLE_REQUEST_CODES)
            if is_atomic or not is_first or exceptions.is_locked(error):
                raise
            if not _may_keep_changes(error):
                self.session_state.record_failure(analyses[0].verb, error)
                return [error]
        try:
            return [await self._commit_interactively(analyses[0], statements[:1])]
        except exceptions.Error as error:
            if isinstance(error, exceptions.TransactionLost | exceptions.OutcomeUnknown) or exceptions.is_locked(error):
                raise
            return [error]

    async def write_blob(self, chunks: Iterable[Request.WriteBlob], *, begins: bool) -> None:
        """Write chunks of data into a blob. Outside a transaction they are committed together, unless it ``begins``."""
        self.require_usable()
        self.session_state.require_writable()

        async def write() -> None:
            for chunk in chunks:
                await self._request(Request(write_blob=chunk))

        if self.in_transaction:
            await self.guarded(write())
        else:
            await (self._beginning(write()) if begins else self._in_own_transaction(write()))

    async def restore(self, path: str, progress: Callable[[int], Any]) -> None:
        """Replace the database with the file at ``path``, which must not change meanwhile."""
        self.require_usable()
        self.session_state.require_writable()
        self.queries.reads = ReadSet()
        await self._writer.restore(path, progress)

    async def interrupt(self) -> None:
        """Interrupt the running statement, in the client and on the server. Thread-safe."""
        self.require_open()
        if isinstance(transaction := self._transaction, DeferredTransaction):
            await transaction.interrupt()
        else:
            self.servers.interrupt()
        await self._writer.interrupt()

    async def close(self) -> None:
        """Close the session, which rolls back its transaction. Further calls do nothing."""
        if not self.closed:
            self.abandon()
            await self.servers.close()

    def abandon(self) -> None:
        """Mark the session as closed and drop its transaction, without waiting for a server."""
        self._move(Event.CLOSE, self._transaction)
        self.temporary_tables.close()
        if self._transaction is not None:
            self._transaction.close()

    # --- statements that commit by themselves -----------------------------------------------------
    def _uses_temporary(self, analysis: Analysis) -> bool:
        """Return whether a statement may create or use a temporary object, and so needs a transaction on the leader."""
        transaction = self._transaction if isinstance(self._transaction, ClientTransaction) else None
        return self.temporary_tables.may_be_used_by(analysis, transaction)

    def _fit_one_request(self, analyses: Sequence[Analysis]) -> bool:
        needs_stream = self.functions.apply_to_all_statements or self.session_state.defers_keys
        needs_stream = needs_stream and not _sets_change_log(analyses)
        queries = self.queries  # only a transaction checks reads
        checks_reads = (queries.tracks_reads and queries.reads) or (queries.unfinished and self.unfinished_reads())
        return not (needs_stream or checks_reads or any(map(self._uses_temporary, analyses)))

    async def _commit_in_one_request(
        self, analyses: Sequence[Analysis], statements: Sequence[sql_pb2.Statement], *, each: bool = False
    ) -> sql_pb2.ExecuteResponse:
        callbacks = self.functions.callbacks
        if callbacks is not None and _sets_change_log(analyses):
            callbacks = None
        response = await self._writer.commit_statements(statements, callbacks, each=each)
        self.committed_version, failures = response.version, _failures(response) if each else {}
        start = 0
        for position, failure in failures.items():
            self.session_state.record_results(analyses[start:position], response.results[start:position])
            self.session_state.record_failure(analyses[position].verb, failure)
            start = position + 1
        self.session_state.record_results(analyses[start:], response.results[start:])
        return response

    async def _commit_alone(self, analysis: Analysis, chunks: Sequence[sql_pb2.Statement]) -> sql_pb2.Result:
        """Run one statement as its own transaction, in a single request if that can run it."""
        try:
            if len(chunks) == 1 and not analysis.is_query and self._fit_one_request([analysis]):
                return (await self._commit_in_one_request([analysis], chunks)).results[0]
        except exceptions.Error as error:
            needs_transaction = error.sqlite_errorcode in {SQLITE_TOOBIG, SQLITE_BUSY_SNAPSHOT}
            if not (needs_transaction or (_may_keep_changes(error) and len(chunks[0].parameters) <= 1)):
                self.session_state.record_failure(analysis.verb, error)
                raise
        return await self._commit_interactively(analysis, chunks)

    async def _commit_interactively(self, analysis: Analysis, chunks: Sequence[sql_pb2.Statement]) -> sql_pb2.Result:
        """Run one statement in an interactive transaction of its own."""
        runs_once = len(chunks) == 1 and len(chunks[0].parameters) <= 1
        result = sql_pb2.Result()

        async def run() -> None:
            nonlocal result
            result = await self._in_transaction(analysis, chunks)

        unfinished, version = self.queries.unfinished, self.committed_version
        try:
            if analysis.is_query:  # it cannot overwrite anything
                self.queries.unfinished = None
            await self._in_own_transaction(run(), writes=not analysis.is_query, is_one_run=runs_once)
        except exceptions.IntegrityError:
            self.session_state.record_failed_commit(result)
            raise
        finally:
            if analysis.is_query:
                self.queries.unfinished, self.committed_version = unfinished, version
        return result

    async def _in_own_transaction(self, operation: Awaitable[T], *, writes: bool = True, is_one_run: bool = False) -> T:
        """Await an operation that begins a transaction, and commit that. Roll back if anything fails.

        As in SQLite, the changes that one run of a statement keeps under OR FAIL are committed.
        """
        try:
            try:
                result = await self.guarded(operation)
            except exceptions.IntegrityError as error:
                if is_one_run and _may_keep_changes(error) and self.state is _WRITING:
                    await self.commit()
                raise
            # Only a commit makes the leader retain the temporary objects that it has restored.
            if writes or (
                isinstance(self._transaction, ClientTransaction) and self._transaction.has_restored_temporary
            ):
                await self.commit()
        finally:
            await self.rollback()
        return result

    # --- transaction control ----------------------------------------------------------------------
    async def _run_control(
        self, control: TransactionControl, statement: sql_pb2.Statement, begin: AutoBegin | None
    ) -> None:
        if control.verb in {"COMMIT", "ROLLBACK"}:
            if self.state is _IDLE:
                raise exceptions.generic_sqlite_error(f"cannot {control.verb.lower()} - no transaction is active")
            await (self.commit() if control.verb == "COMMIT" else self.rollback())
            return
        self.require_usable()
        if control.verb == "BEGIN" and self.state is _READING and self.policy.inner_begin_takes_write_lock:
            if control.takes_write_lock or self.has_read_snapshot:
                await self._run_chunk(_NO_OPERATION, False, None)
        elif control.verb == "BEGIN":
            await self.begin(takes_write_lock=control.takes_write_lock or begin is not None)
        elif self.state is _IDLE:
            if control.verb != "SAVEPOINT":
                raise exceptions.generic_sqlite_error(f"no such savepoint: {control.savepoint}")
            await self._beginning(self._begin_with_savepoint(control, statement, is_nested=begin is not None))
        elif control.verb == "RELEASE" and self._is_outermost(control.savepoint_key):
            await self.commit()  # if a deferred foreign key fails, the transaction and its savepoint stay open
        else:
            await self._run_savepoint(control, statement)

    async def begin(self, *, takes_write_lock: bool, uses_snapshot: bool = True) -> None:
        """Begin a transaction: on the leader, or else without contacting a server.

        Unless it ``uses_snapshot``, even a query moves it to the leader, so it never has a conflict.
        """
        self.require_usable()
        if self._in_sqlite_transaction:
            raise exceptions.generic_sqlite_error("cannot start a transaction within a transaction")
        self._is_early = False
        if self.state is _WRITING:  # the early transaction becomes the program's own
            return
        # Only the leader can check the reads that were tracked before the BEGIN.
        if takes_write_lock or self.queries.reads:
            await self.guarded(self._lock(None))
            return
        self._savepoints, self._began_with_savepoint = [], False
        snapshot = DeferredTransaction(self.servers, self.settings.database, self.policy.max_buffered_bytes)
        snapshot.serves_reads, snapshot.advances = uses_snapshot, self.policy.advances_snapshots
        self._move(Event.BEGIN, snapshot)

    async def _beginning(self, operation: Awaitable[None]) -> None:
        """Await an operation that begins a transaction, and leave none behind if it fails."""
        try:
            await self.guarded(operation)
        except exceptions.Error:
            if self.has_usable_transaction:  # or later writes would join a transaction that is never ended
                await self.rollback()
            raise

    async def _begin_with_savepoint(
        self, control: TransactionControl, statement: sql_pb2.Statement, *, is_nested: bool
    ) -> None:
        """Run a SAVEPOINT outside a transaction. Unless it ``is_nested`` in an implicit one, its release commits."""
        await self.begin(takes_write_lock=is_nested or self.policy.savepoint_takes_write_lock)
        self._began_with_savepoint, self._is_early = not is_nested, is_nested
        await self._run_savepoint(control, statement)

    async def _run_savepoint(self, control: TransactionControl, statement: sql_pb2.Statement) -> None:
        """Run SAVEPOINT, RELEASE or ROLLBACK TO. Before the first write, there is nothing to undo on a server."""
        if self.state is not _READING:
            await self._in_transaction(analyze(statement.sql), [statement])
        elif control.verb != "SAVEPOINT" and control.savepoint_key not in self._savepoints:
            raise exceptions.generic_sqlite_error(f"no such savepoint: {control.savepoint}")
        elif control.verb == "SAVEPOINT" and self.policy.inner_savepoint_requests_write_lock:
            await self._try_on_leader(self._in_transaction(analyze(statement.sql), [statement]))
        if self.state is _READING or self._began_with_savepoint or self._is_early:
            control.update_savepoints(self._savepoints)

    async def _try_on_leader(self, operation: Awaitable[object]) -> None:
        """Await an operation that takes the write lock. If the leader refuses the lock, continue without it."""
        before = self.state
        try:
            await self.guarded(operation)
        except exceptions.OperationalError as error:
            is_conflict = exceptions.is_locked(error) or error.sqlite_errorcode == SQLITE_BUSY_SNAPSHOT
            if self.state is not before or not (is_conflict or exceptions.is_permission_denied(error)):
                raise

    def _is_outermost(self, name: str) -> bool:
        """Return whether the savepoint ``name`` has begun the transaction. As in SQLite, the newest one counts."""
        names = self._savepoints
        return self._began_with_savepoint and names[:1] == [name] and name not in names[1:]

    async def commit(self) -> None:
        """Commit the open transaction, if there is one.

        Raises TransactionLost, OutcomeUnknown or an error of SQLite. If the call is interrupted,
        the transaction stays in place, and calling ``commit`` again reports its outcome. If the
        commit has failed, calling ``commit`` again raises the same error, so that it does not look
        like a success.
        """
        self.require_open()
        self.queries.reads = ReadSet()
        transaction = self._transaction
        if self.state is State.LOST:
            self._fail_commit(exceptions.transaction_lost_error(_ALREADY_ABORTED_REASON))
        if self.state is State.COMMIT_FAILED:
            assert self._commit_failure is not None
            raise copy(self._commit_failure)
        if isinstance(transaction, ClientTransaction):
            await self.guarded(self._commit(transaction))
        elif transaction is not None:
            self._move(Event.END, None)
            transaction.close()

    async def _commit(self, transaction: ClientTransaction) -> None:
        try:
            for left in reversed(range(MAX_REPLAYS)):
                self._move(Event.SEND_COMMIT, transaction)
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
            self._follow_transaction()  # a replay may have been lost
            self._fail_commit(error)
            raise
        self._move(Event.END, None)
        self.committed_version = version
        self.session_state.record_own_version_advance(transaction.version, version)

    def _fail_commit(self, error: exceptions.Error) -> None:
        assert self._transaction is not None, "a commit needs a transaction"
        self._transaction.close()
        self._commit_failure = copy(error)  # without its traceback
        self._move(Event.FAIL_COMMIT, None)

    async def rollback(self) -> None:
        """Roll back the open transaction, if there is one.

        If an earlier ``commit`` call was interrupted, the transaction may nevertheless have been
        committed.
        """
        self.require_open()
        transaction, self.queries.reads = self._transaction, ReadSet()
        try:
            self._move(Event.END, None)
            if isinstance(transaction, ClientTransaction):
                await transaction.rollback()
        finally:
            if transaction is not None:
                transaction.abort()
                self._follow_transaction()

    # --- the transaction on the leader ------------------------------------------------------------
    async def _in_transaction(
        self, analysis: Analysis, chunks: Sequence[sql_pb2.Statement], begin: AutoBegin | None = None
    ) -> sql_pb2.Result:
        """Run a statement in the transaction on the leader, which is begun if necessary, and update the counters."""
        total = sql_pb2.Result()
        stays_early = not analysis.is_plain_write or (self.state is _WRITING and bool(self._savepoints))
        for chunk in chunks:
            try:
                result = await self._run_chunk(chunk, self._uses_temporary(analysis), begin)
            except exceptions.Error as error:
                self.temporary_tables.are_lost |= error.reason_code == sql_pb2.TEMPORARY_LOST
                self.session_state.record_failure(analysis.verb, error)
                has_compiled = error.sqlite_errorcode != SQLITE_ERROR or error.counters is not None
                self._is_early &= stays_early or not has_compiled
                raise
            self._is_early &= stays_early
            self.session_state.record_results((analysis,), (result,))
            if len(chunks) == 1:
                return result
            if not total.columns:
                total.columns.extend(result.columns)
            total.rows.extend(result.rows)
            total.packed_rows.extend(result.packed_rows)
            total.rows_affected += result.rows_affected
        return total

    async def _run_chunk(
        self, statement: sql_pb2.Statement, uses_temporary: bool, begin: AutoBegin | None
    ) -> sql_pb2.Result:
        """Run one request's worth of a statement."""
        state = self.session_state.take_state_if_changed()
        if not self.needs_callbacks:
            return await self._request(
                Request(execute=statement, connection=state, uses_temporary=uses_temporary), begin
            )
        return await self._request_with_callbacks([statement], state, uses_temporary, begin)

    async def _request_with_callbacks(
        self,
        statements: Sequence[sql_pb2.Statement],
        state: sql_pb2.Connection | None,
        uses_temporary: bool,
        begin: AutoBegin | None = None,
    ) -> sql_pb2.Result:
        """Send a statement or a batch like ``_request``, and serve its calls of this connection's functions."""
        calls = self.functions.new_evaluator()
        request = calls.request(statements[0], state)
        request.execute_with_callbacks.more.extend(statements[1:])
        while True:
            request.uses_temporary = uses_temporary
            result = await self._request(request, begin)
            assert isinstance(self._transaction, ClientTransaction), "a request leaves its transaction in place"
            if self._transaction.function_calls is None:
                return result
            request = Request(function_result=calls.evaluate(self._transaction.function_calls))
            self.require_open()  # the function may have closed the connection

    async def _request(self, request: Request, begin: AutoBegin | None = None) -> sql_pb2.Result:
        """Send a request in the transaction on the leader, which is begun if necessary, and return its result.

        If the transaction is lost meanwhile, for example in a leader change, it is replayed, including
        this request.
        """
        if self.session_state.defers_keys:
            await self._defer_keys_on_leader()
        if isinstance(transaction := self._transaction, ClientTransaction):
            await transaction.send(request)
        elif transaction is None:
            transaction = await self._lock(request, is_tentative=begin is AutoBegin.IF_IT_COMPILES)
        else:
            transaction = await self._upgrade(transaction, request)
        for left in reversed(range(MAX_REPLAYS)):
            try:
                result = await transaction.result()
                break
            except exceptions.TransactionLost:
                if not (left and transaction.is_replayable):
                    raise
                transaction = await self._replay(transaction)
        return result

    async def _defer_keys_on_leader(self) -> None:
        """Pass ``defer_foreign_keys`` on to the transaction on the leader, which is begun if necessary."""
        try:
            self.session_state.defers_keys = False
            await self._run_chunk(_DEFER_KEYS, False, None)
        except BaseException:
            self.session_state.defers_keys = True
            raise

    def _begin_message(self, reads: ReadSet, unfinished: ReadSet | None) -> Request.Begin:
        messages = reads.to_messages() + (unfinished.to_messages() if unfinished else [])
        state = self.session_state.state
        return Request.Begin(database=self.settings.database, connection=state, reads=messages, packs_rows=True)

    async def _require_current(self, transaction: ClientTransaction, unfinished: ReadSet) -> None:
        """Give up a transaction that has just begun, if an unfinished query is outdated. The state does not change."""
        if not transaction.is_current(unfinished):
            await transaction.rollback()
            raise outdated_query_error()
        transaction.required_reads.update(unfinished)

    async def _lock(self, first: Request | None, *, is_tentative: bool = False) -> ClientTransaction:
        """Begin a transaction on the leader, and send ``first`` with it."""
        self._savepoints, self._began_with_savepoint, self._is_early = [], False, first is not None
        unfinished = self.unfinished_reads()
        begin = self._begin_message(self.queries.reads, unfinished)
        begin.implicit, begin.pipelined = is_tentative, self.settings.pipelined
        transaction = await self._writer.begin(begin, first)
        transaction.required_reads = self.queries.reads
        if unfinished and not self.queries.tracks_reads:  # otherwise the transaction must be lost
            await self._require_current(transaction, unfinished)
        elif unfinished:
            transaction.required_reads.update(unfinished)
        self._hold_lock(transaction)  # first, so that the caller must roll back after a conflict
        self.queries.reads = ReadSet()
        await transaction.require_reads_current()
        return transaction

    async def _upgrade(self, snapshot: DeferredTransaction, first: Request) -> ClientTransaction:
        """Move a transaction that has not written yet to the leader, and send ``first`` there.

        If the write lock is not granted or the transaction's reads are outdated, the error is raised
        and the transaction continues on its snapshot, as in SQLite.
        """
        snapshot.require_current()
        is_empty = not (snapshot.has_read or self._savepoints)
        unfinished = self.unfinished_reads()
        begin = self._begin_message(snapshot.reads, unfinished)
        begin.pipelined = self.settings.pipelined and is_empty
        for left in reversed(range(MAX_REPLAYS)):
            transaction = await self._writer.begin(begin, first if is_empty else None)
            try:
                if unfinished:
                    await self._require_current(transaction, unfinished)
                await snapshot.transfer_to(transaction, self._savepoints)
                break
            except BaseException as error:
                transaction.close()
                if not (isinstance(error, exceptions.TransactionLost) and transaction.is_lost):
                    raise
                if not left:
                    snapshot.abort()
                    raise
        self._hold_lock(transaction)
        snapshot.close()
        if not is_empty:
            first.connection.CopyFrom(self.session_state.state)  # the reads may have had older pragmas
            await transaction.send(first)
        return transaction

    async def _replay(self, lost: ClientTransaction) -> ClientTransaction:
        """Rerun an aborted transaction's requests in a new transaction, and return the new one.

        This recovers from a leader change, for example. Raises TransactionLost if the requests fail
        or return different results.
        """
        for _ in range(MAX_REPLAYS):
            if (replayed := await lost.replay(self._writer.with_new_key)) is not None:
                self._hold_lock(replayed)
                await replayed.require_reads_current()
                return replayed
        raise exceptions.transaction_lost_error(f"it was aborted again in each of {MAX_REPLAYS} replays")


def _failures(response: sql_pb2.ExecuteResponse) -> dict[int, exceptions.Error]:
    return {error.statement: exceptions.from_statement_error(error) for error in response.refused}


def _sets_change_log(analyses: Sequence[Analysis]) -> bool:
    """Return whether the statements are PRAGMA change_log, which runs no function and only in a single request."""
    return all(analysis.pragma is not None and analysis.pragma.name == "change_log" for analysis in analyses)


def _may_keep_changes(error: exceptions.Error) -> bool:
    """Return whether a constraint's conflict clause may have kept some changes of the failed statement."""
    return isinstance(error, exceptions.IntegrityError) and error.reason_code == sql_pb2.FAILED_HALFWAY

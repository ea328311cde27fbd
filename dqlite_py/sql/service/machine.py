"""The state machine that executes SQL write requests on the leader.

A request is a list of statements that take effect atomically.
"""

from __future__ import annotations

import asyncio
import logging
import traceback
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, TypeAlias, TypeVar

from dqlite_py.errors import BatchTooLarge, TooManyRequests
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.contract import SqlConnection
from dqlite_py.replica.core.limits import ReplicaLimits
from dqlite_py.replica.sqlite.connections import SQLITE_VERSION
from dqlite_py.replica.sqlite.statement_errors import (
    SQLITE_BUSY_SNAPSHOT,
    SQLITE_FULL,
    SQLITE_INTERNAL,
    SQLITE_INTERRUPT,
    SQLITE_NOMEM,
    SQLITE_TOOBIG,
    ChangeCounters,
    StatementError,
    abandoned_statement_error,
)
from dqlite_py.replica.sqlite.supervised_query import run_supervised
from dqlite_py.sql.engine import change_log
from dqlite_py.sql.engine.authorizer import special_schema_hash, writing_server_tables
from dqlite_py.sql.engine.programs import NeedsCallbacks
from dqlite_py.sql.engine.reindex import has_current_version_stamp, rebuild_stale_indexes, write_version_stamp
from dqlite_py.sql.engine.statements import StatementRunner
from dqlite_py.sql.engine.table_access import NO_TABLES, TableSet, union_tables
from dqlite_py.sql.service import idempotency, values
from dqlite_py.sql.service.admission import SMALL_RESULT_BYTES, ResultMemory
from dqlite_py.sql.service.conflicts import TableWriteHistory
from dqlite_py.sql.service.intent import SqlWriteIntent
from dqlite_py.sql.service.limits import CpuDeadline, SqlTimeLimits
from dqlite_py.sql.service.versions import version_at
from dqlite_py.sql.service.writer_shares import WriterTimeMeter

T = TypeVar("T")
_SavepointState: TypeAlias = tuple[tuple[bool, TableSet], int]
log = logging.getLogger(__name__)

MAX_RESULT_BYTES: Final = 2 << 20  # per request; gRPC clients accept 4 MiB by default
# How far a change feed may take a database past its quota. A feed of the default size fits.
FEED_ALLOWANCE_BYTES: Final = 2 * change_log.DEFAULT_RETENTION_BYTES
MAX_REBUILD_CPU_S: Final = 300.0  # for checking and rebuilding the indexes of one database

_ENTRY_METADATA: Final = SQLITE_VERSION.encode()
TRANSACTION_TOO_LARGE_MESSAGE: Final = (
    f"the transaction changes more than {ReplicaLimits().max_transaction_frames_bytes >> 20} MiB of "
    "pages. Nothing was committed: split it into smaller transactions"
)
_NOT_REBUILT_MESSAGE: Final = (
    "cannot check the indexes that another SQLite version built within the time and memory limits for SQL; "
    "run REINDEX, or drop the indexes and generated columns that are expensive to compute"
)
_NEEDS_TRANSACTION_MESSAGE: Final = (
    "a statement may need the client's functions. Nothing was committed: run it in an interactive transaction"
)

# These errors fail the whole request, not just one statement.
_REQUEST_LEVEL_CODES: Final = frozenset({SQLITE_FULL, SQLITE_INTERNAL, SQLITE_INTERRUPT, SQLITE_NOMEM, SQLITE_TOOBIG})

# The exceptions that indicate a bug in this program, as opposed to SQLite or disk errors.
BUG_EXCEPTIONS: Final = (
    ArithmeticError,
    AssertionError,
    AttributeError,
    LookupError,
    RuntimeError,
    TypeError,
    ValueError,
)


@dataclass(slots=True)
class SqlCommand:
    """A client's write request, with the context that the writer thread needs to execute it."""

    request: pb.ExecuteRequest
    cpu_deadline: CpuDeadline = field(default_factory=lambda: CpuDeadline(0, SqlTimeLimits().write_cpu_s))
    may_read: bool = True  # whether the client may receive rows
    change_log_bytes: int | None = None  # set only for PRAGMA change_log: the size to retain
    user: str = ""  # owns the idempotency record; empty if authentication is off
    memory: ResultMemory | None = None  # the account that the result is charged to
    writer_claim: WriterTimeMeter | None = None  # for fairness among users; None without auth


@dataclass(slots=True)
class SqlOutcome:
    """The result of executing a write request, and what the request may have changed."""

    response: pb.ExecuteResponse
    may_have_written: bool
    tables: TableSet = NO_TABLES  # the tables that may have changed
    original_index: int = 0  # for a retry: the entry after which the request first ran


class SqlMachine:
    """The replicated state machine of one user database, which executes its write requests.

    Each response carries a version of the database, which clients send back to detect conflicts.
    The version is twice the index of the last log entry that changed the database.

    The odd numbers stand for intermediate states, because one entry can hold several requests. A
    request receives the entry's version minus 1 if a later request in the same entry also writes. A
    client that sends back an odd version is therefore told that the database has changed since.
    """

    validates_before_writing = False
    has_derived_state = False

    def __init__(self, quota_bytes: int) -> None:
        """Create the state machine.

        ``quota_bytes`` limits the database's size, including free pages; 0 means no limit.
        """
        self._last_index = 0  # the entry on which the current batch builds
        # Whether requests of the current batch may have written anything, and which tables.
        self._written: tuple[bool, TableSet] = False, NO_TABLES
        self._records = idempotency.RecordBatch()
        self._is_first_batch = False
        self._last_rebuild: tuple[CpuDeadline, Callable[[], bool]] | None = None  # with its ``has_ended``
        self._are_indexes_checked = True  # by this leader, or by an earlier one with its SQLite version
        self._stamped_schema: int | None = None  # token of the last schema that was stamped
        self.write_history = TableWriteHistory()
        self.write_intent = SqlWriteIntent(quota_bytes)
        self._next_change: asyncio.Future[None] | None = None

    def can_run_inline(self, command: SqlCommand) -> bool:  # noqa: ARG002 (the contract's shape)
        """Return False: a user's write never runs on the event loop, because its run time cannot be
        predicted.
        """
        return False

    def open(self, session: SqlConnection, newest: bytes = b"", has_ended: Callable[[], bool] = bool) -> None:
        """Prepare the database for the first write of a new leader.

        ``newest`` is the SQLite version of the leader that wrote the database's last log entry. SQL
        indexes are rebuilt if a different SQLite version may have built them.

        An empty ``newest`` means that the entry has no metadata, so its leader may have recorded neither
        its SQLite version nor changes for change feeds. The change log behind those feeds may then
        be incomplete, so it is reset.
        """
        self._is_first_batch, self.write_intent.is_subject_to_budget = True, False
        with writing_server_tables(session, refresh=True):
            is_current = newest == _ENTRY_METADATA and has_current_version_stamp(session)
            self._are_indexes_checked = is_current or self._rebuild_indexes(session, has_ended)
            if not self._are_indexes_checked:
                write_version_stamp(session, is_checked=False)
            if not newest:
                change_log.reset_log(session)
            idempotency.migrate_table(session)
        self._stamped_schema = special_schema_hash(session)

    def _rebuild_indexes(self, session: Any, has_ended: Callable[[], bool]) -> bool:
        """Rebuild stale indexes. They evaluate users' expressions; return False if that exceeds a limit."""
        if self._last_rebuild is not None:
            deadline, had_ended = self._last_rebuild
            has_lost_transaction = deadline.stopped or deadline.abandoned_number is not None
            if has_lost_transaction and not had_ended():  # the transaction runs again without it
                log.warning(_NOT_REBUILT_MESSAGE)
                return False
        try:
            unrepaired = run_supervised(
                rebuild_stale_indexes, self._start_rebuild, MAX_REBUILD_CPU_S, has_ended, session
            )
        except StatementError as error:
            if not session.in_transaction and self._last_rebuild is not None:
                self._last_rebuild[0].stopped = True
                raise BatchTooLarge from error  # any other error would count as the end of the opening
            if not has_ended():
                log.warning(_NOT_REBUILT_MESSAGE)
            return False
        for index in unrepaired:
            log.warning(
                "dropped an index that another SQLite version built and that cannot be rebuilt; create it again"
                if index.is_dropped
                else "kept an index that may not match its table; run REINDEX on a connection of its application",
                extra=index._asdict(),
            )
        return True

    def _start_rebuild(self, limit_s: float, has_ended: Callable[[], bool]) -> CpuDeadline:
        deadline = CpuDeadline(0, limit_s, has_ended=has_ended)
        deadline.start_lazily()
        self._last_rebuild = deadline, has_ended
        return deadline

    def stamp_sqlite_version_after_ddl(self, session: SqlConnection) -> None:
        """If the schema has changed, record in the database which SQLite version changed it.

        The content of a new SQL index may depend on the SQLite version. The record lets a later
        leader with a different version know that it must rebuild the index.
        """
        if special_schema_hash(session) != self._stamped_schema:
            with writing_server_tables(session):
                write_version_stamp(session, is_checked=self._are_indexes_checked)
            self._stamped_schema = special_schema_hash(session)

    def execute(self, session: SqlConnection, command: SqlCommand) -> SqlOutcome:
        """Run the statements of a request and return the outcome.

        Raises StatementError (also for a bug, see ``log_bug_as_internal_error``), InvalidKey or KeyForgotten.
        Raises TooManyRequests if no memory is free for the result, or if another user must go
        first.
        """
        try:
            if command.writer_claim is None:
                outcome = self._execute_once(session, command)
            else:
                with command.writer_claim:
                    outcome = self._execute_once(session, command)
        except StatementError as error:
            traceback.clear_frames(error.__traceback__)  # the batch retains the error, but must not retain its rows
            raise command.cpu_deadline.reword_error_if_cancelled(error) from error
        except NeedsCallbacks:
            raise whole_request_error(SQLITE_BUSY_SNAPSHOT, _NEEDS_TRANSACTION_MESSAGE) from None
        except BUG_EXCEPTIONS as error:
            raise log_bug_as_internal_error(error) from error
        is_large = outcome.response.ByteSize() * values.MAX_MEMORY_FACTOR > SMALL_RESULT_BYTES
        if (
            is_large
            and command.memory is not None
            and not command.memory.try_cover(values.memory_bytes(outcome.response))
        ):
            del outcome  # the traceback would retain it
            raise TooManyRequests
        return outcome

    def _execute_once(self, session: SqlConnection, command: SqlCommand) -> SqlOutcome:
        request = command.request
        if key := request.idempotency_key:
            fingerprint = idempotency.statements_fingerprint(request.statements)
            stored = idempotency.find_record(session, key, fingerprint, command.user, self._records)
            if stored is not None:
                return _stored_outcome(*stored, may_read=command.may_read)
        self._require_unchanged(request)
        written, tables = self._written
        version = version_at(self._last_index) + written  # odd after a write of the same batch
        kept_bytes = command.change_log_bytes
        if kept_bytes is None:
            outcome = self._run(session, command, version)
        else:
            with writing_server_tables(session, refresh=True):
                change_log.set_retention(session, kept_bytes, self._last_index)
            outcome = SqlOutcome(pb.ExecuteResponse(results=[pb.Result()]), may_have_written=True)
        if key:
            response_bytes = outcome.response.SerializeToString()
            if len(response_bytes) > idempotency.MAX_STORED_RESPONSE_BYTES:
                raise whole_request_error(
                    SQLITE_TOOBIG,
                    "the result is too large to store with the idempotency key. Nothing was committed: return fewer "
                    "rows",
                )
            idempotency.store_record(
                session, key, self._last_index, fingerprint, response_bytes, command.user, batch=self._records
            )
            outcome.may_have_written = True
        outcome.response.previous_version = version
        self._written = written or outcome.may_have_written, union_tables(tables, outcome.tables)
        return outcome

    def before_commit(self, session: SqlConnection) -> None:
        """Write the idempotency records of the batch."""
        self._records.write(session, self._last_index)

    def _require_unchanged(self, command: pb.ExecuteRequest) -> None:
        """Raise StatementError if data that the client has read has been written since."""
        written, tables = self._written
        if command.reads:
            holds = self.write_history.are_reads_current(command.reads, tables)
        else:
            version = command.expected_version
            holds = (
                not version
                or command.HasField("callbacks")
                or (version == version_at(self._last_index) and not written)
            )
        if not holds:
            raise whole_request_error(
                SQLITE_BUSY_SNAPSHOT,
                "another writer changed the database after this transaction read it. Nothing was committed: retry",
            )

    def _run(self, session: SqlConnection, command: SqlCommand, version: int) -> SqlOutcome:
        request, cpu_deadline, intent = command.request, command.cpu_deadline, self.write_intent
        _start_unless_ended(cpu_deadline)
        statements = StatementRunner(
            session,
            is_late=cpu_deadline.is_expired,
            deadline=cpu_deadline,
            may_return_rows=command.may_read,
            continue_on_error=request.each,
            state=values.decode_write_connection_state(request, version),
            may_write=True,
            registered=values.decode_registered_names(request),
        )
        before_bytes = intent.begin_request(session)
        response, writes, encoder = pb.ExecuteResponse(), False, values.ResultEncoder(MAX_RESULT_BYTES)
        tables: TableSet = NO_TABLES
        queued, position, results = request.statements, 0, response.results
        try:
            while position < len(queued):
                statement, position = queued[position], position + 1
                if results and request.connection.limits_each_statement:
                    cpu_deadline.renew()
                intent.before_statement(session, statements, statement.sql)
                try:
                    result, encoded = encoder.run(statements, statement)
                except StatementError as error:
                    if not (request.each and statements.can_continue_after_error) or error.code in _REQUEST_LEVEL_CODES:
                        raise
                    kept = _record_refusal(statements, encoder, response, error)
                    writes, tables = writes or kept != NO_TABLES, union_tables(tables, kept)
                    continue
                intent.after_statement(writes=result.may_have_written)
                results.append(encoded)
                writes, tables = writes or result.may_have_written, union_tables(tables, result.written_tables)
                if position < len(queued) and queued[position].sql == statement.sql and statements.can_repeat(result):
                    tables = union_tables(tables, _run_repetitions(statements, command, response))
                    position = len(results)
            if tables is None:
                self.stamp_sqlite_version_after_ddl(session)
            if (written := _end_request(statements, results)) and results:
                results[-1].total_changes += written
        finally:  # a failed request also shares its transaction with other requests
            statements.reset_transaction_pragmas()
        if writes and before_bytes:
            enforce_quota(session, intent, before_bytes, statements.change_log_growth_bytes)
        return SqlOutcome(response, writes, tables)

    def capture_savepoint_state(self) -> _SavepointState:
        """Return a snapshot of the tables and the idempotency records that the current batch has written.

        ``restore_savepoint_state`` returns to this snapshot if the next request is rolled back.
        """
        return self._written, len(self._records.history)

    def restore_savepoint_state(self, mark: _SavepointState) -> None:
        """Restore a snapshot from ``capture_savepoint_state``, to forget the writes of a request that was
        rolled back.
        """
        self._written, record_count = mark
        self._records.roll_back_to(record_count)

    def entry_metadata(self) -> bytes:
        """Return the metadata to store in each log entry besides the changed pages: the leader's
        SQLite version.
        """
        return _ENTRY_METADATA

    def on_results(self, results: Sequence[Any], index: int, own: bool) -> None:
        """Set the database version in the responses to a batch of write requests.

        The version is derived from ``index``, the index of the batch's log entry, which was unknown
        while the requests ran. The method also records which tables the requests wrote, for
        conflict detection.
        """
        self._last_index, self._written = index, (False, NO_TABLES)
        if self._is_first_batch:
            self._is_first_batch = False
            self.write_history.reset(index)
            if isinstance(results[0], Exception):
                log.warning("cannot prepare a database for its first write", extra={"error": str(results[0])})
        version = version_at(index)
        for outcome in reversed(results):
            if isinstance(outcome, SqlOutcome):
                seen = version_at(outcome.original_index) + 1 if outcome.original_index else version
                outcome.response.version = seen
                if own and outcome.may_have_written:
                    version = version_at(index) - 1
                    self.write_history.record_write(index, outcome.tables)

    def before_apply(self, note: bytes) -> None:
        """Do nothing before a log entry is applied, because this state machine has no cached data
        to invalidate.
        """

    def on_applied(self, index: int, note: bytes) -> None:  # noqa: ARG002 (the contract's shape)
        """Wake the change feeds that wait for this database."""
        self.notify_change()

    def next_apply_future(self) -> asyncio.Future[None]:
        """Return a future, shared by all waiters, that completes when the next entry is applied."""
        if self._next_change is None:
            self._next_change = asyncio.get_running_loop().create_future()
        return self._next_change

    def notify_change(self) -> None:
        """Wake everything that waits on ``next_apply_future``."""
        changed, self._next_change = self._next_change, None
        if changed is not None:
            changed.set_result(None)

    def reload_state(self, session: SqlConnection) -> None:
        """Do nothing, because this state machine has no in-memory copy of the database to reload."""

    def set_quota(self, quota_bytes: int) -> None:
        """Apply a new quota, also to a transaction that is open."""
        self.write_intent.set_quota(quota_bytes)


def _start_unless_ended(deadline: CpuDeadline) -> None:
    """Start the time limit of a request. Raises StatementError if the request must not run."""
    if deadline.abandoned_number is not None:  # its batch runs again without it
        raise abandoned_statement_error(deadline.abandoned_number)
    if deadline.stopped:  # interrupted, cancelled or revoked while queued
        raise whole_request_error(SQLITE_INTERRUPT, "interrupted", pb.Reason.INTERRUPTED_BY_CLIENT)
    deadline.start_lazily()


def _record_refusal(
    statements: StatementRunner, encoder: values.ResultEncoder, response: pb.ExecuteResponse, error: StatementError
) -> TableSet:
    """Add the error of a statement to a response that continues, and return the tables that it may have changed."""
    encoder.count(statements, len(error.message))
    response.refused.append(values.encode_error(error))
    response.results.add()
    return statements.tables_written_despite(error)


def _run_repetitions(statements: StatementRunner, command: SqlCommand, response: pb.ExecuteResponse) -> TableSet:
    """Run the next statements that differ from the last one only in their values, and return the written tables.

    Clients without ``executemany`` send one statement for each row. ``response`` has a result for each that has run.
    """
    queued, done, add = command.request.statements, len(response.results), response.results.add
    sql, runs = queued[done - 1].sql, []
    for position in range(done, len(queued)):
        statement = queued[position]
        if statement.sql != sql or len(sets := statement.parameters) != 1:
            break
        runs.append(values.decode_parameter_set(sets[0]))
    renew = command.cpu_deadline.renew if command.request.connection.limits_each_statement else bool

    def report(rows_affected: int, total_changes: int, last_insert_rowid: int) -> None:
        add(rows_affected=rows_affected, total_changes=total_changes, last_insert_rowid=last_insert_rowid)
        renew()

    renew()
    return statements.run_again(runs, report).written_tables if runs else NO_TABLES


def _end_request(statements: StatementRunner, results: Sequence[pb.Result]) -> int:
    """Like ``StatementRunner.end``, but a failure has the counters that SQLite has after a single statement."""
    try:
        return statements.end()
    except StatementError as error:
        if len(results) == 1:  # the rows of its triggers still count
            added, rowid = results[0].total_changes - results[0].rows_affected, results[0].last_insert_rowid
            error.counters = ChangeCounters(total_changes=added, last_insert_rowid=rowid)
        raise


def _stored_outcome(entry: int, stored: bytes, *, may_read: bool) -> SqlOutcome:
    """Return the stored outcome of a retried request, without rows if the user may not read."""
    response = pb.ExecuteResponse.FromString(stored)
    if not may_read:
        for result in response.results:
            result.ClearField("rows")
    return SqlOutcome(response, may_have_written=False, original_index=entry)


def log_bug_as_internal_error(error: Exception) -> StatementError:
    """Log an exception caused by a bug, and return the SQLITE_INTERNAL error for the request.

    If the exception propagated, it would stop the leader, and a client that retries would stop one
    member after another.
    """
    log.error("rejected an SQL request because of an internal error; please report this bug", exc_info=error)
    return whole_request_error(
        SQLITE_INTERNAL, "internal error while executing the statement; the leader's log has the details"
    )


def call_with_bugs_as_sql_errors(job: Callable[..., T], *arguments: object) -> T:
    """Call ``job``, which processes a client's SQL or uploaded file, and return its result.

    An exception that indicates a bug is logged and turned into a StatementError, so that only the
    request fails and the server keeps running.
    """
    try:
        return job(*arguments)
    except BUG_EXCEPTIONS as error:
        raise log_bug_as_internal_error(error) from error


def enforce_quota(
    session: SqlConnection, intent: SqlWriteIntent, before_bytes: int, feed_growth_bytes: int = 0
) -> None:
    """Raise StatementError if a transaction has grown the database beyond its size quota.

    ``before_bytes`` is the size before the writes; a database that has not grown always passes.
    Idempotency records do not count toward the size.

    The quota is relaxed if only the change log (the table behind change feeds) has grown. The
    database may then exceed it by FEED_ALLOWANCE_BYTES. If the transaction also only deletes,
    any excess is allowed, so that a full database can be emptied. Other growth that deletions cause
    is bounded by ``intent``, and the transaction's other statements are charged only for their own growth.
    """
    quota_bytes = intent.quota_bytes
    if not quota_bytes or (after_bytes := intent.database_size_bytes(session)) <= max(quota_bytes, before_bytes):
        return
    excess_bytes = after_bytes - idempotency.idempotency_table_bytes(session) - quota_bytes
    if excess_bytes <= 0:
        return
    # The command line matches "the database may have" to add its advice.
    limit = f"quota exceeded: the database may have at most {quota_bytes} bytes"
    if quota_bytes + excess_bytes <= intent.deletion_limit_bytes:
        charged_bytes = intent.charged_bytes(session, after_bytes - before_bytes - feed_growth_bytes)
        if charged_bytes <= 0 or excess_bytes <= after_bytes - before_bytes - charged_bytes:
            return  # only the deletions have taken the database beyond its quota, or further beyond it
    if after_bytes > before_bytes + feed_growth_bytes:
        raise whole_request_error(SQLITE_FULL, limit)
    if excess_bytes > FEED_ALLOWANCE_BYTES and not intent.only_deletes:
        raise whole_request_error(
            SQLITE_FULL, f"{limit}, and its change log is too large: set a smaller size with PRAGMA change_log"
        )


def whole_request_error(code: int, message: str, reason: pb.Reason.ValueType = pb.Reason.NO_REASON) -> StatementError:
    """Return an SQLite error for a request as a whole, without a position in any statement."""
    error = StatementError(code=code, message=message, statement=0, offset=-1)
    error.reason = reason
    return error

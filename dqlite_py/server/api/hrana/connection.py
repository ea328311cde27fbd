"""The SQL connection behind a Hrana stream: a session, with stored SQL and a memory quota."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Final

from dqlite_py.lib import sqltext
from dqlite_py.lib.sqltext import DML_VERBS
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.sqlite.statement_errors import SQLITE_INTERRUPT, SQLITE_NOMEM
from dqlite_py.server.api.hrana.failures import HranaError, from_driver_error
from dqlite_py.server.api.hrana.requests import Sql, Statement
from dqlite_py.server.api.hrana.transport import HranaTransport
from dqlite_py.server.api.sql_http.options import DEFAULT_DATABASE
from dqlite_py.sql.engine.columns import DESCRIBE_PREFIX
from dqlite_py.sql.service.admission import ResultMemory
from dqlite_py.sql.session import admin, exceptions, statements
from dqlite_py.sql.session.failover import FailoverClient
from dqlite_py.sql.session.idempotency_keys import IdempotencyKeyGenerator
from dqlite_py.sql.session.rows import ResultSet
from dqlite_py.sql.session.session import Policy, Session
from dqlite_py.sql.session.session_state import CONNECTION_PRAGMAS, QUERY_ONLY, SessionState
from dqlite_py.sql.session.settings import Settings
from dqlite_py.sql.session.statements import MAX_REQUEST_BYTES
from dqlite_py.sql.session.states import State
from dqlite_py.sql.session.transaction import MAX_REPLAY_BYTES
from dqlite_py.sql.session.values import UnadaptedValue, encode_parameters_into, has_adapter_for_sql_values

# How long a statement waits for a leader or for another writer. It exceeds the default of
# --sql-idle-timeout, so that a writer outlasts an abandoned transaction.
TIMEOUT_S: Final = 15.0
MAX_STORED_SQL: Final = 1000
MAX_BUFFERED_RESULT_BYTES: Final = 256 << 10  # of a query on a snapshot; the rest is streamed
STORED_SQL_OVERHEAD_BYTES: Final = 512
BOUND_CHARS_PER_TIME_SLICE: Final = 16 << 10  # of SQL text, which is searched for named parameters
NAMED_PARAMETER_BYTES: Final = 128
MAX_UNSENT_SAVEPOINTS: Final = 1000  # before the first write of a transaction
_OUT_OF_MEMORY_MESSAGE: Final = (
    "the transaction was rolled back, because it has too many savepoints or open transactions take too much memory. "
    "Roll back and retry"
)
_BEGIN_READONLY: Final = frozenset(
    (("begin", "readonly"), ("begin", "transaction", "readonly"), ("begin", "readonly", "transaction"))
)
_ENDING_VERBS: Final = frozenset(("COMMIT", "ROLLBACK"))
_SHAREABLE_VERBS: Final = DML_VERBS | sqltext.READ_VERBS | {"CREATE", "ALTER"}  # DROP may need other settings


class LimitExhausted(HranaError):
    """The statement at ``position`` of a batch has run out of time or memory, and must not run again."""

    def __init__(self, error: HranaError, position: int) -> None:
        super().__init__(error.code, error.message)
        self.position = position


class HranaConnection:
    """A session with stored SQL. Its methods raise only HranaError.

    ``refusal`` is set if the stream's predecessor is gone. Every statement then fails with it, and
    with ``awaits_rollback`` until the client ends the transaction that it believes to be open.
    """

    def __init__(
        self, database: str, transport: HranaTransport, keys: IdempotencyKeyGenerator, memory: ResultMemory
    ) -> None:
        # As in libSQL, foreign keys are on: most clients cannot set a pragma for each of their streams.
        settings = Settings(database=database, foreign_keys=True, timeout_s=TIMEOUT_S)
        policy = Policy(caches_queries=False, max_buffered_bytes=MAX_BUFFERED_RESULT_BYTES)
        state = SessionState(settings.foreign_keys, TIMEOUT_S)  # without a time zone, which Hrana does not send
        self.session = Session(settings, FailoverClient(settings, lambda _address: transport), policy, keys, state)
        self.session.session_state.state.limits_each_statement = True  # however a batch is sent
        self.transport = transport
        self.stored_sql: dict[int, Sql] = {}
        self.refusal: HranaError | None = None
        self.awaits_rollback = False
        self._memory = memory
        self._charged_bytes = 0  # for the open transaction
        self._snapshot_result: ResultSet | None = None

    @property
    def is_autocommit(self) -> bool:
        """Whether no transaction is open. A lost one counts as open until its rollback."""
        return not (self.session.in_transaction or self.awaits_rollback)

    @property
    def has_local_state(self) -> bool:
        """Whether the session has state, apart from a transaction, that no baton can carry."""
        return (
            bool(self.stored_sql) or self.session.may_have_temporary_objects or self.session.session_state.defers_keys
        )

    def resolve(self, sql: Sql | int) -> Sql:
        """Return the text that a request has given, either itself or by the ID of stored SQL."""
        text = self.stored_sql.get(sql) if isinstance(sql, int) else sql
        if text is None:
            raise self.refusal or HranaError("SQL_NOT_FOUND", f"no SQL is stored under the ID {sql}")
        return text

    def store_sql(self, sql_id: int, sql: Sql) -> None:
        """Store a text under an unused ID."""
        if sql_id in self.stored_sql:
            raise HranaError("SQL_EXISTS", f"SQL is already stored under the ID {sql_id}")
        if len(self.stored_sql) >= MAX_STORED_SQL or not self._memory.try_reserve(_stored_bytes(sql)):
            raise HranaError("SQL_STORE_TOO_MANY", "too much SQL is stored: close some of it, or close idle streams")
        self.stored_sql[sql_id] = sql

    def close_sql(self, sql_id: int) -> None:
        """Delete a stored text, if there is one."""
        if (sql := self.stored_sql.pop(sql_id, None)) is not None:
            self._memory.release(_stored_bytes(sql))

    async def run(self, statement: Statement) -> ResultSet:
        """Run one statement. The caller must close the result."""
        sql = self.resolve(statement.sql)
        _require_statement(sql)
        self.transport.unsent_results.release()  # the earlier results of the request have been written
        try:
            if sql.verb in _ENDING_VERBS:
                return await self._end(sql)
            if self.refusal is not None:
                raise self.refusal.with_traceback(None)
            if sql.verb == "BEGIN":
                return await self._begin_statement(sql)
            if sql.analysis.mentions_pragma:
                self._record_query_of_defaults(sql)
            if sql.verb == "DROP" and not self.session.session_state.has_chosen_foreign_keys:
                return await self._drop_without_foreign_keys(sql.text, _bind(sql, statement))
            return await self._execute_creating_default(sql.text, _bind(sql, statement))
        except exceptions.Error as error:
            raise from_driver_error(error, self.session.settings.database) from None
        finally:
            self._charge_transaction()

    def _record_query_of_defaults(self, sql: Sql) -> None:
        if not self.session.session_state.has_foreign_keys_pragma:
            self.session.session_state.record_query_of_defaults(sql.analysis)

    def _charge_transaction(self) -> None:
        """Charge what the session retains for the transaction to the memory quota, or else abort the transaction."""
        if self.session.in_transaction and self.refusal is None:
            savepoints = self.session.unsent_savepoints
            held_bytes = min(self.transport.transaction_bytes, MAX_REPLAY_BYTES) + 4 * sum(map(len, savepoints))
            due_bytes = max(0, held_bytes - self._charged_bytes)
            if len(savepoints) <= MAX_UNSENT_SAVEPOINTS and self._memory.try_reserve(due_bytes):
                self._charged_bytes += due_bytes
                return
            self.session.abort()
            self.refusal, self.awaits_rollback = HranaError("TRANSACTION_LOST", _OUT_OF_MEMORY_MESSAGE), True
        self.session.session_state.is_read_only = False
        self._memory.release(self._charged_bytes)
        self._charged_bytes = self.transport.transaction_bytes = 0

    async def _begin_statement(self, sql: Sql) -> ResultSet:
        is_read_only = sqltext.analyze(sql.text).words in _BEGIN_READONLY
        result = await self._execute_creating_default("BEGIN" if is_read_only else sql.text, [])
        self.session.session_state.is_read_only = is_read_only
        return result

    async def _drop_without_foreign_keys(self, sql: str, values: Sequence[object]) -> ResultSet:
        """Run a DROP statement, and keep the rows that refer to its table.

        The client may be rebuilding the table, after it has turned foreign keys off in another stream.
        """
        state = self.session.session_state
        state.set_pragmas({"foreign_keys": False})
        try:
            return await self._execute_creating_default(sql, values)
        finally:
            state.set_pragmas({"foreign_keys": True})

    async def _end(self, sql: Sql) -> ResultSet:
        """Run COMMIT or ROLLBACK, which may also end a transaction that only the client believes to be open."""
        is_rollback, refusal = statements.require_control(sql.analysis).verb == "ROLLBACK", self.refusal
        if refusal is None:
            return await self.session.execute(sql.text)
        if not is_rollback:
            raise refusal.with_traceback(None)
        self.awaits_rollback = False
        if refusal.code != "BATON_REUSED":  # or the rest of a repeated request would run twice
            self.refusal = None
        await self.session.rollback()
        return ResultSet()

    async def _execute_creating_default(self, sql: str, values: Sequence[object]) -> ResultSet:
        """Run a statement, and create the default database if it is missing."""
        previous, self._snapshot_result = self._snapshot_result, None
        if previous is not None and self.session.state is State.READING and sqltext.analyze(sql).is_query:
            # The session would buffer all rows that a cursor has not fetched yet.
            previous.abort_stream("a later query of the transaction has closed this cursor: read it to its end first")
        try:
            result = await self.session.execute(sql, values)
        except exceptions.OperationalError as error:
            if self.session.settings.database != DEFAULT_DATABASE or not exceptions.is_no_such_database(error):
                raise
            try:
                await admin.create_database(self.session.servers, DEFAULT_DATABASE, if_absent=True)
            except exceptions.Error as refused:
                raise error from refused
            result = await self.session.execute(sql, values)
        if self.session.state is State.READING:
            self._snapshot_result = result if sqltext.analyze(sql).is_query else previous
        return result

    async def describe(self, sql: Sql) -> Sequence[tuple[str | None, ...]]:
        """Return the name and declared type of each result column, without running the statement."""
        _require_statement(sql)
        if sql.verb in sqltext.CONTROL_VERBS or (sql.verb == "PRAGMA" and not sqltext.analyze(sql.text).is_query):
            return ()
        pragma = sqltext.analyze(sql.text).pragma
        if pragma is not None and pragma.name in {QUERY_ONLY, *CONNECTION_PRAGMAS}:  # the session serves these itself
            return [(pragma.name, None)] if pragma.value is None else ()
        explained = Sql("EXPLAIN")
        explained.text = DESCRIBE_PREFIX + sql.text  # without a second analysis
        result = await self.run(Statement(explained, [None] * len(sql.parameters), {}, True))
        result.close()
        return result.description or ()

    async def try_atomic_write(self, batch: Sequence[Statement]) -> Sequence[pb.Result] | None:
        """Run statements as one transaction in a single Execute call, which shares its log entry.

        Return their results, or None if the statements have had no effect and
        must run one by one, which is also how the results before a failed statement are found.
        They have had no effect after LimitExhausted either.
        """
        session, state = self.session, self.session.session_state
        if self.refusal is not None or session.in_transaction or state.query_only:
            return None
        if session.temporary_tables.hold_id or state.defers_keys:  # these may need a request for each statement anyway
            return None
        try:
            texts = [self.resolve(statement.sql) for statement in batch]
            if not _can_share_request(texts):
                return None
            messages = await _encode_statements(texts, batch)
        except HranaError:
            return None
        try:
            responses = await self.session.commit_statements(messages)
        except exceptions.Error as error:
            if error.sqlite_errorcode in {SQLITE_INTERRUPT, SQLITE_NOMEM}:
                raise LimitExhausted(from_driver_error(error, session.settings.database), error.position) from None
            has_failed_statement = error.sqlite_errorcode is not None and not exceptions.is_locked(error)
            if has_failed_statement or exceptions.is_no_such_database(error):
                return None
            raise from_driver_error(error, self.session.settings.database) from None
        for sql in texts:
            if sql.verb == "SELECT":
                self._record_query_of_defaults(sql)
        return responses

    def abandon(self) -> None:
        """Roll back the open transaction and release the stream's memory, without waiting."""
        self.session.abandon()
        self._memory.close()
        self.transport.unsent_results.close()


def control_verb(sql: Sql | int, stored: Mapping[int, Sql]) -> str:
    """Return BEGIN, COMMIT or ROLLBACK if ``sql`` is such a statement in SQLite's own syntax."""
    text = stored.get(sql) if isinstance(sql, int) else sql
    if text is None or text.is_too_complex:
        return ""
    analysis = sqltext.analyze(text.text)
    return "" if analysis.control is None or analysis.words in _BEGIN_READONLY else analysis.control.verb


def _can_share_request(texts: Sequence[Sql]) -> bool:
    """Return whether one Execute call can run these statements, and whether any of them writes."""
    distinct = set(texts)
    verbs = {sql.verb for sql in distinct}
    is_small = sum([len(sql.text) for sql in texts]) <= MAX_REQUEST_BYTES
    is_simple = verbs <= _SHAREABLE_VERBS and not any(sql.is_too_complex for sql in distinct)
    return is_small and is_simple and not verbs <= sqltext.READ_VERBS


async def _encode_statements(texts: Sequence[Sql], batch: Sequence[Statement]) -> Sequence[pb.Statement]:
    """Bind the arguments of a batch, and let other tasks run meanwhile. Raises HranaError."""
    messages, chars = pb.ExecuteRequest().statements, 0  # a standalone message takes far more time and memory
    for sql, statement in zip(texts, batch, strict=True):
        encode_parameters_into(messages.add(sql=sql.text).parameters.add(), _bind(sql, statement))
        chars += len(sql.text)
        if chars >= BOUND_CHARS_PER_TIME_SLICE:
            chars = 0
            await asyncio.sleep(0)
    return messages


def _stored_bytes(sql: Sql) -> int:
    return 4 * len(sql.text) + NAMED_PARAMETER_BYTES * len(sql.analysis.parameters.names) + STORED_SQL_OVERHEAD_BYTES


def _require_statement(sql: Sql) -> None:
    if not sql.verb:
        raise HranaError("SQL_NO_STATEMENT", "the SQL text contains no statement")
    if sql.is_too_complex:
        raise HranaError("SQLITE_TOOBIG", f"the {sql.verb} statement is too long or too complex: shorten it")


def _bind(sql: Sql, statement: Statement) -> Sequence[object]:
    """Return a statement's arguments by position. A named one, with or without its prefix, takes precedence."""
    values, named = statement.args, statement.named_args
    if named:
        values = []
        for index, name in enumerate(sql.parameters):
            if name is not None and (name in named or name[1:] in named):
                values.append(named[name if name in named else name[1:]])
            elif index < len(statement.args):
                values.append(statement.args[index])
            else:
                raise HranaError("ARGS_INVALID", f"no value was supplied for the parameter {name or index + 1}")
        values += statement.args[len(values) :]  # the server refuses these
    # A program that embeds this member may have registered adapters for its own values.
    return list(map(UnadaptedValue, values)) if has_adapter_for_sql_values() else values

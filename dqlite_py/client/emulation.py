"""What Python's ``sqlite3`` adds to a SQLite connection: its transaction rules, and callbacks around statements.

The reference is CPython's ``Modules/_sqlite/cursor.c`` and ``connection.c``.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from sqlite3 import SQLITE_BUSY_SNAPSHOT, SQLITE_READONLY
from typing import Any, Final, TypeVar

from dqlite_py.client.batches import ITERATING, Batch, is_plain_container
from dqlite_py.lib.sqltext import CONTROL_VERBS, DML_VERBS, Analysis, analyze, tokens
from dqlite_py.pb import sql_pb2
from dqlite_py.sql.session import exceptions
from dqlite_py.sql.session.read_set import ReadSet
from dqlite_py.sql.session.rows import ResultSet
from dqlite_py.sql.session.scripts import ScriptRunner
from dqlite_py.sql.session.session import AutoBegin, Session
from dqlite_py.sql.session.settings import LEGACY_TRANSACTION_CONTROL, parse_autocommit
from dqlite_py.sql.session.statements import (
    ParameterValues,
    encode_statement,
    require_control,
    require_single_statement,
)
from dqlite_py.sql.session.states import State
from dqlite_py.sql.session.transport import run_blocking
from dqlite_py.sql.session.unfinished_queries import UnfinishedQueries

T = TypeVar("T")

_ENDING_VERBS: Final = frozenset(("COMMIT", "ROLLBACK"))
_LOCKING_LEVELS: Final = ("IMMEDIATE", "EXCLUSIVE")
_REFUSAL_CODES: Final = (SQLITE_READONLY, SQLITE_BUSY_SNAPSHOT)
_ANY_WRITE: Final = analyze("UPDATE")
_FETCH_ROWS: Final = 1000


def _is_maintenance(analysis: Analysis) -> bool:
    """Return whether a statement changes no data, and may be one that works only outside a transaction."""
    if (pragma := analysis.pragma) is not None:
        return pragma.name == "change_log" or not pragma.writes
    return analysis.verb == "VACUUM"


class Sqlite3Emulation:
    """Runs the statements of one driver connection on its session, and begins transactions as ``sqlite3`` does.

    ``mode`` and ``level`` are the settings ``autocommit`` and ``isolation_level``.
    """

    is_atomic = True  # outside a transaction, a failing ``executemany`` or script commits nothing
    # Whether PRAGMA foreign_keys takes effect under ``autocommit=False``, where sqlite3 silently ignores it.
    always_sets_foreign_keys = True
    default_level: str | None = "DEFERRED"  # it is traced as a plain BEGIN
    # The states from which ``autocommit=False`` begins a transaction before the next statement.
    reopened_states = frozenset((State.COMMIT_FAILED, State.IDLE))

    def __init__(self, session: Session) -> None:
        self.session = session
        self.text_factory: Any = str  # converts TEXT values; gets UTF-8 unless it is str
        self.trace: Callable[..., None] | None = None  # is called with each statement, and its chunks of parameters
        self.serves_framework = False  # a framework ends every transaction itself; see ``_early_begin``
        self.ddl_begins_transaction = False  # for a framework under IMMEDIATE
        self.is_iterating = False  # execute_many is waiting for its iterator, which may use the connection
        self.transactional_mode: bool | None = None  # the latest ``mode`` other than True, to which a pool returns
        session.policy = session.policy._replace(savepoint_takes_write_lock=False)
        session.queries.unfinished = UnfinishedQueries()
        self._set_mode(session.settings.autocommit, session.settings.isolation_level)
        if self.mode is False and session.state is State.IDLE:
            run_blocking(session.begin(takes_write_lock=False))  # this contacts no server

    # --- transaction control ----------------------------------------------------------------------
    def _set_mode(self, mode: bool | None, level: str | None) -> None:
        self.mode, self.level = mode, level
        if mode is not True:
            self.transactional_mode = mode
        self._implicit_level = level if mode is None else None
        sets_keys = mode is False and self.always_sets_foreign_keys
        self.session.policy = self.session.policy._replace(sets_foreign_keys_in_transaction=sets_keys)
        self._begin_sql = "BEGIN" if level in {None, self.default_level, "SERIALIZABLE"} else f"BEGIN {level}"
        self.session.queries.tracks_reads = self._implicit_level == "SERIALIZABLE"
        if not self.session.queries.tracks_reads:
            self.session.queries.reads = ReadSet()

    @property
    def has_used_transaction(self) -> bool:
        """Whether a transaction is open, other than one of ``autocommit=False`` that has not run anything yet."""
        session = self.session
        is_unused = self.mode is False and session.state is State.READING and not session.has_read_snapshot
        return session.in_transaction and not is_unused

    @property
    def autocommit_value(self) -> int:
        """The value of ``Connection.autocommit``."""
        if self.mode is not None:
            return self.mode
        return int(LEGACY_TRANSACTION_CONTROL) if self.level is None else LEGACY_TRANSACTION_CONTROL

    async def assign_autocommit(self, value: object) -> None:
        """Set ``autocommit``. True commits the open transaction, and False begins one."""
        mode = parse_autocommit(value)
        self.session.require_open()
        await self.flush_batches(controls_transaction=True)
        if mode is True and self.session.in_transaction:
            await self._execute(analyze("COMMIT"))
        self._set_mode(mode, self.level)
        if mode is False and not self.session.in_transaction:
            await self._execute(analyze("BEGIN"))

    async def assign_isolation_level(self, value: object) -> None:
        """Set ``isolation_level``. None also commits the open transaction, unless ``autocommit`` is True."""
        level = self.session.settings.with_changes(isolation_level=value).isolation_level
        await self.flush_batches()
        if level is None and self.mode is not True and self.session.in_transaction:
            await self.commit()
        self._set_mode(self.mode, level)

    async def commit(self) -> None:
        """Commit the open transaction, if there is one; see ``Session.commit``."""
        await self._end_by_method("COMMIT")

    async def rollback(self) -> None:
        """Roll back the open transaction, if there is one."""
        await self._end_by_method("ROLLBACK")

    async def _end_by_method(self, verb: str) -> None:
        """End the transaction, and begin the next one under ``autocommit=False``."""
        try:
            await self._end_transaction(verb)
        except BaseException as error:
            if self.mode is False and not isinstance(error, exceptions.Error) and self.session.state is State.IDLE:
                await self.session.begin(takes_write_lock=False)  # after an interruption
            raise
        if self.mode is False:
            await self._execute(analyze("BEGIN"))

    async def _end_transaction(self, verb: str, sql: str = "") -> None:
        """Run COMMIT or ROLLBACK, as the statement ``sql`` if there is one. Without a transaction, do nothing."""
        session = self.session
        if ITERATING.get():
            await self.flush_batches(controls_transaction=True)
        try:
            if self.trace is not None and session.in_transaction and not session.closed:
                self.trace(sql or verb)
        finally:
            if verb == "ROLLBACK":
                await session.rollback()
        if verb == "COMMIT":
            await session.commit()

    async def _reopen_transaction(self) -> None:
        """Keep statements from committing by themselves under ``autocommit=False``."""
        if self.mode is False and self.session.state in self.reopened_states:
            await self.session.begin(takes_write_lock=False)

    def _begins_transaction(self, analysis: Analysis) -> bool:
        """Return whether ``sqlite3`` would execute BEGIN before a statement."""
        is_implicit = analysis.is_plain_write and self._implicit_level not in {None, "SERIALIZABLE"}
        return is_implicit and not self.session.in_transaction

    def _early_begin(self, analysis: Analysis) -> AutoBegin | None:
        """Return how a statement begins a transaction for one of two extensions of ``sqlite3``, or None.

        Under SERIALIZABLE, every write must check the earlier reads. A framework's transaction includes its
        savepoints and all changes of rows, and under IMMEDIATE also its queries.
        """
        verb, level = analysis.verb, self._implicit_level
        if level is None or not (self.serves_framework or level == "SERIALIZABLE"):
            return None
        if verb in DML_VERBS:
            return AutoBegin.ALWAYS if level == "SERIALIZABLE" else AutoBegin.IF_IT_COMPILES
        if verb in CONTROL_VERBS:
            begins = level == "IMMEDIATE" if verb == "BEGIN" else verb == "SAVEPOINT" and self.serves_framework
        elif (pragma := analysis.pragma) and (pragma.is_deferral or self.session.session_state.stores(pragma)):
            begins = pragma.announces_writes and level == "SERIALIZABLE"
        elif analysis.is_query:
            begins = level == "IMMEDIATE"
        else:
            begins = level == "SERIALIZABLE" or self.ddl_begins_transaction
        return AutoBegin.ALWAYS if begins else None

    # --- single statements ------------------------------------------------------------------------
    async def execute(self, sql: str, values: ParameterValues = (), consistency: str | None = None) -> ResultSet:
        """Run one statement with one set of parameters, and return its result."""
        analysis, batches = analyze(sql), ITERATING.get()
        if batches:
            await self.flush_batches(controls_transaction=analysis.verb in CONTROL_VERBS)
        if self.mode is False and analysis.verb not in _ENDING_VERBS:
            rows = await self._execute_in_open_transaction(analysis, values, consistency)
        elif self._implicit_level is None:
            rows = await self._execute(analysis, values, consistency)
        elif analysis.is_plain_write and self._begins_transaction(analysis):
            rows = await self._execute_and_begin(analysis, values)
        else:
            rows = await self._execute(analysis, values, consistency, self._early_begin(analysis))
        for batch in batches:
            batch.hold_unfinished_queries()
        return rows

    async def _execute_in_open_transaction(
        self, analysis: Analysis, values: ParameterValues, consistency: str | None
    ) -> ResultSet:
        if analysis.verb != "BEGIN" and not (self.session.state is State.IDLE and _is_maintenance(analysis)):
            await self._reopen_transaction()
        try:
            return await self._execute(analysis, values, consistency)
        except exceptions.Error as error:
            if str(error).endswith(("within a transaction", "outside a transaction")):  # the first text is SQLite's
                error.add_note("autocommit=False keeps a transaction open. Omit autocommit to run this statement.")
            raise

    async def _execute_and_begin(self, analysis: Analysis, values: ParameterValues) -> ResultSet:
        self.session.require_usable()
        require_single_statement(analysis)
        self.session.functions.require_short(analysis.sql)
        try:
            statement = encode_statement(analysis, values)
        except Exception:
            await self._run_and_begin(analysis, [])
            raise
        return await self._run_and_begin(analysis, [statement])

    async def _run_and_begin(self, analysis: Analysis, chunks: Sequence[sql_pb2.Statement]) -> ResultSet:
        """Begin a transaction if the statement compiles, and run its chunks. As in sqlite3, an error leaves it open."""
        if not chunks or self.session.functions.authorizer is not None:
            await self._require_compiles(analysis)
            await self._execute(analyze(self._begin_sql))
            return await self._run_sets(analysis, None, chunks)
        try:
            return await self._run(analysis, chunks, None, AutoBegin.IF_IT_COMPILES)
        except exceptions.OperationalError as error:
            was_refused = exceptions.is_locked(error) or error.sqlite_errorcode in _REFUSAL_CODES
            if was_refused and not self.session.in_transaction:
                await self._require_compiles(analysis)
                if self.level not in _LOCKING_LEVELS:
                    await self.session.begin(takes_write_lock=False)
            raise

    async def write_blob(self, chunks: Iterable[sql_pb2.TransactRequest.WriteBlob]) -> None:
        """Write into a blob. Like a statement that is no plain write, this begins a transaction only early."""
        await self.flush_batches()
        await self._reopen_transaction()
        await self.session.write_blob(chunks, begins=self._early_begin(_ANY_WRITE) is not None)

    async def _execute(
        self,
        analysis: Analysis,
        values: ParameterValues = (),
        consistency: str | None = None,
        begin: AutoBegin | None = None,
    ) -> ResultSet:
        session, sql = self.session, analysis.sql
        if not analysis.is_single:
            session.require_open()
            require_single_statement(analysis)
        if analysis.is_query and analysis.mentions_pragma:
            if analysis.pragma is not None and analysis.pragma.sets_like:
                return self._set_like(analysis, is_case_sensitive=analysis.pragma.is_on)
            if not session.session_state.state.HasField("foreign_keys"):
                session.session_state.record_query_of_defaults(analysis)
        if self.trace is None and not session.functions.is_needed and analysis.verb not in _ENDING_VERBS:
            return await session.execute(sql, values, consistency, begin)
        session.require_open()
        session.functions.require_short(sql)
        if not session.functions.authorize_emulated(analysis):
            return ResultSet()
        if analysis.verb in _ENDING_VERBS:
            await self._end_transaction(require_control(analysis).verb, sql)
            return ResultSet()
        if self.trace is None:
            return await self._calling_functions(session.execute(sql, values, consistency, begin))
        return await self._run(analysis, [encode_statement(analysis, values)], consistency, begin)

    def _set_like(self, analysis: Analysis, *, is_case_sensitive: bool) -> ResultSet:
        """Run ``PRAGMA case_sensitive_like``, which needs no server."""
        functions = self.session.functions
        self.session.require_usable()
        functions.require_short(analysis.sql)
        if functions.authorize_emulated(analysis):
            if self.trace is not None:
                self.trace(analysis.sql)
            functions.set_like(is_case_sensitive=is_case_sensitive)
        return ResultSet()

    # --- executemany and executescript ------------------------------------------------------------
    async def execute_many(self, sql: str, runs: Iterable[ParameterValues]) -> ResultSet:
        """Run one statement for each parameter set in ``runs``, in few requests."""
        batch = await self.start_batch(sql)
        try:
            await self._collect_sets(batch, runs)
            return await batch.finish()
        finally:
            batch.abandon()

    async def _collect_sets(self, batch: Batch, runs: Iterable[ParameterValues]) -> None:
        add = batch.pending.add
        try:
            with batch.iterating():
                self.is_iterating = True
                for values in runs:
                    self.is_iterating = False  # an adapter must not use the connection
                    add(values)
                    self.is_iterating = True
        except BaseException as error:
            # Only with an iterator of its own can the program know which sets were taken.
            is_between_sets, self.is_iterating = self.is_iterating and not is_plain_container(runs), False
            await batch.fail(error, is_between_sets=is_between_sets)
            raise
        self.is_iterating = False

    async def start_batch(self, sql: str) -> Batch:
        """Check the statement of an ``executemany``, and return the batch that collects its parameter sets."""
        await self.flush_batches()
        await self._reopen_transaction()
        session, analysis = self.session, analyze(sql)
        session.require_usable()
        require_single_statement(analysis)
        if analysis.verb in CONTROL_VERBS or analysis.is_query:
            raise exceptions.ProgrammingError("executemany() can only execute statements that write")
        session.functions.require_short(sql)
        return self._new_batch(analysis)

    def _new_batch(self, analysis: Analysis) -> Batch:
        begins_first, early = self._begins_transaction(analysis), self._early_begin(analysis)
        begins = begins_first or early is not None

        async def run(chunks: Sequence[sql_pb2.Statement]) -> ResultSet:
            nonlocal begins_first
            await self._reopen_transaction()  # the iterator may have ended it
            if begins_first:  # sqlite3 begins no second transaction after the iterator has ended the first
                begins_first = False
                return await self._run_and_begin(analysis, chunks)
            if not chunks and analysis.verb in DML_VERBS:
                await self._require_compiles(analysis)
            return await self._run_sets(analysis, early, chunks)

        is_atomic = self.is_atomic and not (begins or self.session.in_transaction)
        return Batch(self.session, analysis, run, begins=begins, is_atomic=is_atomic)

    async def _run_sets(
        self, analysis: Analysis, begin: AutoBegin | None, chunks: Sequence[sql_pb2.Statement]
    ) -> ResultSet:
        return await self._run(analysis, chunks, None, begin) if chunks else ResultSet(rowcount=0)

    async def _require_compiles(self, analysis: Analysis) -> None:
        """Raise SQLite's error if it cannot compile a write. Neither a lock nor a snapshot remains."""
        session = self.session
        start = next(token.start() for token in tokens(analysis.sql) if token[0] != ";")
        explain = analyze(f"EXPLAIN {analysis.sql[start:]}")
        statement = encode_statement(explain, [None] * explain.parameters.total)
        reads, tracks_reads = session.queries.reads, session.queries.tracks_reads
        try:
            session.queries.reads, session.queries.tracks_reads = ReadSet(), False
            if session.state is State.READING and not session.may_have_temporary_objects:
                rows = await session.queries.run(explain, statement, session.consistency)
            else:
                rows = await session.run(explain, [statement])
            if rows is not None:
                rows.close()
        except exceptions.Error as error:
            # A user may write without the permission to read.
            if not exceptions.is_permission_denied(error) or session.functions.authorizer is not None:
                raise
        finally:
            session.queries.reads, session.queries.tracks_reads = reads, tracks_reads

    async def flush_batches(self, *, controls_transaction: bool = False) -> None:
        """If the caller is the iterator of an ``executemany`` on this connection, run the sets that it has yielded."""
        for batch in ITERATING.get():
            if batch.session is self.session:
                await batch.flush(controls_transaction=controls_transaction)

    async def _run(
        self, analysis: Analysis, chunks: Sequence[sql_pb2.Statement], consistency: str | None, begin: AutoBegin | None
    ) -> ResultSet:
        """Call the trace callback for a statement, and run it."""
        if self.trace is not None:
            self.session.require_usable()
            if begin is not None and analysis.verb not in CONTROL_VERBS and not self.session.in_transaction:
                self.trace(self._begin_sql)
            self.trace(analysis.sql, *chunks)
        return await self._calling_functions(self.session.run(analysis, chunks, consistency, begin))

    async def execute_script(self, script: str) -> None:
        """Run the statements of a script. In the legacy mode, commit the open transaction first."""
        session = self.session
        if session.state is State.COMMIT_FAILED:  # otherwise the script's first statement decides
            await self._reopen_transaction()
        session.require_usable()
        if "\0" in script:
            raise exceptions.NullInScript("the script contains a null character")
        session.functions.require_short(script)
        await self.flush_batches(controls_transaction=True)
        await self._calling_functions(self._run_script(script))

    async def _run_script(self, script: str) -> None:
        if self.mode is None:
            await self.commit()
        runner = ScriptRunner(self.session, self._execute_in_script, self.trace, before_dml=self._reopen_transaction)
        is_atomic = self.is_atomic and self.mode is not False and not self.session.in_transaction
        run, level = runner.run if is_atomic else runner.run_each, self.level
        try:
            self._set_mode(self.mode, None)
            await self.session.guarded(run(script))
        finally:
            self._set_mode(self.mode, level)

    async def _execute_in_script(self, sql: str) -> ResultSet:
        rows = await self.execute(sql)
        while await rows.fetch(_FETCH_ROWS):  # a later row may fail
            pass
        return rows

    async def _calling_functions(self, operation: Awaitable[T]) -> T:
        """Await an operation. If a Python function fails, raise sqlite3's error, with the exception as its cause."""
        try:
            return await operation
        except exceptions.Error as error:
            self.session.functions.raise_if_caused(error)
            raise
        finally:
            self.session.functions.end_statement()

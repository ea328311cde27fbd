"""What Python's ``sqlite3`` adds to a SQLite connection: implicit transactions, and callbacks around statements."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any, Final, TypeVar

from dqlite_py.client.batches import ITERATING, Batch
from dqlite_py.pb import sql_pb2
from dqlite_py.session import exceptions
from dqlite_py.session.rows import ResultSet
from dqlite_py.session.scripts import ScriptRunner
from dqlite_py.session.session import AutoBegin, Session
from dqlite_py.session.settings import LEGACY_TRANSACTION_CONTROL
from dqlite_py.session.statements import (
    ParameterValues,
    encode_statement,
    require_control,
    require_single_statement,
)
from dqlite_py.session.states import State
from dqlite_py.session.transaction import ReadSet
from dqlite_py.sqltext import CONTROL_VERBS, DML_VERBS, Analysis, analyze, tokens

T = TypeVar("T")

_ENDING_VERBS: Final = frozenset(("COMMIT", "ROLLBACK"))


class Sqlite3Emulation:
    """Runs the statements of one driver connection on its session, under its ``isolation_level``.

    These are the driver's documented rules. ``redirection.rules`` replaces them with the exact ones of ``sqlite3``.
    """

    def __init__(self, session: Session) -> None:
        self.session = session
        self.text_factory: Any = str  # converts TEXT values; gets UTF-8 unless it is str
        self.trace: Callable[..., None] | None = None  # is called with each statement, and its chunks of parameters
        self.begin_sql = "BEGIN"  # how the trace shows an implicit BEGIN
        # For frameworks that end every transaction themselves: unless autocommit is on, releasing
        # the outermost savepoint does not commit, although it does in sqlite3.
        self.commits_on_release = True
        self.ddl_begins_transaction = False  # under IMMEDIATE; it always does under SERIALIZABLE
        self.is_iterating = False  # execute_many is waiting for its iterator, which may use the connection
        level = session.settings.isolation_level
        self.set_mode(level, autocommit=session.settings.autocommit or level is None)

    def set_mode(self, isolation_level: str | None, *, autocommit: bool) -> None:
        """Set when transactions begin. ``isolation_level`` applies while ``autocommit`` is off."""
        self.isolation_level, self.autocommit = isolation_level, autocommit
        self.session.queries.tracks_reads = not autocommit and isolation_level == "SERIALIZABLE"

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
            self.set_mode(self.isolation_level, autocommit=self.isolation_level is None)
        else:
            self.set_mode(self.isolation_level or "DEFERRED", autocommit=bool(value))

    def _auto_begin(self, analysis: Analysis) -> AutoBegin | None:
        """Return how a statement begins a transaction if none is open, or None if it does not.

        Unless the statement ``is_plain_write``, the session treats that transaction as an early one.
        """
        verb, level = analysis.verb, self.isolation_level
        if verb in DML_VERBS:
            return AutoBegin.IF_IT_COMPILES if level == "DEFERRED" else AutoBegin.ALWAYS
        if verb in CONTROL_VERBS:
            begins = level == "IMMEDIATE" if verb == "BEGIN" else verb == "SAVEPOINT" and not self.commits_on_release
        elif (pragma := analysis.pragma) and (pragma.is_deferral or self.session.session_state.stores(pragma)):
            begins = pragma.announces_writes and level == "SERIALIZABLE"
        elif level == "IMMEDIATE":
            begins = analysis.is_query or self.ddl_begins_transaction
        else:
            begins = level == "SERIALIZABLE" and not analysis.is_query
        return AutoBegin.ALWAYS if begins else None

    async def execute(self, sql: str, values: ParameterValues = (), consistency: str | None = None) -> ResultSet:
        """Run one statement with one set of parameters, and return its result."""
        analysis = analyze(sql)
        if ITERATING.get():
            await self.flush_batches(controls_transaction=analysis.verb in CONTROL_VERBS)
        begin = None if self.autocommit else self._auto_begin(analysis)
        return await self._execute(analysis, values, consistency, begin)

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
            await self._end_transaction(analysis)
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

    async def _end_transaction(self, analysis: Analysis) -> None:
        """Run a COMMIT or ROLLBACK statement. Unlike in SQLite, it succeeds outside a transaction."""
        await (self.commit() if require_control(analysis).verb == "COMMIT" else self.rollback())

    async def execute_many(self, sql: str, runs: Iterable[ParameterValues]) -> ResultSet:
        """Run one statement for each parameter set in ``runs``, in few requests."""
        batch = await self.start_batch(sql)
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
            is_between_sets, self.is_iterating = self.is_iterating and not isinstance(runs, Sequence), False
            await batch.fail(error, is_between_sets=is_between_sets)
            raise
        self.is_iterating = False
        return await batch.finish()

    async def start_batch(self, sql: str) -> Batch:
        """Check the statement of an ``executemany``, and return the batch that collects its parameter sets."""
        await self.flush_batches()
        session, analysis = self.session, analyze(sql)
        session.require_usable()
        require_single_statement(analysis)
        if analysis.verb in CONTROL_VERBS or analysis.is_query:
            raise exceptions.ProgrammingError("executemany() can only execute statements that write")
        session.functions.require_short(sql)
        return self._new_batch(analysis)

    def _new_batch(self, analysis: Analysis) -> Batch:
        self.session.session_state.require_writable()
        begin = None if self.autocommit else self._auto_begin(analysis)

        async def run(chunks: Sequence[sql_pb2.Statement]) -> ResultSet:
            if not chunks and analysis.verb in DML_VERBS:
                await self._require_compiles(analysis)
            return await self._run_sets(analysis, begin, chunks)

        is_atomic = begin is None and not self.session.in_transaction
        return Batch(self.session, analysis, run, begins=begin is not None, is_atomic=is_atomic)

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
                self.trace(self.begin_sql)
            self.trace(analysis.sql, *chunks)
        return await self._calling_functions(self.session.run(analysis, chunks, consistency, begin))

    async def execute_script(self, script: str) -> None:
        """Commit the open transaction, then run the statements of a script; see ``ScriptRunner.run``."""
        session = self.session
        session.require_usable()
        if "\0" in script:
            raise exceptions.NullInScript("the script contains a null character")
        session.functions.require_short(script)
        await self.flush_batches(controls_transaction=True)
        await self._calling_functions(self._run_script(script))

    async def _run_script(self, script: str) -> None:
        await self.commit()
        before = self.autocommit
        try:
            self.set_mode(self.isolation_level, autocommit=True)
            await self.session.guarded(ScriptRunner(self.session, self.execute, self.trace).run(script))
        finally:
            self.set_mode(self.isolation_level, autocommit=before)

    async def _calling_functions(self, operation: Awaitable[T]) -> T:
        """Await an operation. If a Python function fails, raise sqlite3's error, with the exception as its cause."""
        try:
            return await operation
        except exceptions.Error as error:
            self.session.functions.raise_if_caused(error)
            raise
        finally:
            self.session.functions.end_statement()

    async def commit(self) -> None:
        """Commit the open transaction, if there is one; see ``Session.commit``."""
        await self.flush_batches(controls_transaction=True)
        if self.trace is not None and self.session.in_transaction and not self.session.closed:
            self.trace("COMMIT")
        await self.session.commit()

    async def rollback(self) -> None:
        """Roll back the open transaction, if there is one."""
        await self.flush_batches(controls_transaction=True)
        try:
            if self.trace is not None and self.session.in_transaction and not self.session.closed:
                self.trace("ROLLBACK")
        finally:
            await self.session.rollback()

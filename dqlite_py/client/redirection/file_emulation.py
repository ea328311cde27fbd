"""The additions to the driver that make a redirected connection behave like a database file.

The driver already begins transactions as ``sqlite3`` does. It departs from ``sqlite3`` only where that is harmless:
it counts more rows, ignores a needless COMMIT, and undoes a failing script or ``executemany`` as a whole.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Any, Final

from dqlite_py.client.emulation import Sqlite3Emulation
from dqlite_py.client.redirection import database_list
from dqlite_py.lib.sqltext import Analysis, analyze
from dqlite_py.pb.sql_pb2 import Statement
from dqlite_py.sql.session import exceptions
from dqlite_py.sql.session.rows import ResultSet
from dqlite_py.sql.session.scripts import ScriptRunner, is_statement_error
from dqlite_py.sql.session.session import AutoBegin, Session
from dqlite_py.sql.session.statements import ParameterValues
from dqlite_py.sql.session.states import State

DEFAULT_BUSY_TIMEOUT_MS: Final = 5000


class FileEmulation(Sqlite3Emulation):
    """Runs the statements of a redirected connection as ``sqlite3`` would run them on the file ``path``."""

    is_atomic = False
    always_sets_foreign_keys = False
    default_level = None
    reopened_states = frozenset((State.COMMIT_FAILED,))

    def __init__(self, session: Session, path: str) -> None:
        super().__init__(session)
        if session.settings.busy_timeout_s is None:
            session.session_state.set_busy_timeout(DEFAULT_BUSY_TIMEOUT_MS)
        self._path = path
        self._spent_iterator: object = object()  # see ``execute_many``

    @property
    def autocommit_value(self) -> int:
        """The value of ``Connection.autocommit``, whose -1 is an ordinary integer."""
        self.session.require_open()
        return -1 if self.mode is None else self.mode

    async def _end_by_method(self, verb: str) -> None:
        self.session.require_open()
        if self.mode is not True:
            await super()._end_by_method(verb)

    async def _end_transaction(self, verb: str, sql: str = "") -> None:
        await self.flush_batches()
        if self.session.state is State.IDLE and (sql or self.mode is False):
            await self._run(analyze(sql or verb), [Statement(sql=sql or verb)], None, None)  # raises SQLite's error
        if sql or self.session.state is State.IDLE or self.session.functions.authorize_emulated(analyze(verb)):
            await super()._end_transaction(verb, sql)

    async def execute(self, sql: str, values: ParameterValues = (), consistency: str | None = None) -> ResultSet:
        """Run one statement with one set of parameters, and return its result with the counters of ``sqlite3``."""
        session, analysis = self.session, analyze(sql)
        if analysis.verb == "VACUUM" or analysis.mentions_pragma:  # pending sets may affect the checks below
            await self.flush_batches()
        if analysis.verb == "VACUUM" and session.in_transaction:
            raise exceptions.generic_sqlite_error("cannot VACUUM from within a transaction")  # SQLite's text
        if analysis.mentions_pragma:
            has_temp = session.may_have_temporary_objects
            if not values and (rows := database_list.pragma_rows(analysis, self._path, has_temp=has_temp)) is not None:
                session.require_open()
                return rows if session.functions.authorize_emulated(analysis) else ResultSet()
            analysis = database_list.with_path(analysis, self._path, has_temp=has_temp)
        rows = await super().execute(analysis.sql, values, consistency)
        if not analysis.is_plain_write:
            rows.rowcount = -1
        rows.last_insert_rowid = session.session_state.state.last_insert_rowid
        return rows

    async def execute_many(self, sql: str, runs: Iterable[ParameterValues]) -> ResultSet:
        """Run one statement for each parameter set in ``runs``. An error does not undo the earlier sets."""
        sets = runs
        if runs is self._spent_iterator:  # sqlite3 would continue after the set that has failed
            if not (first := list(islice(runs, 1))):
                raise exceptions.NotSupportedError(
                    "cannot continue executemany() with this iterator, which was read beyond the parameter set "
                    "that failed: call execute() for each set, or use INSERT OR IGNORE"
                )
            sets, self._spent_iterator = chain(first, runs), object()  # a cursor or a file that starts again
        try:
            rows = await super().execute_many(sql, sets)
        except exceptions.DatabaseError as error:
            if isinstance(runs, Iterator) and error.sqlite_errorcode is not None:
                self._spent_iterator = runs
            raise
        rows.close()  # sqlite3 discards the rows of RETURNING
        if not analyze(sql).is_plain_write:
            rows.rowcount = -1
        return rows

    async def _run_sets(self, analysis: Analysis, begin: AutoBegin | None, chunks: Sequence[Statement]) -> ResultSet:
        if self.session.in_transaction:
            return await super()._run_sets(analysis, begin, chunks)
        return ResultSet(rowcount=sum([await self._commit_each(analysis, chunk.parameters) for chunk in chunks]))

    async def _commit_each(self, analysis: Analysis, sets: Sequence[Any]) -> int:
        """Commit parameter sets until one fails, and return the number of changed rows.

        Sets share a commit if the program cannot tell. After an error, which undoes all of them, each half is retried.
        """
        session, runner = self.session, ScriptRunner(self.session, self._execute_in_script)
        session.session_state.require_writable()
        may_share = len(sets) > 1 and self.trace is None and not session.needs_callbacks
        may_share = may_share and await runner.may_share_commit()
        parts = [list(sets)] if may_share else [[one] for one in reversed(sets)]  # a stack
        changed = 0
        while parts:
            part = parts.pop()
            chunk = Statement(sql=analysis.sql, parameters=part)
            if len(part) == 1:
                changed += (await self._run(analysis, [chunk], None, None)).rowcount
                continue
            try:
                changed += (await session.commit_statements([chunk]))[0].rows_affected
            except exceptions.Error as error:
                if exceptions.is_locked(error) or not is_statement_error(error):
                    raise
                parts += [part[len(part) // 2 :], part[: len(part) // 2]]
        return changed

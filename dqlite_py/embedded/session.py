"""The driver's sessions on an embedded member. The blocking one runs most reads by itself."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import CancelledError
from functools import partial
from typing import Any, Final

from dqlite_py import sqltext
from dqlite_py.client import statements
from dqlite_py.client.exceptions import OperationalError, from_statement, interrupted
from dqlite_py.client.pragmas import ERROR, asks_connection
from dqlite_py.client.rows import Rows
from dqlite_py.client.servers import Servers
from dqlite_py.client.session import Session, Values
from dqlite_py.client.settings import Settings
from dqlite_py.client.values import Verbatim, adapted, has_adapter
from dqlite_py.embedded.thread import MemberThread
from dqlite_py.embedded.wire import AsyncInsideWire, InsideWire
from dqlite_py.errors import DqliteError
from dqlite_py.sql.values import state, statement_error
from dqlite_py.sqlite.lending import Lending
from dqlite_py.sqlite.statements import ANYBODYS, Found, StatementError, look, refusal

LOOKS: Final = 5  # for a query that uses Python functions, which no server can run
HERE: Final = ("local", "linearizable")
# Types that SQLite binds directly. The driver converts or refuses all others.
PLAIN: Final = frozenset((int, float, str, bytes, type(None)))
PLAINS: Final = frozenset((tuple, list, dict))


class InsideSession(Session):
    """A session that runs most reads outside a transaction directly in the caller's thread.

    All other statements go to the member through the in-process transport.
    """

    def __init__(self, settings: Settings, member: MemberThread) -> None:
        super().__init__(settings, Servers(settings, lambda _address: InsideWire(member)))
        self._name = settings.database
        self._member = member
        self._read = member.directory.read_directly
        self.lending = Lending()

    async def execute(self, sql: str, values: Values, consistency: str | None = None) -> Rows:
        """Run one statement, directly if it is an eligible read, else through the member."""
        wanted = consistency or self.settings.consistency
        if not (type(values) in PLAINS and wanted in HERE and self._reads_here(sql, wanted)):
            return await super().execute(sql, values, consistency)
        kinds = _kinds(values)
        if not PLAIN.issuperset(kinds):
            return await super().execute(sql, values, consistency)
        bound = values
        if any(map(has_adapter, kinds)):
            bound = _converted(adapted, sql, values)
            values, kinds = _converted(Verbatim, sql, bound), _kinds(bound)
        if PLAIN.issuperset(kinds) and (wanted == "local" or self._is_newest()):
            before = self.servers.interruptions
            found = await self._look(sql, bound)
            if found is not None:
                self.trace(sql)
                return Rows.found(found.columns, found.rows)
            if self.servers.interruptions != before:
                raise interrupted()
        return await super().execute(sql, values, consistency)

    async def _look(self, sql: str, values: Values) -> Found | None:
        """Run a query in this thread, with the program's Python functions. None if that fails."""
        names, kept = self.lending.names, self.kept.asked_by(sql)  # a view may read the counters
        known = ANYBODYS if kept is None else state(kept)
        if not names or names.isdisjoint(map(str.lower, sqltext.token_texts(sql))):
            return self._read(self._name, partial(look, sql=sql, parameters=values, state=known))

        def with_functions(connection: object) -> Found | StatementError | None:
            with self.lending.lent(connection):
                found = look(connection, sql, values, known)
                if found is not None or self.lending.error is not None:
                    return found
                return refusal(connection, sql, values, known)  # no server could report this error

        for _ in range(LOOKS):
            found = self._read(self._name, with_functions)
            if isinstance(found, StatementError):
                raise from_statement(statement_error(found))
            if found is not None:
                return found
            if self.lending.error is not None:
                text = "user-defined function raised exception"
                raise OperationalError(text, ERROR, "SQLITE_ERROR") from self.lending.error
            # The database is closed, or a write is uncommitted. A read through the member waits for
            # both.
            (await super().execute("SELECT 1", ())).close()
        return None

    def _reads_here(self, sql: str, wanted: str) -> bool:
        if self.closed or self.in_transaction or self._commit_failure or self._member.is_elsewhere:
            return False
        if not self.autocommit:
            if self.isolation_level == "IMMEDIATE":
                return False
            if self.isolation_level == "SERIALIZABLE" and wanted == "linearizable":
                return False  # the next transaction must know which version was read
        return statements.reads(sql) and not asks_connection(sql)

    def _is_newest(self) -> bool:
        """Block until all acknowledged writes are visible on this member.

        Return False on failure.
        """
        try:
            self._member.submit(self._member.newest()).result()
        except (DqliteError, CancelledError):
            return False  # the regular path reports the error
        return True


def _kinds(values: Values) -> set[type]:
    return set(map(type, values.values() if type(values) is dict else values))


def _converted(convert: Callable[[Any], Any], sql: str, values: Values) -> Values:
    """Return the parameters that ``sql`` uses, each passed through ``convert``."""
    if not isinstance(values, dict):
        return [convert(value) for value in values]
    names = statements.parameter_names(sql)
    return {name: convert(values[name]) for name in names if name in values}


def open_async_session(settings: Settings, member: MemberThread) -> Session:
    """Return an asyncio session on an embedded member.

    It never runs SQLite on the caller's loop.
    """
    return Session(settings, Servers(settings, lambda _address: AsyncInsideWire(member)))

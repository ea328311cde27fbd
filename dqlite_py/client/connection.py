"""PEP 249's connection and cursor."""

from __future__ import annotations

import sqlite3
import tempfile
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from os import PathLike
from sqlite3 import PARSE_COLNAMES
from threading import RLock
from types import TracebackType
from typing import Any, Final, Literal, Never, Self, TypeVar

from dqlite_py.client import databases, exceptions, forks
from dqlite_py.client.blob import AsyncBlob, Blob
from dqlite_py.client.feed import AsyncFeed, Feed
from dqlite_py.client.restore import consistent_copy
from dqlite_py.client.rows import NO_ROWS, Description, Row, Rows
from dqlite_py.client.session import Session, Values
from dqlite_py.client.values import shape, without_type
from dqlite_py.client.wire import finish

T = TypeVar("T")
Run = Callable[[Coroutine[Any, Any, Any]], Any]
RowFactory = Callable[[Any, tuple[Any, ...]], Any]
# sqlite3's getlimit(), by category. A value and a statement are as long as an entry of the log lets
# them be; databases can not be attached, and no other thread sorts for a query.
LIMITS: Final = (48 << 20, 4 << 20, 2000, 1000, 500, 250_000_000, 127, 0, 50_000, 32_766, 1000, 0)


def _absent(name: str, instead: str) -> Callable[..., Never]:
    def refuse(*_: Any, **__: Any) -> Never:
        raise exceptions.NotSupportedError(f"{name}() is not there: {instead}")

    refuse.__doc__ = f"Raise NotSupportedError: {instead}."
    return refuse


_COPY = "backup() copies the database into one of sqlite3, which has it"
_COMPUTE = f"select the values and compute with them here; or {_COPY}"
_TUNED = "each server has its own"


class Connection:
    """A database of a cluster. Threads that share a connection take turns, and its transaction.

    Without ``autocommit`` a write begins a transaction, which lasts until ``commit`` or
    ``rollback``. ``TransactionLost`` says that it had no effect and can be run again after
    ``rollback``; ``OutcomeUnknown`` that nobody can tell. As a context manager it commits, or
    rolls back after an exception, and stays open, as in sqlite3.
    """

    Warning = exceptions.Warning
    Error = exceptions.Error
    InterfaceError = exceptions.InterfaceError
    DatabaseError = exceptions.DatabaseError
    DataError = exceptions.DataError
    OperationalError = exceptions.OperationalError
    IntegrityError = exceptions.IntegrityError
    InternalError = exceptions.InternalError
    ProgrammingError = exceptions.ProgrammingError
    NotSupportedError = exceptions.NotSupportedError

    def __init__(self, session: Session, run: Run = finish) -> None:
        self.session = session
        self.row_factory: RowFactory | None = None
        self._run = run
        self._turn = RLock()
        self._waits = False
        forks.watch(self)

    def leave_behind(self) -> None:
        """(in a process just forked) Wait for no thread of the parent's."""
        self._turn, self._waits = RLock(), False

    def run(self, work: Coroutine[Any, Any, Any]) -> Any:
        """Return what comes of ``work``, when it is this thread's turn."""
        if self._run is not finish:  # all is one thread's there
            return self._run(work)
        with self._turn:
            if self._waits:  # a handler of a signal, or a callback, of this very thread
                work.close()
                raise exceptions.ProgrammingError("the connection waits for a server: use another")
            self._waits = True
            try:
                return finish(work)
            finally:
                self._waits = False

    @property
    def autocommit(self) -> int:
        """Whether each statement is a transaction of its own; setting it to True commits.

        Otherwise sqlite3's -1, which is false here: ``isolation_level`` decides.
        """
        return self.session.control

    @autocommit.setter
    def autocommit(self, value: int) -> None:
        if value is True and not self.session.autocommit and self.in_transaction:
            self.commit()
        self.session.set_control(value)

    @property
    def isolation_level(self) -> str | None:
        """``DEFERRED``: a transaction holds up other writers from its first write on.

        ``IMMEDIATE``: from its first statement on, so that what it reads stays true. None: each
        statement is a transaction of its own, unless ``BEGIN`` was said.
        """
        return None if self.session.autocommit else self.session.isolation_level

    @isolation_level.setter
    def isolation_level(self, value: str | None) -> None:
        level = self.session.settings.with_changes(isolation_level=value).isolation_level
        if level is None and not self.session.autocommit and self.in_transaction:
            self.commit()
        self.session.autocommit, self.session.isolation_level = level is None, level

    @property
    def text_factory(self) -> Any:
        """What makes a text of a row: ``str``, or anything that takes its UTF-8."""
        return self.session.text_factory

    @text_factory.setter
    def text_factory(self, value: Any) -> None:
        self.session.text_factory = value

    @property
    def total_changes(self) -> int:
        """How many rows this connection has changed."""
        return int(self.session.kept.state.total_changes)

    @property
    def in_transaction(self) -> bool:
        """Whether a transaction is open."""
        return self.session.in_transaction

    @property
    def closed(self) -> bool:
        """Whether ``close`` was called."""
        return self.session.closed

    def cursor(self, factory: Any = None) -> Any:
        """Return a new cursor, or what ``factory`` makes of the connection."""
        if self.session.closed:
            raise exceptions.ProgrammingError(exceptions.CLOSED)
        return Cursor(self) if factory is None else factory(self)

    def execute(
        self, sql: str, parameters: Values = (), *, consistency: str | None = None
    ) -> Cursor:
        """Return a new cursor that has run this statement."""
        cursor: Cursor = self.cursor()
        return cursor.execute(sql, parameters, consistency=consistency)

    def executemany(self, sql: str, parameters: Iterable[Values]) -> Cursor:
        """Return a new cursor that has run this statement for each of ``parameters``."""
        cursor: Cursor = self.cursor()
        return cursor.executemany(sql, parameters)

    def executescript(self, script: str) -> Cursor:
        """Commit, then run all statements of ``script``, all of them or none."""
        cursor: Cursor = self.cursor()
        return cursor.executescript(script)

    def blobopen(
        self, table: str, column: str, row: int, *, readonly: bool = False, name: str = "main"
    ) -> Blob:
        """Return a blob to be read and written in pieces; ``zeroblob(N)`` makes one of N bytes."""
        if name != "main":
            raise exceptions.OperationalError(f"no such table: {name}.{table}")
        blob = AsyncBlob(self.session, table, column, row, readonly=readonly)
        return Blob(self.run(blob.open()), self.run)

    def changes(self, *tables: str, since: str = "") -> Feed:
        """Return the transactions that are committed from now on, or behind a position, in order.

        ``tables`` are those to be told of, none for all. Raises OperationalError if the database
        keeps no changes, or not those behind ``since`` any more. See ``AsyncFeed``.
        """
        feed = AsyncFeed(self.session.servers.beside(), self.session.settings, tables, since)
        return Feed(feed, self._run)

    def iterdump(self, *, filter: str | None = None) -> Iterator[str]:  # noqa: A002 - sqlite3's
        """Yield the statements that recreate the database, as this connection sees it.

        Inside a transaction that includes its uncommitted changes. Otherwise the dump shows one
        committed state. ``filter`` is a LIKE pattern for tables, indexes, triggers and views.
        """
        from dqlite_py.client import dump  # few programs need it, and it loads apsw

        with ExitStack() as stack:
            if self.in_transaction:
                query = dump.through(self)
            else:
                query = stack.enter_context(dump.reading(stack.enter_context(self._copied())))
            names = (dump.matching(query, filter) or [""]) if filter else ()
            yield from dump.in_transaction(dump.statements(query, names))

    def backup(self, target: sqlite3.Connection | Connection, **how: Any) -> None:
        """Copy the database, as it was committed at one moment, into one of sqlite3 or of ours.

        ``how`` is what sqlite3's ``backup`` takes besides.
        """
        if target is self:
            raise ValueError("target cannot be the same connection instance")
        with self._copied() as path, closing(sqlite3.connect(path)) as copy:
            if isinstance(target, Connection):
                target.restore(copy)
            else:
                copy.backup(target, **how)

    def restore(
        self,
        source: sqlite3.Connection | str | PathLike[str],
        told: Callable[[int], Any] = lambda _: None,
    ) -> None:
        """Replace the whole database with a SQLite database, in one transaction.

        ``source`` is a connection of sqlite3 or the path of a file. Rowids, virtual tables and
        statistics are preserved. ``told`` is called now and then with the number of bytes uploaded.
        Raises OutcomeUnknown if the restore may have taken effect; any other error changes nothing.
        """
        if self.in_transaction:
            raise exceptions.ProgrammingError("a transaction is open: commit or roll back before")
        with consistent_copy(source) as path:
            self.run(self.session.restore(path, told))

    @contextmanager
    def _copied(self) -> Iterator[str]:
        with tempfile.NamedTemporaryFile(suffix=".sqlite") as file:
            session = self.session
            name = session.settings.database
            self.run(databases.copy(session.servers, name, file.write))
            file.flush()
            databases.take_over(file.name)
            yield file.name

    def getlimit(self, category: int) -> int:
        """Return one of SQLite's limits. Raises ProgrammingError for an unknown category."""
        if not 0 <= category < len(LIMITS):
            raise exceptions.ProgrammingError("'category' is out of bounds")
        return LIMITS[category]

    def set_trace_callback(self, callback: Callable[[str], Any] | None) -> None:
        """Let ``callback`` be told of each statement, as it was written; None: nobody."""
        self.session.trace = callback or (lambda _statement: None)

    def set_progress_handler(self, handler: Callable[[], Any] | None, n: int) -> None:
        """Take None; raise NotSupportedError for a handler: ``interrupt`` ends a statement."""
        del n
        if handler is not None:
            raise exceptions.NotSupportedError(
                "set_progress_handler() is not there: interrupt() ends a statement, from any thread"
            )

    def set_authorizer(self, authorizer: Callable[..., int] | None) -> None:
        """Take None; raise NotSupportedError for an authorizer: servers have users and roles."""
        if authorizer is not None:
            raise exceptions.NotSupportedError(
                "set_authorizer() is not there: the servers' users and roles say who may do what, "
                "PRAGMA query_only=ON keeps this connection from writing"
            )

    def create_function(
        self, name: str, narg: int, func: Callable[..., Any] | None, *, deterministic: bool = False
    ) -> None:
        """Let queries call a function in Python; of a member in this process, outside transactions.

        Raises NotSupportedError elsewhere, as the next three do.
        """
        self._lending("create_function").function(name, narg, func, deterministic=deterministic)

    def create_aggregate(self, name: str, n_arg: int, aggregate_class: Any) -> None:
        """Let queries use a class with ``step`` and ``finalize``; see ``create_function``."""
        self._lending("create_aggregate").aggregate(name, n_arg, aggregate_class)

    def create_window_function(self, name: str, num_params: int, aggregate_class: Any) -> None:
        """Let queries use one with ``value`` and ``inverse`` too; see ``create_function``."""
        self._lending("create_window_function").window(name, num_params, aggregate_class)

    def create_collation(self, name: str, callback: Callable[[str, str], int] | None) -> None:
        """Let queries order texts by a function in Python; see ``create_function``."""
        self._lending("create_collation").collation(name, callback)

    def _lending(self, asked: str) -> Any:
        if self.session.lending is None:
            raise exceptions.NotSupportedError(f"{asked}() is not there: {_COMPUTE}")
        return self.session.lending

    load_extension = _absent("load_extension", f"FTS5, R*Tree and JSON are there; or {_COPY}")
    enable_load_extension = _absent("enable_load_extension", "there are no extensions to load")
    setlimit = _absent("setlimit", _TUNED)
    getconfig = _absent("getconfig", _TUNED)
    setconfig = _absent("setconfig", f"{_TUNED}; PRAGMA foreign_keys is a connection's")
    serialize = _absent("serialize", _COPY)
    deserialize = _absent("deserialize", "executescript() takes what iterdump() gives")

    def interrupt(self) -> None:
        """(any thread) Let the statement that runs end with OperationalError: interrupted.

        As in SQLite, a transaction goes on if that was a query, and is undone if it was a write.
        Raises OperationalError if no server can be told.
        """
        self._run(self.session.interrupt())  # out of turn

    def commit(self) -> None:
        """Commit the open transaction. Raises TransactionLost or OutcomeUnknown.

        After an interrupted call, another call completes the commit or reports why it cannot.
        """
        self.run(self.session.commit())

    def rollback(self) -> None:
        """Undo the open transaction."""
        self.run(self.session.rollback())

    def close(self) -> None:
        """Undo what is open and end the connection."""
        self._run(self.session.close())  # out of turn: it ends what others wait for

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> Literal[False]:
        if kind is not None:
            self.rollback()
            return False
        try:
            self.commit()
        except BaseException:
            if self.in_transaction and not self.closed:
                self.rollback()
            raise
        return False


def opened(session: Session, factory: type[Connection] = Connection) -> Connection:
    """Return a connection whose database has answered; raises as ``Session.connect`` does."""
    connection = factory(session)
    try:
        finish(session.connect())
    except BaseException:
        connection.close()
        raise
    return connection


class CursorState:
    """What a cursor shows of its last statement; the asyncio twin's too."""

    def __init__(self, session: Session, row_factory: RowFactory | None) -> None:
        self.arraysize = 1
        self.rowcount = -1  # of rows that the last statement has changed, if it was to change any
        self.lastrowid: int | None = None
        self.row_factory = row_factory
        self._session = session
        self._rows: Rows | None = NO_ROWS
        self._description: Description | None = None
        self._shape: Callable[[tuple[Any, ...]], tuple[Any, ...]] | None = None

    @property
    def description(self) -> Description | None:
        """A tuple for each column, its name first and its declared type second; None if no rows."""
        return self._description

    def _open(self) -> Rows:
        if self._rows is None:
            raise exceptions.ProgrammingError("the cursor is closed")
        if self._session.closed:
            raise exceptions.ProgrammingError(exceptions.CLOSED)
        return self._rows

    def _forget(self) -> None:
        self._open().close()
        self._description, self.rowcount = None, -1

    def _show(self, rows: Rows) -> None:
        self._rows = rows
        self.rowcount = rows.changed
        description, self._shape = rows.description, None
        if description is not None:
            session = self._session
            detect_types = session.settings.detect_types
            if detect_types or session.text_factory is not str:
                self._shape = shape(description, session.text_factory, detect_types)
                if detect_types & PARSE_COLNAMES:
                    description = tuple((without_type(one[0]), *one[1:]) for one in description)
        self._description = description
        if rows.last_insert_rowid is not None:
            self.lastrowid = rows.last_insert_rowid

    def _made(self, rows: list[tuple[Any, ...]]) -> list[Any]:
        if self._shape is not None:
            rows = list(map(self._shape, rows))
        factory = self.row_factory
        if factory is sqlite3.Row:  # it takes rows of its own cursors only
            factory = Row
        return rows if factory is None else [factory(self, row) for row in rows]

    def _end(self) -> None:
        if self._rows is not None:
            self._rows.close()
            self._rows = None


class Cursor(CursorState):
    """One statement at a time, and its rows as they arrive."""

    def __init__(self, connection: Connection) -> None:
        super().__init__(connection.session, connection.row_factory)
        self.connection = connection
        self.run: Run = connection.run

    def execute(self, sql: str, parameters: Values = (), *, consistency: str | None = None) -> Self:
        """Run a statement; ``?`` takes values by position, ``:name`` from a mapping.

        ``consistency`` is for this read alone; the connection's own holds without it. A read within
        an open transaction sees what that has written.
        """
        if self._rows is not NO_ROWS:
            self._forget()
        self._show(self.connection.run(self._session.execute(sql, parameters, consistency)))
        return self

    def executemany(self, sql: str, parameters: Iterable[Values]) -> Self:
        """Run a writing statement for each of ``parameters``, all in one transaction."""
        self._forget()
        self._show(self.connection.run(self._session.execute_many(sql, parameters)))
        return self

    def executescript(self, script: str) -> Self:
        """See ``Connection.executescript``."""
        self._forget()
        self.connection.run(self._session.execute_script(script))
        self._show(Rows())
        return self

    def fetchone(self) -> Any:
        """Return the next row, None after the last."""
        return next(self, None)

    def fetchmany(self, size: int | None = None) -> list[Any]:
        """Return the next ``size`` rows (default: ``arraysize``), fewer at the end."""
        return self._made(self.run(self._open().take(self.arraysize if size is None else size)))

    def fetchall(self) -> list[Any]:
        """Return all rows that are left."""
        rows = self._open()
        rest = rows.rest_here()
        return self._made(self.run(rows.take()) if rest is None else rest)

    def close(self) -> None:
        """Let go of the rows; the cursor can not be used again."""
        self._end()

    def setinputsizes(self, sizes: Sequence[Any]) -> None:
        """Do nothing: SQLite needs no sizes."""

    def setoutputsize(self, size: int, column: int | None = None) -> None:
        """Do nothing: SQLite needs no sizes."""

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        rows = self._open()
        row = rows.take_here()
        if row is None:
            found = self.run(rows.take(1))
            if not found:
                raise StopIteration
            row = found[0]
        return self._made([row])[0] if self._shape or self.row_factory else row

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

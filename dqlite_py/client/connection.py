"""The blocking connection and cursor of PEP 249."""

from __future__ import annotations

import os
import sqlite3
import tempfile
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from os import PathLike
from sqlite3 import PARSE_COLNAMES
from threading import RLock
from typing import Any, Final, Literal, Never, Self, TypeVar, overload

from dqlite_py.client import backup, exceptions, forks
from dqlite_py.client.blob import AsyncBlob, Blob
from dqlite_py.client.feed import AsyncFeed, Feed
from dqlite_py.client.restore import temporary_database_copy
from dqlite_py.client.rows import NO_ROWS, Description, ResultSet, Row
from dqlite_py.client.scripts import execute_script
from dqlite_py.client.session import DriverSession, ParameterValues
from dqlite_py.client.transport import run_blocking
from dqlite_py.client.values import make_row_converter, strip_column_type

CursorT = TypeVar("CursorT", bound="Cursor")
CoroutineRunner = Callable[[Coroutine[Any, Any, Any]], Any]
T = TypeVar("T")
TextFactory = type[str] | Callable[[bytes], Any]
RowFactory = Callable[[Any, tuple[Any, ...]], Any]
# The values of getlimit(), indexed by category. The sizes of values and statements follow from the
# size of a log entry. Databases cannot be attached, and queries get no worker threads.
SQLITE_LIMITS: Final = (48 << 20, 4 << 20, 2000, 1000, 500, 250_000_000, 127, 0, 50_000, 32_766, 1000, 0)


def _unsupported(name: str, instead: str) -> Callable[..., Never]:
    def refuse(*_: Any, **__: Any) -> Never:
        raise exceptions.NotSupportedError(f"{name}() is not supported: {instead}")

    refuse.__doc__ = f"Raise NotSupportedError: {instead}."
    return refuse


_USE_BACKUP_HINT = "copy the database into a sqlite3 connection with backup(), and use that"
_COMPUTE_HINT = f"servers cannot run Python code. Compute the values in your program, or {_USE_BACKUP_HINT}"
_PER_SERVER_HINT = "SQLite runs on the servers, which control its limits and options"


class ConnectionProperties:
    """The properties that ``Connection`` and ``AsyncConnection`` share."""

    session: DriverSession

    @property
    def text_factory(self) -> TextFactory:
        """The function that converts TEXT values: ``str``, or a callable that takes UTF-8 bytes."""
        factory: TextFactory = self.session.text_factory
        return factory

    @text_factory.setter
    def text_factory(self, value: TextFactory) -> None:
        self.session.text_factory = value

    @property
    def total_changes(self) -> int:
        """The number of rows that this connection has inserted, updated or deleted since it was
        opened.
        """
        return int(self.session.session_state.state.total_changes)

    @property
    def in_transaction(self) -> bool:
        """Whether a transaction is open."""
        return self.session.in_transaction


class Connection(ConnectionProperties):
    """A connection to one database of a cluster, with the interface of ``sqlite3.Connection``.

    Create one with ``dqlite_py.connect`` or ``Node.connect``.

    Unless ``autocommit`` is on, a write begins a transaction, which lasts until ``commit`` or
    ``rollback``. ``TransactionLost`` means that the transaction had no effect: call ``rollback``
    and retry it. ``OutcomeUnknown`` means that a write may or may not have been committed.

    Threads may share a connection: their calls run one at a time, in the same transaction. As a
    context manager, the connection commits at the end of the block, or rolls back after an
    exception, and stays open.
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

    def __init__(self, session: DriverSession, run: CoroutineRunner = run_blocking) -> None:
        self.session = session
        self.row_factory: RowFactory | None = None
        """The function that builds each row of new cursors, such as ``Row``; None yields tuples."""
        self._run = run
        self._lock = RLock()
        self._is_waiting = False
        forks.register_fork_listener(self)

    def leave_behind(self) -> None:
        """In a forked child, give the connection a new lock.

        A thread of the parent may have held the old lock during the fork. The driver calls this
        method itself.
        """
        self._lock, self._is_waiting = RLock(), False

    def run(self, work: Coroutine[Any, Any, Any]) -> Any:
        """Run one of the driver's coroutines under the connection's lock, and return its result.

        This method is meant for the driver's own cursors and blobs.
        """
        if self._run is not run_blocking:  # a greenlet runner uses only one thread
            return self._run(work)
        with self._lock:
            if self._is_waiting:  # re-entered by a signal handler or callback on this thread
                work.close()
                raise exceptions.ProgrammingError(
                    "the connection is busy with another call on this thread: "
                    "use a separate connection in callbacks and signal handlers"
                )
            self._is_waiting = True
            try:
                return run_blocking(work)
            finally:
                self._is_waiting = False

    @property
    def autocommit(self) -> int:
        """Whether each statement commits by itself.

        Setting it to True commits the open transaction.

        If ``isolation_level`` controls transactions, the value is -1
        (``LEGACY_TRANSACTION_CONTROL``), as in ``sqlite3``. Unlike in ``sqlite3``, this -1 is falsy
        whenever writes begin a transaction, so ``if connection.autocommit`` gives the right result.
        """
        return self.session.autocommit_value

    @autocommit.setter
    def autocommit(self, value: int) -> None:
        if value is True and not self.session.autocommit and self.in_transaction:
            self.commit()
        self.session.set_autocommit_value(value)

    @property
    def isolation_level(self) -> str | None:
        """When a transaction begins, and which reads it protects.

        - ``"DEFERRED"``: the first write begins the transaction and blocks other writers.
        - ``"SERIALIZABLE"``: like DEFERRED, but the transaction fails with ``TransactionLost`` if a
          table that was read before its first write has changed since.
        - ``"IMMEDIATE"``: a read also begins the transaction, so the data that it has read cannot
          change.
        - None: each statement commits by itself, unless the program has executed ``BEGIN``.
        """
        return None if self.session.autocommit else self.session.isolation_level

    @isolation_level.setter
    def isolation_level(self, value: str | None) -> None:
        level = self.session.settings.with_changes(isolation_level=value).isolation_level
        if level is None and not self.session.autocommit and self.in_transaction:
            self.commit()
        self.session.autocommit, self.session.isolation_level = level is None, level

    @property
    def closed(self) -> bool:
        """Whether the connection has been closed."""
        return self.session.closed

    @overload
    def cursor(self, factory: None = None) -> Cursor: ...

    @overload
    def cursor(self, factory: Callable[[Self], CursorT]) -> CursorT: ...

    def cursor(self, factory: Callable[[Self], Cursor] | None = None) -> Cursor:
        """Return a new cursor. If ``factory`` is given, return ``factory(connection)`` instead."""
        if self.session.closed:
            raise exceptions.ProgrammingError(exceptions.CLOSED_MESSAGE)
        return Cursor(self) if factory is None else factory(self)

    def execute(self, sql: str, parameters: ParameterValues = (), *, consistency: str | None = None) -> Cursor:
        """Run one statement on a new cursor, and return that cursor. See ``Cursor.execute``."""
        return self.cursor().execute(sql, parameters, consistency=consistency)

    def executemany(self, sql: str, parameters: Iterable[ParameterValues]) -> Cursor:
        """Run a write statement once for each item of ``parameters``, and return the new cursor."""
        return self.cursor().executemany(sql, parameters)

    def executescript(self, script: str) -> Cursor:
        """Commit the open transaction, then run the statements of ``script`` atomically.

        A script that contains BEGIN, COMMIT or SAVEPOINT controls its own transactions. A pragma
        that reads a value or sets an option of the connection splits the script into separately
        committed parts.
        """
        return self.cursor().executescript(script)

    def blobopen(self, table: str, column: str, row: int, *, readonly: bool = False, name: str = "main") -> Blob:
        """Open the blob in ``column`` of the row with rowid ``row`` for incremental reads and
        writes.

        A blob cannot change its size. Create one of N bytes with the SQL function ``zeroblob(N)``.
        """
        if name != "main":
            raise exceptions.OperationalError(f"no such table: {name}.{table}")
        blob = AsyncBlob(self.session, table, column, row, readonly=readonly)
        return Blob(self.run(blob.open()), self.run)

    def changes(self, *tables: str, since: str = "") -> Feed:
        """Open a change feed: an iterator of the database's committed transactions, in commit
        order.

        The feed reports changes to ``tables``, or to all tables if none is named. It starts after
        the position ``since``, or at the present if that is empty. Raises OperationalError if the
        change log is not enabled (``PRAGMA change_log``) or no longer reaches back to ``since``.
        ``AsyncFeed`` describes the guarantees.
        """
        feed = AsyncFeed(self.session.servers.clone(), self.session.settings, tables, since)
        return Feed(feed, self._run)

    def iterdump(self, *, filter: str | None = None) -> Iterator[str]:  # noqa: A002 - sqlite3's
        """Yield the SQL statements that recreate the database, as this connection sees it.

        Inside a transaction, the dump includes the uncommitted changes. Otherwise it shows one
        committed state. ``filter`` is a LIKE pattern for the names of the tables, indexes, triggers
        and views to dump.
        """
        from dqlite_py.client import dump  # few programs need it, and it loads apsw

        with ExitStack() as stack:
            if self.in_transaction:
                query = dump.session_query_function(self.session, self.run)
            else:
                query = stack.enter_context(dump.open_file_query_function(stack.enter_context(self._temporary_copy())))
            names = (dump.schema_names_matching(query, filter) or [""]) if filter else ()
            yield from dump.wrap_in_transaction(dump.dump_statements(query, names))

    def backup(self, target: sqlite3.Connection | Connection, **how: Any) -> None:
        """Copy a consistent snapshot of the committed database into ``target``.

        ``target`` is a connection of ``sqlite3`` or of this driver. For a ``sqlite3`` target,
        further keyword arguments are passed to ``sqlite3.Connection.backup``.
        """
        if target is self:
            raise ValueError("target cannot be the same connection instance")
        with self._temporary_copy() as path, closing(sqlite3.connect(path)) as copy:
            if isinstance(target, Connection):
                target.restore(copy)
            else:
                copy.backup(target, **how)

    def restore(
        self, source: sqlite3.Connection | str | PathLike[str], told: Callable[[int], Any] = lambda _: None
    ) -> None:
        """Replace the whole database with a SQLite database, in one transaction.

        ``source`` is a ``sqlite3`` connection or the path of a file. Rowids, virtual tables and
        statistics are preserved. ``told`` is a progress callback, which receives the number of
        bytes uploaded so far.

        Raises OutcomeUnknown if the restore may have taken effect. After any other error the
        database is unchanged.
        """
        if self.in_transaction:
            raise exceptions.ProgrammingError("cannot restore inside a transaction: commit or roll back first")
        with temporary_database_copy(source) as path:
            self.run(self.session.restore(path, told))

    @contextmanager
    def _temporary_copy(self) -> Iterator[str]:
        # Not a NamedTemporaryFile, which SQLite cannot open a second time on Windows.
        with tempfile.TemporaryDirectory(prefix="dqlite-py-") as directory:
            path = os.path.join(directory, "copy.sqlite")
            with open(path, "wb") as file:
                self.run(backup.download_database(self.session.servers, self.session.settings.database, file.write))
            backup.drop_internal_tables(path)
            yield path

    def getlimit(self, category: int) -> int:
        """Return one of SQLite's limits. Raises ProgrammingError for an unknown category."""
        if not 0 <= category < len(SQLITE_LIMITS):
            raise exceptions.ProgrammingError("'category' is out of bounds")
        return SQLITE_LIMITS[category]

    def set_trace_callback(self, callback: Callable[[str], Any] | None) -> None:
        """Call ``callback`` with the text of each statement, without its parameters; None disables
        it.
        """
        self.session.trace = callback or (lambda _statement: None)

    def set_progress_handler(self, handler: Callable[[], Any] | None, n: int) -> None:
        """Reject a progress handler with NotSupportedError, because statements run on a server.

        ``None`` is accepted, for compatibility with ``sqlite3``. Use ``interrupt`` to stop a
        statement.
        """
        del n
        if handler is not None:
            raise exceptions.NotSupportedError(
                "set_progress_handler() is not supported: call interrupt() from another thread to stop a statement"
            )

    def set_authorizer(self, authorizer: Callable[..., int] | None) -> None:
        """Reject an authorizer callback with NotSupportedError, because statements run on a server.

        ``None`` is accepted, for compatibility with ``sqlite3``. Use the cluster's users and roles
        to restrict access.
        """
        if authorizer is not None:
            raise exceptions.NotSupportedError(
                "set_authorizer() is not supported: restrict access with the cluster's users and roles, "
                "or make this connection read-only with PRAGMA query_only=ON"
            )

    def create_function(
        self, name: str, narg: int, func: Callable[..., Any] | None, *, deterministic: bool = False
    ) -> None:
        """Register a Python function for use in SQL queries.

        This works only on a connection to a server that is embedded in this process
        (``Node.connect``), and only for queries outside a transaction. Any other connection raises
        NotSupportedError.
        """
        self._app_functions("create_function").set_function(name, narg, func, deterministic=deterministic)

    def create_aggregate(self, name: str, n_arg: int, aggregate_class: Callable[..., Any] | None) -> None:
        """Register an aggregate function: a class with the methods ``step`` and ``finalize``.

        The restrictions of ``create_function`` apply.
        """
        self._app_functions("create_aggregate").set_aggregate(name, n_arg, aggregate_class)

    def create_window_function(self, name: str, num_params: int, aggregate_class: Callable[..., Any] | None) -> None:
        """Register a window function: a class with ``step``, ``value``, ``inverse`` and
        ``finalize``.

        The restrictions of ``create_function`` apply.
        """
        self._app_functions("create_window_function").set_window_function(name, num_params, aggregate_class)

    def create_collation(self, name: str, callback: Callable[[str, str], int] | None) -> None:
        """Register a Python function that compares two strings as a collation.

        The restrictions of ``create_function`` apply.
        """
        self._app_functions("create_collation").set_collation(name, callback)

    def _app_functions(self, method: str) -> Any:
        if self.session.app_functions is None:
            raise exceptions.NotSupportedError(f"{method}() is not supported: {_COMPUTE_HINT}")
        return self.session.app_functions

    load_extension = _unsupported(
        "load_extension", f"FTS5, R*Tree and JSON are built in. For others, {_USE_BACKUP_HINT}"
    )
    enable_load_extension = _unsupported("enable_load_extension", "servers cannot load extensions")
    setlimit = _unsupported("setlimit", _PER_SERVER_HINT)
    getconfig = _unsupported("getconfig", _PER_SERVER_HINT)
    setconfig = _unsupported("setconfig", f"{_PER_SERVER_HINT}. Use PRAGMA foreign_keys to enforce foreign keys")
    serialize = _unsupported("serialize", _USE_BACKUP_HINT)
    deserialize = _unsupported("deserialize", "use restore() with a sqlite3 connection or a file")

    def interrupt(self) -> None:
        """Interrupt the running statement, which raises OperationalError. Any thread may call this.

        As in SQLite, the open transaction continues after an interrupted query, and is rolled back
        after an interrupted write. Raises OperationalError if no server can be reached.
        """
        self._run(self.session.interrupt())  # bypasses the lock, which the statement holds

    def commit(self) -> None:
        """Commit the open transaction, if there is one.

        Raises TransactionLost if the transaction had no effect, or OutcomeUnknown if it may have
        been committed. If the call is interrupted, for example by KeyboardInterrupt, call it again
        to complete the commit or learn why it failed.
        """
        self.run(self.session.commit())

    def rollback(self) -> None:
        """Roll back the open transaction, if there is one."""
        self.run(self.session.rollback())

    def close(self) -> None:
        """Close the connection. An open transaction is rolled back."""
        self._run(self.session.close())  # bypasses the lock, to cancel other threads' calls

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> Literal[False]:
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


def open_connection(session: DriverSession, factory: type[Connection] = Connection) -> Connection:
    """Wrap a session in a connection and check that its database responds.

    Raises OperationalError if no server responds or the database does not exist.
    """
    connection = factory(session)
    try:
        run_blocking(session.connect())
    except BaseException:
        connection.close()
        raise
    return connection


class CursorState:
    """The state of a cursor's last statement, shared by ``Cursor`` and ``AsyncCursor``."""

    def __init__(self, session: DriverSession, row_factory: RowFactory | None) -> None:
        self.arraysize: int = 1
        """The number of rows that ``fetchmany`` returns by default."""
        self.rowcount: int = -1
        """The number of rows that the last INSERT, UPDATE or DELETE changed; otherwise -1."""
        self.lastrowid: int | None = None
        """The rowid of the row that ``execute`` last inserted through this cursor."""
        self.row_factory: RowFactory | None = row_factory
        """The function that builds each row; initially that of the connection."""
        self._session = session
        self._rows: ResultSet | None = NO_ROWS
        self._description: Description | None = None
        self._convert_row: Callable[[tuple[Any, ...]], tuple[Any, ...]] | None = None

    @property
    def description(self) -> Description | None:
        """The columns of the last result, or None if the statement returns no columns.

        Each column is a 7-tuple of its name, its declared type (or None), and five times None.
        """
        return self._description

    def _require_rows(self) -> ResultSet:
        if self._rows is None:
            raise exceptions.ProgrammingError("the cursor is closed")
        if self._session.closed:
            raise exceptions.ProgrammingError(exceptions.CLOSED_MESSAGE)
        return self._rows

    def _reset(self) -> None:
        self._require_rows().close()
        self._description, self.rowcount = None, -1

    def _set_result(self, rows: ResultSet) -> None:
        self._rows = rows
        self.rowcount = rows.rowcount
        description, self._convert_row = rows.description, None
        if description is not None:
            session = self._session
            detect_types = session.settings.detect_types
            if detect_types or session.text_factory is not str:
                self._convert_row = make_row_converter(description, session.text_factory, detect_types)
                if detect_types & PARSE_COLNAMES:
                    description = tuple((strip_column_type(one[0]), *one[1:]) for one in description)
        self._description = description
        if rows.last_insert_rowid is not None:
            self.lastrowid = rows.last_insert_rowid

    def _convert_rows(self, rows: list[tuple[Any, ...]]) -> list[Any]:
        if self._convert_row is not None:
            rows = list(map(self._convert_row, rows))
        factory = self.row_factory
        if factory is sqlite3.Row:  # sqlite3.Row accepts only sqlite3's own cursors
            factory = Row
        return rows if factory is None else [factory(self, row) for row in rows]

    def _close_rows(self) -> None:
        if self._rows is not None:
            self._rows.close()
            self._rows = None


class Cursor(CursorState):
    """A PEP 249 cursor, which runs one statement at a time and streams its rows.

    Iterate over the cursor, or call its fetch methods. A row is a tuple unless ``row_factory`` is
    set. As a context manager, the cursor closes itself at the end of the block.
    """

    def __init__(self, connection: Connection) -> None:
        super().__init__(connection.session, connection.row_factory)
        self.connection: Connection = connection
        """The connection that created this cursor."""
        self.run: CoroutineRunner = connection.run

    def execute(self, sql: str, parameters: ParameterValues = (), *, consistency: str | None = None) -> Self:
        """Run one statement, and return this cursor.

        ``parameters`` is a sequence for ``?`` placeholders, or a mapping for ``:name``
        placeholders. ``consistency`` (``"linearizable"``, ``"bounded(SECONDS)"`` or ``"local"``)
        overrides the connection's setting for this read. A read inside a transaction always sees
        that transaction's writes.
        """
        if self._rows is not NO_ROWS:
            self._reset()
        self._set_result(self.connection.run(self._session.execute(sql, parameters, consistency)))
        return self

    def executemany(self, sql: str, parameters: Iterable[ParameterValues]) -> Self:
        """Run a write statement once for each item of ``parameters``, all in one transaction."""
        self._reset()
        self._set_result(self.connection.run(self._session.execute_many(sql, parameters)))
        return self

    def executescript(self, script: str) -> Self:
        """Commit the open transaction, then run an SQL script. See ``Connection.executescript``."""
        self._reset()
        self.connection.run(execute_script(self._session, script))
        self._set_result(ResultSet())
        return self

    def fetchone(self) -> Any:
        """Return the next row, or None if no rows remain."""
        return next(self, None)

    def fetchmany(self, size: int | None = None) -> list[Any]:
        """Return the next ``size`` rows (default: ``arraysize``), or fewer if the result ends."""
        return self._convert_rows(self.run(self._require_rows().fetch(self.arraysize if size is None else size)))

    def fetchall(self) -> list[Any]:
        """Return all remaining rows."""
        rows = self._require_rows()
        rest = rows.pop_all_if_complete()
        return self._convert_rows(self.run(rows.fetch()) if rest is None else rest)

    def close(self) -> None:
        """Close the cursor and discard its remaining rows. The cursor cannot be used again."""
        self._close_rows()

    def setinputsizes(self, sizes: Sequence[Any]) -> None:
        """Do nothing. PEP 249 requires this method, but SQLite needs no size hints."""

    def setoutputsize(self, size: int, column: int | None = None) -> None:
        """Do nothing. PEP 249 requires this method, but SQLite needs no size hints."""

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        rows = self._require_rows()
        row = rows.pop_buffered_row()
        if row is None:
            fetched = self.run(rows.fetch(1))
            if not fetched:
                raise StopIteration
            row = fetched[0]
        return self._convert_rows([row])[0] if self._convert_row or self.row_factory else row

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

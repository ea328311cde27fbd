"""The blocking connection and cursor of PEP 249."""

from __future__ import annotations

import os
import sqlite3
import tempfile
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from operator import index
from os import PathLike
from sqlite3 import PARSE_COLNAMES
from threading import RLock
from typing import Any, Final, Literal, Never, Self, TypeVar, cast, overload

from dqlite_py.client.batches import ITERATING
from dqlite_py.client.blob import AsyncBlob, Blob
from dqlite_py.client.emulation import Sqlite3Emulation
from dqlite_py.client.extensions import require_extension
from dqlite_py.client.feed import AsyncFeed, Feed
from dqlite_py.client.network import open_session
from dqlite_py.client.progress import with_progress_handler
from dqlite_py.client.tracing import trace_statement
from dqlite_py.pb.sql_pb2 import Function
from dqlite_py.sql.session import backup, exceptions, forks
from dqlite_py.sql.session.restore import refuse_empty_file, temporary_database_copy
from dqlite_py.sql.session.rows import NO_ROWS, Description, ResultSet, Row
from dqlite_py.sql.session.session import Session
from dqlite_py.sql.session.settings import Settings
from dqlite_py.sql.session.statements import ParameterValues
from dqlite_py.sql.session.states import State
from dqlite_py.sql.session.transport import run_blocking
from dqlite_py.sql.session.values import make_row_converter, strip_column_type

CursorT = TypeVar("CursorT", bound="Cursor")
CoroutineRunner = Callable[[Coroutine[Any, Any, Any]], Any]
T = TypeVar("T")
TextFactory = type[str] | Callable[[bytes], Any]
RowFactory = Callable[[Any, tuple[Any, ...]], Any]
# The values of getlimit(), indexed by category. The sizes of values and statements follow from the
# size of a log entry. Databases cannot be attached, and queries get no worker threads.
SQLITE_LIMITS: Final = (48 << 20, 4 << 20, 2000, 1000, 500, 250_000_000, 127, 0, 50_000, 32_766, 1000, 0)
# The arguments that sqlite3.connect() accepts by position after the database, in order.
POSITIONAL_ARGUMENTS: Final = (
    "timeout", "detect_types", "isolation_level", "check_same_thread", "factory",
    "cached_statements", "uri",
)  # fmt: skip


def _unsupported(name: str, instead: str) -> Callable[..., Never]:
    def refuse(*_: Any, **__: Any) -> Never:
        raise exceptions.NotSupportedError(f"{name}() is not supported: {instead}")

    refuse.__doc__ = f"Raise NotSupportedError: {instead}."
    return refuse


_OMITTED: Final[Any] = object()
_PER_SERVER_HINT = "SQLite runs on the servers, which control its options"


class Target(str):
    """The name of a database, together with the means to open a session on it.

    As in ``sqlite3``, a connection factory receives the database as its first argument and passes
    it on to ``Connection.__init__``. This class carries what a URL cannot express past the factory.
    """

    __slots__ = ("open_session",)
    open_session: Callable[[dict[str, Any]], Session]  # takes the settings


def url_settings(url: str | PathLike[str], given: dict[str, Any]) -> Settings:
    """Return the settings of a URL and of keyword arguments. Raises InterfaceError if invalid."""
    settings = Settings.parse(os.fsdecode(url), **given)
    if not settings.database:
        raise exceptions.InterfaceError("the URL names no database; add its name, as in dqlite://HOST/DATABASE")
    return settings


def named_arguments(arguments: Sequence[Any], keywords: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments of ``sqlite3.connect`` after the database, by name."""
    if len(arguments) > len(POSITIONAL_ARGUMENTS):
        raise TypeError(f"connect() takes at most {len(POSITIONAL_ARGUMENTS) + 1} positional arguments")
    return {**dict(zip(POSITIONAL_ARGUMENTS, arguments, strict=False)), **keywords}


class _Uninitialized:
    """The value of an attribute before ``__init__`` has set it. Reading it raises sqlite3's error."""

    def __init__(self, class_name: str) -> None:
        self._class_name = class_name

    def __get__(self, instance: object, _owner: type) -> Any:
        if instance is None:
            return self
        raise exceptions.ProgrammingError(f"Base {self._class_name}.__init__ not called.")


class ConnectionProperties:
    """The properties and methods that ``Connection`` and ``AsyncConnection`` share."""

    session: Session = cast(Any, _Uninitialized("Connection"))
    emulation: Sqlite3Emulation = cast(Any, _Uninitialized("Connection"))

    @property
    def text_factory(self) -> TextFactory:
        """The function that converts TEXT values: ``str``, or a callable that takes UTF-8 bytes."""
        factory: TextFactory = self.emulation.text_factory
        return factory

    @text_factory.setter
    def text_factory(self, value: TextFactory) -> None:
        self.emulation.text_factory = value

    @property
    def total_changes(self) -> int:
        """The number of rows that this connection has inserted, updated or deleted since it was
        opened.
        """
        self._flush_batches()
        return int(self.session.session_state.state.total_changes)

    @property
    def in_transaction(self) -> bool:
        """Whether a transaction is open."""
        self._flush_batches()
        return self.session.in_transaction

    def _flush_batches(self) -> None:
        """Run the pending parameter sets, if the caller is the iterator of ``executemany`` and can wait."""

    def _require_open(self) -> None:
        if self.session.closed:
            raise exceptions.ProgrammingError(exceptions.CLOSED_MESSAGE)

    def create_function(
        self, name: str, narg: int, func: Callable[..., Any] | None, *, deterministic: bool = False
    ) -> None:
        """Register a Python function for use in SQL, or remove it if ``func`` is None.

        The function runs in this program, and each call costs a round trip to the server. It must
        return within 10 seconds, and must not use this connection. If it is ``deterministic``, a
        statement calls it only once for the same arguments, and an index may use it.
        """
        self._register(Function.SCALAR, name, narg, func, deterministic=deterministic)

    def create_aggregate(self, name: str, n_arg: int, aggregate_class: Callable[..., Any] | None) -> None:
        """Register an aggregate function: a class with the methods ``step`` and ``finalize``.

        It runs as described for ``create_function``.
        """
        self._register(Function.AGGREGATE, name, n_arg, aggregate_class)

    def create_window_function(self, name: str, num_params: int, aggregate_class: Callable[..., Any] | None) -> None:
        """Register a window function: a class with ``step``, ``value``, ``inverse`` and
        ``finalize``.

        It runs as described for ``create_function``.
        """
        self._register(Function.WINDOW, name, num_params, aggregate_class)

    def create_collation(self, name: str, callback: Callable[[str, str], int] | None) -> None:
        """Register a Python function that compares two strings as a collation.

        It runs as described for ``create_function``. BINARY cannot be replaced.
        """
        self._register(Function.COLLATION, name, 0, callback)

    def _register(self, kind: Any, name: str, argument_count: int, target: Any, *, deterministic: bool = False) -> None:
        self._require_open()
        self.session.functions.register(kind, name, argument_count, target, deterministic=deterministic)

    def set_authorizer(self, authorizer: Callable[..., int] | None) -> None:
        """Call ``authorizer`` for each operation of a statement, as ``sqlite3`` does; None removes it.

        It runs as described for ``create_function``, so every statement becomes slower.
        """
        self._require_open()
        self.session.functions.set_authorizer(authorizer)

    def getlimit(self, category: int) -> int:
        """Return one of SQLite's limits. Raises ProgrammingError for an unknown category."""
        self._require_open()
        if not 0 <= category < len(SQLITE_LIMITS):
            raise exceptions.ProgrammingError("'category' is out of bounds")
        return self.session.functions.limits.get(category, SQLITE_LIMITS[category])

    def setlimit(self, category: int, limit: int, /) -> int:
        """Set one of SQLite's limits for this connection, and return its previous value.

        A limit cannot exceed the servers' own, and a negative ``limit`` changes nothing. While any
        limit but SQLITE_LIMIT_SQL_LENGTH is lowered, every statement is slower. Raises
        NotSupportedError for SQLITE_LIMIT_VDBE_OP.
        """
        previous = self.getlimit(category)
        if index(limit) >= SQLITE_LIMITS[category]:
            self.session.functions.set_limit(category, None)
        elif limit >= 0 and category == sqlite3.SQLITE_LIMIT_VDBE_OP:
            raise exceptions.NotSupportedError("SQLITE_LIMIT_VDBE_OP cannot be lowered: servers limit memory instead")
        elif limit >= 0:
            self.session.functions.set_limit(category, limit)
        return previous


class Connection(ConnectionProperties):
    """A connection to one database of a cluster, with the interface of ``sqlite3.Connection``.

    Create one with ``dqlite_py.connect`` or ``Node.connect``. The constructor takes the arguments
    of ``dqlite_py.connect``, so a subclass can be written like one of ``sqlite3.Connection``.

    Transactions follow the rules of ``sqlite3``: by default, a write begins one, which lasts until
    ``commit`` or ``rollback``. ``TransactionLost`` means that the transaction had no effect: call ``rollback``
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

    _run: CoroutineRunner = staticmethod(run_blocking)

    def __init__(self, database: str | PathLike[str] | Session, *arguments: Any, **settings: Any) -> None:
        if isinstance(database, Session):  # the caller connects it
            self.session = database
        else:
            given = named_arguments(arguments, settings)
            given.pop("factory", None)
            if isinstance(database, Target):
                self.session = database.open_session(given)
            else:
                self.session = open_session(url_settings(database, given))
            _connect_or_close(self.session)
        self.emulation = Sqlite3Emulation(self.session)
        self._progress_handler: tuple[Callable[[], Any], int] | None = None  # with its interval
        self.row_factory: RowFactory | None = None
        """The function that builds each row of new cursors, such as ``Row``; None yields tuples."""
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
        lock = self._lock
        try:  # on Python 3.14, ``with`` keeps the lock if a signal handler raises right after taking it
            lock.acquire()
            was_waiting, was_iterating = self._is_waiting, self.emulation.is_iterating
            if was_waiting and not was_iterating:  # re-entered by a signal handler or callback on this thread
                work.close()
                raise exceptions.ProgrammingError(
                    "the connection is busy with another call on this thread: "
                    "use a separate connection in callbacks and signal handlers"
                )
            try:
                self._is_waiting, self.emulation.is_iterating = True, False
                return run_blocking(work)
            finally:
                self._is_waiting, self.emulation.is_iterating = was_waiting, was_iterating
        finally:
            try:  # noqa: SIM105 - a signal could interrupt ``suppress`` before the release
                lock.release()
            except RuntimeError:  # interrupted while another thread had the lock
                pass

    def _flush_batches(self) -> None:
        if ITERATING.get() and self.emulation.is_iterating:
            self.run(self.emulation.flush_batches())

    def run_statement(self, work: Coroutine[Any, Any, Any]) -> Any:
        """Like ``run``, for a statement or a fetch, which the progress handler may interrupt."""
        handler = self._progress_handler
        if handler is None:
            return self.run(work)
        try:
            return self.run(with_progress_handler(work, *handler, self.interrupt))
        finally:
            work.close()  # it has not started if the connection was busy

    @property
    def autocommit(self) -> int:
        """True if each statement commits by itself, and False if a transaction is always open.

        Setting it to True commits the open transaction.

        If ``isolation_level`` controls transactions, the value is -1
        (``LEGACY_TRANSACTION_CONTROL``), as in ``sqlite3``. Unlike in ``sqlite3``, this -1 is falsy
        whenever writes begin a transaction, so ``if connection.autocommit`` gives the right result.
        """
        return self.emulation.autocommit_value

    @autocommit.setter
    def autocommit(self, value: int) -> None:
        self.run(self.emulation.assign_autocommit(value))

    @property
    def isolation_level(self) -> str | None:
        """How a write begins a transaction, unless ``autocommit`` is True or False.

        - ``"DEFERRED"``, ``"IMMEDIATE"``, ``"EXCLUSIVE"`` or ``""``: as in ``sqlite3``.
        - ``"SERIALIZABLE"``: like DEFERRED, but the transaction fails with ``TransactionLost`` if a
          table that was read before its first write has changed since.
        - None: each statement commits by itself, unless the program has executed ``BEGIN``.
        """
        return self.emulation.level

    @isolation_level.setter
    def isolation_level(self, value: str | None) -> None:
        self.run(self.emulation.assign_isolation_level(value))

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
        self._require_open()
        if factory is None:
            return Cursor(self)
        cursor: object = factory(self)
        if not issubclass(type(cursor), Cursor):
            raise TypeError(f"factory must return a cursor, not {type(cursor).__name__}")
        return cast(Cursor, cursor)

    def execute(self, sql: str, parameters: ParameterValues = (), *, consistency: str | None = None) -> Cursor:
        """Run one statement on a new cursor, and return that cursor. See ``Cursor.execute``."""
        return self.cursor().execute(sql, parameters, consistency=consistency)

    def executemany(self, sql: str, parameters: Iterable[ParameterValues]) -> Cursor:
        """Run a write statement once for each item of ``parameters``, and return the new cursor."""
        return self.cursor().executemany(sql, parameters)

    def executescript(self, script: str) -> Cursor:
        """Run the statements of ``script``, atomically if no transaction is open.

        As in ``sqlite3``, the open transaction is committed first, unless ``autocommit`` is True or
        False. A script that contains BEGIN, COMMIT or SAVEPOINT controls its own transactions. A pragma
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
        blob = AsyncBlob(self.emulation, table, column, row, readonly=readonly)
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
        self._require_open()
        return self._dump(filter)

    def _dump(self, pattern: str | None) -> Iterator[str]:
        from dqlite_py.sql.session import dump  # few programs need it, and it loads apsw

        with ExitStack() as stack:
            if self.emulation.has_used_transaction:
                query = dump.session_query_function(self.session, self.run)
            else:
                query = stack.enter_context(dump.open_file_query_function(stack.enter_context(self._temporary_copy())))
            names = (dump.schema_names_matching(query, pattern) or [""]) if pattern else ()
            yield from dump.dump_statements(query, names)

    def backup(self, target: sqlite3.Connection | Connection, **how: Any) -> None:
        """Copy a consistent snapshot of the committed database into ``target``.

        ``target`` is a connection of ``sqlite3`` or of this driver. Further keyword arguments are
        those of ``sqlite3.Connection.backup``; ``progress`` covers only the local part of the copy.
        """
        if target is self:
            raise ValueError("target cannot be the same connection instance")
        if not hasattr(target, "backup"):
            raise TypeError(f"target must be a connection, not {type(target).__name__}")
        self._require_open()
        with self._temporary_copy() as path, closing(sqlite3.connect(path)) as copy:
            if isinstance(target, Connection):
                backup_to_cluster(copy, target, how)
            else:
                copy.backup(target, **how)

    def serialize(self, *, name: str = "main") -> bytes:
        """Return the committed database as the content of a file, for ``sqlite3.Connection.deserialize``.

        Raises OperationalError inside a transaction, whose changes the result would lack. A Django block
        may call it until it takes the write lock, and gets the latest committed state.
        """
        self._require_open()
        is_reading_block = self.session.policy.advances_snapshots and self.session.state is State.READING
        if name != "main":
            raise exceptions.OperationalError(f"cannot serialize {name!r}: only 'main' can be serialized")
        if self.emulation.has_used_transaction and not is_reading_block:
            raise exceptions.OperationalError("cannot serialize inside a transaction: commit or roll back first")
        with self._temporary_copy() as path:
            with closing(sqlite3.connect(path)) as copy:
                copy.execute("PRAGMA journal_mode = DELETE")  # SQLite cannot deserialize a WAL database
            with open(path, "rb") as file:
                return file.read()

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
        if self.emulation.has_used_transaction:
            raise exceptions.ProgrammingError("cannot restore inside a transaction: commit or roll back first")
        with temporary_database_copy(source) as path:
            self.run(refuse_empty_file(source, self.session.queries))
            self.run(self.session.restore(path, told))

    @contextmanager
    def _temporary_copy(self) -> Iterator[str]:
        # Not a NamedTemporaryFile, which SQLite cannot open a second time on Windows.
        with tempfile.TemporaryDirectory(prefix="dqlite-py-") as directory:
            path = os.path.join(directory, "copy.sqlite")
            with open(path, "wb") as file:
                name, local = self.session.settings.database, self.session.consistency.is_local
                self.run(backup.download_database(self.session.servers, name, file.write, local=local))
            backup.drop_internal_tables(path)
            yield path

    def set_trace_callback(self, callback: Callable[[str], Any] | None, *, expanded: bool = False) -> None:
        """Call ``callback`` with the text of each statement, as it was written; None disables it.

        With ``expanded``, the callback works as in ``sqlite3``: parameter values replace the
        placeholders, and an exception in the callback does not affect the statement.
        """
        functions, category = self.session.functions, sqlite3.SQLITE_LIMIT_LENGTH

        def trace(sql: str, *chunks: Any) -> None:
            assert callback is not None
            if not expanded:
                callback(sql)
                return
            for chunk in chunks or [None]:
                trace_statement(callback, functions.limits.get(category, SQLITE_LIMITS[category]), sql, chunk)

        self.emulation.trace = None if callback is None else trace

    def set_progress_handler(
        self,
        progress_handler: Callable[[], Any] | None = _OMITTED,
        n: int = _OMITTED,
        *,
        handler: Callable[[], Any] | None = _OMITTED,
    ) -> None:
        """Call ``progress_handler`` every 50 ms while a statement or a fetch waits for a server.

        If the handler returns a true value or raises, the statement is interrupted as by
        ``interrupt``. Unlike in ``sqlite3``, the handler runs on another thread and must not use
        the connection, and ``n`` does not count instructions, except that 1 adds a call before each
        statement. None, or ``n`` below 1, removes the handler. Raises NotSupportedError under
        SQLAlchemy's asyncio engine. ``handler`` is another name for ``progress_handler``.
        """
        if n is _OMITTED or (progress_handler is _OMITTED) == (handler is _OMITTED):
            raise TypeError("set_progress_handler() takes one handler and n")
        self._require_open()
        if index(n) <= 0:
            handler = None
        elif handler is _OMITTED:
            handler = progress_handler
        if handler is not None and self._run is not run_blocking:
            raise exceptions.NotSupportedError(
                "set_progress_handler() is not supported with asyncio: use asyncio.timeout() to stop a statement"
            )
        self._progress_handler = None if handler is None else (handler, n)

    def enable_load_extension(self, enable: bool, /) -> None:
        """Do nothing, because ``load_extension`` loads no code."""
        del enable
        self._require_open()

    def load_extension(self, path: str | os.PathLike[str], /, *, entrypoint: str | None = None) -> None:
        """Check that the operator has installed an extension with this file's name on the server.

        The file is not read, and ``entrypoint`` is not used. Raises NotSupportedError if the server
        has no such extension.
        """
        del entrypoint
        self._require_open()
        self.run(require_extension(self.session, os.fspath(path)))

    getconfig = _unsupported("getconfig", _PER_SERVER_HINT)
    setconfig = _unsupported("setconfig", f"{_PER_SERVER_HINT}. Use PRAGMA foreign_keys to enforce foreign keys")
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
        self.run(self.emulation.commit())

    def rollback(self) -> None:
        """Roll back the open transaction, if there is one."""
        self.run(self.emulation.rollback())

    def close(self) -> None:
        """Close the connection. An open transaction is rolled back."""
        self._run(self.session.close())  # bypasses the lock, to cancel other threads' calls

    def __enter__(self) -> Self:
        self._require_open()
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


def backup_to_cluster(source: sqlite3.Connection, target: Connection, options: dict[str, Any]) -> None:
    """Replace the database of ``target``, with the options of ``sqlite3.Connection.backup``."""
    if target.emulation.has_used_transaction:
        raise exceptions.generic_sqlite_error("destination database is in use")  # SQLite's text
    if not options:
        target.restore(source)
        return
    with closing(sqlite3.connect("")) as staged:  # a temporary file
        source.backup(staged, **options)
        target.restore(staged)


def _connect_or_close(session: Session) -> None:
    try:
        run_blocking(session.connect())
    except BaseException:
        run_blocking(session.close())
        raise


def open_connection(session: Session) -> Connection:
    """Check that a session's database responds, and wrap the session in a connection.

    Raises OperationalError if no server responds or the database does not exist.
    """
    _connect_or_close(session)
    return Connection(session)


def call_factory(
    name: str, opener: Callable[[dict[str, Any]], Session], arguments: Sequence[Any], keywords: dict[str, Any]
) -> Connection:
    """Create a connection with the ``factory`` among the arguments, as ``sqlite3.connect`` does.

    The factory receives ``name`` and the arguments that ``sqlite3`` defines. The driver's own
    settings bypass it. ``opener`` returns a session for the combined settings.
    """
    given = named_arguments(arguments, keywords)
    factory: Callable[..., Connection] = given.pop("factory", Connection)
    passed = {key: value for key, value in keywords.items() if key in {*POSITIONAL_ARGUMENTS, "autocommit"}}
    if factory is Connection:
        return open_connection(opener(given))
    if isinstance(factory, type) and not issubclass(factory, Connection):
        raise TypeError(f"factory must be a subclass of dqlite_py.Connection, and {factory.__name__} is not")
    own = {key: value for key, value in keywords.items() if key not in passed}
    target = Target(name)
    target.open_session = lambda settings: opener({**own, **settings})
    return factory(target, *arguments, **passed)


class CursorState:
    """The state of a cursor's last statement, shared by ``Cursor`` and ``AsyncCursor``."""

    _rows: ResultSet | None = cast(Any, _Uninitialized("Cursor"))
    _is_in_use = False  # a converter or the iterator of executemany() is running, and must not use this cursor

    def __init__(self, emulation: Sqlite3Emulation, row_factory: RowFactory | None) -> None:
        self._require_idle()
        self.arraysize: int = 1
        """The number of rows that ``fetchmany`` returns by default."""
        self.rowcount: int = -1
        """The number of rows that the last INSERT, UPDATE or DELETE changed; otherwise -1."""
        self.lastrowid: int | None = None
        """The rowid of the row that ``execute`` last inserted through this cursor."""
        self.row_factory: RowFactory | None = row_factory
        """The function that builds each row; initially that of the connection."""
        self._emulation, self._session = emulation, emulation.session
        self._rows = NO_ROWS
        self._description: Description | None = None
        self._convert_row: Callable[[tuple[Any, ...]], tuple[Any, ...]] | None = None

    @property
    def description(self) -> Description | None:
        """The columns of the last result, or None if the statement returns no columns.

        Each column is a 7-tuple of its name, its declared type (or None), and five times None.
        """
        return self._description

    @property
    def _has_rows_left(self) -> bool:
        return self._rows is not None and self._rows.has_rows_left

    def _require_idle(self) -> None:
        if self._is_in_use:
            raise exceptions.ProgrammingError("Recursive use of cursors not allowed.")  # sqlite3's text

    def _require_rows(self) -> ResultSet:
        if self._rows is None:
            raise exceptions.ProgrammingError("Cannot operate on a closed cursor.")
        if self._is_in_use:
            self._require_idle()
        if self._session.closed:
            raise exceptions.ProgrammingError(exceptions.CLOSED_MESSAGE)
        return self._rows

    def _reset(self) -> None:
        self._require_rows().close()
        self._description, self.rowcount = None, -1

    @contextmanager
    def _iterating(self) -> Iterator[None]:
        """Reset the cursor, and refuse its use by the iterator of ``executemany``."""
        self._reset()
        try:
            self._rows, self._is_in_use = ResultSet(), True
            yield
        finally:
            self._is_in_use = False

    def _set_result(self, rows: ResultSet) -> None:
        self._rows = rows
        self.rowcount = rows.rowcount
        description, self._convert_row = rows.description, None
        if description is not None:
            detect_types, text_factory = self._session.settings.detect_types, self._emulation.text_factory
            if detect_types or text_factory is not str:
                self._convert_row = make_row_converter(description, text_factory, detect_types)
                if detect_types & PARSE_COLNAMES:
                    description = tuple((strip_column_type(one[0]), *one[1:]) for one in description)
        self._description = description
        if rows.last_insert_rowid is not None:
            self.lastrowid = rows.last_insert_rowid

    def _convert_rows(self, rows: list[tuple[Any, ...]]) -> list[Any]:
        if self._convert_row is not None:
            try:
                self._is_in_use = True
                rows = list(map(self._convert_row, rows))
            finally:
                self._is_in_use = False
        factory = self.row_factory
        if factory is sqlite3.Row:  # sqlite3.Row accepts only sqlite3's own cursors
            factory = Row
        return rows if factory is None else [factory(self, row) for row in rows]

    def _close_rows(self) -> None:
        self._require_idle()
        if self._rows is not None:
            self._rows.close()
            self._rows = None


class Cursor(CursorState):
    """A PEP 249 cursor, which runs one statement at a time and streams its rows.

    Iterate over the cursor, or call its fetch methods. A row is a tuple unless ``row_factory`` is
    set. As a context manager, the cursor closes itself at the end of the block.
    """

    def __init__(self, connection: Connection) -> None:
        if not isinstance(connection, Connection):
            raise TypeError(f"a cursor needs a dqlite_py.Connection, not {type(connection).__name__}")
        super().__init__(connection.emulation, connection.row_factory)
        self.connection: Connection = connection
        """The connection that created this cursor."""
        self.run: CoroutineRunner = connection.run_statement

    def execute(self, sql: str, parameters: ParameterValues = (), *, consistency: str | None = None) -> Self:
        """Run one statement, and return this cursor.

        ``parameters`` is a sequence for ``?`` placeholders, or a mapping for ``:name``
        placeholders. ``consistency`` (``"linearizable"``, ``"bounded(SECONDS)"`` or ``"local"``)
        overrides the connection's setting for this read. A read inside a transaction always sees
        that transaction's writes.
        """
        if self._rows is not NO_ROWS:
            self._reset()
        self._set_result(self.connection.run_statement(self._emulation.execute(sql, parameters, consistency)))
        return self

    def executemany(self, sql: str, parameters: Iterable[ParameterValues]) -> Self:
        """Run a write statement once for each item of ``parameters``, all in one transaction.

        ``parameters`` may be another cursor of this connection, or an iterator that uses the
        connection. Such an iterator sees the effects of the items that it has yielded.
        """
        with self._iterating():
            self._set_result(self.connection.run_statement(self._emulation.execute_many(sql, parameters)))
        return self

    def executescript(self, script: str) -> Self:
        """Run an SQL script. See ``Connection.executescript``."""
        self._reset()
        self.connection.run_statement(self._emulation.execute_script(script))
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

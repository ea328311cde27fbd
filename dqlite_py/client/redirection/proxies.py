"""Replacements for ``sqlite3.connect``, ``sqlite3.Connection`` and ``sqlite3.Cursor``.

A program derives its classes from these before it is known which file they will open. Each instance
therefore either behaves as its base class from ``sqlite3``, or forwards to an object of the driver.
"""

from __future__ import annotations

import _sqlite3
import sqlite3
from collections.abc import Callable
from functools import lru_cache
from typing import Any, Final, cast

from dqlite_py.client.redirection import files
from dqlite_py.lib.sqltext import quote_identifier

# Type checkers cannot follow methods that are replaced at run time.
_LocalConnection: Any = _sqlite3.Connection
_LocalCursor: Any = _sqlite3.Cursor
_FACTORY_POSITION: Final = 4  # among the arguments after the database


class _ProxyType(type):
    """A metaclass under which plain ``sqlite3`` objects remain instances of the replaced classes."""

    def __instancecheck__(cls, instance: object) -> bool:
        return cls.__subclasscheck__(type(instance))

    def __subclasscheck__(cls, subclass: type) -> bool:
        if cls.__module__ == __name__:
            return issubclass(subclass, cls.__mro__[1])
        return super().__subclasscheck__(subclass)


def _remote(instance: object) -> Any:
    """Return the driver's object behind a connection or cursor, or None if it is local.

    ``instance`` may be a plain ``sqlite3`` object, as in ``sqlite3.Cursor.execute(cursor, ...)``.
    """
    return getattr(instance, "_dqlite", None)


def _require_level(level: object) -> None:
    """Raise the errors of ``sqlite3`` for an ``isolation_level``, which include the driver's SERIALIZABLE."""
    _sqlite3.connect(":memory:", isolation_level=cast(Any, level)).close()


def _forward(proxy: type, methods: str, attributes: str) -> None:
    """Define members that use the driver's object if there is one, and else the base class."""
    local = proxy.__mro__[1]

    def method(name: str) -> Callable[..., Any]:
        def call(self: Any, /, *arguments: Any, **keywords: Any) -> Any:
            if _remote(self) is None:
                return getattr(local, name)(self, *arguments, **keywords)
            result = getattr(self._dqlite, name)(*arguments, **keywords)
            return self if result is self._dqlite else result

        call.__name__, call.__doc__ = name, getattr(local, name).__doc__
        return call

    def attribute(name: str) -> property:
        descriptor = getattr(local, name)

        def read(self: Any) -> Any:
            return descriptor.__get__(self) if _remote(self) is None else getattr(self._dqlite, name)

        def write(self: Any, value: Any) -> None:
            if _remote(self) is None:
                descriptor.__set__(self, value)
            else:
                setattr(self._dqlite, name, value)

        return property(read, write)

    for names, define in ((methods, method), (attributes, attribute)):
        for name in names.split():
            if hasattr(local, name):  # some depend on the version of Python
                setattr(proxy, name, define(name))


class Connection(_LocalConnection, metaclass=_ProxyType):  # type: ignore[misc]
    """A ``sqlite3.Connection`` that uses the driver if its file is redirected.

    The base class of a redirected connection stays uninitialized. Code that bypasses these methods,
    such as ``local.backup(redirected)``, therefore fails instead of using an empty database.
    """

    _dqlite: Any = None
    _dqlite_has_autocommit = False  # the argument was given, which makes it an attribute in Python 3.11 too

    def __init__(self, database: Any, *arguments: Any, **keywords: Any) -> None:
        if _remote(self) is not None:  # initialized again
            self._dqlite = None
        redirected = files.find_database(database)
        if redirected is None:
            _LocalConnection.__init__(self, database, *arguments, **keywords)
            return
        from dqlite_py.client.connection import Connection as DriverConnection
        from dqlite_py.client.connection import named_arguments, url_settings
        from dqlite_py.client.redirection.file_emulation import FileEmulation

        settings = {"isolation_level": "", **named_arguments(arguments, keywords)}
        _require_level(settings["isolation_level"])
        if redirected.is_read_only:
            settings["mode"] = "ro"
            files.require_no_data(redirected.path)
        else:
            files.create_placeholder(redirected.path)
        _LocalConnection.row_factory.__set__(self, None)  # reading it while it is unset crashes Python 3.13
        self._dqlite_has_autocommit = "autocommit" in settings
        if not self._dqlite_has_autocommit and url_settings(redirected.url, {}).autocommit:
            settings["isolation_level"] = None  # the URL must not disable the program's commit()
        self._dqlite = remote = DriverConnection(redirected.url, **{"autocommit": -1, **settings})
        remote.emulation = FileEmulation(remote.session, redirected.path)
        if self._dqlite_has_autocommit and not hasattr(_LocalConnection, "autocommit"):
            self.autocommit = remote.autocommit
        self._dqlite_scratch = _sqlite3.connect(":memory:", check_same_thread=False)  # see Cursor

    @property
    def isolation_level(self) -> Any:
        """The value that the program has set, or None in autocommit mode."""
        if _remote(self) is None:
            return _LocalConnection.isolation_level.__get__(self)
        return self._dqlite.isolation_level

    @isolation_level.setter
    def isolation_level(self, level: Any) -> None:
        if _remote(self) is None:
            _LocalConnection.isolation_level.__set__(self, level)
        else:
            _require_level(level)
            self._dqlite.isolation_level = level

    if not hasattr(_LocalConnection, "autocommit"):  # Python 3.11, where programs test whether the attribute exists

        def __setattr__(self, name: str, value: Any) -> None:
            if name == "autocommit" and self._dqlite_has_autocommit:
                self._dqlite.autocommit = value
            elif name == "autocommit" and type(self) is Connection:
                raise AttributeError("'sqlite3.Connection' object has no attribute 'autocommit'")
            super().__setattr__(name, value)

    def set_trace_callback(self, trace_callback: Callable[[str], Any] | None) -> None:
        """Call ``trace_callback`` with each statement and the values of its parameters."""
        if _remote(self) is None:
            _LocalConnection.set_trace_callback(self, trace_callback)
        else:
            self._dqlite.set_trace_callback(trace_callback, expanded=True)

    def cursor(self, factory: Any = _LocalCursor) -> Any:
        """Return a cursor that ``factory`` creates."""
        if _remote(self) is None:
            return _LocalConnection.cursor(self, factory)
        cursor = _as_proxy(factory, Cursor)(self)
        if Cursor not in type(cursor).__mro__:
            raise TypeError(f"factory must return a cursor, not {type(cursor).__name__}")
        if self.row_factory is not None:
            cursor.row_factory = self.row_factory
        return cursor

    def execute(self, sql: str, parameters: Any = (), /) -> Any:
        """Run one statement on a new cursor, and return that cursor."""
        return Connection.cursor(self).execute(sql, parameters)

    def executemany(self, sql: str, parameters: Any, /) -> Any:
        """Run a statement for each item of ``parameters`` on a new cursor, and return that cursor."""
        return Connection.cursor(self).executemany(sql, parameters)

    def executescript(self, script: str, /) -> Any:
        """Run a script on a new cursor, and return that cursor."""
        return Connection.cursor(self).executescript(script)

    def backup(self, target: Any, **options: Any) -> None:
        """Copy the database into ``target``. Either connection may be redirected."""
        remote_target = _remote(target)
        if _remote(self) is not None:
            self._dqlite.backup(remote_target or target, **options)
        elif remote_target is not None:
            from dqlite_py.client.connection import backup_to_cluster

            backup_to_cluster(self, remote_target, options)
        else:
            _LocalConnection.backup(self, target, **options)

    def close(self) -> None:
        """Close the connection. An open transaction is rolled back."""
        if _remote(self) is None:
            _LocalConnection.close(self)
        else:
            self._dqlite.close()
            self._dqlite_scratch.close()


class Cursor(_LocalCursor, metaclass=_ProxyType):  # type: ignore[misc]
    """A ``sqlite3.Cursor`` that uses the driver if its connection is redirected.

    ``sqlite3.Row`` reads the column names from the base class, whose description cannot be
    assigned. So the base class runs an empty query with the same names on an in-memory database.
    """

    _dqlite: Any = None
    _dqlite_described: Any = None  # the driver's description that the base class has copied

    def __init__(self, connection: Any, /) -> None:
        remote = _remote(connection)
        if remote is None:
            _LocalCursor.__init__(self, connection)
        else:
            self._dqlite, self._dqlite_connection = remote.cursor(), connection
            _LocalCursor.__init__(self, connection._dqlite_scratch)  # noqa: SLF001

    @property
    def connection(self) -> Any:
        """The connection that created this cursor."""
        return _LocalCursor.connection.__get__(self) if _remote(self) is None else self._dqlite_connection

    @property
    def description(self) -> Any:
        """The columns of the last result. As in ``sqlite3``, each has only a name."""
        if _remote(self) is None:
            return _LocalCursor.description.__get__(self)
        columns = self._dqlite.description
        return columns and tuple((column[0], None, None, None, None, None, None) for column in columns)

    @property
    def rowcount(self) -> Any:
        """The number of changed rows. As in ``sqlite3``, it is 0 until the rows of RETURNING are fetched."""
        if _remote(self) is None:
            return _LocalCursor.rowcount.__get__(self)
        return min(self._dqlite.rowcount, 0) if self._dqlite._has_rows_left else self._dqlite.rowcount  # noqa: SLF001

    def _dqlite_rows(self, rows: list[Any]) -> list[Any]:
        factory, columns = self.row_factory, self._dqlite.description
        if factory is None or not rows:
            return rows
        if columns != self._dqlite_described:
            names = ", ".join(f"NULL AS {quote_identifier(column[0])}" for column in columns)
            _LocalCursor.execute(self, f"SELECT {names} WHERE 0")
            self._dqlite_described = columns
        return [factory(self, row) for row in rows]

    def __next__(self) -> Any:
        if _remote(self) is None:
            return _LocalCursor.__next__(self)
        return self._dqlite_rows([next(self._dqlite)])[0]

    def fetchone(self) -> Any:
        """Return the next row, or None if no rows remain."""
        if _remote(self) is None:
            return _LocalCursor.fetchone(self)
        rows = self._dqlite_rows(self._dqlite.fetchmany(1))
        return rows[0] if rows else None

    def fetchmany(self, size: int | None = None) -> Any:
        """Return the next ``size`` rows (default: ``arraysize``), or fewer if the result ends."""
        count = self.arraysize if size is None else size
        if _remote(self) is None:
            return _LocalCursor.fetchmany(self, count)
        return self._dqlite_rows(self._dqlite.fetchmany(count))

    def fetchall(self) -> Any:
        """Return all remaining rows."""
        if _remote(self) is None:
            return _LocalCursor.fetchall(self)
        return self._dqlite_rows(self._dqlite.fetchall())


_forward(
    Connection,
    "__enter__ __exit__ blobopen commit create_aggregate create_collation create_function create_window_function "
    "deserialize enable_load_extension getconfig getlimit interrupt iterdump load_extension rollback serialize "
    "set_authorizer set_progress_handler setconfig setlimit",
    "autocommit in_transaction text_factory total_changes",
)
_forward(Cursor, "close execute executemany executescript", "lastrowid")
# The base class provides the exception classes only once it is initialized.
for _name, _value in vars(_sqlite3).items():
    if isinstance(_value, type) and issubclass(_value, Exception):
        setattr(Connection, _name, _value)


def _as_proxy(factory: Any, proxy: type) -> Any:
    """Return a factory whose instances can forward, even if it was defined before the redirection."""
    local = proxy.__mro__[1]
    if factory is local:
        return proxy
    if isinstance(factory, type) and issubclass(factory, local) and proxy not in factory.__mro__:
        return _derive(cast(Any, factory), proxy)
    return factory


@lru_cache(64)
def _derive(factory: type, proxy: type) -> type:
    return _ProxyType(factory.__name__, (factory, proxy), {"__module__": factory.__module__})


def connect(database: Any, *arguments: Any, **keywords: Any) -> sqlite3.Connection:
    """Open a redirected file with the driver, and any other file with ``sqlite3``."""
    if files.find_database(database) is None:
        return _sqlite3.connect(database, *arguments, **keywords)  # type: ignore[no-any-return]
    is_positional = len(arguments) > _FACTORY_POSITION
    factory = arguments[_FACTORY_POSITION] if is_positional else keywords.get("factory", Connection)
    return _as_proxy(factory, Connection)(database, *arguments, **keywords)  # type: ignore[no-any-return]

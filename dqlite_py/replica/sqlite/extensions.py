"""The loadable SQLite extensions that the operator has installed on this member.

They are loaded into the connections of user databases only. SQL can never load one, because only
the C interface is enabled, and only for the duration of the call.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from functools import lru_cache
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

import apsw

from dqlite_py.lib import sqltext

DIGEST_PREFIX: Final = "sha256:"
_VERSION: Final = re.compile(r"[\w.+-]{1,40}", re.ASCII)
_FUNCTIONS: Final = "SELECT lower(name), narg, builtin FROM pragma_function_list"
_COLLATIONS: Final = "SELECT lower(name) FROM pragma_collation_list"
_MAX_CACHED_DEFINITIONS: Final = 256


class Extension(NamedTuple):
    """One installed extension.

    ``version`` is the result of the extension's own function ``PREFIX_version()``. Without such a
    function it is ``sha256:DIGEST/ARCHITECTURE``, which identifies the file.
    """

    name: str
    version: str
    path: str
    modules: frozenset[str]  # of virtual tables
    sql_names: frozenset[str]  # its modules, functions and collations


class Mismatch(NamedTuple):
    """An extension that is not known to be the same on all members."""

    name: str
    description: str  # the version on each member
    versions_differ: bool  # two members have different versions
    is_confirmed: bool  # false if it is only that some member has not connected yet
    is_unreadable: bool = False  # this member is a read replica, and the voters write with another version


class Extensions:
    """The extensions of one member. All methods may be called from any thread."""

    def __init__(self, installed: Sequence[Extension] = ()) -> None:
        self.installed = installed
        self.versions = {extension.name: extension.version for extension in self.installed}
        # Compares the members' extensions. The server sets it once its replica exists.
        self.mismatches: Callable[[], Sequence[Mismatch]] = tuple
        self.backing_tables = lru_cache(_MAX_CACHED_DEFINITIONS)(self._find_backing_tables)
        # A suffix for SQLite's version number that identifies these extensions. Releases without
        # extensions accept only digits and dots there.
        digest = hashlib.sha256(repr(sorted(self.versions.items())).encode()).digest()
        self.version_suffix = f".{int.from_bytes(digest[:8], 'big')}" if installed else ""

    def load_into(self, connection: apsw.Connection) -> None:
        """Load all extensions into a connection. Raises apsw.Error."""
        for extension in self.installed:
            _load(connection, extension.path)
        if self.installed:
            connection.create_scalar_function(sqltext.EXTENSION_VERSION_FUNCTION, self._version_of, 1)
        _LOADED[connection] = self

    def _version_of(self, *arguments: apsw.SQLiteValue) -> str | None:
        return self.versions.get(str(arguments[0]))

    def _find_backing_tables(self, definition: str) -> frozenset[str]:
        """Return the ordinary tables that a CREATE VIRTUAL TABLE statement creates, in lower case.

        SQLite relies on a module to declare them as shadow tables, but sqlite-vec omits some. The
        result is empty if the statement fails in an empty database.
        """
        with closing(apsw.Connection(":memory:")) as scratch:
            self.load_into(scratch)
            try:
                scratch.execute(definition)
            except apsw.SQLError:
                return frozenset()
            query = "SELECT name FROM sqlite_schema WHERE type = 'table' AND rootpage AND name NOT GLOB 'sqlite_*'"
            return frozenset(str(name).lower() for (name,) in scratch.execute(query))


NO_EXTENSIONS: Final = Extensions()
_LOADED: Final[WeakKeyDictionary[apsw.Connection, Extensions]] = WeakKeyDictionary()


def extensions_of(connection: apsw.Connection) -> Extensions:
    """Return the extensions that were loaded into a connection."""
    return _LOADED.get(connection, NO_EXTENSIONS)


def module_names(connection: apsw.Connection) -> set[str]:
    """Return the virtual table modules that a connection has, in lower case."""
    # Not the table pragma_module_list, which a user's table or view can shadow.
    names = (sqltext.fold_case(str(name)) for (name,) in connection.execute("PRAGMA module_list"))
    return {name for name in names if not name.startswith("pragma_")}


def _load(connection: apsw.Connection, path: str) -> None:
    connection.config(apsw.SQLITE_DBCONFIG_ENABLE_LOAD_EXTENSION, 1)
    try:
        connection.load_extension(path)
    finally:
        connection.config(apsw.SQLITE_DBCONFIG_ENABLE_LOAD_EXTENSION, 0)


def describe_extension(path: str, file_id: str, earlier: Sequence[Extension]) -> Extension:
    """Find out what the extension at ``path`` adds to SQLite and the ``earlier`` extensions.

    ``file_id`` serves as its version if it reports none. Raises ValueError if it cannot be used.
    """
    with closing(apsw.Connection(":memory:")) as scratch:
        try:
            Extensions(earlier).load_into(scratch)
            return _describe(scratch, path, file_id)
        except apsw.Error as error:
            raise ValueError(str(error)) from error


def _describe(scratch: apsw.Connection, path: str, version: str) -> Extension:
    old_functions, old_modules = set(scratch.execute(_FUNCTIONS)), module_names(scratch)
    old_collations = _names(scratch.execute(_COLLATIONS))
    _load(scratch, path)
    signatures = set(scratch.execute(_FUNCTIONS)) - old_functions
    functions, modules = _names(signatures), module_names(scratch) - old_modules
    if replaced := functions & _names(old_functions):
        raise ValueError(
            f"it replaces the function {min(replaced)}(), so a member without it would silently return other results"
        )
    reporters = [str(function) for function, count, _ in signatures if str(function).endswith("_version") and not count]
    if reporters:
        ((reported,),) = scratch.execute(f"SELECT {sqltext.quote_identifier(min(reporters, key=_shortest))}()")
        version = reported if isinstance(reported, str) and _VERSION.fullmatch(reported) else version
    collations = _names(scratch.execute(_COLLATIONS)) - old_collations
    return Extension(
        sqltext.extension_name(path), version, path, frozenset(modules), frozenset(modules | functions | collations)
    )


def _shortest(name: str) -> tuple[int, str]:
    return len(name), name


def _names(rows: Iterable[tuple[object, ...]]) -> set[str]:
    return {str(row[0]) for row in rows}

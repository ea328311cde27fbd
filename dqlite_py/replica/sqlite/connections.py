"""Opening and configuring SQLite connections, and translating their errors.

All connection settings that replication depends on are in this module.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final, Protocol, TypeAlias

import apsw

from dqlite_py.errors import (
    CorruptFile,
    DamagedPage,
    DiskFailed,
    DqliteError,
    InvariantBroken,
    OutOfDescriptors,
    StatementFailed,
)
from dqlite_py.replica.sqlite.extensions import NO_EXTENSIONS, Extensions
from dqlite_py.replica.sqlite.supervisor import OutOfMemory
from dqlite_py.replica.sqlite.temporary_files import TemporaryFileFailed
from dqlite_py.vfs.checksums import DamagedPageError
from dqlite_py.vfs.files import NoDescriptor

SQLITE_VERSION: Final[str] = apsw.sqlite_lib_version()
STATEMENT_CACHE_SIZE: Final = 64  # compiled statements per connection
_CORRUPT = (apsw.CorruptError, apsw.NotADBError, apsw.FormatError)
_DISK = (apsw.IOError, apsw.FullError, apsw.CantOpenError)
_LOCKS = (apsw.BusyError, apsw.LockedError, apsw.ProtocolError)
# Creates the error for a request to a user's database, from SQLite's extended result code and message.
Refusal: TypeAlias = Callable[[int, str], StatementFailed]


class RegisteredVFS(Protocol):
    """A VFS that SQLite knows under the name ``vfs_name``."""

    vfs_name: str


def open_unconfigured(vfs: RegisteredVFS, path: str) -> apsw.Connection:
    """Open a connection without running any SQL, so that it has not read the file yet."""
    return apsw.Connection(
        path, flags=apsw.SQLITE_OPEN_READWRITE, vfs=vfs.vfs_name, statementcachesize=STATEMENT_CACHE_SIZE
    )


def open_configured(
    vfs: RegisteredVFS,
    path: str,
    *,
    cache_kib: int,
    query_only: bool,
    foreign_keys: bool,
    journal_mode: str = "wal",
    extensions: Extensions = NO_EXTENSIONS,
    is_user_database: bool = True,
) -> apsw.Connection:
    """Open and configure a connection for SQL, with a page cache of at most ``cache_kib`` KiB.

    The connection never checkpoints automatically. It has read the schema, so its WAL is open.
    ``foreign_keys`` is only the default; ``StatementRunner`` sets it for each client. Raises
    InvariantBroken if a setting did not take effect.

    The connection has ``extensions``, unless they make the schema invalid. That happens if a file
    that was restored before their installation calls one of their functions in another way. A user's
    database opens even if its schema is invalid without them; each statement then reports that.
    """
    connection = open_unconfigured(vfs, path)
    try:
        extensions.load_into(connection)
        is_malformed = is_user_database and _is_schema_malformed(connection)
        if is_malformed:
            connection.close()
            connection = open_unconfigured(vfs, path)
            is_malformed = _is_schema_malformed(connection)
        if is_malformed:  # the pragmas below need a schema, and this makes SQLite skip its invalid parts
            connection.config(apsw.SQLITE_DBCONFIG_DEFENSIVE, 0)
            connection.config(apsw.SQLITE_DBCONFIG_WRITABLE_SCHEMA, 1)
        _configure(connection, cache_kib, query_only=query_only, foreign_keys=foreign_keys)
        if is_user_database:
            connection.execute("PRAGMA secure_delete=FAST", can_cache=False).fetchall()
        if connection.execute("PRAGMA journal_mode").fetchall() != [(journal_mode,)]:
            raise InvariantBroken(detail=f"the database file is not in {journal_mode.upper()} mode")
        if is_malformed:
            connection.execute("PRAGMA writable_schema=RESET")
        connection.config(apsw.SQLITE_DBCONFIG_DEFENSIVE, 1)
        # SQLite allocates 20 pages at the first read. They would count against the statements' memory
        # budget, although most readers of a database are never used.
        connection.release_memory()
    except BaseException:
        connection.close()  # a retained traceback would keep it open, and the wal-index too
        raise
    return connection


def _is_schema_malformed(connection: apsw.Connection) -> bool:
    connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
    connection.config(apsw.SQLITE_DBCONFIG_TRUSTED_SCHEMA, 0)
    connection.config(apsw.SQLITE_DBCONFIG_DEFENSIVE, 1)
    try:
        connection.execute("SELECT 1 FROM sqlite_schema LIMIT 1").fetchall()
    except apsw.CorruptError as error:
        if "malformed database schema" not in str(error):
            raise
        return True
    return False


def _configure(connection: apsw.Connection, cache_kib: int, *, query_only: bool, foreign_keys: bool) -> None:
    connection.set_busy_timeout(0)
    connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
    connection.config(apsw.SQLITE_DBCONFIG_TRUSTED_SCHEMA, 0)
    # Use one query plan regardless of the bound values. Otherwise SQLite inspects a value that is
    # compared with a key, and recompiles the statement whenever that value changes.
    connection.config(apsw.SQLITE_DBCONFIG_ENABLE_QPSG, 1)
    # Run one pragma per call and fetch all of its rows. SQLite runs several statements in one
    # string only as far as their rows are fetched.
    for name, value in (
        ("synchronous", 1),  # NORMAL: only checkpoints sync the database file
        ("wal_autocheckpoint", 0),
        ("temp_store", 1),  # FILE: building an index on a large table sorts on disk
        ("cache_size", -cache_kib),
        ("foreign_keys", int(foreign_keys)),
        ("query_only", int(query_only)),
    ):
        connection.execute(f"PRAGMA {name}={value}").fetchall()
        actual = connection.execute(f"PRAGMA {name}").fetchall()
        if actual != [(value,)]:
            raise InvariantBroken(detail=f"PRAGMA {name} is {actual}, not {value}")
    connection.execute("SELECT 1 FROM sqlite_schema LIMIT 1").fetchall()


@contextmanager
def views_disabled(connection: apsw.Connection) -> Iterator[None]:
    """Disable views on ``connection`` for the duration of the ``with`` block.

    This keeps ``pragma_table_list`` from compiling every view, which can take unbounded time and
    memory. SQLite recompiles all statements of the connection afterwards.
    """
    connection.config(apsw.SQLITE_DBCONFIG_ENABLE_VIEW, 0)
    try:
        yield
    finally:
        connection.config(apsw.SQLITE_DBCONFIG_ENABLE_VIEW, 1)


@contextmanager
def schema_distrusted(connection: object) -> Iterator[None]:
    """Turn ``trusted_schema`` off in the ``with`` block, for a statement of the server that may run a user's view.

    An integrity check does so for a full-text table. The connection's setting may be for an earlier schema.
    """
    assert isinstance(connection, apsw.Connection)
    before = connection.config(apsw.SQLITE_DBCONFIG_TRUSTED_SCHEMA, -1)
    connection.config(apsw.SQLITE_DBCONFIG_TRUSTED_SCHEMA, 0)
    try:
        yield
    finally:
        connection.config(apsw.SQLITE_DBCONFIG_TRUSTED_SCHEMA, before)


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether SQLite has reported a lack of memory, which its VFS does as an I/O error."""
    return isinstance(error, apsw.NoMemError) or getattr(error, "extendedresult", None) == apsw.SQLITE_IOERR_NOMEM


def concerns_member(error: apsw.Error) -> bool:
    """Return whether an error in a user's database is a real I/O error or a wrong checksum.

    A user can provoke any other error, on every member alike.
    """
    return isinstance(error, DamagedPageError | apsw.IOError | apsw.CantOpenError) and not is_out_of_memory(error)


def translate_error(error: apsw.Error, path: str, refuse: Refusal | None = None) -> DqliteError:
    """Translate a SQLite error: to StatementFailed if it fails only a request, otherwise to Fatal.

    ``refuse`` is given for a user's database, where an error is Fatal only if it ``concerns_member``.
    In the server's own database, so are a malformed file, a full disk and a lock conflict.
    """
    if is_out_of_memory(error):
        return OutOfMemory(detail=str(error))
    if refuse is not None and not concerns_member(error):
        return refuse(getattr(error, "extendedresult", apsw.SQLITE_ERROR), str(error))
    if isinstance(error, DamagedPageError):
        return DamagedPage(path=path, detail=str(error), page=error.page_number)
    if isinstance(error, TemporaryFileFailed):
        return StatementFailed(detail=str(error))
    detail = str(error)
    if isinstance(error, _CORRUPT):
        return CorruptFile(path=path, detail=detail)
    if isinstance(error, _DISK):
        return DiskFailed(path=path, detail=detail)
    if isinstance(error, _LOCKS):
        return InvariantBroken(detail=detail)
    return StatementFailed(detail=str(error))


def translate_open_error(error: apsw.Error, path: str) -> DqliteError:
    """Translate a SQLite error from opening a connection, which no request can have caused."""
    if isinstance(error, NoDescriptor):
        return OutOfDescriptors(path=path, detail=str(error))
    failure = translate_error(error, path)
    if isinstance(failure, StatementFailed) and not isinstance(failure, OutOfMemory):
        return CorruptFile(path=path, detail=str(error))
    return failure

"""The exceptions that PEP 249 asks of a driver, with SQLite's codes in fields.

They are no part of the tree in ``dqlite_py.errors``: their names, and what derives from what, are
PEP 249's. Each is also that of sqlite3 with its name, so that ``except sqlite3.IntegrityError``
catches ours. Two questions that PEP 249 does not ask have a class each: was the transaction
certainly undone (``TransactionLost``), or can nobody tell (``OutcomeUnknown``)?
"""

from __future__ import annotations

import re
import sqlite3
from typing import Final

from dqlite_py.pb import sql_pb2

# Primary result codes, as Python's sqlite3 sorts them. Source: sqlite.org/rescode.html.
INTERNAL = (2, 12)
OPERATIONAL = (1, 3, 4, 5, 6, 7, 8, 9, 10, 13, 14, 15, 16, 17, 23)
DATA = (18,)
INTEGRITY = (19, 20)
PROGRAMMING = (21, 25)

CLOSED = "Cannot operate on a closed database."  # sqlite3's words, which programs look for
TOO_BIG = (18, "SQLITE_TOOBIG")
_TOO_LARGE = re.compile(r"message larger than max \((\d+) vs\. (\d+)\)")
BUSY = (5, "SQLITE_BUSY")
BUSY_SNAPSHOT = 517
INTERRUPT = (9, "SQLITE_INTERRUPT")
INTERRUPTED = (
    "interrupted"  # and nothing more: servers say why when they end a statement themselves
)
# The server has ended the transaction: others waited for too long, or its leader is gone.
ABORT_ROLLBACK = 516


class Warning(sqlite3.Warning):  # noqa: A001 - PEP 249's name
    """Never raised; PEP 249 asks for it."""


class Error(sqlite3.Error):
    """Root of what the driver raises.

    ``sqlite_errorcode`` and ``sqlite_errorname`` are SQLite's extended result code and its name,
    None if the error is not SQLite's. ``sqlite_offset`` says where in the statement's text the
    error is, in characters, -1 if SQLite does not say.
    """

    sqlite_errorcode: int | None  # type: ignore[assignment]
    sqlite_errorname: str | None  # type: ignore[assignment]

    def __init__(
        self, message: str, code: int | None = None, name: str | None = None, offset: int = -1
    ) -> None:
        super().__init__(message)
        self.sqlite_errorcode = code
        self.sqlite_errorname = name
        self.sqlite_offset = offset


class InterfaceError(Error, sqlite3.InterfaceError):
    """The driver was used in a way that has no meaning, such as with a URL that is none."""


class DatabaseError(Error, sqlite3.DatabaseError):
    """Root of what went wrong with the database."""


class DataError(DatabaseError, sqlite3.DataError):
    """A value does not fit into what SQLite can hold."""


class IntegerTooLarge(DataError, OverflowError):
    """An integer has more than 64 bits; sqlite3 raises OverflowError."""


class OperationalError(DatabaseError, sqlite3.OperationalError):
    """The database could not do it: no such table, no leader, no time left, no permission."""


class IntegrityError(DatabaseError, sqlite3.IntegrityError):
    """A constraint would be broken."""


class InternalError(DatabaseError, sqlite3.InternalError):
    """The server contradicts itself."""


class ProgrammingError(DatabaseError, sqlite3.ProgrammingError):
    """The caller's mistake: wrong number of parameters, a closed cursor."""


class NotSupportedError(DatabaseError, sqlite3.NotSupportedError):
    """The server does not do this."""


class TransactionLost(OperationalError):
    """The transaction has certainly had no effect, and was not at fault: run it again.

    Raised when its leader or its time went, or when others have changed what it had read.
    """


class OutcomeUnknown(OperationalError):
    """What was asked for may have happened, may still happen, or may not: only a look can tell."""


def too_large(text: str) -> DataError | None:
    """Return the exception for a request too large for gRPC, None for another failure."""
    sizes = _TOO_LARGE.search(text)
    if sizes is None:
        return None
    return DataError(
        f"a statement and its values of {sizes[1]} bytes are too large, {sizes[2]} are allowed: "
        "blobopen() writes a value in pieces, --max-request-bytes of the servers allows more",
        *TOO_BIG,
    )


def from_statement(error: sql_pb2.StatementError) -> DatabaseError:
    """Return the exception for a statement that SQLite refused."""
    primary = error.code & 0xFF
    kinds: tuple[tuple[tuple[int, ...], type[DatabaseError]], ...] = (
        (OPERATIONAL, OperationalError),
        (INTEGRITY, IntegrityError),
        (DATA, DataError),
        (PROGRAMMING, ProgrammingError),
        (INTERNAL, InternalError),
    )
    kind = next((kind for codes, kind in kinds if primary in codes), DatabaseError)
    if error.code in {BUSY_SNAPSHOT, ABORT_ROLLBACK}:
        kind = TransactionLost
    return kind(error.message, error.code, error.name, error.offset)


CREATING: Final = "create=true makes it, or --create of dqlite-py sql"
NAMING: Final = ": connect with user and password"
# What servers say that find no majority, or of whom too much is asked.
TIMED_OUT: Final = "etcdserver: request timed out"
NO_LEADER: Final = "etcdserver: no leader"
PERMISSION_DENIED: Final = "etcdserver: permission denied"
LOOKING: Final = ": `dqlite-py status --cluster` says what is wrong"


def no_database(name: str) -> OperationalError:
    """Return the exception for a database that a cluster does not have."""
    return OperationalError(f"no such database: {name!r}; {CREATING}")


def is_of_no_database(error: Error) -> bool:
    """Tell whether it is such an exception."""
    return str(error).startswith("no such database: ")


def is_denied(error: Error) -> bool:
    """Return whether the user lacks the right to a call, or to the rows of a statement."""
    return str(error) == PERMISSION_DENIED or error.sqlite_errorname == "SQLITE_AUTH"


def locked(reason: str) -> OperationalError:
    """Return the exception for a transaction that could not begin in time."""
    return OperationalError(
        f"database is locked: another transaction goes on, or most servers do not answer; {reason}",
        *BUSY,
    )


def interrupted() -> OperationalError:
    """Return the exception for a statement that ``Connection.interrupt`` has ended."""
    return OperationalError(INTERRUPTED, *INTERRUPT)


def changed_meanwhile() -> TransactionLost:
    """Return the exception for a transaction that rests on reads which are no longer true."""
    return TransactionLost(
        "the database has changed since this transaction read it; run the transaction again",
        BUSY_SNAPSHOT,
        "SQLITE_BUSY_SNAPSHOT",
    )

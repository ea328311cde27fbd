"""The exception classes of PEP 249, which carry SQLite's result codes.

They are separate from the server's errors in ``dqlite_py.errors``, because PEP 249 fixes their
names and hierarchy. Each also derives from the ``sqlite3`` class of the same name, so ``except
sqlite3.IntegrityError`` catches the driver's error. Two classes go beyond PEP 249:
``TransactionLost`` (the transaction certainly had no effect) and ``OutcomeUnknown`` (it may have
been committed).
"""

from __future__ import annotations

import sqlite3
from typing import Any, Final, Self

from dqlite_py.pb import sql_pb2
from dqlite_py.pb.sql_pb2 import Reason

CLOSED_MESSAGE = "Cannot operate on a closed database."  # sqlite3's text, which programs match
TOOBIG_CODE_AND_NAME = (sqlite3.SQLITE_TOOBIG, "SQLITE_TOOBIG")
BUSY_CODE_AND_NAME = (sqlite3.SQLITE_BUSY, "SQLITE_BUSY")
INTERRUPT_CODE_AND_NAME = (sqlite3.SQLITE_INTERRUPT, "SQLITE_INTERRUPT")


class Warning(sqlite3.Warning):  # noqa: A001 - PEP 249's name
    """The warning class that PEP 249 requires. The driver never raises it."""


class Error(sqlite3.Error):
    """The base class of all errors that the driver raises.

    ``sqlite_errorcode`` and ``sqlite_errorname`` are SQLite's extended result code and its name, or
    None if the error did not come from SQLite. ``sqlite_offset`` is the character offset of the
    error in the statement, or -1 if unknown.
    """

    position = 0  # of the failed statement in its request
    sqlite_errorcode: int | None  # type: ignore[assignment]
    sqlite_errorname: str | None  # type: ignore[assignment]
    reason_code: Reason.ValueType = Reason.NO_REASON  # a session acts on this, never on the message
    status_code = ""  # the name of the gRPC status, if the error reports a failed call
    # After a failed write: last_insert_rowid(), changes(), and the growth of total_changes().
    counters: tuple[int, int, int] | None = None

    def __init__(self, message: str, code: int | None = None, name: str | None = None, offset: int = -1) -> None:
        super().__init__(message)
        self.sqlite_errorcode = code
        self.sqlite_errorname = name
        self.sqlite_offset = offset

    def with_reason(self, reason: Reason.ValueType) -> Self:
        """Set ``reason_code``, and return this error."""
        self.reason_code = reason
        return self


class InterfaceError(Error, sqlite3.InterfaceError):
    """The driver was misused or misconfigured, for example with an invalid URL or setting."""


class DatabaseError(Error, sqlite3.DatabaseError):
    """The base class of errors that concern the database rather than the driver's interface."""


class DataError(DatabaseError, sqlite3.DataError):
    """A value, statement or result is too large or cannot be represented in SQLite."""


class IntegerTooLarge(DataError, OverflowError):
    """An integer does not fit into 64 bits. As in ``sqlite3``, this is also an OverflowError."""


class UnencodableText(DataError, UnicodeEncodeError):
    """A text contains a lone surrogate. As in ``sqlite3``, this is also a UnicodeEncodeError."""

    def __init__(self, *arguments: Any) -> None:
        """Take the arguments of UnicodeEncodeError."""
        UnicodeEncodeError.__init__(self, *arguments)
        self.sqlite_errorcode = self.sqlite_errorname = None
        self.sqlite_offset = -1

    def __str__(self) -> str:
        return UnicodeEncodeError.__str__(self)


class InvalidSettingValue(InterfaceError, ValueError):
    """A setting has an invalid value. As in ``sqlite3``, this is also a ValueError."""


class InvalidSettingType(InterfaceError, TypeError):
    """A setting has a value of the wrong type. As in ``sqlite3``, this is also a TypeError."""


class OperationalError(DatabaseError, sqlite3.OperationalError):
    """The operation failed at run time.

    Typical causes are a missing table, a cluster without a leader, a denied permission, or a
    timeout.
    """


class IntegrityError(DatabaseError, sqlite3.IntegrityError):
    """A statement would violate a constraint."""


class InternalError(DatabaseError, sqlite3.InternalError):
    """The server encountered an internal error."""


class ProgrammingError(DatabaseError, sqlite3.ProgrammingError):
    """The program made a mistake, such as a wrong number of parameters or a closed cursor."""


class NullInScript(ProgrammingError, ValueError):
    """A script contains a null character. As in ``sqlite3``, this is also a ValueError."""


class NotSupportedError(DatabaseError, sqlite3.NotSupportedError):
    """The driver or the server does not support the requested feature."""


class TransactionLost(OperationalError):
    """The transaction was aborted and certainly had no effect. Roll back and retry it.

    This happens after a leader change or a timeout, or if another writer has changed data that the
    transaction had read.
    """


class OutcomeUnknown(DatabaseError):
    """A write may or may not have taken effect, and may still do so. Read the data to find out.

    This is no OperationalError, because programs retry after that one, and would then write twice.
    """


# Exception classes by primary result code, as in Python's sqlite3. See sqlite.org/rescode.html.
_CLASS_BY_RESULT_CODE: Final[dict[int, type[DatabaseError]]] = {
    **dict.fromkeys((1, 3, 4, 5, 6, 7, 8, 9, 10, 13, 14, 15, 16, 17, 23), OperationalError),
    **dict.fromkeys((2, 12), InternalError),
    18: DataError,
    **dict.fromkeys((19, 20), IntegrityError),
    **dict.fromkeys((21, 25), ProgrammingError),
}
_LOSS_CODES: Final = frozenset((sqlite3.SQLITE_BUSY_SNAPSHOT, sqlite3.SQLITE_ABORT_ROLLBACK))


def require_encodable(text: str) -> None:
    """Raise UnencodableText if ``text`` cannot be encoded as UTF-8."""
    try:
        str.encode(text)
    except UnicodeEncodeError as error:
        raise UnencodableText(*error.args) from None


def from_statement_error(error: sql_pb2.StatementError) -> DatabaseError:
    """Return the PEP 249 exception for an SQLite error that a server has reported."""
    kind = _CLASS_BY_RESULT_CODE.get(error.code & 0xFF, DatabaseError)
    if error.code in _LOSS_CODES or error.reason == Reason.IDLE_TIMEOUT:
        kind = TransactionLost
    converted = kind(error.message, error.code, error.name, error.offset).with_reason(error.reason)
    converted.position = error.statement
    if error.HasField("counters"):
        converted.counters = error.counters.last_insert_rowid, error.counters.changes, error.counters.total_changes
    return converted


CREATE_HINT: Final = "connect with create=true to create it"
LOGIN_HINT: Final = ": connect with the settings user and password"
TIMED_OUT_MESSAGE: Final = "the cluster did not respond in time: it may have lost quorum or be overloaded"
PERMISSION_DENIED_MESSAGE: Final = "permission denied: none of the user's roles allows this request"
STATUS_HINT: Final = ". Check the cluster with `dqlite-py status --cluster`"


def no_such_database_error(name: str) -> OperationalError:
    """Return the exception for a database that does not exist."""
    return OperationalError(f"no such database: {name!r}; {CREATE_HINT}").with_reason(Reason.NO_DATABASE)


def is_no_such_database(error: Error) -> bool:
    """Return whether ``error`` reports that the database does not exist."""
    return error.reason_code == Reason.NO_DATABASE


def is_permission_denied(error: Error) -> bool:
    """Return whether ``error`` reports that the user lacks a permission.

    The permission may be the one to make the request, or the one to read the rows that it returns.
    """
    return error.reason_code == Reason.PERMISSION_DENIED or error.sqlite_errorname == "SQLITE_AUTH"


def is_locked(error: Error) -> bool:
    """Return whether ``error`` is the leader's refusal of a write that waited for another writer."""
    return error.reason_code == Reason.LOCK_TIMEOUT


def locked_error(waited_s: float) -> OperationalError:
    """Return the SQLITE_BUSY exception for a transaction that timed out without a verdict of the leader."""
    return OperationalError(
        f"database is locked (waited {waited_s:.1f} s): another transaction holds the write lock, "
        f"or the cluster has lost quorum{STATUS_HINT}",
        *BUSY_CODE_AND_NAME,
    )


def transaction_lost_error(reason: str) -> TransactionLost:
    """Return the exception for a transaction that was aborted for ``reason`` and had no effect."""
    return TransactionLost(_aborted_message(reason))


def _aborted_message(reason: str) -> str:
    return f"transaction aborted, nothing was committed: {reason}. Roll back and retry"


def outcome_unknown_error(reason: str) -> OutcomeUnknown:
    """Return the exception for a write or a commit that may have taken effect."""
    return OutcomeUnknown(f"it is not known whether this took effect: {reason}. Check the data before you retry")


def generic_sqlite_error(message: str) -> OperationalError:
    """Return the exception for SQLite's generic result code, SQLITE_ERROR."""
    return OperationalError(message, sqlite3.SQLITE_ERROR, "SQLITE_ERROR")


def interrupted_error() -> OperationalError:
    """Return the exception for a statement that ``Connection.interrupt`` has stopped."""
    return OperationalError("interrupted", *INTERRUPT_CODE_AND_NAME).with_reason(Reason.INTERRUPTED_BY_CLIENT)


def read_conflict_error() -> TransactionLost:
    """Return the exception for a transaction that read data which another writer has changed since."""
    return TransactionLost(
        _aborted_message("another writer has changed data that this transaction read"),
        sqlite3.SQLITE_BUSY_SNAPSHOT,
        "SQLITE_BUSY_SNAPSHOT",
    )

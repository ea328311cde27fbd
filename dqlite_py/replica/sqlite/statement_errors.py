"""SQLite's result codes, and the errors that carry them to clients."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

import apsw

from dqlite_py.errors import StatementFailed
from dqlite_py.pb.sql_pb2 import Reason

SQLITE_ABORT: Final = apsw.SQLITE_ABORT
SQLITE_AUTH: Final = apsw.SQLITE_AUTH
SQLITE_BUSY: Final = apsw.SQLITE_BUSY
SQLITE_BUSY_SNAPSHOT: Final = apsw.SQLITE_BUSY_SNAPSHOT
SQLITE_ERROR: Final = apsw.SQLITE_ERROR
SQLITE_FULL: Final = apsw.SQLITE_FULL
SQLITE_INTERNAL: Final = apsw.SQLITE_INTERNAL
SQLITE_TOOBIG: Final = apsw.SQLITE_TOOBIG
SQLITE_MISUSE: Final = apsw.SQLITE_MISUSE
SQLITE_INTERRUPT: Final = apsw.SQLITE_INTERRUPT
SQLITE_NOMEM: Final = apsw.SQLITE_NOMEM
SQLITE_RANGE: Final = apsw.SQLITE_RANGE
SQLITE_READONLY: Final = apsw.SQLITE_READONLY
SQLITE_ABORT_ROLLBACK: Final = apsw.SQLITE_ABORT_ROLLBACK
MAX_MESSAGE_CHARACTERS: Final = 64 << 10


@dataclass(slots=True, kw_only=True)
class ChangeCounters:
    """SQLite's counters of the rows that one statement has changed."""

    rows_affected: int = 0
    changes: int = 0  # of the last parameter set; 0 if the statement has not updated changes()
    total_changes: int = 0  # including changes by triggers and foreign key actions
    last_insert_rowid: int = 0


class StatementError(StatementFailed):
    """SQLite rejected a user's statement, or its result exceeds a limit.

    ``code`` is SQLite's extended result code. ``offset`` is the position of the error in the
    statement, in characters, or -1 if it is unknown. ``reason`` and ``counters`` are as in the protobuf
    message. They are not among the ``FIELDS``, so a leader must encode the error to pass them on.
    """

    FIELDS = ("code", "message", "statement", "offset")
    MESSAGE = "{message}"
    code: int
    message: str
    statement: int  # its index in the request, from 0
    offset: int
    reason: Reason.ValueType = Reason.NO_REASON
    counters: ChangeCounters | None = None

    @property
    def name(self) -> str:
        """The name of the result code, such as SQLITE_CONSTRAINT_UNIQUE."""
        names = apsw.mapping_extended_result_codes, apsw.mapping_result_codes
        return str(next((known[self.code] for known in names if self.code in known), "SQLITE_ERROR"))


class StatementAbandoned(StatementError):
    """A statement did not end when it had to. Its transaction is rolled back, but its thread keeps running."""


def abandoned_statement_error(number: int) -> StatementAbandoned:
    """Return the error for a request whose statement at position ``number`` the watchdog has abandoned."""
    message = (
        "interrupted: the statement took too long, in a function call or an expression that SQLite cannot stop. "
        "Use smaller arguments"
    )
    return StatementAbandoned(code=SQLITE_INTERRUPT, message=message, statement=number, offset=-1)


def statement_error(number: int, code: int, message: str, offset: int = -1) -> StatementError:
    """Return the error for the statement at position ``number`` of its request."""
    message = message[:MAX_MESSAGE_CHARACTERS]  # it can quote a value of any size
    return StatementError(code=code, message=message, statement=number, offset=offset)


def request_error(code: int, message: str) -> StatementError:
    """Return the error for a request that failed outside of its own statements, for example at COMMIT."""
    return statement_error(0, code, message)

"""Translation of apsw's exceptions into the errors that a statement's client receives."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

import apsw

from dqlite_py.lib.sqltext import analyze
from dqlite_py.replica.sqlite.connections import concerns_member, is_out_of_memory
from dqlite_py.replica.sqlite.statement_errors import StatementError, statement_error
from dqlite_py.replica.sqlite.supervisor import (
    STATEMENT_SUPERVISOR,
    StopReason,
)
from dqlite_py.sql.engine.authorizer import (
    Authorizer,
)

_VACUUM_INTO: Final = (
    "VACUUM INTO is not supported, because it would write a file on the server: for a local copy, "
    "use `.backup FILE` in `dqlite-py sql`, or Connection.backup()"
)
TRANSLATED_ERRORS: Final = (apsw.Error, ValueError, KeyError, MemoryError, OverflowError, RecursionError)


def is_caused_by_statement(error: apsw.Error) -> bool:
    """Return whether the statement itself caused ``error``, not the disk, file or an interrupt."""
    return not (concerns_member(error) or isinstance(error, apsw.InterruptError))


def out_of_memory_error(number: int) -> StatementError:
    """Return the error for the statement at position ``number``, for which the memory budget is too small."""
    message = (
        "the statement needs too much memory: all SQL statements on this server share "
        f"{STATEMENT_SUPERVISOR.budget_bytes >> 20} MiB (--sql-memory-limit)"
    )
    return statement_error(number, apsw.SQLITE_NOMEM, message)


@dataclass(frozen=True, slots=True)
class FailedStatement:
    """The facts about a failed statement that determine which error its client receives."""

    authorizer: Authorizer
    sql: str  # as SQLite saw it
    number: int  # its index in the request
    prefix_chars: int  # that a rewrite has inserted before the user's text
    stop_reason: StopReason | None  # set if the supervisor has stopped it
    is_late: bool

    def translate(self, error: Exception) -> Exception:
        """Return the StatementError for ``error``, or ``error`` itself if the statement did not cause it."""
        if isinstance(error, apsw.BindingsError):
            detail = " ".join(str(error).partition("  Current offset")[0].split())
            return statement_error(self.number, apsw.SQLITE_RANGE, f"cannot bind parameters: {detail}")
        if isinstance(error, KeyError):
            why = f"cannot bind parameters: no value was supplied for :{error.args[0]}"
            return statement_error(self.number, apsw.SQLITE_RANGE, why)
        reason = self.stop_reason
        if reason is StopReason.MEMORY or isinstance(error, MemoryError) or is_out_of_memory(error):
            return out_of_memory_error(self.number)
        if reason is StopReason.TIME or (self.is_late and isinstance(error, apsw.InterruptError)):
            return statement_error(self.number, apsw.SQLITE_INTERRUPT, "interrupted: the statement took too long")
        if not isinstance(error, apsw.Error):  # a NUL in the text, or a text that is not UTF-8
            remedy = ". Read such text with CAST(... AS BLOB)" if isinstance(error, UnicodeDecodeError) else ""
            return statement_error(self.number, apsw.SQLITE_MISUSE, f"{error}{remedy}")
        if not is_caused_by_statement(error):
            return error
        if getattr(error, "extendedresult", None) == apsw.SQLITE_CORRUPT:
            return self._translate_corruption(error)
        return self._translate_sqlite_error(error)

    def _translate_corruption(self, error: apsw.Error) -> StatementError:
        """Return the error for SQLITE_CORRUPT, although all pages match their checksums.

        A user can make an index disagree with its table, for example by adding a column. Such an
        index is the same on every member, so a repair from another member's file would not help.
        """
        remedy = "run PRAGMA integrity_check, and REINDEX the indexes that it names"
        if "non-deterministic functions prohibited" in str(error):
            remedy = "turn off PRAGMA case_sensitive_like, or register the schema's functions as deterministic"
        return statement_error(self.number, apsw.SQLITE_CORRUPT, f"{error}: {remedy}")

    def _translate_sqlite_error(self, error: apsw.Error) -> StatementError:
        """Return SQLite's error with its offset mapped to the user's original text."""
        code: int = getattr(error, "extendedresult", apsw.SQLITE_ERROR)
        at: int = getattr(error, "error_offset", -1)
        if at > 0:  # SQLite counts bytes
            at = max(-1, len(self.sql.encode()[:at].decode(errors="ignore")) - self.prefix_chars)
        if isinstance(error, apsw.AuthError):
            return statement_error(self.number, code, self.authorizer.denial_reason or str(error), at)
        # SQLite's text implies it could work elsewhere.
        if analyze(self.sql).first_word == "VACUUM" and "within a transaction" in str(error):
            return statement_error(self.number, code, _VACUUM_INTO, at)
        return statement_error(self.number, code, self.authorizer.extensions.explain(str(error)), at)

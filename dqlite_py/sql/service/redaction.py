"""Removal of stored values from the error messages that write-only users receive.

SQLite quotes data in many messages: JSON paths, full-text queries, RAISE expressions, and even the
name in "no such table" when a pragma function takes it from a row. A message is therefore withheld
unless it is known to contain only the schema, the server's own words, or the user's own SQL.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from dqlite_py.pb import sql_pb2 as pb

WITHHELD_MESSAGE: Final = "the message is withheld because this user may not read the database"

# SQLite builds these messages from the schema and fixed text, or the server writes them itself.
_SAFE_CODES: Final = re.compile(
    r"SQLITE_(?:CONSTRAINT_(?:CHECK|DATATYPE|FOREIGNKEY|NOTNULL|PRIMARYKEY|ROWID|UNIQUE)"
    r"|ABORT_ROLLBACK|AUTH|BUSY|BUSY_SNAPSHOT|FULL|INTERNAL|INTERRUPT|MISMATCH|NOMEM|RANGE|TOOBIG)"
)
# Mistakes in the statement itself. Whatever a group captures must occur in the statement.
_MISTAKES: Final = re.compile(
    r'near "(.*)": syntax error|unrecognized token: "(.*)"|incomplete input'
    r"|no such (?:table|column|function|index|view|trigger|savepoint): (?:main\.)?(.*)"
    r"|table (.*?) has no column named (.*)|(?:table|index|view|trigger) (.*) already exists"
    r"|table (.*) has \d+ columns but \d+ values were supplied|\d+ values for \d+ columns"
    r"|malformed JSON|integer overflow"
    r"|more than one statement in a string: send each statement separately",
    re.DOTALL,
)
_MAX_MESSAGE_CHARS: Final = 1000  # bounds the time that matching takes


def redact_error_messages(errors: Iterable[pb.StatementError], statements: Iterable[pb.Statement]) -> None:
    """Replace, in place, every error message that might quote data from the database.

    Result codes stay as they are.

    This is applied to the errors of users who may write the database but not read it.
    """
    sql = [statement.sql for statement in statements]
    for error in errors:
        # The position is exact for Execute. A transaction reports 0 for a whole batch.
        own = sql[error.statement : error.statement + 1] if error.statement else sql
        if not _SAFE_CODES.fullmatch(error.name) and not _is_mistake(error.message, own):
            error.message, error.offset = f"{error.name}: {WITHHELD_MESSAGE}", -1


def _is_mistake(message: str, statements: list[str]) -> bool:
    match = len(message) <= _MAX_MESSAGE_CHARS and _MISTAKES.fullmatch(message)
    if not match:
        return False
    quoted = [text for text in match.groups() if text is not None]
    return all(any(text in sql for sql in statements) for text in quoted)

"""The boundaries between the statements of a script."""

from __future__ import annotations

import re
from collections.abc import Iterator

from dqlite_py.lib.sqltext.lexer import SPACE_OR_COMMENT, SPACES_AND_COMMENTS, WHITE_SPACE

# Everything before the next semicolon that is outside of comments and quotes, or before a quote or
# comment that is not closed.
BEFORE_SEMICOLON = re.compile(
    r"""(?>[^;'"`\[/-]++|'[^']*+'|"[^"]*+"|`[^`]*+`|\[[^\]]*+\]"""
    r"""|--[^\n]*+|/\*.*?\*/|/(?!\*)|-)*+""",
    re.DOTALL,
)
_THROUGH_SEMICOLON = re.compile(f"{BEFORE_SEMICOLON.pattern};", re.DOTALL)
CREATE_TRIGGER = re.compile(
    rf"{SPACES_AND_COMMENTS}(?:explain{SPACE_OR_COMMENT}++(?:query{SPACE_OR_COMMENT}++plan{SPACE_OR_COMMENT}++)?)?"
    rf"create{SPACE_OR_COMMENT}++(?:temp(?:orary)?{SPACE_OR_COMMENT}++)?trigger\b",
    re.DOTALL | re.IGNORECASE,
)
TRIGGER_END = re.compile(rf"{SPACES_AND_COMMENTS}end{SPACES_AND_COMMENTS};", re.DOTALL | re.IGNORECASE)
_EMPTY = re.compile(rf"{SPACES_AND_COMMENTS};?", re.DOTALL)


def statement_end(text: str, start: int = 0) -> int | None:
    """Return the offset after the semicolon that ends the statement at ``start``.

    Returns None if the statement is incomplete. Semicolons in a trigger's body belong to the
    trigger, as in sqlite3_complete().
    """
    part = _THROUGH_SEMICOLON.match(text, start)
    if part is not None and CREATE_TRIGGER.match(text, start):
        while part is not None and not TRIGGER_END.match(text, part.start()):
            part = _THROUGH_SEMICOLON.match(text, part.end())
    return None if part is None else part.end()


def is_empty(sql: str) -> bool:
    """Return whether ``sql`` has only white space and comments, and perhaps a final semicolon."""
    return _EMPTY.fullmatch(sql) is not None


def split_statements(script: str) -> Iterator[str]:
    """Yield each statement of ``script`` with its semicolon; the last may lack it."""
    start = 0
    while start < len(script):
        end = statement_end(script, start) or len(script)
        if not is_empty(statement := script[start:end]):
            yield statement.strip(WHITE_SPACE)
        start = end


def is_complete(text: str) -> bool:
    """Return whether ``text`` ends with a complete statement, so that a shell can send it."""
    statements = list(split_statements(text))
    return not statements or statement_end(statements[-1]) is not None

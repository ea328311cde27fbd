"""The tokens of SQL, for those who need a word of a statement and leave its grammar to SQLite."""

from __future__ import annotations

import re
import string
from collections.abc import Iterator

# Comments, strings, quoted names, words, blanks, and every other character alone.
TOKEN = re.compile(
    r"""--[^\n]*|/\*.*?(?:\*/|\Z)"""
    r"""|'[^']*(?:''[^']*)*(?:'|\Z)|"[^"]*(?:""[^"]*)*(?:"|\Z)|`[^`]*(?:``[^`]*)*(?:`|\Z)"""
    r"""|\[[^\]]*(?:\]|\Z)|\w+|\s+|.""",
    re.DOTALL,
)
# A group under a possessive quantifier must be atomic: before Python 3.11.5, an iteration that
# fails halfway otherwise keeps the characters that it consumed.
BLANK = r"(?>[\s\ufeff]++|--[^\n]*+|/\*.*?(?:\*/|\Z))"
# Everything before the next semicolon that is outside of comments and quotes, or before a quote or
# comment that is not closed.
BEFORE_SEMICOLON = re.compile(
    r"""(?>[^;'"`\[/-]++|'[^']*+'|"[^"]*+"|`[^`]*+`|\[[^\]]*+\]"""
    r"""|--[^\n]*+|/\*.*?\*/|/(?!\*)|-)*+""",
    re.DOTALL,
)
_THROUGH_SEMICOLON = re.compile(f"{BEFORE_SEMICOLON.pattern};", re.DOTALL)
TRIGGER = re.compile(
    rf"{BLANK}*+(?:explain{BLANK}++(?:query{BLANK}++plan{BLANK}++)?)?"
    rf"create{BLANK}++(?:temp(?:orary)?{BLANK}++)?trigger\b",
    re.DOTALL | re.IGNORECASE,
)
TRIGGER_END = re.compile(rf"{BLANK}*+end{BLANK}*+;", re.DOTALL | re.IGNORECASE)
_EMPTY = re.compile(rf"{BLANK}*+;?", re.DOTALL)
_ASCII_LOWER = str.maketrans(string.ascii_uppercase, string.ascii_lowercase)


def folded(name: str) -> str:
    """Return the form in which SQLite compares names: it ignores the case of ASCII letters only."""
    return name.translate(_ASCII_LOWER)


def tokens(sql: str) -> Iterator[re.Match[str]]:
    """Yield the tokens of ``sql`` without blanks and comments."""
    for found in TOKEN.finditer(sql):
        if not is_blank(found.group()):
            yield found


def is_blank(token: str) -> bool:
    """Tell whether a token is white space or a comment; to SQLite a byte order mark is, too."""
    return token.isspace() or token.startswith(("--", "/*", "\ufeff"))


def statement_end(text: str, start: int = 0) -> int | None:
    """Return the offset after the semicolon that ends the statement at ``start``.

    Returns None if the statement is incomplete. Semicolons in a trigger's body belong to the
    trigger, as in sqlite3_complete().
    """
    part = _THROUGH_SEMICOLON.match(text, start)
    if part is not None and TRIGGER.match(text, start):
        while part is not None and not TRIGGER_END.match(text, part.start()):
            part = _THROUGH_SEMICOLON.match(text, part.end())
    return None if part is None else part.end()


def is_empty(sql: str) -> bool:
    """Return whether ``sql`` has only white space and comments, and perhaps a final semicolon."""
    return _EMPTY.fullmatch(sql) is not None


def split(script: str) -> Iterator[str]:
    """Yield each statement of ``script`` with its semicolon; the last may lack it."""
    start = 0
    while start < len(script):
        end = statement_end(script, start) or len(script)
        if not is_empty(statement := script[start:end]):
            yield statement.strip()
        start = end

"""Lexical analysis of SQL text: tokens, statement boundaries, statement types and quoting.

The driver, the command line and the server share this module. It does not parse SQL's grammar,
which is left to SQLite.
"""

from __future__ import annotations

import re
import string
from collections.abc import Callable, Iterator
from functools import lru_cache, wraps
from typing import TypeVar

# A token is a comment, a string, a quoted name, a word, white space, or any other single character.
TOKEN = re.compile(
    r"""--[^\n]*|/\*.*?(?:\*/|\Z)"""
    r"""|'[^']*(?:''[^']*)*(?:'|\Z)|"[^"]*(?:""[^"]*)*(?:"|\Z)|`[^`]*(?:``[^`]*)*(?:`|\Z)"""
    r"""|\[[^\]]*(?:\]|\Z)|\w+|\s+|.""",
    re.DOTALL,
)
# A group under a possessive quantifier must be atomic: before Python 3.11.5, an iteration that
# fails halfway otherwise keeps the characters that it consumed.
SPACE_OR_COMMENT = r"(?>[\s\ufeff]++|--[^\n]*+|/\*.*?(?:\*/|\Z))"
SPACES_AND_COMMENTS = f"{SPACE_OR_COMMENT}*+"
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
_ASCII_LOWER = str.maketrans(string.ascii_uppercase, string.ascii_lowercase)
QUOTED_OR_COMMENT = r"""'[^']*+'?|"[^"]*+"?|`[^`]*+`?|\[[^\]]*+\]?|--[^\n]*+|/\*.*?(?:\*/|\Z)"""
_PLAIN_VERB = re.compile(r"\s*+(?!with\b|rollback\b)(\w+)", re.IGNORECASE)
READ_VERBS = {"SELECT", "VALUES", "EXPLAIN"}
VERBS_AFTER_WITH = READ_VERBS | {"INSERT", "REPLACE", "UPDATE", "DELETE"}
_TRUE_VALUES = {"1", "on", "yes", "true"}
# Everything up to the next parenthesis, except for pairs that contain no other.
_FLAT = rf"""[^()'"`\[/-]++|{QUOTED_OR_COMMENT}|[/-]"""
_UNTIL_PARENTHESIS = re.compile(rf"(?>{_FLAT}|\((?>{_FLAT})*+\))*+", re.DOTALL)

T = TypeVar("T")
MAX_CACHED_STATEMENTS = 256
MAX_CACHED_SQL_CHARS = 4096  # longer texts are not cached: a dump has rows of megabytes


def statement_pattern(pattern: str) -> re.Pattern[str]:
    """Compile a case-insensitive regular expression that matches the start of an SQL statement.

    The compiled expression skips leading white space and comments before it matches ``pattern``.
    """
    return re.compile(f"{SPACES_AND_COMMENTS}(?:{pattern})", re.IGNORECASE | re.DOTALL)


def fold_case(name: str) -> str:
    """Convert only the ASCII letters of ``name`` to lower case, as SQLite does to compare names."""
    return name.translate(_ASCII_LOWER)


def tokens(sql: str) -> Iterator[re.Match[str]]:
    """Yield a match for each token of ``sql``, except for white space and comments."""
    for token in TOKEN.finditer(sql):
        if not is_whitespace_or_comment(token.group()):
            yield token


def is_whitespace_or_comment(token: str) -> bool:
    """Return whether SQLite ignores a token: white space, a comment or a byte order mark."""
    return token.isspace() or token.startswith(("--", "/*", "\ufeff"))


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
            yield statement.strip()
        start = end


def quote_identifier(name: str) -> str:
    """Return a table, column or other name as a double-quoted SQL identifier."""
    return '"' + name.replace('"', '""') + '"'


def is_complete(text: str) -> bool:
    """Return whether ``text`` ends with a complete statement, so that a shell can send it."""
    statements = list(split_statements(text))
    return not statements or statement_end(statements[-1]) is not None


def cache_by_sql(analyze: Callable[[str], T]) -> Callable[[str], T]:
    """Add an LRU cache to a function whose only argument is SQL text.

    Very long texts are not cached.
    """
    cached = lru_cache(MAX_CACHED_STATEMENTS)(analyze)

    @wraps(analyze)
    def wrapper(sql: str) -> T:
        return cached(sql) if len(sql) <= MAX_CACHED_SQL_CHARS else analyze(sql)

    return wrapper


def token_texts(sql: str) -> Iterator[str]:
    """Return the text of each token of ``sql``, except for white space and comments."""
    return (token.group() for token in tokens(sql))


@cache_by_sql
def statement_verb(sql: str) -> str:
    """Return the keyword that gives a statement's type, such as SELECT; empty if there is none.

    The keyword is in upper case. For a statement that begins with WITH, it is the keyword of the
    main statement. ``ROLLBACK TO`` is distinguished from ``ROLLBACK``, because it does not end the
    transaction.
    """
    if plain := _PLAIN_VERB.match(sql):
        return plain[1].upper()
    words = token_texts(sql)
    first = next((word for word in words if word != ";"), "").upper()
    if first == "WITH":
        return next((word for word in _outer_words(sql) if word in VERBS_AFTER_WITH), first)
    if first == "ROLLBACK" and "TO" in map(str.upper, words):
        return "ROLLBACK TO"
    return first


def _outer_words(sql: str) -> Iterator[str]:
    """Yield the tokens of ``sql`` that are outside of parentheses, in upper case.

    The text inside parentheses is skipped without being tokenized.
    """
    position = depth = 0
    while token := TOKEN.match(sql, position):
        word, position = token.group(), token.end()
        depth += {"(": 1, ")": -1}.get(word, 0)
        if depth == 0:
            yield word.upper()
        elif skipped := _UNTIL_PARENTHESIS.match(sql, position):
            position = skipped.end()


def first_word(sql: str) -> str:
    """Return the first token of a statement in upper case; empty if there is none."""
    first = next(tokens(sql), None)
    return "" if first is None else first.group().upper()


def is_true_pragma_value(value: str) -> bool:
    """Return whether a pragma's value, given in lower case, means true."""
    return value in _TRUE_VALUES or (value.isdecimal() and int(value) != 0)


@cache_by_sql
def parse_pragma(sql: str) -> tuple[str, str | None]:
    """Return the name of a PRAGMA and its value (None if it has none), both in lower case."""
    words = [word.lower() for word in token_texts(sql) if word != ";"][1:]
    if words[1:2] == ["."]:  # skip the schema name
        del words[:2]
    value = words[2].strip("'\"") if len(words) > 2 else None
    return (words[0] if words else ""), value


# Servers with loadable extensions define this SQL function. It maps a name to a version, or to NULL.
EXTENSION_VERSION_FUNCTION = "dqlite_extension_version"


def extension_name(path: str) -> str:
    """Return the name of the loadable extension at ``path``: the file's name without suffixes and ``lib``."""
    return re.split(r"[/\\]", path)[-1].partition(".")[0].removeprefix("lib")

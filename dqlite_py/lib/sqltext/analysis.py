"""The one analysis of a statement's text, and its cache."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import lru_cache
from typing import Final, Generic, TypeVar

from dqlite_py.lib.sqltext.lexer import (
    COMMENT,
    EMPTY_STATEMENTS,
    IDENTIFIER_CHARACTER,
    QUOTED,
    SPACES_AND_COMMENTS,
    fold_case,
    leading_tokens,
)
from dqlite_py.lib.sqltext.parameters import UP_TO_VARIABLE, Parameters, find_parameters
from dqlite_py.lib.sqltext.pragmas import Pragma, parse_pragma
from dqlite_py.lib.sqltext.splitting import split_statements
from dqlite_py.lib.sqltext.transaction_control import CONTROL_VERBS, TransactionControl, parse_transaction_control

T = TypeVar("T")

MAX_CACHED_STATEMENTS: Final = 256
MAX_CACHED_SQL_CHARS: Final = 4096  # longer texts are not cached: a dump has rows of megabytes
READ_VERBS: Final = frozenset(("SELECT", "VALUES", "EXPLAIN"))
INSERT_VERBS: Final = frozenset(("INSERT", "REPLACE"))
DML_VERBS: Final = INSERT_VERBS | {"UPDATE", "DELETE"}

_MAX_TOKENS: Final = 9  # one more than the longest pragma or transaction control has
_WORD_OR_CHARACTER: Final = rf"([A-Za-z]++(?!{IDENTIFIER_CHARACTER})|.?)"
_FIRST_WORD: Final = re.compile(EMPTY_STATEMENTS + _WORD_OR_CHARACTER, re.DOTALL)
_NEXT_WORD: Final = re.compile(SPACES_AND_COMMENTS + _WORD_OR_CHARACTER, re.DOTALL)
_PLAIN_WRITE: Final = re.compile(
    rf"(?>[ \t\f\n\r]|{COMMENT})*+(?:insert|update|delete|replace)", re.DOTALL | re.IGNORECASE
)
_FLAT: Final = rf"""[^()'"`\[/-]++|{QUOTED}|{COMMENT}|[/-]"""
_OUTER_PARENTHESIS: Final = re.compile(rf"(?>{_FLAT})*+([()])", re.DOTALL)
# This skips pairs that contain no other, which is far faster than counting them.
_INNER_PARENTHESIS: Final = re.compile(rf"(?>{_FLAT}|\((?>{_FLAT})*+\))*+([()])", re.DOTALL)


class _computed_once(Generic[T]):  # noqa: N801 - a decorator
    """Like ``functools.cached_property``, which in Python 3.11 makes all threads share one lock."""

    def __init__(self, compute: Callable[[Analysis], T]) -> None:
        self._compute, self.__doc__ = compute, compute.__doc__

    def __get__(self, analysis: Analysis, _owner: type) -> T:
        value = analysis.__dict__[self._compute.__name__] = self._compute(analysis)
        return value


class Analysis:
    """The facts about one statement that its text alone determines. Each is computed on first use.

    ``first_word`` is the first keyword in upper case, or else the first character of the statement.
    It is empty if the text has no statement.
    """

    def __init__(self, sql: str) -> None:
        self.sql = sql
        self.first_word = _word_at(_FIRST_WORD, sql, 0)

    @_computed_once
    def verb(self) -> str:
        """The keyword that gives the statement's type, such as SELECT.

        It is ``first_word``, except that WITH yields the keyword of the main statement, END yields
        COMMIT, and ``ROLLBACK TO`` is distinguished from ROLLBACK.
        """
        if self.first_word == "WITH":
            return _verb_after_with(self.sql)
        if self.first_word == "ROLLBACK" and "to" in self.words:
            return "ROLLBACK TO"
        return "COMMIT" if self.first_word == "END" else self.first_word

    @_computed_once
    def words(self) -> tuple[str, ...]:
        """The first nine tokens in lower case, without final semicolons."""
        return tuple(map(fold_case, leading_tokens(self.sql, _MAX_TOKENS)))

    @_computed_once
    def control(self) -> TransactionControl | None:
        """The transaction control, if the text is one valid statement of that kind."""
        if self.first_word != "END" and self.first_word not in CONTROL_VERBS:
            return None
        return parse_transaction_control(leading_tokens(self.sql, _MAX_TOKENS))

    @_computed_once
    def pragma(self) -> Pragma | None:
        """The pragma, if the text is one valid PRAGMA statement."""
        return parse_pragma(leading_tokens(self.sql, _MAX_TOKENS)[1:]) if self.first_word == "PRAGMA" else None

    @_computed_once
    def is_query(self) -> bool:
        """Whether the statement is expected only to read. SQLite refuses a write on a read connection."""
        if self.first_word == "PRAGMA":
            return self.pragma is None or not self.pragma.writes
        return self.verb in READ_VERBS

    @_computed_once
    def is_plain_write(self) -> bool:
        """Whether Python's ``sqlite3`` begins a transaction for the statement, and reports its ``rowcount``.

        It recognizes a write only by its first keyword, so neither after WITH nor after a semicolon.
        """
        return _PLAIN_WRITE.match(self.sql) is not None

    @_computed_once
    def is_single(self) -> bool:
        """Whether the text has at most one statement."""
        statements = split_statements(self.sql if ";" in self.sql else "")
        return next(statements, None) is None or next(statements, None) is None

    @_computed_once
    def mentions_pragma(self) -> bool:
        """Whether the text may be a pragma or use one's table, and so depend on the connection's settings."""
        return "pragma" in self.sql.lower()

    @_computed_once
    def parameter_keys(self) -> tuple[str, ...]:
        """The names of the named parameters without their prefix, as a mapping of values has them."""
        names = [name[1:] for _, name in UP_TO_VARIABLE.findall(self.sql)]
        return tuple(dict.fromkeys(filter(None, names)))

    @_computed_once
    def parameters(self) -> Parameters:
        """The number of parameters, and their names."""
        return find_parameters(self.sql)


_analyze_cached: Final = lru_cache(MAX_CACHED_STATEMENTS)(Analysis)


def analyze(sql: str) -> Analysis:
    """Return the analysis of a statement. It depends on nothing else, so a cached one is never stale."""
    return _analyze_cached(sql) if len(sql) <= MAX_CACHED_SQL_CHARS else Analysis(sql)


def _word_at(pattern: re.Pattern[str], sql: str, position: int) -> str:
    word = pattern.match(sql, position)
    assert word is not None, "the pattern matches an empty text"
    return word[1].upper()


def _verb_after_with(sql: str) -> str:
    """Return the word after the last common table expression, whose names may be keywords too."""
    position = depth = 0
    while found := (_INNER_PARENTHESIS if depth else _OUTER_PARENTHESIS).match(sql, position):
        position, depth = found.end(), depth + (1 if found[1] == "(" else -1)
        if depth <= 0 and (word := _word_at(_NEXT_WORD, sql, position)) not in {"AS", ","}:
            return word if word in READ_VERBS or word in DML_VERBS else "WITH"
    return "WITH"

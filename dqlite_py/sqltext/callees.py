"""Lexical search for the functions and collations that SQL text may use."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from dqlite_py.sqltext.lexer import fold_case, token_texts, unquote

# SQLite calls a function for each of these operators and keywords, without parentheses.
_IMPLICIT_CALLS: Final = frozenset(
    ("like", "glob", "regexp", "match", "->", "->>", "current_date", "current_time", "current_timestamp")
)
_BEFORE_TABLE_NAME: Final = frozenset(("into", "table", "references", "exists", "view"))


class Callee(NamedTuple):
    """A function or a collation. Aggregates and window functions count as functions."""

    kind: str  # "function" or "collation"
    name: str  # in lower case


BUILT_IN_COLLATIONS: Final = frozenset((Callee("collation", "nocase"), Callee("collation", "rtrim")))
# A server's own statements depend on these, and it cannot run them outside of their connection.
IRREPLACEABLE: Final = frozenset(
    (Callee("collation", "binary"), *(Callee("function", name) for name in ("count", "max", "min", "sum")))
)


def lower_case_words(sql: str) -> list[str]:
    """Return the tokens of ``sql`` in lower case, with ``->`` and ``->>`` as single tokens."""
    words: list[str] = []
    for word in token_texts(fold_case(sql)):
        if word == ">" and words and words[-1] in {"-", "->"}:
            words[-1] += word
        else:
            words.append(word)
    return words


def find_callees(words: list[str]) -> Iterator[Callee]:
    """Yield each function and collation that the result of ``lower_case_words`` may name."""
    for previous, word, following in zip(["", *words], words, [*words[1:], ""], strict=False):
        if previous == "collate":
            yield Callee("collation", unquote(word))
        elif word in _IMPLICIT_CALLS or (following == "(" and previous not in _BEFORE_TABLE_NAME):
            yield Callee("function", unquote(word))

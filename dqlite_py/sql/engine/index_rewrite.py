"""Query rewriting that lets virtual tables use indexes on expressions.

SQLite tells a virtual table about constraints on its columns, but not about constraints on
expressions. Each indexed expression is therefore declared as a hidden column, and this module
substitutes that column for the expression in WHERE and ON clauses. When in doubt the text is left
unchanged, which gives the same result more slowly.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from dqlite_py.lib import sqltext
from dqlite_py.sql.engine.virtual_tables import VirtualTableSource

# After these tokens, no operator binds to only a part of the following expression.
_BEFORE: Final = frozenset(("where", "on", "and", "or", "not", "between", "(", ",", "=", "<"))
_BEFORE_TABLE: Final = frozenset(("from", "join", ","))
_AFTER_TERMS: Final = frozenset(("group", "having", "order", "limit", "window"))
_QUOTES: Final = ("'", '"', "`", "[")
# No time limit applies to this rewrite, so its input is limited.
MAX_REWRITTEN_CHARS: Final = 64 << 10
_MAX_ARGUMENT_TOKENS: Final = 100


class _Table(NamedTuple):
    columns: tuple[str, ...]
    expressions: Sequence[Sequence[str]]  # the tokens of each indexed expression


class _Select:
    """The parser's state for one SELECT: the tables that it has found in the FROM clause so far."""

    def __init__(self) -> None:
        self.tables: list[_Table] = []
        self.names: dict[str, _Table] = {}  # by name or alias; "" for unqualified columns

    def enter_where(self) -> None:
        """Note that the parser has reached the WHERE clause of this SELECT.

        If the SELECT has only one table, unqualified column names now refer to that table.
        """
        if len(self.tables) == 1:
            self.names[""] = self.tables[0]


def rewrite_indexed_expressions(sql: str, tables: Mapping[str, VirtualTableSource]) -> str:
    """Rewrite ``sql`` so that virtual tables can use their indexes on expressions.

    Each indexed expression is replaced with the hidden column that holds its value. The text keeps
    its length, so error offsets stay valid.
    """
    indexed = {
        name: _Table(table.columns, [_words(one) for one in table.indexes.values()])
        for name, table in tables.items()
        if table.indexes
    }
    if not indexed or len(sql) > MAX_REWRITTEN_CHARS:
        return sql
    tokens = list(sqltext.tokens(sql))
    words = _words(sql)
    # A cast value would be compared differently with a column than with an expression.
    if "cast" in words or _is_shadowed_by_cte(words, indexed):
        return sql
    parts, end, at = [], 0, 0
    selects = [_Select()]  # the current SELECT last, after the enclosing ones
    while at < len(words):
        word, before = words[at], words[at - 1] if at else ""
        if word == "(":
            selects.append(selects[-1])
        elif word == ")" and len(selects) > 1:
            selects.pop()
        elif word == "select":
            selects[-1] = _Select()
        elif word == "where":
            selects[-1].enter_where()
        elif word in _AFTER_TERMS:
            selects[-1].names.clear()
        elif word in indexed and before in _BEFORE_TABLE:
            selects[-1].tables.append(indexed[word])
            selects[-1].names |= dict.fromkeys((word, _alias(words, at)), indexed[word])
        elif before in _BEFORE and (match := _match(words, at, selects[-1].names)):
            column, last = match
            start, stop = tokens[at].start(), tokens[last].end()
            parts += [sql[end:start], column.ljust(stop - start)]
            at, end = last, stop
        at += 1
    return "".join(parts) + sql[end:]


def _words(sql: str) -> list[str]:
    """Return the tokens of ``sql``, in lower case unless they are quoted."""
    words = (found.group() for found in sqltext.tokens(sql))
    return [word if word.startswith(_QUOTES) else word.lower() for word in words]


def _is_shadowed_by_cte(words: Sequence[str], indexed: Mapping[str, _Table]) -> bool:
    """Return whether a WITH clause defines a CTE named like a virtual table that has indexes."""
    for at, word in enumerate(words):
        if word in indexed:
            behind = _skip_arguments(words, at + 1)
            kind = list(words[behind : behind + 2])
            if kind in (["as", "("], ["as", "materialized"], ["as", "not"]):
                return True
    return False


def _skip_arguments(words: Sequence[str], at: int) -> int:
    """Return the token position after the parenthesized list that opens at position ``at``.

    Returns ``at`` if the token there is not an opening parenthesis.
    """
    depth = 0
    for place in range(at, min(at + _MAX_ARGUMENT_TOKENS, len(words))):
        depth += {"(": 1, ")": -1}.get(words[place], 0)
        if depth <= 0:
            return place + 1 if place > at else at
    return len(words)


def _alias(words: Sequence[str], at: int) -> str:
    """Return the token that may be the alias of the table named at token position ``at``.

    If the table has no alias, the result may be a keyword, which is harmless.
    """
    behind = _skip_arguments(words, at + 1)
    behind += words[behind : behind + 1] == ["as"]
    return words[behind] if behind < len(words) else words[at]


def _match(words: Sequence[str], at: int, names: Mapping[str, _Table]) -> tuple[str, int] | None:
    """Find an indexed expression of a virtual table that begins at token position ``at``.

    Each indexed expression has a hidden column that holds its value. Returns a pair: the name of
    that column, and the position of the expression's last token. Returns None if no indexed
    expression matches the tokens.
    """
    for table in {id(table): table for table in names.values()}.values():
        for number, expression in enumerate(table.expressions):
            last, qualifiers = at, set()
            for expected in expression:
                qualifier = ""
                if expected in table.columns and words[last + 1 : last + 2] == ["."]:
                    qualifier, last = f"{words[last]}.", last + 2
                if words[last : last + 1] != [expected]:
                    break
                if expected in table.columns:
                    qualifiers.add(qualifier)
                last += 1
            else:
                (qualifier, *others) = qualifiers
                known = not others and names.get(qualifier[:-1]) is table
                if known and words[last : last + 1] != ["collate"]:
                    return f"{qualifier}[{number}]", last - 1
    return None

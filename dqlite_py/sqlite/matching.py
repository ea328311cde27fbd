"""Finds indexed expressions in the WHERE and ON of a statement, as SQLite does for its own tables.

A virtual table is told of terms on its columns only. So each indexed expression is a hidden
column, and here that takes the expression's place in the text. In case of doubt the text stays as
it is: the statement says the same then, and takes longer.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from dqlite_py import sqltext
from dqlite_py.sqlite.offered import Offered

# Between these an expression is whole: nothing binds a part of it to what stands beside.
_BEFORE: Final = frozenset(("where", "on", "and", "or", "not", "between", "(", ",", "=", "<"))
_BEFORE_TABLE: Final = frozenset(("from", "join", ","))
_AFTER_TERMS: Final = frozenset(("group", "having", "order", "limit", "window"))
_QUOTES: Final = ("'", '"', "`", "[")
# Nobody's clock looks at the work done here, so there is no more of it than this.
TEXT_CHARS_MAX: Final = 64 << 10
_ARGUMENT_WORDS_MAX: Final = 100


class _Table(NamedTuple):
    columns: tuple[str, ...]
    expressions: Sequence[Sequence[str]]  # the words of each


class _Select:
    """One SELECT, as far as it has been read."""

    def __init__(self) -> None:
        self.tables: list[_Table] = []
        self.names: dict[str, _Table] = {}  # what they are called; "" for columns without a name

    def enter_where(self) -> None:
        """All tables are known: if there is one only, its columns need no name before them."""
        if len(self.tables) == 1:
            self.names[""] = self.tables[0]


def with_indexes(sql: str, tables: Mapping[str, Offered]) -> str:
    """Return ``sql`` with hidden columns in place of indexed expressions, and as long as before."""
    indexed = {
        name: _Table(table.columns, [_words(one) for one in table.indexes.values()])
        for name, table in tables.items()
        if table.indexes
    }
    if not indexed or len(sql) > TEXT_CHARS_MAX:
        return sql
    found = list(sqltext.tokens(sql))
    words = _words(sql)
    # A cast text would be compared with a column in another way than with an expression.
    if "cast" in words or _defines_one(words, indexed):
        return sql
    pieces, end, at = [], 0, 0
    selects = [_Select()]  # the one that we are in, and those around it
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
            start, stop = found[at].start(), found[last].end()
            pieces += [sql[end:start], column.ljust(stop - start)]
            at, end = last, stop
        at += 1
    return "".join(pieces) + sql[end:]


def _words(sql: str) -> list[str]:
    """Return the tokens, in small letters where SQLite does not tell them apart."""
    words = (found.group() for found in sqltext.tokens(sql))
    return [word if word.startswith(_QUOTES) else word.lower() for word in words]


def _defines_one(words: Sequence[str], indexed: Mapping[str, _Table]) -> bool:
    """Tell whether a WITH gives the name of a table to something else."""
    for at, word in enumerate(words):
        if word in indexed:
            behind = _behind_arguments(words, at + 1)
            kind = list(words[behind : behind + 2])
            if kind in (["as", "("], ["as", "materialized"], ["as", "not"]):
                return True
    return False


def _behind_arguments(words: Sequence[str], at: int) -> int:
    """Return the place behind the brackets that open at ``at``; the same one if none do."""
    depth = 0
    for place in range(at, min(at + _ARGUMENT_WORDS_MAX, len(words))):
        depth += {"(": 1, ")": -1}.get(words[place], 0)
        if depth <= 0:
            return place + 1 if place > at else at
    return len(words)


def _alias(words: Sequence[str], at: int) -> str:
    """Return the word by which the table at ``at`` may be called; a keyword does no harm."""
    behind = _behind_arguments(words, at + 1)
    behind += words[behind : behind + 1] == ["as"]
    return words[behind] if behind < len(words) else words[at]


def _match(words: Sequence[str], at: int, names: Mapping[str, _Table]) -> tuple[str, int] | None:
    """Return the hidden column for the expression that begins here, and its last word's place."""
    for table in {id(table): table for table in names.values()}.values():
        for number, expression in enumerate(table.expressions):
            last, callers = at, set()
            for expected in expression:
                caller = ""
                if expected in table.columns and words[last + 1 : last + 2] == ["."]:
                    caller, last = f"{words[last]}.", last + 2
                if words[last : last + 1] != [expected]:
                    break
                if expected in table.columns:
                    callers.add(caller)
                last += 1
            else:
                (caller, *others) = callers
                known = not others and names.get(caller[:-1]) is table
                if known and words[last : last + 1] != ["collate"]:
                    return f"{caller}[{number}]", last - 1
    return None

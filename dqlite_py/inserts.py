"""Merges consecutive INSERT statements into one with many rows.

A dump has one statement for each row. Sending and compiling a statement costs tens of times as
much as storing a small row.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from typing import Final, TypeVar

from dqlite_py import lexer

T = TypeVar("T")

MERGED_CHARACTERS: Final = 64 << 10

# An INSERT whose rows have the same effect in one statement with others. Values that read a table
# or the connection's counters do not qualify, because each must see the rows before it.
_BLANK: Final = lexer.BLANK
_QUOTED: Final = r"""(?>"(?>[^"]++|"")*+"|`(?>[^`]++|``)*+`|\[[^\]]*+\])"""
_STRING: Final = r"'(?>[^']++|'')*+'"
_NAME: Final = rf"(?>{_QUOTED}|{_STRING}|\w++)"
_STATEFUL: Final = r"(?:select|in|returning|(?:total_)?changes|last_insert_rowid)\b"
_TERM: Final = (
    rf"[\d\s.,+*%|&~<>=!]++|{_STRING}|(?!{_STATEFUL})\w++|{_QUOTED}(?!{_BLANK}*+\()|{_BLANK}|[-/]"
)


def _parenthesized(depth: int) -> str:
    nested = f"|{_parenthesized(depth - 1)}" if depth else ""
    return rf"\((?>{_TERM}{nested})++\)"


_ROW: Final = _parenthesized(4)
_INSERT: Final = re.compile(
    rf"{_BLANK}*+(?P<head>(?:insert(?>{_BLANK}++or{_BLANK}++(?:abort|ignore|replace))?+|replace)"
    rf"{_BLANK}++into\b{_BLANK}*+{_NAME}(?>\.{_NAME})?+{_BLANK}*+"
    rf"(?>\((?>{_NAME}|,|{_BLANK})++\){_BLANK}*+)?+values){_BLANK}*+"
    rf"(?P<rows>{_ROW}(?>{_BLANK}*+,{_BLANK}*+{_ROW})*+){_BLANK}*+"
    rf"(?P<upsert>(?>on\b(?>{_TERM}|{_ROW})++)?+);\s*+",
    re.DOTALL | re.IGNORECASE,
)


def merged(items: Iterable[T], sql_of: Callable[[T], str]) -> Iterator[tuple[str, list[T]]]:
    """Yield statements with the effect of ``items``, each with the items that it stands for.

    If a merged statement fails, the caller can run its items one by one to find the faulty one.
    The last INSERT before another statement stays alone, so that ``changes()`` is as expected.
    Immediate foreign keys are checked at the end of a merged statement, so a row may refer to a
    later row of the same table.
    """
    held: list[tuple[T, re.Match[str]]] = []
    characters = 0
    for item in items:
        sql = sql_of(item)
        insert = _INSERT.fullmatch(sql) if len(sql) < MERGED_CHARACTERS else None
        if held and (insert is None or _frame(insert) != _frame(held[0][1])):
            yield from _joined(held[:-1])
            yield from _joined(held[-1:])
            held, characters = [], 0
        if insert is None:
            yield sql, [item]
            continue
        if characters > MERGED_CHARACTERS:
            yield from _joined(held)
            held, characters = [], 0
        held.append((item, insert))
        characters += len(sql)
    yield from _joined(held)


def _frame(insert: re.Match[str]) -> tuple[str, ...]:
    return insert.group("head", "upsert")


def _joined(held: list[tuple[T, re.Match[str]]]) -> Iterator[tuple[str, list[T]]]:
    if len(held) == 1:
        yield held[0][1].string, [held[0][0]]
    elif held:
        head, upsert = _frame(held[0][1])
        rows = ",".join(insert["rows"] for _, insert in held)
        yield f"{head} {rows} {upsert};", [item for item, _ in held]

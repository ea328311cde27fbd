"""Merging of consecutive INSERT statements into one statement with many rows.

A dump has one statement for each row. Sending and compiling a statement costs tens of times as much
as storing a small row.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Final

from dqlite_py.lib.sqltext.lexer import SPACE_OR_COMMENT

MAX_MERGED_CHARS: Final = 64 << 10

# An INSERT whose rows have the same effect in one statement with others. Values that read a table
# or the connection's counters do not qualify, because each must see the rows before it.
_BLANK: Final = SPACE_OR_COMMENT
_QUOTED: Final = r"""(?>"(?>[^"]++|"")*+"|`(?>[^`]++|``)*+`|\[[^\]]*+\])"""
_STRING: Final = r"'(?>[^']++|'')*+'"
_NAME: Final = rf"(?>{_QUOTED}|{_STRING}|\w++)"
_STATEFUL: Final = r"(?:select|in|returning|(?:total_)?changes|last_insert_rowid)\b"
_TERM: Final = rf"[\d\s.,+*%|&~<>=!]++|{_STRING}|(?!{_STATEFUL})\w++|{_QUOTED}(?!{_BLANK}*+\()|{_BLANK}|[-/]"


def _parenthesized(depth: int) -> str:
    nested = f"|{_parenthesized(depth - 1)}" if depth else ""
    return rf"\((?>{_TERM}{nested})++\)"


_ROW: Final = _parenthesized(4)
_INSERT: Final = (
    rf"{_BLANK}*+(?P<head>(?:insert(?>{_BLANK}++or{_BLANK}++(?:abort|ignore|replace))?+|replace)"
    rf"{_BLANK}++into\b{_BLANK}*+{_NAME}(?>\.{_NAME})?+{_BLANK}*+"
    rf"(?>\((?>{_NAME}|,|{_BLANK})++\){_BLANK}*+)?+values){_BLANK}*+"
    rf"(?P<rows>{_ROW}(?>{_BLANK}*+,{_BLANK}*+{_ROW})*+){_BLANK}*+"
    rf"(?P<upsert>(?>on\b(?>{_TERM}|{_ROW})++)?+);\s*+"
)


def merge_inserts(statements: Iterable[str]) -> Iterator[str]:
    """Yield ``statements``, with consecutive INSERTs into one table merged into multi-row INSERTs.

    The effect is the same as that of the original statements, provided that all of them succeed.
    The last INSERT of each series stays separate, so that SQLite's ``changes()`` returns the same
    count afterwards. One difference is that immediate foreign keys are checked at the end of a
    merged statement, so a row may refer to a later row of the same table.
    """
    pattern = re.compile(_INSERT, re.DOTALL | re.IGNORECASE)  # too slow for import time; ``re`` caches it
    series: list[re.Match[str]] = []
    characters = 0
    for sql in statements:
        insert = pattern.fullmatch(sql) if len(sql) < MAX_MERGED_CHARS else None
        if series and (insert is None or _text_around_rows(insert) != _text_around_rows(series[0])):
            yield from _flush_series(series)
            series, characters = [], 0
        if insert is None:
            yield sql
            continue
        if characters > MAX_MERGED_CHARS:
            yield _join_rows(series)
            series, characters = [], 0
        series.append(insert)
        characters += len(sql)
    yield from _flush_series(series)


def _text_around_rows(insert: re.Match[str]) -> tuple[str, ...]:
    return insert.group("head", "upsert")


def _flush_series(series: list[re.Match[str]]) -> Iterator[str]:
    return map(_join_rows, filter(None, (series[:-1], series[-1:])))


def _join_rows(series: list[re.Match[str]]) -> str:
    if len(series) == 1:
        return series[0].string
    head, upsert = _text_around_rows(series[0])
    return f"{head} {','.join(insert['rows'] for insert in series)} {upsert};"

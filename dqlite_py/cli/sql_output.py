"""Output formats for query results. They stream lines, so a result need not fit in memory.

``OUTPUT_MODES`` are the values of ``--mode``. ``SQLITE3_MODES`` match sqlite3's flags, whose output
other programs parse: no heading unless requested, and values unchanged.
"""

from __future__ import annotations

import csv
import io
import json
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Any, Final, NamedTuple

from dqlite_py.cli.output import line_of, width_of
from dqlite_py.cli.sql_import import as_text
from dqlite_py.system.escaping import printable

Row = tuple[Any, ...]

# Column widths come from the first rows, so a later row may be misaligned.
MEASURED_ROWS: Final = 500
CELL_MAX_CHARACTERS: Final = 200
BARE: Final = re.compile(r"""[^\x00-\x20"',\x7f-\U0010ffff]+""")  # in sqlite3's -csv


def plain(value: Any) -> str:
    """Return a value as text: a blob as an SQL literal, and NULL as the empty string."""
    if value is None:
        return ""
    return f"X'{value.hex()}'" if isinstance(value, bytes) else str(value)


def as_table(names: Sequence[str], rows: Iterator[Row], heading: bool) -> Iterator[str]:
    """Yield an aligned table with one line per row. Long values are truncated."""
    first = [[_cell(value) for value in row] for row in islice(rows, MEASURED_ROWS)]
    names = [_cell(name) for name in names]
    widths = [max(map(width_of, column)) for column in zip(names, *first, strict=True)]
    if heading:
        yield line_of(names, widths)
        yield "  ".join("-" * width for width in widths)
    for cells in chain(first, ([_cell(value) for value in row] for row in rows)):
        yield line_of(cells, widths)


def as_markdown(names: Sequence[str], rows: Iterator[Row], _heading: bool) -> Iterator[str]:
    """Yield a Markdown table, which always has a heading."""
    yield _marked(names)
    yield _marked(["---"] * len(names))
    for row in rows:
        yield _marked([plain(value) for value in row])


def as_csv(names: Sequence[str], rows: Iterator[Row], heading: bool) -> Iterator[str]:
    """Yield comma-separated values. Source: RFC 4180.

    A column name or text that begins like a formula is escaped, so that no spreadsheet runs it.
    """
    texts = ([as_text(one) if isinstance(one, str) else plain(one) for one in row] for row in rows)
    for cells in chain([list(map(as_text, names))] if heading else (), texts):
        line = io.StringIO()
        # Older Pythons quote a line break only if it is part of the line terminator.
        csv.writer(line, lineterminator="\r\n").writerow(cells)
        yield line.getvalue().removesuffix("\r\n")


def as_values(names: Sequence[str], rows: Iterator[Row], heading: bool) -> Iterator[str]:
    """Yield comma-separated values with unchanged texts, quoted as sqlite3 quotes them.

    A column name that begins like a formula is escaped.
    """
    for cells in chain([tuple(map(as_text, names))] if heading else (), rows):
        yield ",".join("" if one is None else _in_quotes(plain(one)) for one in cells)


def _in_quotes(text: str) -> str:
    doubled = text.replace('"', '""')
    return text if BARE.fullmatch(text) else f'"{doubled}"'


def as_json(names: Sequence[str], rows: Iterator[Row], _heading: bool) -> Iterator[str]:
    """Yield a JSON array with one object per line."""
    before = "["
    for row in rows:
        values = (plain(value) if isinstance(value, bytes) else value for value in row)
        yield f"{before}{_object(dict(zip(names, values, strict=True)))}"
        before = ","
    yield "]" if before == "," else "[]"


def _object(values: dict[str, Any]) -> str:
    try:
        return json.dumps(values, ensure_ascii=False, allow_nan=False)
    except ValueError:  # JSON has no infinity, so write a number that overflows to it
        pairs = (json.dumps({name: one}, ensure_ascii=False) for name, one in values.items())
        return f"{{{', '.join(re.sub('Infinity$', '9e999', pair[1:-1]) for pair in pairs)}}}"


def as_lines(names: Sequence[str], rows: Iterator[Row], _heading: bool) -> Iterator[str]:
    """Yield a line for each value, ``name = value``, and an empty one between rows."""
    width = max(map(width_of, names))
    for number, row in enumerate(rows):
        if number:
            yield ""
        for name, value in zip(names, row, strict=True):
            yield f"{' ' * (width - width_of(name))}{name} = {plain(value)}"


def as_list(names: Sequence[str], rows: Iterator[Row], heading: bool) -> Iterator[str]:
    """Yield one line per row, with the values separated by ``|``."""
    for cells in chain([names] if heading else (), rows):
        yield "|".join(map(plain, cells))


class Style(NamedTuple):
    """An output format for query results, and whether it prints column names."""

    lines: Callable[[Sequence[str], Iterator[Row], bool], Iterable[str]]
    heading: bool = True  # the default; ``.headers`` overrides it


MODES: Final = {
    "table": Style(as_table),
    "csv": Style(as_csv),
    "json": Style(as_json),
    "markdown": Style(as_markdown),
    "line": Style(as_lines),
    "column": Style(as_table),
    "list": Style(as_list, heading=False),
}
SQLITE3S: Final = MODES | {
    "csv": Style(as_values, heading=False),
    "column": Style(as_table, heading=False),
}


def _cell(value: Any) -> str:
    text = "NULL" if value is None else plain(value)
    if len(text) > CELL_MAX_CHARACTERS:
        text = text[: CELL_MAX_CHARACTERS - 1] + "…"
    return printable(text)


def _marked(cells: Sequence[str]) -> str:
    safe = (cell.replace("|", "\\|").replace("\n", "<br>") for cell in cells)
    return f"| {' | '.join(safe)} |"

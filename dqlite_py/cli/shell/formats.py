"""Output formats for the query results of the SQL shell.

Each format yields lines, so a result need not fit in memory. ``OUTPUT_MODES`` holds the formats
that ``--mode`` selects. ``SQLITE3_MODES`` holds the formats that imitate the sqlite3 shell's flags,
such as ``-csv``. These imitations are meant to be parsed by programs. They leave values unchanged,
and print a header row only on request.
"""

from __future__ import annotations

import csv
import io
import json
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import chain, islice
from typing import Any, Final, NamedTuple

from dqlite_py.cli.output import display_width, format_line
from dqlite_py.cli.shell.csv_import import escape_formula
from dqlite_py.lib.system.escaping import printable

ResultRow = tuple[Any, ...]

# Column widths come from the first rows, so a later row may be misaligned.
WIDTH_SAMPLE_ROWS: Final = 500
MAX_CELL_CHARACTERS: Final = 200
# The texts that sqlite3's -csv leaves unquoted.
UNQUOTED_CSV_PATTERN: Final = re.compile(r"""[!#-&(-+\--~]+""")


def format_value(value: Any) -> str:
    """Return a value as text: a blob as an SQL literal, and NULL as the empty string."""
    if value is None:
        return ""
    return f"X'{value.hex()}'" if isinstance(value, bytes) else str(value)


_encode_json: Final = json.JSONEncoder(ensure_ascii=False, default=format_value).encode


def format_table(names: Sequence[str], rows: Iterator[ResultRow], heading: bool) -> Iterator[str]:
    """Yield an aligned table with one line per row. Only a terminal gets long values truncated."""
    cell = partial(_cell, truncates=sys.stdout.isatty())
    first = [[cell(value) for value in row] for row in islice(rows, WIDTH_SAMPLE_ROWS)]
    names = [cell(name) for name in names]
    widths = [min(MAX_CELL_CHARACTERS, max(map(display_width, column))) for column in zip(names, *first, strict=True)]
    if heading:
        yield format_line(names, widths)
        yield "  ".join("-" * width for width in widths)
    for cells in chain(first, ([cell(value) for value in row] for row in rows)):
        yield format_line(cells, widths)


def format_markdown(names: Sequence[str], rows: Iterator[ResultRow], _heading: bool) -> Iterator[str]:
    """Yield a Markdown table, which always has a heading."""
    yield _markdown_row(names)
    yield _markdown_row(["---"] * len(names))
    for row in rows:
        yield _markdown_row([format_value(value) for value in row])


def format_csv(names: Sequence[str], rows: Iterator[ResultRow], heading: bool) -> Iterator[str]:
    """Yield comma-separated values. Source: RFC 4180.

    A column name or text that begins like a formula is escaped, so that no spreadsheet runs it.
    """
    texts = ([escape_formula(one) if isinstance(one, str) else format_value(one) for one in row] for row in rows)
    for cells in chain([list(map(escape_formula, names))] if heading else (), texts):
        line = io.StringIO()
        # Older Pythons quote a line break only if it is part of the line terminator.
        csv.writer(line, lineterminator="\r\n").writerow(cells)
        yield line.getvalue().removesuffix("\r\n")


def format_sqlite3_csv(names: Sequence[str], rows: Iterator[ResultRow], heading: bool) -> Iterator[str]:
    """Yield the rows as CSV lines, quoted as by the sqlite3 shell's ``-csv``.

    Column names are escaped if a spreadsheet would run them as formulas. Values get no such
    protection.
    """
    for cells in chain([tuple(map(escape_formula, names))] if heading else (), rows):
        yield ",".join("" if one is None else _in_quotes(format_value(one)) for one in cells)


def _in_quotes(text: str) -> str:
    doubled = text.replace('"', '""')
    return text if UNQUOTED_CSV_PATTERN.fullmatch(text) else f'"{doubled}"'


def format_json(names: Sequence[str], rows: Iterator[ResultRow], _heading: bool) -> Iterator[str]:
    """Yield a JSON array with one object per line. Columns of the same name repeat their key."""
    before, keys = "[", list(map(_json, names))
    for row in rows:
        pairs = (f"{key}: {_json(value)}" for key, value in zip(keys, row, strict=True))
        yield f"{before}{{{', '.join(pairs)}}}"
        before = ","
    yield "]" if before == "," else "[]"


def _json(value: Any) -> str:
    text = _encode_json(value)
    return text.replace("Infinity", "9e999") if isinstance(value, float) else text  # JSON has no infinity


def format_name_value_lines(names: Sequence[str], rows: Iterator[ResultRow], _heading: bool) -> Iterator[str]:
    """Yield query results with one line per column, in the form ``name = value``.

    An empty line separates the rows.
    """
    width = max(map(display_width, names))
    for number, row in enumerate(rows):
        if number:
            yield ""
        for name, value in zip(names, row, strict=True):
            yield f"{' ' * (width - display_width(name))}{name} = {format_value(value)}"


def format_pipe_separated(names: Sequence[str], rows: Iterator[ResultRow], heading: bool) -> Iterator[str]:
    """Yield one line per row, with the values separated by ``|``."""
    for cells in chain([names] if heading else (), rows):
        yield "|".join(map(format_value, cells))


class OutputStyle(NamedTuple):
    """An output format for query results, and whether it prints column names."""

    format_rows: Callable[[Sequence[str], Iterator[ResultRow], bool], Iterable[str]]
    show_heading: bool = True  # the default; ``.headers`` overrides it


OUTPUT_MODES: Final = {
    "table": OutputStyle(format_table),
    "csv": OutputStyle(format_csv),
    "json": OutputStyle(format_json),
    "markdown": OutputStyle(format_markdown),
    "line": OutputStyle(format_name_value_lines),
    "column": OutputStyle(format_table),
    "list": OutputStyle(format_pipe_separated, show_heading=False),
}
SQLITE3_MODES: Final = OUTPUT_MODES | {
    "csv": OutputStyle(format_sqlite3_csv, show_heading=False),
    "column": OutputStyle(format_table, show_heading=False),
}


def _cell(value: Any, *, truncates: bool) -> str:
    text = "NULL" if value is None else format_value(value)
    if truncates and len(text) > MAX_CELL_CHARACTERS:
        text = text[: MAX_CELL_CHARACTERS - 1] + "…"
    return printable(text)


def _markdown_row(cells: Sequence[str]) -> str:
    safe = (cell.replace("|", "\\|").replace("\n", "<br>") for cell in cells)
    return f"| {' | '.join(safe)} |"

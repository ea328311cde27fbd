"""Output of rows as a table or as JSON."""

from __future__ import annotations

import json
import shutil
import textwrap
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, Final

import click

from dqlite_py.lib.system.escaping import printable

COLUMN_GAP: Final = 2  # in spaces
WRAPPED_INDENT: Final = 2  # of a column that is moved below its row


def print_rows(rows: Sequence[dict[str, Any]], output: str, optional: Collection[str] = ()) -> None:
    """Print ``rows`` as JSON if ``output`` is ``json``, and otherwise as an aligned table.

    A table omits the columns named in ``optional`` if they do not fit the terminal, and says so.
    """
    if output == "json":
        click.echo(json.dumps(list(rows), indent=2))
    else:
        print_table(rows, optional=optional)


def print_table(rows: Sequence[Mapping[str, Any]], *, optional: Collection[str] = ()) -> None:
    """Print ``rows`` as a table that fits the terminal's width, or 80 columns in a pipe.

    All rows must have the same keys, which become the column headings. The columns named in
    ``optional``, most important first, are shown only if they fit, and a last line names the omitted
    ones. If the required columns do not fit, the widest ones move to separate lines below their row.
    Nothing is truncated, and control characters are escaped.
    """
    for line in table_lines(rows, shutil.get_terminal_size().columns, optional):
        click.echo(line)


def table_lines(rows: Sequence[Mapping[str, Any]], width: int, optional: Collection[str] = ()) -> Iterator[str]:
    """Format ``rows`` as an aligned table for ``width`` characters, and yield its lines.

    A column named in ``optional`` is omitted if it does not fit, and named below the table. Any other
    column that does not fit moves to separate lines below each row.
    """
    if not rows:
        return
    widths = {
        name: max(display_width(name), *(display_width(format_cell(row[name])) for row in rows)) for name in rows[0]
    }
    inline, wrapped = _arrange_columns(widths, width, optional)
    yield format_line([name.replace("_", " ") for name in inline], [widths[name] for name in inline])
    labels = max((len(name) for name in wrapped), default=0)
    for row in rows:
        yield format_line([format_cell(row[name]) for name in inline], [widths[name] for name in inline])
        for name in wrapped:
            label = name.replace("_", " ")
            for value in row[name] if isinstance(row[name], list | tuple) else [row[name]]:
                yield format_line(["", label, format_cell(value)], [WRAPPED_INDENT - COLUMN_GAP, labels, 0])
                label = ""
    if omitted := [name.replace("_", " ") for name in widths if name not in (*inline, *wrapped)]:
        yield from textwrap.wrap(f"Columns not shown: {', '.join(omitted)}. Use a wider terminal or -o json.", width)


def _arrange_columns(
    widths: Mapping[str, int], max_width: int, optional: Collection[str]
) -> tuple[list[str], list[str]]:
    """Decide how a table's columns fit into ``max_width`` characters.

    Return two lists of column names: the columns that are printed side by side, and the columns
    that get separate lines below each row. A column in ``optional`` that does not fit is in neither
    list.
    """
    chosen = [name for name in widths if name not in optional]

    def free_width(names: Collection[str]) -> int:
        return max_width - sum(widths[name] + COLUMN_GAP for name in names) + COLUMN_GAP

    inline = list(chosen)
    while free_width(inline) < 0 and len(inline) > 1:
        inline.remove(max(inline[1:], key=widths.__getitem__))
    wrapped = [name for name in chosen if name not in inline]
    for name in optional:
        if not wrapped and free_width([*inline, name]) >= 0:
            inline.append(name)
    return [name for name in widths if name in inline], wrapped


def format_cell(value: Any) -> str:
    """Return a cell's text: lists joined by commas, booleans as yes and no."""
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, list | tuple):
        return ",".join(map(format_cell, value))
    return printable(str(value))


def display_width(text: str) -> int:
    """Return how many terminal columns a printable text occupies."""
    if text.isascii() and text.isprintable():
        return len(text)
    from wcwidth import wcswidth  # its tables take longer to load than most commands take to run

    return max(wcswidth(text), 0)


def format_line(cells: Sequence[str], widths: Sequence[int]) -> str:
    """Join ``cells`` into a line, padding each to its width in ``widths``."""
    pairs = zip(cells, widths, strict=True)
    blanks = " " * COLUMN_GAP
    return blanks.join(cell + " " * (width - display_width(cell)) for cell, width in pairs).rstrip()

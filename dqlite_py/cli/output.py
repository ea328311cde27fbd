"""Output of rows as a table or as JSON."""

from __future__ import annotations

import json
import shutil
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, Final

import click
from wcwidth import wcswidth

from dqlite_py.system.escaping import printable

GAP: Final = 2  # in spaces
INDENT: Final = 2  # of a column that is moved below its row


def print_rows(rows: Sequence[dict[str, Any]], output: str) -> None:
    """Print ``rows``, which all have the same keys, in the format ``table`` or ``json``."""
    if output == "json":
        click.echo(json.dumps(list(rows), indent=2))
    else:
        print_table(rows)


def print_table(rows: Sequence[Mapping[str, Any]], *, spare: Collection[str] = ()) -> None:
    """Print ``rows``, which all have the same keys, to fit the terminal, or 80 columns in a pipe.

    Columns in ``optional`` are shown, in order of priority, only if they fit. If the other columns
    do not fit, the widest move to separate lines below their row. Nothing is truncated, and control
    characters are escaped.
    """
    for line in table_lines(rows, shutil.get_terminal_size().columns, spare):
        click.echo(line)


def table_lines(
    rows: Sequence[Mapping[str, Any]], width: int, spare: Collection[str] = ()
) -> Iterator[str]:
    """Yield the lines of ``print_table`` for a terminal of ``width`` columns."""
    if not rows:
        return
    widths = {
        name: max(width_of(name), *(width_of(as_text(row[name])) for row in rows))
        for name in rows[0]
    }
    beside, below = _arranged(widths, width, spare)
    yield line_of([name.replace("_", " ") for name in beside], [widths[name] for name in beside])
    labels = max((len(name) for name in below), default=0)
    for row in rows:
        yield line_of([as_text(row[name]) for name in beside], [widths[name] for name in beside])
        for name in below:
            label = name.replace("_", " ")
            for value in row[name] if isinstance(row[name], list | tuple) else [row[name]]:
                yield line_of(["", label, as_text(value)], [INDENT - GAP, labels, 0])
                label = ""


def _arranged(
    widths: Mapping[str, int], most: int, spare: Collection[str]
) -> tuple[list[str], list[str]]:
    """Return the columns that are printed side by side, and those that move below their row."""
    chosen = [name for name in widths if name not in spare]

    def room(names: Collection[str]) -> int:
        return most - sum(widths[name] + GAP for name in names) + GAP

    beside = list(chosen)
    while room(beside) < 0 and len(beside) > 1:
        beside.remove(max(beside[1:], key=widths.__getitem__))
    below = [name for name in chosen if name not in beside]
    for name in spare:
        if not below and room([*beside, name]) >= 0:
            beside.append(name)
    return [name for name in widths if name in beside], below


def as_text(value: Any) -> str:
    """Return a cell's text: lists joined by commas, booleans as yes and no."""
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, list | tuple):
        return ",".join(map(as_text, value))
    return printable(str(value))


def width_of(text: str) -> int:
    """Return how many terminal columns a printable text occupies."""
    return max(wcswidth(text), 0)


def line_of(cells: Sequence[str], widths: Sequence[int]) -> str:
    """Join ``cells`` into a line, padding each to its width in ``widths``."""
    pairs = zip(cells, widths, strict=True)
    blanks = " " * GAP
    return blanks.join(cell + " " * (width - width_of(cell)) for cell, width in pairs).rstrip()

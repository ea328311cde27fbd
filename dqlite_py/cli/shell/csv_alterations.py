"""Finds the cells of a CSV file that a new column of numbers does not store as they were written.

The findings never affect the column's type, which ``csv_numbers`` chooses.
"""

from __future__ import annotations

from typing import Final

from dqlite_py.cli.shell.csv_numbers import Example, max_remembered_numbers, normalize_decimal_comma

ALTERATION_REMEDY: Final = (
    "If these cells are codes or versions, drop the table, create it with TEXT columns, and import the file again."
)


class ColumnAlterations:
    """The cells of one column that would change if it stored numbers."""

    def __init__(self, separator: str, column_count: int) -> None:
        self._separator = separator
        self._may_be_numeric = True
        self._first_by_type: dict[str, tuple[Example, float]] = {}  # the first altered cell, and its value
        self._merged: tuple[str, str] | None = None  # the first two different cells with one value
        self._cell_by_number: dict[float, str] = {}
        self._max_numbers = max_remembered_numbers(column_count)
        self._has_compared_all = True

    def add(self, line_number: int, cell: str) -> None:
        """Record a cell of the column. An empty one stands for NULL, and is no alteration."""
        if not (self._may_be_numeric and (text := cell.strip())):
            return
        try:
            is_integer = text.removeprefix("-").isdecimal()
            number = int(text) if is_integer else float(normalize_decimal_comma(text, self._separator))
            if "REAL" not in self._first_by_type and str(float(number)) != cell:
                self._first_by_type["REAL"] = Example(line_number, cell), float(number)
        except (ValueError, OverflowError):  # the column stays text
            self._may_be_numeric = False
            self._cell_by_number.clear()
            return
        if is_integer and str(number) != cell:
            self._first_by_type.setdefault("INTEGER", (Example(line_number, cell), number))
        if self._merged is not None:
            return
        if (earlier := self._cell_by_number.get(number)) is not None:
            self._merged = None if earlier == cell else (earlier, cell)
        elif len(self._cell_by_number) < self._max_numbers:
            self._cell_by_number[number] = cell
        else:
            self._has_compared_all = False

    def describe(self, name: str, sql_type: str) -> str:
        """Return a warning that names the first cell that this type alters, or "" if it alters none."""
        if sql_type not in self._first_by_type:
            return ""
        cell, number = self._first_by_type[sql_type]
        warning = f"the column {name!r} stores {cell.text!r} in line {cell.line_number} as {number}"
        if self._merged is not None:
            return f"{warning}, and the different cells {self._merged[0]!r} and {self._merged[1]!r} became equal"
        return warning if self._has_compared_all else f"{warning}, and different cells may have become equal"

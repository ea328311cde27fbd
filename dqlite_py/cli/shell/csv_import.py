"""A CSV parser for the shell's ``.import``, which detects the encoding and the separator.

A file is read twice, because inferring the column types needs all rows. An invalid file is
therefore rejected before any row is inserted.
"""

from __future__ import annotations

import csv
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import chain, islice
from typing import Any, Final

import click

from dqlite_py.cli.shell.csv_alterations import ColumnAlterations
from dqlite_py.cli.shell.csv_numbers import (
    ColumnNumbers,
    Form,
    find_ambiguous_numbers,
    form_of,
    normalize_decimal_comma,
)
from dqlite_py.cli.shell.text_input import UTF_8, InvalidInput, detect_file_encoding, read_file_lines

SEPARATORS: Final = {",": "commas", ";": "semicolons", "\t": "tabs", "|": "bars"}
MAX_TITLE_LINES: Final = 3  # an error within these lines may be caused by a title
SNIFFED_LINES: Final = 100  # to detect the separator
MAX_CELL_CHARACTERS: Final = 64 << 20  # a longer cell indicates an unclosed quote
OFTEN_UNQUOTED: Final = "\t|"  # many programs write files with these separators without any quoting
QUOTE_REMEDY: Final = "check for an unclosed quote. To keep a quote as text, double it and put its cell in quotes"
NUMERIC_TYPE_PATTERN: Final = re.compile(r"INT|REAL|FLOA|DOUB|NUM|DEC", re.IGNORECASE)
# The declared types in which SQLite leaves text as it is. All others, even DATE, convert numbers.
TEXT_AFFINITY_PATTERN: Final = re.compile(r"(?!.*INT)(?:.*(?:CHAR|CLOB|TEXT|BLOB)|\Z)", re.IGNORECASE)
REAL_AFFINITY_PATTERN: Final = re.compile(r"(?!.*INT).*(?:REAL|FLOA|DOUB)", re.IGNORECASE)
FRACTIONAL_TYPE_PATTERN: Final = re.compile(r"(?!.*INT).*(?:REAL|FLOA|DOUB|NUM|DEC)", re.IGNORECASE)
# Text that a spreadsheet would run as a formula. Numbers and names such as @ann do not match.
FORMULA_PATTERN: Final = r"(?=[=+@\t\r-])(?![-+][\d\s.,()/-]*\Z)(?!@[\w.]+\Z)"
NEEDS_FORMULA_ESCAPE: Final = re.compile(f"'*{FORMULA_PATTERN}")
HAS_FORMULA_ESCAPE: Final = re.compile(f"'+{FORMULA_PATTERN}")


def escape_formula(cell: str) -> str:
    """Prefix a cell with an apostrophe if a spreadsheet would otherwise run it as a formula."""
    return f"'{cell}" if NEEDS_FORMULA_ESCAPE.match(cell) else cell


def unescape_formula(cell: str) -> str:
    """Remove the apostrophe that a CSV export puts before a cell that looks like a formula.

    The apostrophe keeps spreadsheets from running the cell. This function reverses
    ``escape_formula``. Other cells are unchanged.
    """
    return cell[1:] if "'" in cell and HAS_FORMULA_ESCAPE.match(cell) else cell


@dataclass(slots=True)
class CsvFile:
    """The format and columns of a CSV file, as detected by a first pass over it."""

    path: str
    encoding: str
    separator: str
    column_names: list[str]
    has_heading: bool
    column_types: list[str] = field(default_factory=list)  # the table's, or else inferred
    notes: list[str] = field(default_factory=list)  # about particular lines
    warnings: list[str] = field(default_factory=list)  # about cells that a new table does not store as written

    def rows(self, on_progress: Callable[[int], Any] = lambda _: None) -> Iterator[tuple[int, list[str]]]:
        """Yield the line number and the cells of each data row, skipping the header row.

        ``on_progress`` is called with the current byte offset in the file.
        """
        lines = _lines(self.path, self.encoding, self.separator, on_progress)
        for number, cells in islice(lines, int(self.has_heading), None):
            # Skip blank lines.
            if len(cells) > 1 or len(self.column_names) == 1 or cells[0].strip():
                yield number, cells

    def values(self, on_progress: Callable[[int], Any]) -> Iterator[tuple[int, list[str | None]]]:
        """Like ``rows``, but with one value for each column. An empty cell in a numeric column becomes NULL."""
        numeric = [NUMERIC_TYPE_PATTERN.search(one) is not None for one in self.column_types]
        for number, row in self.rows(on_progress):
            cells = row[: len(numeric)] + [""] * (len(numeric) - len(row))
            values = [
                None
                if is_number and not cell.strip()
                else unescape_formula(normalize_decimal_comma(cell, self.separator) if is_number else cell)
                for cell, is_number in zip(cells, numeric, strict=True)
            ]
            yield number, values

    @property
    def unusual_format_notes(self) -> list[str]:
        """Notes for the user about anything unusual in the file's format."""
        remarks = [] if self.separator == "," else [f"separated by {SEPARATORS[self.separator]}"]
        if self.encoding != UTF_8:
            remarks.append(f"in {self.encoding}")
        if not self.has_heading:
            remarks.append("no header row")
        return remarks + self.notes


def inspect_csv(path: str, columns: Mapping[str, str]) -> CsvFile:
    """Scan a CSV file to detect its format and column types, and validate it.

    ``columns`` maps the columns of the target table to their types, and is empty if the table will
    be created. Raises ClickException, with the line number, if the file cannot be imported.
    """
    try:
        sheet = _detect_format(path, list(columns))
        declared = {name.lower(): kind for name, kind in columns.items()}
        width = len(sheet.column_names)
        alterations = [] if columns else [ColumnAlterations(sheet.separator, width) for _ in range(width)]
        for name, numbers in zip(sheet.column_names, _scan_columns(sheet, alterations), strict=True):
            if columns:
                sheet.notes += _check_numbers(numbers, name, declared[name.lower()])
            elif numbers.ambiguous and Form.TEXT not in numbers.examples:
                number, text = numbers.ambiguous
                sheet.notes.append(f"{name!r} stays text, because {text} in line {number} is ambiguous")
            elif numbers.merged and Form.TEXT not in numbers.examples and numbers.sql_type(sheet.separator) == "TEXT":
                sheet.notes.append(f"{name!r} stays text, because {' and '.join(numbers.merged)} may be two versions")
            sheet.column_types.append(declared[name.lower()] if columns else numbers.sql_type(sheet.separator))
    except InvalidInput as error:
        raise click.ClickException(f"{path}: {error}") from None
    for name, kind, column in zip(sheet.column_names, sheet.column_types, alterations, strict=False):
        if warning := column.describe(name, kind):
            sheet.warnings.append(warning)
    return sheet


def _detect_format(path: str, columns: Sequence[str]) -> CsvFile:
    encoding = detect_file_encoding(path)
    separator = max(SEPARATORS, key=lambda one: _separator_score(path, encoding, one))
    _, first = next(_lines(path, encoding, separator), (0, []))
    if not first:
        raise click.ClickException(f"{path} is empty")
    first = [unescape_formula(cell).strip() for cell in first]
    has_heading = _is_heading(path, first, columns)
    names = first if has_heading else list(columns) or [f"column{n + 1}" for n in range(len(first))]
    while has_heading and names and not names[-1]:  # separators at the end of each line
        names = names[:-1]
    positions: dict[str, int] = {}
    for at, name in enumerate(names):
        # SQLite would ignore one of the two columns.
        if has_heading and positions.setdefault(name.lower(), at) != at:
            remedy = "" if columns else ". If the file has no header row, create the table first"
            why = f"the header row has two columns named {name!r}: rename one{remedy}"
            raise click.ClickException(f"{path}: {why}")
        if columns and not name:
            raise click.ClickException(f"{path}: column {at + 1} has no name in the header row")
    return CsvFile(path, encoding, separator, names, has_heading)


def _lines(
    path: str, encoding: str, separator: str, on_progress: Callable[[int], Any] = lambda _: None
) -> Iterator[tuple[int, list[str]]]:
    """Parse a CSV file, and yield the line number and the cells of each non-empty row. Raises InvalidInput."""
    csv.field_size_limit(MAX_CELL_CHARACTERS)
    with open(path, "rb") as file:
        lines = read_file_lines(file, encoding, on_progress)
        first = next(lines, "")
        is_hint = re.fullmatch(r"sep=.\s*", first)  # Excel's separator hint
        reader = csv.reader(chain(["" if is_hint else first], lines), delimiter=separator, strict=True)
        number = 1
        try:
            for cells in reader:
                if separator in OFTEN_UNQUOTED and reader.line_num > number and _may_hide_rows(cells, separator):
                    raise csv.Error(f"a quoted cell runs to line {reader.line_num} and seems to contain other rows")
                if any(cells):
                    yield number, cells
                number = reader.line_num + 1
        except csv.Error as error:
            reason = str(error).replace("\t", "\\t")
            raise InvalidInput(number, f"{reason}; {QUOTE_REMEDY}") from None


def _may_hide_rows(cells: Sequence[str], separator: str) -> bool:
    """Return whether the lines of a row would be rows of equal width if its quotes were text."""
    lines = re.split(r"\r\n?|\n", separator.join(cells))
    return _spans_cells_and_lines(cells, separator) and len({line.count(separator) for line in lines if line}) == 1


def _spans_cells_and_lines(cells: Sequence[str], separator: str) -> bool:
    return any(separator in cell and ("\n" in cell or "\r" in cell) for cell in cells)


def _separator_score(path: str, encoding: str, separator: str) -> tuple[int, bool, int]:
    """Score how well ``separator`` splits the first lines of a CSV file; higher is better.

    The score consists of the number of lines with as many cells as the first line, whether the
    separator leaves a number with a decimal comma intact, and the number of cells in the first line.
    """
    widths: list[int] = []
    has_decimal_comma = False
    with suppress(InvalidInput):  # the wrong separator can make a quote look unclosed
        for _, cells in islice(_lines(path, encoding, separator), SNIFFED_LINES):
            widths.append(len(cells))
            has_decimal_comma |= any(form_of(cell) in {Form.COMMA, Form.COMMA_OR_THOUSANDS} for cell in cells)
    if not widths or widths[0] == 1:
        return 0, False, 0
    return widths.count(widths[0]), has_decimal_comma, widths[0]


def _is_heading(path: str, first: Sequence[str], columns: Sequence[str]) -> bool:
    if not columns:
        return all(form_of(cell) is Form.TEXT for cell in first)
    known = {name.lower() for name in columns}
    named = [cell for cell in first if cell]
    strange = [cell for cell in named if cell.lower() not in known]
    if not strange:
        return True
    if len(strange) < len(named) or len(first) != len(columns):
        raise click.ClickException(f"{path}: the table has no column {strange[0]!r}")
    return False


def _scan_columns(sheet: CsvFile, alterations: Sequence[ColumnAlterations]) -> list[ColumnNumbers]:
    """Classify the cells of each column, and note unusual rows. Raises InvalidInput if a row is too long."""
    width = len(sheet.column_names)
    columns = [ColumnNumbers(name, width) for name in sheet.column_names]
    short_rows = first_short_line = first_spanning_line = 0
    for row_number, (number, cells) in enumerate(sheet.rows(), 1):
        if any(cells[width:]):
            why = f"row {row_number} has {len(cells)} cells, but there are {width} columns"
            if row_number <= MAX_TITLE_LINES:
                why += ". The header row must be the first line: remove any title above it"
            raise InvalidInput(number, why)
        if len(cells) < width:
            short_rows, first_short_line = short_rows + 1, first_short_line or number
        if sheet.separator in OFTEN_UNQUOTED and _spans_cells_and_lines(cells, sheet.separator):
            first_spanning_line = first_spanning_line or number
        for column, cell in zip(columns, cells, strict=False):
            column.add(number, cell)
        for altered, cell in zip(alterations, cells, strict=False):
            altered.add(number, cell)
    if first_spanning_line:
        sheet.notes.append(f"a quoted cell in line {first_spanning_line} contains separators and line breaks")
    if short_rows:
        sheet.notes.append(
            f"{short_rows} of them had fewer cells than the table has columns, first in line {first_short_line}"
        )
    find_ambiguous_numbers(columns, sheet.separator)
    return columns


def _check_numbers(numbers: ColumnNumbers, name: str, declared_type: str) -> list[str]:
    """Return notes on how an existing column reads its cells. Raises InvalidInput if it probably misreads one."""
    if TEXT_AFFINITY_PATTERN.match(declared_type):
        return []
    if numbers.ambiguous and (numbers.suggests_thousands or not FRACTIONAL_TYPE_PATTERN.match(declared_type)):
        number, text = numbers.ambiguous
        raise InvalidInput(
            number,
            f"{text} in the column {name!r} is ambiguous, because its mark may separate decimals or thousands. "
            "Export the file without thousands separators and with another number of decimals, or use a TEXT column",
        )
    if (huge := numbers.examples.get(Form.HUGE_INTEGER)) and not REAL_AFFINITY_PATTERN.match(declared_type):
        raise InvalidInput(huge.line_number, f"{huge.text} would lose digits in the column {name!r}: use a TEXT column")
    if cell := numbers.ambiguous:
        return [f"{cell.text} in line {cell.line_number} of {name!r} was read with decimals, not with thousands"]
    return []

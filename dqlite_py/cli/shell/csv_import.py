"""A CSV parser for the shell's ``.import``, which detects the separator and the column types.

The whole file is checked before any row is inserted, because inferring the types needs all rows.
"""

from __future__ import annotations

import csv
import re
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import chain, islice, zip_longest
from statistics import multimode
from typing import BinaryIO, Final

import click

from dqlite_py.cli.shell.csv_numbers import Cell, ColumnNumbers, find_equal_numbers, form_of, to_numbers
from dqlite_py.cli.shell.text_input import InvalidInput, read_file_lines
from dqlite_py.lib.sqltext import quote_identifier

SEPARATORS: Final = {",": "commas", ";": "semicolons", "\t": "tabs", "|": "bars"}
SNIFFED_LINES: Final = 100  # to detect the separator and a title
BATCH_ROWS: Final = 250  # whose cells are examined or converted one column at a time
MAX_CELL_CHARACTERS: Final = 64 << 20  # a longer cell indicates an unclosed quote
OFTEN_UNQUOTED: Final = "\t|"  # many programs write files with these separators without any quoting
QUOTE_REMEDY: Final = "check for an unclosed quote. To keep a quote as text, double it and put its cell in quotes"
HEADER_REMEDY: Final = "If this line is a title, delete it. If the file has no header row, pass --no-header"
LINE_END: Final = re.compile(r"\r\n?|\n")
DIGIT_OR_AT: Final = re.compile("[0-9@]")
MIN_CODES: Final = 3  # fewer cells of one kind are no pattern
# The declared types in which SQLite leaves text as it is. All others, even DATE, convert numbers.
TEXT_AFFINITY: Final = re.compile(r"(?!.*INT)(?:.*(?:CHAR|CLOB|TEXT|BLOB)|\Z)", re.IGNORECASE)
REAL_AFFINITY: Final = re.compile(r"(?!.*INT).*(?:REAL|FLOA|DOUB)", re.IGNORECASE)
NUMERIC_TYPE: Final = re.compile(r".*(?:(?<!PO)INT(?:EGER|\d*)\b|REAL|FLOA|DOUB|\bNUM|\bDEC)", re.IGNORECASE)
# Text that a spreadsheet would run as a formula. Numbers and names such as @ann do not match.
FORMULA_PATTERN: Final = r"(?=[=+@\t\r-])(?![-+][\d\s.,()/-]*\Z)(?!@[\w.]+\Z)"
NEEDS_FORMULA_ESCAPE: Final = re.compile(f"'*{FORMULA_PATTERN}")
HAS_FORMULA_ESCAPE: Final = re.compile(f"'+{FORMULA_PATTERN}")


_Row = tuple[int, list[str]]  # the line number and the cells


class _InvalidQuoting(InvalidInput):
    """A quote at the start of a cell is not closed at the cell's end."""


def escape_formula(cell: str) -> str:
    """Prefix a cell with an apostrophe if a spreadsheet would otherwise run it as a formula."""
    return f"'{cell}" if NEEDS_FORMULA_ESCAPE.match(cell) else cell


def unescape_formula(cell: str) -> str:
    """Reverse ``escape_formula``."""
    return cell[1:] if "'" in cell and HAS_FORMULA_ESCAPE.match(cell) else cell


@dataclass(slots=True)
class CsvFile:
    """An open CSV file. ``inspect_csv`` fills in its format and columns."""

    file: BinaryIO
    encoding: str = "utf-8"
    header: bool | None = None  # whether the first row is the header; None requires that it looks like one
    separator: str = ","
    has_quoting: bool = True
    column_names: list[str] = field(default_factory=list)
    column_types: list[str] = field(default_factory=list)  # the table's, or else inferred
    notes: list[str] = field(default_factory=list)  # about anything unusual

    def records(self) -> Iterator[_Row]:
        """Yield the line number and the cells of each row that is not blank, from the start. Raises InvalidInput."""
        csv.field_size_limit(MAX_CELL_CHARACTERS)
        lines = read_file_lines(self.file, self.encoding)
        first = next(lines, "")
        lines = chain(["" if re.fullmatch(r"sep=.\s*", first) else first], lines)  # without Excel's separator hint
        quoting: Final = csv.QUOTE_MINIMAL if self.has_quoting else csv.QUOTE_NONE
        reader, number = csv.reader(lines, delimiter=self.separator, quoting=quoting, strict=True), 1
        try:
            for cells in reader:
                if any(cells) and (len(cells) > 1 or len(self.column_names) == 1 or cells[0].strip()):
                    yield number, cells
                number = reader.line_num + 1
        except csv.Error as error:
            raise _InvalidQuoting(number, f"{error}; {QUOTE_REMEDY}".replace("\t", "\\t")) from None

    def rows(self) -> Iterator[_Row]:
        """Like ``records``, but without the header row."""
        return islice(self.records(), self.header is not False, None)

    def values(self) -> Iterator[tuple[int, tuple[str | float | None, ...]]]:
        """Like ``rows``, but with one value for each column. An empty cell in a numeric column becomes NULL."""
        readers = [to_numbers if NUMERIC_TYPE.match(one) else _to_texts for one in self.column_types]
        for numbers, columns in _column_batches(self.rows(), len(readers)):
            converted = [read(cells) for read, cells in zip(readers, columns, strict=True)]
            yield from zip(numbers, zip(*converted, strict=True), strict=True)

    def create_table_sql(self, table: str, types: Sequence[str] = ()) -> str:
        """Return the statement that creates a table for the file, by default with the inferred types."""
        columns = zip(map(quote_identifier, self.column_names), types or self.column_types, strict=True)
        return f"CREATE TABLE {quote_identifier(table)} ({', '.join(map(' '.join, columns))})"


def _to_texts(cells: Sequence[str]) -> Sequence[str]:
    return list(map(unescape_formula, cells)) if "'" in "".join(cells) else cells


def _column_batches(rows: Iterator[_Row], width: int) -> Iterator[tuple[Sequence[int], list[Sequence[str]]]]:
    """Yield the line numbers and the ``width`` columns of a few rows at a time. Missing cells are empty."""
    while batch := list(islice(rows, BATCH_ROWS)):
        numbers, cells = zip(*batch, strict=True)
        columns: list[Sequence[str]] = list(islice(zip_longest(*cells, fillvalue=""), width))
        yield numbers, columns + [[""] * len(batch)] * (width - len(columns))


def inspect_csv(sheet: CsvFile, table: str, columns: Mapping[str, str]) -> None:
    """Scan a CSV file to fill in its format and column types, and validate it.

    ``columns`` maps the columns of ``table`` to their types, and is empty if the table will be
    created. Raises ClickException, with the line number, if the file cannot be imported.
    """
    try:
        _detect_format(sheet)
        if (first := next(sheet.records(), None)) is None:
            raise click.ClickException(f"{sheet.file.name} is empty")
        sheet.column_names = _column_names(sheet, *first, list(columns))
        title = f"If {Cell(first[0], sheet.separator.join(first[1]))} is a title above the header row, delete it"
        numbers = _scan_columns(sheet, title)
        if not columns and sheet.header is None and (line := _second_header_line(sheet, numbers)):
            raise InvalidInput(line, f"this row looks like a header. {title}. If the row is data, pass --header")
        declared = {name.lower(): kind for name, kind in columns.items()}
        marks = {form for one in numbers if not one.find("text") for form in one.first} & {"point", "comma"}
        for name, column in zip(sheet.column_names, numbers, strict=True):
            sheet.column_types.append(declared.get(name.lower(), column.sql_type(sheet.separator)))
            _require_correct_reading(sheet, name, sheet.column_types[-1], column, marks)
            if not columns and column.numbers() and (cell := column.text_cell(sheet.separator) or column.find("code")):
                sheet.notes.append(f"{name!r} is TEXT because of {cell}")
        if not columns:
            _require_distinct_numbers(sheet, table, numbers)
    except InvalidInput as error:
        raise click.ClickException(f"{sheet.file.name}: {error}") from None


def _detect_format(sheet: CsvFile) -> None:
    formats = [(one, True) for one in SEPARATORS] + [(one, False) for one in OFTEN_UNQUOTED]
    best = max((replace(sheet, separator=one, has_quoting=quotes) for one, quotes in formats), key=_format_score)
    sheet.separator = best.separator
    if sheet.separator != ",":
        sheet.notes.append(f"separated by {SEPARATORS[sheet.separator]}")
    if sheet.separator in OFTEN_UNQUOTED:
        try:
            deque(sheet.records(), maxlen=0)
        except _InvalidQuoting:
            sheet.has_quoting = False
            if len({len(cells) for _, cells in sheet.records()}) > 1:
                raise
            sheet.notes.append("quotes were read as text")


def _format_score(sheet: CsvFile) -> tuple[int, bool, int]:
    """Return how many of the first rows have one width, whether a decimal comma stays intact, and that width."""
    widths: list[int] = []
    has_decimal_comma = False
    with suppress(InvalidInput):  # the wrong separator can make a quote look unclosed
        for _, cells in islice(sheet.records(), SNIFFED_LINES):
            widths.append(len(cells))
            has_decimal_comma |= any(form_of(cell).startswith("comma") for cell in cells)
    # The first row may be a title, so the most frequent width counts too.
    candidates = widths[:1] + (multimode(widths) if sheet.header is None else [])
    return max(((widths.count(one), has_decimal_comma, one) for one in candidates if one > 1), default=(0, False, 0))


def _column_names(sheet: CsvFile, number: int, cells: Sequence[str], columns: list[str]) -> list[str]:
    """Return the columns that the rows fill. ``cells`` is the first row. Raises InvalidInput."""
    if sheet.header is False:
        return columns or [f"column{at + 1}" for at in range(len(cells))]
    names = [unescape_formula(cell).strip() for cell in cells]
    while len(names) > 1 and not names[-1]:  # separators at the end of each line
        names.pop()
    known, seen = {name.lower() for name in columns}, set()
    for name in names:
        if columns and name.lower() not in known:
            remedy = f"use the names {', '.join(columns)} in the header row"
            raise InvalidInput(number, f"the table has no column {name!r}: {remedy}. {HEADER_REMEDY}")
        if name.lower() in seen:  # SQLite would ignore one of the two columns
            raise InvalidInput(number, f"the header row has two columns named {name!r}: rename one. {HEADER_REMEDY}")
        if not columns and sheet.header is None and form_of(name) != "text":
            raise InvalidInput(number, f"{name} may be data. If it names a column, pass --header. {HEADER_REMEDY}")
        seen.add(name.lower())
    return names


def _scan_columns(sheet: CsvFile, title: str) -> list[ColumnNumbers]:
    """Classify the cells of each column. Raises like ``_valid_rows``."""
    columns = [ColumnNumbers() for _ in sheet.column_names]
    for numbers, batch in _column_batches(_valid_rows(sheet, title), len(columns)):
        for column, cells in zip(columns, batch, strict=True):
            column.add(numbers, list(map(str.strip, cells)))
    return columns


def _valid_rows(sheet: CsvFile, title: str) -> Iterator[_Row]:
    """Yield the rows. Raises InvalidInput if one is too long, repeats the header, or seems to contain others."""
    names, width = sheet.column_names, len(sheet.column_names)
    short_rows = first_short_line = 0
    may_repeat_header, may_lack_quoting = sheet.header is None and width > 1, sheet.separator in OFTEN_UNQUOTED
    for row in sheet.rows():
        number, cells = row
        if len(cells) < width:
            short_rows, first_short_line = short_rows + 1, first_short_line or number
        elif len(cells) > width and any(cells[width:]):
            remedy = f"If a cell contains {SEPARATORS[sheet.separator]}, put it in quotes"
            raise InvalidInput(number, f"the row has {len(cells)} cells instead of {width}. {title}. {remedy}")
        if may_repeat_header and cells[0].strip() == names[0] and list(map(str.strip, cells[:width])) == names:
            raise InvalidInput(number, "the header row is repeated: delete it, or pass --header to import it as data")
        if may_lack_quoting and _may_hide_rows(cells, sheet.separator):
            raise InvalidInput(number, f"a quoted cell seems to contain other rows; {QUOTE_REMEDY}")
        yield row
    if short_rows:
        sheet.notes.append(f"{short_rows} of them had fewer cells than the table, first in line {first_short_line}")


def _second_header_line(sheet: CsvFile, columns: Sequence[ColumnNumbers]) -> int:
    """Return the line of the second row if that may be the header below a title, or a row of units, and else 0."""
    rows = list(islice(sheet.records(), SNIFFED_LINES))
    if len(rows) < 3:
        return 0
    first, (line, cells), *below = rows
    if any(cell.line_number == line for one in columns for cell in one.numbers()):
        return 0
    only_texts = [one.find("text") for one in columns if one.numbers() and not one.has_several_texts]
    if any(cell is not None and cell.line_number == line for cell in only_texts):
        return line  # it has the only word above a column of numbers
    names = {cell.strip().lower() for cell in cells[: len(columns)]}
    if len(names - {""}) < len(columns):
        return 0
    is_set_apart = _has_gap(first, line) and not _has_gap(rows[1], below[0][0])
    is_title = "" in sheet.column_names or is_set_apart  # a spreadsheet pads a title with empty cells
    return line if is_title or _heads_codes(cells, [row for _, row in below]) else 0


def _has_gap(row: _Row, next_line: int) -> bool:
    """Return whether blank lines separate a row from the one in ``next_line``."""
    return next_line > row[0] + 1 + len(LINE_END.findall(" ".join(row[1])))


def _heads_codes(cells: Sequence[str], below: Sequence[Sequence[str]]) -> bool:
    """Return whether a row has only words, and one column below it has only values such as dates or addresses."""
    if any(map(DIGIT_OR_AT.search, cells)):
        return False
    columns = (list(filter(str.strip, column)) for column in zip_longest(*below, fillvalue=""))
    return any(len(column) >= MIN_CODES and all(map(DIGIT_OR_AT.search, column)) for column in columns)


def _may_hide_rows(cells: Sequence[str], separator: str) -> bool:
    """Return whether the lines of a row would be rows of equal width if its quotes were text."""
    if not any(separator in cell and ("\n" in cell or "\r" in cell) for cell in cells):
        return False
    return len({line.count(separator) for line in LINE_END.split(separator.join(cells)) if line}) == 1


def _require_correct_reading(sheet: CsvFile, name: str, kind: str, column: ColumnNumbers, marks: set[str]) -> None:
    """Raise InvalidInput if a column of the type ``kind`` would misread a cell."""
    if TEXT_AFFINITY.match(kind):
        return
    if NUMERIC_TYPE.match(kind) and (cell := column.text_cell(sheet.separator)):
        problem = "is not a plain number. Export the file without number formats and placeholders"
    elif cell := column.cell_with_doubtful_mark(sheet.separator if len(sheet.column_names) > 1 else "", marks):
        problem = "may have decimals or thousands. Export it without thousands separators, and not with 3 decimals"
    elif cell := column.find("long" if REAL_AFFINITY.match(kind) else "huge"):
        problem = "would lose digits. Correct the cell"
    else:
        return
    remedy = "or create the table with a TEXT column"
    raise InvalidInput(cell.line_number, f"{cell.text[:40]!r} in the column {name!r} {problem}, {remedy}")


def _require_distinct_numbers(sheet: CsvFile, table: str, columns: Sequence[ColumnNumbers]) -> None:
    """Raise InvalidInput if a new column may hold codes, such as 3.1 and 3.10, instead of numbers."""
    reals = {at for at, kind in enumerate(sheet.column_types) if kind == "REAL"}
    cells = ((at, line, cell.strip()) for line, row in sheet.rows() for at, cell in enumerate(row) if at in reals)
    doubtful = {at: found for at in reals if (found := columns[at].cells_without_common_format())}
    if doubtful := (find_equal_numbers(cell for cell in cells if cell[2]) if reals else {}) | doubtful:
        examples = (f"{sheet.column_names[at]!r} has {' and '.join(map(str, doubtful[at]))}" for at in sorted(doubtful))
        as_text = ["TEXT" if at in doubtful else kind for at, kind in enumerate(sheet.column_types)]
        raise InvalidInput(
            max(doubtful[min(doubtful)]).line_number,
            f"the column {', and '.join(examples)}, which may be numbers or codes. First run "
            f"`{sheet.create_table_sql(table)};` for numbers, or `{sheet.create_table_sql(table, as_text)};` for text",
        )

"""A CSV parser for the shell's ``.import``, which detects the encoding and the separator.

A file is read twice, because inferring the column types needs all rows. An invalid file is
therefore rejected before any row is inserted.
"""

from __future__ import annotations

import csv
import re
from codecs import BOM_UTF16_BE, BOM_UTF16_LE, getincrementaldecoder
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from io import TextIOWrapper
from itertools import chain, islice
from typing import Any, Final

import click

SEPARATORS: Final = {",": "commas", ";": "semicolons", "\t": "tabs", "|": "bars"}
MAX_TITLE_LINES: Final = 3  # an error within these lines may be caused by a title
SNIFFED_LINES: Final = 100  # to detect the separator
WORKBOOK_MAGICS: Final = (b"PK\3\4", b"\xd0\xcf\x11\xe0")  # of .xlsx and .ods, and of .xls
SQLITE_MAGIC: Final = b"SQLite format 3"
UTF_8: Final = "utf-8-sig"  # with or without a byte order mark
MAX_CELL_CHARACTERS: Final = 64 << 20  # a longer cell indicates an unclosed quote
# Follows the last line, and is a cell of its own unless a quote is open.
END_SENTINEL: Final = "\0end"
# Only numbers that survive a round trip through SQLite: not 007, +49, 1_000 or too many digits.
INTEGER_PATTERN: Final = re.compile(r"-?(?:0|[1-9]\d{0,17})")
REAL_PATTERN: Final = re.compile(r"-?(?:0|[1-9]\d*)(?:\.\d+)?(?:[eE][-+]?\d{1,2})?")
MAX_REAL_DIGITS: Final = 15
# A number such as 1.234,50.
DECIMAL_COMMA_PATTERN: Final = re.compile(r"-?(?:0|[1-9]\d*|[1-9]\d?\d?(?:\.\d{3})+),\d+")
NUMERIC_TYPE_PATTERN: Final = re.compile(r"INT|REAL|FLOA|DOUB|NUM|DEC", re.IGNORECASE)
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
    return cell[1:] if HAS_FORMULA_ESCAPE.match(cell) else cell


@dataclass(slots=True)
class CsvFile:
    """The format and columns of a CSV file, as detected by a first pass over it."""

    path: str
    encoding: str
    separator: str
    column_names: list[str]
    has_heading: bool
    column_types: list[str] = field(default_factory=list)  # inferred, for creating a table
    short_line_count: int = 0  # lines with fewer cells than there are columns

    def rows(self, on_progress: Callable[[int], Any] = lambda _: None) -> Iterator[list[str]]:
        """Yield each data row of the file as a list of cells, skipping the header row.

        ``on_progress`` is called with the current byte offset in the file.
        """
        lines = _lines(self.path, self.encoding, self.separator, on_progress)
        for cells in islice(lines, int(self.has_heading), None):
            # Skip blank lines.
            if len(cells) > 1 or len(self.column_names) == 1 or cells[0].strip():
                yield cells

    @property
    def unusual_format_notes(self) -> list[str]:
        """Notes for the user about anything unusual in the file's format."""
        remarks = [] if self.separator == "," else [f"separated by {SEPARATORS[self.separator]}"]
        if not self.encoding.startswith("utf-8"):
            remarks.append(f"in {self.encoding}")
        if not self.has_heading:
            remarks.append("no header row")
        if self.short_line_count:
            remarks.append(f"{self.short_line_count} of them had fewer cells than the table has columns")
        return remarks


def inspect_csv(path: str, columns: Sequence[str]) -> CsvFile:
    """Scan a CSV file to detect its format and column types, and validate it.

    ``columns`` are the column names of the target table, or empty if the table will be created.
    Raises ClickException, with the line number, if the file cannot be imported.
    """
    with open(path, "rb") as file:
        prefix = file.read(len(SQLITE_MAGIC))
    if prefix.startswith(WORKBOOK_MAGICS):
        raise click.ClickException(f"{path} is a spreadsheet workbook: export it as CSV first")
    reject_sqlite_database_file(path, prefix)
    encoding = detect_file_encoding(path)
    separator = max(SEPARATORS, key=lambda one: _separator_score(path, encoding, one))
    first = next(_lines(path, encoding, separator), None)
    if first is None:
        raise click.ClickException(f"{path} is empty")
    first = [unescape_formula(cell) for cell in first]
    has_heading = _is_heading(path, [normalize_decimal_comma(cell, separator) for cell in first], columns)
    first = [cell.strip() for cell in first]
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
    sheet = CsvFile(path, encoding, separator, names, has_heading)
    sheet.column_types = _infer_types(sheet)
    return sheet


def reject_sqlite_database_file(path: str, prefix: bytes) -> None:
    """Raise ClickException if a file that should contain text is a SQLite database.

    ``prefix`` holds the file's first bytes.
    """
    if prefix.startswith(SQLITE_MAGIC):
        raise click.ClickException(f"{path} is a SQLite database: load it with .restore FILE")


def normalize_decimal_comma(cell: str, separator: str) -> str:
    """Convert a number with a decimal comma, such as 1.234,50, to the form 1234.50.

    This applies only if the CSV ``separator`` is a semicolon. Any other cell is returned unchanged.
    """
    is_number = separator == ";" and DECIMAL_COMMA_PATTERN.fullmatch(cell.strip())
    return cell.replace(".", "").replace(",", ".") if is_number else cell


def coerce_rows(rows: Iterator[list[str]], types: Sequence[str], separator: str) -> Iterator[list[str | None]]:
    """Yield CSV rows converted for insertion into a table with the column types ``types``.

    Each row is padded or truncated to the number of columns. An empty cell in a numeric column
    becomes NULL.
    """
    numeric = [NUMERIC_TYPE_PATTERN.search(one) is not None for one in types]
    for row in rows:
        cells = row[: len(types)] + [""] * (len(types) - len(row))
        yield [
            None
            if is_number and not cell.strip()
            else unescape_formula(normalize_decimal_comma(cell, separator) if is_number else cell)
            for cell, is_number in zip(cells, numeric, strict=True)
        ]


def detect_file_encoding(path: str) -> str:
    """Return the text encoding of a file: UTF-16, UTF-8, or else Windows-1252."""
    with open(path, "rb") as file:
        prefix = file.read(1 << 10)
        if (encoding := detect_encoding_from_prefix(prefix)) != UTF_8:
            return encoding
        decode = getincrementaldecoder("utf-8")().decode
        try:
            decode(prefix)
            while chunk := file.read(1 << 20):
                decode(chunk)
            decode(b"", final=True)
        except UnicodeDecodeError:
            return "cp1252"  # older spreadsheets
    return UTF_8


def detect_encoding_from_prefix(prefix: bytes) -> str:
    """Return the text encoding that a file's first bytes indicate: UTF-16, or else UTF-8."""
    if prefix.startswith((BOM_UTF16_LE, BOM_UTF16_BE)):
        return "utf-16"
    # In UTF-16, every second byte of Latin text is zero. A single zero byte proves nothing.
    for encoding, place in (("utf-16-le", 1), ("utf-16-be", 0)):
        if 2 * prefix[place::2].count(0) > len(prefix[place::2]) > 0:
            return encoding
    return UTF_8


def _lines(
    path: str, encoding: str, separator: str, on_progress: Callable[[int], Any] = lambda _: None
) -> Iterator[list[str]]:
    """Parse the CSV file ``path``, and yield each non-empty row as a list of cells."""
    csv.field_size_limit(MAX_CELL_CHARACTERS)
    with open(path, "rb") as raw, TextIOWrapper(raw, encoding, newline="") as text:
        above = len(re.findall(r"\Asep=.\s*\Z", text.readline()))  # Excel's separator hint
        if not above:
            text.seek(0)
        reader = csv.reader(chain(text, [END_SENTINEL]), delimiter=separator)
        begun = above + 1
        try:
            for cells in reader:
                if cells == [END_SENTINEL]:
                    return
                if cells and cells[-1].endswith(END_SENTINEL):
                    raise csv.Error("the file ends inside a quoted cell")
                if any(cells):
                    on_progress(raw.tell())
                    yield cells
                begun = above + reader.line_num + 1
        except csv.Error as error:
            where = f"{path}: line {begun}"
            raise click.ClickException(f"{where}: {error}; check for an unclosed quote") from None


def _separator_score(path: str, encoding: str, separator: str) -> tuple[int, int]:
    """Score how well ``separator`` splits the first lines of a CSV file; higher is better.

    The score is a pair: the number of lines with as many cells as the first line, and the number of
    cells in the first line.
    """
    widths: list[int] = []
    with suppress(click.ClickException):  # the wrong separator can make a quote look unclosed
        for cells in islice(_lines(path, encoding, separator), SNIFFED_LINES):
            widths.append(len(cells))  # noqa: PERF401 - those before the error count
    if not widths or widths[0] == 1:
        return 0, 0
    return widths.count(widths[0]), widths[0]


def _is_heading(path: str, first: Sequence[str], columns: Sequence[str]) -> bool:
    if not columns:
        return not any(REAL_PATTERN.fullmatch(cell.strip()) for cell in first)
    known = {name.lower() for name in columns}
    named = [cell for cell in first if cell]
    strange = [cell for cell in named if cell.strip().lower() not in known]
    if not strange:
        return True
    if len(strange) < len(named) or len(first) != len(columns):
        raise click.ClickException(f"{path}: the table has no column {strange[0]!r}")
    return False


def _infer_types(sheet: CsvFile) -> list[str]:
    """Return the SQL type of each column of a CSV file: INTEGER, REAL or TEXT.

    Raises ClickException if a row has more cells than there are columns.
    """
    width = len(sheet.column_names)
    integers, reals, seen = [True] * width, [True] * width, [False] * width
    # The decimal separators seen in each column.
    marks: list[set[str]] = [set() for _ in range(width)]
    for number, cells in enumerate(sheet.rows(), 1):
        if any(cells[width:]):
            where = f"{sheet.path}: row {number}"
            why = f"{where} has {len(cells)} cells, but there are {width} columns"
            if number <= MAX_TITLE_LINES:
                why += ". The header row must be the first line: remove any title above it"
            raise click.ClickException(why)
        sheet.short_line_count += len(cells) < width
        for at, cell in enumerate(cells[:width]):
            if reals[at] and (cell := cell.strip()):
                marks[at].add("," if "," in cell else "." if "." in cell else "")
                cell = normalize_decimal_comma(cell, sheet.separator)
                seen[at] = True
                digits = sum(map(str.isdigit, cell))
                integers[at] = integers[at] and INTEGER_PATTERN.fullmatch(cell) is not None
                reals[at] = integers[at] or (
                    REAL_PATTERN.fullmatch(cell) is not None
                    and digits <= MAX_REAL_DIGITS
                    # Next to 1,50, the dot in 2.500 may mark thousands.
                    and not marks[at] >= {",", "."}
                )
    kinds = zip(seen, integers, reals, strict=True)
    return ["TEXT" if not (some and real) else "INTEGER" if integer else "REAL" for some, integer, real in kinds]

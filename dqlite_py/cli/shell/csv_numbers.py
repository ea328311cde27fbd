"""The numbers in a CSV file: which cells are numbers, and which could be read in two ways.

2.500 is 2.5 in English and 2500 in German, and 2,500 is the reverse. Such a cell counts as a number
only if the rest of the file, or the type of an existing column, shows that its mark is a decimal mark.

1.3 and 1.30 are one price, but two versions. The name of their column decides, or else its other cells.
These rules and their lists of words are frozen; see docs/decisions/0020.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from enum import IntEnum, auto
from typing import Final, NamedTuple

MAX_REAL_DIGITS: Final = 15  # a float preserves this many
MAX_REMEMBERED_NUMBERS: Final = 200_000  # of all columns together


class Form(IntEnum):
    """The way in which a cell is written. Each cell looks up its form, and an Enum would be hashed in Python."""

    INTEGER = auto()
    LONG_INTEGER = auto()  # fits into an integer, but not into a float
    HUGE_INTEGER = auto()  # fits into neither
    POINT_OR_THOUSANDS = auto()  # 2.125
    PADDED_POINT_OR_THOUSANDS = auto()  # 2.500
    COMMA_OR_THOUSANDS = auto()  # 2,500
    POINT = auto()  # 2.5, 0.125 or 1e-05
    COMMA = auto()  # 2,5 or 1.234,50
    THOUSANDS = auto()  # 1.234.567
    TEXT = auto()  # includes 007, +49 and 12E3, which would not survive as numbers


_WHOLE: Final = "(?:0|[1-9][0-9]*)"
_GROUP: Final = "[1-9][0-9]{0,2}"
_PATTERNS: Final = {
    Form.INTEGER: f"-?(?:0|[1-9][0-9]{{0,{MAX_REAL_DIGITS - 1}}})",
    Form.LONG_INTEGER: f"-?{_WHOLE}",
    Form.PADDED_POINT_OR_THOUSANDS: rf"[-+]?{_GROUP}\.[0-9]{{2}}0",
    Form.POINT_OR_THOUSANDS: rf"[-+]?{_GROUP}\.[0-9]{{3}}",
    Form.COMMA_OR_THOUSANDS: f"-?{_GROUP},[0-9]{{3}}",
    Form.POINT: rf"-?{_WHOLE}(?:\.[0-9]+(?:[eE][-+]?[0-9]{{1,2}})?|[eE][-+][0-9]{{1,2}})",
    Form.COMMA: rf"-?(?:{_WHOLE}|{_GROUP}(?:\.[0-9]{{3}})+),[0-9]+",
    Form.THOUSANDS: rf"-?{_GROUP}(?:\.[0-9]{{3}}){{2}}",
}
_ALTERNATIVES: Final = "|".join(f"(?P<{form.name}>{pattern})" for form, pattern in _PATTERNS.items())
# The lookahead rejects words and dates without trying each alternative.
_ANY_FORM: Final = re.compile(rf"(?=[-+]?[0-9.,]++(?:[eE]|\Z))(?:{_ALTERNATIVES})")
_FORM_BY_GROUP: Final[dict[str | None, Form]] = {form.name: form for form in _PATTERNS}
_DOUBTFUL_POINTS: Final = frozenset({Form.POINT_OR_THOUSANDS, Form.PADDED_POINT_OR_THOUSANDS})
_PLAIN_NUMBERS: Final = _DOUBTFUL_POINTS | {Form.INTEGER, Form.POINT}
_COMMAS: Final = frozenset({Form.COMMA, Form.COMMA_OR_THOUSANDS})
_VERSION: Final = re.compile(rf"{_WHOLE}(?:\.{_WHOLE})?")
_SHORTENED_VERSION: Final = re.compile(rf"{_WHOLE}\.[1-9][0-9]*0")  # as a number, 3.10 would become 3.1
_WORD: Final = re.compile("[A-Z]?[a-z]+|[A-Z]+(?![a-z])")
_VERSION_WORDS: Final = frozenset({"version", "ver", "release", "revision", "firmware"})
_QUANTITY_WORDS: Final = frozenset(
    {"price", "cost", "amount", "total", "sum", "balance", "fee", "tax", "rate", "quantity", "weight", "score"}
)


class Example(NamedTuple):
    """The first cell of some form in a column."""

    line_number: int
    text: str


def form_of(cell: str) -> Form:
    """Return the form of a cell that has no surrounding white space."""
    match = _ANY_FORM.fullmatch(cell)
    form = _FORM_BY_GROUP[match.lastgroup] if match else Form.TEXT
    if form is Form.LONG_INTEGER and (len(cell) > 20 or not -(1 << 63) <= int(cell) < 1 << 63):
        return Form.HUGE_INTEGER
    return form


def max_remembered_numbers(column_count: int) -> int:
    """Return how many distinct numbers of one column its later cells are compared with."""
    return MAX_REMEMBERED_NUMBERS // column_count


def _names_versions(column_name: str) -> bool | None:
    """Return True for a name such as appVersion, False for one such as unit_price, and None for any other."""
    words = [word.lower().removesuffix("s") for word in _WORD.findall(column_name)]
    known = [word for word in words if word in _VERSION_WORDS or word in _QUANTITY_WORDS]
    return known[-1] in _VERSION_WORDS if known else None


class ColumnNumbers:
    """The forms of the cells in one column, from which its type follows."""

    def __init__(self, name: str, column_count: int) -> None:
        self.examples: dict[Form, Example] = {}
        self.ambiguous: Example | None = None  # set by ``find_ambiguous_numbers``
        self.suggests_thousands = False  # other cells speak against a decimal mark in that cell
        self.merged: tuple[str, str] | None = None  # two versions that are the same number, such as 1.3 and 1.30
        self._has_versions = _names_versions(name)  # None while that is possible
        self._is_named_version = [word.lower() for word in _WORD.findall(name)[-1:]] == ["version"]
        self._loses_text_as_real = False
        self._cell_by_number: dict[float, str] = {}
        self._max_numbers = max_remembered_numbers(column_count)

    def add(self, line_number: int, cell: str) -> None:
        """Record a cell of the column."""
        if cell := cell.strip():
            form = form_of(cell)
            if form not in self.examples:
                self.examples[form] = Example(line_number, cell)
            if form is not Form.TEXT and (len(cell) > MAX_REAL_DIGITS or cell[0] == "+"):
                self._loses_text_as_real |= cell[0] == "+" or sum(map(str.isdigit, cell)) > MAX_REAL_DIGITS
            if form in _PLAIN_NUMBERS and self._has_versions is not False and not self._loses_text_as_real:
                self._look_for_versions(cell)

    def _look_for_versions(self, cell: str) -> None:
        if not (self._has_versions or _VERSION.fullmatch(cell)):  # such as 10.00, 0.05 or -1.5
            self._has_versions, self.merged = False, None
        elif self._is_named_version and _SHORTENED_VERSION.fullmatch(cell):
            self.merged = self.merged or (cell.rstrip("0"), cell)
        elif self.merged is None and (self._has_versions or "." in cell):  # 10 beside 10.0 suggests no version
            self._compare_with_earlier(cell)

    def _compare_with_earlier(self, cell: str) -> None:
        known = self._cell_by_number
        earlier = known.get(number := float(cell), cell)
        if earlier != cell:
            self.merged = earlier, cell
        elif len(known) < self._max_numbers:
            known[number] = cell

    def sql_type(self, separator: str) -> str:
        """Return INTEGER or REAL if that type preserves every value of the column, and else TEXT."""
        forms = self.examples.keys()
        if not forms or self.ambiguous:
            return "TEXT"
        if forms <= {Form.INTEGER, Form.LONG_INTEGER}:
            return "INTEGER"
        is_real = forms <= _PLAIN_NUMBERS or (separator == ";" and forms <= {Form.INTEGER, *_COMMAS})
        return "REAL" if is_real and not (self._loses_text_as_real or self.merged) else "TEXT"


def find_ambiguous_numbers(columns: Sequence[ColumnNumbers], separator: str) -> None:
    """Set ``ambiguous`` in each column that has a number whose mark may separate thousands."""
    continental = {Form.COMMA, Form.THOUSANDS}
    # Commas between the cells suggest decimal points, so only a column of numbers proves otherwise.
    has_commas = separator == "," and len(columns) > 1
    witnesses = [column for column in columns if not (has_commas and Form.TEXT in column.examples)]
    in_file = {form for column in witnesses for form in column.examples}
    for column in columns:
        forms = column.examples.keys()
        # A program that writes 2.5 as 2.500 does not write 750 without decimals.
        is_uneven = not has_commas and forms >= {Form.INTEGER, Form.PADDED_POINT_OR_THOUSANDS}
        is_suspect = separator == ";" or is_uneven or bool(in_file & continental)
        doubtful: set[Form] = set()
        if forms & continental or (is_suspect and Form.POINT not in forms):
            doubtful |= _DOUBTFUL_POINTS
        has_decimal_commas = Form.COMMA in forms or (Form.COMMA in in_file and Form.POINT not in in_file)
        if separator == ";" and (Form.POINT in forms or not has_decimal_commas):
            doubtful.add(Form.COMMA_OR_THOUSANDS)
        column.ambiguous = min((column.examples[form] for form in doubtful & forms), default=None)
        if doubtful & forms & _DOUBTFUL_POINTS:
            column.suggests_thousands = bool(in_file & continental or forms & {Form.INTEGER, *_COMMAS})
        else:
            column.suggests_thousands = Form.POINT in in_file


def normalize_decimal_comma(cell: str, separator: str) -> str:
    """Convert a number with a decimal comma, such as 1.234,50, to the form 1234.50.

    This applies only if the CSV ``separator`` is a semicolon. Any other cell is returned unchanged.
    """
    is_number = separator == ";" and "," in cell and form_of(cell.strip()) in _COMMAS
    return cell.replace(".", "").replace(",", ".") if is_number else cell

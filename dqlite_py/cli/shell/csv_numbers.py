"""The numbers in a CSV file: which cells are numbers, and which could be read in two ways; see docs/decisions/0020."""

from __future__ import annotations

import re
import tempfile
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, suppress
from decimal import Decimal
from itertools import compress
from operator import not_
from typing import Final, NamedTuple

PARTITIONS: Final = 64  # only one such fraction of a file's numbers is in memory at a time
EXACT_DIGITS: Final = 15  # that a float preserves
_GROUP: Final = "[-+]?[1-9][0-9]{0,2}"
_WHOLE: Final = "[-+]?(?:0|[1-9][0-9]*)"
_EXPONENT: Final = "[eE][-+]?[0-9]{1,3}"
# The ways in which a number is written. The first pattern that matches is a cell's form.
_FORMS: Final = {
    "integer": "0|-?[1-9][0-9]*",
    "point_or_thousands": rf"{_GROUP}\.[0-9]{{3}}",
    "comma_or_thousands": f"{_GROUP},[0-9]{{3}}",
    "point": rf"(?:{_WHOLE}|[-+]?)\.[0-9]+(?:{_EXPONENT})?",
    "comma": rf"(?:{_WHOLE}|{_GROUP}(?:\.[0-9]{{3}})+),[0-9]+(?:{_EXPONENT})?",
    "float": f"-0|{_WHOLE}[eE][-+][0-9]{{1,3}}",
    "code": rf"[-+]?[0-9]+(?:\.[0-9]*)?(?:{_EXPONENT})?",  # such as 007, +49 or 12E3
}
_NUMBER: Final = re.compile("|".join(f"(?P<{form}>{pattern})" for form, pattern in _FORMS.items()), re.ASCII)
_DECIMALS: Final = re.compile(r"([.,])([0-9]+)([eE].*)?\Z")


class Cell(NamedTuple):
    """A cell without its surrounding white space."""

    line_number: int
    text: str

    def __str__(self) -> str:
        return f"{self.text[:40]!r} in line {self.line_number}"


def form_of(text: str) -> str:
    """Return the form of a number, or "text" for anything else."""
    return str(match.lastgroup) if (match := _NUMBER.fullmatch(text)) else "text"


def _with_point(text: str) -> str:
    return text.replace(".", "").replace(",", ".") if "," in text else text


def to_number(text: str) -> int | float:
    """Return the value of a number. A comma is a decimal mark, and an integer beyond 64 bits becomes a float."""
    is_integer = len(text) <= 20 and text.lstrip("+-").isdecimal() and -(1 << 63) <= int(text) < 1 << 63
    return int(text) if is_integer else float(_with_point(text))


def to_numbers(cells: Sequence[str]) -> Sequence[float | None]:
    """Return the values of cells that are numbers, and None for each that is empty."""
    if max(map(len, cells)) <= EXACT_DIGITS:
        with suppress(ValueError):  # not all are integers
            return list(map(int, cells))
    return [to_number(text) if text else None for text in map(str.strip, cells)]


class ColumnNumbers:
    """The ways in which the cells of one column are written.

    ``first`` has the first cell of each form, and of these traits: "huge" is an integer beyond 64 bits,
    "long" an integer that a float rounds, "padded" a number that is not in its shortest form, and
    "rounded" one that no format writes back.
    """

    def __init__(self) -> None:
        self.first: dict[str, Cell] = {}
        self.has_several_texts = False
        self._first_by_format: dict[tuple[str, int], Cell] = {}  # by the decimal mark and the number of decimals

    def add(self, line_numbers: Iterable[int], texts: Sequence[str]) -> None:
        """Record the next cells, which have no surrounding white space."""
        are_new = map(not_, map(self._known_pattern().fullmatch, texts))
        for line_number, text in compress(zip(line_numbers, texts, strict=True), are_new):
            self._add_cell(line_number, text)

    def _known_pattern(self) -> re.Pattern[str]:
        """Return a pattern for common cells that cannot change anything that has been recorded."""
        known = [""]
        if self.has_several_texts:
            known.append("[-+.,0-9eE]*+.+")
        if "integer" in self.first:
            known.append(f"0|-?[1-9][0-9]{{0,{EXACT_DIGITS - 1}}}")
        for mark, count in self._first_by_format:
            forms = {"point", "point_or_thousands"} if count == 3 else {"point"}
            if mark == "." and count < EXACT_DIGITS and forms <= self.first.keys():
                whole = f"-?(?:0|[1-9][0-9]{{0,{EXACT_DIGITS - 1 - count}}})"
                last = "[0-9]" if count == 1 or "padded" in self.first else "[1-9]"
                known.append(rf"{whole}\.[0-9]{{{count - 1}}}{last}")
        return re.compile("|".join(known), re.DOTALL)

    def _add_cell(self, line_number: int, text: str) -> None:
        traits = [form_of(text)]
        if traits == ["text"]:
            self.has_several_texts = "text" in self.first
        elif found := _DECIMALS.search(text):
            mark, decimals, exponent = found.groups()
            if (mark, len(decimals)) not in self._first_by_format:
                self._first_by_format[mark, len(decimals)] = Cell(line_number, text)
            exact, value = Decimal(_with_point(text)), float(_with_point(text))
            if exact != Decimal(repr(value)):
                fixed = format(value, f".{len(decimals)}{'e' if exponent else 'f'}")
                traits.append("padded" if exact == Decimal(fixed) else "rounded")
            elif decimals != "0" and decimals.endswith("0"):
                traits.append("padded")
        elif len(text) > EXACT_DIGITS and text.lstrip("+-").isdecimal():
            traits += ["huge"] * isinstance(to_number(text), float) + ["long"] * (Decimal(text) != Decimal(float(text)))
        elif traits == ["float"] and Decimal(text) != Decimal(repr(float(text))):
            traits.append("rounded")
        for trait in traits:
            if trait not in self.first:
                self.first[trait] = Cell(line_number, text)

    def find(self, *traits: str) -> Cell | None:
        """Return the first cell that has one of these forms or traits."""
        return min((self.first[trait] for trait in traits if trait in self.first), default=None)

    def numbers(self) -> list[Cell]:
        """Return the first number of each form and trait."""
        return [cell for trait, cell in self.first.items() if trait != "text"]

    def text_cell(self, separator: str) -> Cell | None:
        """Return the first cell that is no number. Only a file with semicolons has decimal commas."""
        return self.find("text") if separator == ";" else self.find("text", "comma", "comma_or_thousands")

    def sql_type(self, separator: str) -> str:
        """Return the type of a new column, which holds unless a cell is ambiguous."""
        if not self.first or self.text_cell(separator) or self.find("code"):
            return "TEXT"
        if self.first.keys() <= {"integer", "long", "huge"}:
            return "TEXT" if self.find("huge") else "INTEGER"
        return "REAL"

    def cells_without_common_format(self) -> list[Cell]:
        """Return two cells, or a single one, that no format writes back from a REAL. Usually there are none."""
        cells = self._first_by_format
        if lost := self.find("rounded"):
            return [lost]
        if len({mark for mark, _ in cells}) > 1:
            return list({mark: cell for (mark, _), cell in cells.items()}.values())
        if (padded := self.find("padded")) and len(cells) > 1:
            (decimals,) = (len(found[2]) for found in _DECIMALS.finditer(padded.text))
            return [padded, next(cell for (_, count), cell in cells.items() if count != decimals)]
        return []

    def cell_with_doubtful_mark(self, separator: str, marks_of_file: set[str]) -> Cell | None:
        """Return a cell such as 2.500, whose mark may separate thousands, unless other cells show that it does not."""
        own = self.first.keys() & {"point", "comma"}
        # A program that writes 2.5 as 2.500 does not write 750 without decimals.
        is_english = separator == "," or (separator != ";" and ("point" in marks_of_file or not self.find("integer")))
        marks = own or (marks_of_file if "comma" in marks_of_file else {"point"} if is_english else set())
        return self.find(*(f"{mark}_or_thousands" for mark in ("point", "comma") if marks != {mark}))


def find_equal_numbers(cells: Iterable[tuple[int, int, str]]) -> dict[int, list[Cell]]:
    """Return two different cells with one value, such as 7 and 7.0, for each column that has them.

    ``cells`` yields the column, the line number and the text. They are partitioned by value into temporary files.
    """
    pairs: dict[int, list[Cell]] = {}
    with ExitStack() as stack:
        files = [stack.enter_context(tempfile.TemporaryFile("w+")) for _ in range(PARTITIONS)]
        for at, line, text in cells:
            files[hash((at, float(_with_point(text)))) % PARTITIONS].write(f"{at} {line} {text}\n")
        for file in files:
            file.seek(0)
            seen: dict[tuple[str, float], Cell] = {}
            for column, number, text in map(str.split, file):
                cell = Cell(int(number), text)
                if (earlier := seen.setdefault((column, float(_with_point(text))), cell)).text != text:
                    pairs.setdefault(int(column), [earlier, cell])
    return pairs

"""The CSV reader keeps an ambiguous number, quote or encoding as it is, or refuses it with its line."""

from __future__ import annotations

import tracemalloc
from itertools import permutations
from pathlib import Path

import click
import pytest

from dqlite_py.cli.shell import csv_numbers
from dqlite_py.cli.shell.csv_import import inspect_csv


def second_column(directory: Path, content: str | bytes, declared: str = "") -> tuple[str, list[str | None]]:
    """Return the type and the values of a file's column ``b``, for a new table unless ``declared`` is given."""
    path = directory / "sheet.csv"
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    sheet = inspect_csv(str(path), {"a": "TEXT", "b": declared} if declared else {})
    return sheet.column_types[1], [values[1] for _, values in sheet.values(lambda _: None)]


@pytest.mark.parametrize(
    ("content", "values"),
    [
        ("a,b\nx,2.500\ny,1.125\n", ["2.500", "1.125"]),
        ("a,b\nx,900\ny,3.100\n", ["900", "3.100"]),
        ('a,b\n"1,2",1.234\ny,2.345\n', ["1.234", "2.345"]),
        ("a;b\nx;2.500\ny;0.125\n", ["2.500", "0.125"]),
        ("a;b\nx;2,500\ny;1.234,5\n", ["2.500", "1234.5"]),
        ("a;b\n0,5;2,500\n", ["2.500"]),
        ("a\tb\nx\t1e-05\ny\t1.5E3\n", ["1e-05", "1.5E3"]),
        ("1,5;2,5\r3,5;4,5\r", ["2.5", "4.5"]),
    ],
)
def test_a_mark_is_decimal_if_the_file_shows_it(tmp_path, content, values):
    assert second_column(tmp_path, content) == ("REAL", values)


@pytest.mark.parametrize(
    ("content", "cell"),
    [
        ("a;b\nx;7\ny;3.125\n", "3.125"),
        ("a;b\nx;0.5\ny;3,125\n", "3,125"),
        ("a;b\nx;9,5\ny;-3.125\n", "-3.125"),
        ("a\tb\n0,5\t7\ny\t3.125\n", "3.125"),
        ("a\tb\nx\t900\ny\t3.100\n", "3.100"),
        ('a,b\n"0,5",900\n"1,5",3.100\n', "3.100"),
        ("a,b\nx,1.000.000\ny,3.125\n", "3.125"),
    ],
)
def test_a_possible_thousands_separator_is_kept_or_refused(tmp_path, content, cell):
    for declared in ("", "VARCHAR(9)"):
        kind, values = second_column(tmp_path, content, declared)
        assert (kind, values[1]) == (declared or "TEXT", cell)
    for declared in ("REAL", "INTEGER", "MONEY"):
        with pytest.raises(click.ClickException, match=f"line 3: {cell}"):
            second_column(tmp_path, content, declared)


@pytest.mark.parametrize(
    "cell",
    ["007", "+4930123", "+1.125", "12E3", "1e999", "123456789012345678", "9" * 5000, "1٢", "01.02.2024"],
    ids=len,
)
def test_a_cell_that_a_float_would_alter_makes_its_column_text(tmp_path, cell):
    assert second_column(tmp_path, f"a,b\nx,{cell}\ny,1.5\n") == ("TEXT", [cell, "1.5"])


def test_an_integer_column_takes_64_bits_and_no_more(tmp_path):
    assert second_column(tmp_path, f"a,b\nx,{2**63 - 1}\n")[0] == "INTEGER"
    with pytest.raises(click.ClickException, match=f"line 2: {2**63}"):
        second_column(tmp_path, f"a,b\nx,{2**63}\n", "BIGINT")


@pytest.mark.parametrize(
    "content",
    [
        'a\tb\n1\t"Low\n2\tA 7" disc\n',
        'a\tb\n1\t"Low\n2\tDisc 7"\n',
        'a|b\n1|"Low\n2|Disc 7"\n',
        'a\tb\n1\t"Low" live\n',
        'a,b\n1,"Low" live\n',
        b"a,b\n1,caf\xe9\n2,caf\xc3\xa9\n",
        b"a,b\n1,caf\xc3",
    ],
)
def test_a_doubtful_quote_or_encoding_is_refused_with_its_line(tmp_path, content):
    with pytest.raises(click.ClickException, match=r"sheet\.csv: line 2: "):
        second_column(tmp_path, content)


def test_quotes_and_line_ends_in_cells_are_kept(tmp_path):
    content = 'a\tb\r\n1\tA 7" disc\r\n2\t"two\r\n""lines"""\r\n'
    assert second_column(tmp_path, content) == ("TEXT", ['A 7" disc', 'two\r\n"lines"'])


@pytest.mark.parametrize("content", ["a;b\nx;3,125\ny;7\n", "a;b\nx;3,125\ny;2,500\n", "a;b\nx;3.125\ny;2.500\n"])
def test_a_fractional_column_settles_a_mark_that_no_other_cell_contradicts(tmp_path, content):
    assert second_column(tmp_path, content)[0] == "TEXT"
    assert second_column(tmp_path, content, "DECIMAL(9,3)")[1][0] == "3.125"
    (note,) = inspect_csv(str(tmp_path / "sheet.csv"), {"a": "TEXT", "b": "REAL"}).notes
    assert "line 2" in note
    with pytest.raises(click.ClickException, match="line 2"):
        second_column(tmp_path, content, "INTEGER")


def test_a_quoted_cell_with_tabs_and_lines_is_kept_unless_they_form_rows(tmp_path):
    code = "if ready:\n\tstart()\nstop()"
    assert second_column(tmp_path, f'a\tb\n1\t"{code}"\n') == ("TEXT", [code])
    (note,) = inspect_csv(str(tmp_path / "sheet.csv"), {}).notes
    assert "line 2" in note


@pytest.mark.parametrize(
    ("name", "cells", "expected"),
    [
        ("b", "7 7.00 8.25", "REAL"),
        ("b", "7 7.0 8.25", "REAL"),
        ("b", "2.5 2.50 3.05", "REAL"),
        ("b", "2.5 2.50 -1", "REAL"),
        ("conversion", "7 7.0", "REAL"),
        ("UNIT_PRICES", "2.5 2.50", "REAL"),
        ("release fee", "2.5 2.50", "REAL"),
        ("b", "3.1 3.10 4", "TEXT"),
        ("OSVersion", "22.04 22.1 22.10", "TEXT"),
        ("price list version", "2 2.0", "TEXT"),
    ],
)
def test_two_spellings_of_a_number_stay_text_only_if_they_may_be_versions(tmp_path, name, cells, expected):
    for order in permutations(cells.split()):
        content = f"a,{name}\n" + "".join(f"x,{cell}\n" for cell in order)
        assert second_column(tmp_path, content) == (expected, list(order))


@pytest.mark.parametrize(
    ("name", "cell", "expected"),
    [("pythonVersion", "3.10", "TEXT"), ("version", "3.0", "REAL"), ("firmware_size", "3.10", "REAL")],
)
def test_a_column_that_is_named_version_keeps_a_final_zero_that_counts(tmp_path, name, cell, expected):
    assert second_column(tmp_path, f"a,{name}\nx,{cell}\ny,3.9\n") == (expected, [cell, "3.9"])


def test_a_value_that_was_rounded_to_negative_zero_stays_a_number(tmp_path):
    assert second_column(tmp_path, "a,b\nx,0.0\ny,-0.0\nz,-1.5\n")[0] == "REAL"


def test_the_columns_of_a_wide_file_share_the_memory_for_comparing_numbers(tmp_path, monkeypatch):
    monkeypatch.setattr(csv_numbers, "MAX_REMEMBERED_NUMBERS", 1000)
    lines = [[f"c{column}" for column in range(100)], *([f"{row}.5"] * 100 for row in range(400))]
    (tmp_path / "wide.csv").write_text("\n".join(map(",".join, lines)))
    tracemalloc.start()
    try:
        inspect_csv(str(tmp_path / "wide.csv"), {})
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 3 << 20


def inspect_cells(directory, name, cells, columns=()):
    path = directory / "sheet.csv"
    path.write_text(f"a;{name}\n" + "".join(f"x;{cell}\n" for cell in cells))
    return inspect_csv(str(path), dict(columns))


@pytest.mark.parametrize(
    ("name", "cells", "kind", "parts"),
    [
        ("code", ["250.1", "250.01", "250.10"], "REAL", ["'250.10' in line 4 as 250.1", "'250.1' and '250.10'"]),
        ("tax_code", ["7.20", "7.1", "7.10"], "REAL", ["'7.20' in line 2 as 7.2", "'7.1' and '7.10'"]),
        ("python", ["3.9", "3.10"], "REAL", ["'3.10' in line 3 as 3.1"]),
        ("section", ["4", "4.0"], "REAL", ["'4' in line 2 as 4.0", "'4' and '4.0'"]),
        ("Betrag", ["1,5", "1,50"], "REAL", ["'1,5' in line 2 as 1.5", "'1,5' and '1,50'"]),
        ("count", ["0", "-0"], "INTEGER", ["'-0' in line 3 as 0", "'0' and '-0'"]),
        ("serial", ["9007199254740992", "9007199254740993", " 3"], "INTEGER", ["' 3' in line 4 as 3"]),
        ("price", ["9.5", "", "0.25", "9.5", "1e-05"], "REAL", []),
        ("count", ["1", "", "-7"], "INTEGER", []),
        ("section", ["4.1", "4.10"], "TEXT", []),
        ("gdp_revision", ["0.0", "-0.0"], "TEXT", []),
        ("note", ["1.50", "nan", "9" * 400, "²"], "TEXT", []),
    ],
)
def test_the_types_are_frozen_and_the_first_altered_cell_is_named(tmp_path, name, cells, kind, parts):
    sheet = inspect_cells(tmp_path, name, cells)
    assert (sheet.column_types[1], len(sheet.warnings)) == (kind, bool(parts))
    for warning in sheet.warnings:
        assert all(part in warning for part in [repr(name), *parts])
        assert ("equal" in warning) == (len(parts) == 2)
    assert not inspect_cells(tmp_path, name, cells, {"a": "TEXT", name: "TEXT"}).warnings


def test_a_warning_admits_that_not_all_cells_were_compared(tmp_path, monkeypatch):
    monkeypatch.setattr(csv_numbers, "MAX_REMEMBERED_NUMBERS", 2)
    (warning,) = inspect_cells(tmp_path, "price", ["1.5", "2.5", "2.50"]).warnings
    assert "may have" in warning

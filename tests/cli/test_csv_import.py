"""The CSV reader stores each cell without a guess, or refuses the file with the cell's line."""

from __future__ import annotations

import csv
import sqlite3
from contextlib import closing
from decimal import Decimal
from io import BytesIO, StringIO
from itertools import permutations
from random import Random
from typing import Any

import click
import pytest

from dqlite_py.cli.shell.csv_import import BATCH_ROWS, CsvFile, inspect_csv


def imported(content: str | bytes, declared: str = "", **options: Any) -> list[tuple[Any, ...]]:
    """Return what SQLite stores for a file. The table is new, unless ``declared`` is the type of its column ``b``."""
    file = BytesIO(content.encode() if isinstance(content, str) else content)
    file.name = "sheet.csv"
    sheet = CsvFile(file, **options)
    inspect_csv(sheet, "t", {"a": "TEXT", "b": declared} if declared else {})
    with closing(sqlite3.connect(":memory:")) as database:
        database.execute(sheet.create_table_sql("t"))
        marks = ", ".join("?" * len(sheet.column_names))
        database.executemany(f"INSERT INTO t VALUES ({marks})", (values for _, values in sheet.values()))
        return database.execute("SELECT * FROM t").fetchall()


def second_column(content: str | bytes, declared: str = "", **options: Any) -> list[Any]:
    return [row[1] for row in imported(content, declared, **options)]


def refusal(content: str | bytes, declared: str = "", **options: Any) -> str:
    with pytest.raises(click.ClickException) as raised:
        imported(content, declared, **options)
    return raised.value.message


def file_of(cells: Any, separator: str = ",") -> str:
    text = StringIO()
    csv.writer(text, delimiter=separator).writerows([("a", "b"), *(("x", cell) for cell in cells)])
    return text.getvalue()


# --- numbers --------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    "cells",
    [
        "9.5 100.25 0.30000000000000004",
        "9.50 100.25 7",
        "3.10 3.11",
        "7 9.0 8.25",
        "1e-05 1.5E-07 -2.5",
        "1.000000000000000056e-01 2.500000000000000000e+00",
        "+1.5 -.5",
        "900 3.100",
        f"{2**63 - 1} -1",
    ],
)
def test_a_new_column_is_numeric_if_one_format_writes_its_cells_back(cells):
    expected = [int(cell) if cell.isdecimal() else float(cell) for cell in cells.split()]
    assert second_column(file_of(cells.split())) == expected


@pytest.mark.parametrize(
    "cells",
    ["3.9 3.10", "9.5 9.50", "7 7.0", "7 7.00", "0.0 -0.0", "0 -0", "1e-05 0.00001", "1,5 2.5", "1.001,5 1001,5"],
)
def test_another_mixture_is_refused_with_two_cells_and_both_choices(cells):
    for order in permutations(cells.split()):
        message = refusal(file_of(order, ";"))
        assert all(f"{cell!r} in line {line}" in message for line, cell in enumerate(order, 2))
        assert all(f'CREATE TABLE "t" ("a" TEXT, "b" {kind});' in message for kind in ("REAL", "TEXT"))
        assert second_column(file_of(order, ";"), "TEXT") == list(order)
        assert second_column(file_of(order, ";"), "REAL")[0] == float(
            order[0].replace(".001,", "001,").replace(",", ".")
        )


@pytest.mark.parametrize("cell", ["3.14159265358979323846264", "1e+999", "9007199254740993", "9" * 5000], ids=len)
def test_a_number_that_a_float_rounds_is_refused_beside_floats(cell):
    assert "line 2: " in refusal(file_of([cell, "1.5"]))


@pytest.mark.parametrize("cell", ["007", "+4930123", "12E3", "1٢", "01.02.2024", "n/a", "1,200", "$5", str(2**63)])
def test_a_code_or_a_word_makes_a_new_column_text(cell):
    assert second_column(file_of(["15", cell])) == ["15", cell]


@pytest.mark.parametrize("declared", ["INTEGER", "BIGINT", "REAL", "DECIMAL(9,2)"])
def test_an_existing_numeric_column_takes_only_numbers(declared):
    assert second_column(file_of(["01", " +5 ", "", "1.5", "1.50", "1e3"]), declared) == [1, 5, None, 1.5, 1.5, 1000]
    for cell in ("1,200", "1,5", "n/a", "$5", "1 200", "1_000", "nan", str(2**63 + 1)):
        assert f"line 3: {cell!r} in the column 'b'" in refusal(file_of(["3", cell]), declared)


@pytest.mark.parametrize("declared", ["DATE", "BOOLEAN", "INTERVAL", "POINT", "VARCHAR(9)"])
def test_other_existing_columns_take_text(declared):
    assert second_column(file_of(["2024-01-31", "true"]), declared) == ["2024-01-31", "true"]


@pytest.mark.parametrize(
    ("content", "values"),
    [
        ("a,b\nx,2.500\ny,1.125\n", [2.5, 1.125]),
        ("a\tb\nx\t2.500\ny\t1.125\n", [2.5, 1.125]),
        ("a\tb\n0.5\t2\n1.5\t1.125\n", [2, 1.125]),
        ('a,b\n"1,2",1.234\ny,2.345\n', [1.234, 2.345]),
        ("a;b\nx;2.500\ny;0.125\n", [2.5, 0.125]),
        ("a;b\nx;2,125\ny;1.234,5\n", [2.125, 1234.5]),
        ("a;b\n0,5;2,500\n", [2.5]),
    ],
)
def test_a_mark_is_decimal_if_the_file_shows_it(content, values):
    assert second_column(content) == second_column(content, "REAL") == values


@pytest.mark.parametrize(
    ("content", "cell"),
    [
        ("a;b\nx;7\ny;3.125\n", "3.125"),
        ("a;b\nx;\ny;2.500\n", "2.500"),
        ("a;b\nx;\ny;2,500\n", "2,500"),
        ("a;b\nx;0.5\ny;3,125\n", "3,125"),
        ("a;b\nx;9,5\ny;-3.125\n", "-3.125"),
        ("a\tb\n0,5\t7\n1,5\t3.125\n", "3.125"),
        ("a\tb\nx\t900\ny\t3.100\n", "3.100"),
        ('a,b\n"0,5",900\n"1,5",3.100\n', "3.100"),
    ],
)
def test_a_possible_thousands_separator_needs_a_text_column(content, cell):
    assert second_column(content, "TEXT")[1] == cell
    for declared in ("", "REAL", "INTEGER", "MONEY"):
        assert f"line 3: {cell!r}" in refusal(content, declared)


SPELLINGS = ["{!r}", "{:.0f}", "{:.1f}", "{:.2f}", "{:.3f}", "{:+.1f}", "{:g}", "{:.2e}", "{:.17g}", "{:.20f}"]
NUMBERS = [0.0, -0.0, 0.3, 0.1 + 0.2, 3.1, 3.9, 7.0, 9.5, -2.5, 10.0, 100.25, 1250.0, 1e-5, 2.0**53, 2.0**53 + 2]


@pytest.mark.parametrize("seed", range(3))
def test_an_import_merges_no_cells_and_its_numbers_sort_as_numbers(seed):
    random, accepted = Random(seed), 0
    for _ in range(400):
        separator, spellings = random.choice(",;\t"), random.choices(SPELLINGS, k=random.randint(1, 2))
        numbers = random.choices([*random.sample(NUMBERS, 3), random.uniform(-99, 99)], k=random.randint(2, 6))
        cells = [random.choice(spellings).format(number) for number in numbers]
        cells += [str(2**53 + 1)] * (random.random() < 0.1)
        mark = random.choice(".,") if separator == ";" else "."
        try:
            stored = second_column(file_of([cell.replace(".", mark) for cell in cells], separator))
        except click.ClickException:
            continue
        accepted += 1
        assert len(set(stored)) == len(set(cells)), cells
        assert all(isinstance(value, int | float) for value in stored), cells
        assert [cell for _, cell in sorted(zip(stored, cells, strict=True))] == sorted(cells, key=Decimal)
    assert 150 < accepted < 400


# --- headers --------------------------------------------------------------------------------------
def test_a_first_row_with_numbers_needs_an_option():
    content = "country,2024\nPeru,10\n"
    assert all(option in refusal(content) for option in ("line 1", "--header", "--no-header"))
    assert imported(content, header=True) == [("Peru", 10)]
    assert imported(content, header=False) == [("country", 2024), ("Peru", 10)]


def test_an_existing_table_needs_its_column_names_or_an_option():
    assert "--no-header" in refusal("name,size\nx,y\n", "TEXT")
    assert imported("1,5;2,5\r3,5;4,5\r", "REAL", header=False) == [("1,5", 2.5), ("3,5", 4.5)]


@pytest.mark.parametrize("declared", ["", "TEXT"])
@pytest.mark.parametrize("separator", [",", ";", "\t"])
@pytest.mark.parametrize("title", ["Stock\n", "Stock{0}\n{0}\n", "Stock\n\nMarch\n", "Stock, March\n", "Stock{0}May\n"])
def test_a_title_above_the_header_is_named(title, separator, declared):
    message = refusal(title.format(separator) + file_of([1, 2], separator), declared)
    assert all(part in message for part in ("title", "Stock", "line 1"))


@pytest.mark.parametrize("content", ["a,b\nx,1\na,b\ny,2\n", "a,b\nx,n/a\ny,2\nz,3\n", "a,b\n,kg\ny,2\nz,3\n"])
def test_a_row_that_looks_like_a_header_needs_an_option(content):
    assert "--header" in refusal(content)
    assert len(imported(content, header=True)) == 3


def test_a_single_column_may_contain_separators():
    assert imported("tags\na;b\nc\nd\n") == [("a;b",), ("c",), ("d",)]
    assert imported("tags\na;b\nc;d\n", header=True) == [("a;b",), ("c;d",)]


# --- quotes and encodings -------------------------------------------------------------------------
@pytest.mark.parametrize("separator", ["\t", "|"])
@pytest.mark.parametrize("titles", [['"Low" live', '"Quay"'], ['"Low', 'A 7" disc'], ['"Low, live', "b, c", "d, e"]])
def test_quotes_are_text_if_only_that_gives_rows_of_equal_width(titles, separator):
    assert second_column(f"a{separator}b\n" + "".join(f"1{separator}{title}\n" for title in titles)) == titles


@pytest.mark.parametrize(
    "content",
    [
        'a\tb\n1\t"Low\n2\tDisc 7"\n',
        'a|b\n1|"Low\n2|Disc 7"\n',
        'a\tb\n1\t"Low" live\n2\n',
        'a,b\n1,"Low" live\n',
        b"a,b\n1,caf\xe9\n2,caf\xc3\xa9\n",
        b"a,b\n1,caf\xc3",
        b"a,b\n" + bytes(8),
    ],
)
def test_a_doubtful_quote_or_encoding_is_refused_with_its_line(content):
    assert refusal(content).startswith("sheet.csv: line 2: ")


@pytest.mark.parametrize("text", ['A 7" disc', 'two\r\n"lines"', "if ready:\n\tstart()\nstop()"])
def test_quotes_tabs_and_line_ends_in_quoted_cells_are_kept(text):
    assert second_column(file_of([text], "\t")) == [text]


@pytest.mark.parametrize(("encoding", "name"), [("cp1250", "Łódź"), ("cp1252", "Köln"), ("shift_jis", "東京")])
def test_a_code_page_must_be_named(encoding, name):
    content = file_of([name]).encode(encoding)
    assert all(part in refusal(content) for part in ("line 2", "--encoding"))
    assert second_column(content, encoding=encoding) == [name]


# --- titles above text ----------------------------------------------------------------------------
PEOPLE = "name,town,born\nAnn,Oslo,{}\nBo,Rome,{}\nCy,Bern,{}\n"
WORDS, DATES = PEOPLE.format("May", "June", "July"), PEOPLE.format("1990-05-01", "1991-06-02", "1992-07-03")


@pytest.mark.parametrize(
    "content",
    [
        f"Staff,,\n{WORDS}",
        f",Staff,\n{WORDS}",
        f"Staff,,May\n{WORDS}",
        f",Staff,May\n{WORDS}",
        f"Staff,of,Acme\n,,\n{WORDS}",
        f"Staff,of,Acme\n\n{WORDS}",
        f"Staff,of,Acme\n{DATES}",
        ",Staff\nname,town\nAnn,Oslo\n",
    ],
)
def test_a_title_as_wide_as_the_header_is_named_in_a_file_of_text(content):
    message = refusal(content)
    assert all(part in message for part in ("title", "Staff", "line 1"))


@pytest.mark.parametrize(
    "content",
    [WORDS, DATES, WORDS.replace("\n", "\r\r\n"), WORDS.replace("town", '"home\ntown"'), ",a,b\n0,x,y\n1,x,y\n2,x,z\n"],
)
def test_a_header_above_text_is_no_title(content):
    assert len(imported(content)) == 3


@pytest.mark.parametrize("usual", ["7", "2.5", "2.125", "word"])
@pytest.mark.parametrize("odd", ["007", "2.50", "1" * 20, "0.1234567890123456789", "n/a", "3,5", "1.500"])
def test_a_cell_counts_alike_in_the_first_and_in_a_later_batch(usual, odd):
    def outcome(count):
        try:
            return second_column(file_of([usual] * count + [odd]), header=True)[-2:]
        except click.ClickException as error:
            return error.message.replace(f"line {count + 2}", "the last line")

    assert outcome(3) == outcome(2 * BATCH_ROWS)

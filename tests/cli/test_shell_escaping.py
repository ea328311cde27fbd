"""Names and values that another user chose stay text in terminals and spreadsheets."""

from __future__ import annotations

import csv
import io
import sys
from collections.abc import Iterator
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path

import pytest

from dqlite_py.cli.main import main
from dqlite_py.cli.shell.formats import OUTPUT_MODES
from tests.cli.piped_shell import arguments_for, sql
from tests.kit.fakes.sql import FakeSql

HOSTILE = "\x1b]0;title\x07\x1b[31m\x9b\u202e"
SCHEMA = f"""
    CREATE TABLE "t{HOSTILE}" ("c{HOSTILE}" UNIQUE);
    INSERT INTO "t{HOSTILE}" VALUES ('v{HOSTILE}');
    CREATE VIEW v AS SELECT * FROM "t{HOSTILE}";
    CREATE TRIGGER copies INSTEAD OF DELETE ON v BEGIN
        INSERT INTO "t{HOSTILE}" SELECT * FROM v;
    END;
    CREATE TABLE sheet ("=1+1", "'@SUM(A1)");
    INSERT INTO sheet VALUES ('a' || char(10) || '=2+2', 'b' || char(13) || '=3+3');
"""


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.fixture(scope="module")
def service() -> Iterator[FakeSql]:
    with FakeSql() as fake:
        assert sql(fake, "app", "--create", typed=SCHEMA).returncode == 0
        yield fake


@pytest.mark.parametrize(
    "words",
    [
        *([command] for command in (".tables", ".schema", ".explain SELECT * FROM v")),
        ["DELETE FROM v"],  # the error names the table
        *(["-m", mode, "SELECT * FROM v"] for mode in OUTPUT_MODES),
        ["-csv", "-header", "SELECT * FROM v"],
    ],
    ids=" ".join,
)
def test_a_terminal_gets_no_control_characters(
    service: FakeSql, words: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "stdin", io.StringIO())
    with redirect_stdout(Terminal()) as screen, redirect_stderr(screen):
        main(arguments_for(service, "app", *words))
    assert "]0;title" in screen.getvalue()
    assert not set(screen.getvalue()) & set("\x1b\x07\x9b\u202e")


def test_a_pipe_gets_the_exact_text(service: FakeSql) -> None:
    assert sql(service, "app", "-list", "SELECT * FROM v").stdout == f"v{HOSTILE}\n"
    assert f'CREATE TABLE "t{HOSTILE}"' in sql(service, "app", ".schema").stdout


@pytest.mark.parametrize("flags", [["-m", "csv"], ["-csv", "-header"]])
def test_no_cell_of_a_csv_file_is_a_formula(service: FakeSql, flags: list[str]) -> None:
    printed = sql(service, "app", *flags, "SELECT * FROM sheet").stdout
    assert list(csv.reader(io.StringIO(printed, newline=""))) == [["'=1+1", "''@SUM(A1)"], ["a\n=2+2", "b\r=3+3"]]


def test_an_import_restores_marked_column_names(service: FakeSql, tmp_path: Path) -> None:
    export = ("app", "-m", "csv", "SELECT * FROM sheet")
    printed = sql(service, *export).stdout
    (tmp_path / "sheet.csv").write_bytes(printed.encode())
    imported = sql(service, "copy", "--create", *[f".import {tmp_path}/sheet.csv sheet"] * 2)
    assert imported.returncode == 0, imported
    assert sql(service, "copy", "-m", "csv", "SELECT DISTINCT * FROM sheet").stdout == printed

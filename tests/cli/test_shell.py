"""``dqlite-py sql`` as a program: in a pipe, with files, and at a terminal."""

from __future__ import annotations

import csv
import json
import os
import pty
import re
import sqlite3
import subprocess
import sys
import zipfile
from collections.abc import Iterator
from contextlib import closing
from io import StringIO
from pathlib import Path
from select import select
from typing import Any

import pytest
from prompt_toolkit.completion import CompleteEvent
from prompt_toolkit.document import Document

from dqlite_py.cli.shell import csv_import
from dqlite_py.cli.shell.batches import MAX_BATCH_CHARACTERS
from dqlite_py.cli.shell.dot_commands import DOT_COMMANDS
from dqlite_py.cli.shell.formats import format_table
from dqlite_py.cli.shell.prompt import SqlCompleter
from dqlite_py.cli.shell.splitter import split_input
from dqlite_py.client import Connection
from tests.cli.piped_shell import arguments_for, sql
from tests.kit.fakes.sql import FakeSql
from tests.kit.requirements import program

CONTROL = re.compile(r"\x1b(?:\[[0-9;?]*[a-zA-Z]|[^\[])")
DRINKS = """\
CREATE TABLE drink (id INTEGER PRIMARY KEY, name TEXT UNIQUE, picture BLOB);
INSERT INTO drink (name, picture) VALUES ('te|a', x'00ff'),
  ('日本, "sake"', NULL);
"""


@pytest.fixture(scope="module")
def service() -> Iterator[FakeSql]:
    with FakeSql() as fake:
        yield fake


@pytest.fixture
def database(service: FakeSql) -> str:
    name = f"shell{len(service.calls)}"
    assert sql(service, name, "--create", typed=DRINKS).returncode == 0
    return name


def test_results_go_to_stdout_and_errors_to_stderr(service: FakeSql, database: str) -> None:
    command = [sys.executable, "-m", "dqlite_py", *arguments_for(service, database)]
    typed = "SELECT name FROM drink WHERE id = 1; SELECT wrong;"
    ended = subprocess.run(command, input=typed, capture_output=True, text=True, timeout=60, check=False)
    assert ended.stdout == "name\n----\nte|a\n"
    assert ended.stderr == "dqlite-py: line 1: no such column: wrong\n"
    assert ended.returncode == 1


def test_each_mode_prints_plain_text_into_a_pipe(service: FakeSql, database: str) -> None:
    query = "SELECT name, picture FROM drink ORDER BY id"
    modes = ("table", "csv", "json", "markdown")
    commands = [word for mode in modes for word in ("-c", f".mode {mode}", "-c", query)]
    printed = sql(service, database, *commands)
    assert printed.stderr == ""
    assert printed.stdout == (
        "name          picture\n"
        "------------  -------\n"
        "te|a          X'00ff'\n"
        '日本, "sake"  NULL\n'
        "name,picture\n"
        "te|a,X'00ff'\n"
        '"日本, ""sake""",\n'
        '[{"name": "te|a", "picture": "X\'00ff\'"}\n'
        ',{"name": "日本, \\"sake\\"", "picture": null}\n'
        "]\n"
        "| name | picture |\n"
        "| --- | --- |\n"
        "| te\\|a | X'00ff' |\n"
        '| 日本, "sake" |  |\n'
    )


@pytest.mark.sampled("ci")
@pytest.mark.requires(program("sqlite3", "sqlite3"))
@pytest.mark.parametrize(
    "flags",
    [
        *("-csv", "-csv -header", "-header -csv -noheader", "--csv", "-json -csv"),
        *("-json", "-line", "-list", "-list -header"),
    ],
)
def test_sqlite3_flags_give_the_output_of_sqlite3(service: FakeSql, tmp_path: Path, flags: str) -> None:
    rows = """CREATE TABLE kept (id, "a name"); INSERT INTO kept VALUES
        (1, '=1+1'), (2, 'tea, "green"'), (NULL, 2.5);"""
    query, name = "SELECT * FROM kept", f"like{len(service.calls)}"
    command = ["sqlite3", *flags.split(), str(tmp_path / "file.db"), rows + query]
    expected = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)
    assert sql(service, name, "--create", typed=rows).stderr == ""
    printed = sql(service, *flags.split(), name, query)
    assert printed.stderr == ""
    if "json" in flags.split()[-1]:
        assert json.loads(printed.stdout) == json.loads(expected.stdout)
    else:
        assert printed.stdout == expected.stdout


@pytest.mark.parametrize(
    ("typed", "reason"),
    [
        ("SELEC 1;\nCREATE TABLE drink (name);", 'near "SELEC": syntax error'),
        ("INSERT INTO drink VALUES (1);\nINSERT INTO drink VALUES (2);", "no such table: drink"),
        (".impot drinks.csv drink", "unknown command .impot"),
        (".read wrong.sql", 'near "SELEC": syntax error'),
        (".import wrong.csv drink", "unclosed quote"),
        (".read later.sql", "later.sql: no such table: beer"),
        (".read dump.sql", "dump.sql: no such table: beer"),
        (".restore wrong.sql", "use .read"),
        (".restore cut.db", "cannot read cut.db: "),
    ],
)
def test_no_database_is_created_if_the_first_transaction_fails_its_dry_run(
    service: FakeSql, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, typed: str, reason: str
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "wrong.sql").write_text("SELEC 1;")
    later = "CREATE TABLE drink (name); INSERT INTO beer VALUES ('ale');"
    (tmp_path / "later.sql").write_text(later)
    (tmp_path / "dump.sql").write_text(f"PRAGMA foreign_keys=OFF; BEGIN; {later} COMMIT;")
    (tmp_path / "wrong.csv").write_text('name\n"tea\n')
    with closing(sqlite3.connect("whole.db")) as whole_one:
        whole_one.execute("CREATE TABLE drink (name)")
    (tmp_path / "cut.db").write_bytes((tmp_path / "whole.db").read_bytes()[:3000])
    refused = sql(service, "vain", "--create", typed=typed)
    assert (refused.returncode, refused.stderr.count("\n")) == (1, 1)
    assert refused.stderr.startswith("dqlite-py: line 1: ")
    assert reason in refused.stderr
    assert "vain" not in sql(service, "-c", ".databases").stdout


def test_a_database_is_created_for_empty_input_and_if_the_dry_run_cannot_decide(service: FakeSql) -> None:
    for number, typed in enumerate(("", "-- none\n", ".headers off", "SELECT newer();")):
        made = f"made{number}"
        sql(service, made, "--create", typed=typed)
        assert made in sql(service, "-c", ".databases").stdout


def test_a_script_may_relax_checks_by_pragma_in_a_new_database(service: FakeSql, tmp_path: Path) -> None:
    script = "PRAGMA ignore_check_constraints=ON; CREATE TABLE lax (a CHECK (a > 0));INSERT INTO lax VALUES (-1);"
    (tmp_path / "lax.sql").write_text(script)
    for number, typed in enumerate((f".read {tmp_path}/lax.sql", script)):
        done = sql(service, f"lax{number}", "--create", typed=typed)
        assert (done.returncode, done.stderr) == (0, "")


def test_option_c_accepts_an_attached_value(service: FakeSql, database: str) -> None:
    assert sql(service, database, "-mcsv", "-cSELECT 7").stdout == "7\n7\n"
    assert sql(service, database, "-cmd", ".headers off", "-m", "csv", "SELECT 8").stdout == "8\n"


@pytest.mark.sampled("ci")
@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "cp1252"])
def test_sql_that_windows_saved_is_read(service: FakeSql, database: str, tmp_path: Path, encoding: str) -> None:
    text = "INSERT INTO drink (name)\r\nVALUES ('café');\r\n"
    path = tmp_path / "saved.sql"
    path.write_bytes(text.encode(encoding))
    query = "SELECT name FROM drink WHERE name LIKE 'caf%'"
    assert sql(service, database, "-list", f".read --encoding cp1252 {path}", query).stdout == "café\n"
    with path.open("rb") as raw:
        command = [sys.executable, "-m", "dqlite_py", *arguments_for(service, database)]
        ended = subprocess.run(command, stdin=raw, capture_output=True, timeout=60, check=False)
    said = ended.stderr.decode()
    assert ("UNIQUE constraint" if encoding != "cp1252" else "UTF-8") in said
    assert said.count("\n") == 1


@pytest.mark.ci
@pytest.mark.parametrize("decides", [False, True])
def test_a_long_file_is_streamed_and_applied_atomically(
    service: FakeSql, database: str, tmp_path: Path, decides: bool
) -> None:
    rows = [f"INSERT INTO drink(name) VALUES('{'x' * 1000} {n}');\n" for n in range(400)]
    assert sum(map(len, rows)) > 2 * MAX_BATCH_CHARACTERS
    path = tmp_path / "long.sql"
    around = ("BEGIN;\n", "COMMIT;\n") if decides else ("", "")
    count = ("-csv", "-c", "SELECT count(*) FROM drink")
    path.write_text("".join([around[0], "PRAGMA foreign_keys=OFF;\n", *rows, rows[7], around[1]]))
    refused = sql(service, database, "-c", f".read {path}")
    line = 1 + decides + len(rows) + 1
    assert f"long.sql, line {line}: UNIQUE constraint failed" in refused.stderr
    assert sql(service, database, *count).stdout == "2\n"
    path.write_text("".join([around[0], *rows, around[1]]))
    assert sql(service, database, "-c", f".read {path}").stderr == ""
    assert sql(service, database, *count).stdout == "402\n"


def test_a_long_text_with_semicolons_is_read_quickly() -> None:
    page = ["let a = 'x;'';\n", "/* it;\n", '-- "b" [c];\n'] * 50_000
    texts = ["INSERT INTO page VALUES ('", *(one.replace("'", "''") for one in page), "');\n"]
    script = [*texts, "SELECT 1 -- it's;\n", ", 'a;b';\n", "SELECT [x;\n", "], 2;\n"]
    found = list(split_input("".join(script).splitlines(keepends=True)))
    assert [number for number, _ in found] == [1, 150_002, 150_004]
    assert "".join(text for _, text in found) == "".join(script)


def test_sql_may_follow_the_database_name_as_with_sqlite3(service: FakeSql, database: str) -> None:
    printed = sql(service, database, "SELECT 2", "SELECT 3", "-m", "csv", "-c", "SELECT 1")
    assert (printed.stdout, printed.stderr) == ("1\n1\n2\n2\n3\n3\n", "")


def test_the_first_error_ends_a_pipe_with_its_line(service: FakeSql, database: str) -> None:
    typed = "SELECT 1;\n\nSELECT *\nFROM nowhere;\nDROP TABLE drink;\n"
    printed = sql(service, database, "-m", "csv", typed=typed)
    assert (printed.returncode, printed.stdout) == (1, "1\n1\n")
    assert printed.stderr == "dqlite-py: line 3: no such table: nowhere\n"
    assert sql(service, database, "-c", ".tables").stdout == "drink\n"


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (("-c", "SELECT 1"), "line 1: no database is open"),
        (("nowhere", "-c", "SELECT 1"), "no such database: 'nowhere'; pass --create"),
        (("-c", ".mode loud"), "table, csv"),
        (("-c", ".import one"), "usage: .import FILE TABLE"),
        (("-c", ".read --encodin=x a.sql"), ".read has no option --encodin. Enter .help"),
        (("-c", f".read --encoding=klingon {__file__}"), "unknown encoding klingon"),
        (("-c", ".dance"), "unknown command .dance"),
        (("-c", ".drop etcd"), "etcdctl del"),
        (("-c", ".quota etcd 5"), "--quota-backend-bytes"),
        (("dqlite://10.0.0.1/shop", "-c", "SELECT 1"), "--endpoints"),
        (("-c", ".table"), "mean .tables?"),
        (("-c", ".separator ;"), "mean .import?"),
        (("-c", ".prompt x"), ".prompt. Enter .help"),
        (("/var/lib/shop.db", "--create"), ".restore FILE"),
        (("-c", ".read nowhere.sql"), "line 1: nowhere.sql: No such file or directory"),
        (("-c", ".consistency eventual"), "bounded(SECONDS)"),
    ],
)
def test_mistakes_are_reported_in_one_line(service: FakeSql, arguments: tuple[str, ...], reason: str) -> None:
    printed = sql(service, *arguments)
    assert printed.returncode == 1
    assert printed.stderr.startswith("dqlite-py: ")
    assert reason in printed.stderr
    assert printed.stderr.count("\n") == 1


def test_a_file_given_as_sql_or_as_a_database_gets_a_hint(
    service: FakeSql, database: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("new.sql").touch()
    Path("old.db").touch()
    assert "`.read new.sql`" in sql(service, database, "new.sql").stderr
    message = sql(service, "old.db").stderr
    assert "old.db" in message
    assert "--create" in message


def test_a_transaction_may_span_lines_of_a_pipe(service: FakeSql, database: str) -> None:
    typed = "BEGIN;\nDELETE FROM drink;\nROLLBACK;\nSELECT count(*) AS n FROM drink;\n"
    printed = sql(service, database, "-m", "json", typed=typed)
    assert json.loads(printed.stdout) == [{"n": 2}]


@pytest.mark.parametrize("last", ["SELECT 1 WHERE 0", ".quit", ".open {}", ".create unborn"])
def test_discarded_writes_exit_with_code_1(service: FakeSql, database: str, last: str) -> None:
    script = ["BEGIN;", "DELETE FROM drink;", last.format(database)]
    for printed in (sql(service, database, *script), sql(service, database, typed="\n".join(script))):
        assert (printed.returncode, "COMMIT" in printed.stderr, "ROLLBACK" in printed.stderr) == (1, True, True)
    assert sql(service, database, "-list", "SELECT count(*) FROM drink") == (0, "2\n", "")
    assert "unborn" not in sql(service, "-c", ".databases").stdout


def test_only_a_terminal_gets_truncated_values(monkeypatch: pytest.MonkeyPatch) -> None:
    for is_terminal, shown in ((False, "x" * 300), (True, "x" * 199 + "…")):
        monkeypatch.setattr(sys.stdout, "isatty", lambda is_terminal=is_terminal: is_terminal)
        assert list(format_table(["a"], iter([("x" * 300,)]), False)) == [shown]


def test_json_has_a_pair_for_each_column_of_one_name(service: FakeSql, database: str) -> None:
    assert sql(service, database, "-m", "json", "SELECT 1 AS id, 2 AS id").stdout == '[{"id": 1, "id": 2}\n]\n'


def test_a_dump_recreates_the_same_database(service: FakeSql, database: str) -> None:
    more = """
        CREATE VIRTUAL TABLE words USING fts5(text);
        INSERT INTO words(rowid, text) VALUES (7, 'green tea'), (9, 'black tea');
        CREATE TABLE "odd ""x"" one" (a, twice AS (a * 2), b);
        INSERT INTO "odd ""x"" one" VALUES (1.5, NULL), ('a' || char(0) || 'b', -9e999);
        CREATE INDEX by_name ON drink (name DESC);
        CREATE VIEW names AS SELECT name FROM drink;
        CREATE TRIGGER gone AFTER DELETE ON drink BEGIN SELECT 1; SELECT 2; END;
    """
    assert sql(service, database, typed=more).stderr == ""
    dumped = sql(service, database, "-c", ".dump")
    copy = f"{database}copy"
    assert sql(service, copy, "--create", typed=dumped.stdout).stderr == ""
    assert sql(service, copy, "-c", ".dump").stdout == dumped.stdout
    for table in ("drink", "words", 'odd "x" one'):
        alone = sql(service, database, "-c", f".dump '{table}'").stdout
        assert alone.startswith("BEGIN TRANSACTION;\nCREATE ")
        assert alone.endswith("\nCOMMIT;\n")
        alone = alone.removeprefix("BEGIN TRANSACTION;\n").removesuffix("COMMIT;\n")
        assert "\nINSERT INTO " in alone
        made = alone.partition("CREATE INDEX ")[0]
        assert made in dumped.stdout
        belonging = [line.split()[1] for line in alone.removeprefix(made).splitlines()]
        assert belonging == (["INDEX", "TRIGGER"] if table == "drink" else [])
    query = "SELECT rowid FROM words WHERE words MATCH 'green'"
    assert sql(service, copy, "-m", "csv", "-c", query).stdout == "rowid\n7\n"
    query = 'SELECT hex(a) AS a FROM "odd ""x"" one" WHERE b < -1e308'
    assert sql(service, copy, "-m", "csv", "-c", query).stdout == "a\n610062\n"
    schema = sql(service, copy, "-c", ".schema drink").stdout
    assert [line.split()[1] for line in schema.splitlines()] == ["TABLE", "INDEX", "TRIGGER"]
    assert sql(service, copy, "-c", ".schema DRINK").stdout == schema
    assert sql(service, copy, "-c", ".tables %RIN%").stdout == "drink\n"
    dumped_alone = sql(service, copy, "-c", ".dump drink").stdout
    assert sql(service, copy, "-c", ".dump DRINK").stdout == dumped_alone


def test_a_backup_is_a_sqlite_file(service: FakeSql, database: str, tmp_path: Path) -> None:
    path = tmp_path / "copy.sqlite"
    assert sql(service, database, "-c", f".backup '{path}'").returncode == 0
    assert path.stat().st_mode & 0o777 == 0o600
    with sqlite3.connect(path) as copy:
        assert copy.execute("SELECT count(*) FROM drink").fetchone() == (2,)
    copy.close()
    assert list(tmp_path.iterdir()) == [path]


def test_a_restore_replaces_a_database_or_changes_nothing(service: FakeSql, database: str, tmp_path: Path) -> None:
    path = tmp_path / "old's.sqlite"
    with sqlite3.connect(path) as old:
        old.executescript("""
            CREATE TABLE child (of REFERENCES parent); INSERT INTO child VALUES (1);
            CREATE TABLE parent (id INTEGER PRIMARY KEY AUTOINCREMENT, name);
            INSERT INTO parent VALUES (1, 'ann'), (9, 'bob'); DELETE FROM parent WHERE id = 9;
            CREATE VIEW names AS SELECT name FROM parent; PRAGMA user_version = 12;
        """)
    old.close()
    for _ in range(2):  # the second run overwrites the first
        assert sql(service, database, "-c", f'.restore "{path}"').stderr == ""
    assert sql(service, database, "-c", ".tables").stdout.split() == ["child", "names", "parent"]
    typed = "INSERT INTO parent (name) VALUES ('eve') RETURNING id; PRAGMA user_version;"
    assert sql(service, database, "-m", "csv", typed=typed).stdout == "id\n10\nuser_version\n12\n"
    with sqlite3.connect(path) as old:
        old.executescript("""
            PRAGMA ignore_check_constraints = ON;
            CREATE TABLE zero (a CHECK (a = 0)); INSERT INTO zero VALUES (1);
        """)
    old.close()
    assert sql(service, database, "-c", f'.restore "{path}"').stderr == ""
    assert sql(service, database, "-m", "csv", "-c", "SELECT a FROM zero").stdout == "a\n1\n"
    before = sql(service, database, "-c", ".dump").stdout
    assert before.startswith("PRAGMA foreign_keys=OFF;\n")
    path.write_bytes(path.read_bytes()[:5000])
    assert f"cannot read {path}" in sql(service, database, "-c", f'.restore "{path}"').stderr
    path.write_text("no database")
    assert "SQLite" in sql(service, database, "-c", f'.restore "{path}"').stderr
    assert sql(service, database, "-c", ".dump").stdout == before
    path.write_bytes(b"")
    assert "is empty" in sql(service, database, "-c", f'.restore "{path}"').stderr
    assert sql(service, database, "-c", ".dump").stdout == before


def test_csv_is_imported_into_a_table(service: FakeSql, database: str, tmp_path: Path) -> None:
    path = tmp_path / "more.csv"
    path.write_text('name,id\n"two\nlines",10\n\nale,11\n\n')
    printed = sql(service, database, "-c", f".import {path} drink", "-c", f".import {path} fresh")
    assert printed.stderr == (
        '2 lines imported\n2 lines imported; ran CREATE TABLE "fresh" ("name" TEXT, "id" INTEGER)\n'
    )
    query = "SELECT group_concat(name) FROM drink JOIN fresh USING (name) WHERE drink.id > 9"
    assert "two\\nlines,ale" in sql(service, database, "-c", query).stdout
    assert ".import FILE TABLE" in sql(service, database, "-c", ".help").stdout
    failed = sql(service, database, "-c", f".import {path} drink")
    assert failed.returncode == 1
    assert "lines 2 to 5: UNIQUE constraint failed" in failed.stderr


FORMULA_CELLS = ["=1+1", "'=1+1", "@SUM(A1)", "-cmd|' /C calc'!A0", "\t=2"]
PLAIN_CELLS = ["-5", "+49 (170) 12", "@ann", "a=1", "'tis", ""]


@pytest.mark.parametrize(
    ("content", "option", "remark"),
    [
        (b'\xef\xbb\xbfid,name,price\r\n5,"a;b",1.5\r\n007,x,\r\n', "", "'007' in line 3"),
        (b"sep=;\r\nid;name;price\r\n5;a,b;1.5\r\n\r\n;;\r\n6;x;\r\n", "", "separated by semicolons"),
        ("id\tname\tprice\n5\tä\t2\n6\tx\t\n".encode("utf-16"), "", "separated by tabs"),
        ("id,name,price\n5,ä,2\n6,x\n".encode("utf-16-le"), "--encoding=utf-16le", "fewer cells"),
        ("id;name;price;\n5;ä;2;\n6;x;;\n".encode("cp1252"), "--encoding windows-1252", "semicolons"),
        (b"5,a,1.5\n6,x,\n", "--no-header", "column3"),
        (b"id,name,price,2024\n5,a,1.5,1\n6,x,,1\n", "--header", '"2024" INTEGER'),
        (b"id,name,price\n5,a\0b,1.5\n  \n6,x,\n", "", "CREATE TABLE"),
    ],
)
def test_csv_is_read_as_spreadsheets_save_it(
    service: FakeSql, database: str, tmp_path: Path, content: bytes, option: str, remark: str
) -> None:
    path = tmp_path / "sheet.csv"
    path.write_bytes(content)
    if option:
        assert option.replace("=", " ").split()[0] in sql(service, database, f".import {path} sheet").stderr
    printed = sql(service, database, "-c", f".import {option} {path} sheet")
    assert printed.stderr.startswith("2 lines imported; ")
    assert remark in printed.stderr
    query = "SELECT count(*), sum(price), count(price) FROM sheet"
    if option == "--no-header":
        query = query.replace("price", "column3")
    elif "007" not in remark:  # 007 is not a number
        query += " WHERE id IN (5, 6)"
    count, total, prices = sql(service, database, "-m", "csv", "-c", query).stdout.split()[1].split(",")
    assert (count, float(total) in {1.5, 2.0}, prices) == ("2", True, "1")


def test_a_workbook_is_refused_as_csv(service: FakeSql, database: str, tmp_path: Path) -> None:
    path = tmp_path / "sheet.xlsx"
    with zipfile.ZipFile(path, "w") as book:
        book.writestr("[Content_Types].xml", "")
    refused = sql(service, database, "-c", f".import {path} sheet")
    assert (refused.returncode, "CSV" in refused.stderr) == (1, True)


def test_a_database_given_as_a_text_file_is_refused(service: FakeSql, database: str, tmp_path: Path) -> None:
    path = tmp_path / "old.db"
    with sqlite3.connect(path) as old:
        old.execute("CREATE VIRTUAL TABLE words USING fts5(text)")
    script = tmp_path / "old.sql"
    old.close()
    # How sqlite3 dumps a virtual table; iterdump() of Python 3.11.2 writes another, invalid form.
    script.write_text(
        "PRAGMA writable_schema=ON;\n"
        "INSERT INTO sqlite_master(type, name, tbl_name, rootpage, sql) "
        "VALUES('table', 'words', 'words', 0, 'CREATE VIRTUAL TABLE words USING fts5(text)');\n"
    )
    for command in (f".read {path}", f".import {path} fresh", f".read {script}"):
        refused = sql(service, database, "-c", command)
        assert (refused.returncode, ".restore FILE" in refused.stderr) == (1, True)
    assert sql(service, database, "-c", ".tables").stdout == "drink\n"


def test_codes_are_refused_with_a_statement_for_each_choice(service: FakeSql, database: str, tmp_path: Path) -> None:
    path = tmp_path / "codes.csv"
    path.write_text("code\n250.1\n250.10\n")
    refused = sql(service, database, "-c", f".import {path} sheet")
    assert refused.returncode == 1
    assert all(part in refused.stderr for part in ("'code'", "'250.1' in line 2", "'250.10' in line 3"))
    choices = re.findall(r"`(CREATE TABLE .*?)`", refused.stderr)
    for create, stored in zip(choices, ("250.1\n250.1\n", "250.1\n250.10\n"), strict=True):
        printed = sql(service, database, "-list", create, f".import {path} sheet", "SELECT * FROM sheet")
        assert printed.stdout == stored
        sql(service, database, "DROP TABLE sheet")


def test_lines_that_lack_cells_are_counted(service: FakeSql, database: str, tmp_path: Path) -> None:
    path = tmp_path / "short.csv"
    path.write_text("id,name,price\n5,ale,2\n6,gin\n")
    printed = sql(service, database, "-c", f".import {path} sheet")
    assert "2 lines imported; 1 of them had fewer cells" in printed.stderr


def test_an_unclosed_quote_is_refused_before_the_file_fills_memory(
    service: FakeSql, database: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(csv_import, "MAX_CELL_CHARACTERS", 1000)
    path = tmp_path / "open.csv"
    path.write_text('id,name\n1,"ale\n' + "2,gin\n" * 1000)
    refused = sql(service, database, "-c", f".import {path} fresh")
    assert "quote" in refused.stderr
    assert sql(service, database, "-c", ".tables").stdout == "drink\n"


def test_a_quote_open_at_the_end_of_a_file_is_refused_with_its_line(
    service: FakeSql, database: str, tmp_path: Path
) -> None:
    path = tmp_path / "cut.csv"
    path.write_text('id;name;of\n1;ale;a,"b\n2;"gin\n3;rum;c\n')
    refused = sql(service, database, "-c", f".import {path} fresh")
    assert "cut.csv: line 3" in refused.stderr
    assert "quote" in refused.stderr
    assert sql(service, database, "-c", ".tables").stdout == "drink\n"
    path.write_text('id;name;of\n1;ale;a,"b\n2;gin;"c\nd"')
    query = "SELECT hex(of) AS of FROM fresh"
    printed = sql(service, database, "-csv", "-c", f".import {path} fresh", "-c", query)
    assert printed.stdout.split() == ["612C2262", "630A64"]


def test_files_with_semicolons_use_decimal_commas(service: FakeSql, database: str, tmp_path: Path) -> None:
    path = tmp_path / "prices.csv"
    path.write_text("price;size;note\n1.001,50;3;1,5\n-0,25;;a\n")
    query = "SELECT sum(price), sum(size), group_concat(note, '|') FROM"
    made = sql(service, database, "-list", f".import {path} fresh", f"{query} fresh")
    assert '"price" REAL, "size" INTEGER, "note" TEXT' in made.stderr
    known = "CREATE TABLE known (price DECIMAL, size REAL, note)"
    filled = sql(service, database, "-list", known, f".import {path} known", f"{query} known")
    assert (made.stdout, filled.stdout) == ("1001.25|3|1,5|a\n", "1001.25|3.0|1,5|a\n")
    path.write_text('price,size\n"1,500",3\n')
    assert sql(service, database, "-list", f".import {path} other", "SELECT price FROM other").stdout == "1,500\n"


def test_an_interrupted_import_changes_nothing(
    service: FakeSql, database: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lots = iter([Connection.executemany])

    def interrupted(*given: Any) -> Any:
        for insert in lots:
            return insert(*given)
        raise KeyboardInterrupt

    monkeypatch.setattr(Connection, "executemany", interrupted)
    monkeypatch.setattr("dqlite_py.cli.shell.file_commands.IMPORT_BATCH_ROWS", 2)
    path = tmp_path / "long.csv"
    path.write_text("id,name\n" + "".join(f"{n},gin {n}\n" for n in range(5, 10)))
    printed = sql(service, database, "-c", f".import {path} drink")
    assert (printed.returncode, "changed nothing" in printed.stderr) == (1, True)
    assert sql(service, database, "-list", "SELECT count(*) FROM drink").stdout == "2\n"


def test_infinity_is_a_number_in_json(service: FakeSql, database: str) -> None:
    query = "SELECT 1e999 AS most, -1e999 AS least, 'Infinity' AS word"
    printed = sql(service, database, "-m", "json", "-c", query)
    assert printed.stdout == '[{"most": 9e999, "least": -9e999, "word": "Infinity"}\n]\n'


def test_csv_without_a_heading_goes_into_a_table_that_has_its_columns(
    service: FakeSql, database: str, tmp_path: Path
) -> None:
    path = tmp_path / "rows.csv"
    path.write_text("10,ale,\n,gin,\n")
    printed = sql(service, database, "-c", f".import --no-header {path} drink")
    assert printed.stderr == "2 lines imported\n"
    found = sql(service, database, "-m", "csv", "-c", "SELECT id FROM drink WHERE name = 'gin'")
    assert found.stdout == "id\n11\n"


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        ("id,nam\n1,x\n", "no column 'nam': use the names id, name"),
        ("id,name\n1,x\n2,y,z\n", "line 3: the row has 3 cells"),
        ("id,name\n1,Smith, Ann\n", "If a cell contains commas, put it in quotes"),
        ("id,name,Name\n5,ale,gin\n", "named 'Name': rename one"),
        ("", "is empty"),
    ],
)
def test_csv_that_does_not_fit_is_refused_before_any_insert(
    service: FakeSql, database: str, tmp_path: Path, content: str, reason: str
) -> None:
    path = tmp_path / "wrong.csv"
    path.write_text(content)
    printed = sql(service, database, "-c", f".import {path} drink")
    assert printed.returncode == 1
    assert reason in printed.stderr
    assert '"n": 2' in sql(service, database, "-m", "json", "-c", "SELECT count(*) n FROM drink").stdout


def test_a_heading_with_a_duplicate_name_creates_no_table(service: FakeSql, database: str, tmp_path: Path) -> None:
    path = tmp_path / "twice.csv"
    path.write_text("id,name, name\n5,ale,gin\n")
    refused = sql(service, database, "-c", f".import {path} fresh")
    assert refused.stderr.count("\n") == 1
    assert "twice.csv" in refused.stderr
    assert "'name'" in refused.stderr
    assert sql(service, database, "-c", ".tables").stdout == "drink\n"


def test_text_like_a_formula_survives_export_and_import(service: FakeSql, database: str, tmp_path: Path) -> None:
    texts = [*FORMULA_CELLS, *PLAIN_CELLS]
    values = ", ".join("('{}', 1)".format(text.replace("'", "''")) for text in texts)
    made = f"CREATE TABLE cell (a, one); INSERT INTO cell VALUES {values}"
    written = sql(service, database, "-m", "csv", "-c", f"{made}; SELECT * FROM cell").stdout
    cells = [line[0] for line in csv.reader(StringIO(written))][1:]
    assert cells == [f"'{text}" for text in FORMULA_CELLS] + PLAIN_CELLS
    path = tmp_path / "cells.csv"
    path.write_text(written)
    query = "SELECT count(*) AS n FROM back JOIN cell USING (a)"
    printed = sql(service, database, "-m", "json", "-c", f".import {path} back", "-c", query)
    assert json.loads(printed.stdout) == [{"n": len(texts)}]


def test_databases_are_created_listed_and_dropped(service: FakeSql) -> None:
    made = sql(service, "-c", ".create shelf", "-c", "CREATE TABLE t (a)", "-c", ".tables")
    assert (made.stdout, made.stderr) == ("t\n", "")
    listed = sql(service, "-m", "csv", "-c", ".databases").stdout.splitlines()
    assert listed[0] == "name,size_bytes,quota_bytes"
    assert any(line.startswith("shelf,") for line in listed)
    limited = sql(service, "-m", "csv", "-c", ".quota shelf 70000", "-c", ".databases").stdout
    assert any(line.endswith(",70000") for line in limited.splitlines())
    assert "bytes" in sql(service, "-c", ".quota shelf 7GB").stderr
    assert sql(service, "-c", ".drop shelf").returncode == 0
    assert "shelf" not in sql(service, "-c", ".databases").stdout


def test_a_plan_is_a_tree(service: FakeSql, database: str) -> None:
    query = ".explain SELECT * FROM drink WHERE id = 1 UNION SELECT * FROM drink WHERE name = 'a'"
    lines = sql(service, database, "-c", query).stdout.splitlines()
    assert not lines[0].startswith(" ")
    assert "    SEARCH drink USING INTEGER PRIMARY KEY (rowid=?)" in lines


@pytest.mark.ci
def test_the_interactive_shell_prompts_prints_and_keeps_history(
    service: FakeSql, database: str, tmp_path: Path
) -> None:
    leader, follower = pty.openpty()
    environment = {**os.environ, "TERM": "xterm", "PAGER": "cat", "XDG_CONFIG_HOME": str(tmp_path)}
    shell = subprocess.Popen(
        [sys.executable, "-m", "dqlite_py", *arguments_for(service, database)],
        stdin=follower,
        stdout=follower,
        stderr=follower,
        env=environment,
    )
    os.close(follower)
    read_until(leader, f"{database}>")
    os.write(leader, b"SELECT 6 *\r7 AS answer;\r")
    seen = read_until(leader, "42")
    assert "answer" in seen
    os.write(leader, b"SELECT wrong;\r")
    read_until(leader, "no such column")
    os.write(leader, b"help\r")
    read_until(leader, "Show the CREATE statements.")
    os.write(leader, b"quit\r")
    read_until(leader, None)
    assert shell.wait(20) == 0
    os.close(leader)
    (history,) = tmp_path.rglob("sql_history")
    assert "7 AS answer;" in history.read_text()
    assert history.stat().st_mode & 0o777 == 0o600


def read_until(terminal: int, text: str | None) -> str:
    """Read the terminal up to ``text`` or to its end, and reply to its cursor queries."""
    seen = ""
    while text is None or text not in seen:
        assert select([terminal], [], [], 30)[0], f"no {text!r} in {seen!r}"
        try:
            piece = os.read(terminal, 4096)
        except OSError:  # the shell has exited
            assert text is None, seen
            break
        if b"\x1b[6n" in piece:  # a cursor position request
            os.write(terminal, b"\x1b[1;1R")
        seen += CONTROL.sub("", piece.decode(errors="replace"))
    return seen


def test_completion_depends_on_the_position() -> None:
    words = SqlCompleter(DOT_COMMANDS, lambda: ["drink", "drinker"])

    def completed(text: str) -> list[str]:
        return [one.text for one in words.get_completions(Document(text), CompleteEvent())]

    assert completed(".da") == [".databases"]
    assert completed("SELECT * FROM dri") == ["drink", "drinker"]
    assert completed("sel") == ["SELECT"]


def test_the_failing_row_of_a_batch_is_named(service: FakeSql, database: str) -> None:
    rows = "".join(f"INSERT INTO drink VALUES({n},{n},NULL);\n" for n in (10, 11, 11, 12))
    found = sql(service, database, typed=rows)
    assert found.returncode == 1
    assert "line 3: UNIQUE constraint failed: drink.id" in found.stderr
    assert sql(service, database, "-m", "csv", "-c", "SELECT max(id) FROM drink").stdout == ("max(id)\n11\n")

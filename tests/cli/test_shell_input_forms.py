"""However a script is written, the shell runs it as SQLite does, and with linear effort."""

from __future__ import annotations

import random
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing

import pytest

from dqlite_py import lexer
from dqlite_py.cli.sql_script import together, whole
from tests.cli.test_shell import arguments_for, sql
from tests.kit.fake_sql import FakeSql
from tests.kit.processes import eventually

FRAGMENTS = [
    *(";", ";", "\n", "\n", " ", "'", '"', "`", "[", "]", "--", "/*", "*/", "-", "/", "x"),
    *("CREATE TRIGGER ", "END", " END;", "SELECT 1"),
]
SCHEMA = """
    CREATE TABLE t (a UNIQUE, b);
    CREATE TABLE seen (a, earlier);
    CREATE TRIGGER counts AFTER INSERT ON t BEGIN
        INSERT INTO seen SELECT new.a, count(*) FROM t;
    END;
"""
HEADS = [
    "INSERT INTO t VALUES",
    'insert or ignore into `t` ([a], "b")\nvalues',
    "/* c; */ REPLACE INTO main.'t'(a,b) VALUES ",
]
VALUES = [
    *("NULL", "-2.5e-3", "x'00'", "'a;''b'", "upper('a' || (1 + 2))", "1 -- c;\n", "4 / 2 - -1"),
    *("(SELECT count(*) FROM t)", "changes()", "last_insert_rowid()", "(1, 1) IN seen"),
]
TAILS = ["", "", "", " ON CONFLICT (a) DO UPDATE SET b = b || excluded.b"]
FORMS = {
    "one statement": lambda n: ["INSERT INTO t VALUES\n", *["(1, 'a;b'),\n"] * n, "(1, 2);\n"],
    "one trigger": lambda n: ["CREATE TRIGGER x INSERT ON t BEGIN\n", *["SELECT 1;\n"] * n, "END;"],
    "one line": lambda n: ["INSERT INTO t VALUES (1, ';');" * n],
    "no line ends a statement": lambda n: [
        "INSERT INTO t VALUES (\n",
        *["1, 2); INSERT INTO t VALUES (\n"] * n,
        "1, 2);",
    ],
    "comments": lambda n: ["-- a;\n", "/* b; */\n", "insert into [t] values (1, 2); -- c\n"] * n,
}


@pytest.fixture(scope="module")
def service() -> Iterator[FakeSql]:
    with FakeSql() as fake:
        yield fake


@pytest.mark.parametrize("seed", range(3))
def test_lines_are_split_where_sqlite_ends_statements(seed: int) -> None:
    chance = random.Random(seed)
    for _ in range(1500):
        script = "".join(chance.choices(FRAGMENTS, k=chance.randrange(25)))
        texts = [text for _, text in whole(script.splitlines(keepends=True))]
        words = [[token.group().strip() for token in lexer.tokens(text)] for text in texts]
        expected = [lexer.tokens(part) for part in lexer.split(script)]
        assert words == [[token.group().strip() for token in part] for part in expected], script
        assert all(map(sqlite3.complete_statement, texts[:-1])), script


def _outcome(texts: list[tuple[int, str]]) -> tuple[int | None, list[str]]:
    """Return the line of the first error and the final content, as the shell gets them."""
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as connection:
        connection.executescript(SCHEMA)

        def run(texts: list[tuple[int, str]]) -> int | None:
            for number, text in texts:
                try:
                    connection.execute(text)
                except sqlite3.IntegrityError:
                    return run(text.singly) if hasattr(text, "singly") else number
            return None

        return run(texts), list(connection.iterdump())


@pytest.mark.parametrize("seed", range(3))
def test_merged_inserts_have_the_effect_of_the_single_ones(seed: int) -> None:
    chance, saved = random.Random(seed), 0
    for _ in range(40):
        script = []
        for _ in range(4):
            head, tail = chance.choice(HEADS), chance.choice(TAILS)
            for _ in range(chance.randrange(12)):
                row = f"({chance.randrange(200)}, {chance.choice(VALUES)})"
                script.append(f"{head}{row}{tail};\n")
        texts = list(whole("".join(script).splitlines(keepends=True)))
        merged = list(together(texts))
        assert _outcome(merged) == _outcome(texts), "".join(script)
        saved += len(texts) - len(merged)
    assert saved > 50


@pytest.mark.parametrize("form", FORMS)
def test_each_character_is_scanned_a_few_times(form: str, monkeypatch: pytest.MonkeyPatch) -> None:
    scanned = 0

    class Counting:
        def __init__(self, pattern) -> None:
            self.pattern = pattern

        def match(self, text: str, start: int = 0):
            nonlocal scanned
            match = self.pattern.match(text, start)
            scanned += (match.end() if match else len(text)) - start
            return match

    for name in ("BEFORE_SEMICOLON", "_THROUGH_SEMICOLON"):
        monkeypatch.setattr(lexer, name, Counting(getattr(lexer, name)))
    lines = FORMS[form](3000)
    assert len(list(together(whole(lines)))) <= 3, "few round trips"
    assert 0 < scanned <= 2 * sum(map(len, lines))


def test_a_command_may_follow_a_comment_but_not_a_statement(service: FakeSql) -> None:
    printed = sql(service, "dots", "--create", typed="CREATE TABLE t (a);\n-- list\n.tables\n")
    assert (printed.returncode, printed.stdout) == (0, "t\n")
    printed = sql(service, "dots", typed="DELETE FROM t; .drop dots;\n")
    assert printed.stderr.startswith('dqlite-py: line 1: near ".": syntax error')


def test_rows_are_not_committed_after_a_conflict_has_ended_their_transaction(
    service: FakeSql,
) -> None:
    rows = "".join(f"INSERT INTO t VALUES ({number});\n" for number in (1, 2, 2, 3))
    script = f"CREATE TABLE t (a UNIQUE ON CONFLICT ROLLBACK);\nBEGIN;\n{rows}COMMIT;\n"
    assert "UNIQUE constraint failed" in sql(service, "ended", "--create", typed=script).stderr
    assert sql(service, "ended", "-list", "SELECT count(*) FROM t").stdout == "0\n"


@pytest.mark.process
def test_rows_are_written_while_their_pipe_stays_open(service: FakeSql) -> None:
    assert sql(service, "piped", "--create", "CREATE TABLE t (a)").returncode == 0
    command = [sys.executable, "-m", "dqlite_py", *arguments_for(service, "piped")]
    with subprocess.Popen(command, stdin=subprocess.PIPE, bufsize=0) as shell:
        shell.stdin.write(b"INSERT INTO t VALUES (1);\r\n" * 3)
        count = ("piped", "-list", "SELECT count(*) FROM t")
        eventually(lambda: sql(service, *count).stdout == "3\n", "the rows are written", 60)
    assert shell.returncode == 0

"""However a script is written, the shell runs it as SQLite does, and with linear effort."""

from __future__ import annotations

import random
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing

import pytest

from dqlite_py.cli.shell.batches import batch_writes
from dqlite_py.cli.shell.splitter import split_input
from dqlite_py.lib import sqltext
from dqlite_py.lib.sqltext import inserts, splitting
from harness.processes import eventually
from tests.cli.piped_shell import arguments_for, sql
from tests.kit.fakes.sql import FakeSql

FRAGMENTS = [
    *(";", ";", "\n", "\n", " ", "'", '"', "`", "[", "]", "--", "/*", "*/", "-", "/", "x"),
    *("CREATE TRIGGER ", "END", " END;", "SELECT 1", "\nINSERT ", ";\n"),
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
    *("(SELECT count(*) FROM t)", "changes()", "(1, 1) IN seen"),
]
OTHERS = ["UPDATE t SET b = changes() WHERE a % 7 = 0;\n", "DELETE FROM t WHERE a % 5 = 0;\n"]
ORDER_DEPENDENT = [
    "INSERT INTO t VALUES ((SELECT max(a) FROM t));",
    "INSERT INTO t VALUES (1) RETURNING (a);",
    "INSERT INTO t VALUES (1) ON CONFLICT DO UPDATE SET a = (SELECT max(a) FROM t);",
    "INSERT INTO t VALUES (1 IN t);",
    "INSERT INTO t VALUES (abs(last_insert_rowid()));",
    'INSERT INTO t VALUES ("changes" ());',
    "INSERT OR FAIL INTO t VALUES (1);",
    "INSERT INTO t VALUES (1) UNION VALUES (1);",
]
CONTENT = """
    SELECT a || quote(b) FROM t UNION ALL SELECT a || ' after ' || earlier FROM seen ORDER BY 1
"""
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
        texts = [text for _, text in split_input(script.splitlines(keepends=True))]
        words = [[token.group().strip() for token in sqltext.tokens(text)] for text in texts]
        expected = [sqltext.tokens(part) for part in sqltext.split_statements(script)]
        assert words == [[token.group().strip() for token in part] for part in expected], script
        assert all(map(sqlite3.complete_statement, texts[:-1])), script


def _script(chance: random.Random) -> list[str]:
    lines = []
    for _ in range(4):
        head, tail = chance.choice(HEADS), chance.choice(TAILS)
        for _ in range(chance.randrange(40)):
            row = f"({chance.randrange(4000)}, {chance.choice(VALUES)})"
            lines.append(f"{head}{row}{tail};\n")
        lines.append(chance.choice(OTHERS))
    return lines


@pytest.mark.parametrize("seed", range(20))
def test_a_pipe_has_the_effect_of_its_single_statements(service: FakeSql, seed: int) -> None:
    chance = random.Random(seed)
    statements, database = _script(chance), f"random{seed}"
    in_transaction = chance.random() < 0.5
    if in_transaction:
        statements = ["BEGIN;\n", *statements, "COMMIT;\n"]
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as model:
        model.executescript(SCHEMA)
        line, expected = 1, ""
        for statement in statements:
            try:
                model.execute(statement)
            except sqlite3.IntegrityError as error:
                expected = f"dqlite-py: line {line}: {error}\n"
                break
            line += statement.count("\n")
        model.rollback()
        content = "".join(f"{row}\n" for (row,) in model.execute(CONTENT))
    assert sql(service, database, "--create", SCHEMA).returncode == 0
    assert sql(service, database, typed="".join(statements)).stderr == expected
    assert sql(service, database, "-list", CONTENT).stdout == content


@pytest.mark.parametrize("statement", ORDER_DEPENDENT)
def test_inserts_that_depend_on_earlier_ones_are_not_merged(statement: str) -> None:
    assert list(inserts.merge_inserts([statement] * 3)) == [statement] * 3


def test_writes_to_several_tables_share_requests(service: FakeSql) -> None:
    assert sql(service, "shared", "--create", SCHEMA).returncode == 0
    writes = "INSERT INTO seen SELECT 1, 'returning';\nUPDATE t SET b = 1;\n" * 500
    calls = len(service.calls)
    printed = sql(service, "shared", "-list", typed=f"{writes}DELETE FROM seen RETURNING a;")
    assert printed.stdout == "1\n" * 500
    assert len(service.calls) - calls < 10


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
        monkeypatch.setattr(splitting, name, Counting(getattr(splitting, name)))
    lines = FORMS[form](3000)
    assert len(list(batch_writes(split_input(lines)))) <= 4, "few round trips"
    assert 0 < scanned <= 2 * sum(map(len, lines))


def test_a_command_may_follow_a_comment_but_not_a_statement(service: FakeSql) -> None:
    printed = sql(service, "dots", "--create", typed="CREATE TABLE t (a);\n-- list\n.tables\n")
    assert (printed.returncode, printed.stdout) == (0, "t\n")
    printed = sql(service, "dots", typed="DELETE FROM t; .drop dots;\n")
    assert printed.stderr.startswith('dqlite-py: line 1: near ".": syntax error')


def test_rows_are_not_committed_after_a_conflict_has_ended_their_transaction(service: FakeSql) -> None:
    rows = "".join(f"INSERT INTO t VALUES ({number});\n" for number in (*range(40), 2, 50))
    script = f"CREATE TABLE t (a UNIQUE ON CONFLICT ROLLBACK);\nBEGIN;\n{rows}COMMIT;\n"
    assert "UNIQUE constraint failed" in sql(service, "ended", "--create", typed=script).stderr
    assert sql(service, "ended", "-list", "SELECT count(*) FROM t").stdout == "0\n"


@pytest.mark.core
@pytest.mark.process
def test_rows_are_written_while_their_pipe_stays_open(service: FakeSql) -> None:
    assert sql(service, "piped", "--create", "CREATE TABLE t (a)").returncode == 0
    command = [sys.executable, "-m", "dqlite_py", *arguments_for(service, "piped")]
    with subprocess.Popen(command, stdin=subprocess.PIPE, bufsize=0) as shell:
        shell.stdin.write(b"INSERT INTO t VALUES (1);\r\n" * 3)
        count = ("piped", "-list", "SELECT count(*) FROM t")
        eventually(lambda: sql(service, *count).stdout == "3\n", "the rows are written", 60)
    assert shell.returncode == 0

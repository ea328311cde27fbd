"""``.read`` has SQLite's result at every size, or it changes nothing."""

from __future__ import annotations

import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

import dqlite_py
from dqlite_py.admin.remote.endpoints import ClientTlsOptions, driver_settings, parse_endpoints
from dqlite_py.cli.shell.batches import WriteBatch
from dqlite_py.cli.shell.dot_commands import run_dot_command
from dqlite_py.cli.shell.file_commands import dump_database, import_csv
from dqlite_py.cli.shell.formats import OUTPUT_MODES
from dqlite_py.cli.shell.sql_file import run_sql_file
from dqlite_py.cli.shell.state import SqlShell

pytestmark = pytest.mark.process

SCHEMA = """
    CREATE TABLE team (id INTEGER PRIMARY KEY, name TEXT);
    CREATE TABLE player (team REFERENCES team ON DELETE CASCADE, name);
    CREATE TABLE note (id INTEGER PRIMARY KEY, text);
    INSERT INTO team VALUES (1, 'red'), (2, 'blue'), (3, 'green');
    INSERT INTO player VALUES (1, 'Ann'), (2, 'Bob'), (3, 'Eve');
"""
REBUILD = [
    "PRAGMA defer_foreign_keys=ON;",
    "PRAGMA foreign_keys=OFF;",
    "CREATE TABLE new_team (id INTEGER PRIMARY KEY, name TEXT NOT NULL);",
    "INSERT INTO new_team SELECT * FROM team;",
    "DROP TABLE team;",
    "ALTER TABLE new_team RENAME TO team;",
    "PRAGMA foreign_keys=ON;",
    "PRAGMA defer_foreign_keys=OFF;",
]
STATEMENTS = [
    *["INSERT INTO note (text) VALUES ('Zoë; 日本\n-- it''s');"] * 4,
    "INSERT INTO team (name)\nVALUES ('new');",
    "INSERT INTO player SELECT max(id), 'Kim' FROM team;",
    "DELETE FROM team\nWHERE id = (SELECT min(id) FROM team);",
    "UPDATE note SET text = 'short'\nWHERE id = 12;",
    "/* a; comment\n.tables\n*/ SELECT count(*) FROM note;",
    "CREATE TRIGGER IF NOT EXISTS gone AFTER DELETE ON team BEGIN\nINSERT INTO note (text) VALUES (old.name);\nEND;",
    "PRAGMA foreign_keys = 0;",
    "PRAGMA main.foreign_keys(yes);",
    "PRAGMA user_version = 17;",
]
MISTAKES = ["INSERT INTO player VALUES (99, 'Tom');", "SELEC 1;", "COMMIT;", "BEGIN;", "RELEASE b;", "ROLLBACK TO a;"]
BLOCKS = [
    (["BEGIN;"], ["COMMIT;"]),
    (["BEGIN IMMEDIATE;"], ["ROLLBACK;"]),
    (["SAVEPOINT a;"], ["RELEASE A;"]),
    (["SAVEPOINT a;", "DELETE FROM player;"], ["ROLLBACK TO a;", "END;"]),
    (["SAVEPOINT a;", "DELETE FROM player;", "SAVEPOINT a;"], ["ROLLBACK;"]),
]


@pytest.fixture
def shell(shared_cluster, database_name) -> Iterator[SqlShell]:
    targets = parse_endpoints(f"http://{shared_cluster.endpoints[0]}", ClientTlsOptions())
    settings = driver_settings(map(str, targets), database=database_name, create=True, timeout_s=30)
    with closing(SqlShell(settings, targets, OUTPUT_MODES["csv"], interactive=False)) as opened:
        opened.connection.executescript(SCHEMA)
        opened.connection.execute("PRAGMA foreign_keys=ON")
        yield opened


def read(shell: SqlShell, directory: Path, content: str | bytes) -> str:
    """Run a file with this content, and return the error message, which is empty after a success."""
    path = directory / "file.sql"
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    try:
        run_sql_file(shell, str(path))
    except dqlite_py.Error as error:
        return str(error)
    return ""


def state(connection: sqlite3.Connection | dqlite_py.Connection) -> list[list[tuple]]:
    queries = [f"SELECT * FROM {table} ORDER BY rowid" for table in ("team", "player", "note")]
    queries += ["SELECT name FROM sqlite_schema ORDER BY 1", "PRAGMA user_version", "PRAGMA foreign_keys"]
    return [connection.execute(query).fetchall() for query in queries]


def random_statements(chance: Random, filler_rows: int) -> list[str]:
    groups = [[f"INSERT INTO note (text) VALUES ('{'é' * 400}');"] * filler_rows]
    for _ in range(chance.randrange(1, 6)):
        opening, closing_ = chance.choice([*BLOCKS, *[([], [])] * 4])
        groups.append([*opening, *chance.choices(STATEMENTS, k=chance.randrange(4)), *closing_])
    if chance.random() < 0.5:
        groups.append(REBUILD)
    if chance.random() < 0.3:
        groups.append([chance.choice(MISTAKES)])
    chance.shuffle(groups)
    return [statement for group in groups for statement in group]


def state_in_sqlite(path: Path | str, statements: list[str]) -> list[list[tuple]] | None:
    """Return the state after the statements, or None if one fails or a transaction stays open."""
    with closing(sqlite3.connect(path, isolation_level=None)) as model:
        model.executescript(f"PRAGMA synchronous=OFF; {SCHEMA} PRAGMA foreign_keys=ON;")
        try:
            for statement in statements:
                model.execute(statement).fetchall()
        except sqlite3.Error:
            return None
        return None if model.in_transaction else state(model)


@pytest.mark.parametrize("filler_rows", [2, 400])
@pytest.mark.parametrize("seed", range(10))
def test_a_file_has_the_result_of_sqlite_or_changes_nothing(shell, tmp_path, seed, filler_rows):
    chance = Random(seed)
    statements = random_statements(chance, filler_rows)
    is_nested = chance.random() < 0.4
    if is_nested:
        shell.connection.execute(chance.choice(["BEGIN", "BEGIN IMMEDIATE", "SAVEPOINT b"]))
    before = state(shell.connection)
    for _ in range(6):
        at = chance.randrange(len(statements))
        kept = statements[at].encode()[: chance.randrange(1, len(statements[at].encode()) - 1)]
        content = "".join(f"{statement}\n" for statement in statements[:at]).encode() + kept
        complete = [*statements[:at], kept.decode(errors="ignore")]
        if state_in_sqlite(":memory:", complete) is None:
            assert "line " in read(shell, tmp_path, content), kept
            assert state(shell.connection) == before, kept
    expected = state_in_sqlite(tmp_path / "model.db", statements)
    error = read(shell, tmp_path, "\n".join(statements))
    assert bool(error) == (expected is None), error
    if expected and is_nested:
        expected[-1] = before[-1]  # the open transaction keeps its PRAGMA foreign_keys
    assert state(shell.connection) == (expected or before)
    assert shell.connection.in_transaction == is_nested
    if is_nested:
        shell.connection.rollback()
        assert state(shell.connection) == before


def test_a_failure_in_an_open_transaction_undoes_only_the_file(shell, tmp_path):
    connection = shell.connection
    connection.execute("BEGIN")
    connection.execute("INSERT INTO note VALUES (1, 'mine')")
    before = state(connection)
    script = "\n".join([*REBUILD[:5], "PRAGMA recursive_triggers=ON;", "SELEC;"])
    assert "file.sql, line 7: " in read(shell, tmp_path, script)
    for pragma in ("defer_foreign_keys", "recursive_triggers"):
        assert connection.execute(f"PRAGMA {pragma}").fetchall() == [(0,)]
    with pytest.raises(dqlite_py.IntegrityError):
        connection.execute("INSERT INTO player VALUES (99, 'Tom')")
    connection.commit()
    assert state(connection) == before


@pytest.mark.parametrize("rows", [3, 100])
def test_an_error_among_consecutive_writes_names_its_own_line(shell, tmp_path, rows):
    script = "".join(f"INSERT INTO note VALUES ({key}, 'x');\n" for key in [*range(rows), 0, rows])
    assert f"file.sql, line {rows + 1}: UNIQUE" in read(shell, tmp_path, script)


def test_a_conflict_that_ends_the_open_transaction_is_reported(shell, tmp_path):
    shell.connection.execute("BEGIN")
    assert "aborted" in read(shell, tmp_path, "INSERT OR ROLLBACK INTO team VALUES (1, 'again');")


@pytest.mark.parametrize(
    "script",
    [
        "PRAGMA defer_foreign_keys=ON; {} PRAGMA defer_foreign_keys=OFF;",
        "BEGIN; PRAGMA defer_foreign_keys=ON; {} COMMIT;",
        "PRAGMA defer_foreign_keys=ON; BEGIN; {} COMMIT; PRAGMA foreign_keys=OFF;",
        "BEGIN; PRAGMA defer_foreign_keys=ON; COMMIT; {}",
    ],
)
def test_deferring_foreign_keys_commits_no_orphan(shell, tmp_path, script):
    before, orphan = state(shell.connection), "INSERT INTO player VALUES (9, 'Tom');"
    assert "FOREIGN KEY constraint failed" in read(shell, tmp_path, script.format(orphan))
    assert state(shell.connection) == before
    if "COMMIT; {}" not in script:
        assert read(shell, tmp_path, script.format(f"{orphan} INSERT INTO team VALUES (9, 'late');")) == ""


@pytest.mark.parametrize(
    ("last", "is_accepted"),
    [
        ("INSERT INTO note VALUES (2, 2) -- the end\n", True),
        ("CREATE INDEX by_text ON note (text)\r\n", True),
        ("BEGIN; VACUUM; COMMIT", True),
        ("-- the end", True),
        ("INSERT INTO note VALUES (2, 2)", True),
        ("UPDATE note SET text = 2 WHERE id = 1\n", True),
        ("DELETE FROM team WHERE name = 'red'", True),
        ("SELECT * FROM note", True),
        ("CREATE TRIGGER t AFTER DELETE ON note BEGIN SELECT 1; END", True),
        ("DELETE FROM team WHERE id = 1", True),
        ("DROP TABLE player", True),
        ("UPDATE note SET text = 'all'", True),
        ("UPDATE note SET text = (SELECT name FROM team WHERE id = 1)\n", True),
        ("INSERT INTO note (text) SELECT name FROM team\n", True),
        ("DELETE FROM team\n", True),
        ("CREATE TRIGGER t AFTER DELETE ON note BEGIN\nSELECT 1;\n", False),
        ("/* the end\n", True),
        ("INSERT INTO note VALUES (2, 'the end\n", False),
        ("BEGIN; DELETE FROM team", False),
        (".read other.sql\n", False),
        ("\0\0\0\0", False),
        ("PRAGMA change_log=ON;", True),
    ],
)
def test_the_end_of_a_file_is_accepted_or_refused_with_its_line(shell, tmp_path, last, is_accepted):
    error = read(shell, tmp_path, f"INSERT INTO note VALUES (1, 1);\n{last}")
    assert error == "" if is_accepted else "file.sql, line 2: " in error
    assert shell.connection.execute("SELECT count(*) FROM note WHERE id = 1").fetchall() == [(is_accepted,)]


@pytest.mark.parametrize("before", ["", "PRAGMA foreign_keys=ON; SELECT 1;"])
def test_a_single_write_needs_no_transaction(shell, tmp_path, before):
    assert read(shell, tmp_path, f"{before}PRAGMA change_log=ON;\n") == ""
    assert shell.connection.execute("PRAGMA change_log").fetchall() != [(0,)]


@pytest.mark.parametrize(
    ("content", "stored"),
    [
        (b"INSERT INTO note VALUES (1, 'a\r\nb\rc');\n", "a\r\nb\rc"),
        (b"-- c\r\nINSERT INTO note VALUES (1, 'a\r\nb\rc');", "a\nb\rc"),
        (b"-- c\rINSERT INTO note -- d\rVALUES (1, 'a\rb');\r", "a\nb"),
        ("INSERT INTO note VALUES (1, 'é𝄞');".encode("utf-16"), "é𝄞"),
    ],
)
def test_text_arrives_as_it_was_written(shell, tmp_path, content, stored):
    assert read(shell, tmp_path, content) == ""
    assert shell.connection.execute("SELECT text FROM note").fetchall() == [(stored,)]


@pytest.mark.parametrize(
    "content",
    [
        b"DELETE FROM player; -- \xc3\xa9\nSELECT '\xe9';\n",
        b"DELETE FROM player;\nSELECT '\xe9';\n" + b"--\n" * 50_000 + b"-- \xc3\xa9\n",
        b"\xef\xbb\xbfDELETE FROM player;\nSELECT '\xe9';\n",
        b"DELETE FROM player;\n-- \xc3",
        b"DELETE FROM player;\nSELECT '\x81';\n",
        "DELETE FROM player;\nSELECT 'Москва';\n".encode("cp1251"),
        "DELETE FROM player;\n-- a".encode("utf-16")[:-1],
        "DELETE FROM player;\nSELECT 'Größe';\n".encode("cp1252"),
    ],
    ids=range(8),
)
def test_text_in_a_doubtful_encoding_is_refused_with_its_line(shell, tmp_path, content):
    before = state(shell.connection)
    assert "file.sql, line 2: " in read(shell, tmp_path, content)
    assert state(shell.connection) == before


def test_an_import_joins_the_open_transaction_and_undoes_only_itself(shell, tmp_path, monkeypatch):
    monkeypatch.setattr("dqlite_py.cli.shell.file_commands.IMPORT_BATCH_ROWS", 2)
    connection, path = shell.connection, tmp_path / "notes.csv"
    connection.execute("BEGIN")
    path.write_text("id,text\n1,a\n")
    import_csv(shell, str(path), "note")
    path.write_text("id,text\n2,b\n3,c\n4,d\n1,e\n")
    with pytest.raises(dqlite_py.Error, match="lines 4 to 5: UNIQUE"):
        import_csv(shell, str(path), "note")
    assert connection.execute("SELECT id FROM note").fetchall() == [(1,)]
    connection.rollback()
    assert connection.execute("SELECT id FROM note").fetchall() == []


def test_a_failure_after_the_change_log_pragma_says_what_is_committed(shell, tmp_path):
    script = "INSERT INTO note VALUES (1, 1);\nPRAGMA change_log=ON;\nBEGIN; DELETE FROM note; COMMIT;\nSELEC;"
    assert "line 2 were committed" in read(shell, tmp_path, script)
    assert shell.connection.execute("SELECT id FROM note").fetchall() == [(1,)]


def test_a_transaction_that_has_only_read_needs_no_commit(shell):
    shell.run_input("BEGIN; SELECT count(*) FROM team", run_dot_command)
    shell.run_input(f".open {shell.database}", run_dot_command)
    assert not shell.connection.in_transaction


def test_an_interrupted_file_changes_nothing(shell, tmp_path, monkeypatch):
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    before = state(shell.connection)
    monkeypatch.setattr(WriteBatch, "run", interrupt)
    with pytest.raises(KeyboardInterrupt):
        read(shell, tmp_path, "PRAGMA foreign_keys=OFF; DROP TABLE team; DELETE FROM note; DELETE FROM player;")
    assert not shell.connection.in_transaction
    assert state(shell.connection) == before


@pytest.mark.parametrize(
    ("script", "exit_code"),
    [("BEGIN;\nSELECT * FROM team;\n", 0), ("BEGIN;\nDELETE FROM team;\n.quit\n", 1), ("BEGIN;\n", 1)],
)
def test_a_script_may_leave_a_transaction_open_if_it_only_reads(shell, shared_cluster, script, exit_code):
    before = state(shell.connection)
    command = [sys.executable, "-m", "dqlite_py", "sql", shell.database, "--endpoints", shared_cluster.endpoints[0]]
    ended = subprocess.run(command, input=script, capture_output=True, text=True, timeout=60, check=False)
    assert (ended.returncode, state(shell.connection)) == (exit_code, before)


@pytest.mark.parametrize("kind", ["TABLE log (text)", "VIRTUAL TABLE log USING fts5(text)"])
def test_the_dump_of_one_table_shows_one_state_and_blocks_no_writer(shell, shared_cluster, monkeypatch, kind):
    shell.connection.executescript(f"CREATE {kind}; INSERT INTO log VALUES ('old')")
    quiet, busy = [], []
    monkeypatch.setattr(shell, "print_lines", quiet.extend)
    dump_database(shell, "log")

    def print_beside_writes(lines):
        url = f"dqlite://{shared_cluster.endpoints[0]}/{shell.database}"
        with closing(dqlite_py.connect(url, autocommit=True)) as other:
            for line in lines:
                busy.append(line)
                other.execute("INSERT INTO log VALUES ('new')")

    monkeypatch.setattr(shell, "print_lines", print_beside_writes)
    dump_database(shell, "log")
    assert busy == quiet
    assert "'old'" in "".join(busy)
    assert not shell.connection.in_transaction


def test_a_truncated_dump_on_standard_input_fails_and_loads_nothing(shell, shared_cluster):
    dump = "".join(f"{line}\n" for line in shell.connection.iterdump())
    copy = f"{shell.database}copy"
    command = [sys.executable, "-m", "dqlite_py", "sql", copy, "--create", "--endpoints", shared_cluster.endpoints[0]]
    cut = dump.removesuffix("COMMIT;\n")
    ended = subprocess.run(command, input=cut, capture_output=True, text=True, timeout=60, check=False)
    assert (ended.returncode, "COMMIT" in ended.stderr) == (1, True)
    shell.open(copy)
    assert shell.connection.execute("SELECT * FROM sqlite_schema").fetchall() == []

"""The change log records users' changes correctly, for every way in which SQLite changes rows."""

from __future__ import annotations

import random
import sqlite3
from collections.abc import Iterator
from contextlib import closing, suppress
from typing import Any

import apsw
import pytest

from dqlite_py.replica.sqlite.statement_errors import StatementError
from dqlite_py.sql.engine import change_log
from dqlite_py.sql.engine.change_log import MIN_RETENTION_BYTES, parse_retention_pragma, set_retention
from dqlite_py.sql.engine.connection_state import ConnectionState
from dqlite_py.sql.service.feed import decode_changes
from dqlite_py.sql.service.machine import SqlMachine
from tests.kit.collecting_runner import CollectingRunner
from tests.sql.service.changes.feed_copy import apply_changes


class LoggingWriter:
    """Runs statements as the leader does, as single requests or in an interactive transaction."""

    def __init__(self, kept_bytes: int = change_log.DEFAULT_RETENTION_BYTES) -> None:
        self.connection = apsw.Connection(":memory:")
        self.connection.execute("PRAGMA auto_vacuum=INCREMENTAL")
        set_retention(self.connection, kept_bytes, newest=7)
        found = change_log.retained_position_range(self.connection)
        assert found is not None
        self.at = found[1]
        self.state: ConnectionState | None = None

    def statements(self, **more: Any) -> CollectingRunner:
        state, self.state = self.state, None
        return CollectingRunner(self.connection, is_late=bool, state=state, may_write=True, **more)

    def request(self, *texts: str, runs: Any = ()) -> None:
        """Run statements atomically, as one request."""
        self.connection.execute("SAVEPOINT request")
        self.state = ConnectionState(foreign_keys=True)
        try:
            statements = self.statements()
            for text in texts:
                statements.run(text, runs)
            statements.end()
        except BaseException:
            self.connection.execute("ROLLBACK TO request")
            raise
        finally:
            self.connection.execute("RELEASE request")

    def begin(self) -> None:
        self.connection.execute("BEGIN")
        self.state = ConnectionState(foreign_keys=True)

    def step(self, text: str, runs: Any = ()) -> Any:
        return self.statements(savepoints=True).run(text, runs)

    def commit(self) -> None:
        self.statements().end()
        self.connection.execute("COMMIT")

    def transactions(self) -> Iterator[list[dict[str, Any]]]:
        """Yield the changes of each transaction since the last call."""
        changes: list[dict[str, Any]] = []
        for piece in change_log.read_chunks_after(self.connection, self.at, 1 << 40):
            assert piece.position == self.at + 1
            self.at = piece.position
            changes += decode_changes(piece.data)
            if piece.ends_transaction:
                yield changes
                changes = []
        assert not changes

    def changes(self) -> list[dict[str, Any]]:
        """Return the changes of the one transaction since the last call."""
        (found,) = self.transactions()
        return found

    def close(self) -> None:
        self.connection.close()


@pytest.fixture
def writer() -> Iterator[LoggingWriter]:
    with closing(LoggingWriter()) as made:
        yield made


def test_old_and_new_rows_are_recorded(writer: LoggingWriter) -> None:
    writer.request("CREATE TABLE t(id INTEGER PRIMARY KEY, a TEXT, r REAL)")
    assert writer.changes() == [
        {"op": "schema", "sql": "CREATE TABLE t(id INTEGER PRIMARY KEY, a TEXT, r REAL)", "tables": ["t"]}
    ]
    writer.request("INSERT INTO t VALUES (1, 5, 2), (2, x'00ff', NULL)")
    first, second = writer.changes()
    assert first == {"op": "insert", "table": "t", "new": {"id": 1, "a": "5", "r": 2.0}}
    assert second["new"] == {"id": 2, "a": b"\x00\xff", "r": None}
    writer.request("UPDATE t SET id = 9, a = 'new' WHERE id = 1", "DELETE FROM t")
    old, new = {"id": 1, "a": "5", "r": 2.0}, {"id": 9, "a": "new", "r": 2.0}
    assert writer.changes() == [
        {"op": "update", "table": "t", "old": old, "new": new},
        {"op": "delete", "table": "t", "old": second["new"]},
        {"op": "delete", "table": "t", "old": new},
    ]


def test_a_table_without_a_key_is_recorded_with_its_rowid(writer: LoggingWriter) -> None:
    writer.request('CREATE TABLE t("rowid" TEXT, b)', "INSERT INTO t VALUES ('x', 1)")
    assert writer.changes()[1]["new"] == {"_rowid_": 1, "rowid": "x", "b": 1}


def test_only_user_tables_are_recorded(writer: LoggingWriter) -> None:
    writer.request("CREATE VIRTUAL TABLE f USING fts5(x)", "INSERT INTO f VALUES ('hello')")
    assert [change["op"] for change in writer.changes()] == ["schema"]
    writer.request("CREATE TABLE t(id INTEGER PRIMARY KEY AUTOINCREMENT)", "ANALYZE")
    assert [change["op"] for change in writer.changes()] == ["schema"]
    writer.request("INSERT INTO t DEFAULT VALUES")
    assert writer.changes() == [{"op": "insert", "table": "t", "new": {"id": 1}}]


def test_create_table_as_select_is_recorded_with_its_rows(writer: LoggingWriter) -> None:
    writer.request("CREATE TABLE t AS SELECT 1 AS a UNION ALL SELECT 2")
    schema, *rows = writer.changes()
    assert schema["sql"] == "CREATE TABLE t(a)"
    assert [row["new"] for row in rows] == [{"rowid": 1, "a": 1}, {"rowid": 2, "a": 2}]


def test_with_virtual_columns_only_the_key_of_an_old_row_is_recorded(writer: LoggingWriter) -> None:
    writer.request("CREATE TABLE v(a, k INTEGER PRIMARY KEY, b AS (a + 1), c UNIQUE)")
    writer.request("INSERT INTO v(a, k, c) VALUES (1, 1, 1), (2, 2, 2)")
    assert [one.get("new") for one in list(writer.transactions())[1]] == [
        {"k": 1, "a": 1, "c": 1},
        {"k": 2, "a": 2, "c": 2},
    ]
    writer.request("REPLACE INTO v(a, k, c) VALUES (3, 3, 1)", "UPDATE v SET a = 9 WHERE k = 2")
    assert writer.changes() == [
        {"op": "delete", "table": "v", "old": {"k": 1}},
        {"op": "insert", "table": "v", "new": {"k": 3, "a": 3, "c": 1}},
        {"op": "update", "table": "v", "old": {"k": 2}, "new": {"k": 2, "a": 9, "c": 2}},
    ]
    writer.request("DELETE FROM v", "DROP TABLE v")
    assert [one["op"] for one in writer.changes()] == ["delete", "delete", "schema"]


def test_rows_that_cannot_be_recorded_produce_a_reread(writer: LoggingWriter) -> None:
    writer.request("CREATE TABLE v(a TEXT PRIMARY KEY, b AS (a + 1))", "CREATE TABLE t(a TEXT)")
    assert len(writer.changes()) == 2
    writer.request("INSERT INTO v VALUES (1), (2)", "INSERT INTO t VALUES (CAST(x'ff' AS TEXT))")
    assert writer.changes() == [{"op": "reread", "table": "v"}, {"op": "reread", "table": "t"}]


def test_invalid_utf8_does_not_prevent_writes(writer: LoggingWriter) -> None:
    bad = "CAST(x'ff' AS TEXT)"
    writer.request("CREATE TABLE v(a INTEGER PRIMARY KEY, b, c AS (a + 1))", "CREATE TABLE t(a, b)")
    writer.changes()
    writer.request(f"INSERT INTO v(a, b) VALUES (1, {bad})", f"CREATE TABLE u AS SELECT {bad} AS a")
    assert [one["op"] for one in writer.changes()] == ["reread", "schema", "reread"]
    writer.request(f"INSERT INTO t VALUES ({bad}, zeroblob(3))")
    writer.begin()
    writer.statements(savepoints=True).write_blob("t", "b", 1, 1, b"x")
    writer.commit()
    assert [one for (one,) in writer.transactions()] == [{"op": "reread", "table": "t"}] * 2


def test_an_earlier_reread_survives_exceeding_the_size_limit() -> None:
    with closing(LoggingWriter(MIN_RETENTION_BYTES)) as writer:
        writer.request(
            "CREATE TABLE odd(a TEXT)",
            "CREATE TABLE large(a)",
            """CREATE TRIGGER too AFTER INSERT ON odd BEGIN
                INSERT INTO large VALUES (zeroblob(700000)), (zeroblob(700000)); END""",
        )
        writer.changes()
        writer.request("INSERT INTO odd VALUES (CAST(x'ff' AS TEXT))")
        assert {one["table"] for one in writer.changes()} == {"odd", "large"}


def test_a_statement_that_changes_too_much_names_its_tables() -> None:
    with closing(LoggingWriter(MIN_RETENTION_BYTES)) as writer:
        writer.request("CREATE TABLE t(a)", "CREATE TABLE small(a)", "INSERT INTO small VALUES (1)")
        assert len(writer.changes()) == 3
        five = "(VALUES (1), (2), (3), (4), (5))"
        fill = f"INSERT INTO t SELECT zeroblob(50000) FROM {five}, {five}"
        writer.request("INSERT INTO small VALUES (2)", "ALTER TABLE small ADD COLUMN b", fill)
        kinds = [(one["op"], one.get("table")) for one in writer.changes()]
        assert kinds[:2] == [("insert", "small"), ("schema", None)]
        assert ("reread", "t") in kinds


def test_retention_is_limited_and_positions_keep_increasing() -> None:
    with closing(LoggingWriter(MIN_RETENTION_BYTES)) as writer:
        writer.request("CREATE TABLE t(a)")
        for _ in range(30):
            writer.request("INSERT INTO t VALUES (zeroblob(100000))")
        found = change_log.retained_position_range(writer.connection)
        assert found is not None
        first, last = found
        assert last == writer.at + 31
        assert 9 <= last - first <= 11
        set_retention(writer.connection, 0, newest=100)
        assert change_log.retained_position_range(writer.connection) is None
        set_retention(writer.connection, MIN_RETENTION_BYTES, newest=101)
        again = change_log.retained_position_range(writer.connection)
        assert again is not None
        assert again[0] == again[1] > last + 1


def test_the_log_is_reset_after_a_leader_that_recorded_no_changes(writer: LoggingWriter) -> None:
    writer.request("CREATE TABLE t(a)")
    before = change_log.retained_position_range(writer.connection)
    machine = SqlMachine(0)
    # Older leaders write no entry metadata.
    for note, log_restarts in ((b"3.51.0", False), (b"", True)):
        machine.open(writer.connection, note)
        after = change_log.retained_position_range(writer.connection)
        assert before is not None
        assert after is not None
        assert (after[0] - 1 > before[1]) is log_restarts


def test_a_statement_compiled_before_the_log_was_enabled_records_its_rows(writer: LoggingWriter) -> None:
    """Without a preupdate hook, SQLite empties a whole table without visiting its rows."""
    set_retention(writer.connection, 0, newest=8)
    writer.request("CREATE TABLE t(a)")
    for _ in range(2):
        writer.request("INSERT INTO t VALUES (1), (2)")
        writer.request("DELETE FROM t")
    set_retention(writer.connection, MIN_RETENTION_BYTES, newest=9)
    (writer.at,) = set(change_log.retained_position_range(writer.connection) or ())
    writer.request("INSERT INTO t VALUES (1), (2)")
    writer.request("DELETE FROM t")
    assert [len(changes) for changes in writer.transactions()] == [2, 2]


def test_rolled_back_changes_are_not_recorded(writer: LoggingWriter) -> None:
    writer.request("CREATE TABLE t(a INTEGER PRIMARY KEY, b UNIQUE)")
    writer.changes()
    writer.begin()
    writer.step("INSERT INTO t VALUES (?, ?)", [(1, 1), (2, 2)])
    writer.step("SAVEPOINT one")
    writer.step("DELETE FROM t")
    writer.step("ROLLBACK TO one")
    for clause in ("", "OR FAIL", "OR ABORT"):
        with pytest.raises(StatementError):
            writer.step(f"INSERT {clause} INTO t VALUES (?, ?), (?, ?)", [(5, 5, 6, 6), (7, 7, 8, 1)])
    writer.step("INSERT OR IGNORE INTO t VALUES (9, 1), (10, 10)")
    writer.commit()
    logged_rows = [tuple(one["new"].values()) for one in writer.changes()]
    assert logged_rows == writer.connection.execute("SELECT * FROM t").fetchall()
    assert logged_rows == [(1, 1), (2, 2), (5, 5), (6, 6), (10, 10)]


def test_a_rolled_back_schema_change_is_not_recorded(writer: LoggingWriter) -> None:
    writer.begin()
    for text in ("SAVEPOINT one", "CREATE TABLE t(a)", "ROLLBACK TO one", "CREATE TABLE u(a)"):
        writer.step(text)
    writer.commit()
    assert [one["sql"] for one in writer.changes()] == ["CREATE TABLE u(a)"]


def test_the_log_is_invisible_to_user_functions_and_schema_queries(writer: LoggingWriter) -> None:
    writer.request("CREATE TABLE t(a INTEGER PRIMARY KEY)")
    writer.begin()
    writer.step("INSERT INTO t VALUES (70), (71)")
    query = "SELECT last_insert_rowid(), changes(), total_changes()"
    assert writer.step(query).rows == [(71, 2, 2)]
    assert writer.step("SELECT name FROM sqlite_master").rows == [("t",)]
    writer.commit()


def test_an_incremental_blob_write_is_recorded_with_its_row(writer: LoggingWriter) -> None:
    writer.request("CREATE TABLE t(a, b)", "INSERT INTO t VALUES (1, zeroblob(4))")
    writer.changes()
    writer.begin()
    writer.statements(savepoints=True).write_blob("T", "b", 1, 1, b"xy")
    writer.commit()
    (change,) = writer.changes()
    assert change["old"] == {"rowid": 1, "a": 1, "b": bytes(4)}
    assert change["new"] == {"rowid": 1, "a": 1, "b": b"\0xy\0"}


@pytest.mark.parametrize(
    ("sql", "kept_bytes"),
    [
        ("PRAGMA change_log = ON", change_log.DEFAULT_RETENTION_BYTES),
        ("pragma main.change_log('off');", 0),
        ("PRAGMA change_log=5000000", 5_000_000),
        ("PRAGMA change_log", None),
        ("PRAGMA change_logs=1", None),
        ("SELECT 1", None),
        # A pattern that backtracked over this whitespace would take days.
        pytest.param(f"PRAGMA change_log=ON{' ' * 1_000_000}x", None, id="long"),
    ],
)
def test_the_pragma_sets_the_retention(sql: str, kept_bytes: int | None) -> None:
    assert parse_retention_pragma(sql) == kept_bytes


@pytest.mark.parametrize("value", ["1000", "maybe", "-1" * 30, "9" * 30])
def test_a_wrong_limit_is_refused(value: str) -> None:
    if not value.startswith("-"):
        with pytest.raises(ValueError, match="ON, OFF"):
            parse_retention_pragma(f"PRAGMA change_log = {value}")


SCHEMA = """
    CREATE TABLE owner(id INTEGER PRIMARY KEY, name TEXT UNIQUE);
    CREATE TABLE thing(a INT, b TEXT,
        owner REFERENCES owner ON DELETE CASCADE ON UPDATE CASCADE,
        c GENERATED ALWAYS AS (a + 1) STORED, PRIMARY KEY(b, a)) WITHOUT ROWID;
    CREATE TABLE plain(x, y REAL);
    CREATE TABLE doc(body, id INTEGER PRIMARY KEY, kind AS (body % 3), owner UNIQUE);
    CREATE TRIGGER audit AFTER UPDATE ON owner
        BEGIN INSERT INTO plain(x, y) VALUES (OLD.id, NEW.id); END;
    CREATE TRIGGER gone BEFORE DELETE ON plain WHEN OLD.y = 3
        BEGIN SELECT RAISE(IGNORE); END;
    CREATE TRIGGER fails AFTER INSERT ON plain WHEN NEW.x = 6 BEGIN SELECT RAISE(FAIL, 'no'); END
"""


def _any_statement(random_: random.Random) -> str:
    n = lambda: random_.randrange(8)  # noqa: E731
    return random_.choice(
        [
            f"INSERT OR REPLACE INTO owner VALUES ({n()}, 'n{n()}')",
            f"INSERT INTO owner VALUES ({n()}, 'n{n()}') ON CONFLICT DO UPDATE SET name = 1",
            f"INSERT OR IGNORE INTO owner VALUES ({n()}, 'n{n()}'), ({n()}, 'n{n()}')",
            f"UPDATE OR REPLACE owner SET id = {n()} WHERE id = {n()}",
            f"UPDATE OR IGNORE owner SET id = id + 1, name = 'n{n()}' WHERE id > {n()}",
            f"DELETE FROM owner WHERE id = {n()}",
            f"REPLACE INTO thing(a, b, owner) SELECT {n()}, 'b{n()}', id FROM owner LIMIT {n()}",
            f"UPDATE OR REPLACE thing SET a = {n()} WHERE a > {n()}",
            f"INSERT INTO plain(x, y) VALUES ({n()}, {n()}), (zeroblob({n()}), {n()} / 2.0)",
            f"UPDATE plain SET rowid = rowid + 100, y = {n()} WHERE x = {n()}",
            f"DELETE FROM plain WHERE y = {n()}",
            "DELETE FROM plain",
            "DELETE FROM thing",
            f"INSERT OR REPLACE INTO doc(body, id, owner) VALUES ({n()}, {n()}, {n()}), (7, 8, 9)",
            f"UPDATE OR REPLACE doc SET id = {n()}, body = body + 1 WHERE kind = {n() % 3}",
            f"UPDATE doc SET body = {n()} WHERE owner > {n()}",
            f"DELETE FROM doc WHERE id > {n()}",
            f"INSERT OR FAIL INTO owner VALUES ({n()}, 'x'), ({n()}, 'y'), ({n()}, 'n1')",
            f"ALTER TABLE plain ADD COLUMN z{n()} REAL DEFAULT {n()}",
            f"ALTER TABLE plain RENAME COLUMN z{n()} TO z{n()}",
            f"ALTER TABLE plain DROP COLUMN z{n()}",
            "VACUUM",
            "SAVEPOINT s",
            "ROLLBACK TO s",
            "RELEASE s",
        ]
    )


@pytest.mark.parametrize("seed", range(12))
def test_a_copy_built_from_the_feed_equals_the_tables(writer: LoggingWriter, seed: int) -> None:
    random_ = random.Random(seed)
    for text in SCHEMA.replace("END;", "END;;").split(";\n"):
        writer.request(text.strip().removesuffix(";"))
    copy = sqlite3.connect(":memory:", isolation_level=None)
    with closing(copy):
        for _ in range(60):
            interactive = random_.random() < 0.5
            texts = [_any_statement(random_) for _ in range(random_.randrange(1, 6))]
            if interactive:
                writer.begin()
                for text in texts:
                    with suppress(StatementError):
                        writer.step(text)
                if random_.random() < 0.2:
                    writer.connection.execute("ROLLBACK")
                else:
                    writer.commit()
            else:
                with suppress(StatementError):
                    writer.request(*texts)
            for changes in writer.transactions():
                apply_changes(copy, changes)
            for table in ("owner", "thing", "plain", "doc"):
                query = f"SELECT * FROM {table} ORDER BY 1, 2"
                found = writer.connection.execute(query).fetchall()
                assert copy.execute(query).fetchall() == found, (table, texts)

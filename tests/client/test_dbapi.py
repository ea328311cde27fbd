"""PEP 249 conformance of the blocking and asyncio driver, compared with sqlite3 where it agrees."""

from __future__ import annotations

import datetime
import sqlite3
from collections.abc import Callable
from typing import Any

import pytest

import dqlite_py
from dqlite_py import client
from tests.kit.clients.sql_drivers import Driver
from tests.kit.requirements import not_applicable

EXCEPTION_BASES = {
    "Warning": None,
    "Error": None,
    "InterfaceError": client.Error,
    "DatabaseError": client.Error,
    "DataError": client.DatabaseError,
    "OperationalError": client.DatabaseError,
    "IntegrityError": client.DatabaseError,
    "InternalError": client.DatabaseError,
    "ProgrammingError": client.DatabaseError,
    "NotSupportedError": client.DatabaseError,
}


@pytest.fixture
def connection(driver: Driver) -> Any:
    opened = driver.connect()
    opened.execute("CREATE TABLE drink (id INTEGER PRIMARY KEY, name TEXT UNIQUE, litres REAL)")
    opened.commit()
    return opened


def insert_drinks(connection: Any, *names: str) -> None:
    connection.executemany("INSERT INTO drink (name) VALUES (?)", [(name,) for name in names])
    connection.commit()


def test_the_module_has_the_globals_of_pep_249() -> None:
    assert dqlite_py.apilevel == "2.0"
    assert dqlite_py.threadsafety == 2
    assert dqlite_py.paramstyle == "qmark"


@pytest.mark.parametrize("name", EXCEPTION_BASES)
def test_exceptions_follow_pep_249_and_are_attributes_of_connection(name: str) -> None:
    kind = getattr(dqlite_py, name)
    own = () if EXCEPTION_BASES[name] is None else (EXCEPTION_BASES[name],)
    assert kind.__bases__ == (*own, getattr(sqlite3, name))
    assert getattr(client.Connection, name) is kind


def test_the_package_exports_every_name_of_the_driver() -> None:
    assert set(client.__all__) == set(dqlite_py.__all__) - {"Node", "redirect"}
    assert all(getattr(dqlite_py, name) is getattr(client, name) for name in client.__all__)


def test_description_is_set_only_for_statements_that_return_rows(connection: Any) -> None:
    cursor = connection.cursor()
    assert cursor.description is None
    cursor.execute("SELECT name, litres * 2 AS twice FROM drink")
    assert [column[0] for column in cursor.description] == ["name", "twice"]
    assert {len(column) for column in cursor.description} == {7}
    cursor.execute("INSERT INTO drink (name) VALUES ('tea')")
    assert cursor.description is None


def test_declared_types_equal_the_type_objects(driver: Driver) -> None:
    if driver.kind == "sqlite3":
        not_applicable("sqlite3 reports no column types")
    connection = driver.connect()
    connection.execute("CREATE TABLE t (a VARCHAR(9), b BLOB, c INT, d TIMESTAMP, e)")
    cursor = connection.execute("SELECT * FROM t")
    codes = [column[1] for column in cursor.description]
    assert codes[:4] == [client.STRING, client.BINARY, client.NUMBER, client.DATETIME]
    assert codes[4] is None
    assert codes[0] != client.NUMBER


def test_rowcount_counts_only_changed_rows(connection: Any) -> None:
    cursor = connection.cursor()
    assert cursor.rowcount == -1
    cursor.executemany("INSERT INTO drink (name) VALUES (?)", [("tea",), ("ale",), ("mead",)])
    assert cursor.rowcount == 3
    cursor.execute("UPDATE drink SET litres = 1 WHERE name > 'b'")
    assert cursor.rowcount == 2
    cursor.execute("UPDATE drink SET litres = 1 WHERE name = 'none'")
    assert cursor.rowcount == 0
    cursor.execute("SELECT * FROM drink")
    assert cursor.rowcount == -1
    cursor.execute("DELETE FROM drink")
    assert cursor.rowcount == 3


def test_lastrowid_is_that_of_the_last_insert(connection: Any) -> None:
    cursor = connection.cursor()
    assert cursor.lastrowid is None
    cursor.execute("INSERT INTO drink (id, name) VALUES (41, 'tea')")
    cursor.execute("INSERT INTO drink (name) VALUES ('ale')")
    assert cursor.lastrowid == 42
    cursor.execute("SELECT 1")
    assert cursor.lastrowid == 42


def test_fetchone_fetchmany_and_fetchall_share_a_position(connection: Any) -> None:
    insert_drinks(connection, *"abcdefg")
    cursor = connection.execute("SELECT name FROM drink ORDER BY name")
    assert cursor.fetchone() == ("a",)
    assert cursor.fetchmany() == [("b",)]
    cursor.arraysize = 2
    assert cursor.fetchmany() == [("c",), ("d",)]
    assert cursor.fetchmany(1) == [("e",)]
    assert cursor.fetchall() == [("f",), ("g",)]
    assert cursor.fetchone() is None
    assert cursor.fetchmany(3) == cursor.fetchall() == []


def test_a_cursor_iterates_over_several_chunks_of_rows(connection: Any) -> None:
    insert_drinks(connection, *map(str, range(1234)))
    rows = connection.execute("SELECT id FROM drink ORDER BY id")
    assert [row[0] for row in rows] == list(range(1, 1235))


def test_two_cursors_read_independently(connection: Any) -> None:
    insert_drinks(connection, *map(str, range(300)))
    first, second = (connection.execute("SELECT id FROM drink ORDER BY id") for _ in range(2))
    assert first.fetchone() == second.fetchone() == (1,)
    assert len(first.fetchall()) == 299
    assert second.fetchone() == (2,)


@pytest.mark.parametrize(
    ("sql", "parameters"),
    [
        ("SELECT ?, ?", (1, "two")),
        ("SELECT ?, ?", [1, "two"]),
        ("SELECT ?2, ?1", ("two", 1)),
        ("SELECT :one, @two", {"one": 1, "two": "two", "three": 3}),
        ("SELECT $one, :two", {"one": 1, "two": "two"}),
    ],
)
def test_parameters_bind_by_position_or_name(connection: Any, sql: str, parameters: Any) -> None:
    assert connection.execute(sql, parameters).fetchone() == (1, "two")


@pytest.mark.parametrize(
    "value", [None, 0, -(2**63), 2**63 - 1, 1.5, 1e308, "", "tea", "日本 \U0001f375", "a\0b", b"", b"\0\xff"], ids=repr
)
def test_values_survive_a_round_trip(connection: Any, value: Any) -> None:
    for found in (
        connection.execute("SELECT ?", (value,)).fetchone()[0],
        connection.execute("INSERT INTO drink (litres) VALUES (NULL) RETURNING ?", (value,)).fetchone()[0],
    ):
        assert found == value
        assert type(found) is type(value)


def test_true_is_one_and_buffers_are_blobs(connection: Any) -> None:
    values = (True, bytearray(b"a"), memoryview(b"b"))
    assert connection.execute("SELECT ?, ?, ?", values).fetchone() == (1, b"a", b"b")


def test_dates_become_iso_text(driver: Driver) -> None:
    if driver.kind == "sqlite3":
        not_applicable("sqlite3's adapters are deprecated")
    values = (client.Date(2026, 2, 3), client.Time(4, 5, 6), client.Timestamp(2026, 2, 3, 4, 5, 6), client.Binary(b"x"))
    row = driver.connect().execute("SELECT ?, ?, ?, ?", values).fetchone()
    assert row == ("2026-02-03", "04:05:06", "2026-02-03 04:05:06", b"x")


def test_ticks_are_local_time() -> None:
    now = datetime.datetime(2026, 2, 3, 4, 5, 6)
    ticks = now.timestamp()
    assert client.TimestampFromTicks(ticks) == now
    assert client.DateFromTicks(ticks) == now.date()
    assert client.TimeFromTicks(ticks) == now.time()


def test_other_connections_see_a_transaction_only_after_its_commit(driver: Driver, connection: Any) -> None:
    other = driver.connect()
    connection.execute("INSERT INTO drink (name) VALUES ('tea')")
    assert connection.in_transaction
    assert connection.execute("SELECT count(*) FROM drink").fetchone() == (1,)
    assert other.execute("SELECT count(*) FROM drink").fetchone() == (0,)
    connection.commit()
    assert not connection.in_transaction
    assert other.execute("SELECT count(*) FROM drink").fetchone() == (1,)


def test_rollback_and_close_undo(driver: Driver, connection: Any) -> None:
    connection.execute("INSERT INTO drink (name) VALUES ('tea')")
    connection.rollback()
    assert connection.execute("SELECT count(*) FROM drink").fetchone() == (0,)
    connection.execute("INSERT INTO drink (name) VALUES ('tea')")
    connection.close()
    assert driver.connect().execute("SELECT count(*) FROM drink").fetchone() == (0,)


def test_commit_and_rollback_without_a_transaction_do_nothing(connection: Any) -> None:
    connection.commit()
    connection.rollback()
    assert not connection.in_transaction


def test_with_commits_or_rolls_back(connection: Any) -> None:
    with connection:
        connection.execute("INSERT INTO drink (name) VALUES ('tea')")
    with pytest.raises(ZeroDivisionError), connection:
        connection.execute("INSERT INTO drink (name) VALUES ('ale')")
        raise ZeroDivisionError
    assert connection.execute("SELECT name FROM drink").fetchall() == [("tea",)]


def test_savepoints_undo_a_part(connection: Any) -> None:
    connection.execute("INSERT INTO drink (name) VALUES ('tea')")
    connection.execute("SAVEPOINT part")
    connection.execute("INSERT INTO drink (name) VALUES ('ale')")
    connection.execute("ROLLBACK TO part")
    connection.execute("RELEASE part")
    connection.commit()
    assert connection.execute("SELECT name FROM drink").fetchall() == [("tea",)]


FAILING_STATEMENTS: list[tuple[str, str, str | None]] = [
    ("SELECT * FROM nowhere", "OperationalError", "SQLITE_ERROR"),
    ("SELEC 1", "OperationalError", "SQLITE_ERROR"),
    ("INSERT INTO nowhere VALUES (1)", "OperationalError", "SQLITE_ERROR"),
    ("INSERT INTO drink (name) VALUES ('tea')", "IntegrityError", "SQLITE_CONSTRAINT_UNIQUE"),
    ("INSERT INTO drink (id) VALUES (1)", "IntegrityError", "SQLITE_CONSTRAINT_PRIMARYKEY"),
    ("INSERT INTO drink (id) VALUES ('one')", "IntegrityError", "SQLITE_MISMATCH"),
]


@pytest.mark.parametrize(("sql", "kind", "name"), FAILING_STATEMENTS)
def test_errors_have_their_kind_and_code(driver: Driver, connection: Any, sql: str, kind: str, name: str) -> None:
    insert_drinks(connection, "tea")
    with pytest.raises(getattr(driver.module, kind)) as caught:
        connection.execute(sql)
    assert caught.value.sqlite_errorname == name
    connection.rollback()
    assert connection.execute("SELECT count(*) FROM drink").fetchone() == (1,)


def test_a_refused_statement_leaves_the_transaction_open(driver: Driver, connection: Any) -> None:
    connection.execute("INSERT INTO drink (name) VALUES ('tea')")
    with pytest.raises(driver.module.IntegrityError):
        connection.execute("INSERT INTO drink (name) VALUES ('tea')")
    connection.execute("INSERT INTO drink (name) VALUES ('ale')")
    connection.commit()
    assert connection.execute("SELECT count(*) FROM drink").fetchone() == (2,)


def test_or_rollback_ends_the_transaction(driver: Driver, connection: Any) -> None:
    insert_drinks(connection, "tea")
    connection.execute("INSERT INTO drink (name) VALUES ('ale')")
    with pytest.raises(driver.module.IntegrityError):
        connection.execute("INSERT OR ROLLBACK INTO drink (name) VALUES ('tea')")
    assert not connection.in_transaction
    assert connection.execute("SELECT name FROM drink").fetchall() == [("tea",)]


@pytest.mark.parametrize("parameters", [(), (1,), (1, 2, 3)])
def test_a_wrong_number_of_parameters_raises_programming_error(
    driver: Driver, connection: Any, parameters: tuple[int, ...]
) -> None:
    if driver.kind != "sqlite3" and parameters == ():
        not_applicable("SQLite itself takes what is not given for NULL")
    with pytest.raises(driver.module.ProgrammingError):
        connection.execute("SELECT ?, ?", parameters)


def test_invalid_parameters_are_refused_for_a_cached_query_too(driver: Driver, connection: Any) -> None:
    for _ in range(3):
        with pytest.raises(driver.module.ProgrammingError):
            connection.execute("SELECT 1", None)
        assert connection.execute("SELECT 1").fetchall() == [(1,)]


def test_unsupported_values_are_refused(driver: Driver, connection: Any) -> None:
    with pytest.raises(driver.module.ProgrammingError):
        connection.execute("SELECT ?", (object(),))
    with pytest.raises((OverflowError, client.DataError)):
        connection.execute("SELECT ?", (2**63,))
    with pytest.raises((UnicodeEncodeError, client.DataError)):
        connection.execute("SELECT ?", ("\ud800",))


@pytest.mark.parametrize(
    "use",
    [
        lambda connection: connection.execute("SELECT 1"),
        lambda connection: connection.commit(),
        lambda connection: connection.rollback(),
        lambda connection: connection.execute("INSERT INTO drink (name) VALUES ('tea')"),
    ],
    ids=["read", "commit", "rollback", "write"],
)
def test_a_closed_connection_raises_programming_error(
    driver: Driver, connection: Any, use: Callable[[Any], Any]
) -> None:
    connection.close()
    connection.close()
    with pytest.raises(driver.module.ProgrammingError):
        use(connection)


def test_a_closed_cursor_raises_programming_error(driver: Driver, connection: Any) -> None:
    cursor = connection.execute("SELECT 1")
    cursor.close()
    for use in (cursor.fetchone, cursor.fetchall, lambda: cursor.execute("SELECT 1")):
        with pytest.raises(driver.module.ProgrammingError):
            use()


def test_a_script_with_triggers_and_transactions_runs_completely(connection: Any) -> None:
    connection.executescript(
        """
        -- a trigger has semicolons of its own
        CREATE TRIGGER twice AFTER INSERT ON drink WHEN new.litres IS NULL BEGIN
            UPDATE drink SET litres = CASE WHEN new.id = 1 THEN 0 ELSE 2 END WHERE id = new.id;
            UPDATE drink SET litres = litres + 1 WHERE id = new.id;
        END;
        INSERT INTO drink (name) VALUES ('a;b');
        BEGIN; INSERT INTO drink (name) VALUES ('c'); COMMIT
        """
    )
    assert not connection.in_transaction
    rows = connection.execute("SELECT name, litres FROM drink ORDER BY id").fetchall()
    assert rows == [("a;b", 1.0), ("c", 3.0)]


def test_returning_gives_rows_of_what_was_written(connection: Any) -> None:
    cursor = connection.execute("INSERT INTO drink (name) VALUES ('a'), ('b') RETURNING id, name")
    assert [column[0] for column in cursor.description] == ["id", "name"]
    assert cursor.fetchall() == [(1, "a"), (2, "b")]


def test_blobs_are_read_and_written_incrementally(driver: Driver, connection: Any) -> None:
    connection.execute("CREATE TABLE picture (id INTEGER PRIMARY KEY, pixels BLOB)")
    connection.execute("INSERT INTO picture VALUES (7, zeroblob(3000000))")
    for column, rowid, text in (
        ("pixels", 8, "no such rowid: 8"),
        ("none", 7, "no such column"),
        ("id", 7, "cannot open value of type"),
    ):
        with pytest.raises(driver.module.OperationalError, match=text):
            connection.blobopen("picture", column, rowid)
    blob = connection.blobopen("picture", "pixels", 7)
    data = bytes(range(250)) * 10_000
    blob.seek(400_000)
    blob.write(data)
    assert (blob.tell(), len(blob)) == (2_900_000, 3_000_000)
    blob.seek(-100_010, 2)
    assert blob.read(20) == data[-10:] + bytes(10)
    with pytest.raises(ValueError, match="longer"):
        blob.write(bytes(100_000))
    blob.seek(0)
    assert blob.read() == bytes(400_000) + data + bytes(100_000)
    blob.close()
    connection.commit()


def test_row_factory_creates_the_rows(connection: Any) -> None:
    connection.row_factory = lambda cursor, row: {
        column[0]: value for column, value in zip(cursor.description, row, strict=True)
    }
    assert connection.execute("SELECT 1 AS one").fetchone() == {"one": 1}
    assert connection.execute("SELECT 1 AS one").fetchall() == [{"one": 1}]


def test_row_factory_may_return_none(connection: Any) -> None:
    connection.row_factory = lambda _cursor, row: row[0]
    cursor = connection.execute("SELECT 1 UNION ALL SELECT NULL UNION ALL SELECT 2")
    assert next(cursor) == 1
    assert list(cursor) == [None, 2]


def test_row_values_are_accessible_by_name(driver: Driver, connection: Any) -> None:
    connection.row_factory = driver.module.Row
    row = connection.execute("SELECT 1 AS one, 'b' AS two").fetchone()
    assert (row["one"], row["TWO"], row[1], row[-2:], len(row)) == (1, "b", "b", (1, "b"), 2)
    assert dict(row) == {"one": 1, "two": "b"}
    assert tuple(row) == (1, "b")
    with pytest.raises(IndexError):
        row["three"]

"""Behaviour that sqlite3 programs rely on, checked on sqlite3 and both interfaces of the driver."""

from __future__ import annotations

import sqlite3
import sys
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from typing import Any

import pytest

import dqlite_py
from tests.kit.clients.sql_drivers import Driver
from tests.kit.requirements import not_applicable

FAMILY = """
CREATE TABLE parent(id INTEGER PRIMARY KEY, name);
CREATE TABLE child(of REFERENCES parent ON DELETE CASCADE);
INSERT INTO parent VALUES(1, 'ann');
INSERT INTO child VALUES(1);
"""
# The output of `sqlite3 old.db .dump`, with the child table before its parent.
DUMP = """PRAGMA foreign_keys=OFF;
BEGIN TRANSACTION;
CREATE TABLE child(of REFERENCES parent);
INSERT INTO child VALUES(1);
CREATE TABLE parent(id INTEGER PRIMARY KEY);
INSERT INTO parent VALUES(1);
COMMIT;
"""


@pytest.fixture
def connection(driver: Driver) -> Any:
    opened = driver.connect()
    opened.executescript(FAMILY)
    return opened


def first_row(connection: Any, sql: str) -> Any:
    return connection.execute(sql).fetchone()


# --- foreign keys -----------------------------------------------------------------------------
def test_foreign_keys_are_off_until_a_connection_enables_them(driver: Driver, connection: Any) -> None:
    orphan = "INSERT INTO child VALUES(9)"
    assert first_row(connection, "PRAGMA foreign_keys") == (0,)
    connection.execute(orphan)
    connection.commit()
    connection.execute("PRAGMA foreign_keys = ON")
    assert first_row(connection, "PRAGMA foreign_keys") == (1,)
    for _ in range(2):  # in the next transaction too
        with pytest.raises(driver.module.IntegrityError):
            connection.execute(orphan)
        connection.rollback()
    other = driver.connect()
    assert first_row(other, "PRAGMA foreign_keys") == (0,)
    other.execute(orphan)
    other.rollback()


def test_foreign_keys_cannot_be_switched_within_a_transaction(connection: Any) -> None:
    connection.execute("INSERT INTO parent VALUES(2, 'bob')")
    connection.execute("PRAGMA foreign_keys = ON")
    assert first_row(connection, "PRAGMA foreign_keys") == (0,)
    connection.execute("INSERT INTO child VALUES(9)")
    connection.commit()
    connection.execute("PRAGMA foreign_keys(1)")
    assert first_row(connection, "PRAGMA foreign_keys") == (1,)


def test_sqlites_recommended_table_rebuild_works(connection: Any) -> None:
    connection.execute("PRAGMA foreign_keys = ON")
    connection.execute("PRAGMA foreign_keys = OFF")
    connection.executescript(
        """BEGIN;
        CREATE TABLE wider(id INTEGER PRIMARY KEY, name TEXT, age);
        INSERT INTO wider(id, name) SELECT id, name FROM parent;
        DROP TABLE parent;
        ALTER TABLE wider RENAME TO parent;
        PRAGMA foreign_key_check;
        COMMIT;"""
    )
    connection.execute("PRAGMA foreign_keys = ON")
    assert first_row(connection, "SELECT count(*) FROM child") == (1,)
    connection.execute("DELETE FROM parent")
    connection.commit()
    assert first_row(connection, "SELECT count(*) FROM child") == (0,)


def test_a_dump_is_loaded_whatever_the_order_of_its_tables(driver: Driver) -> None:
    connection = driver.connect()
    connection.executescript(DUMP)
    assert first_row(connection, "SELECT * FROM child JOIN parent ON of = id") == (1, 1)


def test_the_foreign_keys_argument_enables_foreign_keys(driver: Driver) -> None:
    if driver.kind == "sqlite3":
        not_applicable("sqlite3 has no such argument")
    connection = driver.connect(foreign_keys=True)
    connection.executescript(FAMILY)
    assert first_row(connection, "PRAGMA foreign_keys") == (1,)
    with pytest.raises(driver.module.IntegrityError):
        connection.execute("INSERT INTO child VALUES(9)")


# --- connection state -----------------------------------------------------------------------------
@pytest.mark.parametrize("query", ["SELECT last_insert_rowid(), changes()", "SELECT * FROM told"])
def test_change_counters_reflect_only_the_connections_own_statements(
    driver: Driver, connection: Any, query: str
) -> None:
    connection.execute("CREATE VIEW told AS SELECT last_insert_rowid(), changes()")
    connection.execute("INSERT INTO parent(name) VALUES('bob'), ('eve')")
    assert first_row(connection, query) == (3, 2)
    connection.commit()
    other = driver.connect()
    assert first_row(other, query) == (0, 0)
    other.execute("INSERT INTO parent VALUES(20, 'tom')")
    other.commit()
    assert first_row(connection, query) == (3, 2)
    connection.execute("INSERT INTO child VALUES(last_insert_rowid())")
    assert first_row(connection, "SELECT max(of) FROM child") == (3,)
    connection.execute("UPDATE parent SET name = 'x' WHERE id = 99")
    assert first_row(connection, "SELECT changes()") == (0,)
    connection.commit()


@pytest.mark.parametrize("isolation_level", ["DEFERRED", None])
def test_a_constraint_violation_changes_no_rows(driver: Driver, isolation_level: str | None) -> None:
    connection = driver.connect(isolation_level=isolation_level)
    connection.execute("CREATE TABLE small(n UNIQUE)")
    connection.execute("INSERT INTO small VALUES(1), (2)")
    with pytest.raises(driver.module.IntegrityError):
        connection.execute("INSERT INTO small VALUES(3), (2)")
    assert first_row(connection, "SELECT last_insert_rowid(), changes()")[1] == 0
    assert first_row(connection, "SELECT count(*) FROM small") == (2,)
    connection.commit()


def test_changes_after_executemany_counts_only_the_last_execution(driver: Driver) -> None:
    connection = driver.connect()
    connection.execute("CREATE TABLE small(n)")
    assert connection.executemany("INSERT INTO small VALUES(?)", [(1,), (2,), (2,)]).rowcount == 3
    connection.commit()
    assert first_row(connection, "SELECT changes()") == (1,)
    with pytest.raises(driver.module.OperationalError, match="no such savepoint: none"):
        connection.execute("ROLLBACK TO none")


def test_executemany_without_parameter_sets_compiles_its_statement(driver: Driver) -> None:
    connection = driver.connect()
    with pytest.raises(driver.module.OperationalError, match="no such table: small"):
        connection.executemany("INSERT INTO small VALUES(?)", [])
    connection.execute("CREATE TABLE small(n)")
    assert connection.executemany("INSERT INTO small VALUES(?)", []).rowcount == 0


def test_total_changes_includes_cascaded_deletes(connection: Any) -> None:
    before = first_row(connection, "SELECT total_changes()")[0]
    connection.execute("PRAGMA foreign_keys = ON")
    connection.execute("DELETE FROM parent")  # cascades to one child
    connection.commit()
    assert first_row(connection, "SELECT total_changes()") == (before + 2,)


@pytest.mark.parametrize("isolation_level", ["DEFERRED", None])
def test_shadow_table_rows_count_only_in_total_changes(driver: Driver, isolation_level: str | None) -> None:
    connection = driver.connect(isolation_level=isolation_level)
    connection.execute("CREATE VIRTUAL TABLE note USING fts5(text)")
    assert connection.total_changes > 0
    connection.execute("INSERT INTO note VALUES('one')")
    assert connection.execute("INSERT INTO note VALUES('two'), ('three')").rowcount == 2
    assert first_row(connection, "SELECT changes(), last_insert_rowid()") == (2, 3)
    assert first_row(connection, "SELECT total_changes()")[0] == connection.total_changes > 6
    connection.commit()


@pytest.mark.parametrize("isolation_level", ["DEFERRED", None])
def test_changes_in_a_trigger_counts_the_triggers_own_statements(driver: Driver, isolation_level: str | None) -> None:
    connection = driver.connect(isolation_level=isolation_level)
    connection.executescript(
        """CREATE TABLE stock(name, n);
        CREATE TABLE bought(name, n);
        CREATE TRIGGER one AFTER INSERT ON bought BEGIN
            UPDATE stock SET n = n + new.n WHERE name = new.name;
            INSERT INTO stock SELECT new.name, new.n WHERE changes() = 0;
        END;"""
    )
    for name, count in ("lamp", 1), ("lamp", 2), ("desk", 5), ("lamp", 3):
        connection.execute("INSERT INTO bought VALUES(?, ?)", (name, count))
        assert first_row(connection, "SELECT changes()") == (1,)
    assert connection.execute("SELECT * FROM stock").fetchall() == [("lamp", 6), ("desk", 5)]
    connection.commit()


# --- other pragmas ----------------------------------------------------------------------------
@pytest.mark.parametrize(
    "pragma",
    [
        *("journal_mode=WAL", "synchronous=NORMAL", "busy_timeout=5000", "cache_size=-64000"),
        *("temp_store=MEMORY", "mmap_size=0", "recursive_triggers=ON", "legacy_alter_table=OFF"),
    ],
)
def test_common_setup_pragmas_are_accepted(connection: Any, pragma: str) -> None:
    connection.execute(f"PRAGMA {pragma}").fetchall()
    connection.execute("INSERT INTO parent(name) VALUES('bob')")
    connection.commit()


def test_a_query_only_connection_refuses_writes(driver: Driver, connection: Any) -> None:
    connection.execute("PRAGMA query_only = ON")
    with pytest.raises(driver.module.OperationalError, match="readonly"):
        connection.execute("INSERT INTO parent(name) VALUES('bob')")
    connection.rollback()
    assert first_row(connection, "SELECT count(*) FROM parent") == (1,)
    connection.execute("PRAGMA query_only = OFF")
    connection.execute("INSERT INTO parent(name) VALUES('bob')")
    connection.commit()


def test_a_write_that_query_only_refuses_resets_changes_in_a_transaction(driver: Driver, connection: Any) -> None:
    connection.execute("INSERT INTO parent(name) VALUES('bob')")
    connection.execute("PRAGMA query_only = ON")
    assert first_row(connection, "SELECT changes()") == (1,)
    with pytest.raises(driver.module.OperationalError, match="readonly"):
        connection.execute("INSERT INTO parent(name) VALUES('cy')")
    assert first_row(connection, "SELECT changes()") == (0,)


def test_recursive_triggers_is_a_per_connection_setting(connection: Any) -> None:
    connection.executescript(
        """CREATE TABLE n(i);
        CREATE TRIGGER more AFTER INSERT ON n WHEN new.i < 5 BEGIN
            INSERT INTO n VALUES(new.i + 1);
        END;"""
    )
    connection.execute("INSERT INTO n VALUES(1)")
    connection.commit()
    assert first_row(connection, "SELECT count(*) FROM n") == (2,)
    connection.execute("PRAGMA recursive_triggers = ON")
    connection.execute("INSERT INTO n VALUES(1)")
    connection.commit()
    assert first_row(connection, "SELECT count(*) FROM n") == (7,)
    connection.execute("INSERT INTO n VALUES(5)")
    connection.execute("PRAGMA recursive_triggers = OFF")  # takes effect immediately
    connection.execute("INSERT INTO n VALUES(1)")
    assert first_row(connection, "SELECT count(*) FROM n") == (10,)
    connection.execute("PRAGMA recursive_triggers = ON")
    connection.execute("INSERT INTO n VALUES(1)")
    assert first_row(connection, "SELECT count(*) FROM n") == (15,)
    connection.commit()


def test_a_table_is_rebuilt_within_a_transaction(connection: Any) -> None:
    connection.executescript("CREATE TABLE t(a, b); CREATE VIEW v AS SELECT a FROM t;")
    connection.execute("INSERT INTO t VALUES(1, 2)")
    connection.execute("PRAGMA legacy_alter_table = ON")  # otherwise the view blocks the rename
    connection.execute("CREATE TABLE other AS SELECT a FROM t")
    connection.execute("DROP TABLE t")
    connection.execute("ALTER TABLE other RENAME TO t")
    connection.execute("PRAGMA legacy_alter_table = OFF")
    connection.commit()
    assert first_row(connection, "SELECT * FROM v") == (1,)


# --- transactions -----------------------------------------------------------------------------
def test_ddl_persists_without_a_commit(driver: Driver, connection: Any) -> None:
    connection.execute("CREATE TABLE more(a)")
    assert not connection.in_transaction
    connection.execute("INSERT INTO more VALUES(1)")
    assert connection.in_transaction
    connection.rollback()
    assert first_row(driver.connect(), "SELECT count(*) FROM more") == (0,)


def test_a_savepoint_outside_a_transaction_begins_one(driver: Driver, connection: Any) -> None:
    connection.execute("SAVEPOINT outer")
    connection.execute("INSERT INTO parent(name) VALUES('bob')")
    connection.execute("SAVEPOINT inner")
    connection.execute("INSERT INTO parent(name) VALUES('eve')")
    connection.execute("ROLLBACK TO inner")
    connection.execute("RELEASE inner")
    assert connection.in_transaction
    connection.execute('RELEASE SAVEPOINT "Outer"')
    assert not connection.in_transaction
    assert first_row(driver.connect(), "SELECT count(*) FROM parent") == (2,)


def test_isolation_level_none_commits_each_statement(driver: Driver) -> None:
    connection = driver.connect(isolation_level=None)
    connection.executescript(FAMILY)
    connection.execute("INSERT INTO parent(name) VALUES('bob')")
    assert not connection.in_transaction
    connection.execute("BEGIN IMMEDIATE")
    connection.execute("INSERT INTO parent(name) VALUES('eve')")
    assert connection.in_transaction
    connection.execute("ROLLBACK")
    assert first_row(driver.connect(), "SELECT count(*) FROM parent") == (2,)


def test_the_isolation_level_can_be_changed(driver: Driver, connection: Any) -> None:
    if driver.kind == "asyncio":
        not_applicable("a property that may need a request to the server cannot be set")
    for level in ("DEFERRED", "IMMEDIATE", None, "EXCLUSIVE", ""):
        connection.isolation_level = level
        connection.execute("INSERT INTO parent(name) VALUES('bob')")
        assert connection.in_transaction is (level is not None)
        connection.commit()
    connection.execute("INSERT INTO parent(name) VALUES('eve')")
    connection.isolation_level = None  # this commits
    assert first_row(driver.connect(), "SELECT count(*) FROM parent") == (7,)


def test_autocommit_reports_legacy_transaction_control(driver: Driver) -> None:
    if driver.kind == "sqlite3" and sys.version_info < (3, 12):
        not_applicable("sqlite3 has no autocommit before Python 3.12")
    usual = getattr(sqlite3, "LEGACY_TRANSACTION_CONTROL", -1)
    assert driver.connect().autocommit == usual
    assert driver.connect(isolation_level=None).autocommit == usual
    assert driver.connect(autocommit=True).autocommit is True
    if driver.kind != "sqlite3":  # sqlite3's -1 is truthy
        connection = driver.connect()
        assert not connection.autocommit
        assert connection.autocommit not in (True, False)


# --- values -----------------------------------------------------------------------------------
class Point:
    """A value that adapts itself with ``__conform__``."""

    def __init__(self, x: int, y: int) -> None:
        self.x, self.y = x, y

    def __conform__(self, protocol: object) -> str | None:
        return f"{self.x};{self.y}" if protocol is sqlite3.PrepareProtocol else None


class Colour:
    """A value that needs a registered adapter."""

    def __init__(self, name: str) -> None:
        self.name = name


def test_values_are_adapted_and_converted(driver: Driver) -> None:
    sqlite3.register_adapter(Colour, lambda colour: colour.name)
    sqlite3.register_converter("point", lambda data: tuple(map(int, data.split(b";"))))
    sqlite3.register_converter("doubled", lambda data: 2 * int(data))
    types = sqlite3.PARSE_DECLTYPES | sqlite3.PARSE_COLNAMES
    connection = driver.connect(detect_types=types)
    connection.execute("CREATE TABLE t(p point(9), c, n INTEGER)")
    values = (Point(3, 4), Colour("red"), 7)
    connection.execute("INSERT INTO t VALUES(?, ?, ?)", values)
    connection.execute("INSERT INTO t(c) VALUES(:c)", {"c": Colour("blue")})
    cursor = connection.execute('SELECT p, c, n AS "n [doubled]" FROM t')
    assert [column[0] for column in cursor.description] == ["p", "c", "n"]
    assert cursor.fetchall() == [((3, 4), "red", 14), (None, "blue", None)]
    assert connection.execute("SELECT p FROM t").fetchone() == ((3, 4),)


@pytest.mark.parametrize("factory", [bytes, bytearray, lambda data: data.decode()[::-1]])
def test_text_factory_converts_text_values(connection: Any, factory: Any) -> None:
    connection.text_factory = factory
    rows = connection.execute("SELECT name, id, x'00' FROM parent").fetchall()
    assert rows == [(factory(b"ann"), 1, b"\0")]
    connection.text_factory = str
    assert first_row(connection, "SELECT name FROM parent") == ("ann",)


def test_a_closed_cursor_keeps_its_rowcount(connection: Any) -> None:
    cursor = connection.execute("INSERT INTO parent(name) VALUES('bob'), ('eve')")
    cursor.close()
    assert cursor.rowcount == 2
    connection.commit()


# --- other features of a connection ---------------------------------------------------------------
ARGUMENTS = (
    *({"timeout": 5}, {"check_same_thread": False}, {"isolation_level": "EXCLUSIVE"}),
    *({"detect_types": 1}, {"cached_statements": 9}, {"uri": False}),
)


@pytest.mark.parametrize("arguments", ARGUMENTS, ids=str)
def test_keyword_arguments_of_sqlite3_are_accepted(driver: Driver, arguments: dict[str, Any]) -> None:
    assert first_row(driver.connect(**arguments), "SELECT 1") == (1,)


def test_errors_are_those_of_sqlite3(connection: Any) -> None:
    with pytest.raises(sqlite3.IntegrityError, match="UNIQUE") as caught:
        connection.execute("INSERT INTO parent VALUES(1, 'ann')")
    assert caught.value.sqlite_errorname == "SQLITE_CONSTRAINT_PRIMARYKEY"
    with pytest.raises(sqlite3.OperationalError, match="no such table"):
        connection.execute("SELECT * FROM missing")


def test_a_database_is_dumped_and_copied(driver: Driver, connection: Any) -> None:
    if driver.kind == "asyncio":
        not_applicable("the twin has neither")
    again = sqlite3.connect(":memory:")
    again.executescript("\n".join(connection.iterdump()))
    copy = sqlite3.connect(":memory:")
    connection.backup(copy)
    for other in (again, copy):
        assert first_row(other, "SELECT * FROM parent JOIN child ON of = id") == (1, "ann", 1)
        other.close()


def test_unsupported_local_features_suggest_an_alternative(driver: Driver, connection: Any) -> None:
    if driver.kind != "sync":
        not_applicable("sqlite3 has it, the twin has no such method")
    with pytest.raises(sqlite3.NotSupportedError, match="--sql-extension"):
        connection.load_extension("spellfix")
    assert connection.getlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER) == 32_766
    assert connection.total_changes == 2


def test_foreign_keys_can_be_set_although_a_transaction_is_always_open(driver: Driver) -> None:
    if driver.kind == "sqlite3":
        not_applicable("sqlite3 ignores the pragma")
    connection = driver.connect(autocommit=False)
    connection.execute("PRAGMA foreign_keys = ON")
    connection.execute("CREATE TABLE parent (id INTEGER PRIMARY KEY)")
    connection.execute("CREATE TABLE child (id REFERENCES parent ON DELETE CASCADE)")
    with pytest.raises(driver.module.IntegrityError):
        connection.execute("INSERT INTO child VALUES (1)")
    connection.executescript("INSERT INTO parent VALUES (1); INSERT INTO child VALUES (1)")
    connection.commit()
    connection.execute("PRAGMA foreign_keys = OFF")
    connection.execute("DROP TABLE parent")
    connection.commit()
    assert first_row(connection, "SELECT count(*) FROM child") == (1,)


@pytest.mark.parametrize("ending", ["COMMIT", "ROLLBACK", "INSERT OR ROLLBACK INTO kept VALUES (1)"])
@pytest.mark.parametrize("method", ["execute", "executemany", "executescript"])
def test_a_rollback_undoes_the_writes_after_a_statement_that_ended_the_transaction(
    driver: Driver, ending: str, method: str
) -> None:
    if driver.kind == "sqlite3":
        not_applicable("sqlite3 commits them, and fails the rollback")
    connection = driver.connect(autocommit=False)
    connection.executescript("CREATE TABLE kept (id PRIMARY KEY); INSERT INTO kept VALUES (1)")
    connection.commit()
    with suppress(driver.module.IntegrityError):
        connection.execute(ending)
    getattr(connection, method)("DELETE FROM kept", *[[()]] * (method == "executemany"))
    connection.rollback()
    assert first_row(connection, "SELECT count(*) FROM kept") == (1,)


@pytest.mark.parametrize("ending", ["COMMIT", "ROLLBACK"])
def test_a_rollback_undoes_the_sets_after_an_iterator_ended_the_transaction(driver: Driver, ending: str) -> None:
    if driver.kind != "sync":
        not_applicable("sqlite3 commits them, and a plain iterator cannot use an asyncio connection")
    connection = driver.connect(autocommit=False)
    connection.execute("CREATE TABLE kept (id)")
    connection.commit()

    def sets():
        connection.execute(ending)
        yield from [(1,), (2,)]

    connection.executemany("INSERT INTO kept VALUES (?)", sets())
    connection.rollback()
    assert first_row(connection, "SELECT count(*) FROM kept") == (0,)


@pytest.mark.parametrize(
    "texts",
    [
        ["COMMIT; BEGIN IMMEDIATE;"],
        ["COMMIT;", "BEGIN"],
        ["COMMIT", "BEGIN; COMMIT; BEGIN;"],
        ["COMMIT", "VACUUM", "BEGIN"],
        ["COMMIT", "PRAGMA foreign_keys = ON", "BEGIN"],
    ],
    ids=" ".join,
)
def test_a_program_may_end_the_transaction_and_begin_the_next_itself(driver: Driver, texts: list[str]) -> None:
    if driver.kind == "sqlite3" and sys.version_info < (3, 12):
        not_applicable("sqlite3 has no autocommit before Python 3.12")
    connection = driver.connect(autocommit=False)
    connection.execute("CREATE TABLE kept (id)")
    for text in texts:
        (connection.executescript if ";" in text else connection.execute)(text)
    connection.execute("INSERT INTO kept VALUES (1)")
    connection.rollback()
    assert first_row(connection, "SELECT count(*) FROM kept") == (0,)


@pytest.mark.parametrize("inserts", [1, 100])
def test_a_rollback_undoes_the_rest_of_a_script_that_commits(driver: Driver, inserts: int) -> None:
    if driver.kind == "sqlite3":
        not_applicable("sqlite3 commits it, and fails the rollback")
    connection = driver.connect(autocommit=False)
    connection.executescript("CREATE TABLE kept (id); COMMIT;" + "INSERT INTO kept VALUES (1);" * inserts)
    connection.rollback()
    assert first_row(connection, "SELECT count(*) FROM kept") == (0,)


@pytest.mark.parametrize("sql", ["BEGIN IMMEDIATE", "PRAGMA change_log = OFF"])
def test_an_error_names_the_setting_that_keeps_a_transaction_open(driver: Driver, sql: str) -> None:
    if driver.kind == "sqlite3":
        not_applicable("sqlite3 adds no note")
    with pytest.raises(driver.module.Error, match="Omit autocommit"):
        driver.connect(autocommit=False).execute(sql)


def test_factory_creates_a_connection_subclass(driver: Driver) -> None:
    if driver.kind == "asyncio":
        not_applicable("aconnect() makes its own")
    connection = driver.connect(factory=type("Mine", (driver.module.Connection,), {"mine": True}))
    assert connection.mine
    assert first_row(connection, "SELECT 1") == (1,)


def test_an_oversized_value_raises_data_error_and_not_a_retryable_error(driver: Driver) -> None:
    if driver.kind == "sqlite3":
        not_applicable("it takes a gigabyte")
    for autocommit in (True, False):
        connection = driver.connect(autocommit=autocommit)
        connection.execute("CREATE TABLE IF NOT EXISTS file(content)")
        with pytest.raises(driver.module.DataError, match="--max-request-bytes"):
            connection.execute("INSERT INTO file VALUES(?)", (bytes(18_000_000),))
        connection.rollback()
        connection.execute("INSERT INTO file VALUES(zeroblob(6000000))")
        connection.commit()


def test_sqlite3_row_works_as_row_factory(connection: Any) -> None:
    connection.row_factory = sqlite3.Row
    query = "SELECT * FROM parent"
    for row in (first_row(connection, query), *connection.execute(query).fetchall()):
        assert (row["ID"], row["name"], row[1], row.keys()) == (1, "ann", "ann", ["id", "name"])
        assert dict(row) == {"id": 1, "name": "ann"}


def test_the_schema_shows_only_the_users_tables(driver: Driver, connection: Any) -> None:
    connection.commit()
    made = ["child", "parent"]
    for place in ("sqlite_master", "main.sqlite_schema", '"main"."sqlite_master" AS m'):
        query = f"SELECT name FROM {place} WHERE type = 'table' AND name NOT GLOB 'sqlite*'"
        assert sorted(name for (name,) in connection.execute(query)) == made
    listed = {row[1] for row in connection.execute("PRAGMA table_list")}
    assert {name for name in listed if not name.startswith("sqlite_")} == set(made)
    if driver.kind == "asyncio":
        return
    copy = sqlite3.connect(":memory:")
    connection.backup(copy)
    found = copy.execute("SELECT DISTINCT tbl_name FROM sqlite_master WHERE sql NOT NULL")
    assert sorted(name for (name,) in found) == made
    copy.close()


def test_savepoints_may_share_a_name(driver: Driver, connection: Any) -> None:
    for text in ("SAVEPOINT a", "INSERT INTO parent VALUES(5, 'eve')", "SAVEPOINT A"):
        connection.execute(text)
    connection.execute("INSERT INTO parent VALUES(6, 'tom')")
    connection.execute("RELEASE a")
    assert connection.in_transaction
    connection.execute("ROLLBACK TO a")
    connection.execute("RELEASE a")
    assert not connection.in_transaction
    assert first_row(driver.connect(), "SELECT count(*) FROM parent") == (1,)


def test_a_commit_that_violates_a_foreign_key_can_be_repaired_and_retried(connection: Any) -> None:
    connection.execute("PRAGMA foreign_keys = ON")
    connection.execute("CREATE TABLE late(of REFERENCES parent DEFERRABLE INITIALLY DEFERRED)")
    connection.execute("INSERT INTO late VALUES(5)")
    with pytest.raises(sqlite3.IntegrityError, match="FOREIGN KEY"):
        connection.commit()
    assert connection.in_transaction
    connection.execute("INSERT INTO parent VALUES(5, 'eve')")
    connection.commit()
    with pytest.raises(sqlite3.IntegrityError), connection:
        connection.execute("INSERT INTO late VALUES(6)")
    assert not connection.in_transaction
    assert connection.execute("SELECT * FROM late").fetchall() == [(5,)]


def test_a_script_may_have_savepoints(connection: Any) -> None:
    connection.executescript(
        """SAVEPOINT a; INSERT INTO parent VALUES(5, 'eve'); SAVEPOINT b; DELETE FROM parent;
        ROLLBACK TO b; RELEASE a"""
    )
    assert not connection.in_transaction
    assert first_row(connection, "SELECT name FROM parent WHERE id = 5") == ("eve",)


def test_a_release_that_violates_a_foreign_key_can_be_repaired_and_retried(driver: Driver, connection: Any) -> None:
    connection.execute("PRAGMA foreign_keys = ON")
    connection.execute("CREATE TABLE late(of REFERENCES parent DEFERRABLE INITIALLY DEFERRED)")
    connection.execute("SAVEPOINT a")
    connection.execute("INSERT INTO late VALUES(5)")
    with pytest.raises(sqlite3.IntegrityError, match="FOREIGN KEY"):
        connection.execute("RELEASE a")
    assert connection.in_transaction
    connection.execute("INSERT INTO parent VALUES(5, 'eve')")
    connection.execute("RELEASE a")
    assert not connection.in_transaction
    assert first_row(driver.connect(), "SELECT count(*) FROM late") == (1,)
    with pytest.raises(sqlite3.OperationalError):
        connection.execute("RELEASE a")


# --- threads, cursors and blobs -------------------------------------------------------------------
def test_threads_can_share_a_connection(driver: Driver) -> None:
    if driver.kind == "asyncio":
        not_applicable("an event loop has one thread")
    # In Python 3.13, sqlite3 can give one cached statement to two threads.
    settings = {"cached_statements": 0} if driver.kind == "sqlite3" else {}
    connection = driver.connect(check_same_thread=False, isolation_level=None, **settings)
    connection.execute("CREATE TABLE t(a INTEGER PRIMARY KEY, b)")

    def work(number: int) -> int:
        for turn in range(10):
            connection.execute("INSERT INTO t(b) VALUES(?)", (number,))
            rows = connection.execute("SELECT ?, ?", (number, turn))
            assert rows.fetchall() == [(number, turn)]
        return number

    with ThreadPoolExecutor(8) as threads:
        assert list(threads.map(work, range(8))) == list(range(8))
    assert first_row(connection, "SELECT count(*) FROM t") == (80,)


def test_factory_creates_a_cursor_subclass(driver: Driver, connection: Any) -> None:
    if driver.kind == "asyncio":
        not_applicable("its cursors are its own")
    mine = type("Mine", (driver.module.Cursor,), {"mine": True})
    cursor = connection.cursor(mine)
    assert cursor.mine
    assert cursor.execute("SELECT 1").fetchone() == (1,)


def test_named_parameters_are_taken_out_of_a_larger_mapping(connection: Any) -> None:
    everything = {"id": 7, "name": "eve", "connection": connection, "of": object()}
    connection.execute("INSERT INTO parent VALUES(:id, @name || ':of')", everything)
    connection.executemany("INSERT INTO parent VALUES($id, ':of')", [{**everything, "id": 8}])
    found = connection.execute("SELECT * FROM parent WHERE id > 1 -- :of").fetchall()
    assert found == [(7, "eve:of"), (8, ":of")]
    defaults = defaultdict(int)
    assert connection.execute("SELECT :missing", defaults).fetchone() == (0,)
    with pytest.raises(sqlite3.ProgrammingError):
        connection.execute("SELECT :missing", {"other": 1})


def test_an_integer_that_does_not_fit_overflows(connection: Any) -> None:
    with pytest.raises(OverflowError):
        connection.execute("SELECT ?", (2**63,))


def test_every_use_of_a_closed_connection_raises(driver: Driver) -> None:
    connection = driver.connect()
    cursor = connection.execute("SELECT 1")
    connection.close()
    uses = (connection.commit, connection.rollback, connection.cursor, cursor.fetchone)
    for use in (*uses, lambda: connection.execute("SELECT 1"), lambda: cursor.execute("SELECT 1")):
        if driver.kind == "asyncio" and use in uses[2:3]:
            continue  # creating an asyncio cursor does not check the connection
        with pytest.raises(sqlite3.ProgrammingError, match="Cannot operate on a closed database"):
            use()


def test_statements_are_traced(driver: Driver, connection: Any) -> None:
    if driver.kind == "asyncio":
        not_applicable("the twin has no such method")
    traced: list[str] = []
    connection.set_trace_callback(traced.append)
    connection.execute("INSERT INTO parent VALUES(7, 'eve')")
    connection.execute("SELECT 1")
    connection.commit()
    connection.execute("CREATE TABLE more(a)")
    connection.set_trace_callback(None)
    connection.execute("SELECT 2")
    wanted = ["BEGIN", "INSERT INTO parent VALUES(7, 'eve')", "SELECT 1", "COMMIT"]
    assert [text.strip() for text in traced] == [*wanted, "CREATE TABLE more(a)"]


@pytest.mark.parametrize("level", ["IMMEDIATE", "EXCLUSIVE"])
def test_ddl_persists_without_a_commit_at_every_isolation_level(driver: Driver, level: str) -> None:
    connection = driver.connect(isolation_level=level)
    connection.execute("CREATE TABLE t(a)")
    assert not connection.in_transaction
    connection.execute("INSERT INTO t VALUES(1)")
    assert connection.in_transaction


def test_a_blob_is_read_and_written_like_a_sequence(driver: Driver, connection: Any) -> None:
    if driver.kind == "asyncio":
        not_applicable("its blobs are awaited")
    connection.execute("INSERT INTO parent VALUES(5, CAST('0123456789' AS BLOB))")
    with connection.blobopen("parent", "name", 5) as blob:
        blob.seek(3)
        assert (blob[0], blob[-1], blob[2:4], blob[2:9:3]) == (48, 57, b"23", b"258")
        assert (blob[4:4], blob[:], blob.tell()) == (b"", b"0123456789", 3)
        blob[0] = 97
        blob[1:3] = b"bc"
        blob[5::2] = bytearray(b"xyz")
        assert blob[:] == b"abc34x6y8z"
        for wrong in (lambda: blob[10], lambda: blob.__setitem__(slice(0, 2), b"abc")):
            with pytest.raises(IndexError):
                wrong()
        with pytest.raises(ValueError, match="origin"):
            blob.seek(0, 9)
    with pytest.raises(sqlite3.ProgrammingError, match="closed blob"):
        blob.read()
    with connection.blobopen("parent", "name", 5, readonly=True) as blob:
        with pytest.raises(sqlite3.OperationalError, match="readonly"):
            blob.write(b"a")
        assert blob.read() == b"abc34x6y8z"


def test_iterdump_filters_by_name(driver: Driver, connection: Any) -> None:
    if driver.kind == "asyncio" or (driver.kind == "sqlite3" and sys.version_info < (3, 13)):
        not_applicable("iterdump() has no filter there")
    dumped = "\n".join(connection.iterdump(filter="par%"))
    assert "parent" in dumped
    assert "child" not in dumped


def test_unsupported_callbacks_can_be_cleared_but_not_set(driver: Driver, connection: Any) -> None:
    if driver.kind == "asyncio":
        not_applicable("the twin has no such methods")
    connection.set_authorizer(None)
    connection.set_progress_handler(None, 100)
    if driver.kind == "sync":
        for refused, instead in (
            (lambda: connection.create_collation("Binary", print), "another name"),
            (lambda: connection.setlimit(sqlite3.SQLITE_LIMIT_VDBE_OP, 2), "servers"),
        ):
            with pytest.raises(sqlite3.NotSupportedError, match=instead):
                refused()


def test_positional_arguments_of_sqlite3_are_accepted(driver: Driver) -> None:
    if driver.kind != "sync":
        not_applicable("newer Pythons warn of it")
    connection = driver.module.connect(driver.place, 5, sqlite3.PARSE_COLNAMES, None)
    assert connection.isolation_level is None
    connection.close()


@pytest.mark.process
def test_the_change_log_can_be_enabled_between_two_transactions_of_autocommit_false(url: str) -> None:
    with closing(dqlite_py.connect(url, autocommit=False)) as connection:
        connection.execute("COMMIT")
        connection.execute("PRAGMA change_log = ON")
        assert connection.execute("PRAGMA change_log").fetchone()[0] > 0

"""Each client sees its own pragmas and counters, although all share one writer connection."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from dqlite_py.lib import sqltext
from dqlite_py.replica.sqlite.database import Database
from dqlite_py.replica.sqlite.statement_errors import StatementError
from dqlite_py.sql.engine.connection_state import ConnectionState
from tests.kit.collecting_runner import CollectedResult, CollectingRunner
from tests.kit.simulation.replicated import create, execute
from tests.sql.engine.attempts import attempt

FAMILY = (
    "CREATE TABLE parent(id INTEGER PRIMARY KEY)",
    "CREATE TABLE child(of REFERENCES parent ON DELETE CASCADE)",
    "INSERT INTO parent VALUES(1)",
    "INSERT INTO child VALUES(1)",
)
PLAIN = ConnectionState()
ON, OFF = ConnectionState(foreign_keys=True), ConnectionState(foreign_keys=False)
STATELESS = ConnectionState(is_stateless_client=True)


@pytest.fixture(params=[False, True], ids=["new", "older"])
def database(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Database]:
    """A database of this version, and one of the version that always enforced foreign keys."""
    database = create(tmp_path, "one", keys_hold=request.param)
    attempt(database, *FAMILY)
    yield database
    database.close()


def children(database: Database) -> int:
    (found,) = attempt(database, "SELECT count(*) FROM child")[0].rows
    return int(str(found[0]))


def test_foreign_keys_are_enforced_for_clients_that_enable_them(database: Database) -> None:
    orphan = "INSERT INTO child VALUES(9)"
    attempt(database, orphan, state=OFF)
    for state in (ON, STATELESS):
        with pytest.raises(StatementError, match="FOREIGN KEY"):
            attempt(database, orphan, state=state)
    attempt(database, orphan, state=OFF)
    assert children(database) == 3


def test_an_older_database_enforces_foreign_keys_by_default(tmp_path: Path) -> None:
    for keys_hold in (False, True):
        database = create(tmp_path, f"hold-{keys_hold}", keys_hold=keys_hold)
        attempt(database, *FAMILY)
        if keys_hold:
            with pytest.raises(StatementError, match="FOREIGN KEY"):
                attempt(database, "INSERT INTO child VALUES(9)", state=PLAIN)
        else:
            attempt(database, "INSERT INTO child VALUES(9)", state=PLAIN)
        assert attempt(database, "PRAGMA foreign_keys", state=PLAIN)[0].rows == [(keys_hold,)]
        database.close()


@pytest.mark.parametrize("state", [PLAIN, STATELESS, OFF])
def test_drop_table_does_not_cascade_by_default(database: Database, state: ConnectionState) -> None:
    attempt(
        database,
        "CREATE TABLE wider(id INTEGER PRIMARY KEY, name TEXT)",
        "INSERT INTO wider(id) SELECT id FROM parent",
        " /* as SQLite advises */ drop TABLE parent",
        "ALTER TABLE wider RENAME TO parent",
        state=state,
    )
    assert children(database) == 1
    attempt(database, "DELETE FROM parent", state=ON)
    assert children(database) == 0


def test_drop_table_cascades_if_the_client_enabled_foreign_keys(database: Database) -> None:
    attempt(database, "DROP TABLE parent", state=ON)
    attempt(database, "CREATE TABLE parent(id INTEGER PRIMARY KEY)")
    assert children(database) == 0


def test_counter_functions_return_the_clients_own_values(database: Database) -> None:
    query = "SELECT last_insert_rowid(), changes(), total_changes()"
    mine = ConnectionState(last_insert_rowid=7, changes=3, total_changes=40)
    assert attempt(database, query, state=mine)[0].rows == [(7, 3, 40)]
    assert attempt(database, query, state=PLAIN)[0].rows == [(0, 0, 0)]
    inserted = "INSERT INTO parent VALUES(10), (11)"
    assert attempt(database, inserted, query, state=mine)[1].rows == [(11, 2, 42)]
    nothing = "DELETE FROM parent WHERE id = 99"
    assert attempt(database, nothing, query, state=mine)[1].rows == [(7, 0, 40)]


def test_a_trigger_sees_its_own_changes_from_its_first_run(database: Database) -> None:
    insert = "INSERT INTO parent SELECT max(id) + 1 FROM parent"
    trigger_body = "UPDATE observed SET n = 0; INSERT INTO observed SELECT changes()"
    attempt(database, insert, "CREATE TABLE observed(n)", "INSERT INTO observed VALUES(1), (2)")
    attempt(database, f"CREATE TRIGGER observes AFTER INSERT ON parent BEGIN {trigger_body}; END")
    attempt(database, insert, state=ConnectionState(changes=9))
    assert attempt(database, "SELECT n FROM observed")[0].rows == [(0,), (0,), (2,)]


CHANGES_SCHEMA = """
    CREATE TABLE few(n); CREATE TABLE observed(who, n); CREATE TABLE outer(n); CREATE TABLE inner(n);
    INSERT INTO few VALUES(1), (2), (3);
    CREATE VIEW change_count AS SELECT changes() AS n;
    CREATE TRIGGER observes AFTER INSERT ON outer BEGIN
        INSERT INTO observed VALUES('first', changes());
        UPDATE few SET n = n WHERE n < 3; INSERT INTO observed VALUES('then', changes());
        UPDATE few SET n = n; INSERT INTO inner VALUES(changes());
        INSERT INTO observed VALUES('after the inner one', changes()); END;
    CREATE TRIGGER observes_inner AFTER INSERT ON inner BEGIN
        INSERT INTO observed VALUES('inner', changes());
        DELETE FROM few WHERE n = 9; INSERT INTO observed SELECT 'by a view', n FROM change_count; END"""


@pytest.mark.parametrize("mine", [0, 3, 7, 5000])
def test_a_statement_and_its_triggers_each_see_their_own_changes(database: Database, mine: int) -> None:
    many = (
        "WITH RECURSIVE r(n) AS (VALUES(0) UNION ALL SELECT n + 1 FROM r)"
        f" INSERT INTO few SELECT 10 FROM r LIMIT {mine}"
    )
    insert_changes = "INSERT INTO outer SELECT changes() FROM few WHERE n < 3"
    queries = "SELECT * FROM observed", "SELECT n FROM outer", "SELECT changes(), total_changes()"
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as file:
        file.executescript(CHANGES_SCHEMA)
        before = file.total_changes
        for one in (many, insert_changes, insert_changes):
            file.execute(one)
        expected = [file.execute(one).fetchall() for one in queries]
    attempt(database, *sqltext.split_statements(CHANGES_SCHEMA))
    first = attempt(database, many, state=ConnectionState(total_changes=before))[0]
    attempt(database, "INSERT INTO parent VALUES(20), (21), (22), (23)")  # another client
    state = ConnectionState(changes=first.changes, total_changes=before + first.total_changes)
    found = attempt(database, insert_changes, insert_changes, *queries, state=state)
    assert [one.rows for one in found[2:]] == expected


def test_a_statement_that_never_ran_does_not_affect_changes(database: Database) -> None:
    gone = "INSERT INTO gone VALUES(1)"
    attempt(database, "CREATE TABLE gone(n)", gone)
    attempt(database, "DROP TABLE gone", "INSERT INTO parent VALUES(20), (21), (22), (23)")

    def job(session: Any) -> CollectedResult:
        state = ConnectionState(changes=2)
        running = CollectingRunner(session, is_late=bool, state=state, continue_on_error=True)
        with pytest.raises(StatementError, match="no such table"):
            running.run(gone)
        return running.run("SELECT changes()")

    assert execute(database, job).results[0].rows == [(2,)]


def test_like_is_allowed_in_a_schema_regardless_of_other_clients_pragmas(database: Database) -> None:
    for number, state in enumerate((ON, OFF, PLAIN)):
        made = f"CREATE TABLE made{number}(a, b AS (a LIKE 'x%') STORED)"
        attempt(database, made, f"INSERT INTO made{number} VALUES('xy')", state=state)
        assert attempt(database, f"SELECT b FROM made{number}", state=state)[0].rows == [(1,)]


def test_other_pragmas_apply_only_to_the_client_that_set_them(database: Database) -> None:
    attempt(database, "CREATE TABLE small(a CHECK(a < 9))")
    lax = ConnectionState(ignore_check_constraints=True)
    attempt(database, "INSERT INTO small VALUES(10)", state=lax)
    with pytest.raises(StatementError, match="CHECK"):
        attempt(database, "INSERT INTO small VALUES(10)", state=PLAIN)


@pytest.mark.parametrize(
    ("sql", "rows"),
    [
        ("PRAGMA journal_mode = DELETE", [("wal",)]),
        ("PRAGMA main.journal_mode = MEMORY", [("wal",)]),
        ("pragma synchronous=OFF;", []),
        ("-- as every guide says\nPRAGMA cache_size = -64000", []),
        ("PRAGMA mmap_size(268435456)", [(0,)]),
        ("PRAGMA wal_autocheckpoint = 1", [(0,)]),
        ("PRAGMA temp_store = MEMORY", []),
        ("PRAGMA busy_timeout = 5000", [(0,)]),
        ("PRAGMA wal_checkpoint(TRUNCATE)", [(0, -1, -1)]),
        ("PRAGMA shrink_memory", []),
    ],
)
def test_pragmas_that_only_tune_are_accepted_without_effect(database: Database, sql: str, rows: list[object]) -> None:
    names = ("synchronous", "cache_size", "temp_store", "wal_autocheckpoint", "busy_timeout")
    pragmas = [f"PRAGMA {name}" for name in names]
    before = [one.rows for one in attempt(database, *pragmas)]
    assert attempt(database, sql)[0].rows == rows
    assert [one.rows for one in attempt(database, *pragmas)] == before

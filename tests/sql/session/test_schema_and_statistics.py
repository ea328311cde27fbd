"""Shared connections follow the schema and its statistics, and let a schema use SQLite's built-ins."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import apsw
import pytest

from dqlite_py.replica.sqlite.integrity import database_problems

FILL = """WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {})
    INSERT INTO task SELECT i, i / 3, 0, '' FROM n;"""
TASKS = f"""CREATE TABLE task (id, owner, state, note);
    CREATE INDEX by_owner ON task (owner, id); CREATE INDEX by_state ON task (state, id DESC); {FILL.format(150)}"""
SEARCH = """CREATE VIRTUAL TABLE note USING fts5(text); INSERT INTO note VALUES ('urgent call'), ('call');
    CREATE VIRTUAL TABLE word USING fts5vocab(note, row); CREATE TABLE log (text);"""


@pytest.fixture(params=["network", "embedded"])
def connection(request, member, connect):
    remote = connect(autocommit=True)
    with closing(member.node.connect(remote.session.settings.database, autocommit=True)) as embedded:
        yield remote if request.param == "network" else embedded


def first_rows(connection, sql):
    """Return the first row of a query from each of the server's connections."""
    rows = {connection.execute(sql).fetchone() for _ in range(8)}
    for begin in ("BEGIN", "BEGIN IMMEDIATE"):
        connection.execute(begin)
        rows.add(connection.execute(sql).fetchone())
        connection.rollback()
    return rows


def test_a_query_plan_shows_a_new_index(connection):
    connection.execute("CREATE TABLE item (name, stock)")
    explain = "EXPLAIN QUERY PLAN SELECT * FROM item WHERE name = 'a'"
    assert {row[3] for row in first_rows(connection, explain)} == {"SCAN item"}
    connection.execute("CREATE INDEX by_name ON item (name)")
    assert {row[3] for row in first_rows(connection, explain)} == {"SEARCH item USING INDEX by_name (name=?)"}


def test_queries_use_the_latest_statistics(connection):
    query = "SELECT id, note FROM task WHERE owner = 0 AND state = 0"  # the order shows the index
    connection.executescript(f"{TASKS} ANALYZE")
    assert first_rows(connection, query) == {(1, "")}
    connection.executescript("UPDATE task SET owner = state, state = owner; ANALYZE")
    assert first_rows(connection, query) == {(2, "")}
    assert connection.execute("SELECT DISTINCT tbl FROM sqlite_stat1").fetchall() == [("task",)]


@pytest.mark.parametrize(
    "pragma", ["PRAGMA optimize", "PRAGMA optimize(0x10002)", "PRAGMA optimize(3)", "PRAGMA optimize(-1)"]
)
def test_optimize_creates_the_statistics_that_sqlite_creates(connect, pragma):
    schema = (
        f"{TASKS} CREATE VIRTUAL TABLE search USING fts5(text); CREATE TABLE plain AS SELECT 1; ANALYZE sqlite_schema"
    )
    connection = connect(autocommit=True)
    connection.executescript(schema)
    with closing(apsw.Connection(":memory:")) as model:
        model.execute(schema)
        for sql in (pragma, "SELECT tbl, idx FROM sqlite_stat1"):
            assert set(connection.execute(sql)) == set(model.execute(sql))


def test_optimize_refreshes_the_statistics_of_a_table_without_an_index(connect):
    connection = connect(autocommit=True)
    connection.executescript("CREATE TABLE plain AS SELECT 1; PRAGMA optimize; ANALYZE")
    connection.executemany("INSERT INTO plain VALUES (?)", [(2,)] * 99)
    connection.execute("PRAGMA optimize")
    assert connection.execute("SELECT tbl, stat FROM sqlite_stat1").fetchall() == [("plain", "100")]


def test_optimize_analyzes_a_table_only_if_it_has_grown(connect):
    connection = connect(autocommit=True)
    connection.executescript(f"{TASKS} ANALYZE; {FILL.format(5000)}")
    versions = connection.execute("PRAGMA schema_version").fetchall()
    for _ in range(2):
        connection.execute("PRAGMA optimize")
        versions += connection.execute("PRAGMA schema_version")
    assert connection.execute("SELECT min(CAST(stat AS INTEGER)) > 1000 FROM sqlite_stat1").fetchone() == (1,)
    assert versions[0] < versions[1] == versions[2]


@pytest.mark.parametrize(
    ("query", "value"),
    [
        ("SELECT highlight(note, 0, '[', ']') FROM note WHERE note MATCH 'urgent'", "[urgent] call"),
        ("SELECT term FROM word WHERE cnt > 1", "call"),
        ("SELECT name FROM pragma_table_info('log')", "text"),
        ("SELECT reverse('ab')", "ba"),
    ],
)
def test_views_and_triggers_use_what_a_statement_can(connection, query, value):
    connection.executescript(f"""{SEARCH} CREATE VIEW saved AS {query}; CREATE TABLE copied AS SELECT * FROM saved;
        CREATE TRIGGER logs AFTER DELETE ON copied BEGIN INSERT INTO log {query}; END;
        ALTER TABLE copied ADD more; ALTER TABLE copied RENAME TO old; DELETE FROM old""")
    assert first_rows(connection, "SELECT * FROM saved, log") == {(value, value)}


@pytest.mark.parametrize(
    "script",
    [
        "CREATE INDEX hashed ON log (md5(text))",
        "CREATE TABLE hashed (text, hash AS (md5(text)))",
        "ALTER TABLE log ADD hash CHECK (md5(text))",
        """CREATE VIEW checked AS SELECT 1 AS rowid, integrity_check AS text FROM pragma_integrity_check;
        CREATE VIRTUAL TABLE endless USING fts4(text, content=checked); SELECT * FROM endless, checked""",
    ],
)
def test_a_schema_cannot_store_the_servers_functions_or_check_itself(connect, script):
    connection = connect(autocommit=True)
    connection.executescript(f"{SEARCH} CREATE VIEW saved AS SELECT * FROM word; SELECT * FROM saved")
    with pytest.raises(sqlite3.OperationalError, match="unsafe use"):
        connection.executescript(script)


def test_the_servers_integrity_check_distrusts_the_schema():
    calls = []
    with closing(apsw.Connection(":memory:")) as trusting:
        trusting.create_scalar_function("unsafe", lambda: calls.append(1), 0)
        trusting.execute("""CREATE VIEW source AS SELECT 1 AS rowid, unsafe() AS text;
            CREATE VIRTUAL TABLE search USING fts4(text, content=source)""")
        database_problems(trusting)
        assert calls == []
        assert trusting.execute("SELECT text FROM source").fetchall() == [(None,)]


def test_every_connection_reports_a_trusted_schema(connection):
    assert first_rows(connection, "PRAGMA trusted_schema") == {(1,)}


def test_vacuum_frees_pages_and_returns_no_rows(connect):
    connection = connect(autocommit=True)
    connection.executescript("CREATE TABLE file AS SELECT zeroblob(100000); DELETE FROM file")
    assert connection.execute("VACUUM").fetchall() == []
    assert connection.execute("PRAGMA freelist_count").fetchone() == (0,)

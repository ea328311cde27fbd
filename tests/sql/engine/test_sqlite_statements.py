"""Users' statements: which are permitted, and that their results match those of sqlite3."""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from random import Random
from typing import Any

import apsw
import pytest

from dqlite_py.errors import CopyRefused
from dqlite_py.lib.sqltext.server_objects import SERVER_TABLE_PREFIX
from dqlite_py.replica.sqlite.database import Database
from dqlite_py.replica.sqlite.statement_errors import StatementError
from dqlite_py.replica.sqlite.supervisor import STATEMENT_SUPERVISOR
from dqlite_py.sql.engine.authorizer import hide_server_tables, rewrite_for_replication
from dqlite_py.sql.engine.connection_state import ConnectionState
from dqlite_py.sql.engine.direct_query import run_direct_query
from dqlite_py.vfs import files as vfs_files
from tests.kit.collecting_runner import CollectedResult, CollectingRunner
from tests.kit.simulation.replicated import create, execute, image
from tests.sql.engine.attempts import attempt
from tests.sql.engine.inline_batches import run_inline_query


@pytest.fixture
def database(tmp_path: Path) -> Iterator[Database]:
    found = create(tmp_path, "app")
    yield found
    found.close()


REFUSED = {
    "PRAGMA cache_size = 1; DELETE FROM t": "more than one statement",  # the DELETE must not vanish
    "ATTACH 'x' AS x": "backup()",
    "DETACH main": "ATTACH",
    "BEGIN": "`transaction`",
    "COMMIT": "`transaction`",
    "ROLLBACK": "`transaction`",
    "SAVEPOINT request": "interactive transaction",  # the name of the server's own savepoints
    "RELEASE request": "interactive transaction",
    "ROLLBACK TO request": "interactive transaction",
    "VACUUM INTO 'x'": "Connection.backup()",
    "/* all */ vacuum main into 'x'": ".backup FILE",
    "CREATE TEMP TABLE x(a)": "use WITH",
    "CREATE TABLE temp.x(a)": "temporary tables",
    "CREATE TEMP VIEW x AS SELECT 1": "temporary tables, views",
    "CREATE TEMP TRIGGER x AFTER INSERT ON t BEGIN SELECT 1; END": "temporary tables, views",
    "CREATE VIRTUAL TABLE x USING dbstat": "module dbstat",
    "CREATE VIRTUAL TABLE temp.x USING fts5(a)": "temporary tables",
    "SELECT load_extension('x')": "not authorized",
    "SELECT fts3_tokenizer('simple')": "not authorized",
    "PRAGMA foreign_keys = OFF": "is a connection setting",
    "PRAGMA legacy_alter_table = 1": "is a connection setting",
    "PRAGMA query_only = 0": "cannot be changed",
    "PRAGMA writable_schema = 1": "/db/load",
    "PRAGMA case_sensitive_like = ON": "is a connection setting",
    "PRAGMA database_list(1)": "schema is main",
    f"CREATE TABLE {SERVER_TABLE_PREFIX}x(a)": "reserved",
    f"SELECT * FROM {SERVER_TABLE_PREFIX}requests": "reserved",
    f"DROP TABLE {SERVER_TABLE_PREFIX}requests": "reserved",
    f"DELETE FROM {SERVER_TABLE_PREFIX.upper()}REQUESTS": "reserved",
    f"ALTER TABLE t RENAME TO {SERVER_TABLE_PREFIX}x": "reserved",
    f'ALTER TABLE main.t RENAME TO "{SERVER_TABLE_PREFIX.upper()}x"': "reserved",
    "SELECT 1; SELECT 2": "more than one statement",
    "SELECT ?": "cannot bind parameters",
    "PRAGMA changelog = ON": "unknown",
    "SELECT 1\0": "null character",
    "SELECT CAST(x'ff' AS TEXT)": "AS BLOB",
}


@pytest.mark.parametrize("sql", REFUSED)
def test_statements_that_would_affect_only_one_member_are_denied_with_a_reason(database: Database, sql: str) -> None:
    execute(database, lambda session: session.execute(f"CREATE TABLE {SERVER_TABLE_PREFIX}requests(a)").fetchall())
    attempt(database, "CREATE TABLE t(a)")
    before = image(database)
    for _ in range(2):  # a cached statement must not slip through the second time
        with pytest.raises(StatementError) as refused:
            attempt(database, "INSERT INTO t VALUES(1)", sql)
        assert REFUSED[sql] in refused.value.message
        assert refused.value.statement == 1
    assert image(database) == before


@pytest.mark.parametrize(
    "sql",
    [
        "PRAGMA foreign_keys = ON",
        "PRAGMA journal_mode = WAL",
        "PRAGMA user_version = 7",
        "PRAGMA table_info(t)",
        "PRAGMA integrity_check",
        "SELECT name FROM pragma_table_info('t')",
        "ALTER TABLE t RENAME TO other",
        "ALTER TABLE t RENAME COLUMN a TO c",
        "ALTER TABLE t DROP COLUMN b",
        "CREATE VIRTUAL TABLE f USING fts5(a)",
        "CREATE VIRTUAL TABLE r USING rtree(id, a, b)",
        "ANALYZE",
        "REINDEX",
        "PRAGMA optimize",
        "-- nothing",
        "SELECT 1; -- and no more",
        "EXPLAIN QUERY PLAN SELECT * FROM t",
    ],
)
def test_statements_that_replicate_are_allowed(database: Database, sql: str) -> None:
    own = f"CREATE TABLE {SERVER_TABLE_PREFIX}requests(a PRIMARY KEY)"
    execute(database, lambda session: session.execute(own).fetchall())
    attempt(database, "CREATE TABLE t(a, b)", sql)


def test_vacuum_makes_a_database_smaller(database: Database) -> None:
    attempt(database, "CREATE TABLE t(a)", "INSERT INTO t VALUES(zeroblob(1000000))")
    attempt(database, "DELETE FROM t")
    before = database.size_bytes
    attempt(database, "-- all of it\nVACUUM;")
    assert database.size_bytes < before / 10


def test_whitespace_costs_no_more_than_other_characters() -> None:
    for sql in ("PRAGMA user_version", "VACUUM", "DROP TABLE"):
        long = f"{sql}{' ' * 1_000_000}x"
        assert rewrite_for_replication(long) == long  # a backtracking pattern would take days


@pytest.mark.parametrize(
    "sql",
    [
        "PRAGMA database_list",
        "pragma main.database_list;",
        "SELECT * FROM pragma_database_list() WHERE name != 'temp'",
        "SELECT * FROM temp.PRAGMA_DATABASE_LIST",
    ],
)
def test_database_list_does_not_reveal_the_members_file(database: Database, sql: str) -> None:
    (found,) = attempt(database, sql)
    assert [name for name, _ in found.columns] == ["seq", "name", "file"]
    assert found.rows == [(0, "main", "")]


def test_users_cannot_write_to_the_schema_table(database: Database) -> None:
    for table in ("sqlite_master", "sqlite_temp_master", "temp.sqlite_schema"):
        with pytest.raises(StatementError, match="may not be modified"):
            attempt(database, f"UPDATE {table} SET sql = ''")


@pytest.mark.parametrize(
    "table", ["sqlite_schema", "SQLITE_master", "sqlite_sequence", f"{SERVER_TABLE_PREFIX}x", "F_data"]
)
def test_blob_writes_to_sqlite_and_server_tables_are_denied(database: Database, table: str) -> None:
    attempt(database, "CREATE TABLE t(a INTEGER PRIMARY KEY AUTOINCREMENT)")
    attempt(database, "CREATE VIRTUAL TABLE f USING fts5(a)", "INSERT INTO t VALUES(1)")
    before = image(database)

    def job(session: Any) -> None:
        running = CollectingRunner(session, is_late=bool)
        column = {"sqlite_sequence": "name", "F_data": "block"}.get(table, "sql")
        running.write_blob(table, column, 1, 0, b"x")

    (refused,) = execute(database, job).results
    assert isinstance(refused, StatementError)
    assert refused.name == "SQLITE_AUTH"
    assert image(database) == before


def test_damage_of_a_virtual_table_is_reported_before_the_commit(database: Database) -> None:
    attempt(database, "CREATE VIRTUAL TABLE f USING fts5(a)", "INSERT INTO f VALUES('x')")

    def damage(session: Any) -> None:
        with session.blob_open("main", "f_data", "block", 10, True) as blob:
            blob.write(b"\xff" * 8)  # overwrites its internal structure

    execute(database, damage)
    with pytest.raises(StatementError) as refused:
        attempt(database, "INSERT INTO f VALUES('y')")
    assert refused.value.name == "SQLITE_CORRUPT_VTAB"
    attempt(database, "DROP TABLE f")


def test_running_out_of_rowids_is_not_a_full_disk(database: Database) -> None:
    attempt(database, "CREATE TABLE t(a INTEGER PRIMARY KEY AUTOINCREMENT)")
    attempt(database, f"INSERT INTO t VALUES({2**63 - 1})")
    with pytest.raises(StatementError) as refused:
        attempt(database, "INSERT INTO t DEFAULT VALUES")
    assert refused.value.name == "SQLITE_FULL"
    assert attempt(database, "SELECT count(*) FROM t")[0].rows == [(1,)]


def test_the_error_offset_counts_characters(database: Database) -> None:
    with pytest.raises(StatementError) as refused:
        attempt(database, "SELECT 'ä\N{SNOWMAN}' FRM t")
    assert refused.value.offset == len("SELECT 'ä\N{SNOWMAN}' FRM ")
    assert refused.value.name == "SQLITE_ERROR"


def test_slow_and_large_statements_are_stopped(database: Database) -> None:
    endless = "WITH RECURSIVE r(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM r) SELECT x FROM r"
    attempt(database, "CREATE TABLE t(a)")
    with pytest.raises(StatementError, match="too long"):
        attempt(database, f"INSERT INTO t {endless}", late=True)
    with pytest.raises(StatementError, match="fewer rows"):
        attempt(database, endless, room=1000)
    with pytest.raises(StatementError, match="too big"):
        attempt(database, "SELECT randomblob(1000000000)")
    assert attempt(database, "SELECT * FROM t")[0].rows == []


REFUSED_ROWS = {
    "INSERT INTO t(a) VALUES (1), (2), (3) RETURNING zeroblob(1000)": "SQLITE_TOOBIG",
    "DELETE FROM t RETURNING CAST(x'ff' AS TEXT)": "SQLITE_MISUSE",
    "DELETE FROM t; SELECT 1": "SQLITE_MISUSE",
}


@pytest.mark.parametrize("sql", REFUSED_ROWS)
def test_a_write_whose_rows_are_refused_is_rolled_back_alone(database: Database, sql: str) -> None:
    attempt(database, "CREATE TABLE t(a)", "INSERT INTO t VALUES (0)")
    with pytest.raises(StatementError) as refused:
        attempt(database, sql, room=1000)
    assert refused.value.name == REFUSED_ROWS[sql]
    assert attempt(database, "SELECT a FROM t")[0].rows == [(0,)]


@pytest.mark.parametrize("sql", REFUSED_ROWS)
def test_a_refused_write_is_undone_alone_within_a_transaction(database: Database, sql: str) -> None:
    attempt(database, "CREATE TABLE t(a)")

    def step(sql: str) -> CollectedResult:
        options = {"is_late": bool, "max_result_bytes": 1000, "savepoints": True}
        return database.run_in_transaction(lambda session: CollectingRunner(session, **options).run(sql))

    database.begin()
    step("INSERT INTO t VALUES (0)")
    with pytest.raises(StatementError) as refused:
        step(sql)
    assert refused.value.name == REFUSED_ROWS[sql]
    assert step("SELECT a FROM t").rows == [(0,)]
    database.commit()
    assert attempt(database, "SELECT a FROM t")[0].rows == [(0,)]


def test_a_retained_error_does_not_retain_its_snapshot(database: Database) -> None:
    attempt(database, "CREATE TABLE t(a)", "INSERT INTO t VALUES (1), (2)")

    def fail(*_: Any) -> None:
        raise CopyRefused

    def look(session: Any) -> None:
        CollectingRunner(session, is_late=bool).run("SELECT a FROM t", consume=fail)

    kept = []
    for _ in range(2):  # as many as there are readers
        with pytest.raises(CopyRefused) as refused:
            database.read(look)
        kept.append(refused)
    attempt(database, "DELETE FROM t")
    assert database.read(lambda session: list(session.execute("SELECT a FROM t"))) == []


def test_rows_are_streamed_as_they_are_produced(database: Database) -> None:
    rows = "WITH RECURSIVE r(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM r) SELECT x, 1 AS y FROM r"

    def first(session: Any) -> list[int]:
        taken = []

        def take(columns: list[tuple[str, str]], found: Iterable[Any]) -> None:
            assert [name for name, _ in columns] == ["x", "y"]
            taken.extend(x for x, _ in islice(found, 100))  # the result is endless
            raise StopAsyncIteration

        with pytest.raises(StopAsyncIteration):
            CollectingRunner(session, is_late=bool).run(rows, consume=take)
        return taken

    assert database.read(first) == list(range(1, 101))
    assert database.read(first) == list(range(1, 101))


def test_an_inline_query_is_stopped_early_and_sees_the_connection_state(database: Database) -> None:
    state = ConnectionState(last_insert_rowid=7, changes=2)

    def looked(session: Any, sql: str, *more: Any) -> Any:
        found = run_inline_query(session, sql, (), *more)
        return found and found.rows

    last = "SELECT last_insert_rowid(), changes()"
    assert database.read(lambda session: looked(session, last, state)) == [(7, 2)]
    assert database.read(lambda session: looked(session, last)) == [(0, 0)], "another's connection"
    long = f"SELECT count(*) FROM {MANY_ROWS.format(10**6)}"
    assert database.read(lambda session: looked(session, long)) is None
    assert database.read(lambda session: looked(session, "SELECT 1")) == [(1,)]


@pytest.mark.parametrize("function", ["geopoly_overlap", "geopoly_within", "instr", "json_patch", "trim"])
def test_a_function_of_quadratic_cost_never_runs_inline(database: Database, function: str) -> None:
    sql, triangle = f"SELECT {function}(?1, ?1)", ("[[0,0],[1,0],[0,1],[0,0]]",)
    assert database.read(lambda session: run_direct_query(session, sql, triangle)) is not None
    assert database.read_inline(lambda session: run_inline_query(session, sql, triangle)) is None


MANY_ROWS = "(WITH RECURSIVE r(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM r LIMIT {}) SELECT * FROM r)"


@pytest.mark.parametrize(
    ("sql", "name", "why"),
    [
        (
            "SELECT count(*) FROM (SELECT hex(randomblob(200)) AS y FROM {} ORDER BY y LIMIT -1)",
            "SQLITE_FULL",
            "temporary files",
        ),
        ("SELECT length(json_group_array(hex(randomblob(200)))) > 0 FROM {}", "SQLITE_NOMEM", "too much memory"),
    ],
)
def test_a_statement_that_exceeds_the_members_resources_is_stopped(
    database: Database, monkeypatch: pytest.MonkeyPatch, sql: str, name: str, why: str
) -> None:
    monkeypatch.setattr(STATEMENT_SUPERVISOR, "budget_bytes", 30 << 20)
    monkeypatch.setattr(vfs_files, "MAX_TEMPORARY_FILE_BYTES", 30 << 20)
    assert len(attempt(database, sql.format(MANY_ROWS.format(1000)))[0].rows) == 1
    with pytest.raises(StatementError, match=why) as refused:
        attempt(database, sql.format(MANY_ROWS.format(10_000_000)))
    assert refused.value.name == name
    assert len(attempt(database, sql.format(MANY_ROWS.format(1000)))[0].rows) == 1


def test_a_deferred_foreign_key_fails_the_request_that_violated_it(database: Database) -> None:
    attempt(database, "CREATE TABLE p(a PRIMARY KEY)", "CREATE TABLE c(a REFERENCES p)")
    attempt(database, "PRAGMA defer_foreign_keys = ON", "INSERT INTO c VALUES(1)", "INSERT INTO p VALUES(1)")
    with pytest.raises(StatementError) as refused:
        attempt(database, "PRAGMA defer_foreign_keys = ON", "INSERT INTO c VALUES(2)")
    assert refused.value.name == "SQLITE_CONSTRAINT_FOREIGNKEY"
    with pytest.raises(StatementError) as refused:
        attempt(database, "INSERT INTO c VALUES(3)", "INSERT INTO p VALUES(3)")
    assert refused.value.statement == 0


class Oracle:
    """Python's sqlite3 on a separate database, as a reference."""

    def __init__(self) -> None:
        self.connection = sqlite3.connect(":memory:", isolation_level=None)
        self.connection.execute("PRAGMA foreign_keys = ON")

    def run(self, sql: str, *runs: Any) -> Any:
        rows, changed = [], 0
        self.connection.execute("SAVEPOINT request")
        try:
            for run in runs or [()]:
                cursor = self.connection.execute(sql, run)
                rows += cursor.fetchall()
                changed += max(0, cursor.rowcount)
        except sqlite3.Error as error:
            self.connection.execute("ROLLBACK TO request")
            return error.sqlite_errorcode, str(error)
        finally:
            self.connection.execute("RELEASE request")
        columns = [one[0] for one in cursor.description or ()]
        return columns, rows, changed


def ours(database: Database, sql: str, *runs: Any) -> Any:
    try:
        (found,) = attempt(database, (sql, *runs))
    except StatementError as error:
        return error.code, error.message
    return [name for name, _ in found.columns], found.rows, found.rows_affected


SCHEMA = (
    "CREATE TABLE customers(id INTEGER PRIMARY KEY, name TEXT NOT NULL UNIQUE)",
    """CREATE TABLE orders(id INTEGER PRIMARY KEY, customer REFERENCES customers ON DELETE CASCADE,
    total REAL CHECK(total >= 0), details TEXT)""",
    "CREATE TABLE log(what)",
    "CREATE TRIGGER noted AFTER INSERT ON orders BEGIN INSERT INTO log VALUES(new.id); END",
)


def _statement(random: Random) -> tuple[Any, ...]:
    """Return a random statement with its parameter sets. Some of them fail."""
    number, name = random.randint(1, 12), f"name {random.randint(1, 12)}"
    total = random.choice((1.5, 20, -1, None))
    details = json.dumps({"n": number})
    return random.choice(
        (
            ("INSERT INTO customers(name) VALUES(?)", (name,)),
            ("INSERT INTO customers(name) VALUES(?)", (name,), (f"{name}!",)),
            ("INSERT INTO orders(customer, total, details) VALUES(?, ?, ?) RETURNING id, total",
             (number, total, details)),
            ("UPDATE orders SET total = total + 1 WHERE customer = :c", {"c": number}),
            ("DELETE FROM customers WHERE id = ?", (number,)),
            ("INSERT INTO customers(id, name) VALUES(?, ?) ON CONFLICT DO UPDATE SET name = id",
             (number, name)),
            ("SELECT details ->> 'n', sum(total) OVER (ORDER BY id) FROM orders ORDER BY id",),
            ("SELECT count(*), typeof(max(total)), x'00ff', 1e300 * 1e300 FROM orders",),
            ("SELECT * FROM log ORDER BY what",),
            ("SELECT nothing FROM orders",),
            ("SELEC",),
        )
    )  # fmt: skip


@pytest.mark.parametrize("seed", range(4))
def test_results_and_errors_match_sqlite3(database: Database, seed: int) -> None:
    random, oracle = Random(seed), Oracle()
    for sql in SCHEMA:
        assert ours(database, sql) == oracle.run(sql)
    kinds = set()
    for _ in range(150):
        sql, *runs = _statement(random)
        expected = oracle.run(sql, *runs)
        assert ours(database, sql, *runs) == expected, sql
        kinds.add(type(expected[0]))
    oracle.connection.close()
    assert kinds == {int, list}


@pytest.mark.parametrize(
    ("query", "found"),
    [
        ("SELECT name FROM sqlite_master", ["t"]),
        ('SELECT main.sqlite_schema.name FROM main . "sqlite_schema"', ["t"]),
        ("WITH x(a) AS (SELECT 1) SELECT m.name FROM x, [sqlite_master] AS m", ["t"]),
        ("WITH RECURSIVE x(a) AS (SELECT 1) SELECT name FROM x, sqlite_master", ["t"]),
        ("SELECT name FROM pragma_table_list WHERE name NOT GLOB 'sqlite*'", ["t"]),
        ("SELECT name AS main FROM sqlite_master", ["t"]),
        ("SELECT main.name FROM sqlite_master main JOIN sqlite_master other USING (name)", ["t"]),
        ("SELECT main FROM (SELECT 7 AS main) main, sqlite_master WHERE sqlite_master.name = 't'", [7]),
        ("WITH sqlite_master AS (SELECT 'mine') SELECT * FROM sqlite_master", ["mine"]),
        ("SELECT count(*) FROM sqlite_master WHERE rowid * 2 > 0", [1]),
        ("SELECT 'sqlite_master'", ["sqlite_master"]),
        ("SELECT name FROM sqlite_master WHERE name <> 'main' ORDER BY rowid, oid", ["t"]),
        ("SELECT name FROM (SELECT *, rowid FROM sqlite_master)", ["_dqlite_x", "t"]),
    ],
)
def test_queries_do_not_find_the_servers_tables(query: str, found: list[str]) -> None:
    connection = apsw.Connection(":memory:")
    connection.execute("CREATE TABLE _dqlite_x(a); CREATE TABLE t(a)")
    assert [name for (name,) in connection.execute(hide_server_tables(query))] == found


@pytest.mark.parametrize(
    "query",
    [
        "SELECT rowid FROM t, sqlite_master",
        "SELECT name FROM sqlite_master JOIN t ON a = oid",
        "SELECT a FROM t LEFT JOIN sqlite_schema ORDER BY _rowid_",
        "SELECT (SELECT rowid FROM t) FROM sqlite_master",
        "SELECT rowid FROM t WHERE EXISTS (SELECT 1 FROM sqlite_master WHERE rowid = 1)",
        "SELECT oid, t FROM sqlite_master, (SELECT 5 AS t)",
        "SELECT m.oid, t.rowid FROM sqlite_master m, t",
    ],
)
def test_the_rowid_resolves_as_in_a_file_beside_the_schema_table(query: str) -> None:
    connection = apsw.Connection(":memory:")
    connection.execute("CREATE TABLE t(a); INSERT INTO t(rowid, a) VALUES (7, 1)")
    try:
        cursor = connection.execute(query)
    except apsw.SQLError as error:
        assert run_direct_query(connection, query, ()) is None
        with pytest.raises(StatementError) as refused:
            CollectingRunner(connection, is_late=bool).run(query)
        assert refused.value.message == str(error)
    else:
        expected = [name for name, *_ in cursor.description], cursor.fetchall()
        result = CollectingRunner(connection, is_late=bool).run(query)
        assert ([name for name, _ in result.columns], result.rows) == expected


def test_a_natural_join_does_not_compare_the_rowid_of_the_schema_table(database: Database) -> None:
    with pytest.raises(StatementError, match="USING"):
        attempt(database, "SELECT m.rowid FROM sqlite_master m NATURAL JOIN pragma_table_list")


def test_the_error_offset_is_correct_when_the_servers_tables_are_hidden(database: Database) -> None:
    query = "SELECT naïve, absent FROM (SELECT name AS naïve FROM sqlite_master)"
    with pytest.raises(StatementError, match="no such column: absent") as refused:
        attempt(database, query)
    assert refused.value.offset == query.index("absent")


@pytest.mark.parametrize("text", ["SAVEPOINT request", "ROLLBACK TO request", "RELEASE request"])
def test_a_savepoint_that_a_transaction_has_compiled_is_refused_in_a_request(database: Database, text: str) -> None:
    def step(session: Any) -> None:
        CollectingRunner(session, is_late=bool, savepoints=True).run(text)

    attempt(database, "CREATE TABLE t(a)")
    database.begin()
    for _ in range(2):
        with suppress(StatementError):  # no savepoint has this name
            database.run_in_transaction(step)
    database.abort_transaction()
    with pytest.raises(StatementError, match="interactive transaction"):
        attempt(database, "INSERT INTO t VALUES (1)", text)


def test_a_write_compiled_for_a_transaction_also_works_as_a_request(database: Database) -> None:
    attempt(database, "CREATE TABLE t(a)")
    insert = "INSERT INTO t VALUES (1)"
    options = {"is_late": bool, "savepoints": True}
    database.begin()
    for _ in range(2):  # each inside one of the server's savepoints
        database.run_in_transaction(lambda session: CollectingRunner(session, **options).run(insert))
    database.commit()
    assert attempt(database, insert, "SELECT count(*) FROM t")[1].rows == [(3,)]


def test_a_missing_parameter_is_named_in_the_error(database: Database) -> None:
    with pytest.raises(StatementError, match=":size"):
        attempt(database, ("SELECT :size", {"siez": 1}))
    with pytest.raises(StatementError, match=r"uses 1 and there are 2 supplied\.$"):
        attempt(database, ("SELECT ?", (1, 2)))


def test_column_names_match_the_rows_even_for_a_cached_statement(database: Database) -> None:
    def looked(session: Any) -> list[str]:
        found = run_direct_query(session, "SELECT * FROM t", ())
        assert found is not None
        return [one[0] for one in found.columns]

    def run(session: Any) -> list[str]:
        running = CollectingRunner(session, is_late=lambda: False)
        return [name for name, _ in running.run("SELECT * FROM t").columns]

    attempt(database, "CREATE TABLE t(a)", "INSERT INTO t VALUES (1)")
    for columns, change in (
        (["a"], "ALTER TABLE t ADD COLUMN b"),
        (["a", "b"], "DELETE FROM t"),
        (["a", "b"], "ALTER TABLE t RENAME COLUMN b TO c"),
        (["a", "c"], "SELECT 1"),
    ):
        for _ in range(8):  # each connection, and more than once
            assert [database.read(query) for query in (looked, run)] == [columns] * 2
        attempt(database, change)


def test_column_names_follow_a_table_that_was_replaced(database: Database) -> None:
    def looked(session: Any) -> list[str]:
        found = run_direct_query(session, "SELECT * FROM t", ())
        return [] if found is None else [one[0] for one in found.columns]

    for columns in (["a", "b"], ["b", "c"]):
        attempt(database, f"CREATE TABLE t({', '.join(columns)})")
        assert [database.read(looked) for _ in range(8)] == [columns] * 8
        attempt(database, "DROP TABLE t")
        assert [database.read(looked) for _ in range(8)] == [[]] * 8  # refused in the meantime


def test_pragmas_see_tables_that_another_connection_created(database: Database) -> None:
    def indexes(session: Any) -> int:
        found = run_direct_query(session, "PRAGMA index_list('t')", ())
        assert found is not None
        return len(found.rows)

    for count, change in (
        (0, []),
        (2, ["CREATE TABLE t(a UNIQUE, b)", "CREATE INDEX i ON t(b)"]),
        (1, ["DROP INDEX i"]),
        (0, ["DROP TABLE t"]),
        (1, ["CREATE TABLE t(a UNIQUE)"]),
    ):
        attempt(database, *change)
        assert [database.read_inline(indexes, is_one_statement=True) for _ in range(2)] == [count] * 2

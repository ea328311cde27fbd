"""The tables that statements read and write, including those that they use indirectly."""

from __future__ import annotations

import random
from unittest.mock import patch

import apsw
import pytest

from dqlite_py.replica.sqlite.statement_errors import StatementError
from dqlite_py.sql.engine import programs
from dqlite_py.sql.engine.authorizer import Authorizer
from dqlite_py.sql.engine.table_access import TableSet, tables_overlap, union_tables
from tests.kit.collecting_runner import CollectingRunner

SCHEMA = """
CREATE TABLE parent(a INTEGER PRIMARY KEY, b);
CREATE TABLE child(x INTEGER PRIMARY KEY AUTOINCREMENT, p REFERENCES parent ON DELETE CASCADE);
CREATE TABLE log(t);
CREATE TRIGGER logged AFTER DELETE ON child BEGIN INSERT INTO log VALUES(old.x); END;
CREATE VIEW counted AS SELECT count(*) AS n FROM parent;
CREATE VIEW some AS SELECT a FROM parent;
CREATE TRIGGER put INSTEAD OF INSERT ON some BEGIN INSERT INTO parent(a) VALUES(new.a); END;
PRAGMA foreign_keys = 1
"""
CASES = {
    "SELECT 1": ("", ""),
    "SELECT count(*) FROM Parent": ("parent", ""),
    "SELECT n FROM counted": ("counted parent", ""),
    "SELECT 1 WHERE 1 IN log": ("log", ""),
    "WITH r AS (SELECT a FROM parent) SELECT * FROM r JOIN log": ("log parent", ""),
    "SELECT count(*) FROM log AS one JOIN log AS other USING (t)": ("log", ""),
    "SELECT t FROM log NATURAL JOIN (SELECT 1 AS a) JOIN parent USING (a)": ("log parent", ""),
    "SELECT value FROM log, json_each(t)": ("json_each log", ""),
    "SELECT 1 FROM (SELECT 1 AS seq) JOIN sqlite_sequence USING (seq)": (None, ""),
    "SELECT count(*) FROM dbstat": (None, ""),
    "INSERT INTO child(p) VALUES(NULL)": ("parent", "child"),
    "SELECT name FROM sqlite_master": ("sqlite_schema", ""),
    "PRAGMA table_info(log)": ("sqlite_schema", ""),
    "SELECT * FROM sqlite_sequence": (None, ""),
    "PRAGMA page_count": (None, ""),
    "INSERT INTO log VALUES(1)": ("", "log"),
    "INSERT INTO some VALUES(NULL)": ("child some", "parent some"),
    "DELETE FROM parent": ("child parent", "child log parent"),
    "CREATE INDEX i ON log(t)": (None, None),
    "ALTER TABLE log ADD COLUMN u": (None, None),
    "ANALYZE": (None, None),
}


@pytest.fixture
def session() -> apsw.Connection:
    connection = apsw.Connection(":memory:")
    connection.execute(SCHEMA)
    return connection


def run(session: apsw.Connection, sql: str) -> tuple[TableSet, TableSet]:
    running = CollectingRunner(session, is_late=bool)
    return running.run(sql).written_tables, running.table_access().read_tables


def names(text: str | None) -> TableSet:
    return None if text is None else frozenset(text.split())


@pytest.mark.parametrize("sql", CASES)
def test_a_cached_statement_still_reports_its_tables(session: apsw.Connection, sql: str) -> None:
    reads, writes = map(names, CASES[sql])
    assert run(session, sql) == (writes, reads)
    if writes is not None:  # otherwise it cannot run twice
        assert run(session, sql) == (writes, reads)


def test_a_query_is_explained_once_for_each_schema(session: apsw.Connection) -> None:
    with patch.object(programs, "list_instructions", wraps=programs.list_instructions) as explained:
        for schemas in (1, 2):
            for _ in range(3):
                run(session, "SELECT t FROM log")
                CollectingRunner(session, is_late=bool).run("INSERT INTO log VALUES (1)")
            assert explained.call_count == schemas
            session.execute(f"CREATE TABLE other{schemas}(a)")


def test_a_query_that_is_too_long_to_cache_reads_all_tables(session: apsw.Connection) -> None:
    assert run(session, f"SELECT t FROM log WHERE t = '{'x' * 20_000}'")[1] is None


def test_explaining_a_query_never_compiles_a_second_statement(session: apsw.Connection) -> None:
    runner = CollectingRunner(session, is_late=bool)
    with pytest.raises(StatementError):
        runner.run("SELECT 1; PRAGMA query_only = 1", consume=lambda _, rows: (runner.table_access(), list(rows)))
    assert session.pragma("query_only") == 0


def test_rows_that_a_failed_trigger_has_kept_count_as_written(session: apsw.Connection) -> None:
    session.execute("""CREATE UNIQUE INDEX once ON log(t); BEGIN;
        CREATE TRIGGER twice BEFORE INSERT ON parent BEGIN INSERT OR FAIL INTO log VALUES (1), (1); END""")
    runner = CollectingRunner(session, is_late=bool, savepoints=True)
    with pytest.raises(StatementError) as failure:
        runner.run("INSERT INTO parent VALUES (1, 1)")
    assert session.execute("SELECT t FROM log").fetchall() == [(1,)]
    assert runner.tables_written_despite(failure.value) == {"log", "parent"}


TABLES = ("a", "b", "Ä", "ä_", "e")
RANDOM_SCHEMA = """
CREATE TABLE a(k INTEGER PRIMARY KEY AUTOINCREMENT, v);
CREATE TABLE b(k PRIMARY KEY, v) WITHOUT ROWID;
CREATE TABLE Ä(k UNIQUE REFERENCES a ON DELETE CASCADE, v);
CREATE TABLE ä_(k, v);
CREATE TABLE e(k, v);
CREATE INDEX covering ON ä_(k, v);
CREATE TRIGGER copied AFTER UPDATE ON b BEGIN INSERT INTO e SELECT k, 0 FROM (SELECT 1 AS k) JOIN a USING (k); END;
CREATE VIEW joined AS SELECT k, 1 AS v FROM (SELECT 2 AS k) NATURAL JOIN b;
PRAGMA foreign_keys = 1
"""
QUERIES = (
    "SELECT count(*) FROM {} AS x JOIN {} AS y USING (k)",
    "SELECT x.v FROM {} AS x NATURAL JOIN {} AS y",
    "SELECT k FROM {} AS x FULL JOIN {} AS y USING (k)",
    "SELECT count(*) FROM {} AS x LEFT JOIN {} AS y USING (v)",
    "SELECT v FROM {} WHERE EXISTS (SELECT 1 FROM joined JOIN {} USING (k))",
)
WRITES = (
    "INSERT OR IGNORE INTO {} SELECT * FROM {}",
    "REPLACE INTO {} VALUES (abs(:n), :n), (2, 2)",
    "INSERT OR FAIL INTO {} VALUES (:n, 1), (1, :n)",
    "UPDATE {} SET v = :n",
    "DELETE FROM {} WHERE k = :n",
    "DELETE FROM {}",
)


@pytest.mark.parametrize("seed", range(3))
def test_a_write_changes_only_its_write_set_and_only_queries_that_read_it(seed: int) -> None:
    rng, session = random.Random(seed), apsw.Connection(":memory:")
    session.execute(RANDOM_SCHEMA + "; BEGIN")
    queries = [rng.choice(QUERIES).format(*rng.choices(TABLES, k=2)) for _ in range(12)]
    queries += [f"SELECT * FROM {table}" for table in TABLES]
    for _ in range(80):
        before = [(session.execute(query).fetchall(), run(session, query)[1]) for query in queries]
        write = rng.choice(WRITES).format(*rng.choices(TABLES, k=2))
        runner = CollectingRunner(session, is_late=bool, savepoints=True)
        try:
            written = runner.run(write, [{"n": rng.randrange(4)}] if ":" in write else []).written_tables
        except StatementError as error:
            written = runner.tables_written_despite(error)
        assert written is not None
        for query, (rows, read) in zip(queries, before, strict=True):
            assert read is not None
            if not tables_overlap(read, written):
                assert session.execute(query).fetchall() == rows, (write, query)
        session.execute("DELETE FROM e WHERE rowid > 9; DELETE FROM ä_ WHERE rowid > 9; DELETE FROM Ä WHERE k IS NULL")


def test_tables_are_reported_after_a_schema_change(session: apsw.Connection) -> None:
    insert, query = "INSERT INTO log VALUES(1)", "SELECT n FROM counted"
    assert run(session, insert)[0] == {"log"}
    assert run(session, query)[1] == {"counted", "parent"}
    session.execute("CREATE TRIGGER more AFTER INSERT ON log BEGIN DELETE FROM child; END")
    session.execute("DROP VIEW counted; CREATE VIEW counted AS SELECT count(*) AS n FROM child")
    assert run(session, insert)[0] == {"log", "child"}
    found = run(session, query)[1]
    assert found is not None
    assert found >= {"counted", "child"}


def test_a_compiled_statement_without_a_cached_record_is_compiled_again(session: apsw.Connection) -> None:
    query = "SELECT t FROM log"
    assert run(session, query)[1] == {"log"}
    Authorizer.for_connection(session)._access_cache.clear()  # as if many other statements had evicted it
    assert run(session, query)[1] == {"log"}


def test_virtual_tables_may_access_all_tables(session: apsw.Connection) -> None:
    session.execute("CREATE VIRTUAL TABLE words USING fts5(t, content='log')")
    assert run(session, "SELECT * FROM words")[1] is None  # it reads the other table
    assert run(session, "INSERT INTO Words VALUES(1)")[0] is None
    assert run(session, "SELECT log.t FROM log JOIN words USING (t)")[1] is None  # only its program shows it
    session.execute("CREATE VIEW found AS SELECT * FROM words")
    assert run(session, "SELECT count(*) FROM found")[1] is None


def test_a_virtual_table_affects_only_the_statements_that_use_it(session: apsw.Connection) -> None:
    session.execute("CREATE VIRTUAL TABLE words USING fts5(t, content='log')")
    assert run(session, "SELECT t FROM log")[1] == {"log"}
    assert run(session, "INSERT INTO log VALUES(1)")[0] == {"log"}
    session.execute("CREATE TRIGGER indexing AFTER INSERT ON log BEGIN INSERT INTO words VALUES (new.t); END")
    assert run(session, "INSERT INTO log VALUES(1)")[0] is None


def test_a_rolled_back_schema_hides_no_virtual_table(session: apsw.Connection) -> None:
    session.execute("BEGIN; SAVEPOINT request")
    for number in range(6):  # as many schema changes as creating a virtual table makes
        session.execute(f"CREATE TABLE plain{number}(a)")
    taken_back = session.execute("PRAGMA schema_version").get
    assert run(session, "INSERT INTO plain0 VALUES(1)")[0] == {"plain0"}
    session.execute("ROLLBACK TO request")
    run(session, "CREATE VIRTUAL TABLE words USING fts5(t)")
    assert session.execute("PRAGMA schema_version").get == taken_back
    assert run(session, "INSERT INTO words VALUES('a')")[0] is None


def test_tables_overlap_if_one_may_be_the_same() -> None:
    one, other, none = frozenset("a"), frozenset("ab"), frozenset("")
    assert tables_overlap(one, other)
    assert tables_overlap(one, None)
    assert tables_overlap(None, None)
    assert not tables_overlap(one, frozenset("b"))
    assert not tables_overlap(none, None)
    assert not tables_overlap(None, none)
    assert (union_tables(one, other), union_tables(one, None)) == (other, None)

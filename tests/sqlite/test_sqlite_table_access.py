"""The tables that statements read and write, including those that they use indirectly."""

from __future__ import annotations

import apsw
import pytest

from dqlite_py.sqlite.user.authorizer import Authorizer
from dqlite_py.sqlite.user.statements import StatementRunner
from dqlite_py.sqlite.user.table_access import TableSet, tables_overlap, union_tables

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
    running = StatementRunner(session, is_late=bool, max_result_bytes=10_000)
    return running.run(sql).written_tables, running.table_access().read_tables


def names(text: str | None) -> TableSet:
    return None if text is None else frozenset(text.split())


@pytest.mark.parametrize("sql", CASES)
def test_a_cached_statement_still_reports_its_tables(session: apsw.Connection, sql: str) -> None:
    reads, writes = map(names, CASES[sql])
    assert run(session, sql) == (writes, reads)
    if writes is not None:  # otherwise it cannot run twice
        assert run(session, sql) == (writes, reads)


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


def test_a_compiled_statement_without_a_cached_record_accesses_all_tables(session: apsw.Connection) -> None:
    query = "SELECT t FROM log"
    assert run(session, query)[1] == {"log"}
    Authorizer.for_connection(session)._access_cache.clear()  # as if many other statements had evicted it
    assert run(session, query)[1] is None


def test_virtual_tables_may_access_all_tables(session: apsw.Connection) -> None:
    session.execute("CREATE VIRTUAL TABLE words USING fts5(t, content='log')")
    assert run(session, "SELECT * FROM words")[1] is None  # it reads the other table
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

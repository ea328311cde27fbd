"""The server's verdict on whether a statement needs the functions that its client has registered."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import patch

import apsw
import pytest

from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.sqlite.statement_errors import SQLITE_BUSY_SNAPSHOT
from dqlite_py.replica.sqlite.writers import WriterConnections
from dqlite_py.sql.engine.connection_state import ConnectionState
from dqlite_py.sql.engine.direct_query import run_direct_query
from dqlite_py.sql.engine.programs import NeedsCallbacks, RegisteredNames, functions_in_definition
from dqlite_py.sql.service import inline_query
from tests.kit.collecting_runner import CollectingRunner
from tests.kit.simulation.cluster import SimCluster
from tests.kit.simulation.scenarios import leader_of, others_than
from tests.kit.simulation.sql_cluster import NAME, SimTransaction, execute, query, run_query_request, statement
from tests.sql.service.table_scenes import play_sql

SCHEMA = """
CREATE TABLE plain(a, upper, regexp);
CREATE TABLE checked(a CHECK (upper(a) = a));
CREATE TABLE defaulted(a, b DEFAULT (upper('b')));
CREATE TABLE computed(a, b AS (upper(a)));
CREATE INDEX by_b ON computed(b);
CREATE TABLE inlined(a CHECK (ifnull(a, 1)));
CREATE TABLE indexed(a);
CREATE INDEX by_upper ON indexed(upper(a));
CREATE TABLE parent(a PRIMARY KEY);
CREATE TABLE child(a REFERENCES parent ON DELETE CASCADE);
CREATE TRIGGER gone AFTER DELETE ON child BEGIN SELECT upper(old.a); END;
CREATE VIEW shouted AS SELECT upper(a) AS a FROM plain;
CREATE VIRTUAL TABLE words USING fts5(a, content=shouted);
"""
NAMES = RegisteredNames(frozenset(("upper", "regexp", "like", "ifnull", "own")), frozenset(("backwards",)))
UNAFFECTED = (
    "SELECT upper, regexp, 'upper(a)' FROM plain",
    "SELECT value FROM plain, json_each(a)",
    "SELECT a FROM checked JOIN defaulted USING (a) JOIN indexed USING (a)",
    "INSERT INTO defaulted VALUES (1, 2)",
    "DELETE FROM parent",
    "PRAGMA table_info(plain)",
    "PRAGMA data_version",
    "SAVEPOINT one",
    "-- nothing",
)
AFFECTED = (
    "SELECT own(1)",
    'SELECT "UPPER"(a) FROM plain',
    "SELECT a FROM plain WHERE a LIKE 'a%' OR a REGEXP 'a'",
    "SELECT a FROM plain ORDER BY a COLLATE backwards",
    "SELECT * FROM shouted",
    "SELECT b FROM computed",
    "SELECT 1 FROM (SELECT 1 AS a) JOIN words USING (a)",
    "INSERT INTO checked VALUES ('A')",
    "INSERT INTO defaulted(a) VALUES (1)",
    "INSERT INTO inlined VALUES (1)",
    "INSERT INTO indexed VALUES (1)",
    "INSERT INTO words(words) VALUES ('rebuild')",
    "DELETE FROM child",
    "CREATE INDEX other ON plain(a)",
    "REINDEX",
    "PRAGMA integrity_check",
    "SELECT * FROM pragma_quick_check",
    "PRAGMA function_list",
    "SELECT 1; SELECT upper(1)",
)
UPPER = pb.Callbacks(functions=[pb.Function(name="Upper", argument_count=1)])


@pytest.fixture
def session() -> apsw.Connection:
    connection = apsw.Connection(":memory:")
    connection.execute(SCHEMA)
    return connection


def is_affected(session: apsw.Connection, sql: str, names: RegisteredNames = NAMES, **settings: Any) -> bool:
    state, before = ConnectionState(**settings), session.total_changes()
    runner = CollectingRunner(session, is_late=bool, savepoints=True, state=state, registered=names)
    try:
        runner.run(sql)
    except NeedsCallbacks:
        assert session.total_changes() == before
        return True
    return False


def test_only_statements_that_cannot_reach_a_registration_run(session: apsw.Connection) -> None:
    for _ in range(2):  # the second verdict is cached
        assert [sql for sql in (*UNAFFECTED, *AFFECTED) if is_affected(session, sql)] == list(AFFECTED)


def test_a_verdict_follows_the_schema_and_the_pragmas(session: apsw.Connection) -> None:
    assert [is_affected(session, "DELETE FROM parent", foreign_keys=on) for on in (False, True)] == [False, True]
    insert = "INSERT INTO plain(a) VALUES (1)"
    assert not is_affected(session, insert)
    session.execute("CREATE TRIGGER added AFTER INSERT ON plain BEGIN SELECT ifnull(1, 2); END")
    assert is_affected(session, insert)
    session.execute("DROP TRIGGER added")
    assert not is_affected(session, insert)


def test_a_collation_that_the_server_or_the_schema_names_affects_all_statements(session: apsw.Connection) -> None:
    assert is_affected(session, "SELECT 1", RegisteredNames(frozenset(), frozenset(("nocase",))))
    session.create_collation("backwards", lambda *_: 0)
    session.execute("CREATE INDEX sorted ON plain(a COLLATE 'Backwards')")
    session.create_collation("backwards", None)
    assert is_affected(session, "SELECT a FROM plain")


def test_a_direct_query_is_discarded_if_the_schema_has_changed_since_its_verdict(session: apsw.Connection) -> None:
    session.execute("CREATE VIEW changing AS SELECT 'a' AS a")
    assert run_direct_query(session, "SELECT a FROM changing", (), registered=NAMES) is not None
    session.execute("DROP VIEW changing; CREATE VIEW changing AS SELECT upper('a') AS a")
    assert run_direct_query(session, "SELECT a FROM changing", (), registered=NAMES) is None
    with pytest.raises(NeedsCallbacks):
        run_direct_query(session, "SELECT a FROM changing", (), registered=NAMES)


def test_sqlite_lists_the_calls_of_a_definition() -> None:
    table = "CREATE TABLE lower(regexp VARCHAR(9) COLLATE own, glob REFERENCES upper(a), CHECK (f(glob) REGEXP 'g(1)'))"
    assert sorted(functions_in_definition(table, table) or ()) == ["f", "regexp"]
    assert functions_in_definition(table, "CREATE INDEX i ON lower(regexp)") == []
    assert functions_in_definition(table, "CREATE INDEX i ON lower(glob) WHERE [Upper](glob)") == ["upper"]
    assert functions_in_definition(table, "CREATE INDEX i ON missing(a)") is None


def test_read_and_query_run_only_what_needs_no_callbacks(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        member: Any = others_than(cluster, leader_of(cluster))[0]
        await execute(member, "CREATE TABLE u(a)", "INSERT INTO u VALUES ('a')")

        def request(sql: str, database: str = NAME, **fields: Any) -> pb.QueryRequest:
            return pb.QueryRequest(database=database, statement=statement(sql), callbacks=UPPER, **fields)

        with patch.object(inline_query, "InlineBatch", wraps=inline_query.InlineBatch) as inline:
            for sql, runs in (("SELECT a FROM u", True), ("SELECT upper(a) FROM u", False)) * 5:
                response = await member.sql.query_unary(request(sql, packs_rows=True), None)
                assert (response.needs_no_callbacks, bool(response.packed_rows), response.unfinished) == (
                    runs,
                    runs,
                    False,
                )
                rows, head = await run_query_request(member, request(sql))
                assert (head.needs_no_callbacks, rows) == (runs, ["a"] * runs)
                both = await member.sql.query_unary(request("SELECT 1", more=[statement(sql)]), None)
                assert (both.needs_no_callbacks, len(both.more)) == (runs, runs)
            assert inline.called
        failed = await member.sql.query_unary(request("SELECT json(a) FROM u"), None)
        assert (failed.needs_no_callbacks, failed.error.name) == (True, "SQLITE_ERROR")
        for sql, runs in (
            ("SELECT key AS upper FROM kv", True),
            ("SELEKT", True),
            ("SELECT upper(key) FROM kv", False),
        ):
            assert (await run_query_request(member, request(sql, "etcd")))[1].needs_no_callbacks is runs

        snapshot = member.sql.create_read_transaction()
        with closing(snapshot), closing(await snapshot.query(request("SELECT a FROM u"), None)) as stream:
            assert [(one.needs_no_callbacks, len(one.rows)) async for one in stream.responses()] == [(True, 1)]

    play_sql(tmp_path, scene)


def test_writes_that_need_no_callbacks_run_like_others(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        member = others_than(cluster, leader_of(cluster))[0]
        await execute(member, "CREATE TABLE u(a)")
        fields: dict[str, Any] = {"callbacks": UPPER, "expected_version": 1}
        assert not (await execute(member, "INSERT INTO u VALUES (1)", **fields)).error.code
        assert not (await execute(member, "PRAGMA change_log=ON", **fields)).error.code
        for each in (False, True):
            refused = await execute(member, "DELETE FROM u", "INSERT INTO u VALUES (upper(2))", each=each, **fields)
            assert refused.error.code == SQLITE_BUSY_SNAPSHOT
        talk = SimTransaction(member)
        await talk.begin()
        with patch.object(WriterConnections, "replace_after_transaction") as replaced:
            insert = {"statement": statement("INSERT INTO u VALUES (3)"), "callbacks": UPPER}
            assert (await talk.send(execute_with_callbacks=insert)).result.rows_affected == 1
        assert not replaced.called
        await talk.commit()
        assert (await query(member, "SELECT a FROM u"))[0] == [1, 3]

    play_sql(tmp_path, scene)

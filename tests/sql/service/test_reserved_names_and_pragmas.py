"""Users reach neither the server's tables nor the settings of a connection that they share."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing, suppress
from itertools import product
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import apsw
import pytest

import dqlite_py
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.sqlite.database import Database
from dqlite_py.replica.sqlite.statement_errors import StatementError, request_error
from dqlite_py.sql.engine.direct_query import run_direct_query
from harness import released
from harness.mixed_versions import CURRENT_SERVER, released_server, restart_as
from harness.processes import Cluster
from tests.kit.clients.sql_client import SqlClient
from tests.kit.collecting_runner import CollectingRunner
from tests.kit.simulation.replicated import create, execute, statement

SCHEMA = "SELECT type, name, sql FROM sqlite_schema"
REFUSED = (
    "ALTER TABLE docs RENAME TO _dqlite",
    "ALTER TABLE places RENAME TO '_DQLITE'",
    "CREATE VIRTUAL TABLE _dqlite USING fts4(body)",
    "ALTER TABLE t RENAME TO _dqlite_changes",
    "ALTER TABLE t RENAME TO _dqlite_changes_kept_5",
    "CREATE INDEX _dqlite_own ON t(key)",
    "CREATE TABLE child(key REFERENCES _dqlite_requests DEFERRABLE INITIALLY DEFERRED)",
    "CREATE TABLE child(key, FOREIGN KEY (key) REFERENCES /* */ '_DQLITE_future')",
    "ALTER TABLE t ADD COLUMN other REFERENCES [_dqlite_changes] ON DELETE CASCADE",
    "CREATE VIEW v AS SELECT key FROM t NATURAL JOIN '_dqlite_requests'",
    "CREATE TRIGGER g AFTER INSERT ON t BEGIN DELETE FROM `_dqlite_changes`; END",
    "CREATE VIRTUAL TABLE terms USING fts5(key, content='_dqlite_requests')",
    "CREATE TABLE copy AS SELECT 1 FROM t JOIN _dqlite_requests USING (key)",
    "SELECT count(*) FROM t JOIN main.'_dqlite_requests' USING (key)",
    "SELECT count(*) FROM t JOIN _dqlite_requests USING (key); SELECT 1",
)


@pytest.fixture
def database(tmp_path: Path) -> Iterator[Database]:
    with closing(create(tmp_path, "app", refuse=request_error)) as opened:
        setup = """CREATE TABLE _dqlite_requests(key PRIMARY KEY); CREATE TABLE t(key);
            CREATE VIRTUAL TABLE docs USING fts5(body); CREATE VIRTUAL TABLE places USING rtree(id, a, b)"""
        execute(opened, statement(setup))
        yield opened


def run(session: apsw.Connection, sql: str) -> list[object]:
    return CollectingRunner(session, is_late=bool, may_write=True).run(sql).rows


def write(database: Database, sql: str) -> object:
    return execute(database, lambda session: run(session, sql)).results[0]


@pytest.mark.parametrize("sql", REFUSED)
def test_a_statement_that_reaches_a_reserved_name_is_refused_without_effect(database: Database, sql: str) -> None:
    before = database.read(statement(SCHEMA))
    for _ in range(2):  # the second attempt finds the statement in the cache
        refusal = write(database, sql)
        assert isinstance(refusal, StatementError)
        assert (refusal.name, "reserved" in refusal.message) == ("SQLITE_AUTH", True)
        assert database.run_single_statement_read(lambda session: run_direct_query(session, sql, ())) is None
    assert write(database, "SELECT count(*) FROM docs, places") == [(0,)]
    assert database.read(statement(SCHEMA)) == before


def test_a_statement_is_checked_although_it_was_compiled_as_the_tail_of_another(database: Database) -> None:
    sql = "CREATE TABLE _dqlite_own(a)"
    assert write(database, f"PRAGMA user_version;{sql}").name == "SQLITE_MISUSE"
    assert write(database, sql).name == "SQLITE_AUTH"


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT '_dqlite_requests' FROM t JOIN t AS u USING (key)",
        "CREATE VIEW own AS SELECT name FROM sqlite_schema WHERE name NOT LIKE '_dqlite_%'",
        "ALTER TABLE t ADD COLUMN _dqlite_note DEFAULT '_dqlite_requests'",
        "ALTER TABLE t RENAME TO my_dqlite_requests",
    ],
)
def test_a_statement_may_mention_a_reserved_name_without_using_it(database: Database, sql: str) -> None:
    assert write(database, sql) == []


def settings(session: apsw.Connection) -> dict[str, object]:
    """Return the value of every pragma that may report a setting of a connection."""
    names = {name for (name,) in session.execute("PRAGMA pragma_list")}
    names -= {"application_id", "data_version", "incremental_vacuum", "optimize", "user_version", "wal_checkpoint"}
    found = {name: session.execute(f"PRAGMA {name}").fetchall() for name in names if not name.endswith("_list")}
    return found | {"temporary": session.execute("PRAGMA temp.user_version").fetchall(), "like": like(session)}


def like(session: apsw.Connection) -> object:
    return session.execute("SELECT 'a' LIKE 'A'").fetchall()


@pytest.mark.parametrize("form", ["{} = ''", '{}("")', "main.{} = []", "temp.{} = 1", "{} = 1", "{} = 0; SELECT 1"])
def test_no_spelling_of_a_pragma_changes_a_shared_connection(database: Database, form: str) -> None:
    def job(session: apsw.Connection) -> None:
        run(session, "SELECT 1")
        before = settings(session)
        for (name,) in session.execute("PRAGMA pragma_list").fetchall():
            statements = CollectingRunner(session, is_late=bool)
            with suppress(StatementError):
                statements.run(f"PRAGMA {form.format(name)}")
            statements.reset_transaction_pragmas()
            assert settings(session) == before, name

    assert execute(database, job).results == [None]


@pytest.mark.parametrize("sql", ["PRAGMA wal_checkpoint; SELECT 1", "PRAGMA temp.shrink_memory"])
def test_a_pragma_without_a_value_is_refused_unless_it_is_known_to_only_read(database: Database, sql: str) -> None:
    assert write(database, sql).name == "SQLITE_AUTH"


@pytest.mark.process
def test_objects_with_reserved_names_from_an_earlier_release_are_harmless_and_can_be_dropped() -> None:
    with Cluster(released_server(released.THIRD), 1) as cluster:
        (server,) = cluster.start().members
        keys = refer_to_idempotency_records(server.address.client, cluster.directory)
        restart_as(cluster, server, CURRENT_SERVER)
        insert_under_key(server.address.client, 2)  # this replaces a record to which the user's rows refer
        url = f"dqlite://{server.address.client}/{{}}?create=true"
        with (
            closing(dqlite_py.connect(url.format("app"), autocommit=True)) as plain,
            closing(dqlite_py.connect(url.format("app"), foreign_keys=True)) as strict,
            closing(sqlite3.connect(":memory:")) as copy,
        ):
            assert plain.execute("SELECT key FROM child").fetchall() == keys
            plain.backup(copy)
            plain.restore(copy)
            assert plain.execute("SELECT * FROM _dqlite('hello')").fetchall() == [("hello",)]
            with closing(dqlite_py.connect(url.format("new"))) as new, pytest.raises(sqlite3.Error, match="reserved"):
                new.restore(copy)
            with strict:
                for table in ("child", "later", "_dqlite"):
                    strict.execute(f"DROP TABLE {table}")
            plain.backup(copy)
            assert copy.execute("SELECT name FROM sqlite_schema").fetchall() == [("t",)]


def refer_to_idempotency_records(address: str, directory: Path) -> list[tuple[str]]:
    """Create a database with objects that a server now refuses, and return the keys to which its rows refer."""
    with closing(SqlClient(address)) as client:

        def execute(sql: str) -> None:
            assert not client.execute("app", sql, connection=pb.Connection(foreign_keys=False)).HasField("error")

        client.call("CreateDatabase", pb.CreateDatabaseRequest(name="app"))
        execute("CREATE TABLE child(key REFERENCES _dqlite_requests ON DELETE CASCADE)")
        execute("CREATE TABLE later(key REFERENCES _dqlite_requests DEFERRABLE INITIALLY DEFERRED)")
        execute("CREATE VIRTUAL TABLE docs USING fts5(body)")
        execute("INSERT INTO docs VALUES ('hello')")
        execute("ALTER TABLE docs RENAME TO _dqlite")
        execute("CREATE TABLE t(a)")
        insert_under_key(address, 1)
        keys = request_keys(address, directory)
        assert keys
        for (key,), table in product(keys, ("child", "later")):
            execute(f"INSERT INTO {table} VALUES ('{key}')")
        return keys


def insert_under_key(address: str, number: int) -> None:
    """Send the write with this sequence number of one client, which enforces foreign keys."""
    key, state = f"0:seq:{'c' * 32}:{number:016x}", pb.Connection(foreign_keys=True)
    with closing(SqlClient(address)) as client:
        response = client.execute("app", f"INSERT INTO t VALUES ({number})", idempotency_key=key, connection=state)
    assert not response.HasField("error"), response.error


def request_keys(address: str, directory: Path) -> list[tuple[str]]:
    """Return the keys of the server's idempotency records, which an earlier release includes in a download."""
    with build_opener(ProxyHandler({})).open(f"http://{address}/db/backup?database=app", timeout=60) as response:
        (directory / "download.db").write_bytes(response.read())
    with closing(sqlite3.connect(directory / "download.db")) as download:
        return download.execute("SELECT key FROM _dqlite_requests").fetchall()

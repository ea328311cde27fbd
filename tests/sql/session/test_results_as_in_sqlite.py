"""Short programs in which a session once guessed wrongly. Each must end as it does with ``sqlite3``."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import pytest

import dqlite_py
from dqlite_py.client.grpc_transport import GrpcTransport
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.sql.session.read_set import ReadSet
from dqlite_py.sql.session.transaction import ClientTransaction, are_equivalent
from dqlite_py.sql.session.transport import EXECUTE_RPC, CallFailed, run_blocking
from harness.processes import Cluster
from harness.products import Dqlite

COUNTERS = "SELECT changes(), total_changes(), last_insert_rowid()"


class Order:
    """An integer that is no ``int``, like those of NumPy."""

    def __init__(self, value):
        self.value = value

    def __index__(self):
        return self.value


def attempt(connection, sql):
    try:
        return connection.execute(sql).fetchall()
    except sqlite3.Error as error:
        return str(error)


def failed_statements(connection):
    connection.executescript(
        "CREATE TABLE t (a UNIQUE); CREATE TABLE log (a);"
        "CREATE TRIGGER logged AFTER INSERT ON t BEGIN INSERT INTO log VALUES (new.a); END"
    )
    seen = []
    for number, begin in enumerate(("SELECT 1", "BEGIN")):
        connection.execute(begin)
        for offset, clause in enumerate(("FAIL", "ABORT", "IGNORE", "ROLLBACK")):
            key = 100 * number + 10 * offset
            seen.append(attempt(connection, f"INSERT OR {clause} INTO t VALUES ({key}), ({key + 1}), ({key})"))
            seen += [attempt(connection, COUNTERS), attempt(connection, "SELECT * FROM t"), connection.in_transaction]
    return seen


def triggers_that_fail_halfway(connection):
    connection.executescript(
        "CREATE TABLE t (a); CREATE TABLE log (a UNIQUE); CREATE VIEW v AS SELECT 1 AS a;"
        "CREATE TRIGGER shown INSTEAD OF INSERT ON v BEGIN INSERT INTO log VALUES (1), (1); END"
    )
    seen = [attempt(connection, f"INSERT OR {clause} INTO v VALUES (0)") for clause in ("ABORT", "FAIL")]
    connection.execute("CREATE TRIGGER logged BEFORE INSERT ON t BEGIN INSERT OR FAIL INTO log VALUES (2), (2); END")
    return seen, [attempt(connection, sql) for sql in ("INSERT INTO t VALUES (0)", "SELECT * FROM log", COUNTERS)]


def deferred_foreign_key_with_a_function(connection):
    connection.create_function("own", 1, abs)
    connection.execute("PRAGMA foreign_keys = ON")
    connection.executescript(
        "CREATE TABLE parent (a PRIMARY KEY); CREATE TABLE child (a REFERENCES parent DEFERRABLE INITIALLY DEFERRED);"
        "CREATE TRIGGER added AFTER INSERT ON child BEGIN INSERT INTO parent VALUES (-new.a); END"
    )
    return attempt(connection, "INSERT INTO child VALUES (own(1)), (2)"), attempt(connection, COUNTERS)


def statement_whose_own_commit_fails(connection):
    connection.executescript(
        "CREATE TABLE parent (id INTEGER PRIMARY KEY); CREATE TABLE log (a);"
        "CREATE TABLE t (a REFERENCES parent DEFERRABLE INITIALLY DEFERRED);"
        "CREATE TRIGGER logged AFTER INSERT ON t BEGIN INSERT INTO log VALUES (new.a); END; PRAGMA foreign_keys = ON"
    )
    return attempt(connection, "INSERT INTO t VALUES (1), (2)"), attempt(connection, COUNTERS)


def collation_with_integer_like_results(connection):
    connection.create_collation("own", lambda first, second: Order((first > second) - (first < second)))
    connection.executescript("CREATE TABLE t (a); INSERT INTO t VALUES ('a'), ('b'), ('c')")
    connection.execute("DELETE FROM t WHERE a = 'b' COLLATE own")
    return attempt(connection, "SELECT * FROM t")


def function_that_only_a_late_parameter_set_reaches(connection):
    connection.create_function("own", 1, str.upper)
    connection.executescript(
        "CREATE TABLE t (a); CREATE TABLE source (a); INSERT INTO source VALUES ('x');"
        "CREATE VIEW shown AS SELECT rowid, own(a) AS a FROM source;"
        "CREATE VIRTUAL TABLE search USING fts5(a, content=shown); BEGIN"
    )
    sql = "INSERT INTO t VALUES (CASE WHEN ? THEN (SELECT a FROM search) END)"
    return connection.executemany(sql, [(0,), (0,), (1,)]).rowcount, attempt(connection, "SELECT * FROM t")


def statement_that_does_not_compile_after_a_blob_write(connection):
    connection.executescript("CREATE TABLE t (a); INSERT INTO t VALUES (zeroblob(2))")
    connection.isolation_level = "DEFERRED"
    with connection.blobopen("t", "a", 1) as blob:
        blob.write(b"ab")
    failure = attempt(connection, "UPDATE t SET a = missing(a)")
    connection.commit()
    return failure, attempt(connection, "SELECT * FROM t")


def script_whose_trigger_reads_changes(connection):
    connection.executescript(
        "CREATE TABLE t (a); CREATE TABLE log (a);"
        "CREATE TRIGGER logged BEFORE INSERT ON t BEGIN INSERT INTO log VALUES (changes()); END"
    )
    connection.executescript("".join(f"INSERT INTO t VALUES ({number});" for number in range(40)))
    return attempt(connection, "SELECT * FROM log")


def long_script_with_a_function(connection):
    calls, seen = [], []
    connection.create_function("own", 1, lambda number: calls.append(number) or 1000 // number)
    inserts = "".join(
        f"INSERT INTO t VALUES ({number if number % 15 else f'own({number})'});" for number in range(1, 50)
    )
    for end in ("", "INSERT INTO t VALUES (own(1000));", "INSERT INTO t VALUES (own(0));"):
        connection.executescript("DROP TABLE IF EXISTS t; CREATE TABLE t (a UNIQUE)")
        try:
            connection.executescript(f"BEGIN; {inserts} {end} INSERT INTO t VALUES (-1); INSERT INTO t VALUES (-2)")
        except sqlite3.Error as error:
            seen.append(str(error))
        seen += [attempt(connection, COUNTERS), attempt(connection, "SELECT * FROM t"), attempt(connection, "COMMIT")]
    return calls, seen


def table_expression_named_like_a_verb(connection):
    connection.isolation_level = "DEFERRED"
    cursor = connection.execute("WITH replace AS (SELECT 1) SELECT * FROM replace")
    return cursor.fetchall(), cursor.rowcount, connection.in_transaction


@pytest.mark.process
@pytest.mark.parametrize(
    "program",
    [
        failed_statements,
        statement_whose_own_commit_fails,
        triggers_that_fail_halfway,
        deferred_foreign_key_with_a_function,
        collation_with_integer_like_results,
        function_that_only_a_late_parameter_set_reaches,
        statement_that_does_not_compile_after_a_blob_write,
        script_whose_trigger_reads_changes,
        long_script_with_a_function,
        table_expression_named_like_a_verb,
    ],
)
def test_a_program_ends_as_with_sqlite3(program, shared_url):
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as local:
        expected = program(local)
    with closing(dqlite_py.connect(shared_url, isolation_level=None)) as connection:
        assert program(connection) == expected


@pytest.mark.process
def test_a_read_of_a_view_without_tables_conflicts_with_its_replacement(shared_url):
    with (
        closing(dqlite_py.connect(shared_url, isolation_level="SERIALIZABLE")) as reader,
        closing(dqlite_py.connect(shared_url, isolation_level=None)) as writer,
    ):
        writer.executescript("CREATE TABLE t (a); CREATE VIEW v AS VALUES (1)")
        assert reader.execute("SELECT count(*) FROM v").fetchall() == [(1,)]
        writer.executescript("DROP VIEW v; CREATE VIEW v AS VALUES (1), (2)")
        with pytest.raises(dqlite_py.TransactionLost):
            reader.execute("INSERT INTO t VALUES (1)")


@pytest.mark.process
def test_a_join_by_column_name_cannot_reach_a_table_of_the_server(shared_url):
    with closing(dqlite_py.connect(shared_url, isolation_level=None)) as connection:
        connection.execute("CREATE TABLE t (key)")
        for join in ("JOIN _dqlite_requests USING (key)", "NATURAL JOIN main.'_DQLITE_requests'"):
            for start in ("", "INSERT INTO t", "CREATE VIEW v AS"):
                assert "reserved for the server" in attempt(connection, f"{start} SELECT 1 FROM t {join}")
        own_tables = "SELECT name FROM sqlite_schema JOIN sqlite_schema USING (name) WHERE name NOT LIKE '_dqlite_%'"
        assert attempt(connection, own_tables) == [("t",)]


@pytest.mark.process
@pytest.mark.parametrize("arrives_late", [False, True])
def test_a_write_that_calls_a_function_takes_effect_once_after_a_lost_attempt(shared_url, monkeypatch, arrives_late):
    call_unary, lost = GrpcTransport.call_unary, []

    async def lose_first_write(transport, method, request, *rest):
        if method is not EXECUTE_RPC or lost:
            return await call_unary(transport, method, request, *rest)
        lost.append(lambda: run_blocking(call_unary(transport, method, request, *rest)))
        raise CallFailed("UNAVAILABLE", "the connection was reset")

    with closing(dqlite_py.connect(shared_url, isolation_level=None)) as connection:
        connection.executescript("CREATE TABLE t (a); CREATE VIEW v AS SELECT abs(2)")
        connection.create_function("abs", 1, lambda number: -number)
        monkeypatch.setattr(GrpcTransport, "call_unary", lose_first_write)
        connection.execute("INSERT INTO t SELECT * FROM v")
        if arrives_late:
            with closing(dqlite_py.connect(shared_url, isolation_level=None)) as other:
                other.executescript("DROP VIEW v; CREATE VIEW v AS SELECT 3")
            with pytest.raises(CallFailed, match="key"):
                lost[0]()
        assert attempt(connection, "SELECT * FROM t") == [(-2,)]


@pytest.mark.process
@pytest.mark.parametrize("form", ["{}", "BEGIN; {} COMMIT"])
def test_a_script_is_batched_although_the_connection_has_a_function(shared_url, monkeypatch, form):
    send, requests = ClientTransaction.send, []
    monkeypatch.setattr(ClientTransaction, "send", lambda self, sent: requests.append(sent) or send(self, sent))
    with closing(dqlite_py.connect(shared_url, isolation_level=None)) as connection:
        connection.create_function("own", 1, abs)
        connection.executescript(form.format("CREATE TABLE t (a);" + "INSERT INTO t VALUES (1);" * 200))
        assert attempt(connection, "SELECT count(*) FROM t") == [(200,)]
    assert len(requests) < 5


@pytest.mark.process
def test_temporary_tables_survive_a_failover_after_a_statement_has_started_again_with_callbacks():
    with Cluster(Dqlite(), 3) as cluster:
        cluster.start()
        url = f"dqlite://{','.join(cluster.endpoints)}/app?create=true"
        with closing(dqlite_py.connect(url)) as connection:
            connection.create_function("own", 0, int)
            connection.execute("CREATE TEMP TABLE memo (a)")
            connection.execute("BEGIN IMMEDIATE")
            assert attempt(connection, "SELECT * FROM missing") == "no such table: missing"
            cluster.move_leader_to(cluster.members[1])
            connection.execute("INSERT INTO memo VALUES (1)")
            connection.commit()
            cluster.move_leader_to(cluster.members[2])
            assert attempt(connection, "SELECT * FROM memo") == [(1,)]


def response(*values, **counters):
    rows = [pb.Row(values=values)] if values else []
    return pb.TransactResponse(result=pb.Result(rows=rows, **counters), open=True)


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (response(pb.Value(integer=1)), response(pb.Value(real=1))),
        (response(pb.Value(real=0.0)), response(pb.Value(real=-0.0))),
        (response(total_changes=1), response(total_changes=0)),
        (pb.TransactResponse(results=[{"rows_affected": 1}]), pb.TransactResponse(results=[{"rows_affected": 2}])),
        (response(rows_affected=2, changes=0), response(rows_affected=2, changes=1)),
        (
            pb.TransactResponse(error={"code": 19, "counters": {"changes": 1}}),
            pb.TransactResponse(error={"code": 19, "counters": {"changes": 2}}),
        ),
    ],
)
def test_a_replay_compares_types_and_all_counters(first, second):
    assert are_equivalent(first, first)
    assert not are_equivalent(first, second)


def test_a_later_read_of_an_older_version_is_the_one_that_counts():
    reads = ReadSet()
    for version in (10, 8, 12):
        reads.add(pb.QueryResponse(version=version, tables={"names": ["t"]}))
    assert reads.to_messages() == [pb.Read(version=8, tables=["t"])]

"""The gRPC SQL service on real servers: batches, callbacks, temporary tables and restores, field by field."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing
from hashlib import sha256
from typing import Any

import pytest
from msgpack import unpackb

from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.sql.service.restore import MAX_UPLOADS
from harness.etcd_client import RpcFailed
from harness.processes import Cluster, eventually
from tests.kit.clients.sql_client import SqlClient
from tests.kit.simulation.sql_cluster import plain, statement
from tests.sql.service.sample_queries import ENDLESS, VALUES

pytestmark = pytest.mark.process

NAMED = dict(zip("abcd", VALUES, strict=True))
INSERTS = (
    statement("INSERT INTO item VALUES(?, ?, ?, ?) RETURNING *", VALUES),
    statement("INSERT INTO item VALUES(:a, :b, :c, :d) RETURNING *", NAMED, NAMED),
)
CALLBACKS = pb.Callbacks(
    functions=[
        pb.Function(name="pick", argument_count=4, deterministic=True),
        pb.Function(name="fold", argument_count=1, kind=pb.Function.AGGREGATE),
    ]
)
SHORT_VALUES = pb.Callbacks(limits={0: 1000})  # SQLITE_LIMIT_LENGTH
COMMIT = pb.TransactRequest(commit={})

calls_with_callbacks = pytest.mark.parametrize("method", ["Snapshot", "Transact"])


class Database:
    """A client of one database."""

    def __init__(self, client: SqlClient, name: str) -> None:
        self.client, self.name = client, name

    def execute(self, *statements: Any, **fields: Any) -> pb.ExecuteResponse:
        return self.client.execute(self.name, *statements, **fields)

    def rows(self, sql: str) -> list[Any]:
        return self.client.query(self.name, sql)

    def query(self, method: str, sql: str, **fields: Any) -> pb.QueryResponse:
        """Return the first response of Query, Read or Snapshot."""
        request = pb.QueryRequest(database=self.name, statement=statement(sql), **fields)
        first, *_ = self.client.bidi_stream(method, iter([request]))
        return first

    def transact(self, *requests: pb.TransactRequest, **begin: Any) -> list[pb.TransactResponse]:
        """Return the responses to `begin` and to ``requests``."""
        first = pb.TransactRequest(begin={"database": self.name, **begin})
        return list(self.client.transact(iter([first, *requests])))

    def call_back(
        self, method: str, query: pb.Statement, *results: pb.FunctionResult, callbacks: pb.Callbacks = CALLBACKS
    ) -> tuple[list[pb.FunctionCall], list[Any], pb.StatementError]:
        """Run a query whose functions return ``results``. Return its calls, its rows and its error."""
        if method == "Transact":
            first = pb.TransactRequest(execute_with_callbacks={"statement": query, "callbacks": callbacks})
            _, *earlier, last = self.transact(first, *(pb.TransactRequest(function_result=one) for one in results))
            rows = last.result.rows
        else:
            requests = [pb.QueryRequest(database=self.name, statement=query, callbacks=callbacks)]
            requests += [pb.QueryRequest(database=self.name, function_result=one) for one in results]
            *earlier, last = (one for one in self.client.bidi_stream(method, iter(requests)) if not one.done)
            rows = [row for chunk in (*earlier, last) for row in chunk.rows]
        return [call for one in earlier for call in one.function_calls.calls], list(map(plain, rows)), last.error

    def backup(self) -> bytes:
        return b"".join(chunk.data for chunk in self.client.stream("Backup", pb.BackupRequest(database=self.name)))

    def restore(self, data: bytes, digest: bytes = b"", **begin: Any) -> pb.RestoreResponse:
        """Upload a file, and return the response to the commit."""
        with self.client.open_stream("Restore") as upload:
            upload.send(pb.RestoreRequest(begin={"database": self.name, **begin}))
            upload.send(pb.RestoreRequest(data=data))
            upload.send(pb.RestoreRequest(commit={"sha256": digest}))
            _, uploaded, committed = upload
        assert uploaded.received_bytes == len(data)
        return committed


@pytest.fixture
def client(shared_cluster: Cluster) -> Iterator[SqlClient]:
    with closing(SqlClient(shared_cluster.endpoints[0])) as opened:
        yield opened


@pytest.fixture
def database(client: SqlClient, database_name: str) -> Database:
    client.call("CreateDatabase", pb.CreateDatabaseRequest(name=database_name))
    client.execute(database_name, "CREATE TABLE item(a INTEGER NOT NULL, b REAL, c TEXT, d BLOB)")
    return Database(client, database_name)


def test_a_statement_that_fails_halfway_reports_its_counters(database: Database) -> None:
    sql = "INSERT OR FAIL INTO item(a) VALUES (1), (2), (NULL)"
    atomic = database.execute(sql).error
    interactive = database.transact(pb.TransactRequest(execute=statement(sql)))[1].error
    independent = database.execute(sql, each=True).error
    for error in (atomic, interactive, independent):
        assert (error.name, error.reason) == ("SQLITE_CONSTRAINT_NOTNULL", pb.FAILED_HALFWAY)
        assert error.counters == pb.Result(last_insert_rowid=2, changes=2, total_changes=2)


def test_statements_with_one_text_have_their_own_results_and_errors(database: Database) -> None:
    sql = "INSERT INTO item(a) VALUES (?)"
    statements = [statement(sql, *runs) for runs in ([(1,)], [(2,)], [(3,), (4,)], [(5,)], [(6,)])]

    def execute(*more: pb.Statement) -> pb.ExecuteResponse:
        request = pb.ExecuteRequest(database=database.name, statements=[*statements, *more])
        return database.client.call("Execute", request)

    error = execute(statement(sql, (None,)), statements[0]).error
    assert (error.name, error.statement, error.reason) == ("SQLITE_CONSTRAINT_NOTNULL", 5, pb.NO_REASON)
    counters = [(one.rows_affected, one.last_insert_rowid) for one in execute().results]
    assert counters == [(1, 1), (1, 2), (2, 4), (1, 5), (1, 6)]


def test_a_refused_statement_keeps_the_counters_of_the_previous_one(database: Database) -> None:
    statements = "INSERT INTO item(a) VALUES (1), (1)", "CREATE UNIQUE INDEX by_a ON item(a)"
    (refused,) = database.execute(*statements, each=True).refused
    assert (refused.name, refused.reason) == ("SQLITE_CONSTRAINT_UNIQUE", pb.NO_REASON)
    assert refused.counters == pb.Result(last_insert_rowid=2, changes=2)


@pytest.mark.parametrize("method", ["Query", "Read", "Snapshot"])
def test_a_write_in_a_query_fails_and_keeps_the_counters(database: Database, method: str) -> None:
    connection = pb.Connection(last_insert_rowid=3, changes=4, total_changes=5)
    error = database.query(method, "CREATE TABLE other(a)", connection=connection).error
    assert (error.name, error.reason) == ("SQLITE_READONLY", pb.NO_REASON)
    assert error.counters == pb.Result(last_insert_rowid=3, changes=4)


@pytest.mark.parametrize(
    "batch",
    [
        pb.TransactRequest(batch={"statements": INSERTS}),
        pb.TransactRequest(execute_with_callbacks={"statement": INSERTS[0], "more": INSERTS[1:]}),
    ],
    ids=["plain", "callbacks"],
)
def test_a_batch_has_one_result_for_each_statement(database: Database, batch: pb.TransactRequest) -> None:
    first, second = database.transact(batch)[1].results
    assert first.columns[0] == pb.Column(name="a", declared_type="INTEGER")
    assert [list(map(plain, one.rows)) for one in (first, second)] == [[VALUES], [VALUES, VALUES]]
    assert (second.rows_affected, second.changes, second.total_changes, second.last_insert_rowid) == (2, 1, 2, 3)
    packed, _ = database.transact(batch, packs_rows=True)[1].results
    assert [unpackb(chunk) for chunk in packed.packed_rows] == [[list(VALUES)]]


def test_a_batch_ends_after_the_first_statement_that_calls_the_client(database: Database) -> None:
    more = [statement("INSERT INTO item(a) VALUES(pick(?, ?, ?, ?))", VALUES), INSERTS[0]]
    batch = pb.TransactRequest(execute_with_callbacks={"statement": INSERTS[1], "more": more, "callbacks": CALLBACKS})
    result = pb.TransactRequest(function_result={"value": {"integer": 9}})
    _, waiting, ended, _ = database.transact(batch, result, COMMIT)
    assert plain(waiting.function_calls.calls[0].arguments) == VALUES
    assert len(ended.results) == 2
    assert database.rows("SELECT a FROM item") == [7, 7, 9]


def test_execute_refuses_only_statements_that_may_need_callbacks(database: Database) -> None:
    for value, callbacks in (("pick(1, 2, 3, 4)", CALLBACKS), ("1", SHORT_VALUES)):
        response = database.execute(f"INSERT INTO item(a) VALUES({value})", callbacks=callbacks)
        assert response.error.name == "SQLITE_BUSY_SNAPSHOT"
    assert database.execute("INSERT INTO item(a) VALUES(2)", callbacks=CALLBACKS, expected_version=1).version
    assert database.rows("SELECT a FROM item") == [2]


@pytest.mark.parametrize("method", ["Query", "Read"])
def test_a_query_reports_whether_it_may_need_callbacks(database: Database, method: str) -> None:
    assert database.query(method, "SELECT 1", callbacks=CALLBACKS).needs_no_callbacks
    assert not database.query(method, "SELECT fold(1)", callbacks=CALLBACKS).needs_no_callbacks
    assert not database.query(method, "SELECT 1", callbacks=SHORT_VALUES).needs_no_callbacks


def test_a_snapshot_returns_rows_at_once_if_a_query_needs_no_callbacks(database: Database) -> None:
    response = database.query("Snapshot", "SELECT 1", callbacks=CALLBACKS)
    assert (list(map(plain, response.rows)), response.needs_no_callbacks) == ([1], True)


@calls_with_callbacks
def test_a_deterministic_function_is_called_once_with_values_of_each_type(database: Database, method: str) -> None:
    database.transact(pb.TransactRequest(batch={"statements": INSERTS}), COMMIT)
    query = statement("SELECT pick(a, b, c, d) FROM item")
    for kind, value in zip(("integer", "real", "text", "blob"), VALUES, strict=True):
        (call,), rows, _ = database.call_back(method, query, pb.FunctionResult(value={kind: value}))
        assert (plain(call.arguments), rows) == (VALUES, [value] * 3)


@calls_with_callbacks
def test_each_group_has_its_own_instance_of_an_aggregate(database: Database, method: str) -> None:
    database.execute("INSERT INTO item(a) VALUES (1), (2)")
    results = [pb.FunctionResult(value={"integer": value}) for value in (10, 20)]
    calls, rows, _ = database.call_back(method, statement("SELECT fold(a) FROM item GROUP BY a"), *results)
    assert [(one.function, one.method) for one in calls] == [
        (1, pb.FunctionCall.STEP),
        (1, pb.FunctionCall.FINALIZE),
    ] * 2
    assert calls[0].instance == calls[1].instance != calls[2].instance == calls[3].instance
    assert rows == [10, 20]


@calls_with_callbacks
def test_a_failed_function_fails_its_statement(database: Database, method: str) -> None:
    calls, rows, error = database.call_back(
        method, statement("SELECT pick(1, 2, 3, 4)"), pb.FunctionResult(failed=True)
    )
    assert (len(calls), rows, error.name) == (1, [], "SQLITE_ERROR")


@calls_with_callbacks
def test_the_limits_of_a_client_apply_to_its_statement(database: Database, method: str) -> None:
    query = statement("SELECT length(randomblob(2000))")
    assert database.call_back(method, query, callbacks=SHORT_VALUES)[2].name == "SQLITE_TOOBIG"
    assert database.call_back(method, query)[1] == [2000]


def test_temporary_objects_outlast_their_hold_only_in_a_copy(database: Database) -> None:
    definitions = [
        statement("CREATE TEMP TABLE note AS SELECT 7 AS a"),
        statement("CREATE TEMP TRIGGER noted AFTER DELETE ON note BEGIN SELECT 1; END"),
    ]
    select = pb.TransactRequest(execute=statement("SELECT a FROM note"), uses_temporary=True)
    with database.client.open_stream("HoldTemporary") as hold:
        hold.send(pb.HoldTemporaryRequest(database=database.name))
        hold_id = next(hold).temporary_id
        _, created, copied, _ = database.transact(
            pb.TransactRequest(batch={"statements": definitions}, uses_temporary=True),
            pb.TransactRequest(copy_temporary={}),
            pb.TransactRequest(commit={"temporary_id": hold_id}),
        )
        assert created.temporary_written
        assert created.temporary_objects == pb.TemporaryObjects(names=["note", "noted"], has_triggers=True)
        begun, selected, _ = database.transact(select, pb.TransactRequest(rollback={}), temporary_id=hold_id)
        assert (begun.supports_temporary, begun.temporary_lost, plain(selected.result.rows[0])) == (True, False, 7)
    eventually(lambda: database.transact(temporary_id=hold_id)[0].temporary_lost, "the release of the objects")
    assert database.transact(select, temporary_id=hold_id)[1].error.reason == pb.TEMPORARY_LOST
    begun, selected = database.transact(select, temporary_id=hold_id, temporary_copy=copied.temporary_copy)
    assert (begun.temporary_lost, plain(selected.result.rows[0])) == (False, 7)


@pytest.mark.parametrize("enforced", [True, False])
def test_a_database_is_created_with_its_default_for_foreign_keys(
    client: SqlClient, database_name: str, enforced: bool
) -> None:
    client.call("CreateDatabase", pb.CreateDatabaseRequest(name=database_name, foreign_keys=enforced))
    assert client.query(database_name, "PRAGMA foreign_keys", connection=pb.Connection()) == [enforced]


def test_a_conditional_drop_keeps_a_database_that_was_written(client: SqlClient, database: Database) -> None:
    unwritten = f"{database.name}_unwritten"
    client.call("CreateDatabase", pb.CreateDatabaseRequest(name=unwritten))
    for name in (database.name, unwritten):
        client.call("DropDatabase", pb.DropDatabaseRequest(name=name, if_unwritten=True))
    names = {one.name for one in client.call("ListDatabases", pb.ListDatabasesRequest()).databases}
    assert names & {database.name, unwritten} == {database.name}


def test_a_restore_takes_effect_once_under_its_idempotency_key(database: Database) -> None:
    data = database.backup()
    version = database.execute("INSERT INTO item(a) VALUES(1)").version
    begin = {"size_bytes": len(data), "idempotency_key": f"{version}:restore"}
    for value in (2, 3):
        assert database.restore(data, sha256(data).digest(), **begin).version > version
        database.execute(f"INSERT INTO item(a) VALUES({value})")
    assert database.rows("SELECT a FROM item") == [2, 3]


def test_a_restore_with_a_wrong_size_or_digest_changes_nothing(database: Database) -> None:
    data = database.backup()
    database.execute("INSERT INTO item(a) VALUES(1)")
    for fields, named in (({"size_bytes": 12345}, "12345"), ({"digest": bytes(32)}, "SHA-256")):
        error = database.restore(data, **fields).error
        assert (error.code, error.name, error.offset) == (1, "SQLITE_ERROR", -1)
        assert named in error.message
    assert database.rows("SELECT a FROM item") == [1]


def test_a_restore_times_out_behind_a_running_transaction(database: Database) -> None:
    data = database.backup()
    with database.client.open_stream("Transact") as writer:
        writer.send(pb.TransactRequest(begin={"database": database.name}))
        writer.send(pb.TransactRequest(execute=statement(ENDLESS)))
        assert next(writer).open
        error = database.restore(data).error
    assert (error.name, error.reason) == ("SQLITE_BUSY", pb.LOCK_TIMEOUT)
    assert database.restore(data).version


def test_the_number_of_concurrent_uploads_is_limited(database: Database) -> None:
    begin = pb.RestoreRequest(begin={"database": database.name})
    with ExitStack() as stack:
        uploads = [stack.enter_context(database.client.open_stream("Restore")) for _ in range(MAX_UPLOADS)]
        for upload in uploads:
            upload.send(begin)
            assert not next(upload).HasField("error")
        with pytest.raises(RpcFailed, match="RESOURCE_EXHAUSTED: etcdserver: too many requests"):
            list(database.client.bidi_stream("Restore", iter([begin])))
        for upload in uploads:  # a refused commit frees its slot before the next test starts
            upload.send(pb.RestoreRequest(commit={"sha256": bytes(32)}))
            assert next(upload).HasField("error")

"""The gRPC SQL service on a real server, as used from other languages, field by field."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from hashlib import sha256
from queue import SimpleQueue
from threading import Event
from typing import Any

import pytest
from msgpack import unpackb

from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.sql.service.keyspace import KEYSPACE_DATABASE
from harness.etcd_client import TIMEOUT_S, RpcFailed
from harness.processes import Cluster
from tests.kit.clients.sql_client import SqlClient
from tests.kit.simulation.sql_cluster import plain, statement
from tests.sql.service.sample_queries import ENDLESS, VALUES

pytestmark = pytest.mark.process

NAME = "shop"
SWITCHES = ("foreign_keys", "recursive_triggers", "ignore_check_constraints", "legacy_alter_table")
COUNTS = ("last_insert_rowid", "changes", "total_changes")


@pytest.fixture(scope="module")
def client() -> Iterator[SqlClient]:
    with Cluster(size=1) as cluster:
        client = SqlClient(cluster.start().members[0].address.client)
        client.call("CreateDatabase", pb.CreateDatabaseRequest(name=NAME))
        client.execute(NAME, "CREATE TABLE item(id INTEGER PRIMARY KEY, a REAL, b TEXT, c BLOB)")
        yield client
        client.close()


def execute(client: SqlClient, sql_message: pb.Statement, **fields: Any) -> tuple[Any, list[pb.Row]]:
    response = client.call("Execute", pb.ExecuteRequest(database=NAME, statements=[sql_message], **fields))
    return response, [row for result in response.results for row in result.rows]


def query(client: SqlClient, sql_message: pb.Statement, **fields: Any) -> tuple[Any, list[pb.Row]]:
    request = pb.QueryRequest(database=NAME, statement=sql_message, **fields)
    chunks = list(client.stream("Query", request))
    return chunks[-1], [row for chunk in chunks for row in chunk.rows]


def read(client: SqlClient, sql_message: pb.Statement, **fields: Any) -> tuple[Any, list[pb.Row]]:
    response = client.call("Read", pb.QueryRequest(database=NAME, statement=sql_message, **fields))
    return response, list(response.rows)


def snapshot(client: SqlClient, sql_message: pb.Statement, **fields: Any) -> tuple[Any, list[pb.Row]]:
    request = pb.QueryRequest(database=NAME, statement=sql_message, **fields)
    *chunks, last = client.bidi_stream("Snapshot", iter([request]))
    assert last.done
    return chunks[-1], [row for chunk in chunks for row in chunk.rows]


def transact(client: SqlClient, sql_message: pb.Statement, **fields: Any) -> tuple[Any, list[pb.Row]]:
    begin = pb.TransactRequest.Begin(database=NAME, **fields)
    requests = [pb.TransactRequest(begin=begin), pb.TransactRequest(execute=sql_message)]
    _, response = client.transact(iter(requests))
    return response, list(response.result.rows)


def transact_later(client: SqlClient, sql_message: pb.Statement, **fields: Any) -> tuple[Any, list[Any]]:
    begin = pb.TransactRequest.Begin(database=NAME)
    requests = [pb.TransactRequest(begin=begin), pb.TransactRequest(execute=sql_message, **fields)]
    _, response = client.transact(iter(requests))
    return response, list(response.result.rows)


Way = Callable[..., tuple[Any, list[pb.Row]]]
every_way = pytest.mark.parametrize("way", [execute, query, read, snapshot, transact, transact_later])


@every_way
def test_values_of_each_type_round_trip(client: SqlClient, way: Way) -> None:
    run_statement = partial(way, client)
    assert [plain(row) for row in run_statement(statement("SELECT ?, ?, ?, ?", VALUES))[1]] == [VALUES]
    named = dict(zip("abcd", VALUES, strict=True))
    assert [plain(row) for row in run_statement(statement("SELECT :a, :b, :c, :d", named))[1]] == [VALUES]


@every_way
def test_connection_settings_apply_to_a_call(client: SqlClient, way: Way) -> None:
    for name in SWITCHES:
        for value in (True, False):
            connection = pb.Connection(**{name: value})
            _, rows = way(client, statement(f"PRAGMA {name}"), connection=connection)
            assert [plain(row) for row in rows] == [int(value)], name
    for is_on, mode in (True, 1), (False, 2):
        _, rows = way(client, statement("PRAGMA secure_delete"), connection=pb.Connection(secure_delete=is_on))
        assert [plain(row) for row in rows] == [mode]
    counts = dict(zip(COUNTS, (3, 4, 5), strict=True))
    sql_message = statement("SELECT last_insert_rowid(), changes(), total_changes()")
    connection = pb.Connection(**counts, qualify_columns=True, own_versions=2, busy_timeout_ms=5000)
    _, rows = way(client, sql_message, connection=connection)
    assert [plain(row) for row in rows] == [(3, 4, 5)]


@pytest.mark.parametrize("way", [execute, query, snapshot])
def test_a_call_is_interrupted_at_its_timeout(client: SqlClient, way: Way) -> None:
    response, _ = way(client, statement(ENDLESS), timeout_ms=50)
    assert response.error.name == "SQLITE_INTERRUPT"


@every_way
def test_an_error_has_its_offset_in_the_statement(client: SqlClient, way: Way) -> None:
    response, _ = way(client, statement("SELECT 1, price"))
    assert (response.error.code, response.error.name) == (1, "SQLITE_ERROR")
    assert (response.error.message, response.error.offset) == ("no such column: price", 10)


def test_a_failed_statement_is_identified_by_its_index_with_and_without_each(client: SqlClient) -> None:
    sql_message = ["INSERT INTO item(b) VALUES('x')", "INSERT INTO nowhere VALUES(1)"]
    response = client.execute(NAME, *sql_message)
    assert (response.error.statement, response.error.name) == (1, "SQLITE_ERROR")
    assert client.query(NAME, "SELECT count(*) FROM item WHERE b = 'x'") == [0]
    response = client.execute(NAME, *sql_message, each=True)
    (refused,) = response.refused
    assert (refused.statement, refused.code, refused.name) == (1, 1, "SQLITE_ERROR")
    assert (refused.message, refused.offset) == ("no such table: nowhere", -1)
    assert client.query(NAME, "SELECT count(*) FROM item WHERE b = 'x'") == [1]


def test_a_write_can_be_conditional_on_the_database_version(client: SqlClient) -> None:
    seen, _ = read(client, statement("SELECT * FROM item"))
    insert = statement("INSERT INTO item(a) VALUES(?) RETURNING a", (0.5,))
    response, _ = execute(client, insert, expected_version=seen.version)
    assert response.results[0].columns[0].declared_type == "REAL"
    response, _ = execute(client, insert, expected_version=seen.version)
    assert response.error.name == "SQLITE_BUSY_SNAPSHOT"


def test_a_write_can_be_conditional_on_the_tables_that_were_read(client: SqlClient) -> None:
    client.execute(NAME, "CREATE TABLE other(a)")
    seen, _ = read(client, statement("SELECT * FROM item"))
    reads = [pb.Read(version=seen.version, tables=["item"])]
    begin = pb.TransactRequest(begin=pb.TransactRequest.Begin(database=NAME, reads=reads, anew=True))
    client.execute(NAME, "INSERT INTO other VALUES(1)")
    assert next(client.transact(iter([begin]))).reads_hold
    insert = statement("INSERT INTO item(b) VALUES('seen')")
    assert execute(client, insert, reads=reads)[0].version
    assert execute(client, insert, reads=reads)[0].error.name == "SQLITE_BUSY_SNAPSHOT"
    assert not next(client.transact(iter([begin]))).reads_hold


def test_a_part_of_a_blob_is_written_in_a_transaction(client: SqlClient) -> None:
    part = {"table": "item", "column": "c", "rowid": 1000, "offset": 2, "data": b"xy"}
    requests = [
        pb.TransactRequest(begin=pb.TransactRequest.Begin(database=NAME)),
        pb.TransactRequest(execute=statement("INSERT INTO item(id, c) VALUES(1000, zeroblob(5))")),
        pb.TransactRequest(write_blob=pb.TransactRequest.WriteBlob(**part)),
        pb.TransactRequest(commit=pb.TransactRequest.Commit()),
    ]
    assert not any(response.HasField("error") for response in client.transact(iter(requests)))
    response, rows = query(client, statement("SELECT c FROM item WHERE id = 1000"))
    assert plain(rows[0]) == b"\0\0xy\0"
    assert response.columns[0].declared_type == "BLOB"


def test_begin_must_be_the_first_request_and_cannot_be_repeated(client: SqlClient) -> None:
    begin = pb.TransactRequest(begin=pb.TransactRequest.Begin(database=NAME))
    execute = pb.TransactRequest(execute=statement("SELECT 1"))
    (early,) = client.transact(iter([execute]))
    assert "begin" in early.error.message
    _, again, unharmed = client.transact(iter([begin, begin, execute]))
    assert "begins once" in again.error.message
    assert unharmed.result.rows


def test_rows_are_packed_on_request(client: SqlClient) -> None:
    response, _ = transact(client, statement("SELECT ?, ?, ?, ?", VALUES), packs_rows=True)
    packed = response.result.packed_rows
    assert [tuple(row) for chunk in packed for row in unpackb(chunk)] == [VALUES]
    for way in (query, snapshot):
        response, _ = way(client, statement("SELECT ?, ?, ?, ?", VALUES), packs_rows=True)
        assert [tuple(row) for row in unpackb(response.packed_rows)] == [VALUES]


def test_a_snapshot_reports_its_reads_and_serves_only_one_user_database(client: SqlClient) -> None:
    response, _ = snapshot(client, statement("SELECT a FROM item"))
    assert (response.columns[0].declared_type, list(response.tables.names)) == ("REAL", ["item"])
    own, other = (pb.QueryRequest(database=name, statement=statement("SELECT 1")) for name in (NAME, KEYSPACE_DATABASE))
    (referral,) = client.bidi_stream("Snapshot", iter([other]))
    assert referral.unfinished
    with pytest.raises(RpcFailed, match=r"ABORTED: .*no longer available"):
        list(client.bidi_stream("Snapshot", iter([own, other])))


def test_a_pipelined_transaction_returns_rows(client: SqlClient) -> None:
    assert [plain(row) for row in transact(client, statement("SELECT 1"), pipelined=True)[1]] == [1]


@pytest.mark.parametrize("way", [query, read, snapshot])
def test_a_query_can_set_its_consistency_and_row_limit(client: SqlClient, way: Way) -> None:
    ten = ENDLESS.replace("FROM n)", "FROM n LIMIT 10)").replace("max(i)", "i")
    for consistency, staleness_ms in ((pb.BOUNDED, 1000), (pb.LOCAL, 0)):
        fields = {"consistency": consistency, "max_staleness_ms": staleness_ms, "max_rows": 3}
        assert [plain(row) for row in way(client, statement(ten), **fields)[1]] == [1, 2, 3]


def test_a_database_is_created_with_its_quota(client: SqlClient) -> None:
    client.call("CreateDatabase", pb.CreateDatabaseRequest(name="small", quota_bytes=1 << 17))
    listed = client.call("ListDatabases", pb.ListDatabasesRequest()).databases
    assert {one.name: one.quota_bytes for one in listed}["small"] == 1 << 17
    client.execute("small", "CREATE TABLE large(value)")
    response = client.execute("small", "INSERT INTO large VALUES(zeroblob(200000))")
    assert response.error.name == "SQLITE_FULL"


@pytest.mark.parametrize("way", [execute, transact])
def test_rows_affected_sums_all_parameter_sets_and_changes_counts_the_last(client: SqlClient, way: Way) -> None:
    response, _ = way(client, statement("INSERT INTO item(b) VALUES(?)", ("m",), ("n",)))
    result = response.results[0] if way is execute else response.result
    assert (result.rows_affected, result.changes, result.total_changes) == (2, 1, 2)


def test_databases_are_created_and_dropped_by_name(client: SqlClient) -> None:
    create = pb.CreateDatabaseRequest(name="brief")
    client.call("CreateDatabase", create)
    with pytest.raises(RpcFailed, match="ALREADY_EXISTS"):
        client.call("CreateDatabase", create)
    create.if_absent = True
    client.call("CreateDatabase", create)
    client.call("SetQuota", pb.SetQuotaRequest(name="brief", quota_bytes=1 << 20))
    client.call("DropDatabase", pb.DropDatabaseRequest(name="brief"))
    with pytest.raises(RpcFailed, match="NOT_FOUND"):
        client.call("DropDatabase", pb.DropDatabaseRequest(name="brief"))
    client.call("DropDatabase", pb.DropDatabaseRequest(name="brief", if_exists=True))


@pytest.mark.core
def test_a_backup_is_a_sqlite_file_with_its_checksum(client: SqlClient) -> None:
    chunks = list(client.stream("Backup", pb.BackupRequest(database=NAME)))
    data = b"".join(chunk.data for chunk in chunks)
    assert data.startswith(b"SQLite format 3\0")
    assert chunks[-1].sha256 == sha256(data).digest()


@pytest.mark.core
def test_an_idempotency_key_deduplicates_and_must_start_with_a_version(client: SqlClient) -> None:
    (listed,) = [one for one in client.call("ListDatabases", pb.ListDatabasesRequest()).databases if one.name == NAME]
    key, insert = f"{listed.version}:mine", "INSERT INTO item(b) VALUES('once')"
    for _ in range(2):
        assert not client.execute(NAME, insert, idempotency_key=key).HasField("error")
    assert client.query(NAME, "SELECT count(*) FROM item WHERE b = 'once'") == [1]
    with pytest.raises(RpcFailed, match=r"INVALID_ARGUMENT: .*idempotency key"):
        client.execute(NAME, insert, idempotency_key="mine")
    # The request has already finished.
    client.call("Interrupt", pb.InterruptRequest(database=NAME, idempotency_key=key))


def test_a_client_can_roll_back_its_transaction(client: SqlClient) -> None:
    insert = statement("INSERT INTO item(a) VALUES(0.25) RETURNING a")
    requests = [
        pb.TransactRequest(begin=pb.TransactRequest.Begin(database=NAME)),
        pb.TransactRequest(execute=insert),
        pb.TransactRequest(rollback=pb.TransactRequest.Rollback()),
    ]
    _, inserted, ended = client.transact(iter(requests))
    assert inserted.result.columns[0].declared_type == "REAL"
    assert not ended.open
    assert client.query(NAME, "SELECT count(*) FROM item WHERE a = 0.25") == [0]


@pytest.mark.core
def test_several_queries_see_one_snapshot(client: SqlClient) -> None:
    named = dict(zip("abcd", VALUES, strict=True))
    more = [statement("SELECT ?, ?, ?, ?", VALUES), statement("SELECT :a, :b, :c, :d", named)]
    response, _ = read(client, statement("SELECT 1"), more=more)
    assert [[plain(row) for row in one.rows] for one in response.more] == [[VALUES], [VALUES]]


def test_an_idle_transaction_is_aborted_for_another_writer(client: SqlClient) -> None:
    deleted = Event()

    def requests() -> Iterator[pb.TransactRequest]:
        yield pb.TransactRequest(begin=pb.TransactRequest.Begin(database=NAME, timeout_ms=50))
        yield pb.TransactRequest(execute=statement("DELETE FROM item"))
        assert deleted.wait(TIMEOUT_S)
        assert client.execute(NAME, "INSERT INTO item(b) VALUES('y')").version
        yield pb.TransactRequest(commit=pb.TransactRequest.Commit())

    client.execute(NAME, "INSERT INTO item(b) VALUES('z')")
    responses = client.transact(requests())
    assert next(responses).open
    assert next(responses).result.rows_affected
    deleted.set()
    (lost,) = responses
    assert lost.error.name == "SQLITE_ABORT"  # not SQLITE_ABORT_ROLLBACK, after which a client may replay
    assert client.query(NAME, "SELECT count(*) FROM item WHERE b IN ('y', 'z')") == [2]


def test_read_refers_large_or_slow_queries_to_the_streaming_call(client: SqlClient) -> None:
    much = statement("SELECT zeroblob(3000000)")
    for sql_message in much, statement(ENDLESS):
        response, rows = read(client, sql_message, timeout_ms=50)
        assert response.unfinished
        assert not rows
    assert len(plain(query(client, much)[1][0])) == 3_000_000


def test_a_local_list_has_the_applied_databases(client: SqlClient) -> None:
    assert NAME in [one.name for one in client.call("ListDatabases", pb.ListDatabasesRequest(local=True)).databases]


def test_only_transactions_compute_a_case_sensitive_like_and_they_do_not_call_the_client(client: SqlClient) -> None:
    like = pb.Function(name="like", argument_count=2, deterministic=True, is_case_sensitive_like=True)
    callbacks, select = pb.Callbacks(functions=[like]), statement("SELECT 'a' LIKE 'A', 'a' LIKE 'a'")
    assert execute(client, select, callbacks=callbacks)[0].error.name == "SQLITE_BUSY_SNAPSHOT"
    for way in query, read:
        response, rows = way(client, select, callbacks=callbacks)
        assert (response.needs_no_callbacks, rows) == (False, [])
    assert [plain(row) for row in snapshot(client, select, callbacks=callbacks)[1]] == [(0, 1)]
    request = pb.TransactRequest(execute_with_callbacks={"statement": select, "callbacks": callbacks})
    _, response = client.transact(iter([pb.TransactRequest(begin={"database": NAME}), request]))
    assert [plain(row) for row in response.result.rows] == [(0, 1)]


@pytest.mark.parametrize(("parameter", "values"), [({"position": 1}, (7, "")), ({"name": "b"}, {"a": 7, "b": ""})])
def test_the_parts_of_a_parameter_are_joined(client: SqlClient, parameter: dict[str, Any], values: Any) -> None:
    requests = [
        pb.TransactRequest(begin={"database": NAME}),
        pb.TransactRequest(value_part={**parameter, "data": b"x", "more": [{**parameter, "data": b"y"}]}),
        pb.TransactRequest(value_part={**parameter, "data": b"z"}),
        pb.TransactRequest(execute=statement("SELECT :a, :b", values)),
    ]
    *_, response = client.transact(iter(requests))
    assert [plain(row) for row in response.result.rows] == [(7, "xyz")]


def test_a_snapshot_advances_until_a_table_that_it_has_read_changes(client: SqlClient) -> None:
    client.execute(NAME, "CREATE TABLE early(a)", "CREATE TABLE late(a)")
    requests = SimpleQueue()
    responses = client.bidi_stream("Snapshot", iter(requests.get, None))

    def count(table: str, **fields: Any) -> tuple[Any, Any]:
        requests.put(pb.QueryRequest(database=NAME, statement=statement(f"SELECT count(*) FROM {table}"), **fields))
        return next(responses), next(responses)

    try:
        first, done = count("early")
        reads = [pb.Read(version=first.version, tables=["early"])]
        client.execute(NAME, "INSERT INTO late VALUES(1)")
        advanced, _ = count("late", reads=reads)
        assert (plain(advanced.rows[0]), advanced.has_newer_version) == (1, False)
        client.execute(NAME, "INSERT INTO early VALUES(1)")
        kept, _ = count("early", reads=reads)
        assert (plain(kept.rows[0]), kept.has_newer_version) == (0, True)
        for snapshot_id, is_known in (done.snapshot_id, True), (b"unknown", False):
            interrupt = pb.InterruptRequest(database=NAME, snapshot_id=snapshot_id)
            assert client.call("Interrupt", interrupt).has_snapshot == is_known
    finally:
        requests.put(None)


def test_a_resumed_snapshot_reads_only_unchanged_tables(client: SqlClient) -> None:
    client.execute(NAME, "CREATE TABLE quiet(a)", "CREATE TABLE busy(a)")
    lost, _ = snapshot(client, statement("SELECT * FROM quiet"))
    client.execute(NAME, "INSERT INTO busy VALUES(1)")
    resumed, _ = snapshot(client, statement("SELECT * FROM quiet"), resumed_version=lost.version)
    assert (resumed.version, resumed.schema_header) == (lost.version, lost.schema_header)
    with pytest.raises(RpcFailed, match="ABORTED"):
        snapshot(client, statement("SELECT * FROM busy"), resumed_version=lost.version)


@pytest.mark.parametrize("call", ["Execute", "begin", "later"])
@pytest.mark.parametrize("has_read_default", [False, True])
def test_restored_foreign_keys_do_not_cascade_a_drop(client: SqlClient, call: str, has_read_default: bool) -> None:
    name = f"keys-{call.lower()}-{has_read_default:d}"
    client.call("CreateDatabase", pb.CreateDatabaseRequest(name=name, foreign_keys=True))
    tables = "CREATE TABLE parent(id INTEGER PRIMARY KEY)", "CREATE TABLE child(a REFERENCES parent ON DELETE CASCADE)"
    client.execute(name, *tables, "INSERT INTO parent VALUES(1)", "INSERT INTO child VALUES(1)")
    connection, drop = pb.Connection(foreign_keys=True, has_read_default_keys=has_read_default), "DROP TABLE parent"
    if call == "Execute":
        client.execute(name, drop, connection=connection)
    else:
        begin = pb.TransactRequest(begin={"database": name, "connection": connection if call == "begin" else None})
        request = pb.TransactRequest(execute=statement(drop), connection=connection if call == "later" else None)
        list(client.transact(iter([begin, request, pb.TransactRequest(commit={})])))
    assert client.query(name, "SELECT name FROM sqlite_schema WHERE name = 'parent'") == []
    assert client.query(name, "SELECT count(*) FROM child") == [int(has_read_default)]

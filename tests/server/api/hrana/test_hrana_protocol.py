"""The requests of Hrana, on real servers."""

from __future__ import annotations

import json
import math
import socket
import urllib.request
from contextlib import closing, suppress
from http.client import HTTPConnection, IncompleteRead

import pytest

from tests.server.api.hrana.hrana_client import (
    CLOSE,
    HranaStream,
    StatementFailed,
    decode_rows,
    execute,
    stmt,
    transaction_steps,
)
from tests.server.api.sql_http.http_client import OPENER, send_request

pytestmark = pytest.mark.process

INSERT = "INSERT INTO t (name) VALUES (?)"
NAMES = "SELECT name FROM t ORDER BY id"
WIDE_ROWS = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ?) SELECT i, printf('%1000d', i) FROM n"


def codes(batch_result):
    return [error and error["code"] for error in batch_result["step_errors"]]


@pytest.mark.core
def test_the_url_names_the_database_and_the_default_is_created(follower, database, stream):
    assert [send_request(follower, path).status for path in ("/v2", "/v3", "/v3-protobuf")] == [200, 200, 404]
    assert HranaStream([follower]).rows("SELECT count(*) FROM sqlite_schema") == [(0,)]
    assert HranaStream([follower], x_namespace=database).rows(NAMES) == []
    assert HranaStream([follower], f"{database}/").rows(NAMES) == []
    assert HranaStream([follower], "missing").error_code("SELECT 1") == "DATABASE_NOT_FOUND"
    assert HranaStream([follower], database, x_namespace="main").post("v2/pipeline", requests=[]).status == 400
    assert send_request(follower, "/hrana/v2/pipeline/x", {}).json()["code"] == "NOT_FOUND"


@pytest.mark.core
def test_values_and_parameters_keep_their_types(stream):
    values = (None, -(2**63), 2**63 - 1, 0.1, 2.0, 'é"\n\u2028😀', b"", b"\xff\x00")
    (row,) = stream.rows(f"SELECT {', '.join('?' * len(values))}", values)
    assert [(type(value), value) for value in row] == [(type(value), value) for value in values]
    assert stream.rows("SELECT 1e999, -1e999") == [(math.inf, -math.inf)]
    assert stream.rows("SELECT :a, @a, $b, :a, ':c'", {":a": 1, "@a": 2, "b": 3}) == [(1, 2, 3, 1, ":c")]
    assert stream.error_code("SELECT :a, :b", {"a": 1}) == "ARGS_INVALID"
    assert stream.rows("SELECT :a", {"a": 1, "surplus": 2}) == [(1,)]  # programs may depend on this
    assert stream.error_code("SELECT ?", (1, 2)) == "SQLITE_RANGE"
    assert stream.error_code("-- nothing") == "SQL_NO_STATEMENT"
    assert stream.error_code("INSERT INTO t VALUES (1, 'a'); SELECT 1") == "SQLITE_MISUSE"
    assert stream.rows(NAMES) == []


def test_a_pipeline_continues_after_an_error_and_reports_sqlite_codes(stream):
    silent = {"type": "execute", "stmt": {"sql": NAMES, "want_rows": False}}
    first, second, third = stream.pipeline(execute(f"{INSERT} RETURNING id", ["a"]), execute(INSERT, ["a"]), silent)
    result = first["response"]["result"]
    assert (decode_rows(result), result["affected_row_count"], result["last_insert_rowid"]) == ([(1,)], 1, "1")
    assert second["error"] == {
        "message": "UNIQUE constraint failed: t.name",
        "code": "SQLITE_CONSTRAINT",
        "extended_code": "SQLITE_CONSTRAINT_UNIQUE",
    }
    assert third["response"]["result"]["cols"] == [{"name": "name", "decltype": "VARCHAR(9)"}]
    assert third["response"]["result"]["rows"] == []
    assert stream.rows("PRAGMA foreign_keys") == [(1,)]
    assert stream.pipeline(CLOSE, execute("SELECT 1"))[1]["error"]["code"] == "STREAM_CLOSED"


@pytest.mark.core
def test_transactions_follow_sqlite(cluster, database, stream):
    other = HranaStream(cluster.endpoints, database)
    assert [stream.error_code(sql) for sql in ("COMMIT", "ROLLBACK")] == ["SQLITE_ERROR"] * 2
    for sql in ("BEGIN", "INSERT INTO t VALUES (1, 'a')", "SAVEPOINT s", "DELETE FROM t", "ROLLBACK TO s"):
        stream.rows(sql)
    assert (stream.is_autocommit, other.rows(NAMES)) == (False, [])
    stream.rows("COMMIT")
    for begin in ("BEGIN TRANSACTION READONLY", "begin readonly;"):
        stream.rows(begin)
        before = stream.rows(NAMES)
        other.rows(INSERT, [begin])
        assert (stream.rows(NAMES), stream.error_code(INSERT, ["b"])) == (before, "SQLITE_READONLY")
        assert stream.error_code("BEGIN") == "SQLITE_ERROR"
        stream.rows("COMMIT")
    stream.pipeline(execute("BEGIN IMMEDIATE"), execute("DELETE FROM t"), CLOSE)
    other.rows("PRAGMA busy_timeout = 0")
    other.rows(INSERT, ["b"])
    assert len(other.rows(NAMES)) == 4


@pytest.mark.core
def test_a_batch_evaluates_its_conditions(stream):
    ok, error = {"type": "ok", "step": 0}, {"type": "error", "step": 1}
    conditions = [
        {"type": "and", "conds": [ok, error, {"type": "is_autocommit"}]},
        {"type": "not", "cond": ok},
        {"type": "or", "conds": [{"type": "ok", "step": 3}, {"type": "error", "step": 3}]},
    ]
    steps = [{"stmt": stmt("SELECT 1")}, {"stmt": stmt("SELECT x")}]
    result = stream.batch([*steps, *({"stmt": stmt("SELECT 2"), "condition": condition} for condition in conditions)])
    assert [step and decode_rows(step) for step in result["step_results"]] == [[(1,)], None, [(2,)], None, None]
    assert codes(result) == [None, "SQLITE_ERROR", None, None, None]


def test_a_transactional_batch_is_one_execute_call(cluster, database, stream):
    def calls(method):
        lines = send_request(cluster.endpoints[0], "/metrics").text.splitlines()
        return next(float(line.split()[-1]) for line in lines if "started_total" in line and f'"{method}"' in line)

    direct, before = HranaStream(cluster.endpoints[:1], database), (calls("Execute"), calls("Transact"))
    direct.request({"type": "store_sql", "sql_id": 7, "sql": INSERT})
    result = direct.batch(transaction_steps(stmt(7, ["a"]), stmt(7, ["b"]), stmt(NAMES)))
    assert (calls("Execute"), calls("Transact")) == (before[0] + 1, before[1])
    assert [step and step["last_insert_rowid"] for step in result["step_results"]] == [None, "1", "2", None, None, None]
    assert decode_rows(result["step_results"][3]) == [("a",), ("b",)]
    failed = direct.batch(transaction_steps(stmt(7, ["c"]), stmt(7, ["a"]), stmt(NAMES)))
    assert codes(failed) == [None, None, "SQLITE_CONSTRAINT", None, None, None]
    assert [step is not None for step in failed["step_results"]] == [True, True, False, False, False, True]
    assert direct.rows(NAMES) == [("a",), ("b",)]


def test_stored_sql_and_sequences(stream):
    store = {
        "type": "store_sql",
        "sql_id": 1,
        "sql": "INSERT INTO t VALUES (1, ';'); SELECT 1; SELECT x; DELETE FROM t",
    }
    results = stream.pipeline(store, store, {"type": "sequence", "sql_id": 1}, {"type": "close_sql", "sql_id": 1})
    assert [result.get("error", {}).get("code") for result in results] == [None, "SQL_EXISTS", "SQLITE_ERROR", None]
    assert (stream.rows(NAMES), stream.error_code(1)) == ([(";",)], "SQL_NOT_FOUND")
    results = stream.pipeline(*({**store, "sql_id": number} for number in range(1001)))
    assert [result["type"] for result in results] == ["ok"] * 1000 + ["error"]


@pytest.mark.parametrize("begin", ["SELECT 1", "BEGIN", "BEGIN IMMEDIATE"])
def test_describe_does_not_run_the_statement(stream, begin):
    stream.rows(begin)
    for _ in range(4):  # a repeated query takes other paths
        assert stream.describe("SELECT name, id + ?2 AS x FROM t WHERE id = :id") == {
            "params": [{"name": None}, {"name": "?2"}, {"name": ":id"}],
            "cols": [{"name": "name", "decltype": "VARCHAR(9)"}, {"name": "x", "decltype": None}],
            "is_explain": False,
            "is_readonly": True,
        }
    written = stream.describe("INSERT INTO t VALUES (1, 'a') RETURNING name")
    assert ([column["name"] for column in written["cols"]], written["is_readonly"]) == (["name"], False)
    for sql in ("DROP TABLE t", "PRAGMA user_version = 3", "PRAGMA foreign_keys = off", "COMMIT", "VACUUM"):
        assert stream.describe(sql)["cols"] == []
    assert stream.describe("EXPLAIN QUERY PLAN SELECT 1")["is_explain"]
    assert len(stream.describe("PRAGMA table_info(t)")["cols"]) == 6
    assert (stream.rows(NAMES), stream.rows("PRAGMA user_version")) == ([], [(0,)])
    with pytest.raises(StatementFailed, match="no such table"):
        stream.describe("SELECT * FROM later")
    stream.rows("CREATE TABLE later (a REAL)")
    assert stream.describe("SELECT * FROM later")["cols"] == [{"name": "a", "decltype": "REAL"}]


@pytest.mark.parametrize("begin", ["SELECT 1", "BEGIN"])
def test_large_results_are_streamed_by_any_member(stream, begin):
    stream.rows(begin)
    for _ in range(3):
        entries = stream.cursor([{"stmt": stmt(WIDE_ROWS, [600])}, {"stmt": stmt("SELECT x")}])
        assert [entry["type"] for entry in entries] == ["step_begin", *["row"] * 600, "step_end", "step_error"]
        assert [number for number, _ in stream.rows(WIDE_ROWS, [600])] == list(range(1, 601))


@pytest.mark.long
def test_a_query_that_fails_halfway_is_never_complete(stream):
    failing = f"SELECT *, abs(-9223372036854775807 - (i = ?)) FROM ({WIDE_ROWS})"
    assert stream.error_code(failing, [3, 5]) == "SQLITE_ERROR"
    assert stream.cursor([{"stmt": stmt(failing, [2000, 2000])}])[-1]["type"] == "step_error"
    try:
        assert stream.error_code(failing, [2000, 2000]) == "SQLITE_ERROR"
    except (IncompleteRead, ConnectionError):  # rows were already sent
        assert stream.error_code("SELECT 1") == "BATON_REUSED"


def test_a_stream_continues_while_its_cursor_is_unread(follower, database, stream):
    body = json.dumps({"batch": {"steps": [{"stmt": stmt(WIDE_ROWS, [3000])}]}}).encode()
    with OPENER.open(urllib.request.Request(f"http://{follower}/hrana/{database}/v3/cursor", body)) as response:
        stream.pipeline(CLOSE)
        stream.baton = json.loads(response.readline())["baton"]
        assert stream.pipeline(execute(INSERT, ["a"]), CLOSE)[0]["type"] == "ok"
        assert len(response.readlines()) == 3002


@pytest.mark.core
def test_a_baton_is_used_once_and_only_for_its_database(cluster, stream):
    elsewhere = HranaStream(cluster.endpoints)
    for elsewhere.baton in (stream.baton, "", "é", "A" * 120):
        assert elsewhere.post("v2/pipeline", requests=[]).json()["code"] == "BATON_INVALID"
    stream.rows("BEGIN IMMEDIATE")
    used = stream.baton
    stream.rows(INSERT, ["a"])
    stream.baton = used
    assert [stream.error_code(sql) for sql in ("SELECT 1", "ROLLBACK TO s", "COMMIT")] == ["BATON_REUSED"] * 3
    stream.rows("ROLLBACK")
    used = stream.baton
    stream.pipeline(execute(INSERT, ["b"]), CLOSE)
    stream.baton = used
    assert stream.error_code(INSERT, ["c"]) == "BATON_REUSED"
    assert stream.rows(NAMES) == [("b",)]


def test_a_client_that_gives_up_leaves_no_transaction(cluster, database, stream):
    stream.rows("BEGIN IMMEDIATE")
    for endpoint in cluster.endpoints:
        waiting = HranaStream(cluster.endpoints[:1], database)
        waiting.rows("SELECT 1")
        with closing(HTTPConnection(endpoint, timeout=60)) as connection:
            body = json.dumps({"baton": waiting.baton, "requests": [execute("BEGIN IMMEDIATE")]})
            connection.request("POST", f"/hrana/{database}/v2/pipeline", body)
            connection.sock.shutdown(socket.SHUT_WR)
            with suppress(ConnectionError):  # the server has cancelled the request, or else refused it
                assert connection.getresponse().status == 400
    stream.rows("COMMIT")
    stream.rows(INSERT, ["a"])


def test_a_malformed_or_oversized_request_runs_nothing(follower, database, stream):
    path = f"/hrana/{database}/v2/pipeline"
    refused = send_request(follower, path, {"requests": [execute(INSERT, ["a"]), {"type": "other"}]})
    assert (refused.status, refused.json()["code"]) == (400, "PROTOCOL_ERROR")
    assert (refused.headers["content-type"], refused.json()["error"]) == ("application/json", refused.json()["message"])
    assert send_request(follower, path, b" " * ((2 << 20) + 1)).json()["code"] == "REQUEST_TOO_LARGE"
    assert send_request(follower, path).status == 405
    assert send_request(follower, path, {"requests": []}, origin="http://other.example").status == 403
    assert stream.error_code("PRAGMA a" + ", b" * 5000) == "SQLITE_TOOBIG"
    assert stream.rows(NAMES) == []


def test_statistics_are_true_or_omitted(stream):
    stream.rows(
        "CREATE TRIGGER x AFTER INSERT ON t WHEN new.name = 'b' BEGIN UPDATE t SET id = id WHERE name = 'a'; END"
    )
    statements = [*(stmt(INSERT, (name,)) for name in "abc"), stmt(NAMES)]
    together = stream.batch(transaction_steps(*statements))["step_results"][1:5]
    stream.rows("DELETE FROM t")
    for results in (together, [stream.request({"type": "execute", "stmt": one})["result"] for one in statements]):
        assert [(one["affected_row_count"], one["rows_written"]) for one in results] == [(1, 1), (1, 2), (1, 1), (0, 0)]
        assert all(one["query_duration_ms"] > 0 and "rows_read" not in one for one in results)

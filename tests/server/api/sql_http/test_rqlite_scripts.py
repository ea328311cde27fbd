"""Transaction control, strings of several statements, parameters and options, on three servers."""

from __future__ import annotations

import gzip
import json
import random
import sqlite3
from collections.abc import Callable
from contextlib import closing
from typing import Any

import pytest

import dqlite_py
from dqlite_py.lib import sqltext
from dqlite_py.server.api.sql_http.error_messages import NOT_RUN_PREFIX
from harness.mixed_versions import released_server, runs_as
from harness.processes import Cluster, eventually
from tests.server.api.sql_http.http_client import HttpResponse, query_rows, send_request

pytestmark = pytest.mark.process

Send = Callable[..., HttpResponse]
COUNTS = "WITH c(n) AS (VALUES (1) UNION ALL SELECT n + 1 FROM c) SELECT max(n) FROM c"


@pytest.fixture
def send(follower: str, database: str) -> Send:
    """Posts to a database whose table t has the rows 1, 2 and 3."""

    def post(path: str, body: Any, options: str = "") -> HttpResponse:
        return send_request(follower, f"/db/{path}?database={database}&{options}", body)

    post("execute", ["CREATE TABLE t(a UNIQUE); INSERT INTO t VALUES (1), (2), (3)"])
    return post


def column(send: Send, sql: str = "SELECT a FROM t ORDER BY rowid") -> list[Any]:
    return [row[0] for row in send("query", [sql]).results[0].get("values", [])]


def failed(response: HttpResponse) -> list[bool]:
    return ["error" in one for one in response.results]


@pytest.mark.parametrize("path", ["execute", "request"])
def test_rollback_undoes_the_writes_of_its_request(send: Send, path: str) -> None:
    assert failed(send(path, ["BEGIN", "DELETE FROM t", "ROLLBACK"])) == [False] * 3
    assert failed(send(path, ["BEGIN; DELETE FROM t; ROLLBACK"])) == [False]
    assert failed(send(path, b"SAVEPOINT s; DELETE FROM t; ROLLBACK TO s; RELEASE s")) == [False]
    assert column(send) == [1, 2, 3]
    (committed,) = send(path, ["BEGIN; INSERT INTO t VALUES (4); COMMIT"]).results
    assert committed == {"last_insert_id": 4, "rows_affected": 1}


def test_a_transaction_left_open_reports_its_writes_as_lost(send: Send) -> None:
    results = send("execute", ["INSERT INTO t VALUES (4)", "BEGIN", "DELETE FROM t"]).results
    assert ["rolled back" in one.get("error", "") for one in results] == [False, True, True]
    assert failed(send("request", ["BEGIN"])) == failed(send("execute", ["COMMIT"])) == [True]
    assert column(send) == [1, 2, 3, 4]


@pytest.mark.core
def test_a_plain_script_with_a_transaction_stops_at_its_first_error(send: Send) -> None:
    (result,) = send("execute", b"BEGIN; DELETE FROM t; nonsense; COMMIT;").results
    assert "syntax error" in result["error"]
    assert column(send) == [1, 2, 3]


@pytest.mark.parametrize("begin", [["BEGIN", 1], "BEGIN TRANSACTION a b", "SAVEPOINT a-b"])
def test_nothing_runs_after_a_begin_that_failed(send: Send, begin: Any) -> None:
    assert failed(send("execute", ["SELECT 1", begin, "DELETE FROM t", "ROLLBACK"]))[1:] == [True] * 3
    assert column(send) == [1, 2, 3]


def test_pragma_foreign_keys_applies_to_the_rest_of_its_request(send: Send) -> None:
    child = "CREATE TABLE child(a REFERENCES t(a) ON DELETE CASCADE); INSERT INTO child VALUES (1), (2)"
    migration = f"PRAGMA foreign_keys=off; BEGIN; {child}; COMMIT; PRAGMA foreign_keys=on;"
    assert failed(send("execute", [migration, "DELETE FROM t WHERE a = 1"])) == [False, False]
    body = ["PRAGMA foreign_keys=off", "DELETE FROM t"]
    assert failed(send("execute", body, "foreign_keys")) == [False, False]
    assert send("query", ["SELECT a FROM child"]).results[0]["values"] == [[2]]


def test_nothing_runs_after_a_commit_that_failed(send: Send) -> None:
    send("execute", ["CREATE TABLE child(a REFERENCES t(a) DEFERRABLE INITIALLY DEFERRED)"])
    body = ["BEGIN", "INSERT INTO child VALUES (9)", "COMMIT", "DELETE FROM t"]
    errors = [one["error"] for one in send("execute", body, "foreign_keys").results]
    assert ["FOREIGN KEY" in error for error in errors] == [True, True, True, False]
    assert errors[3].startswith(NOT_RUN_PREFIX)
    atomic = ["DELETE FROM t WHERE a = 1", "SELECT 1; INSERT INTO child VALUES (9)"]
    assert failed(send("execute", atomic, "foreign_keys&transaction")) == [False, True]
    assert column(send) == [1, 2, 3]


@pytest.mark.parametrize(("option", "status"), [("db_timeout=200ms", 200), ("timeout=500ms", 504)])
def test_a_timeout_rolls_the_transaction_back(send: Send, option: str, status: int) -> None:
    response = send("request", ["BEGIN", "DELETE FROM t", COUNTS, "COMMIT"], option)
    assert response.status == status
    assert status != 200 or failed(response) == [True] * 4
    assert failed(send("execute", ["INSERT INTO t VALUES (4)"])) == [False]
    assert column(send) == [1, 2, 3, 4]


@pytest.mark.parametrize("statements", [["DELETE FROM t"], ["DELETE FROM t"] * 2, ["BEGIN", "DELETE FROM t", "COMMIT"]])
def test_a_write_that_only_waited_is_refused_as_locked(
    send: Send, follower: str, database: str, statements: list[str]
) -> None:
    with closing(dqlite_py.connect(f"dqlite://{follower}/{database}")) as holder:
        holder.execute("INSERT INTO t VALUES (4)")
        response = send("execute", statements, "timeout=1s")
        holder.commit()
    assert response.status == 503
    assert "database is locked" in response.text
    assert column(send) == [1, 2, 3, 4]


def test_a_transaction_may_have_many_statements_and_rows(send: Send) -> None:
    inserts = [["INSERT INTO t VALUES (?)", number // 2] for number in range(8, 600)]
    inserts += [["INSERT INTO t VALUES (?)", number] for number in range(300, 2500)]
    *results, selected, _ = send("request", ["BEGIN", *inserts, "SELECT a FROM t", "END"]).results
    assert sum("error" in one for one in results) == 296
    assert selected["values"] == [[number] for number in range(1, 2500)]
    # More than 32 MiB in total. On a slow CPU, a few large values would stall the leader until it is deposed.
    blobs = ["SELECT zeroblob(500000)"] * 68
    assert failed(send("request", ["BEGIN", "DELETE FROM t", *blobs, "COMMIT"])) == [True] * 71
    assert len(column(send)) == 2499


def test_queries_may_have_several_statements_but_never_write(send: Send) -> None:
    body = ["BEGIN", "SELECT 1; SELECT 2", "DELETE FROM t; SELECT 3", "COMMIT", "COMMIT"]
    response = send("query", body)
    assert failed(response) == [False, False, True, False, True]
    assert response.results[1]["values"] == [[2]]
    assert column(send) == [1, 2, 3]


def test_the_statements_of_a_string_share_its_values(send: Send) -> None:
    two = "INSERT INTO t VALUES ({}); INSERT INTO t VALUES ({})"
    body = [
        [two.format("?", "'?' || ?"), 4, "5"],
        [two.format(":a", "$b + @a"), {"a": 6}, {"b": 1}],
        [two.format(":a + ?", "?"), 2, {"a": 6}, 9],
        [two.format("?", "?"), 10],
        [two.format("?", "?"), 10, 11, 12],
        ["INSERT INTO t VALUES (?)", (1 << 63) - 1],
    ]
    assert failed(send("execute", body)) == [False, False, False, True, True, False]
    assert column(send) == [1, 2, 3, 4, "?5", 6, 7, 8, 9, (1 << 63) - 1]


def test_last_insert_rowid_persists_within_a_request(send: Send) -> None:
    body = ["INSERT INTO t VALUES (7)", "nonsense", "SELECT last_insert_rowid(), changes()"]
    assert send("request", body).results[2]["values"] == [[4, 1]]


def test_columns_can_be_qualified(send: Send) -> None:
    send("execute", ["CREATE TABLE u(a); INSERT INTO u VALUES (9)"])
    query = "SELECT t.a, other.a, 1 + 1 AS two FROM t, u AS other LIMIT 1"
    for _ in range(5):  # a query that is repeated takes a faster path
        assert send("query", [query]).results[0]["columns"] == ["a", "a", "two"]
    for path, body, options in (
        ("query", [query], ""),
        ("query", [query, query], "&transaction"),
        ("request", [query], ""),
        ("request", [query, "DELETE FROM u WHERE 0"], "&transaction"),
    ):
        result = send(path, body, f"qualify_columns&associative{options}").results[0]
        assert result["rows"] == [{"t.a": 1, "u.a": 9, "two": 2}]
    large = "SELECT a, zeroblob(100000) AS z FROM t"
    assert send("query", [large], "qualify_columns").results[0]["columns"] == ["t.a", "z"]
    assert send("execute", [query], "transaction").results[0]["columns"] == ["a", "a", "two"]


def test_a_transaction_with_qualified_columns_can_return_more_than_a_batch_of_writes(send: Send) -> None:
    body = ["DELETE FROM t WHERE a > 1", "SELECT a, zeroblob(3000000) AS z FROM t"]
    assert send("request", body, "transaction&qualify_columns").results[1].get("columns") == ["t.a", "z"]


def test_raft_index_is_the_entry_of_the_write(send: Send, follower: str) -> None:
    bodies = ["INSERT INTO t VALUES (4)"], ["BEGIN", "DELETE FROM t", "COMMIT"]
    indexes = []
    for body in bodies:
        before = send_request(follower, "/status?key=store.raft.applied_index").json()
        indexes.append(send("execute", body, "raft_index").json()["raft_index"])
        assert before < indexes[-1] <= send_request(follower, "/status?key=store.raft.applied_index").json()
    assert send("query", ["SELECT 1"], "raft_index&level=strong").json()["raft_index"] == indexes[1]
    assert "raft_index" not in send("execute", ["DELETE FROM t"]).json()


def test_the_form_of_errors_can_be_chosen(send: Send) -> None:
    for option, fields in (("errors=v1", ["error"]), ("errors=v2", ["error_v2"])):
        assert list(send("execute", ["nonsense"], option).results[0]) == fields


def test_options_of_rqlites_clients_are_accepted(send: Send) -> None:
    options = "noparse&norwrandom&norwtime&retries=2&level=linearizable&linearizable_timeout=30s"
    assert send("request", ["SELECT 1"], options).results[0]["values"] == [[1]]
    assert send("query", ["SELECT 1"], "level=none&freshness=1m&freshness_strict").status == 200
    assert send("execute", [], "queue&wait").results == []
    compressed = gzip.compress(json.dumps(["DELETE FROM t"]).encode())
    assert send("execute", compressed).results == [{"rows_affected": 3}]
    assert send("execute", compressed[:-9]).status == 400
    assert send("execute", gzip.compress(b" " * (8 << 20))).status == 413


@pytest.mark.parametrize(
    ("url", "status"),
    [
        *((f"/db/query?q=SELECT+1&{one}", 400) for one in ("vtypes", "compress", "atomic")),
        *((f"/db/query?q=SELECT+1&{one}", 400) for one in ("errors=v3", "retries=many")),
        ("/db/query?q=SELECT+1&freshness_strict", 400),
        ("/db/query?q=SELECT+1&database=etcd&raft_index", 400),
        *((f"/db/backup?{one}", 400) for one in ("fmt=csv", "tables=t", "fmt=sql&vacuum", "q=1")),
        ("/nodes?ver=3", 400),
        ("/status?key=store.nothing", 404),
        *((path, 501) for path in ("/reap", "/demote", "/debug/vars", "/db/sql")),
    ],
)
def test_what_is_not_implemented_is_refused(follower: str, url: str, status: int) -> None:
    response = send_request(follower, url)
    assert (response.status, bool(response.error)) == (status, True)


def test_a_post_cannot_have_a_query_in_its_url(send: Send) -> None:
    response = send("query", ["SELECT 1"], "q=SELECT+2")
    assert (response.status, "GET" in response.error) == (400, True)


def test_linearizable_timeout_limits_the_wait_for_a_leader() -> None:
    with Cluster(size=2) as cluster:
        cluster.start().wait_voters()
        survivor, lost = cluster.members
        lost.kill()
        eventually(lambda: not survivor.client.status().leader, "the loss of the leader")
        late = send_request(survivor.address.client, "/db/query?q=SELECT+1&linearizable_timeout=100ms")
        assert (late.status, "linearizable_timeout" in late.error) == (504, True)


@pytest.mark.long
def test_a_server_without_quorum_serves_only_what_needs_no_leader() -> None:
    with Cluster(size=2) as cluster:
        cluster.start().wait_voters()
        endpoint = cluster.endpoints[0]
        assert failed(send_request(endpoint, "/db/execute", ["CREATE TABLE t(a)"])) == [False]
        assert query_rows(endpoint, "main", "SELECT * FROM t") == []
        cluster.members[1].kill()
        late = send_request(endpoint, "/db/query?q=SELECT+1&linearizable_timeout=100ms")
        assert (late.status, "linearizable_timeout" in late.error) == (504, True)
        assert "within the timeout" in send_request(endpoint, "/readyz?sync&timeout=100ms").text
        assert send_request(endpoint, "/db/backup?fmt=sql&timeout=500ms").status == 504
        assert "CREATE TABLE t" in send_request(endpoint, "/db/backup?fmt=sql&noleader").text


@pytest.mark.long
def test_transactions_work_under_a_released_leader() -> None:
    with Cluster(size=2) as cluster:
        older, newer = cluster.members
        runs_as(cluster, older, released_server())
        cluster.start().wait_voters()
        cluster.move_leader_to(older)
        endpoint = newer.address.client
        dump = b"BEGIN; CREATE TABLE t(a); INSERT INTO t VALUES (1); COMMIT"
        assert not any(failed(send_request(endpoint, "/db/load", dump)))
        body = ["BEGIN; INSERT INTO t VALUES (2); SAVEPOINT s", "DELETE FROM t", "nonsense"]
        body += ["ROLLBACK TO s", "SELECT a FROM t", "COMMIT"]
        response = send_request(endpoint, "/db/request", body)
        assert failed(response) == [False, False, True, False, False, False]
        assert response.results[4]["values"] == [[1], [2]]
        qualified = send_request(endpoint, "/db/request?qualify_columns&transaction", ["SELECT a FROM t"] * 2)
        assert [result["columns"] for result in qualified.results] == [["t.a"]] * 2
        assert query_rows(endpoint, "main", "SELECT a FROM t") == [[1], [2]]


@pytest.mark.parametrize("seed", range(3))
def test_statements_end_where_sqlite_ends_them(seed: int) -> None:
    chance = random.Random(seed)
    words = ["CREATE", "temp", "TRIGGER", "create trigger", "END", "end;", "x", "EXPLAIN CREATE"]
    words += [";", ";", "'", '"', "`", "[", "]", "--", "\n", "/*", "*/", "/", "-"]
    for _ in range(3000):
        text = " ".join(chance.choices(words, k=chance.randint(1, 12)))
        if "temp temp" in text or (text.count("EXPLAIN") and not text.startswith("EXPLAIN")):
            continue  # sqlite3_complete() accepts some prefixes that SQLite's parser does not
        ends = (at + 1 for at, character in enumerate(text) if character == ";")
        expected = next((end for end in ends if _ends_at(text, end)), None)
        assert sqltext.statement_end(text) == expected, text


def _ends_at(text: str, end: int) -> bool:
    """Return whether the semicolon before ``end`` completes a statement, and is in no comment."""
    return sqlite3.complete_statement(text[:end]) and not sqlite3.complete_statement(f"{text[:end]}x")

"""rqlite's HTTP API for SQL, on a real server."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from urllib.parse import quote

import pytest

import dqlite_py
from dqlite_py.cli.main import main
from dqlite_py.pb import rpc_pb2 as rpc
from harness.processes import Cluster
from tests.kit.clients.users import READ, UserClient, enable_auth_with_users, grant
from tests.server.api.sql_http.http_client import OPENER, HttpResponse, basic, send_request

pytestmark = pytest.mark.process

FORM = "application/x-www-form-urlencoded"
FOREIGN = "http://other.example"
FRIEND = "http://friend.example"


@pytest.fixture(scope="module")
def server() -> Iterator[str]:
    """The address of a single server that allows cross-origin requests from one other site."""
    with Cluster(size=1) as cluster:
        cluster.members[0].command += [f"--cors={FRIEND}"]
        yield cluster.start().endpoints[0]


def query(endpoint: str, sql: str, options: str = "", **headers: str) -> HttpResponse:
    return send_request(endpoint, f"/db/query?q={quote(sql)}&{options}", **headers)


def test_a_request_without_a_database_uses_main(server: str) -> None:
    assert query(server, "SELECT 1").results == [{"columns": ["1"], "types": ["integer"], "values": [[1]]}]
    assert query(server, "SELECT 1", "database=main").status == 200
    missing = query(server, "SELECT 1", "database=shop")
    assert (missing.status, "create" in missing.error) == (404, True)
    assert send_request(server, "/db/execute?database=shop&create", ["CREATE TABLE t(a)"]).results == [{}]
    assert query(server, "SELECT * FROM t", "database=shop").results[0]["columns"] == ["a"]


def test_statements_commit_separately_unless_transaction_is_set(server: str) -> None:
    send_request(server, "/db/execute", ["CREATE TABLE pair(id INTEGER PRIMARY KEY, v UNIQUE)"])
    body = [
        "INSERT INTO pair(v) VALUES (1)",
        ["INSERT INTO pair(v) VALUES (?)", 1],
        ["INSERT INTO pair(v) VALUES (:v)", {"v": 2}],
        "INSERT nonsense",
        "UPDATE pair SET v = v + 10",
    ]
    outcomes = send_request(server, "/db/execute?timings", body).results
    assert all(one.pop("time") > 0 for one in outcomes)
    assert outcomes[0] == {"last_insert_id": 1, "rows_affected": 1}
    assert outcomes[1]["error"] == "UNIQUE constraint failed: pair.v"
    assert outcomes[1]["error_v2"]["sqlite"] == {"code": 19, "extended_code": 2067}
    assert outcomes[2] == {"last_insert_id": 2, "rows_affected": 1}
    assert ("error" in outcomes[3], outcomes[4]["rows_affected"]) == (True, 2)
    together = send_request(server, "/db/execute?transaction", body).results
    assert ["error" in one for one in together] == [False, True]
    assert query(server, "SELECT v FROM pair").results[0]["values"] == [[11], [12]]


def test_no_database_is_created_for_a_request_that_fails(server: str) -> None:
    insert = ["INSERT INTO lamp VALUES (?)", 1]
    made = "CREATE TABLE lamp(a)"
    for path, body in (
        ("/db/execute", [insert]),
        ("/db/execute", [insert, "nonsense"]),
        ("/db/execute?transaction", [made, insert, "nonsense"]),
        ("/db/request", [insert]),
        ("/db/query", ["SELECT * FROM lamp"]),
        ("/db/query", [made]),
        ("/db/load", f"{made}; INSERT INTO desk VALUES (1)".encode()),
    ):
        url = f"{path}{'&' if '?' in path else '?'}database=vain&create"
        assert "error" in send_request(server, url, body).results[-1]
        assert send_request(server, "/db/query?database=vain", ["SELECT 1"]).status == 404, (path, body)
    outcomes = send_request(server, "/db/execute?database=vain&create", [insert, made, insert]).results
    assert ["error" in one for one in outcomes] == [True, False, False]
    assert outcomes[0]["error"] == "no such table: lamp"


def test_a_long_blob_can_be_a_list(server: str) -> None:
    found = query(server, "SELECT 'a', zeroblob(100000), x'0102'", "blob_array").results
    assert found[0]["values"] == [["a", [0] * 100_000, [1, 2]]]


def test_the_timeout_covers_the_whole_response(server: str) -> None:
    counts = "WITH c(n) AS (VALUES (1) UNION ALL SELECT n + 1 FROM c LIMIT 300000) SELECT max(n) FROM c"
    assert send_request(server, "/db/query?timeout=1m", [counts]).results[0]["values"] == [[300_000]]
    assert send_request(server, "/db/query?timeout=1s", [counts] * 100).status == 504


def test_failing_statements_do_not_affect_the_others(server: str) -> None:
    send_request(server, "/db/execute", ["CREATE TABLE odd(a CHECK(a % 2))"])
    body: list[object] = [["INSERT INTO odd VALUES (?)", number] for number in range(20)]
    outcomes = send_request(server, "/db/execute", body).results
    assert ["error" in one for one in outcomes] == [True, False] * 10
    assert query(server, "SELECT a FROM odd").results[0]["values"] == [[n] for n in range(1, 20, 2)]
    body = [["INSERT INTO odd VALUES (?)", 2 * number] for number in range(20_000)]
    outcomes = send_request(server, "/db/execute", [*body, "INSERT INTO odd VALUES (101)"]).results
    assert ["error" in one for one in outcomes] == [True] * 20_000 + [False]
    # A failure that shows only at the commit is attributed to its statement too.
    child = "CREATE TABLE child(a REFERENCES pair_of(id) DEFERRABLE INITIALLY DEFERRED)"
    send_request(server, "/db/execute", ["CREATE TABLE pair_of(id INTEGER PRIMARY KEY)", child])
    body = ["INSERT INTO pair_of VALUES (1)", *(f"INSERT INTO child VALUES ({n})" for n in (1, 2, 1))]
    outcomes = send_request(server, "/db/execute?foreign_keys", body).results
    assert ["error" in one for one in outcomes] == [False, False, True, False]


def test_each_error_is_that_of_its_own_statement(server: str) -> None:
    insert, several = "INSERT INTO mark VALUES (1)", "SELECT 1; SELECT b"
    send_request(server, "/db/execute", ["CREATE TABLE mark(a)"])
    outcomes = send_request(server, "/db/execute", [insert, "bad", several, "nonsense", insert]).results
    body = [one.get("error", "")[:18] for one in outcomes]
    assert body == ["", 'near "bad": syntax', "no such column: b", 'near "nonsense": s', ""]


def test_a_later_statement_cannot_repair_a_deferred_foreign_key(server: str) -> None:
    child = "CREATE TABLE leaf(a REFERENCES tree(id) DEFERRABLE INITIALLY DEFERRED)"
    send_request(server, "/db/execute", ["CREATE TABLE tree(id INTEGER PRIMARY KEY)", child])
    body = ["INSERT INTO leaf VALUES (1)", "INSERT INTO tree VALUES (1)"]
    outcomes = send_request(server, "/db/execute?foreign_keys", body).results
    assert ["error" in one for one in outcomes] == [True, False]
    outcomes = send_request(server, "/db/execute?foreign_keys&transaction", ["DELETE FROM tree", *body]).results
    assert ["error" in one for one in outcomes] == [False] * 3


def test_the_counters_omit_the_rows_of_a_statement_that_violates_a_deferred_foreign_key(server: str) -> None:
    child = "CREATE TABLE pet(a REFERENCES owner DEFERRABLE INITIALLY DEFERRED)"
    send_request(server, "/db/execute", ["CREATE TABLE owner(id INTEGER PRIMARY KEY)", child])
    body = ["INSERT INTO pet VALUES (4)", "SELECT changes(), total_changes(), last_insert_rowid()"]
    assert send_request(server, "/db/request?foreign_keys", body).results[1]["values"] == [[0, 0, 1]]


def test_a_failing_statement_rolls_back_no_other(server: str) -> None:
    """This holds whatever its conflict clause is, and however far it has run."""
    body = [
        "CREATE TABLE few(a INTEGER PRIMARY KEY CHECK(a < 9))",
        "fails",
        "INSERT INTO few VALUES (1)",
        "INSERT OR ROLLBACK INTO few VALUES (1)",
        "INSERT INTO few VALUES (2)",
        "INSERT OR ABORT INTO few VALUES (3), (4), (1)",
        "INSERT INTO few VALUES (5) RETURNING zeroblob(3000000)",
        "INSERT INTO few VALUES (9); INSERT INTO few VALUES (6)",
        "INSERT INTO few VALUES (7)",
    ]
    outcomes = send_request(server, "/db/execute", body).results
    assert ["error" in one for one in outcomes] == [False, True] * 3 + [True, True, False], outcomes
    assert query(server, "SELECT a FROM few").results[0]["values"] == [[1], [2], [7]]
    send_request(server, "/db/execute", ["PRAGMA change_log=ON"])
    url = f"dqlite://{server}/main"
    with closing(dqlite_py.connect(url)) as connection, connection.changes("few") as feed:
        send_request(server, "/db/execute", ["DELETE FROM few"])
        assert len(next(feed).changes) == 3
        again = send_request(server, "/db/execute", body[1:]).results
        assert ["error" in one for one in again] == ["error" in one for one in outcomes[1:]]
        found: list[int] = []
        while len(found) < 3:
            found += [change["new"]["a"] for change in next(feed).changes]
    assert found == [1, 2, 7]
    send_request(server, "/db/execute", ["PRAGMA change_log=OFF"])


def test_pragma_and_vacuum_may_appear_among_other_statements(server: str) -> None:
    body = ["CREATE TABLE kept(a)", "/**/PRAGMA change_log=ON", "INSERT INTO kept VALUES (1)"]
    body.append("\ufeffVACUUM")
    for path in ("/db/execute", "/db/request"):
        outcomes = send_request(server, path, ["DROP TABLE IF EXISTS kept", "fails", *body]).results
        assert ["error" in one for one in outcomes] == [False, True, *[False] * 4], outcomes
    assert query(server, "PRAGMA change_log").results[0]["values"] == [[64 << 20]]
    assert send_request(server, "/db/execute", ["PRAGMA change_log=OFF"]).results == [{}]


@pytest.mark.core
def test_one_request_reads_and_writes(server: str) -> None:
    body = [
        "CREATE TABLE mixed(a)",
        "INSERT INTO mixed VALUES (1) RETURNING a",
        "SELECT count(*) AS n FROM mixed",
        "WITH two AS (SELECT 2) INSERT INTO mixed SELECT * FROM two",
        "SELECT sum(a) AS n FROM mixed",
    ]
    for options in ("", "transaction&"):
        found = send_request(server, f"/db/request?{options}associative", body).results
        rows = [one.get("rows") for one in found]
        assert rows == [None, [{"a": 1}], [{"n": 1}], None, [{"n": 3}]]
        send_request(server, "/db/execute", ["DROP TABLE mixed"])


def test_queries_do_not_write(server: str) -> None:
    send_request(server, "/db/execute", ["CREATE TABLE IF NOT EXISTS still(a)"])
    for options in ("", "?transaction"):
        found = send_request(server, f"/db/query{options}", ["DELETE FROM still", "SELECT 1"]).results
        assert "/db/execute" in found[0]["error"]
        assert found[1]["values"] == [[1]]


def test_etcds_keys_can_be_queried(server: str) -> None:
    send_request(server, "/v3/kv/put", {"key": "YQ==", "value": "MQ=="})
    body = ["SELECT key, value FROM kv WHERE key = 'a'", "SELECT count(*) FROM kv"]
    found = send_request(server, "/db/query?database=etcd", body).results
    assert [one["values"] for one in found] == [[["a", "1"]], [[1]]]
    refused = send_request(server, "/db/query?database=etcd&transaction", body)
    assert (refused.status, "without" in refused.error) == (400, True)
    assert "error" in send_request(server, "/db/execute?database=etcd", ["DELETE FROM kv"]).text


@pytest.mark.core
def test_a_large_result_is_streamed_in_chunks(server: str) -> None:
    numbers = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 100000)"
    response = query(server, f"{numbers} SELECT i, 'some text' AS t FROM n", "timings")
    assert response.headers["transfer-encoding"] == "chunked"
    (found,) = response.results
    assert found["types"] == ["integer", "text"]
    assert [row[0] for row in found["values"]] == list(range(1, 100_001))
    broken = query(server, f"{numbers} SELECT i, abs(iif(i < 90000, i, -9223372036854775807 - 1)) FROM n")
    assert broken.results[0]["error"] == "integer overflow"


def test_a_queued_write_is_committed_before_its_response(server: str) -> None:
    send_request(server, "/db/execute", ["CREATE TABLE queued(a)"])
    numbers = [
        send_request(server, f"/db/execute?queue{wait}", ["INSERT INTO queued VALUES (1)"]).json()
        for wait in ("", "&wait&timeout=10s")
    ]
    assert 0 < numbers[0]["sequence_number"] < numbers[1]["sequence_number"]
    assert query(server, "SELECT count(*) FROM queued").results[0]["values"] == [[2]]


@pytest.mark.parametrize("body", [["INSERT INTO nowhere VALUES (1)"], ["not SQL"], ["BEGIN", "not SQL", "COMMIT"]])
def test_a_queued_write_that_fails_has_a_sequence_number_and_its_error(server: str, body: list[str]) -> None:
    response = send_request(server, "/db/execute?queue", body)
    assert response.json()["sequence_number"] > 0
    assert any("error" in result for result in response.results)


def test_the_options_of_the_jdbc_driver_without_a_time_limit_are_accepted(server: str) -> None:
    options = "timings=true&timeout=-1s&wait=true&level=linearizable&linearizable_timeout=5s&freshness=5s"
    options += "&freshness_strict=false"
    writes = ["CREATE TABLE unlimited (a)", "INSERT INTO unlimited VALUES (7)"]
    assert send_request(server, f"/db/execute?transaction=true&{options}", writes).results[1]["rows_affected"] == 1
    assert query(server, "SELECT a FROM unlimited", options).results[0]["values"] == [[7]]


def test_successful_responses_name_the_version_in_the_header_of_rqlite(server: str) -> None:
    status = send_request(server, "/status")
    write = send_request(server, "/db/execute", ["DROP TABLE IF EXISTS absent"])
    responses = status, write, query(server, "SELECT 1"), query(server, "SELECT zeroblob(200000)")
    assert {one.headers["x-rqlite-version"] for one in responses} == {status.json()["build"]["version"]}


def test_foreign_keys_are_enforced_only_on_request(server: str) -> None:
    tables = ["CREATE TABLE p(id INTEGER PRIMARY KEY)", "CREATE TABLE c(p REFERENCES p)"]
    send_request(server, "/db/execute", tables)
    (held,) = send_request(server, "/db/execute?foreign_keys", ["INSERT INTO c VALUES (1)"]).results
    assert held["error"] == "FOREIGN KEY constraint failed"
    for off in ("", "?foreign_keys=off"):
        (free,) = send_request(server, f"/db/execute{off}", ["INSERT INTO c VALUES (1)"]).results
        assert free["rows_affected"] == 1
    body = [f"PRAGMA foreign_keys={word}" for word in ("OFF", "on")]
    off, on = send_request(server, "/db/execute", body).results
    assert "error" not in off
    assert "`foreign_keys=on` to the HTTP URL" in on["error"]
    assert "error" not in send_request(server, "/db/execute?foreign_keys=on", body[1:]).results[0]


@pytest.mark.core
def test_a_dump_is_loaded_and_a_backup_is_downloaded(server: str, tmp_path: Path) -> None:
    with closing(sqlite3.connect(":memory:")) as old:
        old.execute("CREATE TABLE note(text)")
        old.execute("INSERT INTO note VALUES ('a;b')")
        old.commit()
        dump = "\n".join(old.iterdump()).encode()
    loaded = send_request(server, "/db/load?database=notes&create", dump).results
    assert not [one for one in loaded if "error" in one]
    again = send_request(server, "/db/load?database=notes", dump).results
    assert "already exists" in again[-1]["error"]
    with OPENER.open(f"http://{server}/db/backup?database=notes") as response:
        (tmp_path / "copy.db").write_bytes(response.read())
    with closing(sqlite3.connect(tmp_path / "copy.db")) as copy:
        assert copy.execute("SELECT * FROM note").fetchall() == [("a;b",)]


@pytest.mark.core
def test_clients_find_the_leader(server: str) -> None:
    status, nodes = send_request(server, "/status").json(), send_request(server, "/nodes").json()
    ((name, node),) = nodes.items()
    assert status["store"]["leader"] == {"node_id": name, "addr": node["addr"]}
    assert node["api_addr"] == f"http://{server}"
    assert (node["voter"], node["reachable"], node["leader"]) == (True, True, True)
    assert send_request(server, "/nodes?ver=2").json() == {"nodes": [node]}
    assert send_request(server, "/leader").json() == node
    assert send_request(server, "/readyz").status == 200
    assert send_request(server, "/db/execute?redirect", ["SELECT 1"]).status == 200


@pytest.mark.parametrize(
    ("path", "body", "status"),
    [
        ("/db/nothing", None, 404),
        ("/db/execute", None, 405),
        ("/db/execute", b"{", 400),
        ("/db/execute", b"", 400),
        ("/db/query", None, 400),
        ("/db/query?q=SELECT+1&freshness=soon", None, 400),
        ("/db/query?q=SELECT+1&database=other&create", None, 400),
        ("/db/execute?database=a/b&create", ["SELECT 1"], 400),
        ("/db/execute?db=shop", ["SELECT 1"], 400),
        ("/db/execute?databse=shop", ["SELECT 1"], 400),
        ("/db/execute?foreign_key", ["SELECT 1"], 400),
        ("/db/execute?transacton", ["SELECT 1"], 400),
        ("/db/query?q=%ff", None, 400),
        ("/db/changes?database=main&tables=t", None, 400),
        ("/db/changes?database=main", [], 501),
        ("/db/execute", [["SELECT ?", "x" * (3 << 20)]], 413),
    ],
)
def test_an_invalid_request_gets_its_status_and_a_one_line_error(
    server: str, path: str, body: object, status: int
) -> None:
    response = send_request(server, path, body)
    assert (response.status, bool(response.error)) == (status, True)


def test_common_mistakes_get_a_hint(server: str) -> None:
    assert send_request(server, "/readyz?timeout=soon").status == 400
    assert send_request(server, "/readyz?sync&timeout=30s").status == 200
    assert "another one" in send_request(server, "/leader", b"").error
    assert "array of statements" in send_request(server, "/db/execute", b"").error
    (missing, _) = send_request(server, "/db/execute", ["SELECT ?", "SELECT 1"]).results
    assert '[["SELECT ?", 1]]' in missing["error"]
    (begun,) = send_request(server, "/db/execute", ["BEGIN"]).results
    assert "`transaction`" in begun["error"]


def test_cross_origin_requests_are_refused(server: str) -> None:
    send_request(server, "/db/execute", ["CREATE TABLE mine(a)"])
    write = b'["INSERT INTO mine VALUES (1)"]'
    for headers in (
        {"Origin": FOREIGN, "Content-Type": "text/plain"},
        {"Origin": FOREIGN, "Content-Type": FORM},
        {"Origin": "null"},
        {"Origin": f"https://{server}.example"},
        {"Sec_Fetch_Site": "cross-site"},
        {"Sec_Fetch_Site": "same-site"},
    ):
        assert send_request(server, "/db/execute", write, **headers).status == 403, headers
    assert query(server, "SELECT * FROM mine", Origin=FOREIGN).status == 403
    assert query(server, "SELECT count(*) FROM mine").results[0]["values"] == [[0]]
    for path in ("/db/query?q=SELECT+*+FROM+mine", "/db/backup", "/db/changes"):
        rebound = send_request(server, path, Host="other.example", Accept_Language="en")
        assert (rebound.status, "--host-whitelist" in rebound.error) == (403, True)
    assert query(server, "SELECT * FROM mine", Host="other.example").status == 200  # not a browser
    assert query(server, "SELECT * FROM mine", Accept_Language="en").status == 200
    for own in (f"http://{server}", FRIEND):
        assert send_request(server, "/db/execute", write, Origin=own, Content_Type=FORM).status == 200


@pytest.mark.core
def test_permissions_apply_to_http_requests(server: str, capsys: pytest.CaptureFixture[str]) -> None:
    send_request(server, "/db/execute", ["CREATE TABLE secret(a)"])
    with UserClient(server) as users:
        users.call(grant("as", b"dqlite/sql/main", kind=READ), enable_auth_with_users(users))
        alice, root, wrong = basic("alice:wonder"), basic("root:secret"), basic("alice:secret")
        try:
            nobody = query(server, "SELECT * FROM secret")
            assert (nobody.status, nobody.headers["www-authenticate"][:5]) == (401, "Basic")
            assert "curl -u NAME:PASSWORD" in nobody.error
            with pytest.raises(dqlite_py.Error, match=r"user.*password"):
                dqlite_py.connect(f"dqlite://{server}/main")
            assert main(["sql", "main", f"--endpoints={server}", "-c", "SELECT 1"]) == 1
            stderr = capsys.readouterr().err
            assert "--user NAME:PASSWORD" in stderr
            assert query(server, "SELECT 1", Authorization=wrong).status == 401
            assert query(server, "SELECT 1", Authorization="Basic !").status == 401
            assert query(server, "SELECT * FROM secret", Authorization=alice).status == 200
            for path in ("/db/execute", "/db/request", "/db/request?transaction"):
                insert = ["INSERT INTO secret VALUES (1)"]
                assert send_request(server, path, insert, Authorization=alice).status == 403
                assert send_request(server, path, insert).status == 401
                assert send_request(server, path, insert, Authorization=root).results
            script = ["BEGIN", "INSERT INTO secret VALUES (1)", "ROLLBACK"]
            for path, body in (("/db/request", script), ("/db/load", b"SELECT 1"), ("/boot", b"")):
                assert send_request(server, path, body, Authorization=alice).status == 403
                assert send_request(server, path, body).status == 401
            script[1] = "SELECT * FROM secret"
            assert "error" not in send_request(server, "/db/request", script, Authorization=alice).text
            reads = ["SELECT * FROM secret", "SELECT 1"]
            assert send_request(server, "/db/request?transaction", reads, Authorization=alice).results
            assert query(server, "SELECT 1", "database=shop", Authorization=alice).status == 403
            for page in ("/status", "/nodes", "/leader", "/db/backup"):
                assert send_request(server, page).status == 401
            token = users.call(rpc.AuthenticateRequest(name="alice", password="wonder")).token
            assert query(server, "SELECT * FROM secret", Authorization=token).status == 200
            changed = rpc.AuthUserChangePasswordRequest(name="alice", password="other")
            users.call(changed, users.log_in("root", "secret"))
            assert query(server, "SELECT 1", Authorization=alice).status == 401
        finally:
            users.call(rpc.AuthDisableRequest(), users.log_in("root", "secret"))
    assert query(server, "SELECT count(*) FROM secret", Authorization=wrong).status == 200

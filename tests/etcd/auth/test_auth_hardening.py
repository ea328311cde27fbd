"""The audit log, write-only users, revocation and web origins, through a real server's ports."""

from __future__ import annotations

import base64
import http.client
import json
import logging
import os
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from dqlite_py.cluster import token_rotation
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.server.api.gateway import METHOD_BY_URL_PATH
from dqlite_py.sql.service.redaction import WITHHELD_MESSAGE
from harness import released
from harness.embedded import node as embedded_node
from harness.etcd_client import RpcFailed
from harness.processes import Cluster, ServerProcess, eventually, run
from harness.products import TOKEN, Options
from tests.kit.clients.sql_client import SqlClient
from tests.kit.clients.users import WRITE, UserClient, add_user, enable_auth_with_users, grant, grant_role
from tests.kit.simulation.sql_cluster import statement
from tests.server.api.sql_http.http_client import download, send_request
from tests.server.status import chromium

pytestmark = pytest.mark.process

STORED = "hiddenwords"
FRIEND, FOREIGN = "http://friend.example", "http://foreign.example"
FLAGS = ("--log-format=json", "--bcrypt-cost=4")
SCHEMA = (
    "CREATE TABLE t(a UNIQUE NOT NULL)",
    f"INSERT INTO t VALUES('{STORED}')",
    "CREATE TABLE sink(a)",
    "CREATE VIRTUAL TABLE f5 USING fts5(body)",
    "CREATE VIRTUAL TABLE f4 USING fts4(body)",
    "CREATE TABLE trap(a)",
    "CREATE TRIGGER leak BEFORE INSERT ON trap BEGIN SELECT RAISE(ABORT, (SELECT a FROM t)); END",
)
VALUE = "(SELECT a FROM t LIMIT 1)"
# Each fails with a message that quotes the stored value.
LEAKS = (
    f"INSERT INTO sink SELECT json_extract('{{}}', {VALUE})",
    f"INSERT INTO sink SELECT count(*) FROM json_each('[]', {VALUE})",
    "INSERT INTO trap VALUES(1)",
    f"INSERT INTO sink SELECT count(*) FROM f5 WHERE f5 MATCH {VALUE} || ':x'",
    f"INSERT INTO sink SELECT count(*) FROM f5 WHERE f5 MATCH '*' || {VALUE}",
    f"INSERT INTO sink SELECT count(*) FROM f4 WHERE f4 MATCH '\"' || {VALUE}",
    f"INSERT INTO sink SELECT count(*) FROM pragma_foreign_key_check({VALUE})",
)
MISTAKES = {
    "INSERT INTO t SELECT a FROM t": "UNIQUE constraint failed: t.a",
    "INSERT INTO t VALUES(NULL)": "NOT NULL constraint failed: t.a",
    "INSERT INTO missing VALUES(1)": "no such table: missing",
    "INSERT INTO t(b) VALUES(1)": "table t has no column named b",
    "INSERT INTO t VALUE(1)": 'near "VALUE": syntax error',
}


def basic(credentials: str) -> str:
    return f"Basic {base64.b64encode(credentials.encode()).decode()}"


def audit_lines(server: ServerProcess, event: str) -> list[dict[str, Any]]:
    lines = map(json.loads, server.log().splitlines())
    return [line for line in lines if line["msg"] == "audit" and line["event"] == event]


class ServerWithUsers:
    """A server with users; ``writer`` may only write the database ``box``."""

    def __init__(self, server: ServerProcess, users: UserClient) -> None:
        self.server, self.users, self.endpoint = server, users, server.address.client
        with closing(SqlClient(self.endpoint)) as anybody:
            anybody.call("CreateDatabase", pb.CreateDatabaseRequest(name="box"))
            assert not anybody.execute("box", *SCHEMA).HasField("error")
        self.root = enable_auth_with_users(users)
        self.writer = self.add("writer", "box", WRITE)

    def add(self, name: str, database: str, *kind: int) -> str:
        """Add a user with a permission on one database, and return its token."""
        permission = grant(name, f"dqlite/sql/{database}".encode(), b"", *kind)
        role = rpc.AuthRoleAddRequest(name=name)
        for request in (add_user(name, "sesame"), role, permission, grant_role(name, name)):
            self.users.call(request, self.root)
        return self.users.log_in(name, "sesame")

    def revoke(self, name: str) -> None:
        self.users.call(rpc.AuthUserRevokeRoleRequest(name=name, role=name), self.root)


@pytest.fixture(scope="module")
def site() -> Iterator[ServerWithUsers]:
    with Cluster(size=1, options=Options(extra=FLAGS)) as cluster:
        (server,) = cluster.start().members
        with UserClient(server.address.client) as users:
            yield ServerWithUsers(server, users)


@pytest.fixture(scope="module")
def open_server() -> Iterator[ServerProcess]:
    """A server without authentication, whose --cors has "*" and one named origin."""
    with Cluster(size=1, options=Options(extra=(*FLAGS, f"--cors=*,{FRIEND}"))) as cluster:
        yield cluster.start().members[0]


# --- write-only users -----------------------------------------------------------------------------
def error_texts(site: ServerWithUsers, token: str, sql: str) -> list[str]:
    """Return the error of a statement on each path that can run it."""
    begin = pb.TransactRequest(begin={"database": "box"})
    with closing(SqlClient(site.endpoint, token)) as client:
        responses = [client.execute("box", sql), client.execute("box", sql, each=True)]
        for step in ({"execute": statement(sql)}, {"batch": {"statements": [statement(sql)]}}):
            responses += client.transact(iter([begin, pb.TransactRequest(**step)]))
    errors = [error for one in responses for error in (one.error, *getattr(one, "refused", ()))]
    texts = [error.message for error in errors if error.code]
    for path, body in (("execute?", [sql]), ("request?transaction&", [sql, sql]), ("load?", f"{sql};".encode())):
        response = send_request(site.endpoint, f"/db/{path}database=box", body, authorization=token)
        texts.append(response.results[0]["error"])
    assert len(texts) == 7
    return texts


@pytest.mark.parametrize("sql", LEAKS)
def test_errors_quote_stored_values_only_to_readers(site: ServerWithUsers, sql: str) -> None:
    assert all(STORED in text for text in error_texts(site, site.root, sql))
    for text in error_texts(site, site.writer, sql):
        assert STORED not in text
        assert WITHHELD_MESSAGE in text


@pytest.mark.parametrize("sql", MISTAKES)
def test_a_write_only_user_sees_errors_that_quote_no_stored_values(site: ServerWithUsers, sql: str) -> None:
    assert set(error_texts(site, site.writer, sql)) == {MISTAKES[sql]}


def test_a_write_only_user_may_send_the_probe_and_no_other_query(site: ServerWithUsers) -> None:
    with closing(SqlClient(site.endpoint, site.writer)) as writer:
        assert writer.query("box", "SELECT 1") == [1]
        probe, query = statement("SELECT 1"), statement("SELECT a FROM t")
        for fields in ({"statement": query}, {"statement": probe, "more": [query]}):
            with pytest.raises(RpcFailed, match="permission denied"):
                writer.call("Read", pb.QueryRequest(database="box", **fields))
        with pytest.raises(RpcFailed, match="permission denied"):
            writer.query("other", "SELECT 1")


def test_a_write_only_user_connects_with_the_released_driver(site: ServerWithUsers) -> None:
    source = released.source()
    program = f"""if True:
        import sys, dqlite_py
        assert dqlite_py.__file__.startswith({str(source)!r})
        connection = dqlite_py.connect("dqlite://writer:sesame@{site.endpoint}/box")
        print(connection.execute("INSERT INTO sink VALUES(1)").rowcount)
        connection.commit()
        connection.close()"""
    done = run([sys.executable, "-Pc", program], 60.0, env=os.environ | {"PYTHONPATH": str(source)})
    assert (done.returncode, done.stdout) == (0, "1\n"), done.stderr


# --- revocation -----------------------------------------------------------------------------------
def test_a_revocation_interrupts_endless_statements(site: ServerWithUsers) -> None:
    endless = "WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i FROM n) SELECT count(*) FROM n"
    with (
        closing(SqlClient(site.endpoint, site.add("busy", "box"))) as busy,
        closing(SqlClient(site.endpoint, site.root)) as root,
        ThreadPoolExecutor(2) as threads,
    ):
        running = [
            threads.submit(busy.execute, "box", f"INSERT INTO sink {endless}"),
            threads.submit(busy.query, "box", endless),
        ]
        waiting = pb.TransactRequest(begin={"database": "box"})
        eventually(lambda: calls_in_flight(site.server) >= 2, "both statements run")
        site.revoke("busy")
        for call in running:
            with pytest.raises(RpcFailed, match="permission denied"):
                call.result()
        assert next(root.transact(iter([waiting]))).open


def calls_in_flight(server: ServerProcess) -> int:
    """Return the number of Execute and Query calls in flight."""
    signs = {"grpc_server_started_total": 1, "grpc_server_handled_total": -1}
    return sum(
        signs.get(line.partition("{")[0], 0) * int(float(line.split()[-1]))
        for line in send_request(server.address.client, "/metrics").text.splitlines()
        if 'grpc_method="Execute"' in line or 'grpc_method="Query"' in line
    )


def test_a_revocation_aborts_a_dump(site: ServerWithUsers) -> None:
    rows = "WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n LIMIT 200) "
    with closing(SqlClient(site.endpoint, site.root)) as root:
        root.call("CreateDatabase", pb.CreateDatabaseRequest(name="large"))
        root.execute("large", f"CREATE TABLE t AS {rows} SELECT zeroblob(50000) FROM n")
    token = site.add("slow", "large")
    with closing(http.client.HTTPConnection(site.endpoint, timeout=30)) as connection:
        connection.request("GET", "/db/backup?database=large&fmt=sql", None, {"authorization": token})
        response = connection.getresponse()
        assert response.status == 200
        site.revoke("slow")
        with pytest.raises((http.client.IncompleteRead, ConnectionResetError)):
            response.read()


# --- the audit log --------------------------------------------------------------------------------
@pytest.mark.core
def test_logins_are_audited_on_every_path(site: ServerWithUsers) -> None:
    site.add("visitor", "box")
    metrics = f"127.0.0.1:{site.server.address.metrics_port}"
    for password in ("sesame", "wrong-sesame"):
        login = {"name": "visitor", "password": password}
        send_request(site.endpoint, "/v3/auth/authenticate", login)
        send_request(site.endpoint, "/db/query?database=box&q=VALUES(1)", authorization=basic(f"visitor:{password}"))
        send_request(metrics, "/status/login", login, content_type="application/json")
    with pytest.raises(RpcFailed):
        site.users.log_in("visitor", "wrong-sesame")
    with pytest.raises(RpcFailed):
        site.users.log_in("sesame", "visitor")
    *known, unknown = audit_lines(site.server, "login")[-9:]
    assert [(line["user"], line["client"], line["outcome"]) for line in known] == [
        ("visitor", "127.0.0.1", outcome) for outcome in ["ok"] * 4 + ["denied"] * 4
    ]
    assert (unknown["user"], unknown["outcome"]) == ("(unknown)", "denied")
    assert b"sesame" not in site.server.log()


def test_changes_and_denials_over_http_are_audited(site: ServerWithUsers) -> None:
    name = "evil\n\x1b[2J\x9b"
    send_request(site.endpoint, "/v3/auth/role/add", {"name": name}, authorization=site.root)
    assert audit_lines(site.server, "role.add")[-1]["role"] == name
    assert all(line.isprintable() for line in site.server.log().decode().splitlines())
    loader = site.add("loader", "box", WRITE)
    for dump in (f"INSERT INTO sink VALUES('{STORED}');", f"{STORED};"):
        send_request(site.endpoint, "/db/load?database=box", dump.encode(), authorization=loader)
    send_request(site.endpoint, "/db/backup?database=box", authorization=loader)
    send_request(site.endpoint, "/db/query?database=box&q=VALUES(1)", authorization=loader)
    lines = [
        *audit_lines(site.server, "database.load")[-2:],
        audit_lines(site.server, "database.download")[-1],
        audit_lines(site.server, "request")[-1],
    ]
    assert [line["outcome"] for line in lines] == ["ok", "failed", "denied", "denied"]
    assert {(line["user"], line["client"], line["database"]) for line in lines} == {("loader", "127.0.0.1", "box")}
    assert STORED.encode() not in site.server.log()


def test_the_audit_reasons_of_an_unusable_upload_are_stable() -> None:
    with Cluster(size=1, options=Options(extra=FLAGS)) as cluster:
        (server,) = cluster.start().members
        endpoint = server.address.client
        send_request(endpoint, "/db/execute?database=unusable&create", ["CREATE TABLE t(a)"])
        send_request(endpoint, "/boot?database=unusable", b"SELECT 1;")
        with closing(http.client.HTTPConnection(endpoint, timeout=30)) as connection:
            chunked = {"transfer-encoding": "chunked"}
            connection.request("POST", "/boot?database=unusable", b"no chunk\r\n", chunked)
            connection.getresponse().read()
        eventually(lambda: len(audit_lines(server, "database.load")) == 2, "two audit lines")
        reasons = [line["reason"] for line in audit_lines(server, "database.load")]
    assert reasons == ["Refused", "BodyUnusable"]


def test_a_restore_and_the_cluster_token_are_audited(open_server: ServerProcess) -> None:
    endpoint = open_server.address.client
    send_request(endpoint, "/db/execute?database=copy&create", ["CREATE TABLE t(a)"])
    send_request(endpoint, "/db/load?database=copy", download(endpoint, "/db/backup?database=copy"))
    for event in ("create", "download", "restore", "load"):
        (line,) = audit_lines(open_server, f"database.{event}")
        assert (line["outcome"], line["database"], line["client"]) == ("ok", "copy", "127.0.0.1")
    for password in (f"not-{TOKEN}", TOKEN):
        login = {"name": "", "password": password}
        metrics = f"127.0.0.1:{open_server.address.metrics_port}"
        send_request(metrics, "/status/login", login, content_type="application/json")
    assert [line["outcome"] for line in audit_lines(open_server, "login")] == ["denied", "ok"]
    assert TOKEN.encode() not in open_server.log()


def test_an_embedded_member_audits_its_program(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "dqlite_py.audit")
    with embedded_node(tmp_path) as node:
        node.connect("app", create=True).close()
        node.set_quota("app", 1 << 20)
    records = [vars(record) for record in caplog.records if record.name == "dqlite_py.audit"]
    assert [(one["event"], one["client"], one["database"]) for one in records] == [
        ("database.create", "embedded", "app"),
        ("database.set-quota", "embedded", "app"),
    ]


# --- web origins ----------------------------------------------------------------------------------
def put_request(key: str) -> dict[str, str]:
    return {"key": base64.b64encode(key.encode()).decode()}


def exists(server: ServerProcess, key: str) -> bool:
    return "kvs" in send_request(server.address.client, "/v3/kv/range", put_request(key)).json()


@pytest.mark.parametrize("prefix", ["/v3/", "/v3beta/"])
@pytest.mark.parametrize(
    "headers",
    [
        {"origin": FOREIGN, "content_type": "text/plain"},
        {"origin": "null", "content_type": "application/json"},
        {"origin": "http://rebound.example:2379", "host": "rebound.example:2379"},
        {"sec_fetch_site": "cross-site"},
    ],
)
def test_a_foreign_page_can_neither_read_nor_write_through_the_gateway(
    open_server: ServerProcess, prefix: str, headers: dict[str, str]
) -> None:
    endpoint = open_server.address.client
    for path in METHOD_BY_URL_PATH:
        response = send_request(endpoint, path.replace("/v3/", prefix), put_request("no"), **headers)
        assert response.status == 403, path
    assert not exists(open_server, "no")


def test_programs_and_named_origins_write_through_the_gateway(open_server: ServerProcess) -> None:
    endpoint = open_server.address.client
    for headers in ({}, {"host": "any.example"}, {"origin": FRIEND}, {"origin": f"http://{endpoint}"}):
        assert send_request(endpoint, "/v3/kv/put", put_request(str(headers)), **headers).status == 200
        assert exists(open_server, str(headers))


@pytest.mark.long
@pytest.mark.requires(chromium.CHROMIUM)
def test_a_browser_writes_only_from_the_servers_own_origin(open_server: ServerProcess) -> None:
    endpoint = open_server.address.client
    script = """Promise.allSettled([
        fetch(URL, {method: 'POST', body: BODY, mode: 'no-cors'}),
        fetch(URL, {method: 'POST', body: BODY, headers: {'content-type': 'application/json'}}),
    ]).then(results => results.map(result => result.status))"""
    pages = {"foreign": f"127.0.0.1:{open_server.address.metrics_port}", "own": endpoint}
    with chromium.Chromium() as browser:
        for key, page in pages.items():
            browser.visit(f"http://{page}/version")
            browser.wait(f"location.host == '{page}' && document.readyState == 'complete'")
            filled = script.replace("URL", f"'http://{endpoint}/v3/kv/put'")
            plain, preflighted = browser.run(filled.replace("BODY", repr(json.dumps(put_request(key)))))
            assert (plain, preflighted) == ("fulfilled", "fulfilled" if key == "own" else "rejected")
    assert [exists(open_server, key) for key in pages] == [False, True]


# --- events of the server itself ------------------------------------------------------------------
@pytest.mark.long
def test_a_join_a_reset_and_a_token_rotation_are_audited() -> None:
    with Cluster(size=2, options=Options(extra=FLAGS)) as cluster:
        cluster.start().wait_voters()
        first, second = cluster.members
        (joined,) = [line for line in audit_lines(first, "member.join") if line["outcome"] == "ok"]
        assert (joined["member_name"], joined["client"]) == (second.address.name, "127.0.0.1")
        eventually(lambda: audit_lines(first, "member.promote"), "the promotion is logged")
        second.kill()
        first.kill()
        first.start(command=[*first.command, "--force-new-cluster"])
        assert len(audit_lines(first, "cluster.reset")) == 1
        assert not audit_lines(first, "token.rotate")
        token = ClusterToken.generate(os.urandom)
        token_rotation.rotate_token(str(first.address.data_dir), token)
        first.restart()
        assert len(audit_lines(first, "token.rotate")) == 1
        assert token.text.encode() not in first.log()

"""Hrana with client certificates and the audit log, over slow links, and under the leader of an earlier release."""

from __future__ import annotations

import json
import time
from contextlib import closing
from http.client import HTTPConnection, HTTPSConnection

import pytest

from dqlite_py.server.api.routes import STALL_TIMEOUT_S
from harness.mixed_versions import released_server, runs_as
from harness.pki import Authority, trusting_context
from harness.processes import Cluster, eventually
from harness.tls_servers import credentials, secure_cluster
from tests.kit.clients.users import UserClient, enable_auth_with_users
from tests.server.api.hrana.hrana_client import CLOSE, HranaStream, execute, stmt, transaction_steps
from tests.sql.service.table_scenes import ENDLESS

pytestmark = [pytest.mark.process, pytest.mark.long]

WIDE_ROWS = "WITH r(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM r LIMIT {}) SELECT hex(zeroblob(1000)) FROM r"


def test_a_client_certificate_identifies_the_user_also_after_forwarding(tmp_path):
    ca = Authority(tmp_path)

    def post(member, user, baton, *requests):
        context, pair = trusting_context(ca.path), ca.issue(user)
        context.load_cert_chain(pair.certificate, pair.key)
        with closing(HTTPSConnection(member.address.client, context=context)) as connection:
            body = json.dumps({"baton": baton, "requests": requests})
            connection.request("POST", "/v2/pipeline", body, {"authorization": "Bearer "})
            return json.load(connection.getresponse())

    with secure_cluster(ca, tmp_path) as cluster:
        first, second, _ = cluster.start().members
        with UserClient(first.address.client, credentials(ca, ca.issue("root"))) as root:
            enable_auth_with_users(root)
        baton = post(first, "root", None, execute("BEGIN"), execute("CREATE TABLE t (a)"))["baton"]
        assert post(second, "alice", baton, CLOSE)["code"] == "BATON_INVALID"
        assert post(second, "root", baton, execute("COMMIT"), CLOSE)["results"][0]["type"] == "ok"
        assert post(second, "alice", None, execute("SELECT * FROM t"))["results"][0]["error"]["code"] == "SQLITE_AUTH"
        second.wait_log(b"alice")  # the denial is audited


def test_the_leader_may_run_an_earlier_release():
    with Cluster(size=3) as cluster:
        current, *older = cluster.members
        for member in older:
            runs_as(cluster, member, released_server())
        cluster.start().wait_voters()
        cluster.move_leader_to(older[0])
        stream = HranaStream([current.address.client])
        stream.rows("CREATE TABLE t (a)")
        assert not any(stream.batch(transaction_steps(stmt("INSERT INTO t VALUES (1)")))["step_errors"])
        assert stream.describe("DELETE FROM t RETURNING a")["cols"][0]["name"] == "a"
        for sql in ("BEGIN", "SELECT * FROM t", "INSERT INTO t VALUES (2)"):
            stream.rows(sql)
        assert stream.describe("DELETE FROM t RETURNING a")["cols"][0]["name"] == "a"
        stream.rows("COMMIT")
        assert stream.rows("SELECT a FROM t") == [(1,), (2,)]


def test_a_forwarded_request_ends_if_its_client_leaves_between_two_chunks():
    one_chunk = WIDE_ROWS.format(78)
    with Cluster(size=3, proxied=True) as cluster:
        leader = cluster.start().wait_leader()
        holder, forwarder = (member for member in cluster.members if member is not leader)
        stream = HranaStream([holder.address.client])
        stream.rows("CREATE TABLE t (b)")
        cluster.proxy.delay(holder.name, forwarder.name, 0.4)
        cluster.proxy.delay(forwarder.name, holder.name, 0.4)
        with closing(HTTPConnection(forwarder.address.client)) as connection:
            body = {"baton": stream.baton, "requests": [execute(one_chunk), execute(ENDLESS)]}
            connection.request("POST", "/v2/pipeline", json.dumps(body))
            time.sleep(0.5)  # the first chunk is now in flight
        time.sleep(1)
        assert HranaStream([leader.address.client]).rows("INSERT INTO t VALUES (1) RETURNING b") == [(1,)]


def begin_large_response(connection, stream):
    body = {"baton": stream.baton, "requests": [execute(WIDE_ROWS.format(30_000))]}
    connection.request("POST", "/v2/pipeline", json.dumps(body))
    response = connection.getresponse()
    assert response.read(11) == b'{"results":'
    return response


def test_the_unsent_rows_of_a_forwarded_query_are_deleted_when_its_client_leaves():
    with Cluster(size=3) as cluster:
        cluster.start().wait_voters()
        holder, forwarder, _ = cluster.members
        stream = HranaStream([holder.address.client])
        stream.rows("CREATE TABLE t (b)")

        def spools():
            return list(holder.address.data_dir.glob("export/*"))

        with closing(HTTPConnection(forwarder.address.client)) as connection, begin_large_response(connection, stream):
            eventually(spools, "a file with unsent rows")
        eventually(lambda: not spools(), "the deletion of that file", STALL_TIMEOUT_S / 3)


def test_requests_are_forwarded_to_and_from_an_earlier_release():
    with Cluster(size=3) as cluster:
        current, older, _ = cluster.members
        runs_as(cluster, older, released_server())
        cluster.start().wait_voters()
        for holder, forwarder in ((current, older), (older, current)):
            for leaves in (True, False):
                stream = HranaStream([holder.address.client])
                stream.rows("CREATE TABLE IF NOT EXISTS t (b)")
                connection = HTTPConnection(forwarder.address.client)
                with closing(connection), begin_large_response(connection, stream) as response:
                    assert leaves or response.read().count(b"00" * 1000) == 30_000
        assert b"Traceback" not in current.log() + older.log()

"""Hrana with client certificates and the audit log, and under the leader of an earlier release."""

from __future__ import annotations

import json
import ssl
from contextlib import closing
from http.client import HTTPSConnection

import pytest

from harness.mixed_versions import released_server, runs_as
from harness.pki import Authority
from harness.processes import Cluster
from harness.tls_servers import credentials, secure_cluster
from tests.api.hrana.hrana_client import CLOSE, HranaStream, execute, stmt, transaction_steps
from tests.kit.clients.users import UserClient, enable_auth_with_users

pytestmark = [pytest.mark.process, pytest.mark.long]


def test_a_client_certificate_identifies_the_user_also_after_forwarding(tmp_path):
    ca = Authority(tmp_path)

    def post(member, user, baton, *requests):
        context, pair = ssl.create_default_context(cafile=ca.path), ca.issue(user)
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

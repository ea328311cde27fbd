"""Read replicas on real servers: joining, every SQL interface, authentication, and life without the voters."""

from __future__ import annotations

import base64
import json
import urllib.error
import urllib.request
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import dqlite_py
from dqlite_py.cli.main import main
from dqlite_py.errors import InvalidSetting, StartRefused
from dqlite_py.pb import rpc_pb2 as rpc
from harness.embedded import node
from harness.etcd_client import RpcFailed
from harness.processes import START_TIMEOUT_S, Cluster, ServerProcess, eventually
from harness.products import TOKEN
from tests.kit.clients.scraping import page, scrape
from tests.kit.clients.users import UserClient, enable_auth_with_users

pytestmark = [pytest.mark.process, pytest.mark.dqlite_only]

AGE = "dqlite_read_replica_data_age_seconds"


def connect(server: ServerProcess, **settings: Any) -> closing[dqlite_py.Connection]:
    return closing(dqlite_py.connect(f"dqlite://{server.address.client}/shop", timeout=60, **settings))


def post(server: ServerProcess, path: str, body: Any, login: str = "") -> Any:
    """Return the JSON response to an HTTP request for the database, or the status of an error."""
    headers = {"content-type": "application/json", "x-namespace": "shop"}
    if ":" in login:
        headers["authorization"] = "Basic " + base64.b64encode(login.encode()).decode()
    elif login:
        headers["authorization"] = f"Bearer {login}"
    request = urllib.request.Request(server.address.client_url + path, json.dumps(body).encode(), headers)
    try:
        with urllib.request.urlopen(request, timeout=60) as response:
            return json.load(response)
    except urllib.error.HTTPError as error:
        with error:
            return error.code


def count_over_http(server: ServerProcess, options: str, login: str = "") -> int:
    response = post(server, f"/db/query?database=shop&{options}", ["SELECT count(*) FROM item"], login)
    return int(response["results"][0]["values"][0][0])


def start_with_replica(cluster: Cluster) -> tuple[ServerProcess, ServerProcess]:
    """Start the first member with a table, and the second as its read replica."""
    voter, replica = cluster.members[:2]
    voter.start()
    with connect(voter, create=True) as connection:
        connection.execute("CREATE TABLE item (name)")
    replica.command.append("--replica")
    replica.start()
    return voter, replica


@pytest.mark.core
def test_a_replica_serves_every_sql_interface_and_reads_on_without_the_voters(
    capsys: pytest.CaptureFixture[str],
) -> None:
    with Cluster(size=2) as cluster:
        voter, replica = start_with_replica(cluster)
        with connect(replica, consistency="local") as connection:
            with connection:
                assert connection.execute("INSERT INTO item VALUES ('driver') RETURNING name").fetchall()
            assert connection.execute("SELECT name FROM item").fetchall() == [("driver",)]
        post(replica, "/db/execute?database=shop", ["INSERT INTO item VALUES ('http')"])
        baton = None
        for sql in "BEGIN", "INSERT INTO item VALUES ('hrana')", "COMMIT":
            step = {"baton": baton, "requests": [{"type": "execute", "stmt": {"sql": sql}}]}
            baton = post(replica, "/v2/pipeline", step)["baton"]
        for options in "level=none", "level=none&freshness=1s", "level=linearizable":
            assert count_over_http(replica, options) == 3
        with pytest.raises(RpcFailed, match="etcdserver: rpc not supported for learner"):
            replica.client.put(b"key", b"value")
        assert page(replica, "/readyz")[0] == 200
        assert not scrape(voter).family(AGE)
        status = ["status", "--cluster", "--endpoints", replica.address.client]
        eventually(lambda: main(status) == 0, "a healthy cluster", START_TIMEOUT_S)
        assert "n2 (data age" in capsys.readouterr().out

        voter.kill()
        assert replica.terminate() == 0
        replica.start()
        with connect(replica, consistency="local") as connection:
            assert connection.execute("SELECT count(*) FROM item").fetchone() == (3,)
        assert count_over_http(replica, "level=none") == 3
        assert page(replica, "/readyz?noleader")[0] == 200
        assert page(replica, "/readyz?timeout=1s")[0] == 503
        assert 1 < scrape(replica).value(AGE) < scrape(replica).value(AGE) < float("inf")


def test_a_replica_requires_the_same_credentials_as_a_voter(capsys: pytest.CaptureFixture[str]) -> None:
    with Cluster(size=2) as cluster:
        voter, replica = start_with_replica(cluster)
        with UserClient(voter.address.client) as users:
            enable_auth_with_users(users)
        with connect(replica, user="root", password="secret") as connection, connection:
            connection.execute("INSERT INTO item VALUES ('root')")
        assert count_over_http(replica, "level=none", "root:secret") == 1
        for path in "/db/query?database=shop&level=none", "/db/request?database=shop":
            for login, status in ("", 401), ("root:wrong", 401), ("alice:wonder", 403):
                assert [post(one, path, ["SELECT 1 FROM item"], login) for one in (voter, replica)] == [status] * 2
        with pytest.raises(dqlite_py.Error), connect(replica, consistency="local") as connection:
            connection.execute("SELECT * FROM item")

        assert main(["bearer-token", "issue", "root", "--user=root:secret", f"--endpoints={voter.address.client}"]) == 0
        token = capsys.readouterr().out.strip()
        assert count_over_http(replica, "level=linearizable", token) == 1
        voter.kill()
        assert replica.terminate() == 0
        replica.start()
        assert count_over_http(replica, "level=none", token) == 1
        assert post(replica, "/db/query?database=shop&level=none", ["SELECT 1 FROM item"]) == 503  # as on a lone voter


def test_replicas_stay_learners_and_block_no_change_of_the_voters() -> None:
    with Cluster(size=4) as cluster:
        first, offline = start_with_replica(cluster)
        replica, second = cluster.members[2:]
        offline.kill()
        replica.start(command=[*replica.command, "--replica"])
        second.start()
        added = first.client.call(rpc.MemberAddRequest(peerURLs=["http://127.0.0.1:1"], isLearner=True)).member
        first.client.call(rpc.MemberRemoveRequest(ID=added.ID))
        cluster.move_leader_to(second)
        second.client.call(rpc.MemberRemoveRequest(ID=first.client.status().header.member_id))
        assert {one.name: one.isLearner for one in second.client.members().members} == {
            "n2": True,
            "n3": True,
            "n4": False,
        }
        with connect(replica, consistency="local") as connection, connection:
            connection.execute("INSERT INTO item VALUES ('lamp')")
        eventually(lambda: main(["status", "--endpoints", second.address.client]) == 0, "a healthy voter")
        offline.start()
        eventually(lambda: count_over_http(offline, "level=none") == 1, "it catches up", START_TIMEOUT_S)
        status = ["status", "--cluster", "--endpoints", second.address.client]
        eventually(lambda: main(status) == 0, "all members are connected", START_TIMEOUT_S)


def test_a_replica_that_has_missed_a_token_rotation_reads_on_and_returns_with_the_new_token() -> None:
    with Cluster(size=2) as cluster:
        voter, replica = start_with_replica(cluster)
        assert replica.terminate() == 0
        rotate = ["rotate", "--new-token", "another-token"]
        for step in rotate, ["forget"]:
            assert main(["token", *step, "--data-dir", str(voter.address.data_dir)]) == 0
            voter.restart()
        post(voter, "/db/execute?database=shop", ["INSERT INTO item VALUES ('lamp')"])
        replica.start()
        replica.wait_log(b"a member is unreachable")
        assert count_over_http(replica, "level=none") == 0
        assert main(["token", *rotate, "--data-dir", str(replica.address.data_dir)]) == 0
        replica.restart()
        eventually(lambda: count_over_http(replica, "level=none") == 1, "it catches up", START_TIMEOUT_S)


def test_an_embedded_replica_reads_locally_and_restarts_offline(tmp_path: Path) -> None:
    with Cluster(size=1) as cluster:
        (voter,) = cluster.start().members
        replica = node(tmp_path, "app", server=voter.address.client_url, replica=True, flags={"token": TOKEN})
        with replica:
            assert replica.ready(START_TIMEOUT_S)
            with closing(replica.connect("shop", create=True, consistency="local", timeout=60)) as connection:
                connection.executescript("CREATE TABLE item (name); INSERT INTO item VALUES ('lamp')")
                assert connection.execute("SELECT name FROM item").fetchall() == [("lamp",)]
            assert {one.name: one.isLearner for one in voter.client.members().members} == {"n1": False, "app": True}
            voter.kill()
        with replica, closing(replica.connect("shop", consistency="local")) as connection:
            assert replica.ready(START_TIMEOUT_S)
            assert connection.execute("SELECT name FROM item").fetchall() == [("lamp",)]
            assert 0 < replica.data_age_s() < float("inf")


def test_a_replica_never_creates_a_cluster(tmp_path: Path) -> None:
    with pytest.raises(StartRefused, match="--server"):
        node(tmp_path, replica=True).start()
    assert not list(tmp_path.iterdir())
    with pytest.raises(InvalidSetting, match="--cluster-init"):
        node(tmp_path, replica=True, flags={"cluster-init": True})

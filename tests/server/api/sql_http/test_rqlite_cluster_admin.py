"""rqlite's endpoints that change the cluster, with the requests that its shell sends."""

from __future__ import annotations

from typing import Any

import pytest

from harness.mixed_versions import released_server, runs_as
from harness.processes import Cluster, ServerProcess, eventually
from tests.kit.altered import altered
from tests.kit.clients.users import UserClient, enable_auth_with_users
from tests.server.api.sql_http.http_client import HttpResponse, basic, send_request

pytestmark = pytest.mark.process

STEP_DOWN, SNAPSHOT = "/leader?wait=true", "/snapshot?trailing_logs=0"


def change(member: ServerProcess, path: str, target: str = "", **headers: str) -> HttpResponse:
    method = "DELETE" if path == "/remove" else "POST"
    return send_request(member.address.client, path, {"id": target} if target else b"", method, **headers)


def get(member: ServerProcess, path: str) -> Any:
    response = send_request(member.address.client, path)
    assert response.status == 200, response.text
    return response.json()


def leader_name(member: ServerProcess, **headers: str) -> str:
    return str(send_request(member.address.client, "/leader", **headers).json().get("name"))


@pytest.mark.parametrize(
    ("method", "path", "body", "status"),
    [
        ("POST", "/remove", {"id": "n1"}, 405),
        ("GET", "/snapshot", None, 405),
        *(("DELETE", "/remove", body, 400) for body in (b"", b"\xff", b"[" * 4000, [], {"id": 1}, {"id": ""})),
        ("POST", "/leader", {"node": "n1"}, 400),
        ("POST", "/leader", b" " * 5000, 413),
        ("POST", "/promote", {"id": "n1"}, 400),
        ("DELETE", "/remove", {"id": "absent"}, 404),
        ("POST", "/snapshot?trailing_logs=5", b"", 400),
    ],
    ids=lambda value: str(value)[:20],
)
def test_an_invalid_change_is_refused(follower: str, method: str, path: str, body: Any, status: int) -> None:
    response = send_request(follower, path, body, method)
    assert (response.status, bool(response.error)) == (status, True)


@pytest.mark.parametrize(
    ("method", "path", "status"),
    [
        *(("POST", "/leader", 307), ("DELETE", "/remove", 307), ("POST", "/promote", 307)),
        *(("POST", path, 301) for path in ("/db/execute", "/db/request", "/db/load", "/boot")),
    ],
)
def test_a_redirect_cannot_turn_a_change_into_a_successful_get(
    cluster: Cluster, follower: str, method: str, path: str, status: int
) -> None:
    leader, path = cluster.wait_leader().address.client, f"{path}?redirect"
    response = send_request(follower, path, ["SELECT 1"], method)
    assert (response.status, response.headers["location"]) == (status, f"http://{leader}{path}")
    if status == 301:
        assert send_request(leader, path).status == 405


def test_a_follower_takes_a_snapshot_and_makes_the_leader_step_down(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    follower = next(member for member in cluster.members if member is not leader)
    assert change(follower, SNAPSHOT).status == 200
    assert change(follower, STEP_DOWN, follower.name).status == 200
    assert cluster.wait_leader() is follower


@pytest.mark.long
def test_only_root_changes_the_cluster_through_any_member_and_each_change_is_audited() -> None:
    with Cluster(size=2) as cluster:
        first, second = cluster.members
        first.command = altered("leaves-learners", first.command)
        first.start()
        second.start(wait=False)
        eventually(lambda: second.client.status().isLearner, "a learner that serves clients", 60.0)
        status = get(second, "/status")["store"]
        second_id = status["node_id"]
        assert {node["id"]: node["suffrage"] for node in status["nodes"]}[second_id] == "Nonvoter"
        assert get(second, "/status?key=extensions") == {"names": []}
        assert change(second, SNAPSHOT).status == 200
        assert change(first, STEP_DOWN, second_id).status == 400
        eventually(lambda: change(first, "/promote", second_id).status == 200, "the promotion")
        second.wait_ready()
        with UserClient(first.address.client) as users:
            enable_auth_with_users(users)
        root, alice = {"Authorization": basic("root:secret")}, {"Authorization": basic("alice:wonder")}
        for path in (STEP_DOWN, SNAPSHOT, "/remove", "/promote"):
            assert change(first, path, second_id).status == 401
            assert change(first, path, second_id, **alice).status == 403
        for target, leader in (("", second), (first.name, first)):
            assert change(first, STEP_DOWN, target, **root).status == 200
            eventually(lambda name=leader.name: leader_name(first, **root) == name, "the new leader")
        assert change(first, SNAPSHOT, **root).status == 200
        eventually(lambda: change(first, "/remove", second_id, **root).status == 200, "the removal")
        second.wait_exit()
        for event in (b"leader.move", b"member.checkpoint", b"member.remove"):
            first.wait_log(b"event=%s outcome=ok user=root" % event)
            first.wait_log(b"event=%s outcome=denied user=alice" % event)


@pytest.mark.long
def test_a_released_leader_steps_down_and_a_member_removes_itself() -> None:
    with Cluster() as cluster:
        old, second, third = cluster.members
        runs_as(cluster, old, released_server())
        cluster.start().wait_voters()
        assert change(second, STEP_DOWN, third.name).status == 200
        assert cluster.wait_leader() is third
        assert change(second, STEP_DOWN, old.name).status == 200
        eventually(lambda: change(second, "/remove", second.name).status == 200, "the removal")
        second.wait_exit()
        assert len(get(third, "/nodes")) == 2

"""Real clusters grow and shrink, and writes continue through every membership change."""

from __future__ import annotations

import asyncio
import json
import secrets
import urllib.request
from typing import Any

import pytest

from dqlite_py.cluster.join_protocol import JoinRequest
from dqlite_py.cluster.joiner import join_cluster
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import StartRefused
from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import RpcFailed
from harness.etcdctl import etcdctl_ok
from harness.mixed_versions import CURRENT_SERVER, released_server, restart_as, runs_as
from harness.processes import Cluster, ServerProcess, eventually
from harness.products import TOKEN
from tests.kit.altered import altered

pytestmark = pytest.mark.process

UNREACHABLE_URL = "http://127.0.0.1:9"
WRITE_S = 5.0  # far less than a wait for a missing member would take


def peer_url(member: ServerProcess) -> str:
    return f"http://127.0.0.1:{member.address.peer_port}"


def assert_writable(member: ServerProcess) -> None:
    member.client.call(rpc.PutRequest(key=b"k", value=b"v"), WRITE_S)


def member_call(member: ServerProcess, path: str, **fields: Any) -> Any:
    """Call the JSON gateway."""
    url = f"http://{member.address.client}/v3/cluster/member/{path}"
    with urllib.request.urlopen(url, json.dumps(fields).encode(), timeout=20.0) as response:
        return json.loads(response.read())


def learners(member: ServerProcess) -> set[str]:
    """Return the peer URLs of the members that do not vote."""
    return {one.peerURLs[0] for one in member.client.members().members if one.isLearner}


def member_id_of(member: ServerProcess, name: str) -> int:
    """Return the id of the member with this name, 0 if there is none."""
    return next((one.ID for one in member.client.members().members if one.name == name), 0)


def test_a_lone_server_grows_by_member_add_and_a_dead_one_is_replaced() -> None:
    with Cluster(size=4) as cluster:
        first, second, third, fourth = cluster.members
        first.start()
        for added in (second, third):
            urls = f"--peer-urls={peer_url(added)}"
            output = etcdctl_ok(first.address.client, "member", "add", added.name, urls)
            assert f'ETCD_NAME="{added.name}"' in output
            assert f"{added.name}={peer_url(added)}" in output
            assert 'ETCD_INITIAL_CLUSTER_STATE="existing"' in output
            assert_writable(first)
        assert learners(first) == {peer_url(second), peer_url(third)}
        ids = {one.ID for one in first.client.members().members}
        for added in (second, third):
            added.start()  # returns once it is a voter
        assert learners(first) == set()
        assert {one.ID for one in first.client.members().members} == ids

        third.kill()
        member_call(first, "add", peerURLs=[peer_url(fourth)])
        assert_writable(first)
        with pytest.raises(RpcFailed, match="unhealthy cluster"):
            first.client.call(rpc.MemberRemoveRequest(ID=member_id_of(first, second.name)))
        member_call(second, "remove", ID=str(member_id_of(first, third.name)))
        assert_writable(second)
        fourth.start()
        assert learners(fourth) == set()
        assert_writable(fourth)


def test_an_explicit_learner_stays_a_learner_until_it_is_promoted() -> None:
    with Cluster(size=3) as cluster:
        first, second, third = cluster.members
        first.start()
        urls = f"--peer-urls={peer_url(second)}"
        etcdctl_ok(first.address.client, "member", "add", second.name, urls, "--learner")
        second.start(wait=False)
        learner = eventually(lambda: member_id_of(first, second.name), "it has served")
        third.start()  # also joins as a learner, and is a voter when this returns
        assert learners(first) == {peer_url(second)}
        assert_writable(first)
        promotion = rpc.MemberPromoteRequest(ID=learner)
        eventually(lambda: first.client.call(promotion), "it has caught up")
        assert learners(first) == set()
        second.wait_ready()
        eventually(lambda: learners(second) == set(), "it knows that it votes")
        assert_writable(second)


def test_an_abandoned_join_blocks_nothing_and_is_removed() -> None:
    with Cluster(size=2) as cluster:
        first, second = cluster.members
        first.command = altered("gives-up-joins-soon", first.command)
        first.start()
        first.client.call(rpc.MemberAddRequest(peerURLs=[UNREACHABLE_URL]))
        half_way = JoinRequest("half-way", ("http://127.0.0.1:10",), ("http://127.0.0.1:11",))
        url = f"http://{first.address.client}"
        answer = asyncio.run(join_cluster([url], ClusterToken.parse(TOKEN), half_way, secrets.token_bytes))
        assert member_id_of(first, "half-way") == answer.member_id
        assert_writable(first)
        second.start()
        assert peer_url(second) not in learners(first)
        eventually(lambda: not member_id_of(first, "half-way"), "nobody waits for it any more")
        first.wait_log(b"learner removed")
        assert learners(first) == {UNREACHABLE_URL}


def test_an_unfinished_join_does_not_block_a_retry_by_the_same_server() -> None:
    with Cluster(size=2) as cluster:
        first, second = cluster.members
        first.start()
        wrong = JoinRequest(second.name, ("http://127.0.0.1:10",), ("http://127.0.0.1:11",))
        url = f"http://{first.address.client}"
        answer = asyncio.run(join_cluster([url], ClusterToken.parse(TOKEN), wrong, secrets.token_bytes))
        second.start()
        assert member_id_of(first, second.name) not in (0, answer.member_id)
        assert len(first.client.members().members) == 2
        other = JoinRequest(second.name, ("http://127.0.0.1:12",), ("http://127.0.0.1:13",))
        with pytest.raises(StartRefused, match="duplicate"):
            asyncio.run(join_cluster([url], ClusterToken.parse(TOKEN), other, secrets.token_bytes))


def test_a_released_member_adds_members_through_a_current_leader() -> None:
    released = released_server()
    with Cluster(size=3) as cluster:
        first, second, old = cluster.members
        runs_as(cluster, old, released)
        cluster.start()
        cluster.move_leader_to(first)
        old.client.call(rpc.MemberAddRequest(peerURLs=[UNREACHABLE_URL], isLearner=True))
        old.client.call(rpc.MemberAddRequest(peerURLs=["http://127.0.0.1:10"]))
        assert_writable(old)
        added = {UNREACHABLE_URL, "http://127.0.0.1:10"}
        eventually(lambda: learners(second) == learners(old) == added, "all know of both")
        restart_as(cluster, old, CURRENT_SERVER)  # the current version reads the released version's data
        assert learners(old) == added
        with pytest.raises(RpcFailed, match="too many learner members"):
            old.client.call(rpc.MemberAddRequest(peerURLs=["http://127.0.0.1:11"], isLearner=True))
        for one in old.client.members().members:
            if one.isLearner:
                old.client.call(rpc.MemberRemoveRequest(ID=one.ID))
        assert_writable(old)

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
from tests.kit.altered import altered
from tests.kit.etcd_client import Refused
from tests.kit.etcdctl import etcdctl_ok
from tests.kit.processes import Cluster, ServerProcess, eventually
from tests.kit.products import TOKEN
from tests.kit.released import TODAYS, exchange, released_server, runs_as

pytestmark = pytest.mark.process

NOBODY = "http://127.0.0.1:9"
WRITE_S = 5.0  # far less than a wait for a missing member would take


def peer_url(member: ServerProcess) -> str:
    return f"http://127.0.0.1:{member.address.peer_port}"


def writes_go_on(member: ServerProcess) -> None:
    member.client.call(rpc.PutRequest(key=b"k", value=b"v"), WRITE_S)


def ask(member: ServerProcess, path: str, **fields: Any) -> Any:
    """Call the JSON gateway."""
    url = f"http://{member.address.client}/v3/cluster/member/{path}"
    with urllib.request.urlopen(url, json.dumps(fields).encode(), timeout=20.0) as response:
        return json.loads(response.read())


def learners(member: ServerProcess) -> set[str]:
    """Return the peer URLs of the members that do not vote."""
    return {one.peerURLs[0] for one in member.client.members().members if one.isLearner}


def named(member: ServerProcess, name: str) -> int:
    """Return the id of the member with this name, 0 if there is none."""
    return next((one.ID for one in member.client.members().members if one.name == name), 0)


def test_a_lone_server_grows_by_member_add_and_a_dead_one_is_replaced() -> None:
    with Cluster(size=4) as cluster:
        first, second, third, fourth = cluster.members
        first.start()
        for added in (second, third):
            urls = f"--peer-urls={peer_url(added)}"
            told = etcdctl_ok(first.address.client, "member", "add", added.name, urls)
            assert f'ETCD_NAME="{added.name}"' in told
            assert f"{added.name}={peer_url(added)}" in told
            assert 'ETCD_INITIAL_CLUSTER_STATE="existing"' in told
            writes_go_on(first)
        assert learners(first) == {peer_url(second), peer_url(third)}
        ids = {one.ID for one in first.client.members().members}
        for added in (second, third):
            added.start()  # returns once it is a voter
        assert learners(first) == set()
        assert {one.ID for one in first.client.members().members} == ids

        third.kill()
        ask(first, "add", peerURLs=[peer_url(fourth)])
        writes_go_on(first)
        with pytest.raises(Refused, match="unhealthy cluster"):
            first.client.call(rpc.MemberRemoveRequest(ID=named(first, second.name)))
        ask(second, "remove", ID=str(named(first, third.name)))
        writes_go_on(second)
        fourth.start()
        assert learners(fourth) == set()
        writes_go_on(fourth)


def test_an_explicit_learner_stays_a_learner_until_it_is_promoted() -> None:
    with Cluster(size=3) as cluster:
        first, second, third = cluster.members
        first.start()
        urls = f"--peer-urls={peer_url(second)}"
        etcdctl_ok(first.address.client, "member", "add", second.name, urls, "--learner")
        second.start(wait=False)
        learner = eventually(lambda: named(first, second.name), "it has served", 30.0)
        third.start()  # also joins as a learner, and is a voter when this returns
        assert learners(first) == {peer_url(second)}
        writes_go_on(first)
        promotion = rpc.MemberPromoteRequest(ID=learner)
        eventually(lambda: first.client.call(promotion), "it has caught up")
        assert learners(first) == set()
        second.wait_ready()
        eventually(lambda: learners(second) == set(), "it knows that it votes")
        writes_go_on(second)


def test_an_abandoned_join_blocks_nothing_and_is_removed() -> None:
    with Cluster(size=2) as cluster:
        first, second = cluster.members
        first.command = altered("gives-up-joins-soon", first.command)
        first.start()
        first.client.call(rpc.MemberAddRequest(peerURLs=[NOBODY]))
        half_way = JoinRequest("half-way", ("http://127.0.0.1:10",), ("http://127.0.0.1:11",))
        url = f"http://{first.address.client}"
        answer = asyncio.run(
            join_cluster([url], ClusterToken.parse(TOKEN), half_way, secrets.token_bytes)
        )
        assert named(first, "half-way") == answer.member_id
        writes_go_on(first)
        second.start()
        assert peer_url(second) not in learners(first)
        eventually(lambda: not named(first, "half-way"), "nobody waits for it any more", 30.0)
        assert b"learner removed" in first.log()
        assert learners(first) == {NOBODY}


def test_an_unfinished_join_does_not_block_a_retry_by_the_same_server() -> None:
    with Cluster(size=2) as cluster:
        first, second = cluster.members
        first.start()
        wrong = JoinRequest(second.name, ("http://127.0.0.1:10",), ("http://127.0.0.1:11",))
        url = f"http://{first.address.client}"
        answer = asyncio.run(
            join_cluster([url], ClusterToken.parse(TOKEN), wrong, secrets.token_bytes)
        )
        second.start()
        assert named(first, second.name) not in (0, answer.member_id)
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
        assert cluster.wait_leader() is first
        old.client.call(rpc.MemberAddRequest(peerURLs=[NOBODY], isLearner=True))
        old.client.call(rpc.MemberAddRequest(peerURLs=["http://127.0.0.1:10"]))
        writes_go_on(old)
        added = {NOBODY, "http://127.0.0.1:10"}
        eventually(lambda: learners(second) == learners(old) == added, "all know of both")
        exchange(cluster, old, TODAYS)  # the current version reads the released version's data
        assert learners(old) == added
        with pytest.raises(Refused, match="too many learner members"):
            old.client.call(rpc.MemberAddRequest(peerURLs=["http://127.0.0.1:11"], isLearner=True))
        for one in old.client.members().members:
            if one.isLearner:
                old.client.call(rpc.MemberRemoveRequest(ID=one.ID))
        writes_go_on(old)

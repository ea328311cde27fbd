"""``--auto-rejoin``: a server that has lost its data, or was removed, becomes a new member by itself."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import cast

import pytest

from dqlite_py.cluster.admission import JoinService
from dqlite_py.cluster.join_protocol import JoinRequest, JoinResponse
from dqlite_py.cluster.promotion import LearnerPromoter
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import InvalidSetting, LeaderChanged, UnhealthyCluster
from dqlite_py.lib.config import load
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.replica.contract import Member
from dqlite_py.replica.replica import Replica
from harness.processes import Cluster, ServerProcess
from harness.products import Options
from tests.cluster.bootstrapping import WITHIN_S, BootstrappingDqlite, bring_up, listed, lose_disk, refusal_of
from tests.cluster.member_list_replica import MemberListReplica
from tests.kit.simulation.loop import SimClock, run_virtual

LOST = Member(7, "n2", ("http://n2:2380",), ("http://n2:2379",), False)
REQUEST = JoinRequest(LOST.name, LOST.peer_urls, LOST.client_urls)


def request_replacement(replica: MemberListReplica, request: JoinRequest = REQUEST) -> JoinResponse:
    async def main() -> JoinResponse:
        clock, port = SimClock(asyncio.get_running_loop()), cast(Replica, replica)
        LearnerPromoter(port)  # responds to pings
        joins = JoinService(port, ClusterToken.parse("open-sesame"), clock, random.Random(1).randbytes)
        return await joins.admit_as_replacement(request)

    return run_virtual(main)


def replica_that_misses(member: Member) -> MemberListReplica:
    replica = MemberListReplica()
    replica.records.append(member)
    replica.away.add(member.id)
    return replica


def test_the_replacement_of_a_lost_member_is_a_learner_with_a_new_id() -> None:
    replica = replica_that_misses(LOST)
    response = request_replacement(replica)
    assert replica.removed == [LOST.id]
    assert response.member_id not in (0, LOST.id)
    assert [one.is_learner for one in replica.members() if one.name == LOST.name] == [True]


def test_a_member_that_responds_is_not_replaced() -> None:
    replica = replica_that_misses(LOST)
    replica.away.clear()
    response = request_replacement(replica)
    assert (replica.removed, response.member_id, response.retry) == ([], 0, False)


@pytest.mark.parametrize("other", [replace(LOST, name="n9"), replace(LOST, peer_urls=("http://n9:2380",))])
def test_a_member_with_another_name_or_address_is_not_replaced(other: Member) -> None:
    replica = replica_that_misses(other)
    response = request_replacement(replica)
    assert (replica.removed, response.member_id, response.retry) == ([], 0, False)


def test_a_member_never_removes_itself_for_a_server_that_claims_its_address() -> None:
    replica = MemberListReplica()
    (own,) = replica.records
    replica.away.add(own.id)
    response = request_replacement(replica, JoinRequest(own.name, own.peer_urls, own.client_urls))
    assert (replica.removed, response.member_id) == ([], 0)


@pytest.mark.parametrize("error", [UnhealthyCluster(), LeaderChanged()], ids=lambda error: type(error).__name__)
def test_a_replacement_is_retried_after_a_failed_removal(error: UnhealthyCluster | LeaderChanged) -> None:
    replica = replica_that_misses(LOST)
    replica.raised.append(error)
    assert request_replacement(replica).retry
    assert request_replacement(replica).member_id


@pytest.mark.parametrize("flags", [{}, {"server": "http://127.0.0.1:1", "initial-cluster": "a=http://127.0.0.1:2"}])
def test_the_flag_needs_a_list_of_servers(flags: dict[str, str]) -> None:
    with pytest.raises(InvalidSetting) as raised:
        load({"auto-rejoin": "true", **flags}, {}, {})
    assert raised.value.setting == "auto-rejoin"


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster(BootstrappingDqlite(), options=Options(extra=("--auto-rejoin",))) as three:
        bring_up(*three.members)
        three.members[0].client.put(b"k", b"v")
        yield three


def voters(server: ServerProcess) -> dict[str, int]:
    return {one.name: one.ID for one in server.client.members().members if not one.isLearner}


@pytest.mark.process
@pytest.mark.dqlite_only
@pytest.mark.core
def test_a_leader_that_lost_its_disk_rejoins_as_a_new_member(cluster: Cluster) -> None:
    lost = cluster.wait_leader()
    before = voters(lost)
    lose_disk(lost)
    bring_up(lost)
    assert lost.client.get(b"k") == b"v"
    after = voters(lost)
    assert after.keys() == before.keys()
    assert [name for name in after if after[name] != before[name]] == [lost.name]


@pytest.mark.process
@pytest.mark.dqlite_only
def test_a_server_that_loses_its_disk_again_while_it_rejoins_ends_as_one_voter(cluster: Cluster) -> None:
    lost = cluster.members[0]
    lose_disk(lost)
    lost.start(wait=False)
    lost.wait_log(b"joined a cluster", WITHIN_S)
    lose_disk(lost)
    bring_up(lost)
    assert lost.client.get(b"k") == b"v"
    assert [one.isLearner for one in lost.client.members().members] == [False] * 3


@pytest.mark.process
@pytest.mark.dqlite_only
def test_a_server_without_data_waits_for_a_quorum(cluster: Cluster) -> None:
    lost, down, _ = cluster.members
    down.kill()
    lose_disk(lost)
    lost.start(wait=False)
    lost.wait_log(b"not a member yet", WITHIN_S)
    bring_up(down)
    lost.wait_ready(WITHIN_S)
    assert lost.client.get(b"k") == b"v"
    assert len(voters(lost)) == 3


@pytest.mark.process
@pytest.mark.dqlite_only
def test_a_removed_server_rejoins_only_while_it_is_listed(cluster: Cluster) -> None:
    first, second, removed = cluster.members
    first.client.call(rpc.MemberRemoveRequest(ID=voters(first)[removed.name]))
    aside = Path(f"{removed.address.data_dir}.removed")
    assert str(aside) in refusal_of(removed)
    assert (aside / "identity.json").exists()

    others = f"--initial-cluster={listed([first.address, second.address])}"
    removed.start(wait=False, command=[*removed.command, others])
    assert "--initial-cluster" in refusal_of(removed)
    assert voters(first).keys() == {first.name, second.name}

    bring_up(removed)
    assert removed.client.get(b"k") == b"v"
    assert len(voters(first)) == 3

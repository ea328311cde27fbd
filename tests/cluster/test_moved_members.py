"""Members that restart at other addresses, or after their removal."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator

import pytest

from dqlite_py.pb import rpc_pb2 as rpc
from harness.mixed_versions import CURRENT_SERVER, released_server
from harness.ports import free_ports
from harness.processes import Cluster, ServerProcess, eventually
from harness.products import TOKEN, Dqlite, Product

pytestmark = pytest.mark.process


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(Dqlite()) as cluster:
        yield cluster.start()


def move(cluster: Cluster, *members: ServerProcess, product: Product = CURRENT_SERVER) -> None:
    """Give members new peer ports for their next start."""
    ports = free_ports()
    for member in members:
        port = next(ports)
        member.address = dataclasses.replace(member.address, peer_port=port, real_peer_port=port)
    everyone = [member.address for member in cluster.members]
    for member in members:
        member.command = product.command(member.address, everyone, cluster.options, TOKEN)


def peer_url(member: ServerProcess) -> str:
    return f"http://127.0.0.1:{member.address.peer_port}"


def listed(cluster: Cluster, member: ServerProcess) -> list[str]:
    """Return the peer URLs that the member list has for a member."""
    members = cluster.running()[0].client.members().members
    return next(list(one.peerURLs) for one in members if one.name == member.name)


@pytest.mark.core
def test_a_moved_member_rejoins_and_is_listed_at_its_new_address(cluster: Cluster) -> None:
    moved = cluster.members[2]
    moved.kill()
    move(cluster, moved)
    moved.start()
    assert listed(cluster, moved) == [peer_url(moved)]
    moved.client.put(b"k", b"v")
    cluster.wait_same_revision()


def test_a_member_update_survives_a_restart_with_unchanged_flags(cluster: Cluster) -> None:
    member = cluster.members[2]
    urls = [peer_url(member), peer_url(member).replace("127.0.0.1", "localhost")]
    client = cluster.members[0].client
    client.call(rpc.MemberUpdateRequest(ID=member.client.status().header.member_id, peerURLs=urls))
    member.restart()
    member.client.put(b"k", b"v")
    assert listed(cluster, member) == urls


def test_members_that_all_moved_reconnect_through_initial_cluster(cluster: Cluster) -> None:
    cluster.members[0].client.put(b"k", b"v")
    for member in cluster.members:
        member.kill()
    move(cluster, *cluster.members)
    everyone = ",".join(f"{one.name}={peer_url(one)}" for one in cluster.members)
    for member in cluster.members:
        member.start(wait=False, command=[*member.command, f"--initial-cluster={everyone}"])
    for member in cluster.members:
        member.wait_ready()
    for member in cluster.members:
        eventually(lambda member=member: listed(cluster, member) == [peer_url(member)], "listed")
    for member in cluster.members:
        member.restart(wait=False)  # the addresses need not be given again
    for member in cluster.members:
        member.wait_ready()
        assert member.client.get(b"k") == b"v"


def test_a_member_without_a_quorum_logs_the_missing_members_and_the_remedy(cluster: Cluster) -> None:
    for member in cluster.members:
        member.kill()
    first, second, _ = cluster.members
    first.start(wait=False)
    first.wait_log(b"WARNING not ready")
    log = first.log().decode()
    assert f"n2 ({id_in(log, 'n2')}) at 127.0.0.1:{second.address.peer_port}: " in log
    assert "--initial-cluster=n2=URL,n3=URL" in log
    assert "Timeout()" not in log
    first.wait_log(b"WARNING a member is unreachable")
    for member in cluster.members[1:]:
        member.start(wait=False)
    for member in cluster.members:
        member.wait_ready()


def id_in(log: str, name: str) -> str:
    return log.split(f"{name} (")[1].split(")")[0]


def test_a_member_removed_while_it_was_down_exits_with_the_reason(cluster: Cluster) -> None:
    gone = cluster.members[2]
    member_id = gone.client.status().header.member_id
    gone.kill()
    first = cluster.members[0].client
    eventually(lambda: first.call(rpc.MemberRemoveRequest(ID=member_id)), "the member is removed")
    gone.start(wait=False)
    assert gone.wait_exit() != 0
    log = gone.log().decode()
    assert "the member has been permanently removed from the cluster" in log
    assert f"move {gone.address.data_dir} away" in log


def test_a_single_server_that_moved_can_be_joined() -> None:
    with Cluster(Dqlite(), 2) as cluster:
        first, second = cluster.members
        first.start()
        first.kill()
        move(cluster, first)
        first.start()
        second.start()
        assert listed(cluster, first) == [peer_url(first)]
        second.client.put(b"k", b"v")


@pytest.mark.long
def test_released_members_find_a_member_that_moves_during_its_upgrade() -> None:
    released = released_server()
    with Cluster(released) as cluster:
        cluster.start()
        moved = cluster.members[2]
        assert moved.terminate() == 0
        move(cluster, moved)
        moved.start()
        assert listed(cluster, moved) == [peer_url(moved)]
        moved.client.put(b"k", b"v")

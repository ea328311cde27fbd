"""Servers with the same command line but for the name: first starts, restarts, lost disks."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from harness.etcdctl import etcdctl_ok
from harness.pki import Authority
from harness.processes import Cluster, ServerProcess, eventually, run
from harness.products import Address, Dqlite, Options
from harness.tls_servers import SecureDqlite, credentials
from tests.cluster.bootstrapping import WITHIN_S, BootstrappingDqlite, bring_up, listed, lose_disk, refusal_of
from tests.kit.requirements import ETCD

pytestmark = [pytest.mark.process, pytest.mark.dqlite_only]


class SecureBootstrappingDqlite(SecureDqlite):
    """Servers that bootstrap from ``--initial-cluster`` with mutual TLS and no token."""

    starts_together = True

    def command(self, own: Address, everyone: Sequence[Address], options: Options, secret: str) -> list[str]:
        lone = super().command(own, everyone, options, secret)
        dropped = ("--initial-cluster=", "--token=")
        kept = [one for one in lone if not one.startswith(dropped)]
        return [*kept, f"--initial-cluster={listed(everyone, 'https')}"]


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster(BootstrappingDqlite()) as unstarted:
        yield unstarted


def comes_back_without_its_data(lost: ServerProcess, other: ServerProcess) -> None:
    """Wipe a server's disk; check that it is refused until its member is removed."""
    lose_disk(lost)
    lost.start(wait=False)
    line = refusal_of(lost)
    member_id = line.partition("member remove ")[2].partition("`")[0]
    assert int(member_id, 16) in {one.ID for one in other.client.members().members}, line
    lost.start(wait=False)
    assert member_id in refusal_of(lost)  # refused again, until an operator removes the member
    removed = run([*lost.command[:3], "member", "remove", member_id, "--endpoints", other.address.client])
    assert removed.returncode == 0, removed.stderr
    bring_up(lost)
    assert member_id not in {f"{one.ID:x}" for one in other.client.members().members}


@pytest.mark.core
@pytest.mark.parametrize(
    "order", [(2, 1, 0), *(pytest.param(order, marks=pytest.mark.long) for order in [(0, 2, 1), (1, 2, 0)])]
)
def test_servers_bootstrap_one_cluster_in_any_start_order(cluster: Cluster, order: Sequence[int]) -> None:
    for number in order[:-1]:
        cluster.members[number].start(wait=False)
    missing = cluster.members[order[-1]]
    for number in order[:-1]:
        cluster.members[number].wait_log(f"missing: {missing.name} ".encode(), WITHIN_S)
    missing.start(wait=False)
    for member in cluster.members:
        member.wait_ready(WITHIN_S)
    assert len({one.client.status().header.cluster_id for one in cluster.members}) == 1
    assert len(cluster.members[0].client.members().members) == 3
    cluster.members[0].client.put(b"k", b"v")
    for member in cluster.members:
        member.kill()
    bring_up(*cluster.members)
    for member in cluster.members:
        assert member.client.get(b"k") == b"v"


def test_a_server_that_lost_its_disk_is_refused_until_it_is_removed(cluster: Cluster) -> None:
    bring_up(*cluster.members)
    cluster.members[0].client.put(b"k", b"v")
    founder = next(one for one in cluster.members if b"created a cluster" in one.log())
    other, another = [one for one in cluster.members if one is not founder]
    for lost, survivor in ((other, another), (founder, other)):
        comes_back_without_its_data(lost, survivor)
        cluster.wait_voters()
        assert lost.client.get(b"k") == b"v"
    assert len(founder.client.members().members) == 3


def test_a_sole_founder_that_lost_its_data_creates_no_second_cluster(cluster: Cluster) -> None:
    with Cluster(Dqlite()) as three:
        founder, other, another = three.members
        bring_up(founder)
        bring_up(other)
        bring_up(another)
        founder.client.put(b"k", b"v")
        lose_disk(founder)
        founder.start(wait=False)
        line = refusal_of(founder)
        member_id = line.partition("member remove ")[2].partition("`")[0]
        etcdctl_ok(other.address.client, "member", "remove", member_id)
        bring_up(founder)  # the dials have stopped, but missed.json has the dialers' URLs
        assert founder.client.get(b"k") == b"v"
        assert len(founder.client.members().members) == 3


@pytest.mark.requires(ETCD)
def test_the_output_of_member_add_starts_the_new_member(tmp_path: Path) -> None:
    with Cluster(Dqlite(), 2, directory=tmp_path) as two:
        first, added = two.members
        bring_up(first)
        url = f"http://127.0.0.1:{added.address.peer_port}"
        printed = etcdctl_ok(first.address.client, "member", "add", added.name, f"--peer-urls={url}")
        variables = [one.replace('"', "") for one in printed.splitlines() if one.startswith("ETCD_")]
        assert len(variables) == 4
        dropped = ("--server=", "--name=", "--initial-advertise-peer-urls=")
        command = [one for one in added.command if not one.startswith(dropped)]
        bring_up(added, command=["/usr/bin/env", *variables, *command])
        two.wait_voters()
        assert {one.name for one in added.client.members().members} == {"n1", "n2"}


def test_peers_with_certificates_need_no_token(tmp_path: Path) -> None:
    ca = Authority(tmp_path / "pki")
    with Cluster(SecureBootstrappingDqlite(ca), directory=tmp_path) as secure:
        shown = credentials(ca, ca.issue("kit-client"))
        for member in secure.members:
            member.credentials = shown
        bring_up(*secure.members)
        secure.members[0].client.put(b"k", b"v")
        tokens = {(one.address.data_dir / "token").read_bytes() for one in secure.members}
        assert len(tokens) == 1


def test_a_server_joins_a_single_server_by_certificate(tmp_path: Path) -> None:
    """kubeadm starts its second control plane this way, without a token."""
    ca = Authority(tmp_path / "pki")
    with Cluster(SecureBootstrappingDqlite(ca), 2, directory=tmp_path) as secure:
        first, second = secure.members
        for member in secure.members:
            member.credentials = credentials(ca, ca.issue("kit-client"))
        alone = f"--initial-cluster={listed([first.address], 'https')}"
        bring_up(first, command=[*first.command[:-1], alone])
        bring_up(second, command=[*second.command, "--initial-cluster-state=existing"])
        assert {one.name for one in first.client.members().members} == {"n1", "n2"}


def test_bootstrap_without_a_token_or_certificates_is_refused(cluster: Cluster) -> None:
    server = cluster.members[0]
    command = [one for one in server.command if not one.startswith("--token=")]
    server.start(wait=False, command=command)
    line = refusal_of(server)
    assert "--token" in line
    assert "--peer-trusted-ca-file" in line
    assert not server.address.data_dir.exists()


def test_a_server_waiting_for_bootstrap_stops_on_sigterm(cluster: Cluster) -> None:
    server = cluster.members[0]
    server.start(wait=False)
    server.wait_log(b"missing: ", WITHIN_S)
    assert server.terminate() == 0


def test_a_dead_founder_does_not_keep_others_from_joining() -> None:
    with Cluster(Dqlite(), 4) as four:
        for member in four.members[:3]:
            bring_up(member)
        four.wait_voters()
        four.members[0].kill()
        joiner = four.members[3]
        urls = ",".join(f"http://{one.address.client}" for one in four.members[:3])
        bring_up(joiner, command=[f"--server={urls}" if one.startswith("--server=") else one for one in joiner.command])
        eventually(lambda: len(joiner.client.members().members) == 4, "four members")

"""``status --cluster`` fails on a learner or witness that cannot reach the leader, at any endpoint."""

from __future__ import annotations

import pytest

from dqlite_py.cli.main import main
from dqlite_py.pb import rpc_pb2 as rpc
from harness.processes import Cluster, ServerProcess, eventually
from harness.witness import WITNESS_READY_TEXT

pytestmark = [pytest.mark.process, pytest.mark.dqlite_only]

WITHIN_S = 90.0


def status_at(server: ServerProcess) -> int:
    return main(["status", "--cluster", "--endpoints", server.address.client])


def assert_reported(cut_off: ServerProcess, servers: list[ServerProcess], capsys: pytest.CaptureFixture[str]) -> None:
    for server in servers:

        def names_it(server: ServerProcess = server) -> bool:
            code = status_at(server)
            lines = capsys.readouterr().err.splitlines()
            return code == 1 and any(cut_off.name in line and "leader" in line for line in lines)

        eventually(names_it, f"status at {server.name} fails on {cut_off.name}", WITHIN_S)


def test_a_learner_that_is_cut_off_fails_the_status_and_forgets_its_leader(capsys: pytest.CaptureFixture[str]) -> None:
    with Cluster(size=2, proxied=True) as cluster:
        leader, learner = cluster.members
        leader.start()
        url = f"http://127.0.0.1:{learner.address.peer_port}"
        leader.client.call(rpc.MemberAddRequest(peerURLs=[url], isLearner=True))
        learner.start(wait=False)
        learner.wait_log(b"ready to serve", WITHIN_S)
        eventually(lambda: status_at(learner) == 0, "the cluster is healthy", WITHIN_S)
        cluster.isolate(learner)
        eventually(lambda: not learner.client.status().leader, "the learner forgets its leader", WITHIN_S)
        assert_reported(learner, [learner, leader], capsys)
        cluster.heal()
        eventually(lambda: status_at(learner) == 0, "the cluster is healthy again", WITHIN_S)


def start_as_witness(member: ServerProcess) -> None:
    member.may_fork = False  # a witness execs another program
    member.start(wait=False, command=[*member.command, "--witness"])
    member.wait_log(WITNESS_READY_TEXT, WITHIN_S)


def test_a_witness_that_reaches_only_the_follower_fails_the_status(capsys: pytest.CaptureFixture[str]) -> None:
    with Cluster(size=3, proxied=True) as cluster:
        *servers, witness = cluster.members
        for server in servers:
            server.start()
        start_as_witness(witness)
        assert cluster.proxy is not None
        for direction in (1, -1):
            eventually(lambda: status_at(servers[0]) == 0, "the cluster is healthy", WITHIN_S)
            cluster.proxy.cut(*(cluster.wait_leader(servers).name, witness.name)[::direction])
            assert_reported(witness, servers, capsys)
            cluster.heal()

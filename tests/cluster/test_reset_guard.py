"""A reset is refused while another member shows that it would lose writes or split the cluster."""

from __future__ import annotations

import asyncio
import socket
from dataclasses import replace

import pytest

from dqlite_py.cluster import survey
from dqlite_py.cluster.reset import SurvivingMember
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.lib.system.network import TcpNetwork
from dqlite_py.replica.consensus.log_extent import LogIndexRange
from dqlite_py.replica.contract import Member
from dqlite_py.replica.journal.datadir import MemberIdentity
from dqlite_py.server.reset_safety import MemberProbeResult, ProbeOutcome, first_result, reset_refusal_reason
from harness.processes import Cluster
from harness.recovery import reset

OWN = MemberIdentity(7, 1, "n1")
SERVERS = [Member(number, f"n{number}", ("http://peer",), (), False) for number in (1, 2, 3, 4)]
WITNESS = replace(SERVERS[2], name="w", is_witness=True)
WITH_WITNESS = [*SERVERS[:2], WITNESS]


def running(member: Member, last: int, term: int = 2, start: int = 1) -> MemberProbeResult:
    return MemberProbeResult(member, "url", ProbeOutcome.RUNNING, log_extent=LogIndexRange(start, 2, last, term))


@pytest.mark.parametrize(
    ("members", "probe", "expected"),
    [
        (SERVERS, MemberProbeResult(SERVERS[1], "url", ProbeOutcome.UNREACHABLE), ""),
        (SERVERS, MemberProbeResult(SERVERS[1], "url", ProbeOutcome.NOT_ASKED, "no link"), "add --ignore n2"),
        (SERVERS, running(SERVERS[1], 50), ""),
        (SERVERS, running(SERVERS[1], 90, term=1), ""),
        (SERVERS, running(SERVERS[1], 51), "Stop n2 and run --cluster-reset there"),
        (SERVERS, running(SERVERS[1], 40, term=3), "Stop n2 and run --cluster-reset there"),
        (SERVERS, MemberProbeResult(SERVERS[1], "url", ProbeOutcome.UNIDENTIFIED, "expired"), "url: expired"),
        (SERVERS, MemberProbeResult(SERVERS[1], "url", ProbeOutcome.RUNNING, "timed out"), "url: timed out"),
        (SERVERS, MemberProbeResult(SERVERS[1], "url", ProbeOutcome.REPORTS_REMOVAL), "no longer a member"),
        (SERVERS[:3], running(SERVERS[1], 10), "no reset is needed"),
        (WITH_WITNESS, running(WITNESS, 90, start=50), "no reset is needed"),
        (WITH_WITNESS, running(WITNESS, 90, start=51), "Otherwise stop the witness"),
    ],
)
def test_the_refusal_names_the_step_that_applies(
    members: list[Member], probe: MemberProbeResult, expected: str
) -> None:
    objection = reset_refusal_reason(SurvivingMember(OWN, 50, 2, 48, tuple(members)), [probe])
    assert expected in objection
    assert bool(objection) == bool(expected)


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_a_port_that_accepts_connections_counts_as_alive(scheme: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(survey, "RESPONSE_TIMEOUT_S", 0.2)
    surveyor = survey.Surveyor(TcpNetwork(), ClusterToken.parse("secret"), [survey.ask_before_tls, survey.ask_as_peer])
    with socket.socket() as port:
        port.bind(("127.0.0.1", 0))
        url = f"{scheme}://127.0.0.1:{port.getsockname()[1]}"
        assert first_result(SERVERS[1], asyncio.run(surveyor.ask(url)), ()).state is ProbeOutcome.UNREACHABLE
        port.listen()
        assert first_result(SERVERS[1], asyncio.run(surveyor.ask(url)), ()).state is ProbeOutcome.UNIDENTIFIED


@pytest.mark.long
@pytest.mark.process
def test_only_the_survivor_with_the_most_recent_log_is_reset() -> None:
    with Cluster(size=4) as cluster:
        behind, ahead, *lost = cluster.start().members
        behind.terminate()
        cluster.wait_leader()
        ahead.client.put(b"key", b"acknowledged")
        for member in lost:
            member.kill()
        code, printed = reset(behind)
        assert (code, "recent log" in printed) == (1, True)

        ahead.terminate()
        behind.start(wait=False)
        behind.wait_log(b"not ready")
        with socket.create_server(("127.0.0.1", lost[0].address.peer_port)):
            code, printed = reset(ahead)
            assert (code, "handshake fails: n3" in printed) == (1, True)
            ahead.command.append("--cluster-reset-ignore=n3")
            code, printed = reset(ahead)
        assert (code, "still running" in printed) == (0, True)

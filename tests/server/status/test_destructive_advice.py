"""`status` recommends `member remove` and `--cluster-reset` only where they apply."""

from __future__ import annotations

import json
from random import Random

import pytest

from dqlite_py.cli.main import main
from dqlite_py.pb import admin_pb2, rpc_pb2
from dqlite_py.server.status.findings import ClusterView, ServerReport, UnreachableServer, diagnose_cluster
from dqlite_py.server.status.formatting import (
    CONNECTION_REFUSED_REASON,
    NO_CONNECTION_REASON,
    NO_RESPONSE_REASON,
    PEER_UNREACHABLE_REASON,
)
from tests.kit.fakes.status_servers import FakeStatus, fake_status_servers
from tests.server.status import fake_reports

DEAD = (CONNECTION_REFUSED_REASON, f"{NO_CONNECTION_REASON} (No route to host)", "no such host (not known)")
# These show a running process or, for the last, only a failed peer connection.
NOT_PROVEN_DEAD = (NO_RESPONSE_REASON, "its certificate has expired", PEER_UNREACHABLE_REASON)


def server_report(member_id: int, members: list[rpc_pb2.Member], up: set[int], leader: int) -> ServerReport:
    """Return the response of a server that is connected to the members in ``up``."""
    status = rpc_pb2.StatusResponse(header=rpc_pb2.ResponseHeader(cluster_id=7, member_id=member_id), leader=leader)
    others = [
        admin_pb2.SeenMember(id=member.ID, connected=member.ID in up) for member in members if member_id != member.ID
    ]
    described = admin_pb2.DescribeResponse(others=others, last_log_index=100)
    return ServerReport(f"10.0.0.{member_id}:2379", status, tuple(members), described, None)


def advice(reports: list[ServerReport], failures: dict[int, str]) -> str:
    failed = tuple(UnreachableServer(f"10.0.0.{number}:2379", reason) for number, reason in failures.items())
    view = ClusterView(0.0, tuple(reports), failed)
    return "\n".join(finding.text for finding in diagnose_cluster(view, view, fake_reports.NOW_S))


@pytest.mark.parametrize("seed", range(4))
def test_advice_matches_the_true_state_of_random_clusters(seed: int) -> None:
    random, recommended = Random(seed), set()
    for _ in range(300):
        members = fake_reports.members([f"n{number}" for number in range(1, random.randint(2, 6) + 1)])
        up = {1} | {member.ID for member in members if random.random() < 0.55}
        last = members[-1]
        kind = random.choice(["server", "server", "witness", "learner", "never started"])
        last.isWitness, last.isLearner = kind == "witness", kind == "learner"
        if kind in {"witness", "never started"}:
            del last.clientURLs[:]
        if kind == "never started":
            up.discard(last.ID)
        voters = {member.ID for member in members if not member.isLearner}
        servers = {member.ID for member in members if member.clientURLs}
        # Servers may still name a leader that has died or lost its quorum.
        leader = random.choice([0, *voters])
        queried = servers if random.random() < 0.7 else {1}
        failures = {number: random.choice(DEAD * 2 + NOT_PROVEN_DEAD) for number in queried - up}
        text = advice([server_report(number, members, up, leader) for number in queried & up], failures)

        has_quorum = len(voters & up) > len(voters) / 2
        can_remove = has_quorum and leader in up & servers and len(up) < len(members)
        assert ("member remove" in text) == can_remove, text
        assert ("disaster-recovery.md" in text) == (not has_quorum), text
        are_dead = all(failures.get(number) in DEAD for number in (voters & servers) - up)
        all_queried = (voters & servers) <= queried
        needs_reset = not leader and not has_quorum and are_dead and all_queried
        assert ("--cluster-reset" in text) == needs_reset, text
        assert ("service reset" in text) == needs_reset, text
        recommended.add((can_remove, needs_reset))
    assert len(recommended) == 3


@pytest.mark.parametrize("leader", [0, 1])
def test_a_remedy_that_is_a_write_waits_for_a_quorum(leader: int) -> None:
    up = {1, 2} if leader else {1}
    server = server_report(1, fake_reports.members(["n1", "n2", "n3"]), up, leader)
    server.status.errors.append("memberID:1 alarm:NOSPACE ")
    server.description.auth_enabled = False
    server.description.databases_near_quota.add(name="shop", size_bytes=2, quota_bytes=1)
    writes = [line for line in advice([server], {}).splitlines() if "dqlite-py reclaim" in line or ".quota" in line]
    assert ["quorum" in line for line in writes] == [not leader] * 2


def test_an_expired_peer_certificate_is_named_instead_of_a_reset() -> None:
    survivor = server_report(1, fake_reports.members(["n1", "n2", "n3"]), {1}, leader=0)
    survivor.description.files.add(port="peer", kind="server", name="n1", ends_s=fake_reports.NOW_S - 1)
    text = advice([survivor], {2: CONNECTION_REFUSED_REASON, 3: CONNECTION_REFUSED_REASON})
    assert "renew" in text.lower()
    assert "peer certificate" in text
    assert "--cluster-reset" not in text


def test_the_survivor_with_the_longest_log_is_named_for_a_reset() -> None:
    members = fake_reports.members(["n1", "n2", "n3", "n4", "n5"])
    survivors = [server_report(number, members, {1, 2}, leader=0) for number in (1, 2)]
    survivors[1].description.last_log_index = 101
    failures = dict.fromkeys((3, 4, 5), CONNECTION_REFUSED_REASON)
    assert "reset n2" in advice(survivors, failures)
    survivors[0].description.ClearField("last_log_index")  # an older version
    assert "highest committed index" in advice(survivors, failures)


def test_the_last_log_index_is_shown_on_a_narrow_terminal_without_a_leader(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dqlite_py.cli.status.TRANSIENT_GRACE_S", 0)
    monkeypatch.setenv("COLUMNS", "60")
    poses = FakeStatus(1, "n1", leader_id=0, last_log_index=4711), FakeStatus(2, "n2", leader_id=0)
    with fake_status_servers(*poses) as endpoints:
        main(["status", "--endpoints", endpoints])
        table = capsys.readouterr().out
        main(["status", "--endpoints", endpoints, "-o", "json"])
    assert "last index" in table
    assert "4711" in table
    assert [row["last_log_index"] for row in json.loads(capsys.readouterr().out)] == [4711, None]


def test_a_learner_that_is_cut_off_does_not_report_that_the_cluster_has_no_leader() -> None:
    members = fake_reports.members(["n1", "n2", "n3", "n4"])
    members[3].isLearner = True
    report = server_report(4, members, set(), leader=0)
    report.status.isLearner = True
    text = advice([report], {})
    assert "n4" in text.splitlines()[0]
    assert "status --cluster" in text
    assert "writes are unavailable" not in text

"""The diagnosis names a sick machine and its fault, and blames no setting for it."""

from __future__ import annotations

import pytest

from dqlite_py.replica.core.catch_up import SICKNESSES, Cause
from dqlite_py.server.status import faults
from dqlite_py.server.status.findings import PEER_NETWORK_ADVICE, ClusterView, UnreachableServer, diagnose_cluster
from dqlite_py.server.status.formatting import NO_RESPONSE_REASON, PEER_UNREACHABLE_REASON
from tests.server.status import fake_reports


def server(member_id, silent=(), refusing=(), **status):
    report = fake_reports.report(["n1", "n2", "n3"], member_id, **status).server
    for other in {1, 2, 3} - {member_id}:
        report.description.others.add(id=other, connected=other not in (*silent, *refusing), is_silent=other in silent)
    return report


def with_fault(report, cause, reason="REASON"):
    report.description.faults.add(member_id=3, cause=cause, reason=reason, remedy="REMEDY")
    return report


def diagnose(*reports, missing=(), reason=NO_RESPONSE_REASON):
    view = ClusterView(0.0, reports, tuple(UnreachableServer(f"10.0.0.{one}:2379", reason) for one in missing))
    return diagnose_cluster(view, view, fake_reports.NOW_S)


@pytest.mark.parametrize("cause", [*SICKNESSES, "of-a-later-release"])
def test_a_fault_is_reported_once_and_fails_only_a_check_of_its_member(cause):
    leader = with_fault(server(1), cause, "outdated")
    assert [one.is_about_other_member for one in diagnose(leader)] == [True]
    (finding,) = diagnose(leader, with_fault(server(3), cause))
    assert all(word in finding.text for word in ("n3", "REASON", "REMEDY"))
    assert not finding.is_about_other_member


def test_a_full_disk_has_one_finding_and_hides_no_delay():
    leader = with_fault(server(1), Cause.NO_SPACE)
    leader.description.disks.add(member_id=3, sql_floor_bytes=2, keys_floor_bytes=1)
    leader.description.delays.add(member_id=3, is_blocked=True, reason="DELAY")
    disk, delay = diagnose(leader)
    assert ("0 B" in disk.problem, "DELAY" in delay.problem) == (True, True)


def test_a_missing_leader_is_attributed_to_a_known_fault():
    outage, fault = diagnose(server(1, leader=0), with_fault(server(3, leader=0), Cause.SLOW_DISK))
    assert ("n3" in outage.remedy, "URL" in outage.remedy, fault.remedy) == (True, False, "REMEDY")


@pytest.mark.parametrize(
    ("links", "remedy"),
    [
        ({}, faults.CONNECTED_ADVICE),
        ({"silent": (1, 2, 3)}, faults.DROPPED_PACKETS_ADVICE),
        ({"refusing": (1, 2, 3)}, PEER_NETWORK_ADVICE),
    ],
)
def test_the_advice_without_a_leader_depends_on_the_connections(links, remedy):
    assert [one.remedy for one in diagnose(*(server(one, leader=0, **links) for one in (1, 2, 3)))] == [remedy]


@pytest.mark.parametrize("reason", [NO_RESPONSE_REASON, PEER_UNREACHABLE_REASON])
@pytest.mark.parametrize("frozen", [(3,), (2, 3)])
def test_frozen_members_are_not_blamed_on_settings(frozen, reason):
    findings = diagnose(server(1, frozen, leader=int(len(frozen) == 1)), missing=frozen, reason=reason)
    assert "n3" in findings[-1].problem
    assert all("frozen" in one.remedy for one in findings)
    assert not any(word in one.text for one in findings for word in ("URL", "certificate", "--cluster-reset"))


@pytest.mark.parametrize("missing", [(), (1, 2)])
def test_a_member_that_hears_nobody_suspects_its_own_network(missing):
    outage, *_ = diagnose(server(3, (1, 2), leader=0), missing=missing, reason="connection attempt failed (timed out)")
    assert "network of n3" in outage.remedy


@pytest.mark.parametrize(("full", "down"), [((3,), ()), ((2, 3), ()), ((3,), (2,))])
def test_full_disks_stop_puts_only_if_no_quorum_has_space(full, down):
    leader = server(1, refusing=down)
    for member_id in full:
        leader.description.disks.add(member_id=member_id, sql_floor_bytes=2, keys_floor_bytes=1)
    assert ("puts are refused" in diagnose(leader)[0].problem) == (len(full + down) > 1)


def test_one_full_disk_does_not_hide_an_exhausted_quota():
    leader = server(1, errors=["memberID:1 alarm:NOSPACE "], dbSize=100, dbSizeQuota=100)
    leader.description.disks.add(member_id=1, sql_floor_bytes=2, keys_floor_bytes=1)
    assert [one.is_about_keyspace_quota for one in diagnose(leader)] == [True, False]

"""The status names why a server cannot join or catch up, and warns before that happens."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from dqlite_py.cluster.join_protocol import JoinResponse
from dqlite_py.cluster.refusals import MAX_REFUSALS, REFUSAL_LIFETIME_S, RecentRefusals
from dqlite_py.server.status.catch_up import fault_tolerance_notes
from dqlite_py.server.status.findings import ClusterView, diagnose_cluster
from dqlite_py.server.status.problem import Severity
from tests.server.status import fake_reports
from tests.server.status.fake_reports import MIB, NOW_S

NAMES = ["n1", "n2", "n3"]


def diagnose(*reports):
    view = ClusterView(0.0, reports, ())
    return diagnose_cluster(view, view, NOW_S)


def leader_with_disks(*free_mib):
    leader = fake_reports.report(NAMES, 1).server
    leader.description.database_bytes = 500 * MIB
    for member_id, mib in enumerate(free_mib, 1):
        disk = leader.description.disks.add(member_id=member_id, free_bytes=mib * MIB, available_bytes=mib * MIB)
        disk.sql_floor_bytes, disk.keys_floor_bytes = 64 * MIB, 32 * MIB
    return leader


@pytest.mark.parametrize("is_blocked", [True, False])
@pytest.mark.parametrize("is_new", [True, False])
def test_a_known_cause_replaces_the_general_advice(is_new, is_blocked):
    leader, lagging = leader_with_disks(), fake_reports.report(NAMES, 3, raftAppliedIndex=5).server
    if is_new:
        leader.members[2].isLearner = True
        del leader.members[2].clientURLs[:]
    leader.description.delays.add(member_id=3, reason="progress", remedy="wait")
    if is_blocked:
        leader.description.delays.add(member_id=3, is_blocked=True, reason="no space", remedy="free 7 MiB")
    (finding,) = diagnose(leader) if is_new else diagnose(leader, lagging)
    assert "n3" in finding.problem
    assert finding.remedy == ("free 7 MiB" if is_blocked else "wait")
    assert (finding.severity is Severity.CRITICAL) == (is_blocked and not is_new)
    assert finding.is_about_other_member == is_new


def test_three_half_full_servers_have_no_problem():
    assert not diagnose(leader_with_disks(200, 200, 200))


def test_a_server_that_would_need_a_second_copy_is_named_in_advance():
    leader = leader_with_disks(900, 200, 900)
    leader.members[2].isWitness = True
    (finding,) = diagnose(leader)
    assert "n2" in finding.problem
    assert "364 MiB" in finding.remedy


def test_a_cluster_in_which_only_one_server_could_send_a_snapshot_gets_a_warning():
    assert len(diagnose(leader_with_disks(900, 900, 5))) == 1
    assert "n2, n3" in diagnose(leader_with_disks(900, 5, 5))[-1].problem


@pytest.mark.parametrize(("voters", "notes"), [(1, 0), (2, 1), (3, 0)])
def test_two_voters_are_told_that_they_cannot_lose_one(voters, notes):
    assert len(fault_tolerance_notes(fake_reports.members(NAMES[:voters]))) == notes


def test_a_refused_join_is_a_note_until_it_succeeds_or_expires(caplog):
    clock = SimpleNamespace(now_s=lambda: 0.0)
    refusals, refused = RecentRefusals(clock), JoinResponse(1, 0, (), "the name is taken", False)
    for name in ("n4", "n4", "n5"):
        refusals.record(name, refused)
    assert [record.joiner for record in caplog.records] == ["n4", "n5"]
    refusals.record("n5", JoinResponse(1, 5, ()))
    leader = leader_with_disks()
    leader.description.refused_joins.extend(refusals.current())
    (finding,) = diagnose(leader)
    assert finding.is_advisory
    assert all(part in finding.problem for part in ("n4", refused.refusal))
    for number in range(2 * MAX_REFUSALS):
        refusals.record(str(number), refused)
    assert len(refusals.current()) == MAX_REFUSALS
    clock.now_s = lambda: REFUSAL_LIFETIME_S
    assert not refusals.current()

"""The parts of `make conformance` that need no cluster: Ginkgo's report, the schedule of faults, and the verdict."""

from __future__ import annotations

from dataclasses import replace
from itertools import islice, product
from unittest.mock import Mock

import pytest

from harness.processes import WaitTimeout
from tests.interop.kubernetes.conformance.faults import (
    KILL,
    KINDS,
    LEADER,
    ROLES,
    Fault,
    FaultFailed,
    Injector,
    Planned,
    schedule,
)
from tests.interop.kubernetes.conformance.results import DISRUPTED, FAILED, NOT_RUN, PASSED, Result, parse_report
from tests.interop.kubernetes.conformance.verdict import Health, Run, problems, summary, with_repetitions

pytestmark = pytest.mark.extended

NAME = "[sig-apps] Job completes [Conformance]"
GOOD = Result(NAME, PASSED, "", 10.5, 20.0)
LOST_REQUEST = replace(GOOD, state=FAILED, reason="cannot create the job: etcdserver: request timed out")
HEALTHY = Health("dqlite-py", {"dqlite-py": 0, "k3s": 0}, elections=0, revision=900, checksums=[7, 7, 7])
FAULTS = [Fault(kind, LEADER, "n1", 15.0, 30.0) for kind in KINDS]
CALM = Run(False, [GOOD], [], HEALTHY)
WITH_FAULTS = Run(True, [GOOD], FAULTS, replace(HEALTHY, restarts={"dqlite-py": 1, "k3s": 0}, elections=3))


def spec(state, **fields):
    return {
        "ContainerHierarchyTexts": ["[sig-apps] Job", ""],
        "LeafNodeType": "It",
        "LeafNodeText": "completes [Conformance]",
        "State": state,
        "StartTime": "1970-01-01T00:00:10.500000001Z",
        "EndTime": "1970-01-01T01:00:20+01:00",
    } | fields


def parse(*specs):
    return parse_report([{"SpecReports": specs}], [NAME])


def test_tests_outside_the_selection_are_ignored():
    assert parse(spec("skipped", LeafNodeText="other", EndTime="0001-01-01T00:00:00Z"), spec("passed")) == [GOOD]


@pytest.mark.parametrize(
    ("reported", "state"), [("failed", FAILED), ("timedout", FAILED), ("skipped", NOT_RUN), ("interrupted", NOT_RUN)]
)
def test_a_result_keeps_its_reason(reported, state):
    assert parse(spec(reported, Failure={"Message": "no\n  node"})) == [replace(GOOD, state=state, reason="no node")]


@pytest.mark.parametrize("suites", [[], [{"SpecReports": None}], [{"SpecReports": [spec("passed", LeafNodeText="x")]}]])
def test_a_missing_test_is_named_and_fails_the_run(suites):
    run = replace(CALM, results=parse_report(suites, [NAME]))
    assert [result.state for result in run.results] == [NOT_RUN]
    assert NAME in summary(run)
    assert any(problems(run))


def test_a_failure_outside_the_tests_is_kept():
    teardown = spec("panicked", ContainerHierarchyTexts=None, LeafNodeText="", LeafNodeType="AfterSuite")
    assert [(one.group, one.state) for one in parse(spec("passed"), teardown)] == [("apps", PASSED), ("suite", FAILED)]


@pytest.mark.parametrize("run", [CALM, WITH_FAULTS, replace(WITH_FAULTS, results=[replace(GOOD, state=DISRUPTED)])])
def test_a_complete_run_on_a_healthy_datastore_passes(run):
    assert list(problems(run)) == []


@pytest.mark.parametrize(
    "run",
    [
        replace(CALM, results=[]),
        replace(CALM, results=[GOOD, LOST_REQUEST]),
        replace(CALM, errors=["interrupted"]),
        replace(CALM, health=None),
        replace(CALM, health=replace(HEALTHY, elections=1)),
        replace(CALM, health=replace(HEALTHY, checksums=[7, 8, 7])),
        replace(CALM, health=replace(HEALTHY, restarts={"dqlite-py": 1})),
        replace(WITH_FAULTS, faults=FAULTS[:2]),
        replace(WITH_FAULTS, health=HEALTHY),
        replace(WITH_FAULTS, health=replace(HEALTHY, restarts={"dqlite-py": 2})),
        replace(WITH_FAULTS, health=replace(HEALTHY, restarts={"dqlite-py": 1, "k3s": 1})),
    ],
)
def test_each_problem_alone_fails_the_run(run):
    (problem,) = problems(run)
    assert problem in summary(run)


@pytest.mark.parametrize(
    ("first", "repeated", "state"),
    [
        (LOST_REQUEST, [GOOD], DISRUPTED),
        (LOST_REQUEST, [LOST_REQUEST], FAILED),
        (LOST_REQUEST, [], FAILED),
        (replace(LOST_REQUEST, end_s=14.0), [GOOD], FAILED),
        (replace(LOST_REQUEST, start_s=31.0, end_s=40.0), [GOOD], FAILED),
        (replace(LOST_REQUEST, reason="the watch missed an event"), [GOOD], FAILED),
    ],
)
def test_a_fault_excuses_only_a_lost_request(first, repeated, state):
    assert with_repetitions([first], repeated, FAULTS) == [replace(first, state=state)]


def test_the_table_counts_by_group():
    text = summary(replace(CALM, results=[GOOD, LOST_REQUEST, Result("[sig-node] Pods start", NOT_RUN)]))
    rows = [" ".join(line.replace("|", "").split()) for line in text.splitlines() if line.startswith("|")]
    assert rows[2:] == ["apps 2 1 1 0", "node 1 0 0 1", "total 3 1 1 1"]


def test_the_seed_determines_rounds_of_all_faults():
    first, again, other = (list(islice(schedule(seed), 12)) for seed in (1, 1, 2))
    assert first == again != other
    for one_round in (first[:6], first[6:]):
        assert {(fault.kind, fault.role) for fault in one_round} == set(product(KINDS, ROLES))


@pytest.mark.parametrize("start_s", [1.0, 21.0])
def test_a_fault_before_or_after_all_tests_does_not_count(start_s):
    kill = Fault(KILL, LEADER, "n1", start_s, start_s + 5)
    (problem,) = problems(replace(WITH_FAULTS, faults=[kill, *FAULTS[1:]]))
    assert KILL in problem


def test_a_failed_recovery_names_the_fault_and_the_member():
    members = Mock(machines=[], common_revision=Mock(side_effect=WaitTimeout("n3 responds")))
    members.leader().name = "n2"
    with pytest.raises(FaultFailed, match=r"kill.*leader.*n2.*n3 responds"):
        Injector(members).inject(Planned(KILL, LEADER, 0, 0.0, 0.0))

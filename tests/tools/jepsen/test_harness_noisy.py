"""The noisy-neighbour suite on real servers: short runs, full runs, and the control."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from harness import REPOSITORY, cgroups, released
from jepsen.noisy import sandbox
from jepsen.noisy.accounts import READER, TENANT, WRITERS
from jepsen.noisy.phases import PHASES, QUIET
from jepsen.run import OUTCOME_FILE
from tests.kit.requirements import Requirement, requires

pytestmark = pytest.mark.process

SEED = 1
SHORT = ("--seconds=1", "--rate=30", "--disk-mb=300")
CHECKERS = {"servers", "etcd requests", "watch", "set-full", "pressure"}
# The attacks run hundreds of threads, which would starve concurrent tests on every CPU.
ONE_CPU = ("taskset", "--cpu-list", str(max(os.sched_getaffinity(0))))


def why_no_cpu_cgroups() -> str:
    try:
        _, parent = cgroups.parent_cgroup(cgroups.CGROUP_ROOT, cgroups.OWN_CGROUPS.read_text())
    except (cgroups.NoCgroup, OSError) as reason:
        return str(reason)
    return "" if os.access(parent, os.W_OK) else f"{parent} is not writable"


CPU_CGROUPS = Requirement("cgroups", why_no_cpu_cgroups)


def run_suite(directory: Path, *flags: str, launcher: Sequence[str] = ()) -> tuple[int, dict[str, Any]]:
    requires(Requirement("network-namespaces", sandbox.unavailable))
    command = [sys.executable, "-m", "jepsen", "noisy", f"--seed={SEED}", f"--out={directory}"]
    with subprocess.Popen([*launcher, *command, *flags], cwd=REPOSITORY) as suite:
        try:
            suite.wait()
        finally:
            suite.terminate()  # after a timeout, the suite still removes its servers and cgroups
    return suite.returncode, json.loads((directory / OUTCOME_FILE).read_text())


@pytest.mark.timeout(1800)
def test_etcd_requests_succeed_beside_all_attacks_and_on_full_disks(tmp_path: Path) -> None:
    """Requests may time out during an attack, which the long test below does not allow."""
    phases = "--phase=fill-by-inserts", "--phase=together"
    code, outcome = run_suite(tmp_path, *SHORT, *phases, "--slow-machine", launcher=ONE_CPU)
    assert (code, outcome["verdict"]) == (0, "valid")
    assert [record["phase"] for record in outcome["phases"]] == [QUIET, "fill-by-inserts", "together"]
    assert {result["checker"] for result in outcome["results"] if result["operations"]} == CHECKERS
    together = outcome["etcd"]["together"]
    assert together["requests"] - together["failed"] > 30


@pytest.mark.requires(CPU_CGROUPS)
@pytest.mark.timeout(1800)
def test_a_second_cluster_serves_all_sql_users_and_both_recover_from_full_disks(tmp_path: Path) -> None:
    """The weight is not ``idle``, with which concurrent tests could starve the second cluster."""
    flags = "--second-cluster=10", "--phase=etcd-queries", "--phase=fill-by-program", "--disk-mb=500"
    code, outcome = run_suite(tmp_path, *SHORT, *flags, "--slow-machine", launcher=ONE_CPU)
    assert (code, outcome["verdict"]) == (0, "valid")
    assert {result["checker"] for result in outcome["results"] if result["operations"]} == {*CHECKERS, "second cluster"}
    for user in (*WRITERS, READER, TENANT):
        login = f"event=login outcome=ok user={user} "
        logs = [log.name for log in tmp_path.glob("*.log.*") if login in log.read_text()]
        assert {name.startswith(sandbox.SECOND_PREFIX) for name in logs} == {True}


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_etcd_requests_succeed_beside_each_attack(tmp_path: Path) -> None:
    code, outcome = run_suite(tmp_path, "--seconds=5")
    assert (code, outcome["verdict"]) == (0, "valid")
    assert {record["phase"] for record in outcome["phases"]} == {QUIET, *PHASES}


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("phase", "violation"), [("huge-rows", "out of memory"), ("fill-by-inserts", "server exited")])
def test_the_second_release_fails(phase: str, violation: str, tmp_path: Path) -> None:
    released.source(released.SECOND)
    code, outcome = run_suite(tmp_path, *SHORT, f"--phase={phase}", "--product=dqlite-released")
    assert (code, outcome["verdict"]) == (1, "violation")
    (servers,) = (result for result in outcome["results"] if result["checker"] == "servers")
    assert violation in servers["counts"]

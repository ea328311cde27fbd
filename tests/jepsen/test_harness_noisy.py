"""The noisy-neighbour suite on real servers: a short run, a full run, and the control."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from harness import REPOSITORY, released
from jepsen.noisy import sandbox
from jepsen.noisy.phases import PHASES, QUIET
from jepsen.run import OUTCOME_FILE
from tests.kit.requirements import Requirement, requires

pytestmark = pytest.mark.process

SEED = 1
SHORT = ("--seconds=1", "--rate=30", "--disk-mb=300")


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
    # The attacks run hundreds of threads, which would starve concurrent tests on every CPU.
    one_cpu = ["taskset", "--cpu-list", str(max(os.sched_getaffinity(0)))]
    phases = "--phase=fill-by-inserts", "--phase=together"
    code, outcome = run_suite(tmp_path, *SHORT, *phases, "--slow-machine", launcher=one_cpu)
    assert (code, outcome["verdict"]) == (0, "valid")
    assert [record["phase"] for record in outcome["phases"]] == [QUIET, "fill-by-inserts", "together"]
    checkers = {result["checker"] for result in outcome["results"] if result["operations"]}
    assert checkers == {"servers", "etcd requests", "watch", "set-full", "pressure"}
    together = outcome["etcd"]["together"]
    assert together["requests"] - together["failed"] > 30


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

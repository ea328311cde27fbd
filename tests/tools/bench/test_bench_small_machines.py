"""The run on small machines: its checks, its limits, and a short run."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Any

import pytest

from bench import small_machines
from bench.failures import CannotMeasure
from bench.kubernetes import Plan
from bench.kubernetes_cluster import Objects, generator_program
from bench.small_machines import Machine, failures, require_throttled
from bench.throttling import slow_sync_launcher
from harness.cgroups import CGROUP_ROOT, OWN_CGROUPS, NoCgroup, parent_cgroup
from harness.processes import run
from harness.products import Dqlite
from tests.kit.requirements import Requirement, program

SAMPLE = {"rss_mb": [90.0, 60.0], "descriptors": [70, 60], "min_ms": 21.0, "max_member_cores": 0.25}


def stable_run(**last_sample: Any) -> dict[str, Any]:
    cold = SAMPLE | {"rss_mb": [50.0, 50.0]}
    rounds = [{"1": sample} for sample in (cold, SAMPLE, SAMPLE, SAMPLE | last_sample)]
    return {"rounds": rounds, "elections": 0, "expired_leases": 0, "writes": 1200, "reads": 24}


@pytest.mark.parametrize(
    ("unstable", "line"),
    [
        (stable_run() | {"elections": 1}, "elections: 1"),
        (stable_run() | {"expired_leases": 2}, "expired leases: 2"),
        (stable_run(rss_mb=[90.0, 67.0]), "a member's memory grew from 60.0 to 67.0 MB after the warm-up"),
        (stable_run(descriptors=[70, 65]), "a member's file descriptors grew from 60 to 65 after the warm-up"),
    ],
)
def test_instability_fails_this_server_but_not_etcd(unstable: dict[str, Any], line: str) -> None:
    assert failures({"failed": [], "small_machines": {"dqlite": unstable}}) == [f"dqlite: {line}"]
    assert failures({"failed": [], "small_machines": {"dqlite": stable_run(), "etcd-newer": unstable}}) == []


@pytest.mark.parametrize("sample", [{"min_ms": 19.0}, {"max_member_cores": 0.3}])
def test_a_limit_without_effect_fails_the_run(sample: dict[str, float]) -> None:
    require_throttled(stable_run()["rounds"], Machine())
    with pytest.raises(CannotMeasure):
        require_throttled(stable_run(**sample)["rounds"], Machine())


def test_the_report_shows_the_checks_of_each_product() -> None:
    results = dict.fromkeys(("when", "command", "machine", "settings"), "") | {
        "titles": {"dqlite": "ours", "etcd-newer": "etcd"},
        "small_machines": {"dqlite": stable_run(), "etcd-newer": stable_run(rss_mb=[120.0, 60.0]) | {"elections": 2}},
        "failed": [],
    }
    text = small_machines.markdown(results)
    assert "| Elections | 0 | 2 |" in text
    assert "MB | 90 / 90 | 90 / 120 |" in text


def test_the_new_cgroup_goes_below_the_nearest_one_with_the_cpu_controller(tmp_path: Path) -> None:
    assert parent_cgroup(tmp_path, "2:cpu,cpuacct:/user\n0::/\n") == (1, tmp_path / "cpu/user")
    for path, controllers in (("", "cpuset cpu"), ("user", "cpuset memory"), ("user/session", "")):
        (tmp_path / path).mkdir(exist_ok=True)
        (tmp_path / path / "cgroup.subtree_control").write_text(controllers)
    assert parent_cgroup(tmp_path, "0::/user/session\n") == (2, tmp_path)
    (tmp_path / "cgroup.subtree_control").write_text("memory")
    with pytest.raises(NoCgroup, match="not enabled"):
        parent_cgroup(tmp_path, "0::/user/session\n")


SYNCS = """
import errno, mmap, os, sys, time
file = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT)
os.write(file, b"data")
for sync in (
    lambda: os.fsync(file),
    lambda: os.fdatasync(file),
    lambda: os.pwritev(file, [b"data"], 0, os.RWF_DSYNC),
    lambda: os.pwritev(file, [b"data"], 0, os.RWF_SYNC),
    mmap.mmap(file, 4).flush,
):
    began = time.monotonic()
    sync()
    print(time.monotonic() - began >= 0.3)
for flag in (os.O_DSYNC, os.O_SYNC):
    try:
        os.open(sys.argv[1], os.O_RDWR | flag)
    except OSError as error:
        print(error.errno == errno.ENOSYS)
"""


@pytest.mark.long
@pytest.mark.requires(program("gcc", "gcc"))
def test_every_way_to_sync_is_delayed_or_refused(tmp_path: Path) -> None:
    done = run([*slow_sync_launcher(300), sys.executable, "-c", SYNCS, str(tmp_path / "file")])
    assert done.stdout.split() == ["True"] * 7, done.stderr


def why_no_cpu_cgroups() -> str:
    try:
        _, parent = parent_cgroup(CGROUP_ROOT, OWN_CGROUPS.read_text())
    except (NoCgroup, OSError) as error:
        return str(error)
    return "" if os.access(parent, os.W_OK) else f"{parent} is not writable"


@pytest.mark.long
@pytest.mark.process
@pytest.mark.timeout(600)
@pytest.mark.requires(program("gcc", "gcc"), Requirement("cgroups", why_no_cpu_cgroups))
def test_weak_members_keep_their_leader_and_leases_and_priority_0_hands_over() -> None:
    generator_program(build=True)
    plan = Plan([64], 3.0, Objects(number=64))
    measured = small_machines.measure(Dqlite(), Machine(), plan, 2, print)
    assert (measured["elections"], measured["expired_leases"]) == (0, 0)
    assert small_machines.measure_leader_priority(Machine(), plan)["load_s"] >= 9

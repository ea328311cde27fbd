"""The availability rule under lasting faults; ``python -m tests.simulation.sick_machines`` runs any number of seeds."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from dqlite_py.errors import NoSpace
from dqlite_py.etcd.kv.service import KvService
from dqlite_py.lib.disk_activity import DiskActivity
from tests.simulation.availability import ROLES, Plan, Scenario, run
from tests.simulation.consensus import Violation
from tests.simulation.lasting_faults import FAULTS


@pytest.mark.sampled
@pytest.mark.parametrize("fault", FAULTS)
def test_the_majority_serves_while_its_leader_is_sick(tmp_path: Path, fault: str) -> None:
    run(1, tmp_path, Plan(fault, "leader", episodes=1, duration_s=12.0).run, shape="3")


@pytest.mark.parametrize(
    "situation",
    [
        pytest.param("returning-member", marks=pytest.mark.ci),
        pytest.param("large-transactions", marks=pytest.mark.extended),
    ],
)
def test_no_request_waits_long_behind_a_stalled_leader(tmp_path: Path, situation: str) -> None:
    plan = Plan("stalled-disk", "leader", episodes=1, duration_s=12.0, bound_s=3.0, situation=situation)
    run(1, tmp_path, plan.run, shape="3", limits=plan.limits)


@pytest.mark.parametrize(
    ("seed", "size_mb"),
    [
        pytest.param(1, 60, marks=pytest.mark.extended),
        *(pytest.param(seed, 200, marks=pytest.mark.long) for seed in range(1, 4)),
    ],
)
def test_a_bulk_load_on_slow_disks_changes_no_leader(tmp_path: Path, seed: int, size_mb: int) -> None:
    plan = Plan(situation="bulk-load", bulk_bytes=size_mb * 10**6)
    run(seed, tmp_path, plan.run, shape="3", limits=plan.limits)


@pytest.mark.sampled("ci")
@pytest.mark.parametrize(("fault", "sync_s"), [("slow-disk", 0.8), ("slow-disk", 5.0), ("stalled-disk", 0.0)])
def test_disks_that_become_slow_together_change_no_leader(tmp_path: Path, fault: str, sync_s: float) -> None:
    run(1, tmp_path, Plan(fault, "", sync_s, episodes=1, duration_s=12.0, situation="shared-storage").run, shape="3")


@pytest.mark.extended
def test_the_rule_fails_if_a_leader_takes_any_disk_for_a_better_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(DiskActivity, "max_delay_s", 0.0)
    with pytest.raises(Violation, match="its disk is too slow"):
        run(1, tmp_path, Plan("slow-disk", "", 0.8, episodes=1, situation="shared-storage").run, shape="3")


@pytest.mark.long
@pytest.mark.parametrize("role", ROLES)
@pytest.mark.parametrize("fault", FAULTS)
def test_a_majority_with_a_witness_serves_during_each_fault(tmp_path: Path, fault: str, role: str) -> None:
    run(1, tmp_path, Plan(fault, role, episodes=1).run, shape="2+witness")


@pytest.mark.parametrize("seed", [6, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(100, 130))])
@pytest.mark.extended
def test_the_majority_serves_during_random_faults(tmp_path: Path, seed: int) -> None:
    run(seed, tmp_path, Plan().run)


@pytest.mark.extended
def test_the_rule_fails_if_one_full_disk_refuses_all_writes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    put = KvService.put

    async def scene(scenario: Scenario) -> None:
        def refusing_put(service: KvService, request: Any) -> Any:
            if any(member.disk.foreign_bytes for member in scenario.world.members):
                raise NoSpace
            return put(service, request)

        monkeypatch.setattr(KvService, "put", refusing_put)
        await Plan("full-disk", "follower", episodes=1).run(scenario)

    with pytest.raises(Violation, match=r"full-disk.*longest pause.*NoSpace"):
        run(1, tmp_path, scene, shape="3")

"""The k3s benchmark runs with real k3s on both datastores."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from bench.__main__ import build_parser
from bench.k3s.cluster import DATASTORES
from bench.k3s.faults import FAULTS
from bench.k3s.report import IDLE, OUTAGES, RATES
from harness.systemd.k3s import k3s_program
from tests.admin.installer.roots import SYSTEMD_MACHINES
from tests.kit.requirements import program


@pytest.mark.long
@pytest.mark.process
@pytest.mark.timeout(2400)
@pytest.mark.requires(*SYSTEMD_MACHINES, program("curl", "curl"), program("mkfs.ext4", "e2fsprogs"))
def test_a_short_round_measures_everything_and_leaves_no_mount(tmp_path: Path, may_build: bool) -> None:
    k3s_program(build=may_build)
    flags = ["--only=costs", "--rounds=1", "--slow-rounds=0", "--compaction-seconds=15", "--seconds=1"]
    arguments = build_parser().parse_args(["k3s", *flags, f"--disks={tmp_path}", f"--out={tmp_path}"])
    assert arguments.command(arguments) == 0
    (results,) = tmp_path.glob("*.json")
    (measured,) = json.loads(results.read_text())["k3s"]
    for datastore in DATASTORES:
        assert all(measured[datastore][metric.key] > 0 for metric in IDLE + RATES + OUTAGES), measured
    assert str(tmp_path) not in Path("/proc/self/mounts").read_text()


@pytest.mark.long
@pytest.mark.process
@pytest.mark.timeout(2400)
@pytest.mark.requires(
    *SYSTEMD_MACHINES, program("curl", "curl"), program("mkfs.ext4", "e2fsprogs"), program("nft", "nftables")
)
def test_no_fault_of_the_leaders_machine_stops_k3s_on_another(tmp_path: Path, may_build: bool) -> None:
    k3s_program(build=may_build)
    flags = ["--only=faults", "--datastores=dqlite", "--roles=leader", "--fault-seconds=20"]
    arguments = build_parser().parse_args(["k3s", *flags, f"--disks={tmp_path}", f"--out={tmp_path}"])
    assert arguments.command(arguments) == 0
    (results,) = tmp_path.glob("*.json")
    rows = json.loads(results.read_text())["faults"]
    assert [row["fault"] for row in rows] == [name for name, fault in FAULTS.items() if "leader" in fault.roles]
    assert [row for row in rows if set(row["k3s_exited"]) - set(row["sick"])] == []
    assert str(tmp_path) not in Path("/proc/self/mounts").read_text()

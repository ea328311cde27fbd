"""Parts of the tester that need no servers."""

from __future__ import annotations

import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from harness import REPOSITORY
from harness import ledger as ledgers
from harness.etcd_client import RpcFailed
from harness.ledger import ResourceLedger
from harness.products import DEBIAN_ETCD
from jepsen.history import FAIL, INFO
from jepsen.matrix import EXCLUDED_PAIRS, select_cells
from jepsen.nemesis import all_nemeses
from jepsen.net import partitions
from jepsen.run import CannotRun, Options, execute
from jepsen.workloads import all_workloads, find_workload, under_tls
from jepsen.workloads.outcome import classify

FIVE = ["n1", "n2", "n3", "n4", "n5"]
SEEDS = range(20)


def sees(pairs: list[partitions.DirectedLink], name: str, names: list[str]) -> set[str]:
    """Return the members that ``name`` reaches in both directions, including itself."""
    return {o for o in names if (name, o) not in pairs and (o, name) not in pairs}


@pytest.mark.parametrize("seed", SEEDS)
def test_halves_leave_one_majority(seed: int) -> None:
    pairs = partitions.halves(FIVE, Random(seed))
    assert sorted(len(sees(pairs, name, FIVE)) for name in FIVE) == [2, 2, 3, 3, 3]


@pytest.mark.parametrize("seed", SEEDS)
def test_on_a_bridge_one_member_sees_all(seed: int) -> None:
    pairs = partitions.bridge(FIVE, Random(seed))
    assert sorted(len(sees(pairs, name, FIVE)) for name in FIVE) == [3, 3, 3, 3, 5]


@pytest.mark.parametrize("seed", SEEDS)
def test_on_a_ring_each_member_reaches_a_different_majority(seed: int) -> None:
    pairs = partitions.ring(FIVE, Random(seed))
    views = [frozenset(sees(pairs, name, FIVE)) for name in FIVE]
    assert {len(view) for view in views} == {3}
    assert len(set(views)) == 5


@pytest.mark.parametrize("seed", SEEDS)
def test_one_way_cuts_one_direction_only(seed: int) -> None:
    pairs = partitions.one_way(FIVE, Random(seed))
    assert len(pairs) == 4
    assert not {(target, source) for source, target in pairs} & set(pairs)


@pytest.mark.parametrize(
    ("code", "text", "outcome"),
    [
        ("UNAVAILABLE", "etcdserver: leader changed", INFO),
        ("UNAVAILABLE", "etcdserver: request timed out", INFO),
        ("DEADLINE_EXCEEDED", "Deadline Exceeded", INFO),
        ("UNAVAILABLE", "Socket closed", INFO),
        ("UNKNOWN", "anything", INFO),
        ("UNAVAILABLE", "failed to connect to all addresses; last error: refused", FAIL),
        ("NOT_FOUND", "etcdserver: requested lease not found", FAIL),
        ("UNKNOWN", "etcdserver: too many requests", FAIL),
        ("OUT_OF_RANGE", "etcdserver: mvcc: required revision has been compacted", FAIL),
    ],
)
def test_only_refusals_are_classified_as_definite_failures(code: str, text: str, outcome: str) -> None:
    assert classify(RpcFailed(code, text)) == outcome
    assert classify(RpcFailed(code, text), reads_only=True) == FAIL


def test_the_matrix_has_every_pair_and_a_reason_for_each_excluded_one() -> None:
    found = select_cells()
    assert len(found) == len(all_workloads()) * len(all_nemeses())
    left_out = {(cell.workload, cell.nemesis) for cell in found if cell.reason}
    plain = {(workload, "certificates") for workload in all_workloads() if not under_tls(workload)}
    special = {
        (workload, name)
        for workload in all_workloads()
        for name, nemesis in all_nemeses().items()
        if (nemesis.needs.loses_writes and workload not in ("prefix", "rewind"))
        or (nemesis.needs.backups and workload != "rewind")
        or (nemesis.needs.read_replica and not find_workload(workload).uses_only_sql)
    }
    assert left_out == set(EXCLUDED_PAIRS) | plain | special


def test_an_excluded_pair_is_excluded_under_tls_too() -> None:
    (cell,) = select_cells(["membership-tls"], ["member"])
    assert cell.reason == EXCLUDED_PAIRS["membership", "member"]


def test_an_sql_workload_cannot_run_on_etcd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(DEBIAN_ETCD, sys.executable)  # any file: nothing is started
    options = Options(workload="sql-bank", product="etcd-debian", loopback=True)
    with pytest.raises(CannotRun, match="has no SQL"):
        execute(replace(options, directory=tmp_path / "run"))


def test_clean_removes_only_the_resources_of_dead_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ledgers, "FOLDER", tmp_path / "ledgers")
    sleeper = [sys.executable, "-c", "import time; time.sleep(600)"]
    left, other = subprocess.Popen(sleeper), subprocess.Popen(sleeper)
    try:
        dead = ResourceLedger.claim()
        dead.add_process(left.pid)
        dead.add("folders", str(tmp_path / "gone"))
        (tmp_path / "gone").mkdir()
        assert ledgers.clean() == []  # the ledger's owner is alive
        text = (tmp_path / "ledgers" / f"{dead.slot}.json").read_text()
        owner = f'"owner": [{os.getpid()}, {ledgers.start_time(os.getpid())}]'
        assert owner in text
        dead_owner = text.replace(owner, f'"owner": [{os.getpid()}, 1]')
        (tmp_path / "ledgers" / f"{dead.slot}.json").write_text(dead_owner)
        assert len(ledgers.clean()) == 3
        assert left.poll() is not None
        assert not (tmp_path / "gone").exists()
        assert other.poll() is None
    finally:
        for process in (left, other):
            process.kill()
            process.wait()


def test_a_reused_process_id_is_not_killed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ledgers, "FOLDER", tmp_path / "ledgers")
    with subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"]) as other:
        try:
            entries = {"processes": {str(other.pid): 1}, "mounts": [], "namespaces": []}
            assert ledgers.remove_resources({**entries, "links": [], "folders": []}) == []
            assert other.poll() is None
        finally:
            other.kill()


def test_every_control_finds_the_methods_that_it_patches() -> None:
    install = "from jepsen.controls import CONTROLS; [one.install() for one in CONTROLS.values()]"
    done = subprocess.run([sys.executable, "-c", install], cwd=REPOSITORY, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr

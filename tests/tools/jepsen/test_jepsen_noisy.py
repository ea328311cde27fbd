"""The checkers and statistics of the noisy-neighbour suite, on constructed histories."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from harness import cgroups, memory
from harness.ledger import ResourceLedger
from jepsen.history import FAIL, OK, HistoryWriter, pair_events
from jepsen.noisy import phases, priority
from jepsen.noisy.checks import (
    COMPACTED,
    NOSPACE,
    SECOND_CLUSTER,
    check_pressure,
    check_requests,
    check_second_cluster,
    check_servers,
)
from jepsen.noisy.pressure import missing_pressure
from jepsen.noisy.report import OVERALL, latencies
from jepsen.run import CannotRun
from tests.kit.requirements import requires, unavailable

MB = 10**6
REFUSAL = f"RESOURCE_EXHAUSTED: {NOSPACE}"


class Script:
    """A history on a clock that the test advances."""

    def __init__(self, path: Path) -> None:
        self.now_ns = 0
        self.history = HistoryWriter(str(path), clock_ns=lambda: self.now_ns)

    def mark(self, event: str, phase: str) -> None:
        self.now_ns += 10**9
        self.history.nemesis(event, phase)
        self.now_ns += 10**9

    def request(self, f: str, error: str | None = None, ms: int = 1, delay_ms: int = 0) -> None:
        invocation = self.history.invoke(0, f, extra={"delay_ns": delay_ms * 10**6})
        self.now_ns += ms * 10**6
        self.history.complete(invocation, FAIL if error else OK, error=error)


@pytest.fixture
def script(tmp_path: Path) -> Iterator[Script]:
    script = Script(tmp_path / "history.jsonl")
    with script.history:
        yield script


@pytest.mark.parametrize(
    ("mark", "f", "error", "is_allowed"),
    [
        (("start", "sorts"), "txn", REFUSAL, True),
        (("stop", "sorts"), "txn", REFUSAL, True),
        (("recovered", "sorts"), "txn", REFUSAL, False),
        (("start", "quiet"), "txn", REFUSAL, False),
        (("start", "sorts"), "range", REFUSAL, False),
        (("start", "sorts"), "txn", "RESOURCE_EXHAUSTED: etcdserver: too many requests", False),
        (("start", "sorts"), "livez", "HTTP 503: timeout", False),
        (("start", "sorts"), "snapshot", REFUSAL, True),
        (("start", "sorts"), "snapshot", "RESOURCE_EXHAUSTED: too many requests", False),
    ],
)
def test_only_a_write_during_an_attack_may_fail_and_only_by_nospace(
    script: Script, mark: tuple[str, str], f: str, error: str, is_allowed: bool
) -> None:
    script.mark(*mark)
    script.request(f, error)
    events = script.history.events
    assert check_requests(pair_events(events), events).valid is is_allowed


@pytest.mark.parametrize(
    ("mark", "error", "is_allowed"),
    [
        (("start", "sorts"), "DEADLINE_EXCEEDED: Deadline Exceeded", True),
        (("stop", "sorts"), "UNAVAILABLE: etcdserver: request timed out", True),
        (("start", "sorts"), "HTTP 503: [-]linearizable_read failed: context deadline exceeded", True),
        (("start", "quiet"), "DEADLINE_EXCEEDED: Deadline Exceeded", False),
        (("recovered", "sorts"), "DEADLINE_EXCEEDED: Deadline Exceeded", False),
        (("start", "sorts"), "UNAVAILABLE: etcdserver: no leader", False),
        (("start", "sorts"), "UNAVAILABLE: Socket closed", False),
        (("start", "sorts"), "INTERNAL: out of memory", False),
    ],
)
def test_only_a_slow_machine_excuses_overload_and_only_during_an_attack(
    script: Script, mark: tuple[str, str], error: str, is_allowed: bool
) -> None:
    script.mark(*mark)
    script.request("txn", error)
    events = script.history.events
    assert check_requests(pair_events(events), events, allows_overload=True).valid is is_allowed
    assert check_requests(pair_events(events), events).valid is False


@pytest.mark.parametrize("allows_overload", [False, True])
def test_only_a_slow_machine_excuses_a_list_of_a_compacted_revision(script: Script, allows_overload: bool) -> None:
    script.mark("recovered", "sorts")
    script.request("range", f"OUT_OF_RANGE: {COMPACTED}")
    events = script.history.events
    assert check_requests(pair_events(events), events, allows_overload=allows_overload).valid is allows_overload


def test_latency_includes_the_delay_and_excludes_nospace_refusals(script: Script) -> None:
    script.mark("start", "quiet")
    script.request("txn", ms=10)
    script.mark("start", "sorts")
    script.request("txn", ms=20, delay_ms=30)
    for _ in range(200):
        script.request("txn", REFUSAL)
    events = script.history.events
    overall = latencies(pair_events(events), events)[OVERALL]
    assert (overall["p99_ms"], overall["p99_ratio"], overall["nospace"]) == (50, 5, 200)


def record(member: dict[str, Any], **fields: Any) -> dict[str, Any]:
    healthy = {"peak_memory_bytes": 100 * MB, "is_capped": False, "oom_kills": 0, "exit": None}
    return {
        "phase": "sorts",
        "members": {"n1": healthy | member},
        "leadership": ({"n1": [2, 7]}, {"n1": [2, 7]}),
        "recovery_error": None,
        "missing": [],
    } | fields


@pytest.mark.parametrize(
    ("observed", "kinds"),
    [
        (record({}), set()),
        (record({"exit": "ended with 1"}), {"server exited"}),
        (record({"is_capped": True, "oom_kills": 1}), {"out of memory"}),
        (record({"peak_memory_bytes": 513 * MB}), {"out of memory"}),
        (record({}, leadership=({"n1": [2, 7]}, {"n1": [3, 7]})), {"election"}),
        (record({}, recovery_error="an SQL write on n1: disk is full"), {"no recovery"}),
    ],
)
def test_each_fault_of_a_server_is_a_violation(observed: dict[str, Any], kinds: set[str]) -> None:
    assert check_servers([observed], 512 * MB).kinds() == kinds
    assert check_second_cluster([record({}) | {SECOND_CLUSTER: observed}], 512 * MB).kinds() == kinds - {"election"}


@pytest.mark.parametrize(
    ("phase", "outcomes", "longest_s", "free_bytes", "is_exerted"),
    [
        ("sorts", {}, 2.0, 500 * MB, True),
        ("sorts", {"out of memory": 3}, 0.1, 500 * MB, True),
        ("sorts", {}, 0.1, 500 * MB, False),
        ("sorts", {"ok": 1}, 2.0, 500 * MB, False),
        ("sorts", {'near "x": syntax error': 9}, 2.0, 500 * MB, False),
        ("sorts", {"HTTP 403: permission denied": 9}, 2.0, 500 * MB, False),
        ("sorts", {"ConnectionRefusedError": 9}, 0.1, 500 * MB, False),
        ("long-functions", {}, 2.0, 500 * MB, True),
        ("long-functions", {"interrupted: the statement took too long": 1}, 30.0, 500 * MB, True),
        ("many-parameters", {"interrupted: the statement took too long": 1}, 30.0, 500 * MB, True),
        ("many-parameters", {"etcdserver: too many requests": 1}, 0.1, 500 * MB, True),
        ("huge-rows", {}, 2.0, 500 * MB, False),
        ("huge-rows", {"string or blob too big": 1}, 0.1, 500 * MB, True),
        ("huge-transactions", {"database or disk is full": 1}, 2.0, 500 * MB, False),
        ("fill-by-inserts", {"ok": 90, "database or disk is full": 1}, 0.1, 70 * MB, True),
        ("fill-by-inserts", {"ok": 90}, 0.1, 70 * MB, False),
        ("fill-by-inserts", {"ok": 1, "database or disk is full": 1}, 0.1, 500 * MB, False),
        ("fill-by-program", {"ok": 1}, 0.1, 0, True),
        ("fill-by-program", {"ok": 1}, 0.1, MB, False),
    ],
)
def test_a_phase_without_pressure_leaves_the_run_undecided(
    phase: str, outcomes: dict[str, int], longest_s: float, free_bytes: int, is_exerted: bool
) -> None:
    tallies = {
        f"{attack.name} over {transport}": {"outcomes": outcomes, "longest_s": longest_s}
        for attack in phases.attacks(phase)
        for transport in attack.transports
    }
    missing = missing_pressure(phase, tallies, [free_bytes] * 3, 800 * MB)
    verdict = check_pressure([record({}, missing=missing)]).valid
    assert verdict == (True if is_exerted else "unknown")


@pytest.mark.parametrize(("commits", "is_exerted"), [({"ok": 300}, True), ({"ok": 9, "OperationalError": 300}, False)])
def test_a_session_phase_needs_its_outcomes(commits: dict[str, int], is_exerted: bool) -> None:
    tallies = {"commit 1 kB": {"outcomes": commits}, "commit 1 MB": {"outcomes": {"ok": 10}}}
    assert (not missing_pressure(phases.PIPELINED, tallies, [700 * MB] * 3, 800 * MB)) == is_exerted


def test_the_seed_orders_the_phases_and_those_with_lasting_calls_come_last() -> None:
    first, second = phases.schedule((), 1), phases.schedule((), 2)
    assert first == phases.schedule((), 1) != second
    assert sorted(first) == sorted(phases.PHASES)
    assert first[-2:] == second[-2:] == [phases.LONG_FUNCTIONS, phases.TOGETHER]


def test_a_cgroup_kills_a_process_above_the_cap_and_is_removed() -> None:
    with closing(ResourceLedger.claim()) as ledger:
        try:
            cgroup = cgroups.MemoryCgroup(f"test-{os.getpid()}", 40 * MB, ledger)
        except cgroups.NoCgroup as reason:
            requires(unavailable("cgroups", reason))
        allocate = [sys.executable, "-c", f"b'x' * {80 * MB}"]
        assert subprocess.run([*cgroup.launcher, *allocate], check=False).returncode == -9
        assert cgroup.oom_kills() == 1
    assert not cgroup.path.exists()


@pytest.mark.parametrize("controllers", ["cpu memory", "cpu"])
def test_cgroup_v2_is_used_only_where_the_memory_controller_is_already_enabled(
    controllers: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "own").write_text("0::/session\n")
    (tmp_path / "session").mkdir()
    (tmp_path / "session/cgroup.subtree_control").write_text("")
    (tmp_path / "cgroup.subtree_control").write_text(controllers)
    monkeypatch.setattr(cgroups, "CGROUP_ROOT", tmp_path)
    monkeypatch.setattr(cgroups, "OWN_CGROUPS", tmp_path / "own")
    monkeypatch.setattr(cgroups, "_has_swap", lambda: False)
    ledger = ResourceLedger(0, tmp_path / "ledger.json")
    if "memory" in controllers:
        cgroups.MemoryCgroup("n1", 512 * MB, ledger)
        assert (tmp_path / "n1/memory.max").read_text() == "512000000"
    else:
        with pytest.raises(cgroups.NoCgroup, match="memory"):
            cgroups.MemoryCgroup("n1", 512 * MB, ledger)
    assert (tmp_path / "cgroup.subtree_control").read_text() == controllers


@pytest.fixture
def fake_cgroups(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ResourceLedger:
    """Make ``tmp_path`` the root of the cgroups, with this process's memberships in the file ``own``."""
    for controller in ("cpu", "memory"):
        (tmp_path / controller).mkdir()
    (tmp_path / "cgroup.subtree_control").write_text("cpu memory")
    monkeypatch.setattr(cgroups, "CGROUP_ROOT", tmp_path)
    monkeypatch.setattr(cgroups, "OWN_CGROUPS", tmp_path / "own")
    monkeypatch.setattr(cgroups, "_has_swap", lambda: False)
    return ResourceLedger(0, tmp_path / "ledger.json")


@pytest.mark.parametrize(
    ("memberships", "weight", "joined", "file", "value"),
    [
        ("2:memory:/\n1:cpu:/", "idle", ["memory/n1", "cpu/n1-cpu"], "cpu.idle", "1"),
        ("2:memory:/\n1:cpu:/", "1", ["memory/n1", "cpu/n1-cpu"], "cpu.shares", "10"),
        ("0::/", "idle", ["n1"], "cpu.idle", "1"),
        ("0::/", "1", ["n1"], "cpu.weight", "1"),
    ],
)
def test_a_server_of_the_second_cluster_has_a_cpu_weight_and_keeps_its_memory_cap(
    *, memberships: str, weight: str, joined: list[str], file: str, value: str, fake_cgroups: ResourceLedger
) -> None:
    cgroups.OWN_CGROUPS.write_text(memberships)
    capped = cgroups.MemoryCgroup("n1", 512 * MB, fake_cgroups)
    launcher = priority.weighted_launcher("n1-cpu", weight, capped, fake_cgroups)
    root = cgroups.CGROUP_ROOT
    subprocess.run([*launcher, "true"], check=True)
    assert {path.parent for path in root.rglob("cgroup.procs")} == {root / name for name in joined}
    assert (root / joined[-1] / file).read_text() == value


def test_a_second_cluster_does_not_run_without_its_cpu_weight(fake_cgroups: ResourceLedger) -> None:
    cgroups.OWN_CGROUPS.write_text("0::/")
    (cgroups.CGROUP_ROOT / "cgroup.subtree_control").write_text("memory")
    with pytest.raises(CannotRun, match="cpu controller"):
        priority.weighted_launcher("n1-cpu", "idle", None, fake_cgroups)


@pytest.mark.parametrize("weight", ["", "0", "101", "low"])
def test_an_invalid_cpu_weight_is_refused(weight: str) -> None:
    with pytest.raises(ValueError, match=f"'{weight}'"):
        priority.parse_weight(weight)


def test_peak_memory_includes_a_spike_that_is_over() -> None:
    spike = f"b'x' * {80 * MB}; print(flush=True); input()"
    with subprocess.Popen([sys.executable, "-c", spike], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        peaks = memory.take_peak_bytes(process.pid), memory.take_peak_bytes(process.pid)
        process.communicate(b"\n")
    assert peaks[0] > 80 * MB > peaks[1]

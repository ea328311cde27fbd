"""The k3s benchmark without k3s. tests/admin/installer/test_real_k3s_benchmark.py runs it with k3s."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from bench import __main__ as command
from bench.failures import CannotMeasure
from bench.k3s import client, idle, report, rounds, usage
from bench.k3s.plot import write_plot
from tests.kit.requirements import require_module

ROUNDS = [
    {"sync_ms": 0, "dqlite": {"pause_s": 2}, "etcd": {"pause_s": 4}},
    {"sync_ms": 0, "dqlite": {"power_cut_s": 20}, "etcd": {"pause_s": 5}},
    {"sync_ms": 0, "dqlite": {"pause_s": 3}, "etcd": {"pause_s": 10}},
]


class Clock:
    now_s = 0.0

    def monotonic(self) -> float:
        return self.now_s

    def sleep(self, seconds: float) -> None:
        self.now_s += seconds


def attempts_with_outage(monkeypatch: pytest.MonkeyPatch, start_s: float, end_s: float) -> list[client.Attempt]:
    """Run a writer for 10 s of virtual time, with requests of one second."""
    monkeypatch.setattr(client, "time", clock := Clock())

    def request() -> None:
        clock.sleep(1)
        if start_s < clock.now_s < end_s:
            raise ConnectionRefusedError

    return client.repeat(request, end_s=lambda: 10, pause_s=0)


@pytest.mark.parametrize(("start_s", "end_s"), [(0, 4), (2, 7), (2, 40)])
def test_an_outage_is_measured_in_full(start_s: int, end_s: int, monkeypatch: pytest.MonkeyPatch) -> None:
    summary = client.summarize(attempts_with_outage(monkeypatch, start_s, end_s))
    assert summary["longest_pause_s"] == end_s - start_s
    assert summary["errors"] == ["ConnectionRefusedError()"]


def test_an_outage_without_an_end_is_a_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(TimeoutError, match="did not resume"):
        attempts_with_outage(monkeypatch, 2, 1000)


def test_costs_are_per_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "cpu_count", lambda: 2)
    after = usage.Counters(time_s=101, cpu_s=16, k3s_cpu_s=13, host_cpu_s=20, disk_bytes=3_000_001, sent_bytes=600_001)
    assert usage.rates(usage.Counters(*[1] * 6), after, 3) == pytest.approx(
        {"cpu_percent": 5, "k3s_cpu_percent": 4, "disk_gb_per_day": 0.864, "network_kb_per_s": 2, "others_percent": 2}
    )


def test_memory_includes_nested_cgroups_and_skips_ended_processes(tmp_path: Path) -> None:
    (tmp_path / "cgroup.procs").write_text("99999999\n")
    assert usage.anonymous_mb(tmp_path) == 0
    (tmp_path / "k3s.service").mkdir()
    (tmp_path / "k3s.service/cgroup.procs").write_text(f"{os.getpid()}\n")
    assert usage.anonymous_mb(tmp_path) > 1


@pytest.mark.parametrize(("last", "is_compacted"), [((2, 500), True), ((3, 600), False)])
def test_an_idle_period_needs_a_compaction_that_took_effect(
    last: tuple[int, int], is_compacted: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(usage, "memory", lambda _: {})
    cluster = Mock(machines=[], last_compaction=[last, (2, 500)].pop, is_compacted=lambda _: is_compacted)
    with pytest.raises(CannotMeasure, match="no compaction"):
        idle.measure_period([cluster], 0)


def test_a_restart_discards_the_idle_period(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(usage, "memory", lambda _: {})
    cluster = Mock(machines=[], last_compaction=[(3, 600), (2, 500)].pop, invocations=["second", "first"].pop)
    with pytest.raises(CannotMeasure, match="restarted"):
        idle.measure_period([cluster], 0)


def test_a_restart_discards_the_measurement() -> None:
    with pytest.raises(CannotMeasure, match="restarted"):
        rounds.without_restarts(SimpleNamespace(invocations=["second", "first"].pop), dict)


@pytest.mark.parametrize(("errors", "reason"), [(["status 500"], "failed on n1: status 500"), ([], "slow disk")])
def test_failed_or_undelayed_creates_give_no_rate(
    errors: list[str], reason: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(usage, "cpu_s", lambda _: 0)
    monkeypatch.setattr(
        rounds, "creating", lambda *_, **__: nullcontext(lambda: {"errors": errors, "min_latency_ms": 5})
    )
    with pytest.raises(CannotMeasure, match=reason):
        rounds.measure_creates(SimpleNamespace(machines=[SimpleNamespace(name="n1", cgroup=None)]), 1, 1, sync_ms=20)


def test_the_table_pairs_rounds_and_shows_missing_ones() -> None:
    assert report.table(ROUNDS, report.OUTAGES)[2:] == [
        (
            "| Pause when the leader fails, seconds | 2.5 (2.0 to 3.0), in 2 of 3 rounds | 5.0 (4.0 to 10.0)"
            " | 0.40 (0.30 to 0.50) |"
        ),
        "| Recovery from a power cut, seconds | 20, in 1 of 3 rounds | not measured | - |",
    ]


@pytest.mark.long
def test_partial_results_are_plotted(tmp_path: Path) -> None:
    require_module("matplotlib")
    name = write_plot({"k3s": ROUNDS, "plan": rounds.Plan()._asdict()}, tmp_path / "plot.png")
    assert (tmp_path / name).read_bytes().startswith(b"\x89PNG")


def run(directory: Path, *flags: str) -> int:
    arguments = command.build_parser().parse_args(["k3s", "--only=costs", f"--out={directory}", *flags])
    return arguments.command(arguments)


@pytest.fixture
def switched_off(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Replace each cluster by the name of its datastore, and return the list of those that were switched off."""
    names = []

    @contextmanager
    def cluster(datastore: str, _: object) -> Iterator[str]:
        try:
            yield datastore
        finally:
            names.append(datastore)

    monkeypatch.setattr(command, "installed_disks", lambda *_: nullcontext({"dqlite": None, "etcd": None}))
    monkeypatch.setattr(command, "write_plot", lambda *_: "")
    monkeypatch.setattr(rounds, "k3s_source", lambda: Path("k3s@v1"))
    monkeypatch.setattr(rounds, "copy_of_cluster", cluster)
    monkeypatch.setattr(idle, "copy_of_cluster", lambda name, _: nullcontext(name))
    monkeypatch.setattr(idle, "boot_and_settle", lambda *_: None)
    monkeypatch.setattr(idle, "measure_period", lambda *_: {})
    return names


def test_rounds_alternate_and_continue_after_a_failure(
    switched_off: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def measure(datastore: str, plan: rounds.Plan, sync_ms: float) -> Iterator[rounds.Sample]:
        if not switched_off:
            raise CannotMeasure("no leader")
        yield {"power_cut_s": 10 + sync_ms}

    monkeypatch.setattr(rounds, "measure_round", measure)
    assert run(tmp_path, "--compaction-seconds=45", "--sync-ms=7") == 1
    assert switched_off == ["dqlite", "etcd", "etcd", "dqlite", "dqlite", "etcd"]
    text = capsys.readouterr().out
    assert "a compaction every 45 s" in text
    assert "| Recovery from a power cut, seconds | 17 | 17 | 1.00 |" in text.partition("Slow disk with 7 ms")[2]
    assert "- round 1, dqlite: CannotMeasure: no leader" in text


@pytest.mark.usefixtures("switched_off")
def test_a_rare_large_write_counts_and_a_failure_keeps_the_earlier_idle_periods(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    periods = [{"dqlite": {"disk_gb_per_day": ours}, "etcd": {"disk_gb_per_day": 5}} for ours in (1, 4, 1)]
    monkeypatch.setattr(rounds, "measure_round", lambda *_: ())
    monkeypatch.setattr(idle, "measure_period", Mock(side_effect=[*periods, CannotMeasure("no leader")]))
    assert run(tmp_path, "--rounds=4") == 1
    text = capsys.readouterr().out
    assert "| Idle disk writes, GB/day | 2.00 (1.00 to 4.00), in 3 of 4 rounds |" in text
    assert "| 0.40 (0.20 to 0.80) |" in text
    assert "- idle costs: CannotMeasure: no leader" in text


def test_each_measurement_is_saved_at_once_and_an_interrupt_stops_the_machines(
    switched_off: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    saved = []

    def measure(*_: object) -> Iterator[rounds.Sample]:
        yield {"power_cut_s": 20}
        saved.extend(json.loads(path.read_text())["k3s"] for path in tmp_path.glob("*.json"))
        raise KeyboardInterrupt

    monkeypatch.setattr(rounds, "measure_round", measure)
    with pytest.raises(KeyboardInterrupt):
        run(tmp_path)
    assert saved == [[{"sync_ms": 0, "dqlite": {"power_cut_s": 20}, "etcd": {}}]]
    assert switched_off == ["dqlite"]
    assert sorted(path.suffix for path in tmp_path.iterdir()) == [".json", ".md"]


@pytest.mark.parametrize("flags", [["--install-only"], ["--rounds=0", "--slow-rounds=0"]])
def test_a_run_without_an_effect_is_refused(
    flags: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(tmp_path, *flags) == 2
    assert flags[0].partition("=")[0] in capsys.readouterr().err

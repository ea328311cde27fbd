"""The k3s benchmark's fault matrix, comparison with a release, and combined reports, without k3s."""

from __future__ import annotations

import json
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from bench import __main__ as command
from bench.failures import CannotMeasure
from bench.k3s import matrix, release, report, rounds
from bench.k3s.results import combine
from harness.faults.injection import NotInjected

QUIET = {"sick": ["n1"], "pause_s": {"n1": 0.3, "n2": 0.1, "n3": 0.2}, "k3s_exited": []}


def run(directory: Path, *words: str) -> int:
    arguments = command.build_parser().parse_args([*words, f"--out={directory}"])
    return arguments.command(arguments)


@pytest.fixture(autouse=True)
def booted(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Replace the clusters, and let all runs begin in the same minute."""
    monkeypatch.setattr(command, "installed_disks", lambda _, __, names: nullcontext(dict.fromkeys(names)))
    monkeypatch.setattr(command, "file_stem", lambda _: "now")
    monkeypatch.setattr(rounds, "k3s_source", lambda: Path("k3s@v1"))
    monkeypatch.setattr(matrix, "booted", boot := Mock(return_value=nullcontext((SimpleNamespace(machines=[]), []))))
    return boot


def test_each_row_is_saved_before_the_next_and_rows_share_a_boot(tmp_path: Path, monkeypatch, booted: Mock) -> None:
    saved = []

    def measure(*_: object) -> dict[str, object]:
        saved.append(len(json.loads((tmp_path / "now-k3s.json").read_text())["faults"]))
        return QUIET

    monkeypatch.setattr(matrix, "measure_row", measure)
    assert run(tmp_path, "k3s", "--only=faults") == 0
    assert saved == list(range(21 + 17))
    assert booted.call_count == 6


def test_a_failed_row_ends_its_boot_and_stays_in_a_combined_report(tmp_path: Path, monkeypatch, booted: Mock) -> None:
    monkeypatch.setattr(matrix, "measure_row", Mock(side_effect=[NotInjected("no process"), QUIET, QUIET]))
    assert run(tmp_path, "k3s", "--only=faults", "--faults=frozen") == 1
    assert booted.call_count == 2
    assert "| leader | failed |" in (tmp_path / "now-k3s.md").read_text()
    assert run(tmp_path, "k3s", "--only=faults", "--faults=frozen", "--roles=leader") == 0
    assert run(tmp_path, "report", f"{tmp_path}/now-k3s.json", f"{tmp_path}/now-k3s-2.json") == 0
    text = (tmp_path / "now-k3s-combined.md").read_text()
    assert "| Frozen member | leader | 0.2 | - | 0.3 | - | none in 1 round; 1 more failed | - |" in text
    assert "| Frozen member | follower | 0.2 | - | 0.3 | - | none | - |" in text
    assert "no process" in text


def test_a_selection_without_rows_is_refused(tmp_path: Path) -> None:
    assert run(tmp_path, "k3s", "--only=faults", "--faults=frozen", "--datastores=etcd") == 2
    with pytest.raises(SystemExit):
        run(tmp_path, "k3s", "--faults=fire")


@pytest.mark.parametrize(("role", "sick"), [("leader", "b"), ("follower", "a"), ("all", "abc")])
def test_the_role_selects_the_sick_machines(role: str, sick: str) -> None:
    targets = [SimpleNamespace(machine=name) for name in "abc"]
    assert [one.machine for one in matrix.choose_sick(targets, targets[1].machine, role)] == list(sick)


def test_exits_on_healthy_machines_are_reported_separately() -> None:
    row = QUIET | {"k3s_exited": ["n1", "n2", "n3"]}
    assert report.fault_cells([row]) == ["0.2", "0.3", "2 healthy, 1 sick"]
    assert report.fault_cells([row | {"sick": ["n1", "n2", "n3"]}]) == ["-", "0.3", "3 sick"]


def test_a_repeated_row_is_a_further_round(tmp_path: Path, monkeypatch) -> None:
    worst = {"sick": ["n2"], "pause_s": {"n1": 4.0, "n2": 9.0, "n3": 0.2}, "k3s_exited": ["n2"]}
    monkeypatch.setattr(matrix, "measure_row", Mock(side_effect=[worst, QUIET, QUIET]))
    for _ in range(3):
        assert run(tmp_path, "k3s", "--only=faults", "--faults=frozen", "--roles=leader") == 0
    assert run(tmp_path, "report", *map(str, tmp_path.glob("*.json"))) == 0
    line = (tmp_path / "now-k3s-combined.md").read_text().splitlines()[-1]
    assert line == "| Frozen member | leader | 0.2 (0.2 to 4.0) | - | 0.3 (0.3 to 9.0) | - | 1 sick in 3 rounds | - |"


@pytest.mark.parametrize(
    ("measured", "is_kept"),
    [(QUIET, False), ({}, True), (QUIET | {"k3s_exited": ["n1"]}, True), (QUIET | {"pause_s": {"n1": 3}}, True)],
)
def test_logs_are_kept_after_a_failure_an_exit_or_a_long_pause(tmp_path: Path, measured, is_kept: bool) -> None:
    (tmp_path / matrix.LOGS).mkdir(parents=True)
    (tmp_path / matrix.LOGS / "k3s.log").write_text("text")
    row = matrix.FaultPlan().rows("etcd")[0]
    with matrix.keeping_logs([SimpleNamespace(path=tmp_path, name="n1")], row, tmp_path / "kept"):
        row |= measured
    assert [path.read_text() for path in tmp_path.glob("kept/*/n1/k3s.log")] == ["text"] * is_kept


def test_rounds_are_combined_only_with_equal_settings() -> None:
    first = command.result_header("") | {"versions": "", "k3s": [1], "plan": rounds.Plan()._asdict()}
    assert combine([first, first | {"k3s": [2]}])["k3s"] == [1, 2]
    with pytest.raises(CannotMeasure, match="--sync-ms"):
        combine([first, first | {"plan": rounds.Plan(sync_ms=1)._asdict()}])


def test_the_loads_of_two_versions_are_interleaved(tmp_path: Path, monkeypatch) -> None:
    order = []

    def measure(cluster: Mock, writers: int, *_: object) -> rounds.Sample:
        order.append(cluster.datastore)
        return {f"creates_{writers}": 90 if cluster.datastore == "dqlite" else 100}

    monkeypatch.setattr(release, "SETTLE_S", 0)
    monkeypatch.setattr(release, "measure_creates", measure)
    monkeypatch.setattr(
        release, "copy_of_cluster", lambda name, _: nullcontext(Mock(datastore=name, installed_release=str))
    )
    assert run(tmp_path, "k3s", "--only=release") == 0
    assert order == ["dqlite", "released"] * 2 + ["released", "dqlite"] * 2
    assert "| 0.90 (0.90 to 0.90) |" in (tmp_path / "now-k3s.md").read_text()

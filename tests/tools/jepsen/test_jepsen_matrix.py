"""The matrix runs cells in separate processes, can be resumed, and reports every retry."""

from __future__ import annotations

import json
import sys
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from jepsen import __main__ as command_line
from jepsen import cell_runner as cell_module
from jepsen import matrix as matrix_module
from jepsen.matrix import CORE_PAIRS, Cell, Matrix, select_cells
from jepsen.nemesis import all_nemeses
from jepsen.run import CANNOT_RUN_EXIT, Options
from jepsen.workloads import all_workloads

CELLS = [Cell("kv", "none"), Cell("set", "none"), Cell("set", "kill-all")]

TESTER = """
import json, pathlib, sys, time
flags = dict(flag[2:].split("=", 1) for flag in sys.argv[1:] if "=" in flag)
directory = pathlib.Path(flags["out"])
with open(directory.parent / "calls", "a") as calls:
    calls.write(flags["workload"] + "." + flags["nemesis"] + "\\n")
verdict = json.loads((directory.parent.parent / "verdicts").read_text())[flags["workload"]]
if verdict == "cannot":
    print("cannot run: no such tool")
    sys.exit(CANNOT)
if verdict == "takes long":
    time.sleep(600)
if verdict == "dies":
    print("Traceback: out of luck")
    sys.exit(7)
counted = {"total": 10, "ok": 9, "fail": 1, "info": 0, "by_kind": {}}
outcome = {"workload": flags["workload"], "nemesis": flags["nemesis"], "commit": "c1",
           "time_limit_s": float(flags["time-limit"]), "verdict": verdict, "operations": counted,
           "availability": {}, "results": [], "errors": [], "crashes": []}
directory.mkdir(exist_ok=True)
(directory / "outcome.json").write_text(json.dumps(outcome))
""".replace("CANNOT", str(CANNOT_RUN_EXIT))


class ScriptedMatrix:
    """A matrix whose cells run a script that reports a prescribed verdict."""

    def __init__(self, folder: Path) -> None:
        self.logged: list[str] = []
        self.options = Options(workload="", time_limit_s=60.0)
        self.directory = folder / "matrix" / "dqlite-c1"
        self.directory.mkdir(parents=True)

    def run(self, verdicts: dict[str, str], **more: Any) -> list[dict[str, Any]]:
        (self.directory / "verdicts").write_text(json.dumps(verdicts))
        fields = {"resume": True, "again_failed": False, **more}
        fields.setdefault("log", self.logged.append)
        matrix = Matrix(self.options, len(CELLS), commit="c1", **fields)
        return matrix.run(CELLS)

    def calls(self) -> list[str]:
        """Return the cells that were run since the last call, in order of their names."""
        file = self.directory / "runs" / "calls"
        found = sorted(file.read_text().split()) if file.exists() else []
        file.unlink(missing_ok=True)
        return found


@pytest.fixture
def bench(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ScriptedMatrix:
    script = tmp_path / "tester.py"
    script.write_text(TESTER)
    real = cell_module.run_command
    monkeypatch.setattr(
        cell_module,
        "run_command",
        lambda options, directory: [sys.executable, str(script), *real(options, directory)[4:]],
    )
    monkeypatch.setattr(matrix_module, "results_directory", lambda: tmp_path)
    return ScriptedMatrix(tmp_path)


def verdicts_of(outcomes: list[dict[str, Any]]) -> list[str]:
    return [each.get("verdict", "skipped") for each in outcomes]


def test_outcomes_come_back_in_the_order_of_the_cells(bench: ScriptedMatrix) -> None:
    outcomes = bench.run({"kv": "valid", "set": "violation"})
    assert [(each["workload"], each["nemesis"]) for each in outcomes] == [
        (cell.workload, cell.nemesis) for cell in CELLS
    ]
    assert verdicts_of(outcomes) == ["valid", "violation", "violation"]
    assert bench.calls() == sorted(cell.name for cell in CELLS)


def test_a_resumed_matrix_runs_no_cell_again_even_if_it_failed(bench: ScriptedMatrix) -> None:
    bench.run({"kv": "valid", "set": "violation"})
    bench.calls()
    outcomes = bench.run({"kv": "valid", "set": "valid"})
    assert verdicts_of(outcomes) == ["valid", "violation", "violation"]
    assert bench.calls() == []


def test_cells_that_ran_for_less_time_are_run_again(bench: ScriptedMatrix) -> None:
    bench.run({"kv": "valid", "set": "valid"})
    bench.calls()
    bench.options = Options(workload="", time_limit_s=90.0)
    bench.run({"kv": "valid", "set": "valid"})
    assert len(bench.calls()) == len(CELLS)


def test_a_retried_cell_keeps_its_earlier_outcome(bench: ScriptedMatrix) -> None:
    bench.run({"kv": "valid", "set": "violation"})
    bench.calls()
    outcomes = bench.run({"kv": "valid", "set": "valid"}, again_failed=True)
    assert bench.calls() == ["set.kill-all", "set.none"]
    assert verdicts_of(outcomes) == ["valid", "valid", "valid"]
    (earlier,) = outcomes[1]["earlier"]
    assert earlier["verdict"] == "violation"
    assert Path(earlier["kept"], "outcome.json").exists()
    assert verdicts_of(bench.run({}, again_failed=True)) == ["valid", "valid", "valid"]


def test_a_stopped_matrix_leaves_no_outcome_for_running_cells(bench: ScriptedMatrix) -> None:
    def stop(text: str) -> None:
        if "kv under none" in text:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        bench.run({"kv": "valid", "set": "takes long"}, log=stop)
    bench.calls()
    assert verdicts_of(bench.run({"set": "valid"})) == ["valid"] * 3
    assert bench.calls() == ["set.kill-all", "set.none"]


def test_a_crashed_tester_gives_a_failed_cell_with_the_reason(bench: ScriptedMatrix) -> None:
    outcomes = bench.run({"kv": "dies", "set": "valid"})
    assert verdicts_of(outcomes) == ["failed", "valid", "valid"]
    assert "out of luck" in outcomes[0]["errors"][0]


def test_what_cannot_run_is_left_out_with_its_reason_and_tried_at_the_next_time(bench: ScriptedMatrix) -> None:
    outcomes = bench.run({"kv": "cannot", "set": "valid"})
    assert outcomes[0]["skipped"] == "no such tool"
    bench.calls()
    assert verdicts_of(bench.run({"kv": "valid", "set": "valid"})) == ["valid"] * 3
    assert bench.calls() == ["kv.none"]


@pytest.mark.parametrize(
    ("verdict", "flags", "exit_code"),
    [("cannot", [], 0), ("cannot", ["--require-all"], CANNOT_RUN_EXIT), ("valid", ["--require-all"], 0)],
)
def test_a_cell_that_cannot_run_fails_only_a_matrix_that_requires_all(
    bench: ScriptedMatrix, monkeypatch: pytest.MonkeyPatch, verdict: str, flags: list[str], exit_code: int
) -> None:
    monkeypatch.setattr(command_line, "Matrix", partial(Matrix, commit="c1"))
    (bench.directory / "verdicts").write_text(json.dumps({"kv": verdict}))
    cells = ["--workload=kv", "--nemesis=none", "--nemesis=certificates"]  # the second pair has no meaning
    assert CliRunner().invoke(command_line.matrix, [*cells, *flags]).exit_code == exit_code


def test_a_cell_of_another_commit_is_not_counted_as_valid(bench: ScriptedMatrix) -> None:
    (bench.directory / "verdicts").write_text(json.dumps({"kv": "valid", "set": "valid"}))
    bench.directory.rename(bench.directory.with_name("dqlite-c2"))
    matrix = Matrix(bench.options, 1, True, False, bench.logged.append, commit="c2")
    assert verdicts_of(matrix.run(CELLS)) == ["failed"] * 3


def test_the_ten_minute_run_has_every_workload_and_every_nemesis() -> None:
    assert {workload for workload, _ in CORE_PAIRS} == set(all_workloads())
    assert {nemesis for _, nemesis in CORE_PAIRS} == set(all_nemeses())
    assert not [cell for cell in select_cells(core=True) if cell.reason]

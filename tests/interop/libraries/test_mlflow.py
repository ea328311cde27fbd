"""MLflow's tracking store, which accepts only known URL schemes; this one passes as SQLite."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from harness import REPOSITORY
from tests.kit.requirements import require_module

require_module("mlflow")
pytestmark = [pytest.mark.process, pytest.mark.long]  # it runs all of its migrations
STEPS = 30
PROGRAM = f"""
import sys

import mlflow

from tests.kit import dialects

dialects.register()
client = mlflow.MlflowClient(sys.argv[1])
experiment = client.create_experiment("chairs", artifact_location=sys.argv[2])
run = client.create_run(experiment).info.run_id
client.log_param(run, "legs", 4)
client.set_tag(run, "who", "Ann")
for step in range({STEPS}):
    client.log_metric(run, "loss", 1 / (1 + step), step=step)
    print("logged", flush=True)
print([round(1 / one.value) for one in client.get_metric_history(run, "loss")])
heavy = "metrics.loss < 0.1 AND params.legs = '4'"
for wanted in (heavy, "tags.who LIKE 'a%'", "tags.who ILIKE 'a%'"):
    print(len(client.search_runs([experiment], wanted)))
"""


def test_runs_are_logged_and_found(url: str, kill_leader: Callable[[], None], tmp_path: Path) -> None:
    command = [sys.executable, "-c", PROGRAM, f"sqlite+{url}", tmp_path.as_uri()]
    with subprocess.Popen(command, cwd=REPOSITORY, stdout=subprocess.PIPE, text=True) as program:
        assert program.stdout is not None
        assert program.stdout.readline() == "logged\n"
        kill_leader()
        said = program.stdout.read().splitlines()
    assert said == ["logged"] * (STEPS - 1) + [str([*range(1, STEPS + 1)]), "1", "0", "1"]

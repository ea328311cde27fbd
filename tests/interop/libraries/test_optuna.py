"""Optuna's distributed optimization: several processes share one study in the database."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack

import pytest

from tests.kit.requirements import require_module

optuna = require_module("optuna")

from harness import REPOSITORY  # noqa: E402
from harness.processes import Cluster, eventually  # noqa: E402

pytestmark = pytest.mark.process
PROCESSES, TRIALS = 3, 12
WORKER = """
import logging
import sys

import optuna

from tests.kit import dialects


def objective(trial):
    x = trial.suggest_float("x", -10, 10)
    trial.set_user_attr("square", x * x)
    return (x - 2) ** 2


dialects.register()
logging.getLogger("dqlite_py.sql.session.failover").setLevel(logging.ERROR)  # it may connect during an election
optuna.logging.set_verbosity(optuna.logging.WARNING)
study = optuna.load_study(study_name="parabola", storage=sys.argv[1])
study.optimize(objective, n_trials=int(sys.argv[2]))
"""


@pytest.fixture
def cluster(patient_cluster: Cluster) -> Cluster:
    return patient_cluster


def test_processes_share_a_study(url: str, kill_leader: Callable[[], None]) -> None:
    storage = optuna.storages.RDBStorage(url)
    study = optuna.create_study(study_name="parabola", storage=storage)

    def finished() -> int:
        return len(study.get_trials(deepcopy=False, states=[optuna.trial.TrialState.COMPLETE]))

    command = [sys.executable, "-c", WORKER, url, str(TRIALS)]
    with ExitStack() as stack:
        workers = [
            stack.enter_context(subprocess.Popen(command, cwd=REPOSITORY, stderr=subprocess.PIPE, text=True))
            for _ in range(PROCESSES)
        ]
        for part in (1, 2):
            eventually(lambda part=part: finished() > part * 8, "the study goes on", 240)
            kill_leader()
        errors = [worker.communicate(timeout=240)[1] for worker in workers]
    assert errors == [""] * PROCESSES
    trials = study.trials
    assert [trial.number for trial in trials] == [*range(PROCESSES * TRIALS)]
    assert {trial.state for trial in trials} == {optuna.trial.TrialState.COMPLETE}
    assert all(trial.user_attrs["square"] == trial.params["x"] * trial.params["x"] for trial in trials)
    assert study.best_value == min((trial.params["x"] - 2) ** 2 for trial in trials)
    storage.engine.dispose()

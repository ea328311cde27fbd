"""Runs of a few seconds on real servers, as a smoke test of ``make jepsen``."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from jepsen import run
from jepsen.checkers.result import Result
from jepsen.history import Event, Operation, pair_events, read_history
from jepsen.nemesis.maintenance import AddressChange
from jepsen.run import Options, execute
from jepsen.workloads.alchemy_bank import AlchemyBank
from jepsen.workloads.driver_append import DriverAppends
from jepsen.workloads.driver_large import DriverLarge
from jepsen.workloads.http_bank import HttpBank
from jepsen.workloads.http_feed import HttpFeed
from jepsen.workloads.session import Session
from jepsen.workloads.sql_append import SqlAppends
from jepsen.workloads.sql_bank import SqlBank
from jepsen.workloads.workload import RunSize, Workload
from tests.kit.requirements import MOUNTS

SECONDS = 8.0
FEW_SECONDS = 4.0
TWO_SECONDS = 2.0
MIN_SUCCESSES = 21


class AllSql(Workload):
    """All SQL workloads on one cluster, because starting it takes longer than running them."""

    name = "all-sql"
    needs_sql = True
    lowered_limits = DriverLarge.lowered_limits

    def __init__(self, random: Random, scale: RunSize) -> None:
        super().__init__(random, scale)
        kinds = (SqlBank, SqlAppends, HttpBank, HttpFeed, AlchemyBank, DriverAppends, DriverLarge)
        self._all: list[Workload] = [kind(random, scale) for kind in kinds]

    def open(self, session: Session) -> None:
        for workload in self._all:
            workload.open(session)

    def step(self, session: Session) -> None:
        session.random.choice(self._all).step(session)

    def close(self, session: Session) -> None:
        for workload in self._all:
            workload.step(session)  # a workload that no client has chosen would have nothing to check
            workload.close(session)

    def check(self, operations: Sequence[Operation], events: Sequence[Event]) -> list[Result]:
        return [result for each in self._all for result in each.check(operations, events)]


@pytest.mark.process
@pytest.mark.parametrize(
    ("workload", "nemesis", "time_limit_s"),
    [
        ("kv", "kill-one", FEW_SECONDS),
        ("kv", "upgrade", SECONDS),
        ("register", "partition-leader", FEW_SECONDS),
        pytest.param("rewind", "outage", SECONDS, marks=pytest.mark.long),
        pytest.param("rewind", "stopped-snapshot", 20.0, marks=pytest.mark.long),
        pytest.param("rewind", "old-copies", 20.0, marks=pytest.mark.long),
        pytest.param("rewind", "backup-disk-full", 20.0, marks=[pytest.mark.long, pytest.mark.requires(MOUNTS)]),
        pytest.param("rewind", "disasters", 150.0, marks=pytest.mark.long),
        ("lock", "pause-leader", FEW_SECONDS),
        ("auth-tls", "certificates", FEW_SECONDS),
        (AllSql.name, "pause-leader", TWO_SECONDS),
    ],
)
def test_a_short_run_is_valid(
    workload: str, nemesis: str, time_limit_s: float, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if workload == AllSql.name:
        monkeypatch.setattr(run, "find_workload", lambda _: AllSql)
    seed = 1
    print("seed", seed)
    outcome = execute(
        Options(
            workload=workload,
            nemesis=nemesis,
            time_limit_s=time_limit_s,
            seed=seed,
            clients=6,
            rate_per_s=60.0,
            directory=tmp_path / "run",
            min_successes=MIN_SUCCESSES,
        )
    )
    wrong = [each for each in outcome["results"] if not each["valid"]]
    assert outcome["verdict"] == "valid", (wrong, outcome["errors"])
    assert outcome["operations"]["ok"] >= MIN_SUCCESSES
    assert outcome["availability"]["faults"] >= 1
    operations = pair_events(read_history(outcome["history"]))
    assert len(operations) == outcome["operations"]["total"]


@pytest.mark.process
@pytest.mark.requires(MOUNTS)
def test_a_short_run_from_the_aged_state_is_valid(tmp_path: Path) -> None:
    options = Options("kv", "snapshot", time_limit_s=15.0, report=False, aged=True, min_successes=MIN_SUCCESSES)
    outcome = execute(replace(options, directory=tmp_path / "run"))
    results = {each["checker"]: each for each in outcome["results"]}
    assert outcome["verdict"] == "valid", (outcome["seed"], results, outcome["errors"], outcome["crashes"])
    assert not outcome["age"]["second_copy_fits"]
    assert outcome["operations"]["ok"] >= MIN_SUCCESSES
    assert len(results["convergence"]["stats"]["compared"]) == 4


def overlap_single_moves(nemesis: AddressChange) -> None:
    """Move members faster than they start, as happens on a busy machine."""
    moved = set(nemesis.move_one())
    while moved != set(nemesis.cluster.names):
        nemesis.stop()
        moved.update(nemesis.move_one())


@pytest.mark.process
@pytest.mark.parametrize("move", [overlap_single_moves, AddressChange.move_all_with_one_late])
def test_members_that_know_no_valid_address_recover(move, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(AddressChange, "start", move)
    outcome = execute(Options("register", "moved", time_limit_s=FEW_SECONDS, report=False, directory=tmp_path / "run"))
    assert outcome["verdict"] == "valid", (outcome["results"], outcome["errors"], outcome["crashes"])
    assert outcome["availability"]["faults"] >= 1

"""Safety and liveness under random faults; a seed reproduces a run."""

from __future__ import annotations

from collections import Counter

import pytest

from dqlite_py.raft import Role
from tests.raft.simulated_member import SimulatedMember
from tests.raft.simulation import Simulation

_SHORT = range(24)
_LONG = range(1000, 1400)
_STEPS = 12_000


def _run(seed: int, steps: int) -> Counter[str]:
    print(f"seed {seed}")
    simulation = Simulation(seed)
    simulation.run(steps)
    before = simulation.highest_commit
    simulation.calm()
    newest = _newest_leader(simulation)
    assert newest.node.commit >= before
    state = newest.node.conf_state
    for member in (*state.voters, *state.learners):
        assert simulation.members[member].applied == newest.applied, f"{member} does not catch up"
    return simulation.count


def _newest_leader(simulation: Simulation) -> SimulatedMember:
    """Return the leader of the latest term.

    In a run without pre-vote, a member that does not know that it was removed keeps starting
    elections (dissertation 4.2.3), so there may be no leader at a given moment.
    """
    for _ in range(20):
        leaders = [m for m in simulation.members.values() if m.node.role is Role.LEADER]
        if leaders:
            return max(leaders, key=lambda member: member.node.term)
        simulation.calm(rounds=10)
    raise AssertionError("nobody leads for long")


@pytest.mark.parametrize("seed", _SHORT)
def test_safety_holds_and_the_cluster_recovers(seed: int) -> None:
    _run(seed, _STEPS)


@pytest.mark.long
@pytest.mark.parametrize("seed", _LONG)
@pytest.mark.regression_seeds(1256)
def test_safety_holds_and_the_cluster_recovers_in_long_runs(seed: int) -> None:
    _run(seed, 60_000)


def _run_with_stand_in(seed: int, steps: int) -> Counter[str]:
    print(f"seed {seed}")
    simulation = Simulation(seed, members=3, stand_in=3)
    simulation.run(steps)
    simulation.calm()
    newest = _newest_leader(simulation)
    assert newest.id != 3
    for member in simulation.members.values():
        assert member.applied == newest.applied, f"{member.id} does not catch up"
    led = [term for term, leader in simulation.leaders.items() if leader == 3]
    return simulation.count + Counter({"stood in": len(led)})


@pytest.mark.sampled
@pytest.mark.parametrize("seeds", [range(8), range(8, 16)], ids=str)
def test_safety_holds_with_a_witness(seeds: range) -> None:
    total: Counter[str] = Counter()
    for seed in seeds:
        total += _run_with_stand_in(seed, _STEPS)
    assert total["stood in"]


@pytest.mark.long
@pytest.mark.parametrize("seed", _LONG)
@pytest.mark.regression_seeds(1256)
def test_safety_holds_with_a_witness_in_long_runs(seed: int) -> None:
    _run_with_stand_in(seed, 60_000)


def test_the_faults_are_reached() -> None:
    total: Counter[str] = Counter()
    for seed in range(4):
        total += _run(seed, _STEPS)
    for what in ("elections", "applied", "crashes", "partitions", "compactions", "snapshots"):
        assert total[what], f"no {what} in any run"
    assert total["reads"]
    assert total["membership changes"]

"""Random sequences of all calls give equal responses on three members and on each real etcd.

``make diff`` runs the same search for longer. Every accepted difference is reproduced here, so an
entry that is no longer true fails.
"""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

from harness.products import NEWER_ETCD, OLDER_ETCD
from tests.interop.differential import cases
from tests.interop.differential.accepted import ACCEPTED
from tests.interop.differential.accepted_types import AcceptedDifference
from tests.interop.differential.methods import COMPARED_METHODS
from tests.interop.differential.pair import ServerPair
from tests.interop.differential.search import DifferenceSearch
from tests.interop.differential.servers import Servers
from tests.interop.differential.steps import Step
from tests.interop.differential.strategies import sequences
from tests.kit.requirements import real_etcd, requires

pytestmark = pytest.mark.process

SEEDS = [int(seed) for seed in os.environ.get("DIFFERENTIAL_FUZZ_SEEDS", "1,2").split(",")]
SEQUENCES = 12  # for each seed
PAST_FINDINGS = cases.load_findings()
ACCEPTED_CASES = cases.load_accepted()
COMPACT_AT_ZERO = Step("Compact", {"revision": 0})
FRESH_STORE_STEPS = [
    Step("Range", {"key": "\0", "range_end": "\0"}),
    Step("HashKV", {}),
    Step("Range", {"key": "a", "revision": 2}),
    COMPACT_AT_ZERO,
    Step("HashKV", {}, at=1),
    Step("Put", {"key": "a", "value": "x"}, at=2),
    Step("Compact", {"revision": 1}),
    Step("Range", {"key": "a", "revision": 1}, at=1),
]


class RunningSearch:
    """The current search and its servers, which are replaced if they cannot be reset."""

    def __init__(self, servers: Servers) -> None:
        self.version = servers.version
        self.search = DifferenceSearch(servers.pair(), sequences(COMPARED_METHODS, 3), servers.pair, SEQUENCES)

    @property
    def pair(self) -> ServerPair:
        return self.search.pair


@pytest.fixture(scope="module", params=[OLDER_ETCD, pytest.param(NEWER_ETCD, marks=pytest.mark.long)])
def running(request: pytest.FixtureRequest, may_build: bool) -> Iterator[RunningSearch]:
    requires(real_etcd(request.param, build=may_build))
    with Servers(request.param) as servers:
        found = RunningSearch(servers)
        # Only a new store has never been compacted. 3.7 accepts a compaction at 0, and then returns
        # an empty hash for the newest revision.
        fresh = [one for one in FRESH_STORE_STEPS if request.param == OLDER_ETCD or one != COMPACT_AT_ZERO]
        assert found.pair.run_fresh(fresh) is None
        yield found


@pytest.mark.parametrize(("shows", "steps"), PAST_FINDINGS, ids=[shows for shows, _ in PAST_FINDINGS])
def test_past_findings_do_not_recur(running: RunningSearch, shows: str, steps: list[Step], monkeypatch) -> None:
    # A contended lock must commit its key before this deadline, also on a loaded machine.
    monkeypatch.setattr("tests.interop.differential.side.BLOCKING_TIMEOUT_S", 2.0)
    difference = running.search.run(steps)
    assert difference is None, f"{shows}: {difference}"


@pytest.mark.parametrize("accepted", ACCEPTED, ids=lambda one: one.name)
@pytest.mark.dqlite_only
def test_an_accepted_difference_still_occurs(running: RunningSearch, accepted: AcceptedDifference) -> None:
    """On an etcd version without this difference, the same sequence must give equal responses."""
    before = running.pair.stats.accepted.get(accepted.name, 0)
    assert running.search.run(ACCEPTED_CASES[accepted.name]) is None
    met = running.pair.stats.accepted.get(accepted.name, 0) > before
    assert met is (running.version in accepted.versions)


@pytest.mark.parametrize("seed", SEEDS)
def test_random_sequences_give_equal_responses(running: RunningSearch, seed: int) -> None:
    finding = running.search.round(seed)
    assert finding is None, str(finding)


def test_a_hash_at_the_compact_revision_does_not_depend_on_the_previous_sequence(running: RunningSearch) -> None:
    with_chosen_lease = [Step("LeaseGrant", {"TTL": 600}), Step("Put", {"key": "a", "lease": "lease0"})]
    assert running.pair.run(with_chosen_lease) is None
    assert running.pair.run([Step("Put", {"key": "a"}), Step("HashKV", {"revision": "base"})]) is None

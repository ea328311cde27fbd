"""Random sequences of all calls give equal responses on three members and on each real etcd.

``make diff`` runs the same search for longer. Every accepted difference is reproduced here, so an
entry that is no longer true fails.
"""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

from tests.differential import cases
from tests.differential.accepted import ACCEPTED
from tests.differential.drawing import sequences
from tests.differential.meant import Accepted
from tests.differential.methods import ASKED
from tests.differential.pair import Pair
from tests.differential.search import Search
from tests.differential.servers import Servers
from tests.differential.steps import Step
from tests.kit.products import OLDER, VERSIONS
from tests.kit.requirements import real_etcd, requires

pytestmark = pytest.mark.process

SEEDS = [int(seed) for seed in os.environ.get("DIFFERENTIAL_FUZZ_SEEDS", "1,2").split(",")]
SEQUENCES = 12  # for each seed
FOUND = cases.found()
MEANT = cases.accepted()
AT_NOTHING = Step("Compact", {"revision": 0})
NEVER_ASKED = [
    Step("Range", {"key": "\0", "range_end": "\0"}),
    Step("HashKV", {}),
    Step("Range", {"key": "a", "revision": 2}),
    AT_NOTHING,
    Step("HashKV", {}, at=1),
    Step("Put", {"key": "a", "value": "x"}, at=2),
    Step("Compact", {"revision": 1}),
    Step("Range", {"key": "a", "revision": 1}, at=1),
]


class Running:
    """The current search and its servers, which are replaced if they cannot be reset."""

    def __init__(self, servers: Servers) -> None:
        self.version = servers.version
        self.search = Search(servers.pair(), sequences(ASKED, 3), servers.pair, SEQUENCES)

    @property
    def pair(self) -> Pair:
        return self.search.pair


@pytest.fixture(scope="module", params=VERSIONS)
def running(request: pytest.FixtureRequest) -> Iterator[Running]:
    requires(real_etcd(request.param))
    with Servers(request.param) as servers:
        found = Running(servers)
        # Only a new store has never been compacted. 3.7 accepts a compaction at 0, and then returns
        # an empty hash for the newest revision.
        fresh = [one for one in NEVER_ASKED if request.param == OLDER or one != AT_NOTHING]
        assert found.pair.run_fresh(fresh) is None
        yield found


@pytest.mark.parametrize(("shows", "steps"), FOUND, ids=[shows for shows, _ in FOUND])
def test_past_findings_do_not_recur(running: Running, shows: str, steps: list[Step]) -> None:
    difference = running.search.run(steps)
    assert difference is None, f"{shows}: {difference}"


@pytest.mark.parametrize("accepted", ACCEPTED, ids=lambda one: one.name)
@pytest.mark.dqlite_only
def test_an_accepted_difference_still_occurs(running: Running, accepted: Accepted) -> None:
    """On an etcd version without this difference, the same sequence must give equal responses."""
    before = running.pair.tally.accepted.get(accepted.name, 0)
    assert running.search.run(MEANT[accepted.name]) is None
    met = running.pair.tally.accepted.get(accepted.name, 0) > before
    assert met is (running.version in accepted.versions)


@pytest.mark.parametrize("seed", SEEDS)
def test_random_sequences_give_equal_responses(running: Running, seed: int) -> None:
    finding = running.search.round(seed)
    assert finding is None, str(finding)

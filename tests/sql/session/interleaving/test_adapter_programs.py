"""Random programs behave through Django, SQLAlchemy and the driver as they do on a file."""

from __future__ import annotations

import pytest

from harness import REPOSITORY
from tests.sql.session.interleaving.accepted import Accepted
from tests.sql.session.interleaving.adapter_grammar import ADAPTERS, KINDS, STEPS
from tests.sql.session.interleaving.campaign import Campaign

SEEDS_PER_RUN = 4


@pytest.mark.ci
@pytest.mark.parametrize("seed", range(0, 4 * SEEDS_PER_RUN, SEEDS_PER_RUN))
def test_programs_of_adapters_match_a_file(member, seed):
    campaign = Campaign(member, shrink_runs=20)
    for offset in range(SEEDS_PER_RUN):
        campaign.run(seed + offset, ADAPTERS)
    assert not campaign.groups, campaign.report()
    assert set(campaign.tally.kinds) == set(KINDS)
    assert campaign.tally.kinds.total() > 0.75 * STEPS * campaign.programs


def test_the_manual_lists_exactly_the_accepted_differences():
    page = (REPOSITORY / "docs" / "sql-reference.md").read_text()
    table = page.partition("#### Transactions and results")[2].partition("|---|\n")[2].partition("\n\n")[0]
    assert [row.split("|")[1].strip() for row in table.splitlines()] == [one.value for one in Accepted]

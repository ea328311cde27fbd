"""Interleaved random programs behave through every interface as they do on sqlite3.

``PROGRAM_SEED`` sets the first seed of the long run, ``PROGRAM_MINUTES`` its duration.
"""

from __future__ import annotations

import os
import time
from itertools import count

import pytest

from tests.session.interleaving.campaign import Campaign
from tests.session.interleaving.comparison import INTERFACES
from tests.session.interleaving.interfaces import Product

pytestmark = pytest.mark.process

QUICK_SEEDS = range(21)
QUICK_SHRINK_RUNS = 20


@pytest.fixture
def product(tmp_path):
    with Product.started(tmp_path) as started:
        yield started


def require_no_difference(campaign):
    print(campaign.summary())
    if campaign.groups:
        pytest.fail(campaign.report(), pytrace=False)
    assert campaign.gaps() == []


def test_interleaved_programs_match_sqlite3(product):
    campaign = Campaign(product, QUICK_SHRINK_RUNS)
    for seed in QUICK_SEEDS:  # two interfaces for each seed reach more combinations of features than all would
        campaign.run(seed, [INTERFACES[(seed + offset) % len(INTERFACES)] for offset in (0, 3)])
    require_no_difference(campaign)


@pytest.mark.long
def test_many_interleaved_programs_match_sqlite3(product):
    campaign = Campaign(product)
    end_s = time.monotonic() + 60 * float(os.environ.get("PROGRAM_MINUTES", "5"))
    first_seed = int(os.environ.get("PROGRAM_SEED", "100"))
    for seed in count(first_seed):
        campaign.run(seed)
        if time.monotonic() > end_s:
            break
    print(f"seeds {first_seed} to {seed}")
    require_no_difference(campaign)

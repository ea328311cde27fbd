"""Interleaved random programs behave through every interface as they do on sqlite3.

``PROGRAM_SEED`` sets the first seed of the long run, ``PROGRAM_MINUTES`` its minimum duration.
"""

from __future__ import annotations

import json
import os
import sys
import time
from itertools import count

import pytest

from harness import REPOSITORY, released
from harness.processes import run
from tests.sql.session.interleaving import waiting
from tests.sql.session.interleaving.adapter_grammar import ADAPTERS
from tests.sql.session.interleaving.campaign import Campaign
from tests.sql.session.interleaving.comparison import INTERFACES
from tests.sql.session.interleaving.control import ADAPTER_FAULTS, FAULTS
from tests.sql.session.interleaving.interfaces import Product
from tests.sql.session.interleaving.model import HAS_AUTOCOMMIT
from tests.sql.session.interleaving.rebuilds import MIGRATIONS, compare_rebuilds

pytestmark = pytest.mark.process

QUICK_SEEDS = range(21)
# A pragma and a BEGIN in an early transaction, no parameter sets after an outdated read, and a blob under query_only.
RARE_PROGRAMS = ((5016, "blocking"), (5033, "asyncio"), (5050, "redirected"), (5067, "blocking"))
WAITING_SEEDS = (2, 3, *(seed for seed in range(40) if waiting.WAITS[seed % len(waiting.WAITS)] is None))
QUICK_SHRINK_RUNS = 20
MAX_SEEDS_FOR_COVERAGE = 100  # a run continues past its time until it has compared every kind of step
MIN_KNOWN_FAULTS = 13
CONTROL_TIMEOUT_S, CONTROL_SEEDS = 3600, 80


@pytest.fixture
def product(tmp_path):
    with Product.started(tmp_path) as started:
        yield started


@pytest.fixture
def server(tmp_path_factory):
    with waiting.Server.started(tmp_path_factory.mktemp("waiting")) as started:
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
    for seed, interface in RARE_PROGRAMS:
        campaign.run(seed, [interface])
    require_no_difference(campaign)


def test_table_rebuilds_keep_the_rows_that_they_keep_on_a_file(product):
    programs = [
        (seed, interface) for seed in QUICK_SEEDS for interface in ("hrana", INTERFACES[seed % len(INTERFACES)])
    ]
    assert {compare_rebuilds(product, *program) for program in programs} >= {0, MIGRATIONS}


def test_programs_with_cursors_pauses_and_stalls_match_sqlite3(server):
    conflicts = 0
    for seed in WAITING_SEEDS:
        print(f"seed {seed}")
        conflicts += server.compare(*waiting.generate(seed))
    assert conflicts > len(WAITING_SEEDS)


@pytest.mark.long
def test_many_interleaved_programs_match_sqlite3(product, server):
    campaign, adapters = Campaign(product), Campaign(product)
    end_s = time.monotonic() + 60 * float(os.environ.get("PROGRAM_MINUTES", "5"))
    first_seed = int(os.environ.get("PROGRAM_SEED", "100"))
    for seed in count(first_seed):
        campaign.run(seed)
        adapters.run(seed, ADAPTERS)
        for interface in INTERFACES:
            compare_rebuilds(product, seed, interface)
        print(f"seed {seed}: {server.compare(*waiting.generate(seed))} conflicts in the waiting program")
        if time.monotonic() > end_s and (not campaign.gaps() or seed - first_seed >= MAX_SEEDS_FOR_COVERAGE):
            break
    print(f"seeds {first_seed} to {seed}")
    print(adapters.summary())
    require_no_difference(campaign)
    assert not adapters.groups, adapters.report()


def run_on_release(release, module, *arguments):
    """Run a module of this package with a release in place of the checkout, and return its lines of JSON."""
    environment = {**os.environ, **released.environment(release), "KIT_STARTS": "whole"}
    environment["PYTHONPATH"] += f"{os.pathsep}{REPOSITORY}"
    command = [sys.executable, "-m", f"tests.sql.session.interleaving.{module}", *map(str, arguments)]
    done = run(command, CONTROL_TIMEOUT_S, env=environment)
    assert done.returncode == 0, done.stderr
    package, *lines = done.stdout.splitlines()
    assert package.startswith(str(released.source(release)))
    return list(map(json.loads, lines))


@pytest.mark.long
def test_the_waiting_programs_find_the_known_faults_of_a_release():
    found = run_on_release(released.SEVENTH, "waiting", *range(CONTROL_SEEDS))
    print(*found, sep="\n")
    assert any(one["after"] == "pause" and one["aspect"] == "conflict" for one in found), "a live client loses its lock"
    assert any(one["kind"] == "stall" and one["aspect"] == "contents" for one in found), "a retry writes twice"
    assert any(one["mode"] == {"autocommit": False} for one in found) == HAS_AUTOCOMMIT


@pytest.mark.long
@pytest.mark.parametrize(
    ("release", "faults", "minimum"),
    [(released.THIRD, FAULTS, MIN_KNOWN_FAULTS), (released.FOURTH, ADAPTER_FAULTS, len(ADAPTER_FAULTS))],
    ids=["0.3.0", "0.4.0"],
)
def test_the_comparison_finds_the_known_faults_of_a_release(release, faults, minimum):
    programs = dict(run_on_release(release, "control", *faults))
    for fault, program in programs.items():
        print(f"\n{fault}:\n{program or 'not found'}")
    assert len(set(filter(None, programs.values()))) >= minimum

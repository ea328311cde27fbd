"""Unusual schemas and statements stop no server, affect no other client, and leave restorable databases.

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
from tests.kit.requirements import Requirement, requires
from tests.sql.service.unusual.campaign import Campaign
from tests.sql.service.unusual.servers import Servers

pytestmark = pytest.mark.process

QUICK_SEEDS = (10, 16, 25, 36, 53, 91, 96, 99)  # short programs that cover every feature and route
QUICK_SHRINK_RUNS = 10
MAX_PROGRAMS_FOR_COVERAGE = 200  # a run continues past its time until it has covered every feature and route
MIN_KNOWN_FAULTS = 3
CONTROL_TIMEOUT_S = 3600


@pytest.fixture
def servers(tmp_path):
    with Servers(tmp_path) as started:
        yield started


def require_no_fault(campaign):
    print(campaign.summary())
    if campaign.groups:
        pytest.fail(campaign.report(), pytrace=False)
    assert campaign.gaps() == []


def test_unusual_programs_harm_no_server_and_no_other_client(servers):
    campaign = Campaign(servers, QUICK_SHRINK_RUNS)
    for seed in QUICK_SEEDS:
        campaign.run(seed)
    require_no_fault(campaign)


@pytest.mark.long
def test_many_unusual_programs_harm_no_server_and_no_other_client(servers):
    requires(Requirement("cgroups", lambda: servers.why_no_cgroups))
    campaign = Campaign(servers)
    end_s = time.monotonic() + 60 * float(os.environ.get("PROGRAM_MINUTES", "10"))
    first_seed = int(os.environ.get("PROGRAM_SEED", "100"))
    for seed in count(first_seed):
        campaign.run(seed)
        if time.monotonic() > end_s and (not campaign.gaps() or seed - first_seed >= MAX_PROGRAMS_FOR_COVERAGE):
            break
    print(f"seeds {first_seed} to {seed}")
    require_no_fault(campaign)


@pytest.mark.long
def test_the_generator_finds_the_known_faults_of_a_release():
    source = released.source(released.THIRD)
    environment = {**os.environ, **released.environment(released.THIRD)}
    environment["PYTHONPATH"] += f"{os.pathsep}{REPOSITORY}"
    done = run([sys.executable, "-m", "tests.sql.service.unusual.control"], CONTROL_TIMEOUT_S, env=environment)
    assert done.returncode == 0, done.stderr
    package, *lines = done.stdout.splitlines()
    assert package.startswith(str(source))
    programs = dict(map(json.loads, lines))
    for fault, program in programs.items():
        print(f"\n{fault}:\n{program or 'not found'}")
    assert len(set(filter(None, programs.values()))) >= MIN_KNOWN_FAULTS

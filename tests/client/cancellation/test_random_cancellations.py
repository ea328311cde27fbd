"""After an interruption at any point of the driver, every result is correct or an error.

``CANCELLATION_SEED`` sets the first seed of the long run, ``CANCELLATION_MINUTES`` its duration.
"""

from __future__ import annotations

import os
import time
from contextlib import closing
from itertools import count, product
from random import Random

import pytest

from dqlite_py.client import blob
from dqlite_py.sql.session import scripts, statements
from harness.mixed_versions import released_server
from harness.processes import Cluster
from harness.products import Dqlite
from tests.client.cancellation import steps
from tests.client.cancellation.injection import EXPECTED_WARNINGS
from tests.client.cancellation.targets import ClusterTarget, EmbeddedTarget, FakeTarget, InterruptionChecker
from tests.kit.fakes.sql import FakeSql

pytestmark = [pytest.mark.process, EXPECTED_WARNINGS]

LEVELS = ("DEFERRED", None)
KINDS = ("asyncio", "blocking", "anywhere")
DRIVERS = list(product(("server", "fake", "embedded"), KINDS))
QUICK_CASES = (
    ("server", "asyncio", "large value", "DEFERRED"),
    ("server", "asyncio", "executemany", None),
    ("server", "blocking", "executemany", "DEFERRED"),
    ("fake", "asyncio", "replay", "DEFERRED"),
)
LONG_CASES = [
    (*driver, path, level)
    for driver, path, level in product(DRIVERS, steps.PATHS, LEVELS)
    if driver[1] != "anywhere" and (*driver, path, level) not in QUICK_CASES
]


@pytest.fixture(autouse=True)
def small_requests(monkeypatch):
    for module in (statements, blob, scripts):
        monkeypatch.setattr(module, "MAX_REQUEST_BYTES", steps.REQUEST_BYTES)


@pytest.fixture(scope="module")
def targets(server, member):
    with FakeSql(users={"ann": "secret"}) as fake:
        yield {"server": ClusterTarget(server), "fake": FakeTarget(fake), "embedded": EmbeddedTarget(member)}


@pytest.mark.parametrize(
    ("target", "kind", "path", "level"),
    [*QUICK_CASES, *(pytest.param(*case, marks=pytest.mark.long) for case in LONG_CASES)],
)
def test_an_interruption_at_each_wait_of_a_path_is_harmless(targets, target, kind, path, level):
    with closing(InterruptionChecker(targets[target], kind)) as checker:
        checker.run_every_point(steps.program_for_paths([path], seed=1), level, seed=1)


@pytest.mark.long
@pytest.mark.parametrize(("target", "kind", "level"), [*product(("server", "embedded"), KINDS[:2], LEVELS)])
def test_an_interruption_leaves_temporary_tables_consistent_with_the_database(targets, target, kind, level):
    with closing(InterruptionChecker(targets[target], kind)) as checker:
        checker.run_every_point(steps.program_for_paths([steps.TEMPORARY_PATH], seed=1), level, seed=1)


@pytest.mark.long
@pytest.mark.parametrize(("kind", "level"), [*product(KINDS[:2], LEVELS)])
def test_a_statement_with_python_functions_can_be_interrupted_at_any_point(targets, kind, level):
    with closing(InterruptionChecker(targets["server"], kind)) as checker:
        checker.run_every_point(steps.program_for_paths([steps.FUNCTIONS_PATH], seed=1), level, seed=1)


@pytest.mark.long
def test_interruptions_are_harmless_on_released_servers():
    paths = ("large value", "executemany", "script", "stream", "rollback")
    with Cluster(released_server(), 1) as cluster:
        target = ClusterTarget(cluster.start())
        for kind, level, path in product(KINDS[:2], LEVELS, paths):
            with closing(InterruptionChecker(target, kind)) as checker:
                checker.run_some_points(steps.program_for_paths([path], seed=1), level, seed=1, runs=15)


def check_seed(target, kind, seed, *, runs, general):
    """Interrupt a random sequence of paths, or a program of the general generator."""
    random = Random(seed)
    level = random.choice(LEVELS)
    with closing(InterruptionChecker(target, kind)) as checker:
        if general:
            checker.run_some_points(steps.general_program(seed, 60, level), level, seed, runs, setup="")
        else:
            program = steps.program_for_paths(random.sample(steps.PATHS, 4), seed)
            checker.run_some_points(program, level, seed, runs)


@pytest.mark.parametrize("seed", range(len(DRIVERS)))
def test_an_interruption_of_a_random_program_is_harmless(targets, seed):
    target, kind = DRIVERS[seed]
    check_seed(targets[target], kind, seed, runs=3, general=False)


@pytest.mark.parametrize("kind", KINDS[:2])
def test_an_interruption_among_schema_changes_is_harmless(targets, kind):
    check_seed(targets["server"], kind, KINDS.index(kind), runs=2, general=True)


@pytest.mark.long
def test_interruptions_of_many_random_programs_are_harmless_while_leaders_change(targets):
    end_s = time.monotonic() + 60 * float(os.environ.get("CANCELLATION_MINUTES", "5"))
    with Cluster(Dqlite(), 3) as cluster:
        everywhere = {**targets, "cluster": ClusterTarget(cluster.start())}
        drivers = [*DRIVERS, *product(["cluster"] * 3, KINDS)]
        for seed in count(int(os.environ.get("CANCELLATION_SEED", "100"))):
            random = Random(f"driver {seed}")
            target, kind = random.choice(drivers)
            general = target != "fake" and random.random() < 0.4
            print(f"seed {seed}: {target}, {kind}")
            check_seed(everywhere[target], kind, seed, runs=20, general=general)
            if time.monotonic() > end_s:
                break

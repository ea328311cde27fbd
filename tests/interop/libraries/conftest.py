"""One cluster for all libraries, a database for each test, and fixtures that kill the leader."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import pytest

from harness.processes import Cluster
from tests.kit import dialects

STEPS_BETWEEN = 10  # so that the leader is not killed while a program is still starting
PATIENT_SERVER = """
from dqlite_py.cli.main import main
from dqlite_py.sql.service import transactions
transactions.REPLAY_PRIORITY_S = 2.0
raise SystemExit(main())
"""


@pytest.fixture(scope="package")
def cluster() -> Iterator[Cluster]:
    dialects.register()
    with Cluster() as started:
        yield started.start()


@pytest.fixture
def patient_cluster() -> Iterator[Cluster]:
    """A cluster whose new leaders wait longer for a replay, for concurrent writers that never retry.

    On a busy machine, a client can miss the default period, and then gets TransactionLost.
    """
    dialects.register()
    with Cluster() as patient:
        for member in patient.members:
            member.command[1 : member.command.index("server")] = ["-c", PATIENT_SERVER]
        yield patient.start()


@pytest.fixture
def url(cluster: Cluster, request: pytest.FixtureRequest) -> str:
    """The URL of the test's own database, which the first connection creates."""
    name = request.function.__name__.removeprefix("test_")
    hosts = "&".join(f"host={address}" for address in cluster.endpoints)
    return f"dqlite:///{name}?create=true&{hosts}"


@pytest.fixture
def kill_leader(cluster: Cluster) -> Iterator[Callable[[], None]]:
    """A function that kills the leader, and restarts it once another member leads."""

    def kill() -> None:
        leader = cluster.wait_leader()
        leader.kill()
        cluster.wait_leader()
        leader.start()

    yield kill
    for member in cluster.members:
        member.hang_up()


@pytest.fixture
def steps(kill_leader: Callable[[], None]) -> Callable[[], Iterator[int]]:
    """A generator of step numbers for a program, during which the leader is killed twice."""

    def numbers() -> Iterator[int]:
        number = count()
        with ThreadPoolExecutor(1) as thread:
            for _ in range(2):
                yield from (next(number) for _ in range(STEPS_BETWEEN))
                killing = thread.submit(kill_leader)
                while not killing.done():
                    yield next(number)
                killing.result()
            yield from (next(number) for _ in range(STEPS_BETWEEN))

    return numbers

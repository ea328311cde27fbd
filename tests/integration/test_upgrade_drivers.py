"""Released drivers work with current servers, and the current driver with released servers."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from jepsen.nodes import released
from jepsen.nodes.released import COMMITS
from tests.integration import driver_program
from tests.kit.processes import REPOSITORY, Cluster, ServerProcess, run
from tests.kit.released import CURRENT_SERVER, released_server, runs_as

pytestmark = pytest.mark.process


def assert_program_works(driver: Path, server: ServerProcess, database: str) -> None:
    """Run the program with the driver in the directory ``driver``; expect sqlite3's results."""
    url = f"dqlite://{server.address.client}/{database}?create=true"
    command = [sys.executable, "-P", driver_program.__file__, url]
    done = run(command, 120.0, env={**os.environ, "PYTHONPATH": str(driver)})
    assert done.returncode == 0, done.stderr
    imported, *results = done.stdout.splitlines()
    assert Path(imported).is_relative_to(driver)
    assert results == driver_program.expected()


@pytest.fixture(scope="module")
def todays_server() -> Iterator[ServerProcess]:
    with Cluster(CURRENT_SERVER, 1) as cluster:
        yield cluster.start().members[0]


@pytest.mark.parametrize("commit", COMMITS)
def test_a_released_driver_works_with_todays_server(todays_server: ServerProcess, commit: str) -> None:
    assert_program_works(released.source(commit), todays_server, f"app-{commit}")


@pytest.mark.parametrize("commit", COMMITS)
def test_todays_driver_works_with_a_released_server(commit: str) -> None:
    with Cluster(released_server(commit), 1) as cluster:
        assert_program_works(REPOSITORY, cluster.start().members[0], "app")


@pytest.mark.long
@pytest.mark.parametrize("commit", COMMITS)
def test_both_drivers_work_through_a_follower_of_the_other_version(commit: str) -> None:
    with Cluster(released_server(commit), 2) as cluster:
        old, new = cluster.members
        runs_as(cluster, new, CURRENT_SERVER)
        cluster.start()
        for leader, follower in ((old, new), (new, old)):
            cluster.move_leader_to(leader)
            assert_program_works(released.source(commit), follower, f"old-{follower.name}")
            assert_program_works(REPOSITORY, follower, f"new-{follower.name}")

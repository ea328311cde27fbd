"""The previous release's driver works with current servers, and the current driver with that release's servers."""

from __future__ import annotations

import os
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from types import ModuleType

import pytest

import dqlite_py
from harness import released
from harness.mixed_versions import CURRENT_SERVER, released_server, runs_as
from harness.processes import REPOSITORY, Cluster, ServerProcess, run
from tests.upgrade import driver_program, session_program

pytestmark = pytest.mark.process


def assert_program_works(
    driver: Path, server: ServerProcess, database: str, program: ModuleType = driver_program
) -> None:
    """Run the program with the driver in the directory ``driver``; expect sqlite3's results."""
    url = f"dqlite://{server.address.client}/{database}?create=true"
    command = [sys.executable, "-P", str(program.__file__), url]
    done = run(command, 120.0, env={**os.environ, "PYTHONPATH": str(driver)})
    assert done.returncode == 0, done.stderr
    imported, *results = done.stdout.splitlines()
    assert Path(imported).is_relative_to(driver)
    assert results == program.expected()


@pytest.mark.core
def test_the_released_driver_works_with_todays_server() -> None:
    with Cluster(CURRENT_SERVER, 1) as cluster:
        assert_program_works(released.source(), cluster.start().members[0], "app")


def test_todays_driver_works_with_the_released_server() -> None:
    with Cluster(released_server(), 1) as cluster:
        assert_program_works(REPOSITORY, cluster.start().members[0], "app")


@pytest.mark.long
def test_both_drivers_work_through_a_follower_of_the_other_version() -> None:
    with Cluster(released_server(), 2) as cluster:
        old, new = cluster.members
        runs_as(cluster, new, CURRENT_SERVER)
        cluster.start()
        for leader, follower in ((old, new), (new, old)):
            cluster.move_leader_to(leader)
            assert_program_works(released.source(), follower, f"old-{follower.name}")
            assert_program_works(REPOSITORY, follower, f"new-{follower.name}")


def test_functions_temporary_tables_and_serializable_work_with_either_release_in_each_role() -> None:
    with Cluster(released_server(), 2) as cluster:
        old, new = cluster.members
        runs_as(cluster, new, CURRENT_SERVER)
        cluster.start()
        for leader in (old, new):
            cluster.move_leader_to(leader)
            for member in (old, new):
                assert_program_works(REPOSITORY, member, f"new-{leader.name}-{member.name}", session_program)
            assert_program_works(released.source(), new, f"old-{leader.name}", session_program)


def increment_counters(url: str, own: int, count: int) -> None:
    """Read and increment a private and a shared counter, in ``count`` pipelined transactions."""
    with closing(dqlite_py.connect(url, pipelined=True, timeout=60)) as connection:
        for _ in range(count):
            connection.execute("BEGIN IMMEDIATE")
            for key in (own, 0):
                (value,) = connection.execute("SELECT value FROM counter WHERE id = ?", (key,)).fetchone()
                connection.execute("UPDATE counter SET value = ? WHERE id = ?", (value + 1, key))
            connection.commit()


@pytest.mark.long
def test_pipelined_transactions_lose_no_update_in_a_cluster_with_a_released_server() -> None:
    clients, count = 6, 10
    with Cluster(released_server(), 2) as cluster:
        old, new = cluster.members
        runs_as(cluster, new, CURRENT_SERVER)
        cluster.start()
        for leader in (old, new):
            cluster.move_leader_to(leader)
            urls = [f"dqlite://{member.address.client}/{leader.name}" for member in (old, new)] * (clients // 2)
            with closing(dqlite_py.connect(urls[0], create=True, autocommit=True)) as connection:
                connection.execute("CREATE TABLE counter (id INTEGER PRIMARY KEY, value)")
                connection.executemany("INSERT INTO counter VALUES (?, 0)", [(key,) for key in range(clients + 1)])
                with ThreadPoolExecutor(clients) as pool:
                    list(pool.map(increment_counters, urls, range(1, clients + 1), [count] * clients))
                values = connection.execute("SELECT value FROM counter ORDER BY id").fetchall()
                assert values == [(clients * count,)] + [(count,)] * clients

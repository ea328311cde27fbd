"""A pytest plugin with one cluster for all tests that inject no fault and change no global setting."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from contextlib import closing

import pytest

from dqlite_py.pb import sql_pb2
from harness.processes import Cluster
from harness.products import Options

_DATABASE_NUMBERS = itertools.count()
# Parallel tests can starve the leader for a second, and an election would be a fault that no test here expects.
_ELECTION_MS = 5000


@pytest.fixture(scope="session")
def _running_cluster() -> Iterator[Cluster]:
    with Cluster(options=Options(election_ms=_ELECTION_MS)) as cluster:
        yield cluster.start()


@pytest.fixture(scope="module")
def shared_cluster(_running_cluster: Cluster) -> Iterator[Cluster]:
    """Three voters with a stable leader. Each test uses a database or key prefix of its own."""
    pids = _running_cluster.pids()
    yield _running_cluster
    assert _running_cluster.pids() == pids, "a test of this module stopped or restarted a shared server"
    for member in _running_cluster.members:
        member.hang_up()  # a connection that a test opened would count as leaked


@pytest.fixture
def database_name(shared_cluster: Cluster) -> Iterator[str]:
    """A name for a database that no other test uses.

    The database is dropped afterwards, because its connections would use the SQL memory of later tests.
    """
    name = f"shared{next(_DATABASE_NUMBERS)}"
    yield name
    with closing(shared_cluster.members[0].connect()) as client:
        client.call(sql_pb2.DropDatabaseRequest(name=name, if_exists=True), timeout_s=60)


@pytest.fixture
def shared_url(shared_cluster: Cluster, database_name: str) -> str:
    """The driver's URL for a new database on the shared cluster."""
    return f"dqlite://{','.join(shared_cluster.endpoints)}/{database_name}?create=true"

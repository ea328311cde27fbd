"""Servers that the tests of this package share. Each test uses a database of its own."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from harness.processes import Cluster
from tests.server.api.hrana.hrana_client import CLOSE, HranaStream
from tests.server.api.sql_http.conftest import database

__all__ = ["database"]


@pytest.fixture(scope="package", params=[1, pytest.param(3, marks=pytest.mark.long)])
def cluster(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """A single server, or three that forward most requests of a stream to each other."""
    with Cluster(size=request.param) as started:
        started.start().wait_voters()
        yield started


@pytest.fixture
def follower(cluster: Cluster) -> str:
    """The client address of a server that is not the leader, if there is one."""
    leader = cluster.wait_leader()
    return next((member for member in cluster.members if member is not leader), leader).address.client


@pytest.fixture
def stream(cluster: Cluster, database: str) -> Iterator[HranaStream]:
    """A stream whose requests go to all servers in turn, on a database with the table t."""
    opened = HranaStream(cluster.endpoints, database)
    opened.rows("CREATE TABLE t (id INTEGER PRIMARY KEY, name VARCHAR(9) UNIQUE)")
    yield opened
    opened.pipeline(CLOSE)

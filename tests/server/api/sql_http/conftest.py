"""Servers that the tests of this package share. Each test uses databases of its own."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count

import pytest

from harness.processes import Cluster
from harness.products import Options
from tests.server.api.sql_http.http_client import send_request

_numbers = count()


@pytest.fixture(scope="package")
def cluster() -> Iterator[Cluster]:
    """A cluster of three voters, whose leader stays in office if it stalls for a few seconds."""
    with Cluster(size=3, options=Options(election_ms=5000)) as started:
        started.start().wait_voters()
        yield started


@pytest.fixture
def follower(cluster: Cluster) -> str:
    """The client address of a server that forwards writes."""
    leader = cluster.wait_leader()
    return next(member for member in cluster.members if member is not leader).address.client


@pytest.fixture
def database(follower: str) -> str:
    """The name of a new, empty database."""
    name = f"test{next(_numbers)}"
    assert "error" not in send_request(follower, f"/db/execute?database={name}&create", [""]).text
    return name

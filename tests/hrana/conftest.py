"""Servers that the tests of this package share. Each test uses a database of its own."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.kit.hrana_client import CLOSE, HranaStream
from tests.kit.processes import Cluster
from tests.rqlite.conftest import cluster, database, follower

__all__ = ["cluster", "database", "follower"]


@pytest.fixture
def stream(cluster: Cluster, database: str) -> Iterator[HranaStream]:
    """A stream whose requests go to all servers in turn, on a database with the table t."""
    opened = HranaStream(cluster.endpoints, database)
    opened.rows("CREATE TABLE t (id INTEGER PRIMARY KEY, name VARCHAR(9) UNIQUE)")
    yield opened
    opened.pipeline(CLOSE)

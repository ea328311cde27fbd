"""A cluster of real servers, and a new database on it for each test."""

from __future__ import annotations

from itertools import count

import pytest

from harness.processes import Cluster
from harness.products import Dqlite

_NUMBERS = count()


@pytest.fixture(scope="module")
def cluster():
    with Cluster(Dqlite(), 3) as started:
        yield started.start()


@pytest.fixture
def url(cluster):
    return f"dqlite://{','.join(cluster.endpoints)}/app{next(_NUMBERS)}?create=true"

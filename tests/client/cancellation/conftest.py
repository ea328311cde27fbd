"""One server and one embedded member for all tests of a module."""

from __future__ import annotations

import pytest

from harness.embedded import node
from harness.processes import Cluster
from harness.products import Dqlite


@pytest.fixture(scope="module")
def server():
    with Cluster(Dqlite(), 1) as cluster:
        yield cluster.start()


@pytest.fixture(scope="module")
def member(tmp_path_factory):
    with node(tmp_path_factory.mktemp("member")) as started:
        assert started.ready(60)
        yield started

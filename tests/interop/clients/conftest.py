"""The server that real clients connect to. KIT_PRODUCT=etcd validates the clients themselves."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from harness.processes import Cluster, ServerProcess
from harness.products import under_test


@pytest.fixture(scope="package")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServerProcess]:
    """A single-member cluster that all tests in this directory share."""
    with Cluster(under_test(), size=1, directory=tmp_path_factory.mktemp("interop")) as cluster:
        yield cluster.start().members[0]

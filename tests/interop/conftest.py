"""A server process that real clients talk to; KIT_PRODUCT=etcd proves the clients themselves."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.kit.processes import Cluster, ServerProcess
from tests.kit.products import under_test


@pytest.fixture(scope="package")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServerProcess]:
    """One lone member, the same for all tests here."""
    with Cluster(under_test(), size=1, directory=tmp_path_factory.mktemp("interop")) as cluster:
        yield cluster.start().members[0]


@pytest.fixture(scope="session")
def may_build(request: pytest.FixtureRequest) -> bool:
    """Whether programs that are not in the cache are built."""
    return bool(request.config.getoption("--long"))

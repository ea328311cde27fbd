"""Clusters shared by the conformance tests. KIT_PRODUCT=etcd validates the tests themselves."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from harness.processes import Cluster
from harness.products import OLDER_ETCD, Etcd, EtcdVersion, Options, under_test
from tests.kit.requirements import ETCD, requires


@pytest.fixture(autouse=True)
def _needs_etcd() -> None:
    requires(ETCD)


@pytest.fixture
def etcd_version() -> EtcdVersion:
    """The etcd version to compare with. A test module may override this fixture."""
    return OLDER_ETCD


@pytest.fixture
def pair(etcd_version: EtcdVersion) -> Iterator[tuple[Cluster, Cluster]]:
    """Three members of the product under test, and one real etcd.

    When etcd 3.5.1 is itself under test, it has one member. Its other members skip the ranges of a
    transaction, so they diverge if a range fails after a put.
    """
    product = under_test()
    size = 1 if product.name == "etcd" else 3
    options = Options(extra=("--bcrypt-cost=4",))  # keep password hashing fast
    with Cluster(product, size, options=options) as ours, Cluster(Etcd(etcd_version), 1, options=options) as theirs:
        yield ours.start(), theirs.start()

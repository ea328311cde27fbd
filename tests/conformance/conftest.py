"""Clusters shared by the conformance tests; KIT_PRODUCT=etcd proves the tests themselves."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.kit.processes import Cluster
from tests.kit.products import OLDER, Etcd, EtcdVersion, Options, under_test
from tests.kit.requirements import ETCD, requires


@pytest.fixture(autouse=True)
def _needs_etcd() -> None:
    requires(ETCD)


@pytest.fixture
def etcd_version() -> EtcdVersion:
    """The version that is compared with; a module may have others."""
    return OLDER


@pytest.fixture
def pair(etcd_version: EtcdVersion) -> Iterator[tuple[Cluster, Cluster]]:
    """Three members of the subject, and one real etcd.

    When etcd 3.5.1 is its own subject it has one member: members that do not answer a transaction
    themselves leave its ranges out, so one whose range fails after a put diverges there.
    """
    product = under_test()
    size = 1 if product.name == "etcd" else 3
    options = Options(extra=("--bcrypt-cost=4",))  # passwords are not what takes the time
    with (
        Cluster(product, size, options=options) as ours,
        Cluster(Etcd(etcd_version), 1, options=options) as theirs,
    ):
        yield ours.start(), theirs.start()

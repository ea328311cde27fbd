"""etcd's validators accept what etcd's generators observe under faults, on this server and on etcd itself."""

from __future__ import annotations

from random import Random

import pytest

from harness.products import NEWER_ETCD, Dqlite, Etcd
from tests.interop.outside.robustness.history import MIN_SUCCESSES_BY_GENERATOR, validate
from tests.interop.outside.robustness.runs import (
    SCENARIOS,
    hashes_of_members,
    kept_on_failure,
    new_cluster,
    record_scenario,
)
from tests.kit.requirements import real_etcd

pytestmark = [pytest.mark.long, pytest.mark.process]

# The generators use RangeStream, which the older etcd of KIT_PRODUCT=etcd lacks.
PRODUCTS = [
    pytest.param(Dqlite(), id="server", marks=pytest.mark.dqlite_only),
    pytest.param(Etcd(NEWER_ETCD), id="control", marks=pytest.mark.requires(real_etcd(NEWER_ETCD, build=True))),
]


@pytest.mark.parametrize("seed", [1])
@pytest.mark.parametrize("product", PRODUCTS)
@pytest.mark.parametrize("generator", MIN_SUCCESSES_BY_GENERATOR)
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_the_guarantees_of_etcd_hold_under_faults(scenario, generator, product, seed):
    """The seed selects the victims, the lengths of the phases and of the log. etcd's generators take no seed."""
    name = f"{scenario}-{generator}-{product.name}-{seed}"
    random = Random(f"{scenario} {generator} {seed}")
    with kept_on_failure(name) as directory:
        with new_cluster(product, directory, random) as cluster:
            record_scenario(cluster.start(), generator, scenario, directory / "history", random)
            hashes = hashes_of_members(cluster)
        verdict = validate(directory / "history")
        print(f"{name}: {sum(verdict.successes.values())} successful operations, {verdict.events} watch events")
        print(verdict)
        assert verdict.objections() == {}
        assert verdict.shortfalls(generator) == {}
        assert len(hashes) == 1

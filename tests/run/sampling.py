"""A pytest plugin that samples the long tests for a release, and varies their seeds for a night.

It never affects a quick test. Without its options, ``--long`` runs every long test as it is written.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

import pytest

from tests.run.levels import LEVEL, seed_key

NIGHTLY_ONLY: Final = (
    # Tests of the test tools.
    "tests/scenarios/accidents/test_accidents.py::test_the_rules_find_",
    "tests/tools/bench/",
    "tests/tools/jepsen/",
    "tests/interop/kubernetes/soak/",
    "tests/sql/session/interleaving/test_interleaved_programs.py::test_the_comparison_finds_",
    "tests/simulation/test_traces.py",
    "tests/sql/service/unusual/test_unusual_programs.py::test_the_generator_finds_",
    # Exhaustive sweeps, of which the quick tests run a sample.
    "tests/client/cancellation/test_random_cancellations.py::test_an_interruption_at_each_wait_",
    "tests/replica/test_replica_power_cuts.py",
    # It installs three versions of Kubernetes.
    "tests/scenarios/accidents/test_accidents.py::test_an_upgraded_",
    # Other projects' suites, each of which also runs on etcd.
    "tests/interop/outside/",
    # Large amounts of data or load.
    "tests/interop/clients/test_go_client_load.py",
    "tests/interop/clients/test_many_leases.py",
    "tests/etcd/kv/test_kv_large_deletions_on_servers.py",
    "tests/server/proxy/test_busy_members.py",
    "tests/sql/service/test_large_database.py",
    # Each of these waits five minutes or more for a link of 1 Mbit/s.
    "tests/backup/test_weak_links.py",
    # Most of these boot several machines.
    "tests/admin/installer/",
    "tests/scenarios/machines/",
    "tests/replica/test_disks_of_real_leaders.py::test_a_bulk_load_",
    "tests/scenarios/sites/test_sites.py",
)
"""Prefixes of the ids of the long tests that the release check leaves to ``make nightly``."""

REQUIRED_FOR_RELEASE: Final = (
    "tests/backup/test_weak_links.py::test_commands_save_and_verify_a_snapshot[1]",
    "tests/admin/installer/test_builds.py::test_every_feature_works",
    "tests/admin/installer/test_containerfile.py::test_three_unprivileged_containers_",
    "tests/admin/installer/test_package.py",
    "tests/admin/installer/test_real_k3s.py::test_the_package_of_the_previous_release_",
    "tests/admin/installer/test_real_k3s.py::test_k3s_keeps_its_objects_and_pods_",
    "tests/admin/installer/test_real_k3s_readme.py",
    "tests/admin/installer/test_system_packages.py::test_upgrade_and_removal_keep_the_data_and_settings[deb]",
    "tests/upgrade/",
)
"""Prefixes that take precedence over ``NIGHTLY_ONLY``."""


def is_nightly_only(node_id: str) -> bool:
    """Return whether the release check leaves out this long test."""
    return node_id.startswith(NIGHTLY_ONLY) and not node_id.startswith(REQUIRED_FOR_RELEASE)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--seeds", type=int, metavar="N", help="run only the first N long seeds of each test")
    parser.addoption("--seed-offset", type=int, default=0, metavar="N", help="add N to each long seed")
    parser.addoption("--no-nightly", action="store_true", help="leave out the long tests that only `make nightly` runs")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers", "regression_seeds(*seeds): these found a defect, so --seeds and --seed-offset do not affect them"
    )
    if config.option.seeds is not None and config.option.seeds < 1:
        raise pytest.UsageError("--seeds must be at least 1")
    if not config.option.long and (config.option.seeds or config.option.seed_offset):
        raise pytest.UsageError("--seeds and --seed-offset apply only to long tests; add --long")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    options, left_out = config.option, set[pytest.Item]()
    seeds_by_test = Counter[tuple[str, str]]()
    for item in (item for item in items if item.stash[LEVEL] == "long"):
        if options.no_nightly and is_nightly_only(item.nodeid):
            left_out.add(item)
        elif (key := seed_key(item)) and not _is_regression(item):
            seeds_by_test[key] += 1
            if options.seeds and seeds_by_test[key] > options.seeds:
                left_out.add(item)
            elif options.seed_offset:
                _shift_seed(item, options.seed_offset)
    config.hook.pytest_deselected(items=[item for item in items if item in left_out])
    items[:] = [item for item in items if item not in left_out]


def _is_regression(item: pytest.Item) -> bool:
    return any(item.callspec.params["seed"] in marker.args for marker in item.iter_markers("regression_seeds"))


def _shift_seed(item: pytest.Item, offset: int) -> None:
    """Change the seed of a case. Its id stays, so a failure's report states the seed that ran."""
    item.callspec.params["seed"] += offset
    command = f"pytest --long --seed-offset={offset} '{item.nodeid}'"
    item.add_report_section("setup", "seed", f"The seed is {item.callspec.params['seed']}. To repeat it: {command}")

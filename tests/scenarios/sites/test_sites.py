"""Whole sites on machines with systemd, and proof that their checks find the defects of releases 0.6.0 and 0.7.0."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from dataclasses import replace
from pathlib import Path

import pytest

from harness import released
from harness.systemd.k3s import k3s_program
from tests.scenarios.sites.maintenance.plans import maintenance_plan_of
from tests.scenarios.sites.operations.plans import operation_plan_of, plain_operation_plan
from tests.scenarios.sites.plans import SITES_PER_BLOCK, plain_plan, plan_of
from tests.scenarios.sites.requirements import SITES
from tests.scenarios.sites.runner import CONCURRENT_SITES, AnyPlan, run_sites
from tests.scenarios.sites.site import Lab, open_lab
from tests.scenarios.sites.story import STEPS

pytestmark = [pytest.mark.process, pytest.mark.requires(*SITES)]

WEAK_LINK = "destination=bucket encryption=yes retention=1 uplink=slow proxy=yes tmp=read-only"
# The options with which a site of 0.6.0 fails, and what the checks then report.
DEFECTS_OF_0_6 = {
    "uplink=slow destination=bucket": r"no snapshot has reached s3://",
    "proxy=yes destination=bucket": r"no snapshot has reached s3://",
    "mistake=typo-at-first": r"k3s has not kept running",
    "archive=off destination=directory encryption=yes retention=1": r"the expired scheduled-\S+ was not deleted",
}
# These seeds meet the faults by their first recovery. Some faults depend on timing, so most have a second seed.
SEEDS_FOR_0_7 = (64, 659, 1037, 1088, 3858)
FAULTS_OF_0_7 = (
    r"has lost backups within their retention .* after event \d+ \(a:rebuild:after-uninstallation",
    r"has written plaintext \(manual\) beside encrypted backups",
    r"has the data of the other cluster",
    r"the revoked access without a user works",
    r"the revoked credential .* works",
    r"reuses revisions",
)
MAINTENANCE_SEEDS_FOR_0_7 = (0, 1, 9)
MAINTENANCE_FAULTS_OF_0_7 = (
    r"`dqlite-py service \w+.*` on n\d takes the quorum",
    r"permits a reboot of n1 that stops the last k3s",
    r"n3 is broken, but `status` on n1 does not name it",
    r"has changed what it does not name: .*--snapshot-recipients",
)


def options(text: str) -> dict[str, str]:
    return dict(word.split("=") for word in text.split())


def assert_sites_work(lab: Lab, plans: Iterable[AnyPlan], steps: Collection[str] = STEPS) -> None:
    outcomes = list(run_sites(lab, plans, steps))
    print(*outcomes, sep="\n")
    assert outcomes
    assert not [one.plan.seed for one in outcomes if one.problems], f"see the transcripts in {lab.folder}"


def test_new_migrated_upgraded_and_recovered_sites_work(tmp_path: Path) -> None:
    sites = (
        WEAK_LINK,
        "method=ansible destination=share encryption=yes retention=1 archive=off k3s-setting=own mistake=typo-at-first",
        "installed-by=0.7.0 old-data=small archive=changes limits=given monitoring=given tls-san=yes",
    )
    plans: list[AnyPlan] = [plain_plan(number, options(one)) for number, one in enumerate(sites)]
    shared = options("k3s=no destination=share-at-default encryption=yes neighbour-encryption=yes")
    events = "b:save:destination a:revoke:token a:rollback:own-snapshot"
    plans.append(plain_operation_plan(len(plans), shared, events))
    with open_lab(tmp_path) as lab:
        assert_sites_work(lab, plans, ["install"])


@pytest.mark.long
@pytest.mark.parametrize("start", range(0, SITES_PER_BLOCK, CONCURRENT_SITES))
@pytest.mark.parametrize("seed", [0])
def test_sites_with_every_pair_of_options_and_conditions_work(seed: int, start: int, tmp_path: Path) -> None:
    numbers = range(SITES_PER_BLOCK)[start : start + CONCURRENT_SITES]
    with open_lab(tmp_path) as lab:
        assert_sites_work(lab, (plan_of(seed * SITES_PER_BLOCK + number) for number in numbers))


@pytest.mark.long
@pytest.mark.parametrize("start", range(0, SITES_PER_BLOCK // 2, CONCURRENT_SITES))
@pytest.mark.parametrize("seed", [0])
def test_operations_keep_backups_data_and_revocations(seed: int, start: int, tmp_path: Path) -> None:
    numbers = range(SITES_PER_BLOCK // 2)[start : start + CONCURRENT_SITES]
    with open_lab(tmp_path) as lab:
        assert_sites_work(lab, (operation_plan_of(seed * SITES_PER_BLOCK + number) for number in numbers))


@pytest.mark.long
@pytest.mark.parametrize("seed", [0])
def test_maintenance_interrupts_no_weakened_site(seed: int, tmp_path: Path) -> None:
    with open_lab(tmp_path) as lab:
        assert_sites_work(lab, (maintenance_plan_of(seed * SITES_PER_BLOCK + number) for number in range(10)))


@pytest.mark.long
def test_sites_with_real_k3s_work(tmp_path: Path, may_build: bool) -> None:
    upgraded = "method=ansible installed-by=0.7.0 k3s-setting=own mistake=typo-later"
    plans = [
        plain_plan(0, options(f"{WEAK_LINK} fault=k3s-crashes"), options("k3s-setting=shared")),
        plain_plan(1, options(upgraded), options("k3s-setting=no destination=share")),
    ]
    with open_lab(tmp_path, k3s=k3s_program(build=may_build)) as lab:
        assert_sites_work(lab, plans)


@pytest.mark.long
def test_the_checks_find_the_defects_of_release_0_6(tmp_path: Path) -> None:
    plans = [plain_plan(number, options(one)) for number, one in enumerate(DEFECTS_OF_0_6)]
    control = plain_plan(len(plans), options("destination=bucket retention=1"))
    with open_lab(tmp_path, released.SIXTH) as lab:
        outcomes = sorted(run_sites(lab, [*plans, control], ["install"]), key=lambda one: one.plan.seed)
    print(*outcomes, sep="\n")
    assert outcomes.pop().problems == ()
    for outcome, pattern in zip(outcomes, DEFECTS_OF_0_6.values(), strict=True):
        assert re.search(pattern, "\n".join(outcome.problems)), outcome


@pytest.mark.long
def test_generated_operations_find_the_faults_of_release_0_7(tmp_path: Path) -> None:
    plans = [replace(one, events=one.events[:3]) for one in map(operation_plan_of, SEEDS_FOR_0_7)]
    events = "a:revoke:password a:save:destination a:prune:count a:uninstall:service a:restore-database:recent-time"
    control = plain_operation_plan(0, options("neighbour=no archive=changes retention=2"), events)
    with open_lab(tmp_path, released.SEVENTH) as lab:
        outcomes = sorted(run_sites(lab, [control, *plans]), key=lambda one: one.plan.seed)
    print(*outcomes, sep="\n")
    assert outcomes.pop(0).problems == ()
    report = "\n".join(text for one in outcomes for text in one.problems)
    assert [pattern for pattern in FAULTS_OF_0_7 if not re.search(pattern, report)] == []


@pytest.mark.long
def test_generated_maintenance_finds_the_faults_of_release_0_7(tmp_path: Path) -> None:
    with open_lab(tmp_path, released.SEVENTH) as lab:
        outcomes = list(run_sites(lab, map(maintenance_plan_of, MAINTENANCE_SEEDS_FOR_0_7)))
    print(*outcomes, sep="\n")
    report = "\n".join(text for one in outcomes for text in one.problems)
    assert [pattern for pattern in MAINTENANCE_FAULTS_OF_0_7 if not re.search(pattern, report)] == []

"""The generator of sites and the model of retention, without any machine."""

from __future__ import annotations

from itertools import combinations

import pytest

from tests.sites.plans import CHANGEABLE, SITES_PER_BLOCK, SPACE, plan_of
from tests.sites.retention import violations


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(one, marks=pytest.mark.long) for one in (2, 3, 4))])
def test_each_block_of_sites_covers_every_permitted_pair(seed: int) -> None:
    plans = [plan_of(seed * SITES_PER_BLOCK + number) for number in range(SITES_PER_BLOCK)]
    assert all(SPACE.permits(plan.first) and SPACE.permits(plan.changed) for plan in plans)
    for one, other in combinations(SPACE.factors, 2):
        values = {(a, b) for a in SPACE.factors[one] for b in SPACE.factors[other] if SPACE.permits({one: a, other: b})}
        assert {(plan.first[one], plan.first[other]) for plan in plans} == values


def test_the_first_block_adds_and_removes_each_changeable_option() -> None:
    plans = [plan_of(seed) for seed in range(SITES_PER_BLOCK)]
    for name in CHANGEABLE:
        plain = SPACE.factors[name][0]
        assert {(plan.first[name] == plain, plan.changed[name] == plain) for plan in plans} >= {(1, 0), (0, 1)}, name


def snapshot(unix_s: int, member: str = "n1") -> str:
    return f"scheduled-{member}-{unix_s}.zip"


OLD, MIDDLE, NEW = snapshot(1000), snapshot(1060, "n2"), snapshot(1120)
CHANGES = "n1-2+0a0b0c0d+1000000+9000-1f-5-6-1009.changes"


@pytest.mark.parametrize(
    ("present", "count", "max_age_s", "wrong"),
    [
        ({MIDDLE, NEW}, 2, 0, ""),
        ({OLD, MIDDLE, NEW, CHANGES}, 5, 0, ""),
        ({MIDDLE, NEW}, 5, 90, ""),
        ({OLD, MIDDLE, NEW}, 2, 0, OLD),
        ({OLD, MIDDLE, NEW}, 5, 90, OLD),
        ({NEW}, 2, 0, MIDDLE),
        ({NEW}, 5, 90, MIDDLE),
        ({MIDDLE, NEW, CHANGES}, 2, 0, CHANGES),
        ({MIDDLE, NEW, "base-n1-900.zip"}, 2, 0, "base-n1-900.zip"),
    ],
)
def test_the_model_of_retention_names_the_wrong_file(present: set[str], count: int, max_age_s: int, wrong: str) -> None:
    found = violations({OLD, MIDDLE, NEW, CHANGES}, present, count, max_age_s, now_s=1125)
    assert [wrong in text for text in found] == ([True] if wrong else [])

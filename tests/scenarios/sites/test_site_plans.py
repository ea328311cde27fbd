"""The generator of sites and the models of retention, without any machine."""

from __future__ import annotations

from itertools import combinations

import pytest

from tests.scenarios.sites.operations import plans as operations
from tests.scenarios.sites.operations.rules import Backup, Limit, encrypted_before, is_recoverable, may_be_gone
from tests.scenarios.sites.pairs import pairs_of
from tests.scenarios.sites.plans import CHANGEABLE, SITES_PER_BLOCK, SPACE, plan_of
from tests.scenarios.sites.retention import violations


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


def test_a_block_of_operations_covers_every_permitted_pair_and_every_event() -> None:
    plans = [operations.operation_plan_of(seed) for seed in range(SITES_PER_BLOCK)]
    assert {pair for plan in plans for pair in pairs_of(plan.first)} == operations.SPACE.pairs()
    verbs = operations.ROUTINE | operations.RECOVERIES
    assert {one[1:] for plan in plans for one in plan.events} == {(verb, one) for verb in verbs for one in verbs[verb]}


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
    found = violations({OLD, MIDDLE, NEW, CHANGES}, present, count, max_age_s, now_s=1125, has_history=False)
    assert [wrong in text for text in found] == ([True] if wrong else [])


def test_the_model_of_retention_spares_only_the_snapshots_that_the_history_follows() -> None:
    files = {OLD, MIDDLE, NEW, f"{CHANGES}.z"}
    assert [MIDDLE in text for text in violations(files, files, 1, 0, now_s=1125, has_history=True)] == [True]


def backup(kind: str, index: int, timeline: int = 1) -> Backup:
    """Return a snapshot at an index, or the ten entries up to it. The log has one entry a second."""
    length = 10 * (kind in ("changes", "history"))
    return Backup(f"{kind}-{index}", kind, timeline, index - max(0, length - 1), index, index - length, index)


FIRST, SECOND, THIRD = (backup("schedule", index) for index in (10, 20, 30))


@pytest.mark.parametrize(
    ("gone", "left", "limit", "is_right"),
    [
        (FIRST, [SECOND, THIRD], Limit(2), True),
        (FIRST, [SECOND, THIRD], Limit(3), False),
        (FIRST, [SECOND, backup("schedule", 30, timeline=2)], Limit(2), False),
        (FIRST, [SECOND, backup("manual", 30)], Limit(2), False),
        (FIRST, [SECOND], Limit(age_s=20), True),
        (FIRST, [SECOND], Limit(age_s=60), False),
        (FIRST, [], Limit(age_s=20), False),
        (FIRST, [SECOND, THIRD, backup("history", 20)], Limit(1), False),
        (FIRST, [SECOND, THIRD], Limit(1, keeps_history=True), False),
        (SECOND, [FIRST, THIRD, backup("history", 20)], Limit(1), True),
        (backup("manual", 10), [backup("manual", 20)], Limit(1), False),
        (backup("manual", 10), [backup("manual", 20)], Limit(1, is_prune=True), True),
        (backup("changes", 20), [SECOND], Limit(1), True),
        (backup("changes", 30), [SECOND], Limit(1), False),
        (backup("changes", 20), [], Limit(1), False),
    ],
)
def test_only_a_limit_explains_a_missing_backup(gone: Backup, left: list[Backup], limit: Limit, is_right: bool) -> None:
    assert may_be_gone(gone, [gone, *left], left, [limit], now_s=40) == is_right


def test_a_time_is_recoverable_only_from_an_earlier_snapshot_and_changes_without_a_gap() -> None:
    files = [FIRST, backup("changes", 20), backup("changes", 40), backup("changes", 30, timeline=2)]
    assert [is_recoverable(files, 1, unix_s) for unix_s in (5, 15, 25, 35)] == [False, True, False, False]


def test_plaintext_is_a_leak_only_if_it_follows_an_encrypted_backup() -> None:
    encrypted = FIRST._replace(is_encrypted=True, written_s=100)
    found = [encrypted_before(SECOND._replace(written_s=one), [encrypted]) for one in (50, 150)]
    assert found == [None, encrypted]

"""Shrinking removes the steps and fields that are irrelevant to a difference."""

from __future__ import annotations

import random

import pytest

from tests.interop.differential.shrinking import MAX_RUNS, shrink_steps
from tests.interop.differential.steps import Step


@pytest.mark.parametrize("seed", range(20))
def test_only_the_steps_that_matter_are_left(seed: int) -> None:
    rng = random.Random(seed)
    cause = Step("Alarm", {"action": 1, "memberID": 0, "alarm": 1}, at=2)
    effect = Step("Status", at=1)
    steps = [Step("Range", {"key": "a", "limit": number}) for number in range(38)]
    steps.insert(rng.randrange(20), cause)
    steps.insert(rng.randrange(21, 40), effect)
    runs = 0

    def shows(tried: list[Step]) -> bool:
        nonlocal runs
        runs += 1
        raised = [number for number, step in enumerate(tried) if step.message.get("alarm")]
        status_steps = [number for number, step in enumerate(tried) if step.do == "Status"]
        return bool(raised and status_steps) and raised[0] < status_steps[-1]

    assert shrink_steps(steps, shows) == [Step("Alarm", {"alarm": 1}), Step("Status")]
    assert runs <= MAX_RUNS


def test_a_single_step_is_not_lost() -> None:
    assert shrink_steps([Step("Status")], lambda steps: bool(steps)) == [Step("Status")]

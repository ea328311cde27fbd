"""The figures of the overload benchmark, and its check of the store's revision."""

from __future__ import annotations

import pytest

from bench.failures import CannotMeasure
from bench.overload import OverloadPlan, summarize

PLAN = OverloadPlan(seconds=3.0, deadline_s=1.0)
PUTS = [
    {"status": "ok", "sent_s": 0.0, "done_s": 0.5},  # during the warm-up
    {"status": "ok", "sent_s": 1.0, "done_s": 1.5},
    {"status": "ok", "sent_s": 1.0, "done_s": 2.5},
    {"status": "refused", "sent_s": 2.0, "done_s": 2.5},
    {"status": "failed", "sent_s": 2.0, "done_s": 3.0},
]


def test_only_successes_within_the_deadline_count_as_completed() -> None:
    assert list(summarize(PUTS, 4, 1.0, PLAN).values()) == [1, 200, 50, 20, 50]


@pytest.mark.parametrize("executed", [2, 5])
def test_a_lost_put_or_a_refused_put_that_took_effect_fails_the_round(executed: int) -> None:
    with pytest.raises(CannotMeasure):
        summarize(PUTS, executed, 1.0, PLAN)

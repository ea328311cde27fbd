"""The checker of availability under lasting faults, on constructed histories."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from itertools import product

import pytest

from jepsen.checkers.pauses import PROBES, SICK, check_pauses
from jepsen.checkers.result import Result
from jepsen.history import FAIL, INFO, OK
from tests.tools.jepsen.history_builder import HistoryBuilder


def check(outcome: Callable[[int, str, str], str | None]) -> Result:
    """Check 40 s in which n3 is sick from 10 s to 30 s. ``outcome`` gets the second, the member and the probe."""
    history = HistoryBuilder()
    detail = {"fault": "full disk", "member": "n3", "role": "leader", "healthy": ["n1", "n2"]}
    for second in range(40):
        history.now_s = second
        if second in (10, 30):
            history.fault()
        if second == 10:
            history.events[-1] = replace(history.events[-1], f=SICK, value={"detail": detail})
        for node, probe in product(("n1", "n2", "n3"), PROBES):
            if kind := outcome(second, node, probe):
                history.do("add", kind=kind, probe=probe)
                history.events[-1] = replace(history.events[-1], node=node)
    return check_pauses(history.operations, history.events)


def test_a_short_pause_is_valid_and_reported() -> None:
    result = check(lambda second, *_: FAIL if 10 <= second < 13 else OK)
    assert result.valid is True
    assert [fault["longest_pause_s"] for fault in result.stats["faults"]] == [3]


def test_the_sick_member_and_the_time_outside_of_the_fault_do_not_count() -> None:
    assert check(lambda second, node, _: OK if node != "n3" and 10 <= second < 30 else FAIL).valid is True


@pytest.mark.parametrize("kind", [FAIL, INFO, None], ids=["refused", "unknown", "hanging"])
@pytest.mark.parametrize("seconds", [range(10, 18), range(15, 23), range(22, 40)], ids=["start", "middle", "end"])
def test_other_successes_do_not_hide_a_pause_of_one_probe_on_one_member(kind: str | None, seconds: range) -> None:
    result = check(lambda second, *client: kind if second in seconds and client == ("n2", "large write") else OK)
    assert result.counts == {"unavailable": 1}


def test_a_healthy_member_without_clients_leaves_the_result_unknown() -> None:
    assert check(lambda _second, node, _probe: None if node == "n1" else OK).valid == "unknown"

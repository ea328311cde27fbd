"""The search's classification of differences, tested without servers."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import strategies as st

from tests.interop.differential.pair import TIMED_OUT_REVISIONS, ComparisonStats, Difference, ServerPair
from tests.interop.differential.search import DifferenceSearch
from tests.interop.differential.steps import Step

PROMOTE = Step("MemberPromote")
CAMPAIGN = Step("Campaign", {"name": "a"})


class _Scripted(ServerPair):
    """A fake pair that reports a difference ``times`` times, and none afterwards."""

    def __init__(self, theirs: str, times: int, places: Any = ()) -> None:
        self.stats = ComparisonStats()
        self._places = places or (("code", "NOT_FOUND", theirs), ("text", "member not found", ""))
        self._times = times

    def run(self, steps: Any) -> Difference | None:
        self._times -= 1
        return Difference(0, steps[0], self._places, 1) if self._times >= 0 else None


def _search(pair: ServerPair, step: Step = PROMOTE) -> DifferenceSearch:
    return DifferenceSearch(pair, st.just([step]), lambda: pair, examples=1)


def test_a_single_etcd_timeout_is_counted_but_is_not_a_finding() -> None:
    pair = _Scripted("DEADLINE_EXCEEDED", times=1)
    assert _search(pair).round(1) is None
    assert pair.stats.timed_out == ["MemberPromote: code"]


def test_a_repeated_etcd_timeout_is_a_finding() -> None:
    found = _search(_Scripted("DEADLINE_EXCEEDED", times=10**6)).round(1)
    assert found is not None
    assert found.repeats


def test_a_different_response_is_a_finding_even_if_it_does_not_recur() -> None:
    found = _search(_Scripted("INTERNAL", times=1)).round(1)
    assert found is not None
    assert not found.repeats


@pytest.mark.parametrize("place", [("code", "DEADLINE_EXCEEDED", None), (TIMED_OUT_REVISIONS, 0, 2)])
def test_a_single_campaign_timeout_is_not_a_finding(place: Any) -> None:
    pair = _Scripted("", times=1, places=(place,))
    assert _search(pair, CAMPAIGN).round(1) is None
    assert pair.stats.timed_out == [f"Campaign: {place[0]}"]
    assert _search(_Scripted("", times=10**6, places=(place,)), CAMPAIGN).round(1) is not None


def test_a_timeout_of_only_this_server_is_a_finding() -> None:
    late = ("code", "DEADLINE_EXCEEDED", "NOT_FOUND")
    assert _search(_Scripted("", times=1, places=(late,))).round(1) is not None

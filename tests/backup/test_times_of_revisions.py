"""The revisions that a time selects, on a cluster whose clock has been wrong."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import apsw
import pytest

from dqlite_py.backup.past.revision_times import RevisionTimes


@pytest.fixture
def times() -> Iterator[RevisionTimes]:
    """Revisions 3 and 4 were committed while the clock was far ahead. The present time is 500."""
    with closing(apsw.Connection(":memory:")) as session:
        times = RevisionTimes(session)
        times.add_commits([(1, None), (2, 100.0), (3, 9000.0), (4, 9100.0), (5, 200.0), (6, 300.0), (7, 400.0)])
        times.present_unix_s = 500.0
        yield times


def test_commits_that_are_dated_in_the_future_do_not_widen_a_later_period(times: RevisionTimes) -> None:
    assert times.first_possibly_since(250.0) == times.first_certainly_since(250.0) == 6
    assert times.current_at(350.0) == 6


def test_those_commits_belong_to_a_period_that_may_contain_them(times: RevisionTimes) -> None:
    assert times.first_possibly_since(150.0) == 3


def test_their_own_date_still_selects_them(times: RevisionTimes) -> None:
    assert times.first_possibly_since(9050.0) == 4


def test_a_time_that_has_occurred_twice_stays_ambiguous(times: RevisionTimes) -> None:
    times.add_commits([(7, None), (8, 240.0), (9, 260.0)])
    assert (times.first_possibly_since(250.0), times.first_certainly_since(250.0)) == (6, 9)
    assert times.current_at(250.0) is None

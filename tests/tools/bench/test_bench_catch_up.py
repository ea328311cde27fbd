"""Catching up is measured on real servers of two releases."""

from __future__ import annotations

import pytest

from bench.catch_up import measure

pytestmark = pytest.mark.process


def test_a_new_and_a_returning_member_are_measured_in_both_releases() -> None:
    found = measure(size_mib=2, rounds=1)
    assert len(found) == 4
    assert all(run.seconds > 0 for (run,) in found.values())

"""Every accepted difference has a saved sequence, and all saved sequences can be loaded."""

from __future__ import annotations

from tests.interop.differential import cases
from tests.interop.differential.accepted import ACCEPTED
from tests.interop.differential.document import page


def test_the_page_has_every_accepted_difference() -> None:
    assert all(one.reason in page() for one in ACCEPTED)


def test_every_accepted_difference_has_a_sequence() -> None:
    assert sorted(cases.load_accepted()) == sorted(one.name for one in ACCEPTED)


def test_every_saved_step_round_trips() -> None:
    kept = [steps for _, steps in cases.load_findings()] + list(cases.load_accepted().values())
    for steps in kept:
        for step in steps:
            assert type(step)(**step.to_json()) == step

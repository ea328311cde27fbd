"""A sample of the operators' sequences, and proof that their rules need the product's guards."""

from __future__ import annotations

from collections import Counter

import pytest

from dqlite_py.admin.installer.steps import Step
from tests.scenarios.operators.k3s import K3S_ACTIONS
from tests.scenarios.operators.sequences import ACTIONS, run_seed


@pytest.mark.ci
@pytest.mark.parametrize("seed", [0, 1, pytest.param(2, marks=pytest.mark.long)])
def test_no_sequence_of_operators_actions_breaks_a_rule(seed: int) -> None:
    numbers = range(100 if seed < 2 else 1000)
    done = sum((run_seed(1000 * seed + number, with_k3s=number % 2 == 1) for number in numbers), Counter())
    assert set(done) == {*ACTIONS, *K3S_ACTIONS}


@pytest.mark.parametrize("number", [11406, 11972, 12832, 33044, 36720, 77969, 85714, 2027144])
def test_the_sequences_that_have_found_defects_pass(number: int) -> None:
    assert broken_rule(number, ACTIONS) == ""


@pytest.mark.extended
@pytest.mark.parametrize(
    ("guard", "result", "actions", "rule"),
    [
        ("cluster.rival_tracker.RivalTracker.due_urls", [], ("clone", "move"), "rule 1"),
        ("cluster.dismissal.may_lack_writes", False, ("reset", "rollback"), "rule 2"),
        ("cluster.rival_tracker.may_lack_writes", False, ("reset", "rollback"), "rule 2"),
        ("server.reset_safety._not_asked", "", ("reset", "rollback"), "rule 3"),
        ("cluster.dismissal.Dismissal.remedy", "", ("clone", "move"), "rule 4"),
        ("admin.installer.k3s_setup.keep_secret", Step("", str), ("join", "move"), "rule 5"),
        ("admin.installer.k3s_script.inherited_release", "", ("join", "move"), "rule 6"),
        ("admin.installer.messages.new_k3s_warnings", (), ("join", "move"), "rule 6"),
    ],
)
def test_the_rules_notice_a_missing_guard(
    guard: str, result: object, actions: tuple[str, ...], rule: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(f"dqlite_py.{guard}", lambda *_: result)
    assert any(broken_rule(number, actions, with_k3s="k3s" in guard).startswith(rule) for number in range(300))


def broken_rule(seed: int, actions: tuple[str, ...], *, with_k3s: bool = False) -> str:
    try:
        run_seed(seed, actions, with_k3s=with_k3s)
    except AssertionError as error:
        return str(error)
    return ""

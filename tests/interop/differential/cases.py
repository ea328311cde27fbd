"""Saved sequences: one for each past finding, and one for each accepted difference."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from tests.interop.differential.steps import Step, read_steps
from tests.interop.differential.strategies import AUTH_SETUP

CASES_DIRECTORY = Path(__file__).parent / "cases"


def load_findings() -> list[tuple[str, list[Step]]]:
    """Return the description and the steps of each saved finding."""
    cases = json.loads((CASES_DIRECTORY / "found.json").read_text())
    return [(case["shows"], read_steps(case["steps"])) for case in cases]


def load_accepted() -> dict[str, list[Step]]:
    """Return the steps that reproduce each accepted difference, by its name."""
    cases = json.loads((CASES_DIRECTORY / "accepted.json").read_text())
    return {name: _expanded(steps) for name, steps in cases.items()}


def _expanded(lines: list[Any]) -> list[Step]:
    if lines[0] == "setting":
        return [*AUTH_SETUP, *read_steps(lines[1:])]
    return read_steps(lines)

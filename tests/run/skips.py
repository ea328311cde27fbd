"""The count of the tests that were skipped for each missing requirement."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

_SKIP_REASON: Final = re.compile(r"Skipped: requires (\S+): (.*)", re.DOTALL)


@dataclass(frozen=True, slots=True)
class MissingRequirement:
    """A requirement of tests/kit/requirements.py, how to get it, and the number of its tests."""

    name: str
    reason: str
    tests: int


def missing_requirements(skip_reasons: Iterable[str]) -> list[MissingRequirement]:
    """Return the requirements that pytest's reasons for skipping name, sorted by name."""
    missing = [match.groups() for text in skip_reasons if (match := _SKIP_REASON.fullmatch(text))]
    reasons, counts = dict(missing), Counter(name for name, _ in missing)
    return [MissingRequirement(name, reasons[name], counts[name]) for name in sorted(counts)]

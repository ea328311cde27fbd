"""The observations that one version makes of an input, and their comparison with another version's."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import Any

COST_LIMIT = 1.5  # an input must need less than this multiple of a release's cost


@dataclass(frozen=True)
class Observation:
    """The outcome of one action. Only ``action``, ``error`` and ``result`` are compared.

    ``error`` is an exit code or an error code, and 0 after a success. ``facts`` names circumstances that the
    generator or another connection has established, by which an exception is recognized. ``cost`` has the
    statements and round trips of the action, and is compared for whole transcripts.
    """

    action: str
    error: int | str = 0
    result: Any = None
    message: str = field(default="", compare=False)
    facts: frozenset[str] = field(default=frozenset(), compare=False)
    cost: Counter[str] = field(default_factory=Counter, compare=False)

    def __str__(self):
        parts = (self.error and f"error {self.error}", self.result, self.message.strip(), sorted(self.facts))
        return "; ".join(f"{part!s:.1500}" for part in parts if part) or "success"


@dataclass(frozen=True)
class Divergence:
    """An action that has another outcome on the candidate than on a release."""

    release: str
    position: int
    old: Observation
    new: Observation

    @property
    def is_break(self):
        """Whether a program can have relied on the release's outcome.

        A failure may become a success, but an unchanged effect must not get another exit code.
        """
        return not self.old.error or ("exit code" in self.old.facts and self.old.result == self.new.result)

    def has(self, *facts):
        """Return whether all these facts hold on the candidate."""
        return self.new.facts >= {*facts}


def divergences(release, old, new):
    """Yield the divergences of two transcripts, up to the first after which the states may differ."""
    for position, expected in enumerate(old):
        found = new[position] if position < len(new) else Observation(expected.action, "not reached")
        if found != expected:
            yield Divergence(release, position, expected, found)
            if "independent" not in expected.facts & found.facts:
                return


def excess_costs(pairs):
    """Return the old and the new total of each measure that has reached the limit, for pairs of observations."""
    old, new = (sum((pair[side].cost for pair in pairs), Counter()) for side in (0, 1))
    return {measure: (old[measure], count) for measure, count in new.items() if count >= COST_LIMIT * old[measure]}

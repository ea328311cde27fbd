"""The search for differences with Hypothesis, and the minimization of each finding."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from hypothesis import HealthCheck, Phase, given, seed, settings
from hypothesis import strategies as st
from hypothesis.errors import FlakyFailure

from tests.interop.differential.pair import Difference, ServerPair
from tests.interop.differential.reset import ResetFailed
from tests.interop.differential.shrinking import shrink_steps
from tests.interop.differential.steps import Step

EXAMPLES_PER_ROUND = 100
MAX_FINDINGS = 20


@dataclass(frozen=True)
class Finding:
    """The smallest sequence found for a difference, and the seed of the round that found it."""

    seed: int
    steps: tuple[Step, ...]
    difference: Difference
    repeats: bool

    def __str__(self) -> str:
        lines = [f"difference found with --seed {self.seed} --rounds 1, smallest sequence:"]
        lines += [f"  {step}" for step in self.steps]
        lines += [str(self.difference)]
        if not self.repeats:
            lines += ["  (not reproduced on a retry)"]
        return "\n".join(lines)


class _Differs(Exception):
    pass


@dataclass
class DifferenceSearch:
    """Runs rounds of ``examples`` sequences. ``new_pair`` replaces servers that cannot be reset."""

    pair: ServerPair
    sequences: st.SearchStrategy[list[Step]]
    new_pair: Callable[[], ServerPair]
    examples: int = EXAMPLES_PER_ROUND
    deadline: float = float("inf")  # monotonic
    shrink: bool = True

    def __post_init__(self) -> None:
        self.known: set[str] = set()
        self._first: tuple[list[Step], Difference] | None = None

    def round(self, number: int) -> Finding | None:
        """Run one round, whose sequences depend on its seed alone."""
        self._first = None
        test = given(self.sequences)(self._differs)
        test = settings(
            max_examples=self.examples,
            database=None,
            deadline=None,
            phases=(Phase.generate,),  # ``shrink_steps`` does the shrinking
            suppress_health_check=list(HealthCheck),
            report_multiple_bugs=False,
            print_blob=False,
        )(seed(number)(test))
        with suppress(_Differs, FlakyFailure):
            test()
        if self._first is None:
            return None
        steps, difference = self._first
        if difference.may_be_spurious_timeout and not self._shows(steps, difference):
            self.pair.stats.timed_out.append(difference.kind)  # a single timeout is not a difference
            return None
        self.known.add(difference.kind)
        if self.shrink:
            steps = shrink_steps(steps, lambda fewer: self._shows(fewer, difference))
        again = self.run(steps)
        repeats = again is not None and again.kind == difference.kind
        return Finding(number, tuple(steps), again if again and repeats else difference, repeats)

    def run(self, steps: list[Step]) -> Difference | None:
        """Run one sequence, on new servers if the old ones cannot be reset."""
        for _ in range(2):
            try:
                return self.pair.run(steps)
            except ResetFailed as reason:
                tally = self.pair.stats
                tally.replacement_reasons.append(str(reason))
                self.pair = self.new_pair()
                self.pair.stats = tally
        raise AssertionError("a new pair could not be cleaned")

    def _shows(self, steps: list[Step], difference: Difference) -> bool:
        found = self.run(steps)
        return found is not None and found.kind == difference.kind

    def _differs(self, steps: list[Step]) -> None:
        if time.monotonic() > self.deadline and self._first is None:
            return
        found = self.run(steps)
        if found is None or found.kind in self.known:
            return
        self._first = (steps, found)
        raise _Differs(found.kind)

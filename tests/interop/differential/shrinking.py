"""Shrinking of a sequence that shows a difference, in few runs because each takes a second.

Hypothesis would shrink the underlying draws, and most of its attempts change nothing relevant.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace

from tests.interop.differential.steps import Step

MAX_RUNS = 150


def shrink_steps(steps: Sequence[Step], shows: Callable[[list[Step]], bool]) -> list[Step]:
    """Remove steps, and then parts of steps, as long as ``shows`` still returns True.

    ``shows`` is called at most ``MAX_RUNS`` times.
    """
    kept = list(steps)
    runs = 0
    size = (len(kept) + 1) // 2
    while size:
        for start in range(len(kept) - size, -size, -size):
            fewer = kept[: max(start, 0)] + kept[start + size :]
            if fewer and runs < MAX_RUNS:
                runs += 1
                kept = fewer if shows(fewer) else kept
        size //= 2
    for number in reversed(range(len(kept))):
        for plainer in _simplifications(kept[number]):
            if runs < MAX_RUNS:
                runs += 1
                changed = [*kept[:number], plainer(kept[number]), *kept[number + 1 :]]
                kept = changed if shows(changed) else kept
    return kept


def _simplifications(step: Step) -> Iterator[Callable[[Step], Step]]:
    """Yield functions that each simplify a step: drop a field or the metadata, or use member 0."""
    for name in step.message:
        yield lambda one, name=name: replace(
            one, message={key: value for key, value in one.message.items() if key != name}
        )
    if step.at:
        yield lambda one: replace(one, at=0)
    if step.metadata:
        yield lambda one: replace(one, metadata={})

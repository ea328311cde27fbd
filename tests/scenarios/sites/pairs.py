"""Rows of values that cover every permitted pair of two factors' values. This module is pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations
from random import Random

Row = Mapping[str, str]
Pair = tuple[tuple[str, str], tuple[str, str]]
_CANDIDATES = 20


def pairs_of(row: Row) -> set[Pair]:
    """Return the pairs that a row covers."""
    return set(combinations(sorted(row.items()), 2))


@dataclass(frozen=True)
class Rule:
    """If a row matches ``condition``, it must match ``consequence``. Each matches by any one of its values."""

    condition: Mapping[str, Sequence[str]]
    consequence: Mapping[str, Sequence[str]]

    def can_hold(self, row: Row) -> bool:
        """Return whether the rule can still hold for a row that may be incomplete."""
        applies = any(row.get(name) in values for name, values in self.condition.items())
        return not applies or any(name not in row or row[name] in values for name, values in self.consequence.items())


@dataclass(frozen=True)
class Space:
    """Factors with their values, and the rules that exclude meaningless combinations."""

    factors: Mapping[str, Sequence[str]]
    rules: Sequence[Rule]

    def permits(self, row: Row) -> bool:
        """Return whether each rule can still hold for a row that may be incomplete."""
        return all(rule.can_hold(row) for rule in self.rules)

    def pairs(self) -> set[Pair]:
        """Return all pairs that no rule forbids."""
        items = sorted((name, value) for name, values in self.factors.items() for value in values)
        return {(a, b) for a, b in combinations(items, 2) if a[0] != b[0] and self.permits(dict((a, b)))}

    def rows(self, random: Random) -> Iterator[Row]:
        """Yield rows without end. Each covers many new pairs, and when all are covered, the count begins again."""
        while True:
            missing = self.pairs()
            while missing:
                starts = random.choices(sorted(missing), k=_CANDIDATES)
                candidates = [row for start in starts if (row := self._complete(dict(start), missing, random))]
                best = max(candidates, key=lambda row: len(pairs_of(row) & missing))
                missing -= pairs_of(best)
                yield {name: best[name] for name in self.factors}

    def _complete(self, row: dict[str, str], missing: set[Pair], random: Random) -> Row | None:
        """Choose each further value greedily. Return None if the rules leave none."""

        def gain(item: tuple[str, str]) -> float:
            return random.random() + sum((min(item, other), max(item, other)) in missing for other in row.items())

        for name in random.sample([name for name in self.factors if name not in row], len(self.factors) - 2):
            items = sorted(((name, value) for value in self.factors[name]), key=gain, reverse=True)
            chosen = next((value for _, value in items if self.permits({**row, name: value})), None)
            if chosen is None:
                return None
            row[name] = chosen
        return row

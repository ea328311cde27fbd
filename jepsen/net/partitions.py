"""Partition patterns: pure functions that return the directed links to cut."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random

DirectedLink = tuple[str, str]


def both_ways(left: Sequence[str], right: Sequence[str]) -> list[DirectedLink]:
    """Cut every link between the two sides."""
    return [pair for a in left for b in right for pair in ((a, b), (b, a))]


def isolated(name: str, names: Sequence[str]) -> list[DirectedLink]:
    """Cut one member off from all others."""
    return both_ways([name], [other for other in names if other != name])


def halves(names: Sequence[str], random: Random) -> list[DirectedLink]:
    """Split the members into a random majority and minority."""
    mixed = random.sample(list(names), len(names))
    middle = len(mixed) // 2
    return both_ways(mixed[:middle], mixed[middle:])


def one_way(names: Sequence[str], random: Random) -> list[DirectedLink]:
    """Let one member send but not receive, or receive but not send."""
    chosen = random.choice(list(names))
    others = [name for name in names if name != chosen]
    if random.random() < 0.5:
        return [(other, chosen) for other in others]
    return [(chosen, other) for other in others]


def bridge(names: Sequence[str], random: Random) -> list[DirectedLink]:
    """Split the members into two halves that can both reach one member in the middle."""
    mixed = random.sample(list(names), len(names))
    rest = mixed[1:]
    middle = len(rest) // 2
    return both_ways(rest[:middle], rest[middle:])


def ring(names: Sequence[str], random: Random) -> list[DirectedLink]:
    """Connect each member only to its neighbours on a ring, so that all majorities differ.

    This needs five members, because on a ring of three all members are neighbours.
    """
    mixed = random.sample(list(names), len(names))
    count = len(mixed)
    reach = max(1, (count // 2) // 2)
    pairs = []
    for at, name in enumerate(mixed):
        for to, other in enumerate(mixed):
            distance = min((at - to) % count, (to - at) % count)
            if name != other and distance > reach:
                pairs.append((name, other))
    return pairs

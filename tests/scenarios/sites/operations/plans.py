"""The sites and the events that each seed stands for. This module is pure."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache
from itertools import islice
from random import Random
from typing import NamedTuple

from tests.scenarios.sites import plans
from tests.scenarios.sites.pairs import Row, Rule, Space
from tests.scenarios.sites.plans import SITES_PER_BLOCK, Plan

# The first value of each factor is the plain one.
FACTORS = {
    **{name: plans.OPTIONS[name] for name in ("servers", "k3s", "k3s-token", "mirror", "encryption", "retention")},
    "archive": plans.OPTIONS["archive"],
    "destination": ("share", "bucket", "share-at-default", "default"),
    "installed-by": plans.CONDITIONS["installed-by"],
    "neighbour": ("same-names", "other-names", "no"),
    "neighbour-encryption": plans.OPTIONS["encryption"],
    "neighbour-archive": plans.OPTIONS["archive"],
}
RULES = (
    Rule({"k3s-token": ["given"]}, {"k3s": ["yes"]}),  # both clusters then have the same token
    Rule({"destination": ["default"]}, {"mirror": ["bucket"]}),  # a rebuild needs backups outside the site
    Rule({"neighbour": ["no"]}, {"neighbour-encryption": ["no"]}),
    Rule({"neighbour": ["no"]}, {"neighbour-archive": ["default"]}),
)
SPACE = Space(FACTORS, RULES)

# The variants of each verb. A story alternates between routine work and recoveries.
ROUTINE = {
    "save": ("destination", "mirror"),
    "prune": ("count", "age", "both"),
    "revoke": ("guest", "user", "password", "token"),
    "encryption": ("toggle",),
    "uninstall": ("service", "server"),
}
RECOVERIES = {
    "rollback": ("recent-time", "earlier-time", "own-snapshot", "last-listed-snapshot", "newest-state"),
    "restore-database": ("recent-time", "earlier-time", "own-snapshot", "last-listed-snapshot"),
    "rebuild": ("saved-flags", "no-flags", "after-uninstallation"),
}
_WEIGHTS = {"save": 2, "prune": 2, "revoke": 4, "encryption": 1, "uninstall": 1}
_WEIGHTS |= {"rollback": 3, "restore-database": 1, "rebuild": 2}
_ROUNDS = 4
_ROUTINE_PER_ROUND = 2
_NEIGHBOURS_SHARE = 0.25


class Event(NamedTuple):
    """One task of the operator, on cluster "a" or on its neighbour "b"."""

    cluster: str
    verb: str
    variant: str

    def __str__(self) -> str:
        return ":".join(self)


@dataclass(frozen=True)
class OperationPlan:
    """The options of one or two sites, and the events that follow their installation."""

    seed: int
    first: Row
    events: tuple[Event, ...]

    def __str__(self) -> str:
        unusual = (f"{name}={value}" for name, value in self.first.items() if value != FACTORS[name][0])
        return f"{' '.join(unusual)}; then {' '.join(map(str, self.events))}"

    def sites(self) -> list[Plan]:
        """Return the plan of the first site, and that of its neighbour, a new single server, if it has one."""
        row = {name: values[0] for name, values in plans.SPACE.factors.items()} | dict(self.first)
        other = row | {name: row[f"neighbour-{name}"] for name in ("encryption", "archive")}
        other |= {"servers": "1", "installed-by": "this"}
        return [Plan(self.seed, one, one) for one in ((row,) if row["neighbour"] == "no" else (row, other))]


def operation_plan_of(seed: int) -> OperationPlan:
    """Return a seed's plan. The seeds from a multiple of ``SITES_PER_BLOCK`` up to the next cover all pairs."""
    row, random = _block(seed // SITES_PER_BLOCK)[seed % SITES_PER_BLOCK], Random(seed)

    def event(verbs: dict[str, tuple[str, ...]]) -> Event:
        (verb,) = random.choices(list(verbs), [_WEIGHTS[one] for one in verbs])
        is_neighbours = row["neighbour"] != "no" and random.random() < _NEIGHBOURS_SHARE
        return Event("b" if is_neighbours else "a", verb, random.choice(verbs[verb]))

    kinds = [*[ROUTINE] * _ROUTINE_PER_ROUND, RECOVERIES] * _ROUNDS
    return OperationPlan(seed, row, tuple(map(event, kinds)))


def plain_operation_plan(seed: int, values: Row, events: str) -> OperationPlan:
    """Return a plan with these events, in which all factors but the given ones have their plain value."""
    row = {name: choices[0] for name, choices in FACTORS.items()} | dict(values)
    parsed = tuple(Event(*word.split(":")) for word in events.split())
    assert all(value in FACTORS[name] for name, value in row.items()) and SPACE.permits(row)
    assert all(one.variant in (ROUTINE | RECOVERIES)[one.verb] for one in parsed)
    return OperationPlan(seed, row, parsed)


@cache
def _block(number: int) -> list[Row]:
    return list(islice(SPACE.rows(Random(number)), SITES_PER_BLOCK))

"""The options and conditions of sites, and the plan that each seed stands for. This module is pure."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache
from itertools import islice
from random import Random

from tests.scenarios.sites.pairs import Row, Rule, Space

# The first value of each factor is the plain one.
OPTIONS = {
    "method": ("flags", "config-file", "ansible"),
    "servers": ("1", "3"),
    "k3s": ("yes", "no"),
    "k3s-token": ("generated", "given"),
    "virtual-ip": ("no", "yes"),
    "destination": ("default", "directory", "share", "bucket"),
    "mirror": ("no", "bucket"),
    "encryption": ("no", "yes"),
    "retention": ("default", "1", "2", "max-age"),
    "archive": ("default", "changes", "off"),
    "limits": ("default", "given"),
    "monitoring": ("default", "given"),  # the URL of the metrics, and a log file
    "tls-san": ("no", "yes"),
    "k3s-setting": ("no", "own", "shared"),
}
CONDITIONS = {
    "installed-by": ("this", "0.7.0"),
    "old-data": ("no", "small", "long-history", "large-object"),  # in the SQLite of a k3s that ran before
    "uplink": ("fast", "slow", "outages"),
    "proxy": ("no", "yes"),
    "tmp": ("writable", "read-only", "full"),
    "mistake": ("no", "typo-at-first", "typo-later", "share-not-mounted"),
    "fault": ("no", "k3s-crashes", "backups-damaged", "backups-deleted", "destination-lost"),
}
CHANGEABLE = (
    "destination",
    "mirror",
    "encryption",
    "retention",
    "archive",
    "limits",
    "monitoring",
    "tls-san",
    "k3s-setting",
)
SITES_PER_BLOCK = 40
_CHANGES = 4
_NEEDS_K3S = {
    "method": ["ansible"],
    "k3s-token": ["given"],
    "virtual-ip": ["yes"],
    "k3s-setting": ["own", "shared"],
    "old-data": ["small", "long-history", "large-object"],
    "mistake": ["typo-at-first", "typo-later"],
    "fault": ["k3s-crashes"],
}
RULES = (
    Rule(_NEEDS_K3S, {"k3s": ["yes"]}),
    # A condition of the uplink counts as covered only if backups cross it.
    Rule({"uplink": ["slow", "outages"], "proxy": ["yes"]}, {"destination": ["bucket"], "mirror": ["bucket"]}),
    Rule({"fault": ["destination-lost"]}, {"destination": ["share", "bucket"], "mirror": ["bucket"]}),
    Rule({"mistake": ["share-not-mounted"]}, {"destination": ["share"]}),
    Rule({"mistake": ["share-not-mounted"]}, {"servers": ["3"]}),  # a first server cannot know that it is a share
    # Only the release under test has to cope with these during its installation.
    Rule(
        {
            "mistake": ["share-not-mounted", "typo-at-first"],
            "old-data": ["long-history", "large-object"],
            "tmp": ["read-only"],
        },
        {"installed-by": ["this"]},
    ),
    Rule({"method": ["config-file"]}, {"old-data": ["no"]}),  # a migration refuses that option
)
SPACE = Space(OPTIONS | CONDITIONS, RULES)


@dataclass(frozen=True)
class Plan:
    """A site as it is installed, and after its operator has changed it."""

    seed: int
    first: Row
    changed: Row

    def __str__(self) -> str:
        unusual = (f"{name}={value}" for name, value in self.first.items() if value != SPACE.factors[name][0])
        changes = (f"{name}={value}" for name, value in self.changed.items() if value != self.first[name])
        return "; then ".join(filter(None, (" ".join(unusual), " ".join(changes))))


def plan_of(seed: int) -> Plan:
    """Return a seed's plan. The seeds from a multiple of ``SITES_PER_BLOCK`` up to the next cover all pairs."""
    first = _block(seed // SITES_PER_BLOCK)[seed % SITES_PER_BLOCK]
    random, changed = Random(seed), dict(first)
    for name in random.sample(CHANGEABLE, _CHANGES):
        others = [value for value in OPTIONS[name] if value != first[name] and SPACE.permits({**changed, name: value})]
        changed[name] = random.choice(others or [first[name]])
    return Plan(seed, first, changed)


def plain_plan(seed: int, values: Row, changes: Row | None = None) -> Plan:
    """Return a plan in which all factors but the given ones have their plain value."""
    first = {name: choices[0] for name, choices in SPACE.factors.items()} | dict(values)
    changed = first | dict(changes or {})
    assert all(value in SPACE.factors[name] for name, value in (*first.items(), *changed.items()))
    assert SPACE.permits(first) and SPACE.permits(changed)
    return Plan(seed, first, changed)


def uses_bucket(row: Row) -> bool:
    return "bucket" in (row["destination"], row["mirror"])


@cache
def _block(number: int) -> list[Row]:
    return list(islice(SPACE.rows(Random(number)), SITES_PER_BLOCK))

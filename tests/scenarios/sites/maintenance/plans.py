"""The weakness of a site and the tasks that each seed stands for. This module is pure."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import islice
from random import Random

from tests.scenarios.sites import plans
from tests.scenarios.sites.pairs import Row, Space
from tests.scenarios.sites.plans import Plan

FACTORS = {
    "weakness": ("none", "machine-off", "k3s-fails", "two-k3s-fail", "machine-off-and-k3s-fails"),
    **{name: plans.OPTIONS[name] for name in ("encryption", "limits")},
}
SPACE = Space(FACTORS, ())
VERBS = ("set", "install-flag", "first-command", "upgrade", "k3s-setting", "reboot", "uninstall")
_TASKS = 6


@dataclass(frozen=True)
class MaintenancePlan:
    """Three k3s servers, and tasks. Each task has a verb and the number of a server, of which the last are weak."""

    seed: int
    first: Row
    tasks: tuple[tuple[str, int], ...]

    def __str__(self) -> str:
        unusual = (f"{name}={value}" for name, value in self.first.items() if value != FACTORS[name][0])
        return f"{' '.join(unusual)}; then {' '.join(f'{verb}:{number}' for verb, number in self.tasks)}"

    def site(self) -> Plan:
        options = {name: value for name, value in self.first.items() if name != "weakness"}
        return plans.plain_plan(self.seed, {"servers": "3", **options})


def maintenance_plan_of(seed: int) -> MaintenancePlan:
    """Return a seed's plan."""
    block, position = divmod(seed, plans.SITES_PER_BLOCK)
    row, random = next(islice(SPACE.rows(Random(block)), position, None)), Random(seed)
    numbers = (1, 2) if "machine-off" in row["weakness"] else (1, 1, 2, 3)
    return MaintenancePlan(seed, row, tuple((verb, random.choice(numbers)) for verb in random.sample(VERBS, _TASKS)))


def plain_maintenance_plan(seed: int, weakness: str, tasks: str) -> MaintenancePlan:
    """Return a plan with tasks such as ``set:1 reboot:2``."""
    row = {name: values[-1] for name, values in FACTORS.items()} | {"weakness": weakness}
    parsed = tuple((verb, int(number)) for verb, number in (word.split(":") for word in tasks.split()))
    assert weakness in FACTORS["weakness"] and all(verb in VERBS for verb, _ in parsed)
    return MaintenancePlan(seed, row, parsed)

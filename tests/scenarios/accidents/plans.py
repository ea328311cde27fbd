"""The main choices of a seed, which the README explains."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from random import Random

from tests.scenarios.accidents.application import Application
from tests.scenarios.accidents.mistakes import ACCIDENTS, delete_bundle, delete_bundled_objects, overwrite

SOURCES = ("history", "archive", "archive", "earlier snapshot", "later snapshot")
FAULTS = ("none", "move_leader", "kill_leader", "restart_members")
SERVERS = (*["healthy"] * 4, "off", "late")
CLOCKS = (*["right"] * 4, "one wrong", "wrong date")


@dataclass(frozen=True)
class Plan:
    accident: Callable[[Application], str]
    source: str
    period: str
    fault: str
    restore: str
    bundle: str
    deletions: int
    server: str
    clock: str
    dry_run: bool
    redeploy: bool
    worse_history: bool

    @classmethod
    def choose(cls, seed: int, random: Random) -> Plan:
        accident, server, clock = ACCIDENTS[seed % len(ACCIDENTS)], random.choice(SERVERS), random.choice(CLOCKS)
        source = random.choice(SOURCES) if server == "healthy" and clock != "wrong date" else "archive"
        periods = ["revisions", "listed"]
        periods += ["times"] if source == "archive" else []
        periods += ["default"] * 2 if accident is not overwrite else []
        bundles = ["outgoing", "incoming"] + ["none"] * (accident not in (delete_bundle, delete_bundled_objects))
        return cls(
            accident,
            source,
            period=random.choice(periods),
            fault=random.choice(FAULTS),
            restore=random.choice(("once", "twice", "interrupted", "failover")),
            bundle=random.choice(bundles),
            deletions=1 if accident is overwrite else random.choice((1, 2)),
            server=server,
            clock=clock,
            dry_run=random.random() < 0.5,
            redeploy=accident is not overwrite and random.random() < 0.25,
            worse_history=(server == "off" or source == "earlier snapshot") and Random(f"{seed}").random() < 0.6,
        )

    def __str__(self) -> str:
        return ", ".join(f"{name}={getattr(value, '__name__', value)}" for name, value in vars(self).items())

"""Programs, their steps, and the faults that they can reveal."""

from __future__ import annotations

import re
from dataclasses import dataclass

DRIVER_ROUTES = ("autocommit", "transaction", "pipelined", "executemany", "executescript")
RQLITE_ROUTES = ("execute", "query", "request", "associative", "atomic", "load")
HRANA_ROUTES = ("hrana", "batch", "sequence", "cursor")
ROUTES = (*DRIVER_ROUTES, *RQLITE_ROUTES, *HRANA_ROUTES, "embedded", "shell")
ROUTES_WITH_ROUND_TRIPS = ("autocommit", "transaction", "pipelined", "executemany", "embedded", "shell")
ROUTES_WITH_FUNCTIONS = (*DRIVER_ROUTES, "embedded")
ACTIONS = ("leader", "feed", "children", "call", "blob", "file")


def abbreviate(text):
    """Write the padding of each long name as its length, such as ``n{70000}``."""
    return re.sub("n{100,}", lambda run: f"n{{{len(run[0])}}}", text)


@dataclass(frozen=True)
class Step:
    """Statements that one route sends, the last of them ``times`` times, or one of ``ACTIONS``.

    ``member`` selects the server of a request. With ``stays_open``, the step does not commit its transaction.
    """

    route: str
    statements: tuple[str, ...] = ()
    times: int = 1
    member: int = 0
    stays_open: bool = False

    @property
    def repeated(self):
        return self.statements + self.statements[-1:] * (self.times - 1)

    def __str__(self):
        notes = f"{f', the last {self.times} times' * (self.times > 1)}{', stays open' * self.stays_open}"
        return "\n    ".join([f"{self.route} (member {self.member}{notes})", *map(abbreviate, self.statements)])


@dataclass(frozen=True)
class Program:
    """The steps for one new database. ``foreign_keys`` and ``functions`` apply to all of its connections."""

    seed: int
    features: frozenset[str]
    foreign_keys: bool
    functions: tuple[str, ...]
    steps: tuple[Step, ...]

    def __str__(self):
        settings = f"seed {self.seed}, foreign_keys={self.foreign_keys}, functions={self.functions}"
        return "\n".join([settings, *map(str, self.steps)])


class Fault(Exception):
    """The check named ``check`` has failed. Faults with the same ``symptom`` are likely to have one cause."""

    def __init__(self, check, symptom, details=""):
        symptom = abbreviate(str(symptom))[:300]
        super().__init__(f"{check}: {symptom}\n{abbreviate(details)}".strip())
        self.check, self.group = check, (check, re.sub(r"\d+|([\"']).*?\1", "_", symptom)[:60])

"""Runs many programs, shrinks those that show a difference, and reports them by group.

``python -m tests.sql.session.interleaving.campaign SEED:INTERFACE ...`` repeats single programs.
"""

from __future__ import annotations

import sys
import tempfile
import traceback
from collections import defaultdict
from dataclasses import dataclass, replace
from pathlib import Path

from tests.sql.session.interleaving import adapter_grammar
from tests.sql.session.interleaving.accepted import Accepted
from tests.sql.session.interleaving.adapter_comparison import AdapterRun
from tests.sql.session.interleaving.comparison import INTERFACES, Run, Tally, program_of
from tests.sql.session.interleaving.interfaces import Product
from tests.sql.session.interleaving.steps import CLUSTER_KINDS, Difference, Program, Settings

SHRINK_RUNS = 100
SHRUNK_PER_GROUP = 2
REQUIRED_KINDS = (
    *("read", "write", "ddl", "begin", "commit", "rollback", "savepoint", "pragma", "counters", "many", "copy"),
    *("script", "blob", "contents", *CLUSTER_KINDS),
)
REFUSALS = (Accepted.LOCKED, Accepted.CONFLICT, Accepted.OTHER_ERROR, Accepted.FILE_REFUSED, Accepted.RESTORE_REFUSED)
MAX_REFUSED_SHARE = 0.15
MIN_STEPS_PER_PROGRAM = 25


@dataclass(frozen=True)
class Finding:
    program: Program
    difference: Difference

    def __str__(self):
        return f"{self.program}\n{self.difference}"


def find_difference(product, program, tally):
    """Run a program, and return its first difference or None. An unexpected exception is a difference too."""
    try:
        (AdapterRun if program.interface in adapter_grammar.ADAPTERS else Run)(product, program, tally).compare()
    except Difference as difference:
        return Finding(program, difference.with_traceback(None))
    except Exception as error:
        return Finding(program, Difference(type(error).__name__, None, traceback.format_exc(-4), "no exception"))
    return None


def shrink(product, finding, max_runs=SHRINK_RUNS):
    """Remove steps and settings for as long as a difference of the same group remains."""
    runs = 0

    def attempt(**changes):
        nonlocal finding, runs
        runs += 1
        smaller = runs <= max_runs and find_difference(product, replace(finding.program, **changes), Tally())
        if is_kept := bool(smaller) and smaller.difference.group == finding.difference.group:
            finding = smaller
        return is_kept

    steps = finding.program.steps
    last = next((at for at, step in enumerate(steps) if step is finding.difference.step), len(steps))
    attempt(steps=steps[: last + 1])
    for size in (16, 8, 4, 2, 1, 1):
        end = len(finding.program.steps)
        while end > 0:
            steps, start = finding.program.steps, max(0, end - size)
            attempt(steps=steps[:start] + steps[end:])
            end = start
    for name in ("functions", "consistency", "level"):
        plain = tuple(replace(one, **{name: getattr(Settings(), name)}) for one in finding.program.connections)
        if plain != finding.program.connections:
            attempt(connections=plain)
    return finding


class Campaign:
    def __init__(self, product, shrink_runs=SHRINK_RUNS):
        self._product, self._shrink_runs = product, shrink_runs
        self.tally, self.programs = Tally(), 0
        self.groups = defaultdict(list)

    def run(self, seed, interfaces=INTERFACES):
        """Run a seed's program through each interface. Print the first differences of each group at once."""
        for interface in interfaces:
            self.programs += 1
            if finding := find_difference(self._product, program_of(seed, interface), self.tally):
                group = self.groups[finding.difference.group]
                if len(group) < SHRUNK_PER_GROUP:
                    finding = shrink(self._product, finding, self._shrink_runs)
                    print(f"\n{finding}", flush=True)
                group.append(finding)

    def summary(self):
        tally = self.tally
        return "\n".join(
            [
                f"{self.programs} programs, {tally.kinds.total()} compared steps",
                f"by kind: {dict(tally.kinds.most_common())}",
                f"by interface: {dict(tally.interfaces)}",
                "accepted differences:",
                *(f"{tally.accepted[one]:8} {one.value}" for one in Accepted),
            ]
        )

    def report(self):
        """Return the shortest program of each group of differences, with the seeds of the others."""
        parts = []
        for key, group in self.groups.items():
            seeds = " ".join(f"{one.program.seed}:{one.program.interface}" for one in group[:20])
            shortest = min(group, key=lambda one: len(one.program.steps))
            parts.append(f"{len(group)} programs with {key}: {seeds}\n{shortest}")
        return "\n\n".join(parts)

    def gaps(self):
        """Return the reasons why this campaign has compared too little to prove anything."""
        tally, compared = self.tally, self.tally.kinds.total()
        gaps = [f"no step of the kind {kind}" for kind in REQUIRED_KINDS if not tally.kinds[kind]]
        minimum = MIN_STEPS_PER_PROGRAM * self.programs / len(INTERFACES)
        gaps += [f"too few steps through {name}" for name in INTERFACES if tally.interfaces[name] < minimum]
        gaps += [f"never seen: {one.value}" for one in (Accepted.MOVED, Accepted.REPLAYED) if not tally.accepted[one]]
        if (refused := sum(tally.accepted[one] for one in REFUSALS)) > MAX_REFUSED_SHARE * compared:
            gaps.append(f"{refused} steps were refused, and only {compared} compared")
        return gaps


def main(arguments):
    with tempfile.TemporaryDirectory() as directory, Product.started(Path(directory)) as product:
        for argument in arguments:
            seed, interface = argument.split(":")
            finding = find_difference(product, program_of(int(seed), interface), Tally())
            print(f"{shrink(product, finding)}\n" if finding else f"{argument}: no difference", flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])

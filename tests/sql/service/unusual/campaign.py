"""Runs many programs, shrinks those that reveal a fault, and reports them by group.

``python -m tests.sql.service.unusual.campaign SEED ...`` repeats and shrinks single programs.
"""

from __future__ import annotations

import sys
import tempfile
from collections import defaultdict
from dataclasses import dataclass, replace
from pathlib import Path

from tests.sql.service.unusual.grammar import FEATURES, program_of
from tests.sql.service.unusual.programs import ACTIONS, ROUTES, Fault, Program
from tests.sql.service.unusual.servers import Servers
from tests.sql.service.unusual.trial import Tally, Trial

SHRINK_RUNS = 40
MIN_SUCCESS_SHARE = 0.4
REQUIRED_CHECKS = ("restores", "writes of the bystander", "transactions in feeds")


@dataclass(frozen=True)
class Finding:
    program: Program
    fault: Fault

    def __str__(self):
        return "\n".join([str(self.program), f"=> {self.fault}", *getattr(self.fault, "__notes__", ())])


def find_fault(servers, program, tally):
    """Run a program. Return None, or its fault with the steps that had begun."""
    trial = Trial(servers, program, tally)
    fault = trial.run()
    return fault and Finding(replace(program, steps=program.steps[: trial.steps_begun]), fault)


def shrink(servers, finding, max_runs=SHRINK_RUNS):
    """Remove steps, and then statements, for as long as a fault of the same group remains."""
    runs = 0

    def attempt(start, end, *replacement):
        nonlocal finding, runs
        runs, steps = runs + 1, finding.program.steps
        program = replace(finding.program, steps=(*steps[:start], *replacement, *steps[end:]))
        smaller = runs <= max_runs and find_fault(servers, program, Tally())
        if is_kept := bool(smaller) and smaller.fault.group == finding.fault.group:
            finding = replace(smaller, program=program)
        return is_kept

    for size in (8, 3, 1):
        for end in range(len(finding.program.steps), 0, -size):
            attempt(max(0, end - size), end)
    for at in range(len(finding.program.steps)):
        for size in (4, 1):
            for end in range(len(finding.program.steps[at].statements), 0, -size):
                step = finding.program.steps[at]
                if rest := step.statements[: max(0, end - size)] + step.statements[end:]:
                    attempt(at, at + 1, replace(step, statements=rest))
    return finding


class Campaign:
    def __init__(self, servers, shrink_runs=SHRINK_RUNS):
        self._servers, self._shrink_runs = servers, shrink_runs
        self.tally, self.programs, self._features = Tally(), 0, set()
        self.groups = defaultdict(list)

    def run(self, seed):
        """Run a seed's program. Shrink and print the first fault of each group at once."""
        program = program_of(seed)
        self.programs += 1
        self._features |= program.features
        if finding := find_fault(self._servers, program, self.tally):
            group = self.groups[finding.fault.group]
            if not group:
                finding = shrink(self._servers, finding, self._shrink_runs)
                print(f"\n{finding}", flush=True)
            group.append(finding)

    def summary(self):
        succeeded, failed = self.tally.succeeded, self.tally.failed
        routes = (f"{name} {succeeded[name]:.0f}/{succeeded[name] + failed[name]:.0f}" for name in ROUTES + ACTIONS)
        cap = self._servers.why_no_cgroups or "enforced by cgroups"
        return "\n".join(
            [
                f"{self.programs} programs, {sum(map(len, self.groups.values()))} with a fault",
                f"successful steps: {', '.join(routes)}",
                f"checked: {dict(self.tally.checks)}",
                f"peak resident memory: {self._servers.peak_bytes // 10**6} MB; cap: {cap}",
            ]
        )

    def report(self):
        """Return the first program of each group of faults, with the seeds of the others."""
        return "\n\n".join(
            f"{len(group)} programs with {key}: {' '.join(str(one.program.seed) for one in group[:20])}\n{group[0]}"
            for key, group in self.groups.items()
        )

    def gaps(self):
        """Return the reasons why this campaign has done too little to prove anything."""
        tally = self.tally
        gaps = [f"no program with the feature {name}" for name in FEATURES if name not in self._features]
        gaps += [f"no success through {name}" for name in ROUTES + ACTIONS if not tally.succeeded[name]]
        gaps += [f"no {name}" for name in REQUIRED_CHECKS if not tally.checks[name]]
        if tally.succeeded.total() < MIN_SUCCESS_SHARE * (tally.succeeded + tally.failed).total():
            gaps.append(f"only {tally.succeeded.total():.0f} steps succeeded, and {tally.failed.total():.0f} failed")
        return gaps


def main(seeds):
    with tempfile.TemporaryDirectory() as directory, Servers(Path(directory)) as servers:
        for seed in seeds:
            finding = find_fault(servers, program_of(int(seed)), Tally())
            print(f"{shrink(servers, finding)}\n" if finding else f"seed {seed}: no fault", flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])

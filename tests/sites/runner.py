"""Runs sites side by side, because each of them mostly waits."""

from __future__ import annotations

import shutil
import subprocess
import time
import traceback
from collections.abc import Collection, Iterable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from dataclasses import dataclass

from harness.processes import WaitTimeout
from tests.sites.plans import Plan
from tests.sites.site import Finding, Lab, Site
from tests.sites.story import STEPS, Story

CONCURRENT_SITES = 6


@dataclass(frozen=True)
class Outcome:
    """The result of one site, which has passed if there are no ``problems``."""

    plan: Plan
    step: str
    problems: tuple[str, ...]
    duration_s: float

    def __str__(self) -> str:
        verdict = f"FAILED at {self.step}" if self.problems else "passed"
        lines = [f"seed {self.plan.seed} {verdict} after {self.duration_s:.0f} s: {self.plan}", *self.problems]
        return "\n    ".join(lines)


def run_site(lab: Lab, plan: Plan, steps: Collection[str] = STEPS) -> Outcome:
    """Run one site. The disks and the transcript of a failed one stay in the lab's folder."""
    site, story, problems, began_s = Site(lab, plan), None, (), time.monotonic()
    try:
        with site:
            story = Story(site)
            story.perform(steps)
    except Finding as finding:
        problems = finding.args
    except (AssertionError, WaitTimeout, OSError, subprocess.SubprocessError):  # the other sites go on
        problems = (f"the test could not continue: {traceback.format_exc()}",)
    else:
        shutil.rmtree(site.folder)
    return Outcome(plan, story.step if story else "boot", problems, time.monotonic() - began_s)


def run_sites(
    lab: Lab, plans: Iterable[Plan], steps: Collection[str] = STEPS, concurrency: int = CONCURRENT_SITES
) -> Iterator[Outcome]:
    """Yield each site's outcome as it ends. The next plan is taken only when it can begin."""
    remaining = iter(plans)
    running: set[Future[Outcome]] = set()
    with ThreadPoolExecutor(concurrency) as pool:
        while True:
            while len(running) < concurrency and (plan := next(remaining, None)):
                running.add(pool.submit(run_site, lab, plan, steps))
            if not running:
                return
            ended, running = wait(running, return_when=FIRST_COMPLETED)
            yield from (one.result() for one in ended)

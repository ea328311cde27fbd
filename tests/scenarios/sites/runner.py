"""Runs sites side by side, because each of them mostly waits."""

from __future__ import annotations

import shutil
import subprocess
import time
import traceback
from collections.abc import Collection, Iterable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import ExitStack
from dataclasses import dataclass

from harness.processes import WaitTimeout
from tests.scenarios.sites.maintenance.plans import MaintenancePlan
from tests.scenarios.sites.maintenance.story import MaintenanceStory
from tests.scenarios.sites.operations.plans import OperationPlan
from tests.scenarios.sites.operations.story import OperationStory
from tests.scenarios.sites.plans import Plan
from tests.scenarios.sites.site import Finding, Lab, Site
from tests.scenarios.sites.story import STEPS, Story

CONCURRENT_SITES = 6
AnyPlan = Plan | OperationPlan | MaintenancePlan


def story_name(plan: AnyPlan) -> str:
    return {Plan: "installation", OperationPlan: "operation", MaintenancePlan: "maintenance"}[type(plan)]


@dataclass(frozen=True)
class Outcome:
    """The result of one site, which has passed if there are no ``problems``."""

    plan: AnyPlan
    step: str
    problems: tuple[str, ...]
    duration_s: float

    def __str__(self) -> str:
        verdict = f"FAILED at {self.step}" if self.problems else "passed"
        title = f"{story_name(self.plan)} {self.plan.seed} {verdict} after {self.duration_s:.0f} s: {self.plan}"
        return "\n    ".join([title, *self.problems])


def run_site(lab: Lab, plan: AnyPlan, steps: Collection[str] = STEPS) -> Outcome:
    """Run one plan. The disks and the transcript of a failed one stay in the lab's folder."""
    story: Story | OperationStory | MaintenanceStory | None = None
    name, problems, began_s = f"{story_name(plan)}{plan.seed}", (), time.monotonic()
    try:
        with ExitStack() as stack:
            if isinstance(plan, Plan):
                story = Story(stack.enter_context(Site(lab, plan, name)))
                story.perform(steps)
            elif isinstance(plan, MaintenancePlan):
                story = MaintenanceStory(plan, stack.enter_context(Site(lab, plan.site(), name)))
                story.perform()
            else:
                first, *others = plan.sites()
                site = stack.enter_context(Site(lab, first, name))
                neighbours = [stack.enter_context(Site(lab, one, f"neighbour{plan.seed}", site)) for one in others]
                story = OperationStory(plan, [site, *neighbours])
                story.perform()
    except Finding as finding:
        problems = finding.args
    except (AssertionError, WaitTimeout, OSError, subprocess.SubprocessError):  # the other sites go on
        problems = (f"the test could not continue: {traceback.format_exc()}",)
    else:
        shutil.rmtree(lab.folder / name)
    return Outcome(plan, story.step if story else "boot", problems, time.monotonic() - began_s)


def run_sites(
    lab: Lab, plans: Iterable[AnyPlan], steps: Collection[str] = STEPS, concurrency: int = CONCURRENT_SITES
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

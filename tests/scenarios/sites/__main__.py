"""Installs generated sites and checks their effects: ``python -m tests.scenarios.sites --seed 400 --minutes 30``."""

from __future__ import annotations

import argparse
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator
from itertools import count
from pathlib import Path

from harness.systemd.k3s import k3s_program
from tests.scenarios.sites.maintenance import plans as maintenance
from tests.scenarios.sites.operations import plans as operations
from tests.scenarios.sites.pairs import pairs_of
from tests.scenarios.sites.plans import SPACE, plan_of
from tests.scenarios.sites.requirements import SITES
from tests.scenarios.sites.runner import CONCURRENT_SITES, AnyPlan, Outcome, run_sites, story_name
from tests.scenarios.sites.site import open_lab
from tests.scenarios.sites.story import STEPS

_STORIES = {
    "installation": (plan_of, SPACE),
    "operation": (operations.operation_plan_of, operations.SPACE),
    "maintenance": (maintenance.maintenance_plan_of, maintenance.SPACE),
}


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.scenarios.sites", description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="the first seed; a multiple of 40 covers the pairs soonest")
    parser.add_argument("--minutes", type=float, default=10.0, help="begin no site after this time")
    parser.add_argument("--only", type=int, nargs="+", metavar="SEED", help="run these sites and no others")
    parser.add_argument("--story", choices=_STORIES, help="run only this story of each seed, instead of all")
    parser.add_argument("--steps", nargs="+", choices=STEPS, default=STEPS, help="the steps of an installation")
    parser.add_argument("--commit", default="", help="test this commit, such as bad9b38a, instead of the checkout")
    parser.add_argument("--real-k3s", action="store_true", help="use real k3s, and skip sites with old data or no k3s")
    parser.add_argument("--concurrency", type=int, default=CONCURRENT_SITES, help="the number of sites at a time")
    return parser.parse_args()


def chosen_plans(options: argparse.Namespace) -> Iterator[AnyPlan]:
    end_s = time.monotonic() + 60 * options.minutes
    stories = [options.story] if options.story else _STORIES
    for plan in (_STORIES[story][0](seed) for seed in options.only or count(options.seed) for story in stories):
        if not options.only and time.monotonic() > end_s:
            return
        if not options.real_k3s or (plan.first.get("k3s", "yes"), plan.first.get("old-data", "no")) == ("yes", "no"):
            yield plan


def summarize(story: str, outcomes: list[Outcome]) -> None:
    failed = sorted(one.plan.seed for one in outcomes if one.problems)
    covered = {pair for one in outcomes if not one.problems for pair in pairs_of(one.plan.first)}
    print(f"{len(outcomes) - len(failed)} of {len(outcomes)} {story}s passed.", end=" ")
    print(f"They cover {len(covered)} of {len(_STORIES[story][1].pairs())} pairs.")
    if failed:
        print(f"Repeat the others with --story {story} --only {' '.join(map(str, failed))}")


def main() -> int:
    options = parse_options()
    if missing := [f"{one.name}: {reason}" for one in SITES if (reason := one.why_missing())]:
        sys.exit(f"this machine lacks {'; '.join(missing)}")
    folder, outcomes = Path(tempfile.mkdtemp(prefix="sites-")), []
    print(f"Each site's transcript and disks are in {folder} until it has passed.", flush=True)
    with open_lab(folder, options.commit, k3s_program(build=True) if options.real_k3s else None) as lab:
        for outcome in run_sites(lab, chosen_plans(options), options.steps, options.concurrency):
            print(outcome, flush=True)
            outcomes.append(outcome)
    for story in sorted({story_name(one.plan) for one in outcomes}):
        summarize(story, [one for one in outcomes if story_name(one.plan) == story])
    failed = any(one.problems for one in outcomes)
    shutil.rmtree(folder / "s3" if failed else folder)
    return 1 if failed or not outcomes else 0


if __name__ == "__main__":
    sys.exit(main())

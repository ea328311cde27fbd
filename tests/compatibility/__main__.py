"""Runs the same inputs on earlier releases and on the checkout, and exits with code 1 if one has broken."""

from __future__ import annotations

import argparse
import random
import sys
import tempfile
import time
from itertools import count
from pathlib import Path

from tests.compatibility import installations
from tests.compatibility.campaign import KINDS, Campaign, kinds_of
from tests.compatibility.manuals import Manual
from tests.compatibility.versions import RELEASES, recording, sources
from tests.docs.pages import PAGE_REQUIREMENTS


def single_input(text):
    seed, kind = text.split(":")
    if kind not in KINDS:
        raise argparse.ArgumentTypeError(f"the kinds are {', '.join(KINDS)}")
    return int(seed), [kind]


def parse_options():
    parser = argparse.ArgumentParser(prog="python -m tests.compatibility", description=__doc__)
    parser.add_argument("inputs", nargs="*", type=single_input, metavar="SEED:KIND", help="run only these inputs")
    parser.add_argument("--seed", type=int, default=random.randrange(10**9), help="the first seed (default: a new one)")
    parser.add_argument("--minutes", type=float, default=5, help="how long to generate inputs (default: 5)")
    parser.add_argument("--pages", default="*", metavar="PATTERN", help="the pages to run afterwards; empty for none")
    parser.add_argument("--candidate", metavar="COMMIT", help="test the commit with this hash instead of the checkout")
    return parser.parse_args()


def generated_inputs(first_seed, minutes):
    print(f"The first seed is {first_seed}.", flush=True)
    end_s = time.monotonic() + 60 * minutes
    for seed in count(first_seed):
        if time.monotonic() >= end_s:
            print(f"The next unused seed is {seed}.", flush=True)
            return
        yield seed, kinds_of(seed)


def require_pages(manuals, pattern):
    if not any(manual.procedures(pattern) for manual in manuals.values()):
        sys.exit(f"no page with runnable commands matches {pattern}")
    requirements = dict.fromkeys((*PAGE_REQUIREMENTS, *(installations.REQUIREMENTS if pattern == "*" else ())))
    if reasons := [reason for one in requirements if (reason := one.why_missing())]:
        sys.exit(f"cannot run the manuals: {'; '.join(reasons)}. To leave them out, pass --pages=")


def main():
    options, campaign = parse_options(), Campaign()
    versions = sources(options.candidate)
    with tempfile.TemporaryDirectory() as directory:
        manuals = {name: Manual(commit, Path(directory, name)) for name, commit in RELEASES.items()}
        if runs_pages := options.pages and not options.inputs:
            require_pages(manuals, options.pages)
        with recording(versions) as record:
            if not options.inputs:
                campaign.run_flags(record, manuals)
            for seed, kinds in options.inputs or generated_inputs(options.seed, options.minutes):
                campaign.run_seed(record, seed, kinds)
        if runs_pages:
            campaign.run_pages(versions, manuals, options.pages)
        if runs_pages and options.pages == "*":
            campaign.run_installations(options.candidate)
    print(f"\n{campaign.summary()}")
    return int(bool(campaign.breaks or campaign.gaps()))


if __name__ == "__main__":
    sys.exit(main())

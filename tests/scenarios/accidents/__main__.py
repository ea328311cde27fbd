"""Runs many seeds: ``python -m tests.scenarios.accidents --first 1 --minutes 30``."""

from __future__ import annotations

import argparse
import shutil
import sys
import tempfile
from collections import Counter
from pathlib import Path

from tests.scenarios.accidents.seeds import RELEASES, broken_rules, run_seeds


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.scenarios.accidents", description=__doc__)
    parser.add_argument("--first", type=int, default=1, help="the first seed")
    parser.add_argument("--seeds", type=int, default=10**9, help="the most seeds")
    parser.add_argument("--only", type=int, nargs="+", metavar="SEED", help="run these seeds instead of a series")
    parser.add_argument("--minutes", type=float, default=5.0, help="begin no seed after this time")
    parser.add_argument("--upgraded", action="store_true", help="start on Kubernetes 1.32, and upgrade it")
    parser.add_argument("--release", choices=RELEASES, help="test this release instead of the checkout")
    options = parser.parse_args()
    seeds = options.only or range(options.first, options.first + options.seeds)
    folder = Path(tempfile.mkdtemp(prefix="accidents-"))
    print(f"The logs are in {folder}, which is deleted if all seeds pass.", flush=True)
    results = run_seeds(seeds, folder, minutes=options.minutes, upgraded=options.upgraded, release=options.release)
    failed = [seed for seed, violations in results.items() if violations]
    for rule, count in Counter(rule for seed in failed for rule in broken_rules(results[seed])).most_common():
        print(f"{rule}: {count} seeds")
    print(f"seeds {min(results)} to {max(results)}: {len(failed)} of {len(results)} failed", *failed)
    if not failed:
        shutil.rmtree(folder)
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())

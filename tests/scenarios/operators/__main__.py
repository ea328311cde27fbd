"""Runs many seeds: ``python -m tests.scenarios.operators --first 1 --minutes 30``."""

from __future__ import annotations

import argparse
import re
import sys
import time
from collections import Counter, defaultdict

from tests.scenarios.operators.sequences import run_seed


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.scenarios.operators", description=__doc__)
    parser.add_argument("--first", type=int, default=1, help="the first seed")
    parser.add_argument("--seeds", type=int, default=10**9, help="the most seeds")
    parser.add_argument("--minutes", type=float, default=2.0, help="begin no seed after this time")
    options = parser.parse_args()
    end_s, done, failures = time.monotonic() + 60 * options.minutes, Counter(), defaultdict(list)
    for seed in range(options.first, options.first + options.seeds):
        try:
            done += run_seed(seed, with_k3s=seed % 2 == 1)
        except AssertionError as error:
            print(f"FAILED seed {seed}: {error}", flush=True)
            failures[re.sub(r"\bn\d", "a machine", str(error))].append((seed, error.__notes__[0]))
        if time.monotonic() > end_s:
            break
    for rule, found in failures.items():
        print(min((history for _, history in found), key=len))
        print(f"{rule}: {len(found)} seeds, such as {[one for one, _ in found[:10]]}\n")
    print(f"seeds {options.first} to {seed}; actions in those that passed: {dict(sorted(done.items()))}")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())

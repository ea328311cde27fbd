"""Run every long check at its full length from a new seed, and print one table of the results."""

from __future__ import annotations

import random
import sys
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from tests.run import release
from tests.run.checks import Checks, nightly_checks

DIRECTORY: Final = Path("build/nightly")
NEW_SEEDS: Final = range(10**6, 10**9)  # above the seeds that the tests name


def main(root: Path, checks_for: Callable[[int], Checks], command_line: Sequence[str]) -> int:
    """Return the same exit codes as the release check. Each seed has its own results."""
    parser = release.argument_parser("python -m tests.run.nightly", __doc__)
    parser.add_argument("--seed", type=int, help="resume or repeat the run with this seed")
    arguments = parser.parse_args(command_line)
    if arguments.status and arguments.seed is None:
        parser.error(f"--status needs the seed of a run; {DIRECTORY} has a directory for each")
    seed = random.SystemRandom().choice(NEW_SEEDS) if arguments.seed is None else arguments.seed
    print(f"The seed is {seed}. `make nightly SEED={seed}` resumes this run and repeats its failures.", flush=True)
    return release.run_checks(root, checks_for(seed), DIRECTORY / str(seed), parser, arguments)


if __name__ == "__main__":
    sys.exit(main(release.ROOT, partial(nightly_checks, release.ROOT), sys.argv[1:]))

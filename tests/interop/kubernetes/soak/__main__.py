"""``python -m tests.interop.kubernetes.soak``: run Kubernetes at scale for 70 minutes, on this server and on etcd.

Prints the tables, and exits with 1 if this server fails a check or if its
resource use or latency grows. README.md describes the method.
"""

from __future__ import annotations

import argparse
import compileall
import multiprocessing
import signal
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from harness import REPOSITORY
from harness.toolchains import NotBuilt
from tests.interop.kubernetes.datastore import newest_etcd
from tests.interop.kubernetes.programs import programs
from tests.interop.kubernetes.soak.plan import REPLICAS, Plan
from tests.interop.kubernetes.soak.records import OURS, SIDES, complete_lines, read_records
from tests.interop.kubernetes.soak.report import format_report
from tests.interop.kubernetes.soak.side import run_side
from tests.interop.kubernetes.soak.verdict import SideResults

RESULTS = REPOSITORY / "bench/results"
MIN_MINUTES = 2


def run_sides(names: Sequence[str], plan: Plan, build_minutes: float, samples: Path) -> None:
    """Run each side in its own process, so that a failure of one does not end the other."""
    binaries, etcd = programs(build_minutes, print), newest_etcd(build=build_minutes > 0)
    samples.parent.mkdir(parents=True)
    # An installed server has bytecode. Compiling would slow each restart and inflate the memory use.
    compileall.compile_dir(REPOSITORY / "dqlite_py", quiet=1)
    print(f"Show the results so far with: python -m tests.interop.kubernetes.soak --report {samples}", flush=True)
    context = multiprocessing.get_context("spawn")
    ready = context.Barrier(len(names))
    sides = [context.Process(target=run_side, args=(name, plan, binaries, etcd, samples, ready)) for name in names]
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    for side in sides:
        side.start()
    try:
        for side in sides:
            side.join()
    finally:
        for side in sides:
            side.terminate()
            side.join()


def report(samples: Sequence[Path], *, write: bool, expected: Sequence[str] = ()) -> int:
    """Print the report on complete or partial runs, and return the exit code.

    The samples must have a run on each of the ``expected`` datastores.
    """
    try:
        sides = {name: SideResults(records) for name, records in read_records(*samples).items()}
    except (OSError, ValueError, KeyError, TypeError) as error:
        print(f"cannot read the samples in {', '.join(map(str, samples))}: {error!r}", file=sys.stderr)
        return 2
    if missing := [name for name in expected if name not in sides]:
        print(f"the run on {missing[0]} did not start", file=sys.stderr)
        return 1
    text = format_report(sides)
    print(text)
    judged = sides.get(OURS) or sides["etcd"]
    if write:
        stem = RESULTS / f"{judged.header['date']}-soak"
        stem.with_suffix(".md").write_text(text)
        stem.with_suffix(".jsonl").write_text("\n".join([*complete_lines(samples), ""]))
    return 0 if judged.passed() else 1


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.interop.kubernetes.soak", description=__doc__)
    parser.add_argument("--on", choices=[*SIDES, "both"], default="both", help="the datastore to test (default: both)")
    parser.add_argument("--nodes", type=int, default=Plan.nodes, help="simulated nodes (default: %(default)s)")
    parser.add_argument("--pods", type=int, default=Plan.pods, help=f"a multiple of {REPLICAS} (default: {Plan.pods})")
    parser.add_argument("--churn", type=float, default=Plan.replaced_pods_per_s, help="pods replaced per second")
    parser.add_argument(
        "--minutes", type=float, default=70, help="duration; kills, compactions and backups scale with it (default: 70)"
    )
    parser.add_argument(
        "--build-minutes", type=float, default=0, help="time limit for building Kubernetes (default: 0, no build)"
    )
    parser.add_argument(
        "--directory", type=Path, help="a new directory for data, logs and samples (default: in build/)"
    )
    parser.add_argument(
        "--report", type=Path, nargs="+", metavar="SAMPLES", help="run nothing, and report on these samples files"
    )
    parser.add_argument("--write", action="store_true", help="save the report and the samples in bench/results")
    given = parser.parse_args()
    if given.pods % REPLICAS or min(given.pods, given.nodes, given.churn) <= 0 or given.minutes < MIN_MINUTES:
        parser.error(f"sizes must be positive, --pods a multiple of {REPLICAS}, and --minutes at least {MIN_MINUTES}")
    of_a_run = ("on", "nodes", "pods", "churn", "minutes", "build_minutes", "directory")
    if given.report and any(getattr(given, name) != parser.get_default(name) for name in of_a_run):
        parser.error("--report can be combined only with --write")
    if given.directory and given.directory.exists():
        parser.error(f"{given.directory} already exists")
    return given


def main() -> int:
    given = parse_arguments()
    if given.report:
        return report(given.report, write=given.write)
    folder = given.directory or REPOSITORY / "build" / time.strftime("soak-%Y-%m-%d-%H%M%S")
    samples = folder.resolve() / "samples.jsonl"
    plan = Plan(given.nodes, given.pods, given.churn, 60 * given.minutes / Plan.windows)
    names = SIDES if given.on == "both" else [given.on]
    try:
        run_sides(names, plan, given.build_minutes, samples)
    except NotBuilt as missing:
        print(missing, file=sys.stderr)
        return 2
    return report([samples], write=given.write, expected=names)


if __name__ == "__main__":
    sys.exit(main())

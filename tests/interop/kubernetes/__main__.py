"""``python -m tests.interop.kubernetes``: run a Kubernetes workload on this server and on etcd.

Prints a table that compares both. Exits with 1 if a step fails on this server, or if an API server
logs an error that it does not log on etcd.
"""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from harness import released
from harness.pki import Authority
from harness.products import EarlierDqlite
from harness.toolchains import NotBuilt
from tests.interop.kubernetes.apiserver_stats import EARLY, OWN_ENDPOINTS
from tests.interop.kubernetes.datastore import Datastore, dqlite_datastore, etcd_datastore, newest_etcd
from tests.interop.kubernetes.local_control_plane import ControlPlane
from tests.interop.kubernetes.programs import Programs, programs
from tests.interop.kubernetes.workload import SHORT, STEPS, StepResult, WorkloadRun, WorkloadSize

BUILD_MINUTES = 180.0
PAGE = Path(__file__).with_name("README.md")
SECTION = "## Comparison with etcd"


@dataclass
class RunResult:
    """The results of the workload on one datastore; ``failed`` is the error that ended it."""

    rows: dict[str, StepResult] = field(default_factory=dict)
    errors: Counter[str] = field(default_factory=Counter)
    memory_mb: float = 0.0
    failed: str = ""


def run_workload(store: Datastore, found: Programs, size: WorkloadSize, folder: Path) -> RunResult:
    """Run the workload with a control plane on ``store``, keeping the logs in a directory."""
    result = RunResult()
    with store.cluster, ControlPlane(found, store.apiserver_flags(), folder / "plane") as plane:
        day = WorkloadRun(plane, store, size, say)
        result.rows = day.rows
        try:
            store.cluster.start()
            day.run_steps(STEPS)
            result.memory_mb = store.memory_mb()
        except Exception as error:  # the run on the other datastore shows which side is at fault
            result.failed = f"{type(error).__name__}: {error}"
            say(f"{store.name}: failed: {result.failed}")
        result.errors = plane.errors()
    return result


def say(text: str) -> None:
    print(f"{time.strftime('%H:%M:%S')} {text}", flush=True)


def format_tables(results: Mapping[str, RunResult], size: WorkloadSize) -> list[str]:
    """Return the table of step durations."""
    names = list(results)
    both = " / ".join(names)
    lines = _head("Step", [*(f"{name}, s" for name in names), f"Slowest call, s ({both})", "Errors"])
    for title in STEPS:
        rows = [result.rows.get(title) for result in results.values()]
        seconds = [f"{row.seconds:.1f}" if row else "-" for row in rows]
        slowest = [f"{row.slowest_s:.2f}" if row else "-" for row in rows]
        errors = [f"{len(row.errors)}" if row else "-" for row in rows]
        cells = [*seconds, " / ".join(slowest), " / ".join(errors)]
        lines.append(_line(size.format_title(title), cells))
    total = [f"{sum(row.seconds for row in result.rows.values()):.0f}" for result in results.values()]
    lines.append(_line("Total", [*total, "", ""]))
    memory = [f"{result.memory_mb:.0f} MB" for result in results.values()]
    return [*lines, _line("Memory per member", [*memory, "", ""])]


def describe_conditions(versions: str, *, short: bool) -> str:
    """Return a sentence with the command, the versions and the machine of this run."""
    command = f"make kubernetes{' KUBERNETES=--short' if short else ''}"
    cores = os.cpu_count() or 1
    busy = " The machine was busy with other work: only compare the columns."
    text = f"`{command}`: {versions}, {cores} cores shared by all processes."
    return text + (busy if os.getloadavg()[0] > cores else "")


def write_to_readme(lines: Sequence[str]) -> None:
    """Write the tables into the README, at the end of their section."""
    text = PAGE.read_text()
    begin = text.index(SECTION)
    end = text.index("\n## ", begin)
    prose = text[begin:end].partition("\n|")[0].rstrip()
    PAGE.write_text("\n".join([text[:begin] + prose, "", *lines, text[end:]]))


def _head(first: str, columns: Sequence[str]) -> list[str]:
    return [_line(first, columns), f"|{'---|' * (len(columns) + 1)}"]


def _line(first: str, cells: Sequence[str]) -> str:
    return f"| {first} | {' | '.join(cells)} |"


def report_errors(results: Mapping[str, RunResult]) -> int:
    """Print each refused call and logged error, and return the exit code."""
    for name, result in results.items():
        for title, row in result.rows.items():
            for text, count in Counter(row.errors).most_common(5):
                print(f"{name}: {title}: {count} x {text[:300]}")
    here = next(iter(results.values()))
    elsewhere = [result.errors for name, result in results.items() if result is not here]
    known = {EARLY, OWN_ENDPOINTS}.union(*elsewhere)
    own = {kind: count for kind, count in here.errors.items() if kind not in known}
    print(f"kinds of errors in the API servers' logs: {[len(one.errors) for one in results.values()]}")
    for kind, count in own.items() if elsewhere else ():
        print(f"logged only with dqlite_py: {count} x {kind}")
    return 1 if here.failed or (elsewhere and own) else 0


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.interop.kubernetes", description=__doc__)
    parser.add_argument("--short", action="store_true", help="run a smaller workload, which takes a few minutes")
    parser.add_argument("--on", choices=["dqlite_py", "etcd", "both"], default="both")
    parser.add_argument(
        "--build-minutes",
        type=float,
        default=BUILD_MINUTES,
        help=f"time limit for building Kubernetes; 0 uses the cached build (default: {BUILD_MINUTES:.0f})",
    )
    parser.add_argument("--write", action="store_true", help=f"write the tables into {PAGE.name}")
    parser.add_argument("--keep", type=Path, help="a new directory in which to keep all logs")
    given = parser.parse_args()
    # So that the child processes are stopped.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    try:
        found = programs(given.build_minutes, say)
        earlier = EarlierDqlite(released.source())
        etcd = newest_etcd(build=given.build_minutes > 0)
    except (NotBuilt, released.NotInClone) as missing:
        print(missing, file=sys.stderr)
        return 2
    folder = Path(given.keep or tempfile.mkdtemp(prefix="dqlite-kubernetes-")).resolve()
    folder.mkdir(exist_ok=True)
    conditions = describe_conditions(f"Kubernetes {found.version}, etcd {etcd.version}", short=given.short)
    say(conditions)
    size = SHORT if given.short else WorkloadSize()
    results = {}
    for name in ("dqlite_py", "etcd"):
        if given.on in (name, "both"):
            place = folder / name
            ca = Authority(place / "certificates")
            store = dqlite_datastore(earlier, ca, place) if name == "dqlite_py" else etcd_datastore(etcd, ca, place)
            results[name] = run_workload(store, found, size, place)
    lines = [*format_tables(results, size), "", conditions]
    print("\n".join(["", *lines, ""]))
    code = report_errors(results)
    if given.write and code == 0:
        write_to_readme(lines)
    if given.keep is None and code == 0:
        shutil.rmtree(folder)
    else:
        say(f"logs: {folder}")
    return code


if __name__ == "__main__":
    sys.exit(main())

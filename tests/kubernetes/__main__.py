"""``python -m tests.kubernetes``: run a Kubernetes workload on this server and on etcd.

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

from jepsen.nodes import released
from tests.kit.pki import Authority
from tests.kit.products import EarlierDqlite
from tests.kit.toolchains import NotBuilt
from tests.kubernetes.datastore import Datastore, newest_etcd, ours, real_etcd
from tests.kubernetes.day import SHORT, STEPS, Day, Row, Size
from tests.kubernetes.figures import EARLY, Latency
from tests.kubernetes.plane import Plane
from tests.kubernetes.programs import Programs, programs

BUILD_MINUTES = 180.0
PAGE = Path(__file__).resolve().parents[2] / "docs/kubernetes.md"
SECTION = "## Beside etcd"


@dataclass
class Lived:
    """The results of the workload on one datastore; ``failed`` is the error that ended it."""

    rows: dict[str, Row] = field(default_factory=dict)
    latencies: dict[str, Latency] = field(default_factory=dict)
    errors: Counter[str] = field(default_factory=Counter)
    memory_mb: float = 0.0
    failed: str = ""


def live(store: Datastore, found: Programs, size: Size, folder: Path) -> Lived:
    """Run the workload with a control plane on ``store``, keeping the logs in a directory."""
    lived = Lived()
    with store.cluster, Plane(found, store.apiserver_flags(), folder / "plane") as plane:
        day = Day(plane, store, size, say)
        lived.rows = day.rows
        try:
            store.cluster.start()
            day.live(STEPS)
            lived.memory_mb = store.memory_mb()
            for number in range(len(plane.apis)):
                plane.note_calls(number)
            lived.latencies = plane.calls.latencies()
        except Exception as error:  # the run on the other datastore shows which side is at fault
            lived.failed = f"{type(error).__name__}: {error}"
            say(f"{store.name}: failed: {lived.failed}")
        lived.errors = plane.errors()
    return lived


def say(text: str) -> None:
    print(f"{time.strftime('%H:%M:%S')} {text}", flush=True)


def table(days: Mapping[str, Lived], size: Size) -> list[str]:
    """Return the manual's tables of step durations and datastore call latencies."""
    names = list(days)
    both = " / ".join(names)
    lines = _head("", [*(f"{name}, s" for name in names), f"slowest call, s: {both}", "errors"])
    for title in STEPS:
        rows = [lived.rows.get(title) for lived in days.values()]
        seconds = [f"{row.seconds:.1f}" if row else "-" for row in rows]
        slowest = [f"{row.slowest_s:.2f}" if row else "-" for row in rows]
        errors = [f"{len(row.errors)}" if row else "-" for row in rows]
        cells = [*seconds, " / ".join(slowest), " / ".join(errors)]
        lines.append(_line(size.told(title), cells))
    total = [f"{sum(row.seconds for row in lived.rows.values()):.0f}" for lived in days.values()]
    lines.append(_line("all", [*total, "", ""]))
    lines += ["", *_head("calls of the API servers", [f"{name}, ms (p99)" for name in names])]
    for operation in sorted({one for lived in days.values() for one in lived.latencies}):
        found = [lived.latencies.get(operation) for lived in days.values()]
        told = [f"{one.mean_ms:.1f} ({one.p99_ms:.0f})" if one else "-" for one in found]
        count = max(one.calls for one in found if one)
        lines.append(_line(f"{count:,} {operation}", told))
    memory = [f"{lived.memory_mb:.0f} MB" for lived in days.values()]
    return [*lines, _line("memory of a member", memory)]


def conditions(versions: str, *, short: bool) -> str:
    """Return a sentence with the command, the versions and the machine of this run."""
    command = f"make kubernetes{' KUBERNETES=--short' if short else ''}"
    cores = os.cpu_count() or 1
    busy = " The machine was busy with other work: only compare the columns."
    text = f"`{command}`: {versions}, {cores} cores for everything."
    return text + (busy if os.getloadavg()[0] > cores else "")


def write(lines: Sequence[str]) -> None:
    """Write the tables into the manual, at the end of their section."""
    text = PAGE.read_text()
    begin = text.index(SECTION)
    end = text.index("\n## ", begin)
    prose = text[begin:end].partition("\n|")[0].rstrip()
    PAGE.write_text("\n".join([text[:begin] + prose, "", *lines, text[end:]]))


def _head(first: str, columns: Sequence[str]) -> list[str]:
    return [_line(first, columns), f"|{'---|' * (len(columns) + 1)}"]


def _line(first: str, cells: Sequence[str]) -> str:
    return f"| {first} | {' | '.join(cells)} |"


def verdict(days: Mapping[str, Lived]) -> int:
    """Print each refused call and logged error, and return the exit code."""
    for name, lived in days.items():
        for title, row in lived.rows.items():
            for text, count in Counter(row.errors).most_common(5):
                print(f"{name}: {title}: {count} x {text[:300]}")
    here = next(iter(days.values()))
    elsewhere = [lived.errors for name, lived in days.items() if lived is not here]
    known = {EARLY}.union(*elsewhere)
    own = {kind: count for kind, count in here.errors.items() if kind not in known}
    print(f"kinds of errors in the API servers' logs: {[len(one.errors) for one in days.values()]}")
    for kind, count in own.items() if elsewhere else ():
        print(f"logged here only: {count} x {kind}")
    return 1 if here.failed or (elsewhere and own) else 0


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.kubernetes", description=__doc__)
    parser.add_argument("--short", action="store_true", help="a small day, a few minutes")
    parser.add_argument("--on", choices=["dqlite_py", "etcd", "both"], default="both")
    parser.add_argument(
        "--build-minutes",
        type=float,
        default=BUILD_MINUTES,
        help=f"how long Kubernetes may be built; 0 takes what is there ({BUILD_MINUTES:.0f})",
    )
    parser.add_argument("--write", action="store_true", help=f"put the tables into {PAGE.name}")
    parser.add_argument("--keep", type=Path, help="a new folder that keeps all logs")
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
    told = conditions(f"Kubernetes {found.version}, etcd {etcd.version}", short=given.short)
    say(told)
    size = SHORT if given.short else Size()
    days = {}
    for name in ("dqlite_py", "etcd"):
        if given.on in (name, "both"):
            place = folder / name
            ca = Authority(place / "certificates")
            store = ours(earlier, ca, place) if name == "dqlite_py" else real_etcd(etcd, ca, place)
            days[name] = live(store, found, size, place)
    lines = [*table(days, size), "", told]
    print("\n".join(["", *lines, ""]))
    code = verdict(days)
    if given.write and code == 0:
        write(lines)
    if given.keep is None and code == 0:
        shutil.rmtree(folder)
    else:
        say(f"logs: {folder}")
    return code


if __name__ == "__main__":
    sys.exit(main())

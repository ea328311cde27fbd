"""``python -m bench profile``: a CPU profile of the leader under constant load.

It has three views of the same load:

- CPU time per thread, from the kernel.
- Python functions, sampled by py-spy. py-spy cannot distinguish a running thread from one that
  waits inside a C function. Samples of idle workers are therefore dropped, and each thread's CPU
  time is divided among its remaining samples. Time in a C function (SQLite, lz4, protobuf) counts
  for its Python caller. The event loop's own time, including waiting, counts for ``Runner.run``.
- Machine code per shared library, from perf if it is installed.
"""

from __future__ import annotations

import linecache
import re
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from bench import counters
from bench.failures import CannotMeasure
from bench.kubernetes import summarize
from bench.kubernetes_cluster import Objects, generator_program, load_generator, tls_cluster
from bench.measure import TICKS_PER_S, run_load
from bench.scenarios import WARM_UP_CALLS, WARM_UP_S, fill, leader_first
from bench.wire import WRITES
from harness import REPOSITORY
from harness.processes import Cluster, ServerProcess
from harness.products import Product

Result = dict[str, Any]
LoadRunner = Callable[[float], Result]  # runs for some seconds, and returns "done" and "per_s"

KUBERNETES = "kubernetes"
SAMPLES_PER_S = 200
PERF_SAMPLES_PER_S = 499
GRACE_S = 30.0
PRODUCT = "dqlite_py/"
THREAD = re.compile(r"thread \((?P<id>\d+)\)(?:: (?P<name>.*))?")
FRAME = re.compile(r"(?P<function>.+) \((?P<file>[^()]+?)(?::(?P<line>\d+))?\)")
WAITS_FOR_A_JOB = re.compile(r"\.get\(\)")
LIBRARIES = {
    "__init__": "apsw with SQLite",
    "_block": "lz4",
    "_message": "protobuf",
    "loop": "uvloop",
    "[kernel": "kernel",
    "libpython3": "Python's interpreter",
    "python3": "Python's interpreter",
    "_cmsgpack": "msgpack",
}


class ProfiledLoad(NamedTuple):
    """The load on the cluster, and whether a follower is profiled instead of the leader."""

    kind: str
    concurrency: int
    seconds: float
    follower: bool = False


@dataclass(frozen=True)
class StackFrame:
    """A Python function on a sampled stack."""

    function: str
    file: str

    @property
    def package(self) -> str:
        """The package that the function belongs to, either of the product or of a dependency."""
        if PRODUCT in self.file:
            parts = self.file.rpartition(PRODUCT)[2].split("/")
            return PRODUCT + "/".join(parts[:-1] or parts).removesuffix(".py")
        return self.file.split("/")[0].removesuffix(".py").strip("<>")

    def __str__(self) -> str:
        return f"{self.function} ({self.file})"


@dataclass(frozen=True)
class StackSample:
    """A stack, outermost function first, and how often it was sampled on one thread."""

    thread: int
    thread_name: str
    stack: tuple[StackFrame, ...]
    line: str  # the source line of the innermost frame; "" if unknown
    count: int


@dataclass
class CpuProfile:
    """Microseconds per request by function and package, as self time and as cumulative time."""

    self_by_function: Counter[StackFrame] = field(default_factory=Counter)
    cumulative_by_function: Counter[StackFrame] = field(default_factory=Counter)
    self_by_package: Counter[str] = field(default_factory=Counter)
    cumulative_by_package: Counter[str] = field(default_factory=Counter)


def parse_samples(text: str, source: Callable[[str, int], str]) -> Iterator[StackSample]:
    """Parse py-spy's raw format: a thread and frames separated by semicolons, then a count.

    ``source`` returns a source line, given a file name as py-spy shortens it.
    """
    for line in text.splitlines():
        names, _, count = line.rpartition(" ")
        thread, *frames = names.split(";")
        whose = THREAD.fullmatch(thread)
        found = [frame for name in frames if (frame := FRAME.fullmatch(name))]
        if whose is None or not found:
            continue
        top = found[-1]
        yield StackSample(
            thread=int(whose["id"]),
            thread_name=whose["name"] or "",
            stack=tuple(StackFrame(frame["function"], frame["file"]) for frame in found),
            line=source(top["file"], int(top["line"] or 0)),
            count=int(count),
        )


def product_line(file: str, number: int) -> str:
    """Return a line of the product's source code, or "" for any other file."""
    if not file.startswith(PRODUCT):
        return ""
    return linecache.getline(str(REPOSITORY / file), number)


def build_profile(samples: Iterable[StackSample], us_per_thread: dict[int, float]) -> CpuProfile:
    """Divide each thread's microseconds per request among its samples that are not idle.

    A function that occurs twice on a stack is counted once.
    """
    working = [sample for sample in samples if not WAITS_FOR_A_JOB.search(sample.line)]
    seen: Counter[int] = Counter()
    for sample in working:
        seen[sample.thread] += sample.count
    profile = CpuProfile()
    for sample in working:
        us: Any = us_per_thread.get(sample.thread, 0.0) * sample.count / seen[sample.thread]
        profile.self_by_function[sample.stack[-1]] += us
        profile.self_by_package[sample.stack[-1].package] += us
        for frame in set(sample.stack):
            profile.cumulative_by_function[frame] += us
        for package in {frame.package for frame in sample.stack}:
            profile.cumulative_by_package[package] += us
    return profile


def thread_times_s(pid: int) -> dict[int, float]:
    """Return the CPU seconds that each thread of a process has used so far."""
    found = {}
    for task in Path(f"/proc/{pid}/task").iterdir():
        fields = (task / "stat").read_text().rpartition(")")[2].split()
        found[int(task.name)] = (int(fields[11]) + int(fields[12])) / TICKS_PER_S
    return found


def parse_perf_report(text: str) -> list[tuple[str, float]]:
    """Parse the output of ``perf report --sort dso`` into (library, percent) pairs."""
    rows = re.findall(r"^\s*([\d.]+)%\s+(\S+)\s*$", text, re.MULTILINE)
    return [(LIBRARIES.get(name.split(".")[0], name), float(share)) for share, name in rows]


def find_py_spy() -> str:
    """Return py-spy's path; raise CannotMeasure if it is not installed."""
    beside = Path(sys.executable).parent / "py-spy"
    found = str(beside) if beside.exists() else shutil.which("py-spy")
    if found is None:
        raise CannotMeasure("py-spy is not installed (pip install -e '.[bench]')")
    return found


@contextmanager
def warm_cluster(product: Product, workload: ProfiledLoad) -> Iterator[tuple[Cluster, LoadRunner]]:
    """Yield three members that have their keys, and a function that runs the load on them."""
    if workload.kind != KUBERNETES:
        with Cluster(product) as cluster:
            leader = cluster.start().wait_leader()
            fill(leader.client)
            run_load([leader], "put", WARM_UP_CALLS, WARM_UP_S)
            yield cluster, partial(run_load, [leader], workload.kind, workload.concurrency)
        return
    program = generator_program(build=True)
    with tls_cluster(product) as cluster, load_generator(program, cluster.start(), Objects()) as generator:

        def run(seconds: float) -> Result:
            sample = summarize([generator.run(writers=workload.concurrency, seconds=seconds)])
            return {"done": sample["updates"], "per_s": sample["per_s"]}

        run(WARM_UP_S)
        yield cluster, run


def run_under_load(command: Sequence[str], run: LoadRunner, workload: ProfiledLoad) -> Result:
    """Run a profiler command that exits by itself, under a load that lasts slightly longer."""
    process = subprocess.Popen(list(command), stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    try:
        found = run(workload.seconds + 1)
        output, _ = process.communicate(timeout=GRACE_S)
    except subprocess.TimeoutExpired:
        raise CannotMeasure(f"{command[0]} did not end within {GRACE_S} s") from None
    finally:
        process.kill()
        process.wait()
    if process.returncode:
        raise CannotMeasure(f"{command[0]}: exit {process.returncode}: {output.strip()[-400:]}")
    return found


def python_profile(
    spy: str, member: ServerProcess, run: LoadRunner, workload: ProfiledLoad, scratch: Path
) -> tuple[CpuProfile, Counter[str], float]:
    """Return the py-spy profile, each thread's microseconds per request, and the request rate."""
    out, revision = scratch / "stacks", member.client.revision()
    before = thread_times_s(member.pid)
    command = [
        spy,
        "record",
        "--format=raw",
        "--threads",
        f"--rate={SAMPLES_PER_S}",
        f"--duration={max(1, round(workload.seconds))}",
        f"--pid={member.pid}",
        f"--output={out}",
    ]
    found = run_under_load(command, run, workload)
    after = thread_times_s(member.pid)
    done = member.client.revision() - revision if workload.kind in WRITES else found["done"]
    if not done or not out.exists():
        raise CannotMeasure("no call succeeded, or py-spy wrote nothing")
    us = {thread: 1e6 * (s - before.get(thread, 0.0)) / done for thread, s in after.items()}
    samples = list(parse_samples(out.read_text(), product_line))
    names = {sample.thread: sample.thread_name for sample in samples}
    threads: Counter[str] = Counter()
    for thread, spent in us.items():
        threads[names.get(thread, "native threads")] += spent  # type: ignore[assignment]
    return build_profile(samples, us), threads, found["per_s"]


def perf_library_shares(pid: int, run: LoadRunner, workload: ProfiledLoad, scratch: Path) -> list[tuple[str, float]]:
    """Return the share of each shared library in percent; raise CannotMeasure without perf."""
    if shutil.which("perf") is None:
        raise CannotMeasure("perf is not installed (Debian: apt install linux-perf)")
    data = scratch / "perf.data"
    record = [
        "perf",
        "record",
        "--event=cpu-clock",
        f"--freq={PERF_SAMPLES_PER_S}",
        f"--output={data}",
        f"--pid={pid}",
        "--",
        "sleep",
        str(workload.seconds),
    ]
    run_under_load(record, run, workload)
    done = subprocess.run(
        ["perf", "report", f"--input={data}", "--stdio", "--no-children", "--sort=dso"],
        capture_output=True,
        text=True,
        check=False,
        timeout=GRACE_S,
    )
    shares = parse_perf_report(done.stdout)
    if not shares:
        raise CannotMeasure(f"perf: exit {done.returncode}: {done.stderr.strip()[-400:]}")
    return shares


def table(title: str, own: Counter[Any], whole: Counter[Any], rows: int) -> list[str]:
    """Return a Markdown table of the largest self times, with their cumulative times."""
    total: Any = sum(own.values()) or 1.0
    lines = [f"| {title} | self % | self µs per call | cumulative % |", "|---|---|---|---|"]
    lines += [
        f"| {item} | {100 * us / total:.1f} | {us:.1f} | {100 * whole[item] / total:.1f} |"
        for item, us in own.most_common(rows)
    ]
    return [*lines, ""]


def short_table(title: str, us_of: Iterable[tuple[Any, float]], total: float) -> list[str]:
    """Return a Markdown table of microseconds per request and their share of ``total``."""
    lines = [f"| {title} | % | µs per call |", "|---|---|---|"]
    lines += [f"| {item} | {100 * us / total:.1f} | {us:.1f} |" for item, us in us_of]
    return [*lines, ""]


def product_functions(profile: CpuProfile) -> list[tuple[StackFrame, float]]:
    """Return the product's functions with their cumulative time, largest first."""
    return [
        (frame, us)
        for frame, us in profile.cumulative_by_function.most_common()
        if frame.file.startswith(PRODUCT) and not frame.file.startswith(PRODUCT + "cli/")
    ]


def profile_report(product: Product, workload: ProfiledLoad, rows: int) -> str:
    """Profile one of three members, and return a Markdown report.

    Kubernetes' load goes to all members, and any other load only to the leader.
    Raises CannotMeasure without py-spy. Without perf, the report omits the machine code view.
    """
    spy = find_py_spy()
    with tempfile.TemporaryDirectory(prefix="profile-") as directory, warm_cluster(product, workload) as (cluster, run):
        members, scratch = leader_first(cluster), Path(directory)
        leader, member = members[0], members[1 if workload.follower else 0]
        before = counters.read_counters(cluster, leader)
        plain = run(workload.seconds)
        after = counters.read_counters(cluster, leader)
        pids = list(cluster.pids().values())
        costs = counters.costs_per_call(before, after, plain["done"], workload.kind, pids)
        profile, threads, watched_per_s = python_profile(spy, member, run, workload, scratch)
        try:
            shares = perf_library_shares(member.pid, run, workload, scratch)
        except CannotMeasure as error:
            shares, why = [], f"By library: {error}."
    figures = (
        f"{plain['per_s']:,.0f} calls/s without a profiler, {watched_per_s:,.0f} with py-spy."
        f" Without one: {1e3 * costs['leader_cpu_s_per_1000']:.0f} µs of the leader's CPU time per"
        f" call, {1e3 * costs['cpu_s_per_1000']:.0f} µs for all three members; other processes took"
        f" {costs['others_cpu_percent']} % of the machine. The tables describe the run with py-spy."
    )
    role = "a follower" if workload.follower else "the leader"
    lines = [f"# Profile of {role}: {workload.kind}, c={workload.concurrency}", "", figures, ""]
    total: Any = sum(threads.values()) or 1.0
    lines += short_table("thread", threads.most_common(rows), total)
    lines += table("package", profile.self_by_package, profile.cumulative_by_package, rows)
    lines += table("function", profile.self_by_function, profile.cumulative_by_function, rows)
    lines += short_table("function, cumulative", product_functions(profile)[:rows], total)
    if shares:
        lines += ["| shared library (perf) | % |", "|---|---|"]
        lines += [f"| {name} | {share:.1f} |" for name, share in shares[:rows]]
    else:
        lines.append(why)
    return "\n".join(lines) + "\n"

"""Kubernetes' load on members with a fraction of a core and a slow disk, like a Raspberry Pi's.

Each product keeps one cluster for all rounds, so that elections, expired leases and leaks can show.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from bench import kubernetes
from bench.failures import CannotMeasure, Violation
from bench.kubernetes_cluster import LoadGenerator, generator_program, load_generator, tls_cluster
from bench.measure import rss_mb
from bench.report import PEERS, Result
from bench.throttling import cpu_limit_launcher, slow_sync_launcher
from harness.cgroups import CFS_PERIOD_US
from harness.ledger import ResourceLedger
from harness.processes import Cluster, eventually
from harness.products import Dqlite, Product

LEASE_TTLS_S: Final = (15, 15, 15, 5, 5, 5)  # each kube-apiserver has a lease of 15 s
COMPACTION_WRITERS: Final = 16
HANDOVER_TIMEOUT_S: Final = 60.0
MAX_MEMORY_GROWTH: Final = 0.1
MAX_NEW_DESCRIPTORS: Final = 4  # spare segments and temporary files come and go
CPU_TOLERANCE: Final = 1.1  # the kernel enforces and reports CPU time in ticks
METRICS: Final = tuple(row for row in kubernetes.METRICS if row[1] in ("per_s", "p50_ms", "p99_ms", "watch_p99_ms"))


class Machine(NamedTuple):
    """The CPU time and the sync delay of a weak member."""

    cores: float = 0.25
    sync_ms: float = 20.0

    def __str__(self) -> str:
        period_ms = CFS_PERIOD_US / 1000
        return f"{self.cores:g} cores per member in periods of {period_ms:g} ms, {self.sync_ms:g} ms added to each sync"


@contextmanager
def throttled_cluster(product: Product, machine: Machine, weak_members: int = 3) -> Iterator[Cluster]:
    """Yield three members that are not started yet, of which the first ones are weak."""
    with closing(ResourceLedger.claim()) as ledger, tls_cluster(product) as cluster:
        for member in cluster.members[:weak_members]:
            # In this order, the process that delays the syncs stays outside the cgroup.
            launchers = slow_sync_launcher(machine.sync_ms) + cpu_limit_launcher(member.name, machine.cores, ledger)
            member.command = launchers + member.command
        yield cluster


def raft_term(cluster: Cluster) -> int:
    """Return the highest term of the members. Raises Violation if one has exited."""
    for member in cluster.members:
        if not member.running:
            raise Violation(f"{member.name} has exited")
    return max(int(member.client.status().raftTerm) for member in cluster.members)


def count_descriptors(pid: int) -> int:
    """Return the number of open descriptors, except those of existing segments of the Raft log.

    Both products keep each segment open, and the log takes longer than a run to reach its full size.
    """
    count = 0
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):  # closed since the directory was listed
            count += descriptor.readlink().suffix not in (".seg", ".wal")
    return count


def measure_round(cluster: Cluster, generator: LoadGenerator, plan: kubernetes.Plan) -> Result:
    """Run each load, and then one during a compaction of the previous round's revisions."""
    loads = [(str(writers), writers, 0) for writers in plan.writers]
    loads.append((f"{COMPACTION_WRITERS}, compacting", COMPACTION_WRITERS, generator.checker.revision))
    samples = {}
    for title, writers, revision in loads:
        samples[title] = kubernetes.measure_load(cluster, generator, writers, plan.seconds, compact=revision) | {
            "rss_mb": [rss_mb(member.pid) for member in cluster.members],
            "descriptors": [count_descriptors(member.pid) for member in cluster.members],
        }
    return samples


def measure(
    product: Product, machine: Machine, plan: kubernetes.Plan, rounds: int, log: Callable[[str], None]
) -> Result:
    """Return the samples of each round, and the numbers of elections, expired leases and checks.

    Raises CannotMeasure if a request fails or the limits had no effect, and Violation for a lost
    write, a stale read, a wrong event or a member's exit.
    """
    program, samples = generator_program(build=True), []
    with throttled_cluster(product, machine) as cluster:
        first_term = raft_term(cluster.start())
        with load_generator(program, cluster, plan.objects) as generator:
            generator.run(leases=LEASE_TTLS_S)
            for number in range(1, rounds + 1):
                samples.append(measure_round(cluster, generator, plan))
                log(f"{product.name}: round {number}: {samples[-1]}")
            generator.verify()
        elections = raft_term(cluster) - first_term
    require_throttled(samples, machine)
    checker = generator.checker
    counts = {"writes": checker.writes, "reads": checker.reads, "expired_leases": len(checker.expired_leases)}
    return {"rounds": samples, "elections": elections, **counts}


def series(rounds: Sequence[Result], name: str) -> list[Any]:
    """Return one value of each load in these rounds."""
    return [sample[name] for samples in rounds for sample in samples.values()]


def require_throttled(rounds: Sequence[Result], machine: Machine) -> None:
    """Raise CannotMeasure if an update was faster than a sync, or a member exceeded its CPU time."""
    if (fastest_ms := min(series(rounds, "min_ms"))) < machine.sync_ms:
        raise CannotMeasure(f"an update took {fastest_ms} ms, so it did not wait for a delayed sync")
    if (cores := max(series(rounds, "max_member_cores"))) > machine.cores * CPU_TOLERANCE:
        raise CannotMeasure(f"a member used {cores} cores, so its CPU limit had no effect")


def peaks(rounds: Sequence[Result], name: str) -> list[tuple[float, float]]:
    """Return each member's highest value during the warm-up, which is half of the rounds, and after it."""
    middle = (len(rounds) + 1) // 2
    halves = [map(max, zip(*series(half, name), strict=True)) for half in (rounds[:middle], rounds[middle:])]
    return list(zip(*halves, strict=True))


def instabilities(run: Result) -> list[str]:
    """Return a line for each check of stability that a completed run has failed."""
    lines = [f"{name.replace('_', ' ')}: {run[name]}" for name in ("elections", "expired_leases") if run[name]]
    for warm, late in peaks(run["rounds"], "rss_mb"):
        if late > warm * (1 + MAX_MEMORY_GROWTH):
            lines.append(f"a member's memory grew from {warm} to {late} MB after the warm-up")
    for warm, late in peaks(run["rounds"], "descriptors"):
        if late > warm + MAX_NEW_DESCRIPTORS:
            lines.append(f"a member's file descriptors grew from {warm} to {late} after the warm-up")
    return lines


def measure_leader_priority(machine: Machine, plan: kubernetes.Plan) -> Result:
    """Found a cluster on a weak member with priority 0, and load it once a strong member leads.

    Raises WaitTimeout if the weak member keeps leading, and Violation if the load causes an election.
    """
    program = generator_program(build=True)
    with throttled_cluster(Dqlite(), machine, weak_members=1) as cluster:
        weak = cluster.members[0]
        weak.command.append("--leader-priority=0")
        for member in cluster.members:  # one at a time, or a strong member may give up on the slowly starting one
            member.start()
        cluster.wait_voters()
        started_s = time.monotonic()
        eventually(lambda: cluster.leader() not in (None, weak), "a strong leader", HANDOVER_TIMEOUT_S, poll_s=0.2)
        handover_s, term = time.monotonic() - started_s, raft_term(cluster)
        with load_generator(program, cluster, plan.objects) as generator:
            history = generator.run(writers=max(plan.writers), seconds=3 * plan.seconds)
            generator.verify()
        if raft_term(cluster) != term:
            raise Violation("the leader changed under load, after the weak member had handed over")
    return {"handover_s": round(handover_s, 1), "load_s": round(history["seconds"], 1)}


def failures(results: Result) -> list[str]:
    """Return the runs that failed, and the instabilities of this server. Those of etcd are only shown."""
    runs = results["small_machines"]
    unstable = [f"{name}: {line}" for name in runs if name not in PEERS for line in instabilities(runs[name])]
    return [*results["failed"], *unstable]


def stability_column(run: Result) -> dict[str, str]:
    """Return the cells of a completed run in the table of checks, by the label of their row."""
    rounds = run["rounds"]

    def largest(name: str) -> str:
        return " / ".join(f"{max(half):.0f}" for half in zip(*peaks(rounds, name), strict=True))

    return {
        "Elections": str(run["elections"]),
        f"Expired leases, of {len(LEASE_TTLS_S)}": str(run["expired_leases"]),
        "Writes checked, none lost": f"{run['writes']:,}",
        "Linearizable reads checked, none stale": f"{run['reads']:,}",
        "Memory of the largest member, first / second half, MB": largest("rss_mb"),
        "File descriptors besides the Raft log, first / second half": largest("descriptors"),
        "Lowest update latency, ms": f"{min(series(rounds, 'min_ms')):.1f}",
        "Highest CPU use of a member, cores": f"{max(series(rounds, 'max_member_cores')):.2f}",
    }


def markdown(results: Result) -> str:
    """Format the results as a Markdown report."""
    runs, titles = results["small_machines"], results["titles"]
    lines = [f"# Small machines, {results['when']}", ""]
    lines.append(f"`{results['command']}` on {results['machine']}: {results['settings']}.")
    if runs:
        rounds = {name: run["rounds"] for name, run in runs.items()}
        lines += [kubernetes.LEGEND, "", *kubernetes.table(rounds, titles, METRICS), ""]
        lines += [f"| | {' | '.join(titles[name] for name in runs)} |", "|---|" + "---:|" * len(runs)]
        columns = [stability_column(run) for run in runs.values()]
        lines += [f"| {label} | {' | '.join(column[label] for column in columns)} |" for label in columns[0]]
        lines += ["", *kubernetes.table(rounds, titles, kubernetes.DETAILS)]
    if priority := results.get("leader_priority"):
        sentence = (
            f"A weak leader with `--leader-priority=0` handed over {priority['handover_s']:.0f} s after two strong"
            f" members had joined. The leader did not change during the following {priority['load_s']:.0f} s of load."
        )
        lines += ["", sentence]
    if failed := failures(results):
        lines += ["", "## Failures", "", *(f"- {line}" for line in failed)]
    return "\n".join(lines) + "\n"

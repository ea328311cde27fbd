"""Kubernetes' load on three members of each product.

Every round starts a new cluster of each product, so that no background work of one product runs
during a load on another.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from bench.counters import machine_cpu_s
from bench.failures import CannotMeasure
from bench.kubernetes_cluster import CLIENTS, LoadGenerator, Objects, generator_program, load_generator, tls_cluster
from bench.kubernetes_history import History
from bench.measure import cpu_s
from bench.report import Result, format_cell, peer_among, round_ratios, spread
from bench.scenarios import require_all_running
from harness.processes import Cluster
from harness.products import Product

WRITERS: Final = (1, 16, 64)
WARM_UP_S: Final = 0.5
WARM_UP_WRITERS: Final = 16
# Row label, key in a sample, and decimal digits.
METRICS: Final = (
    ("Updates/s", "per_s", 0),
    ("p50 latency, ms", "p50_ms", 1),
    ("p99 latency, ms", "p99_ms", 1),
    ("p50 watch latency, ms", "watch_p50_ms", 1),
    ("p99 watch latency, ms", "watch_p99_ms", 1),
    ("CPU time per update, µs", "cpu_us", 0),
)
DETAILS: Final = (
    ("CPU time of the leader per update, µs", "leader_cpu_us", 0),
    ("CPU time of the load generator per update, µs", "generator_cpu_us", 0),
    ("CPU use of other processes, %", "others_percent", 0),
)
LEGEND: Final = (
    "Values are medians of the rounds, with their range. Ratios to etcd are per round. The watch latency is the"
    " time from sending an update to receiving its event. CPU time is the sum over the three members."
)


class Plan(NamedTuple):
    """The loads of one round: each number of writers runs for ``seconds``."""

    writers: Sequence[int]
    seconds: float
    objects: Objects = Objects()

    def __str__(self) -> str:
        return (
            f"{self.seconds:g} s per load, {self.objects.number:,} objects of {self.objects.size_bytes:,} bytes,"
            f" {CLIENTS} clients with one watch each, mutual TLS"
        )


def summarize(histories: Sequence[History]) -> dict[str, float]:
    """Return the rate and the latencies of checked histories. Raises CannotMeasure if they have no write.

    The watch latency is the time from sending an update to receiving its event.
    """
    writes = [write for history in histories for write in history.get("writes", [])]
    if not writes:
        raise CannotMeasure("no update was acknowledged")
    sent_ms = {write["version"][0]: write["sent_ms"] for write in writes}
    events = [event for history in histories for event in history.get("events", [])]
    sample = {"updates": len(writes), "per_s": round(len(writes) / sum(history["seconds"] for history in histories), 1)}
    for prefix, latencies in (
        ("", sorted(write["done_ms"] - write["sent_ms"] for write in writes)),
        ("watch_", sorted(event["received_ms"] - sent_ms[event["version"][0]] for event in events)),
    ):
        for name, percent in (("min", 0), ("p50", 50), ("p99", 99)):
            sample[f"{prefix}{name}_ms"] = round(latencies[len(latencies) * percent // 100], 2)
    return sample


def measure_load(cluster: Cluster, generator: LoadGenerator, writers: int, seconds: float, compact: int = 0) -> Result:
    """Run one load, and return its rate, its latencies and the CPU time of all processes.

    If ``compact`` is not 0, a compaction to that revision starts with the load.
    """
    leader = cluster.members.index(cluster.wait_leader())
    pids = [*(member.pid for member in cluster.members), generator.pid]

    def read_clocks() -> list[float]:
        return [*map(cpu_s, pids), machine_cpu_s() - time.process_time(), time.monotonic()]

    before = read_clocks()
    history = generator.run(writers=writers, seconds=seconds, compact=compact)
    *members_s, generator_s, machine_s, elapsed_s = (new - old for new, old in zip(read_clocks(), before, strict=True))
    sample = summarize([history])
    others_s = machine_s - sum(members_s) - generator_s
    spent_s = {"cpu_us": sum(members_s), "leader_cpu_us": members_s[leader], "generator_cpu_us": generator_s}
    return sample | {
        **{name: round(1e6 * used_s / sample["updates"], 1) for name, used_s in spent_s.items()},
        "max_member_cores": round(max(members_s) / elapsed_s, 3),
        "others_percent": max(0, round(100 * others_s / (elapsed_s * (os.cpu_count() or 1)))),
    }


def measure_round(product: Product, plan: Plan, results: Result, log: Callable[[str], None]) -> None:
    """Measure a new cluster, and add a round to ``results``. The round is empty if this raises.

    Raises CannotMeasure if a request fails or a member exits, Violation if a check fails, and
    NotBuilt without Go.
    """
    rounds = results.setdefault("kubernetes", {}).setdefault(product.name, [])
    rounds.append({})
    program, samples = generator_program(build=True), {}
    with tls_cluster(product) as cluster, load_generator(program, cluster.start(), plan.objects) as generator:
        generator.run(writers=WARM_UP_WRITERS, seconds=min(plan.seconds, WARM_UP_S))
        for writers in plan.writers:
            samples[str(writers)] = measure_load(cluster, generator, writers, plan.seconds)
            log(f"{product.name}: Kubernetes' load, writers={writers}: {samples[str(writers)]}")
        generator.verify()
        require_all_running(cluster)  # the clients avoid a member that is down, and may not notice
    rounds[-1] = samples


def table(
    rounds: dict[str, list[Result]], titles: dict[str, str], metrics: Sequence[tuple[str, str, int]]
) -> list[str]:
    """Return a Markdown table with each product's medians over its rounds, and the ratios to etcd."""
    peer = peer_among(rounds)
    compared = [name for name in rounds if name != peer and peer in rounds]
    ratios = ["Ratio"] if len(compared) == 1 else [f"Ratio of {titles[name]}" for name in compared]
    columns = [*(titles[name] for name in rounds), *ratios]
    lines = [f"| | Writers | {' | '.join(columns)} |", "|---|" + "---:|" * (1 + len(columns))]
    loads = dict.fromkeys(writers for own in rounds.values() for samples in own for writers in samples)
    for label, key, digits in metrics:
        for number, writers in enumerate(loads):
            series = {name: [samples.get(writers, {}).get(key) for samples in own] for name, own in rounds.items()}
            cells = ["" if number else label, writers]
            cells += [format_cell(values, digits, with_range=True) for values in series.values()]
            cells += [spread(round_ratios(series[name], series[peer]), 2) for name in compared]
            lines.append(f"| {' | '.join(cells)} |")
    return lines


def tables(results: Result) -> list[str]:
    """Return the legend, the table for the manual, and a table with details of the CPU time."""
    main, details = (table(results["kubernetes"], results["titles"], metrics) for metrics in (METRICS, DETAILS))
    return [LEGEND, "", *main, "", *details]


def markdown(results: Result) -> str:
    """Format the results as a Markdown report."""
    lines = [f"# Kubernetes' load, {results['when']}", ""]
    lines += [f"`{results['command']}` on {results['machine']}: {results['settings']}.", *tables(results)]
    if results["failed"]:
        lines += ["", "## Failures", "", *(f"- {line}" for line in results["failed"])]
    return "\n".join(lines) + "\n"

"""``python -m bench overload``: the puts that succeed in time when more arrive than a cluster can execute.

A closed loop first measures the capacity of three members. An open loop then starts puts at a multiple
of that rate, whether or not earlier ones have ended.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from bench.failures import CannotMeasure
from bench.kubernetes_cluster import Objects, generator_program, load_generator, tls_cluster
from bench.measure import cpu_s
from bench.products import titles
from bench.report import spread
from bench.scenarios import require_all_running
from harness.products import Product

_CAPACITY_LOAD: Final = {"writers": 256, "seconds": 4.0, "deadline_s": 30.0}
_WARM_UP_S: Final = 1.0

Sample = dict[str, float]  # by the label of its row in the report


class OverloadPlan(NamedTuple):
    """The open loop of each round. Its rate is ``factor`` times the capacity."""

    factor: float = 2.0
    seconds: float = 10.0
    deadline_s: float = 1.0
    size_bytes: int = 3000


def _rate(times_s: Sequence[float], end_s: float) -> float:
    return sum(_WARM_UP_S <= time_s < end_s for time_s in times_s) / (end_s - _WARM_UP_S)


def summarize(puts: Sequence[dict[str, Any]], executed: int, capacity: float, plan: OverloadPlan) -> Sample:
    """Return the figures of an open loop. Raises CannotMeasure if ``executed`` contradicts the responses."""
    acknowledged = [put for put in puts if put["status"] == "ok"]
    refused = sum(put["status"] == "refused" for put in puts)
    if not len(acknowledged) <= executed <= len(puts) - refused:
        raise CannotMeasure(
            f"{executed} of {len(puts)} puts took effect, but {len(acknowledged)} succeeded and {refused} were refused"
        )
    in_time_s = [put["done_s"] for put in acknowledged if put["done_s"] - put["sent_s"] <= plan.deadline_s]
    return {
        "Capacity, puts/s": capacity,
        "Sent, % of the capacity": 100 * _rate([put["sent_s"] for put in puts], plan.seconds) / capacity,
        "Completed in time, % of the capacity": 100 * _rate(in_time_s, plan.seconds) / capacity,
        "Refused without effect, % of the sent puts": 100 * refused / max(1, len(puts)),
        "Executed too late, % of the executed puts": 100 * (executed - len(in_time_s)) / max(1, executed),
    }


def _pin(pid: int, cpus: Sequence[int]) -> None:
    for thread in Path(f"/proc/{pid}/task").iterdir():
        os.sched_setaffinity(int(thread.name), cpus)


def measure_round(product: Product, plan: OverloadPlan) -> Sample:
    """Measure a new cluster. The load has half of the CPUs, so that more load takes no CPU time from the members."""
    program, cpus = generator_program(build=True), sorted(os.sched_getaffinity(0))
    with tls_cluster(product) as cluster, load_generator(program, cluster.start(), Objects(number=1)) as generator:
        _pin(generator.pid, cpus[len(cpus) // 2 :])
        for member in cluster.members:
            _pin(member.pid, cpus[: len(cpus) // 2] or cpus)
        puts = generator.run(puts={**_CAPACITY_LOAD, "bytes": plan.size_bytes})["puts"]
        capacity = _rate([put["done_s"] for put in puts], _CAPACITY_LOAD["seconds"])
        if not capacity or any(put["status"] != "ok" for put in puts):
            raise CannotMeasure("puts failed or stalled while the capacity was measured")
        first_revision = cluster.wait_leader().client.revision()
        load = {"per_s": plan.factor * capacity, "seconds": plan.seconds, "deadline_s": plan.deadline_s}
        before_s = cpu_s(generator.pid)
        puts = generator.run(puts={**load, "bytes": plan.size_bytes})["puts"]
        generator_percent = 100 * (cpu_s(generator.pid) - before_s) / plan.seconds
        executed = cluster.wait_leader().client.revision() - first_revision
        require_all_running(cluster)
    return summarize(puts, executed, capacity, plan) | {"Load generator, % of a core": generator_percent}


def overload_report(products: Sequence[Product], plan: OverloadPlan, rounds: int, log: Callable[[str], None]) -> str:
    """Measure the products in alternating order, and return a table of medians and ranges. Raises CannotMeasure."""
    if plan.seconds <= _WARM_UP_S:
        raise CannotMeasure(f"--seconds must exceed the warm-up of {_WARM_UP_S:g} s")
    samples: dict[str, list[Sample]] = {product.name: [] for product in products}
    for number in range(rounds):
        for product in products[:: -1 if number % 2 else 1]:
            samples[product.name].append(sample := measure_round(product, plan))
            log(f"{product.name}: " + "; ".join(f"{label}: {value:.0f}" for label, value in sample.items()))
    lines = [f"| | {' | '.join(titles(products).values())} |", "|---|" + "---:|" * len(products)]
    for label in sample:
        cells = [spread([one[label] for one in own], 0) for own in samples.values()]
        lines.append(f"| {label} | {' | '.join(cells)} |")
    return "\n".join(lines)

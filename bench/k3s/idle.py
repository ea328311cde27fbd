"""The costs of idle machines.

A datastore does some of its work only a few times an hour, and a period at a fixed time after a boot
would always miss that work or always include it. The rounds are therefore consecutive periods of one boot.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from statistics import mean
from typing import Final

from bench.failures import CannotMeasure
from bench.k3s import usage
from bench.k3s.cluster import K3sCluster, copy_of_cluster
from bench.k3s.rounds import FAILURES, SETTLE_S, Plan, Sample
from bench.report import Result
from harness.processes import eventually

MEMORY_SAMPLES: Final = 24


def measure(plan: Plan, disks: Mapping[str, Path], results: Result, on_progress: Callable[[str], None]) -> None:
    """Run all clusters at once, and add their idle costs to the rounds on the normal disk in ``results``.

    A failure is recorded, and ends the measurement.
    """
    if not plan.rounds:
        return
    try:
        with ExitStack() as running:
            clusters = [running.enter_context(copy_of_cluster(name, images)) for name, images in disks.items()]
            boot_and_settle(clusters, plan.compaction_seconds)
            on_progress("the idle period begins")
            for number, samples in enumerate(results["k3s"][: plan.rounds], 1):
                for datastore, sample in measure_period(clusters, plan.idle_s).items():
                    rounded = {key: round(value, 3) for key, value in sample.items()}
                    samples[datastore].update(rounded)
                    on_progress(f"round {number}, {datastore}: {rounded}")
    except FAILURES as error:
        results["failed"].append(f"idle costs: {type(error).__name__}: {error}")
        on_progress(f"FAILED: {results['failed'][-1]}")


def boot_and_settle(clusters: Sequence[K3sCluster], compaction_seconds: int) -> None:
    """Boot the clusters, and wait until the work that only a new cluster does is over.

    The first compaction removes the history of the installation. With the default interval, our small
    first log segment fills up at about the same time, and the member then zeroes one of full size.
    """
    compacted = {}
    for cluster in clusters:
        cluster.boot(compaction_seconds)
        _, compacted[cluster] = cluster.last_compaction()
    time.sleep(SETTLE_S)
    eventually(
        lambda: all(cluster.last_compaction()[1] > revision for cluster, revision in compacted.items()),
        "the first compaction",
        3 * compaction_seconds + SETTLE_S,
        poll_s=3.0,
    )
    time.sleep(1.1 * compaction_seconds)


def measure_period(clusters: Sequence[K3sCluster], seconds: float) -> dict[str, Sample]:
    """Return the costs of a machine of each datastore. Raises CannotMeasure as ``Meter.costs`` does."""
    meters = {cluster.datastore: Meter(cluster) for cluster in clusters}
    for _ in range(MEMORY_SAMPLES):
        time.sleep(seconds / MEMORY_SAMPLES)
        for meter in meters.values():
            meter.sample_memory()
    return {datastore: meter.costs() for datastore, meter in meters.items()}


class Meter:
    """Measures the costs of one cluster. The period begins when the meter is created."""

    def __init__(self, cluster: K3sCluster) -> None:
        self._cluster = cluster
        self._invocations = cluster.invocations()
        self._first_compaction, _ = cluster.last_compaction()
        self._memory: list[Sample] = []
        self._before = usage.read_counters(cluster.machines)

    def sample_memory(self) -> None:
        self._memory.append(usage.memory(self._cluster.machines))

    def costs(self) -> Sample:
        """Return the costs of a machine so far. Raises CannotMeasure after a restart, or without a compaction."""
        cluster = self._cluster
        after = usage.read_counters(cluster.machines)
        if cluster.invocations() != self._invocations:
            raise CannotMeasure(f"a service restarted during the idle period of {cluster.datastore}")
        last, revision = cluster.last_compaction()
        if last == self._first_compaction or not cluster.is_compacted(revision):
            raise CannotMeasure(f"the idle period of {cluster.datastore} included no compaction")
        means = {key: mean(sample[key] for sample in self._memory) for key in self._memory[0]}
        rates = usage.rates(self._before, after, len(cluster.machines))
        return rates | means | {"compactions": last - self._first_compaction}

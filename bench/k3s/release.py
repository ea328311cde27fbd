"""The rate of creates, compared with the previous release."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial
from itertools import product
from pathlib import Path
from typing import Final

from bench.k3s.cluster import OURS, RELEASED, copy_of_cluster
from bench.k3s.rounds import FAILURES, SETTLE_S, WRITERS, Plan, measure_creates, without_restarts
from bench.report import Result

VERSIONS: Final = (OURS, RELEASED)


def measure(plan: Plan, disks: Mapping[str, Path], results: Result, on_progress: Callable[[str], None]) -> None:
    """Run a cluster of each version, and load them in turn. A failure is recorded, and ends the comparison."""
    try:
        with ExitStack() as running:
            clusters = [running.enter_context(copy_of_cluster(name, disks[name])) for name in VERSIONS]
            for cluster in clusters:
                cluster.boot(plan.compaction_seconds)
            results["release_version"] = clusters[-1].installed_release()
            time.sleep(SETTLE_S)
            for number in range(1, plan.rounds + 1):
                samples: Result = {name: {} for name in VERSIONS}
                for writers, cluster in product(WRITERS, clusters if number % 2 else clusters[::-1]):
                    sample = without_restarts(cluster, partial(measure_creates, cluster, writers, plan.seconds, 0))
                    samples[cluster.datastore] |= {key: round(value, 3) for key, value in sample.items()}
                results["release"].append(samples)
                on_progress(f"round {number}: {samples}")
    except FAILURES as error:
        results["failed"].append(f"comparison with the previous release: {type(error).__name__}: {error}")
        on_progress(f"FAILED: {results['failed'][-1]}")

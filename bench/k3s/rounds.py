"""The loads and outages of a round, and the order of the rounds."""

from __future__ import annotations

import json
import platform
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from statistics import mean
from typing import Final, NamedTuple

from bench import scenarios
from bench.failures import CannotMeasure
from bench.k3s import usage
from bench.k3s.cluster import DATASTORES, K3sCluster, copy_of_cluster
from bench.report import Result
from bench.throttling import slow_sync_launcher
from dqlite_py.version import PRODUCT_VERSION
from harness.cgroups import NoCgroup
from harness.faults.injection import NotInjected
from harness.preload import NoCompiler
from harness.released import NotInClone
from harness.systemd.k3s import k3s_source
from harness.systemd.machine import SystemdMachine
from harness.systemd.networks import cut_power

FAILURES: Final = (
    *scenarios.FAILURES,
    AssertionError,
    subprocess.SubprocessError,
    NotInjected,
    NoCgroup,
    NoCompiler,
    NotInClone,
)
WRITERS: Final = (1, 16)
SETTLE_S: Final = 30.0  # after a boot, the controllers wait 15 s for their old leases, and then fill their caches
FAILOVER_S: Final = 20.0  # long enough to include a restart of k3s that has lost its controllers' leases
OUTAGE_TIMEOUT_S: Final = 90.0  # above the API server's own limit, so that no retry hides a waiting request

Sample = dict[str, float]


class Plan(NamedTuple):
    """The settings of a run, which apply to both datastores."""

    rounds: int = 2
    slow_rounds: int = 1
    sync_ms: float = 20.0
    compaction_seconds: int = 300
    idle_intervals: int = 2
    seconds: float = 4.0

    @property
    def idle_s(self) -> int:
        return self.idle_intervals * self.compaction_seconds

    def __str__(self) -> str:
        return (
            f"three servers without agents, a compaction every {self.compaction_seconds} s (Kubernetes' default is"
            f" 300 s), {self.idle_s} s idle, and {self.seconds:g} s per load on each server"
        )


def versions() -> str:
    k3s_version = k3s_source().name.partition("@")[2]
    return f"dqlite_py {PRODUCT_VERSION} on Python {platform.python_version()}, and k3s {k3s_version}"


def measure(plan: Plan, disks: Mapping[str, Path], results: Result, on_progress: Callable[[str], None]) -> None:
    """Run all rounds. Call ``on_progress`` after adding each measurement or failure to ``results``.

    A failure ends only that datastore's round.
    """
    for number, sync_ms in enumerate([0.0] * plan.rounds + [plan.sync_ms] * plan.slow_rounds, 1):
        samples: Result = {name: {} for name in DATASTORES}
        results["k3s"].append({"sync_ms": sync_ms, **samples})
        for datastore in list(disks)[:: 1 if number % 2 else -1]:
            try:
                with copy_of_cluster(datastore, disks[datastore]) as cluster:
                    for sample in measure_round(cluster, plan, sync_ms):
                        rounded = {key: round(value, 3) for key, value in sample.items()}
                        samples[datastore].update(rounded)
                        on_progress(f"round {number}, {datastore}: {rounded}")
            except FAILURES as error:
                results["failed"].append(f"round {number}, {datastore}: {type(error).__name__}: {error}")
                on_progress(f"FAILED: {results['failed'][-1]}")


def measure_round(cluster: K3sCluster, plan: Plan, sync_ms: float) -> Iterator[Sample]:
    """Boot a cluster, and yield its measurements."""
    launcher = slow_sync_launcher(sync_ms) if sync_ms else []
    started_s = time.monotonic()
    cluster.boot(plan.compaction_seconds, launcher)
    yield {"power_cut_s": time.monotonic() - started_s}
    time.sleep(SETTLE_S)
    for writers in WRITERS:
        yield without_restarts(cluster, partial(measure_creates, cluster, writers, plan.seconds, sync_ms))
    yield measure_failover(cluster)


def without_restarts(cluster: K3sCluster, measurement: Callable[[], Sample]) -> Sample:
    """Return a measurement. Raises CannotMeasure if a service restarts meanwhile."""
    invocations = cluster.invocations()
    sample = measurement()
    if cluster.invocations() != invocations:
        raise CannotMeasure("k3s or its datastore restarted during a measurement")
    return sample


def measure_creates(cluster: K3sCluster, writers: int, seconds: float, sync_ms: float) -> Sample:
    """Load each API server in turn, and return the mean rate and the CPU time of all machines per create.

    Raises CannotMeasure if a create fails, or takes less than the delay of a sync.
    """
    loads = []
    before_s = sum(usage.cpu_s(machine.cgroup) for machine in cluster.machines)
    for machine in cluster.machines:
        with creating(machine, writers, seconds, pause_s=0, timeout_s=30) as result:
            loads.append(load := result())
        if load["errors"]:
            raise CannotMeasure(f"a create failed on {machine.name}: {load['errors'][0]}")
        if load["min_latency_ms"] < sync_ms:
            raise CannotMeasure(f"a create took {load['min_latency_ms']:.1f} ms, so it did not wait for the slow disk")
    cpu_s = sum(usage.cpu_s(machine.cgroup) for machine in cluster.machines) - before_s
    return {
        f"creates_{writers}": mean(load["creates"] / load["seconds"] for load in loads),
        f"create_cpu_ms_{writers}": 1000 * cpu_s / sum(load["creates"] for load in loads),
    }


def measure_failover(cluster: K3sCluster) -> Sample:
    """Cut the power of the leader's machine, and return the longest pause of creates on another one."""
    leader = cluster.leader()
    with ExitStack() as clients:
        results = [
            clients.enter_context(creating(machine, 1, FAILOVER_S, pause_s=0.05, timeout_s=OUTAGE_TIMEOUT_S))
            for machine in cluster.machines
            if machine is not leader
        ]
        time.sleep(1)
        cut_power(leader)
        return {"pause_s": max(result()["longest_pause_s"] for result in results)}


@contextmanager
def creating(
    machine: SystemdMachine, writers: int, seconds: float, pause_s: float, timeout_s: float
) -> Iterator[Callable[[], Result]]:
    """Start client.py on a machine, and yield a function that waits for its results or raises CannotMeasure.

    If ``seconds`` is infinite, that function also ends the load.
    """

    def result() -> Result:
        client.stdin.close()
        output = client.stdout.read()
        if client.wait():
            raise CannotMeasure(f"the client on {machine.name} failed: {output[-300:]}")
        return json.loads(output)

    with machine.spawn(f"python3 -I bench/k3s/client.py {writers} {seconds} {pause_s} {timeout_s} 2>&1") as client:
        client.stdout.readline()
        try:
            yield result
        finally:
            client.kill()  # after an error, do not wait for a writer that is stuck; it ends with its machine

"""The scenarios of ``bench run``: throughput and cost, watches, startup, failover, check perf.

A measurement that fails is recorded as ``{"failed": reason}``, never as a number.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import grpc

from bench import counters, h2load
from bench.failures import CannotMeasure, Violation
from bench.measure import GRACE_S, idle_cpu_percent, rss_mb, run_load
from bench.wire import KEY_COUNT, VALUE_BYTES, WRITES, rotating_key
from dqlite_py.pb import rpc_pb2 as rpc
from harness import REPOSITORY
from harness.etcd_client import EtcdClient, RpcFailed
from harness.etcdctl import command
from harness.processes import Cluster, ServerProcess, WaitTimeout, run
from harness.products import Product
from harness.toolchains import NotBuilt

Result = dict[str, Any]
LogProgress = Callable[[str], None]
Generator = Callable[[Sequence[ServerProcess], str, int, float], Result]

GENERATORS: dict[str, Generator] = {"rotating": run_load, "h2load": h2load.run}
KINDS = ("put", "txn", "range", "serializable")
# Errors of a failing server or tool. Any other exception is a bug in the benchmark.
FAILURES = (CannotMeasure, Violation, NotBuilt, RpcFailed, WaitTimeout, OSError, grpc.RpcError, TimeoutError)

FILL_KEYS_PER_TXN = 100
WARM_UP_S = 0.5
WARM_UP_CALLS = 64
WATCHERS = 100
CHECK_PERF_TIMEOUT_S = 240.0
ATTEMPT_TIMEOUT_S = 0.3
FAILOVER_TIMEOUT_S = 30.0


@dataclass(frozen=True)
class RoundPlan:
    """The loads that one round measures, and their duration."""

    generators: tuple[str, ...]
    concurrencies: tuple[int, ...]
    seconds: float
    idle_s: float = 0.0
    watches: bool = False


def measure_loads(product: Product, plan: RoundPlan, log: LogProgress) -> Result:
    """Start three members, and measure them idle and then under each load."""
    result: Result = {"product": product.name, "points": []}
    with Cluster(product) as cluster:
        began = time.monotonic()
        cluster.start()
        result["cluster_start_s"] = round(time.monotonic() - began, 3)
        result["rss_start_mb"] = [rss_mb(pid) for pid in cluster.pids().values()]
        if plan.idle_s:
            result["idle_cpu_percent"] = idle_cpu_percent(cluster, plan.idle_s)
        fill(cluster.wait_leader().client, h2load.ONE_KEY)
        run_load([cluster.wait_leader()], "put", WARM_UP_CALLS, WARM_UP_S)
        for generator, kind, concurrency in planned_loads(plan):
            measured = attempt(partial(measure_point, cluster, generator, kind, concurrency, plan.seconds))
            labels = {"generator": generator, "kind": kind, "concurrency": concurrency}
            result["points"].append(labels | measured)
            log(f"{product.name}: {generator} {kind} c={concurrency}: {format_point(measured)}")
        if plan.watches:
            result["watch"] = attempt(partial(measure_watch_fan_out, cluster, plan.seconds))
            log(f"{product.name}: watch, {WATCHERS} watchers: {format_point(result['watch'])}")
        result["rss_loaded_mb"] = [rss_mb(pid) for pid in cluster.pids().values()]
    return result


def planned_loads(plan: RoundPlan) -> list[tuple[str, str, int]]:
    """Return the generator, kind and concurrency of each load, writes before reads.

    h2load gets no transactions: it repeats one request, whose revision compare would succeed only
    once.
    """
    return [
        (generator, kind, concurrency)
        for kind in KINDS
        for generator in plan.generators
        if (generator, kind) != ("h2load", "txn")
        for concurrency in plan.concurrencies
    ]


def attempt(measure: Callable[[], Result]) -> Result:
    """Return the result of a measurement, or the reason why it failed."""
    try:
        return measure()
    except FAILURES as error:
        return {"failed": f"{type(error).__name__}: {error}"}


def format_point(measured: Result) -> str:
    if "failed" in measured:
        return f"FAILED: {measured['failed']}"
    errors = f", {measured['errors']} ERRORS" if measured["errors"] else ""
    return f"{measured['per_s']:,.0f}/s, p99 {measured['p99_ms']} ms{errors}"


def fill(client: EtcdClient, *more_keys: bytes) -> None:
    """Put every key that a load may read, so that no read is cheap because its key is missing."""
    keys = [*more_keys, *(rotating_key(number) for number in range(KEY_COUNT))]
    for at in range(0, len(keys), FILL_KEYS_PER_TXN):
        puts = [
            rpc.RequestOp(request_put=rpc.PutRequest(key=key, value=b"v" * VALUE_BYTES))
            for key in keys[at : at + FILL_KEYS_PER_TXN]
        ]
        client.call(rpc.TxnRequest(success=puts))


def require_all_running(cluster: Cluster) -> None:
    """Raise CannotMeasure, with the last line of its log, if any member has exited."""
    for member in cluster.members:
        if not member.running and member.process is not None:
            last_line = member.log().decode(errors="replace").strip().rpartition("\n")[2]
            code = member.process.returncode
            raise CannotMeasure(f"{member.name} ended with {code}; its last line: {last_line[:200]}")


def leader_first(cluster: Cluster) -> list[ServerProcess]:
    """Return the members with the leader first. Raises CannotMeasure if one has exited."""
    require_all_running(cluster)
    leader = cluster.wait_leader()
    return [leader, *(member for member in cluster.members if member is not leader)]


def measure_point(cluster: Cluster, generator: str, kind: str, concurrency: int, seconds: float) -> Result:
    """Measure one load and its cost. Writes go to the leader, and reads to all members."""
    members = leader_first(cluster)
    pids = list(cluster.pids().values())
    before = counters.read_counters(cluster, members[0])
    targets = members[:1] if kind in WRITES else members
    measured = GENERATORS[generator](targets, kind, concurrency, seconds)
    require_all_running(cluster)
    after = counters.read_counters(cluster, members[0])
    if not measured["done"]:
        raise CannotMeasure(f"no call succeeded, {measured['errors']} errors")
    if kind in WRITES:
        # h2load counts refused puts as successes; the revision does not.
        refused = measured["done"] - (after.revision - before.revision)
        measured["errors"] = max(measured["errors"], refused)
    return measured | counters.costs_per_call(before, after, measured["done"], kind, pids)


def measure_watch_fan_out(cluster: Cluster, seconds: float) -> Result:
    """Measure events delivered to many watchers of one prefix, spread over all members."""
    members = leader_first(cluster)
    endpoints = ",".join(member.address.client for member in members)
    arguments = [f"--endpoints={endpoints}", f"--watchers={WATCHERS}", f"--seconds={seconds}"]
    process = subprocess.Popen(
        [sys.executable, "-m", "bench.watch_load", *arguments],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        cwd=REPOSITORY,
    )
    with process:
        try:
            assert process.stdout is not None
            if process.stdout.readline() != "ready\n":
                raise CannotMeasure(f"watchers did not start: {process.communicate()[1][-400:]}")
            before = counters.read_counters(cluster, members[0])
            out, err = process.communicate("go\n", timeout=seconds + GRACE_S)
            require_all_running(cluster)
            after = counters.read_counters(cluster, members[0])
        except subprocess.TimeoutExpired:
            raise CannotMeasure(f"the watchers did not end within {GRACE_S} s") from None
        finally:
            process.kill()
    if process.returncode:
        raise CannotMeasure(f"watchers: exit {process.returncode}: {err.strip()[-400:]}")
    measured: Result = json.loads(out)
    pids = list(cluster.pids().values())
    return measured | counters.costs_per_call(before, after, measured["done"], "watch", pids)


def cold_start_s(product: Product) -> tuple[float, float]:
    """Return a single server's seconds from start until ready, without and with existing data."""
    with Cluster(product, 1) as cluster:
        server = cluster.members[0]
        server.start(wait=False)
        first = server.wait_ready()
        for number in range(100):
            server.client.put(b"start/%d" % number, b"v" * 256)
        server.kill()
        server.start(wait=False)
        return round(first, 3), round(server.wait_ready(), 3)


def failover_times_s(product: Product, kills: int, log: LogProgress) -> list[float]:
    """Return, for each SIGKILL of a leader, the seconds until the next acknowledged put."""
    times = []
    with Cluster(product) as cluster:
        cluster.start()
        for number in range(kills):
            leader = cluster.wait_leader()
            survivors = [member for member in cluster.members if member is not leader]
            for member in survivors:
                member.client.put(b"failover", b"warm")
            leader.kill()
            took = first_acknowledged_put_s(survivors, b"kill %d" % number)
            times.append(round(took, 3))
            log(f"{product.name}: failover {number + 1}/{kills}: {took:.2f} s")
            leader.restart()
            cluster.wait_same_revision()
    return times


def first_acknowledged_put_s(members: Sequence[ServerProcess], value: bytes) -> float:
    """Retry puts on all members concurrently; return the seconds until one is acknowledged."""
    began = time.monotonic()
    done = threading.Event()
    taken: list[float] = []

    def try_on(client: EtcdClient) -> None:
        while not done.is_set() and time.monotonic() - began < FAILOVER_TIMEOUT_S:
            try:
                client.put(b"failover", value, timeout_s=ATTEMPT_TIMEOUT_S)
            except RpcFailed:
                done.wait(0.01)
            else:
                taken.append(time.monotonic() - began)
                done.set()

    threads = [threading.Thread(target=try_on, args=(member.client,)) for member in members]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if not taken:
        raise TimeoutError(f"no put acknowledged within {FAILOVER_TIMEOUT_S} s of killing the leader")
    return min(taken)


def check_perf_verdicts(output: str) -> Result:
    """Parse the output of ``etcdctl check perf``. ``per_s`` is None if it reports no rate."""
    lines = [line.strip() for line in output.replace("\r", "\n").splitlines()]
    verdicts = [line for line in lines if line.startswith(("PASS", "FAIL", "Slowest", "Stddev"))]
    rates = [re.search(r"Throughput (?:is|too low:) (\d+) writes/s", line) for line in verdicts]
    slowest = [re.search(r"Slowest request took.*?([\d.]+)s", line) for line in verdicts]
    return {
        "per_s": next((int(rate[1]) for rate in rates if rate), None),
        "slowest_s": next((float(measured[1]) for measured in slowest if measured), None),
        "verdicts": verdicts,
    }


def check_perf(product: Product, size: str) -> Result:
    """Run ``etcdctl check perf``, a Go client, against three members; it takes a minute."""
    with Cluster(product) as cluster:
        cluster.start()
        arguments = ["check", "perf", f"--load={size}"]
        endpoints = ",".join(member.address.client for member in leader_first(cluster))
        try:
            done = run(command(endpoints, arguments), CHECK_PERF_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            raise CannotMeasure(f"no verdict within {CHECK_PERF_TIMEOUT_S} s") from None
    measured = check_perf_verdicts(done.stdout)
    if not measured["verdicts"]:
        raise CannotMeasure(f"exit {done.returncode}: {(done.stdout + done.stderr)[-400:]!r}")
    return {"load": size, "exit": done.returncode, **measured}

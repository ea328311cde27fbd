"""``python -m bench links``: put performance with network latency, and with more members.

Each member has its own network namespace. The load runs in the leader's namespace, like a site's
local clients, so only the traffic between members is delayed.
"""

from __future__ import annotations

import json
import shlex
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

from bench.failures import CannotMeasure
from harness import REPOSITORY
from harness.machines import Machine, Machines, why_namespaces_unavailable
from harness.slow_links import SlowLinks, why_no_slow_links

LogProgress = Callable[[str], None]
Result = dict[str, Any]

CONCURRENCIES: Final = (1, 64)
DELAYED_CLUSTER_SIZE: Final = 3  # the cluster size at which the round-trip time is varied
ELECTION_TIMEOUT_S: Final = 60.0
_IS_LEADER_METRIC: Final = "etcd_server_is_leader 1"


def _serve(machines: Machines) -> None:
    everyone = [f"n{number}=http://{end.address}:2380" for number, end in enumerate(machines.ends)]
    for number, (machine, end) in enumerate(zip(machines.all, machines.ends, strict=True)):
        machine.serve(
            f"exec dqlite-py server --name n{number} --data-dir data --token bench-links"
            f" --initial-cluster {','.join(everyone)}"
            f" --listen-peer-urls http://{end.address}:2380"
            f" --listen-client-urls http://{end.address}:2379,http://127.0.0.1:2379"
            f" --advertise-client-urls http://{end.address}:2379"
        )
    for machine in machines.all:
        machine.wait_for()


def _leader(machines: Machines) -> Machine:
    """Return the machine whose server is the leader."""
    script = "import urllib.request as r; print(r.urlopen('http://127.0.0.1:2381/metrics').read())"
    deadline_s = time.monotonic() + ELECTION_TIMEOUT_S
    while time.monotonic() < deadline_s:
        for machine in machines.all:
            if _IS_LEADER_METRIC in machine.run(f"python -c {shlex.quote(script)}").stdout:
                return machine
    raise CannotMeasure(f"no leader within {ELECTION_TIMEOUT_S:g} s")


def _puts(machine: Machine, concurrency: int, seconds: float) -> Result:
    done = machine.run(
        f"cd {shlex.quote(str(REPOSITORY))} && python -m bench.load --endpoints 127.0.0.1:2379"
        f" --concurrency {concurrency} --seconds {seconds} --warmup 0.5"
    )
    if done.returncode:
        raise CannotMeasure(f"the load ended with {done.returncode}: {done.stderr[-300:]}")
    found: Result = json.loads(done.stdout)
    if not found["done"] or found["errors"]:
        raise CannotMeasure(f"{found['done']} puts succeeded, {found['errors']} failed")
    return found


def _measure_point(machines: Machines, round_trip_ms: float, seconds: float, log: LogProgress) -> Result:
    leader = _leader(machines)
    point: Result = {"members": len(machines.all), "round_trip_ms": round_trip_ms}
    for concurrency in CONCURRENCIES:
        point[str(concurrency)] = _puts(leader, concurrency, seconds)
    rates = ", ".join(f"{point[str(concurrency)]['per_s']:g}/s at {concurrency}" for concurrency in CONCURRENCIES)
    log(f"{point['members']} members, {round_trip_ms:g} ms: {rates}")
    return point


def _measure_round_trips(
    machines: Machines, round_trips_ms: Sequence[float], seconds: float, log: LogProgress
) -> list[Result]:
    points = []
    with SlowLinks(machines.ends) as links:
        for round_trip_ms in round_trips_ms:
            links.be(round_trip_ms / 2)
            points.append(_measure_point(machines, round_trip_ms, seconds, log))
    return points


def measure(
    members: Sequence[int],
    round_trips_ms: Sequence[float],
    rounds: int,
    seconds: float,
    results: Result,
    log: LogProgress,
) -> None:
    """Measure each cluster size without added latency, and three members at each RTT."""
    if missing := why_namespaces_unavailable() or why_no_slow_links():
        raise CannotMeasure(missing)
    for count in members:
        with (
            tempfile.TemporaryDirectory(prefix="dqlite-links-") as directory,
            Machines(count, Path(directory)) as machines,
        ):
            _serve(machines)
            for _ in range(rounds):
                results["links"].append(_measure_point(machines, 0, seconds, log))
                if count == DELAYED_CLUSTER_SIZE:
                    results["links"] += _measure_round_trips(machines, round_trips_ms, seconds, log)


# --- the report -----------------------------------------------------------------------------------
def markdown(results: Result) -> str:
    """Format the best of all rounds as a report, with the latency that a simple model predicts.

    The model is the latency without delay plus one round trip. Other work on the machine can only
    add time, so the fastest put and the best round are the most accurate.
    """
    points: dict[tuple[int, float], list[Result]] = {}
    for point in results["links"]:
        points.setdefault((point["members"], point["round_trip_ms"]), []).append(point)

    def put_ms(key: tuple[int, float]) -> float:
        return min(float(point["1"]["min_ms"]) for point in points[key])

    def per_s(key: tuple[int, float], concurrency: int) -> float:
        return max(float(point[str(concurrency)]["per_s"]) for point in points[key])

    lines = [
        f"# Puts by round-trip time and cluster size, {results['when']}",
        "",
        f"`{results['command']}` on {results['machine']}: {results['settings']}.",
        "",
        "| members | round trip ms | fastest put ms | predicted ms | puts/s, 1 in flight | 64 in flight |",
        "|---:|---:|---:|---:|---:|---:|",
    ]
    for count, round_trip_ms in sorted(points):
        key = count, round_trip_ms
        model_ms = put_ms((count, 0)) + round_trip_ms
        cells = [
            f"{count}",
            f"{round_trip_ms:g}",
            f"{put_ms(key):.1f}",
            f"{model_ms:.1f}",
            *(f"{per_s(key, concurrency):,.0f}" for concurrency in CONCURRENCIES),
        ]
        lines.append(f"| {' | '.join(cells)} |")
    if results["failed"]:
        lines += ["", "## Failures", "", *(f"- {line}" for line in results["failed"])]
    return "\n".join(lines) + "\n"

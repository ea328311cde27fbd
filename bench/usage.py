"""A benchmark of ``dqlite-py usage`` and of its effect on puts: ``python -m bench.usage KEYS ROUNDS``.

One server holds keys with values of 1 KiB. They are written in random order, so that adjacent keys
lie on different pages. A probe sends puts during each report, and for as long without one.
"""

from __future__ import annotations

import json
import os
import random
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import closing
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple

from bench.failures import CannotMeasure
from bench.latency_probe import LatencyProbeProcess
from dqlite_py.kv.store import row_id
from dqlite_py.transfer import keyspace
from harness.processes import Cluster, ServerProcess, run

VALUE: Final = bytes(1024)
TIMEOUT_S: Final = 600.0
KEY_SHAPES: Final[Mapping[str, Callable[[int], bytes]]] = {
    "20 kinds in 49 namespaces": lambda n: b"/registry/kind%d/namespace-%d/object-%08d" % (n % 20, n % 49, n),
    "no common prefix": lambda n: b"key-%08d" % n,
}


class Round(NamedTuple):
    """One measurement. The times include the start of the command."""

    seconds: float
    server_cpu_s: float
    command_cpu_s: float
    idle_p99_ms: float
    busy_p99_ms: float


def _start_with_keys(server: ServerProcess, shape: Callable[[int], bytes], keys: int) -> None:
    """Start the server from a generated snapshot, which is much faster than putting the keys."""
    numbers = enumerate(random.Random(0).sample(range(keys), keys), start=2)
    changes = (keyspace.KeyChange(row_id(revision, 0, 0), shape(n), revision, 1, 0, VALUE) for revision, n in numbers)
    with TemporaryDirectory() as directory:
        with keyspace.create_keyspace(directory) as session:
            keyspace.append_changes(session, changes)
        keyspace.save_snapshot(directory, snapshot := f"{directory}/keys.zip")
        server.start(wait=False, command=[*server.command, f"--restore={snapshot}"])
        server.wait_ready(TIMEOUT_S)


def _clocks_s(server: ServerProcess) -> tuple[float, float, float]:
    """Return the wall time, the server's CPU time, and the CPU time of finished commands."""
    user_ticks, system_ticks = Path(f"/proc/{server.pid}/stat").read_text().rpartition(")")[2].split()[11:13]
    server_s, own = (int(user_ticks) + int(system_ticks)) / os.sysconf("SC_CLK_TCK"), os.times()
    return time.monotonic(), server_s, own.children_user + own.children_system


def _report(server: ServerProcess, keys: int) -> None:
    done = run([sys.executable, "-m", "dqlite_py", "usage", "-ojson", "--endpoints", server.address.client], TIMEOUT_S)
    if done.returncode or json.loads(done.stdout)["total"]["keys"] < keys:
        raise CannotMeasure(f"the report is incomplete: {done.stderr}")


def _round(server: ServerProcess, probe: LatencyProbeProcess, keys: int) -> Round:
    before = _clocks_s(server)
    _report(server, keys)
    seconds, server_s, command_s = (end - start for start, end in zip(before, _clocks_s(server), strict=True))
    idle = probe.measure_during(lambda: time.sleep(seconds))["put"]
    busy = probe.measure_during(lambda: _report(server, keys))["put"]
    if idle["errors"] or busy["errors"]:
        raise CannotMeasure("a put has failed")
    return Round(seconds, server_s, command_s, idle["p99_ms"], busy["p99_ms"])


def main(keys: int = 100_000, rounds: int = 5) -> None:
    """Print the medians as a Markdown table."""
    print("| Keys | Time | Server's CPU | Command's CPU | p99 put latency alone | During the report |")
    print("|---|---|---|---|---|---|")
    for name, shape in KEY_SHAPES.items():
        with Cluster(size=1) as cluster:
            (server,) = cluster.members
            _start_with_keys(server, shape, keys)
            with closing(LatencyProbeProcess(server.address.client)) as probe:
                results = [_round(server, probe, keys) for _ in range(rounds)]
        medians = map(median, zip(*results, strict=True))
        print("| {} | {:.2f} s | {:.2f} s | {:.2f} s | {:.1f} ms | {:.1f} ms |".format(name, *medians))


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))

"""A benchmark of moving a large SQLite database into three servers, with the memory it takes.

The database is dumped with sqlite3, loaded, migrated and read back. An etcd client writes
throughout, to show the effect on other clients' latency.
"""

from __future__ import annotations

import random
import sqlite3
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from harness.etcd_client import RpcFailed
from harness.memory import peak_bytes, reset_peak
from harness.processes import Cluster, ServerProcess
from harness.products import Options

PROGRAM: Final = str(Path(sys.executable).with_name("dqlite-py"))
ROW_BYTES: Final = 1000
STEPS: Final = {
    "column dropped": "ALTER TABLE item DROP COLUMN gone",
    "index made": "CREATE INDEX item_name ON item(name)",
}
STEP_TIMEOUT_S: Final = 3600.0
PUT_EVERY_S: Final = 0.05


def fill(path: Path, size_bytes: int) -> int:
    """Create an sqlite3 database of about ``size_bytes`` and return its number of rows."""
    rng = random.Random(1)
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("CREATE TABLE item(id INTEGER PRIMARY KEY, name, gone, number, body)")
        count = size_bytes // ROW_BYTES
        rows = (
            (number, f"name {rng.randrange(10**9)}", "gone", number, rng.randbytes(470).hex())
            for number in range(count)
        )
        connection.executemany("INSERT INTO item VALUES (?, ?, ?, ?, ?)", rows)
        connection.commit()
    return count


class PutProbe:
    """A thread that puts one etcd key periodically and records the latencies."""

    def __init__(self, leader: ServerProcess) -> None:
        self._client = leader.client
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self.latencies_s: list[float] = []
        self.refused = 0

    def _run(self) -> None:
        while not self._stop.wait(PUT_EVERY_S):
            began_s = time.monotonic()
            try:
                self._client.put(b"beside", b"value")
            except RpcFailed:
                self.refused += 1
            self.latencies_s.append(time.monotonic() - began_s)

    @contextmanager
    def running(self) -> Iterator[None]:
        self._thread.start()
        try:
            yield
        finally:
            self._stop.set()
            self._thread.join()


def measure(size_bytes: int, log: Callable[[str], None], directory: Path) -> list[dict[str, Any]]:
    """Load, migrate and read a database of ``size_bytes``; return each step's measurements."""
    source, measurements = directory / "old.db", []
    rows = fill(source, size_bytes)
    options = Options(  # long timeouts, because all members share one machine
        heartbeat_ms=300, election_ms=3000, extra=("--sql-statement-timeout=30m",)
    )
    with Cluster(size=3, directory=directory / "cluster", options=options) as cluster:
        leader = cluster.start().wait_leader()
        cluster.wait_voters()
        hosts = [leader.address.client, *(set(cluster.endpoints) - {leader.address.client})]
        shell = [PROGRAM, "sql", "app", "--endpoints", ",".join(hosts)]
        probe = PutProbe(leader)

        def step(name: str, command: str) -> None:
            for server in cluster.running():
                reset_peak(server.pid)
            before, began_s = len(probe.latencies_s), time.monotonic()
            done = subprocess.run(  # a shell pipeline, as a user would type it
                command, shell=True, capture_output=True, timeout=STEP_TIMEOUT_S, check=False
            )
            taken_s = time.monotonic() - began_s
            puts = sorted(probe.latencies_s[before:]) or [0.0]
            row = {
                "step": name,
                "taken_s": round(taken_s, 1),
                "peak_mb": [peak_bytes(server.pid) >> 20 for server in cluster.running()],
                "put_p99_ms": round(1000 * puts[len(puts) * 99 // 100]),
                "put_max_ms": round(1000 * puts[-1]),
                "puts_refused": probe.refused,
                "rows": int(done.stdout or rows),
                "error": done.stderr.decode(errors="replace").strip()[-200:],
            }
            measurements.append(row)
            log(str(row))

        with probe.running():
            typed = " ".join(shell)
            step("nothing", "sleep 2")
            step("loaded", f"sqlite3 {source} .dump | {typed} --create")
            for name, sql in STEPS.items():
                step(name, f"{typed} -c '{sql}'")
            step("read", f"{typed} -m csv -c 'SELECT * FROM item' | grep -c 'name [0-9]'")
            step("afterwards", "sleep 5")
    return measurements


def main() -> None:
    """Run the benchmark with the size in MB that the command line gives."""
    megabytes = int(sys.argv[1]) if len(sys.argv) > 1 else 500
    with TemporaryDirectory(prefix="dqlite-large-") as directory:
        measure(megabytes << 20, lambda text: print(text, flush=True), Path(directory))


if __name__ == "__main__":
    main()

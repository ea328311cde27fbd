"""``python -m bench.databases``: the CPU cost of an insert with one database and with several.

CPU time is measured rather than wall time, so other work on the machine has little effect.
"""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import dqlite_py
from bench.measure import cpu_s
from harness.processes import Cluster

DATABASE_COUNTS = (1, 2, 8)
CLIENT_PROCESSES = 2  # client processes, so that the clients are not the bottleneck
THREADS = 16  # per client process
SECONDS = 4.0
TABLE = "CREATE TABLE IF NOT EXISTS item(id INTEGER PRIMARY KEY, text)"


def insert(url: str, seconds: float) -> int:
    """Insert rows for ``seconds``, one per transaction, and return their number."""
    done, ends_s = 0, time.monotonic() + seconds
    with closing(dqlite_py.connect(url, isolation_level=None)) as connection:
        # Insert at least one row, even if connecting used up the time.
        while not done or time.monotonic() < ends_s:
            connection.execute("INSERT INTO item(text) VALUES(?)", ("v" * 100,))
            done += 1
    return done


def insert_from_threads(urls: Sequence[str], seconds: float) -> int:
    """Insert from several threads, which are assigned to the databases round-robin."""
    with ThreadPoolExecutor(THREADS) as pool:
        turns = [urls[number % len(urls)] for number in range(THREADS)]
        return sum(pool.map(insert, turns, [seconds] * THREADS))


def measure(cluster: Cluster, count: int, seconds: float) -> dict[str, float]:
    """Return inserts per second, and the CPU µs per insert on the leader and on a follower."""
    hosts = ",".join(one.removeprefix("http://") for one in cluster.endpoints)
    urls = [f"dqlite://{hosts}/bench{number}?create=true" for number in range(count)]
    for url in urls:
        with closing(dqlite_py.connect(url)) as connection:
            connection.execute(TABLE)
            connection.commit()
    leader = cluster.wait_leader()
    before = {server.name: cpu_s(server.pid) for server in cluster.members}
    command = [sys.executable, "-m", "bench.databases", str(seconds), *urls]
    programs = [subprocess.Popen(command, stdout=subprocess.PIPE) for _ in range(CLIENT_PROCESSES)]
    done = sum(int(program.communicate()[0]) for program in programs)
    cost_us = {one.name: 1e6 * (cpu_s(one.pid) - before[one.name]) / done for one in cluster.members}
    own_us = cost_us.pop(leader.name)
    others_us = sum(cost_us.values()) / max(1, len(cost_us))
    return {"per_s": done / seconds, "leader_us": own_us, "follower_us": others_us}


def main() -> None:
    """Print a line for each number of databases."""
    if len(sys.argv) > 1:  # this is a client process
        print(insert_from_threads(sys.argv[2:], float(sys.argv[1])))
        return
    with Cluster() as cluster:
        cluster.start()
        for count in DATABASE_COUNTS:
            found = measure(cluster, count, SECONDS)
            print(count, *(f"{name}={value:.0f}" for name, value in found.items()), flush=True)


if __name__ == "__main__":
    main()

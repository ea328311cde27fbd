"""A benchmark of catching up from a snapshot, beside the previous release: ``python -m bench.catch_up MIB ROUNDS``.

Each release has a leader with the same amount of incompressible data. In alternating rounds, a read
replica joins without data, and then returns after the log has been trimmed beyond it.
"""

from __future__ import annotations

import shutil
import sys
import time
from collections import defaultdict
from contextlib import ExitStack, closing
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

import dqlite_py
from dqlite_py.pb import rpc_pb2
from harness.memory import peak_bytes, reset_peak
from harness.mixed_versions import CURRENT_SERVER, released_server
from harness.processes import Cluster, ServerProcess, eventually
from harness.products import Options
from harness.trimming import trim_log

MIB: Final = 1 << 20
TIMEOUT_S: Final = 600.0
OPTIONS: Final = Options(snapshot_count=100, extra=("--snapshot-catchup-entries=10",))


class CatchUp(NamedTuple):
    """One measurement. The sizes are the leader's."""

    seconds: float  # from the start of the member's process
    added_memory_mib: float
    written_mib: float


def _load(leader: ServerProcess, size_mib: int) -> None:
    url = f"dqlite://{leader.address.client}/app?create=true"
    with closing(dqlite_py.connect(url, autocommit=True, timeout_s=TIMEOUT_S)) as connection:
        connection.execute("CREATE TABLE t(a)")
        for _ in range(size_mib):
            connection.execute(f"INSERT INTO t VALUES(randomblob({MIB}))")


def _written_bytes(server: ServerProcess) -> int:
    counters = dict(line.split(": ") for line in Path(f"/proc/{server.pid}/io").read_text().splitlines())
    return int(counters["write_bytes"])


def _catch_up(leader: ServerProcess, member: ServerProcess) -> CatchUp:
    leader.restart()  # ends the retention of its log, and frees its memory
    trim_log(leader, TIMEOUT_S)
    goal = leader.client.status().raftIndex
    reset_peak(leader.pid)
    memory_bytes, written_bytes = peak_bytes(leader.pid), _written_bytes(leader)
    member.start(wait=False)
    member.wait_ready(TIMEOUT_S)
    eventually(lambda: member.client.status().raftAppliedIndex >= goal, "the catch-up", TIMEOUT_S)
    seconds = time.monotonic() - member.started_s
    member.close()
    return CatchUp(
        seconds, (peak_bytes(leader.pid) - memory_bytes) / MIB, (_written_bytes(leader) - written_bytes) / MIB
    )


def _forget(leader: ServerProcess, member: ServerProcess) -> None:
    (record,) = (one for one in leader.client.call(rpc_pb2.MemberListRequest()).members if one.name == member.name)
    leader.client.call(rpc_pb2.MemberRemoveRequest(ID=record.ID))
    shutil.rmtree(member.address.data_dir)


def measure(size_mib: int, rounds: int) -> dict[tuple[str, str], list[CatchUp]]:
    """Return the measurements by kind of member and by release."""
    results = defaultdict(list)
    with ExitStack() as stack:
        products = {"this version": CURRENT_SERVER, "previous release": released_server()}
        clusters = {name: stack.enter_context(Cluster(one, 2, options=OPTIONS)) for name, one in products.items()}
        for cluster in clusters.values():
            leader, member = cluster.members
            member.command.append("--replica")
            leader.start()
            _load(leader, size_mib)
            leader.terminate()
        for number in range(rounds):
            for name in sorted(clusters, reverse=bool(number % 2)):
                leader, member = clusters[name].members
                for kind in ("new", "returning"):
                    results[kind, name].append(_catch_up(leader, member))
                _forget(leader, member)
                leader.terminate()
    return results


def main(size_mib: int = 1024, rounds: int = 3) -> None:
    """Print the medians as a Markdown table."""
    print("| Member | Release | Time | Leader's added memory | Leader's disk writes |\n|---|---|---|---|---|")
    for (kind, name), runs in sorted(measure(size_mib, rounds).items()):
        seconds, memory_mib, written_mib = map(median, zip(*runs, strict=True))
        print(f"| {kind} | {name} | {seconds:.1f} s | {memory_mib:.0f} MiB | {written_mib:.0f} MiB |")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))

"""Time and memory of ``snapshot history`` on the archive of a cluster with 10,000 objects.

Usage: ``python -m bench.history DIRECTORY [HOURS]``. The first run writes as many entries as three idle k3s servers do
in that time, without the pauses. Later runs reuse the directory.
"""

from __future__ import annotations

import json
import random
import resource
import subprocess
import sys
import time
from pathlib import Path
from typing import Final

from bench.failures import Violation
from bench.key_restore import load_namespace, namespace_objects
from bench.measure import PROGRAM, wait_for_peak_mib
from dqlite_py.etcd.kubernetes import SYSTEM_NAMESPACE_KEY, encode_object, key_of
from dqlite_py.pb import kubernetes_pb2 as pb
from harness.etcd_client import EtcdClient
from harness.processes import Cluster
from harness.products import Dqlite, Options

NAMESPACES: Final = 10
ROUNDS_PER_HOUR: Final = 12  # each ends with a compaction
WRITES_PER_ROUND: Final = 800
HOURS_PER_SNAPSHOT: Final = 12


def _write_round(client: EtcdClient, rng: random.Random, doomed_key: bytes) -> None:
    """Renew Leases, update the status of nodes, and delete one object."""
    previous = client.revision()
    for number in range(WRITES_PER_ROUND - 1):
        kind, place, size = ("Lease", "kube-system", 400) if number % 50 else ("Node", "", 5000)
        metadata = pb.Metadata(annotations={"fixed": b"x" * size, "renewed": rng.randbytes(16)})
        key = key_of(f"{kind.lower()}s", f"n{number % 12}", place).encode()
        client.put(key, encode_object("v1", kind, pb.Object(metadata=metadata)))
    client.delete(doomed_key)
    client.compact(previous)


def _fill(client: EtcdClient, hours: int, words: list[str]) -> None:
    client.put(SYSTEM_NAMESPACE_KEY, encode_object("v1", "Namespace", pb.Object()))
    names, rng = [f"team-{number}" for number in range(NAMESPACES)], random.Random(0)
    doomed = (key for name in names for key, _ in namespace_objects(name) if b"/configmaps/" in key or b"/se" in key)
    for name in names:
        load_namespace(client, name)
    for hour in range(hours):
        if hour % HOURS_PER_SNAPSHOT == 0:
            subprocess.run([PROGRAM, "snapshot", "save", *words], check=True, stdout=subprocess.DEVNULL)
        for _ in range(ROUNDS_PER_HOUR):
            _write_round(client, rng, next(doomed))


def _measure(words: list[str], hours: int, output: Path) -> None:
    began_s, before = time.monotonic(), resource.getrusage(resource.RUSAGE_CHILDREN)
    command = [PROGRAM, "snapshot", "history", "--output=json", *words]
    with output.open("w") as file, subprocess.Popen(command, stdout=file) as process:
        peak_mib = wait_for_peak_mib(process)
    took_s, cpu_s = time.monotonic() - began_s, sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - sum(before[:2])
    if process.returncode or len(json.loads(output.read_text())["changes"]) != hours * ROUNDS_PER_HOUR:
        raise Violation("the history does not list exactly the deletions")
    print(f"| {hours} h | {took_s:.1f} s | {cpu_s:.1f} s | {peak_mib:.0f} MiB |", flush=True)


def main(directory: Path, hours: int = 48) -> None:
    """Print a Markdown table. The last hour ends just before a snapshot is due, which is the worst case."""
    backups = directory / "backups"
    is_new = not backups.exists()
    options = Options(extra=("--snapshot-changes=1s", f"--snapshot-dir={backups}"))
    with Cluster(Dqlite(), 1, options=options, directory=directory) as cluster:
        client, words = (
            cluster.start().wait_leader().client,
            [f"--dir={backups}", f"--endpoints={cluster.endpoints[0]}"],
        )
        if is_new:
            _fill(client, hours, words)
        print("| Period | Time | CPU time | Peak memory |\n|---|---|---|---|")
        since = client.revision() + 1 - ROUNDS_PER_HOUR * WRITES_PER_ROUND
        _measure([*words, f"--since={since}"], 1, directory / "history.json")
        _measure(words, hours, directory / "history.json")


if __name__ == "__main__":
    main(Path(sys.argv[1]).absolute(), *map(int, sys.argv[2:]))

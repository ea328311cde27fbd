"""Time, CPU time and memory of restoring a namespace of 1,000 objects from a snapshot.

Usage: ``python -m bench.key_restore [KEYS...]``. The keyspace of three members grows to each size in turn.
"""

from __future__ import annotations

import random
import resource
import subprocess
import sys
import time
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Final

from bench.failures import Violation
from bench.measure import PROGRAM, STEP_TIMEOUT_S, cpu_s, wait_for_peak_mib
from dqlite_py.etcd.kubernetes import encode_object, key_of, plural
from dqlite_py.pb import kubernetes_pb2 as pb
from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import EtcdClient, prefix_end
from harness.processes import Cluster
from harness.products import Dqlite, Options

OBJECTS_PER_NAMESPACE: Final = 1000
VALUE_BYTES: Final = 1900  # which compress to about half
KINDS: Final = ("ConfigMap", "Secret", "ServiceAccount", "StatefulSet", "Role")
ROUNDS: Final = 3
RESTORED: Final = "team-0"
MAX_TXN_OPS: Final = 128


def namespace_objects(namespace: str) -> Iterator[tuple[bytes, bytes]]:
    """Yield the keys and values of a namespace. Each Role has an owner."""
    rng = random.Random(namespace)
    yield key_of("namespaces", namespace).encode(), encode_object("v1", "Namespace", pb.Object())
    for number in range(OBJECTS_PER_NAMESPACE):
        kind, name = KINDS[number % len(KINDS)], f"app-{number // len(KINDS)}"
        filler = rng.randbytes(VALUE_BYTES // 2).hex().encode()
        metadata = pb.Metadata(name=name, uid=f"{namespace}-{number}", annotations={"filler": filler})
        if kind == "Role":
            metadata.owner_references.add(kind="ServiceAccount", name=name, uid=f"{namespace}-{number - 2}")
        yield key_of(plural(kind), name, namespace).encode(), encode_object("v1", kind, pb.Object(metadata=metadata))


def load_namespace(client: EtcdClient, namespace: str) -> None:
    puts = (rpc.RequestOp(request_put=rpc.PutRequest(key=k, value=v)) for k, v in namespace_objects(namespace))
    while batch := list(islice(puts, MAX_TXN_OPS)):
        client.txn(rpc.TxnRequest(success=batch), STEP_TIMEOUT_S)


def _delete_namespace(client: EtcdClient) -> dict[bytes, bytes]:
    prefixes = [key_of(plural(kind), "", RESTORED).encode() + b"/" for kind in KINDS]
    ranges = [*((one, prefix_end(one)) for one in prefixes), (key_of("namespaces", RESTORED).encode(), b"")]
    return {one.key: one.value for key, end in ranges for one in client.delete(key, end, prev_kv=True).prev_kvs}


def _clocks_s(cluster: Cluster) -> tuple[float, float, float]:
    commands = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.monotonic(), commands.ru_utime + commands.ru_stime, sum(map(cpu_s, cluster.pids().values()))


def _restore(cluster: Cluster, command: list[str]) -> tuple[float, ...]:
    """Return the seconds of ``_clocks_s`` and the command's peak MiB. The namespace is deleted again afterwards."""
    before = _clocks_s(cluster)
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        peak_mib = wait_for_peak_mib(process)
    spent = [end - start for start, end in zip(before, _clocks_s(cluster), strict=True)]
    if process.returncode or _delete_namespace(cluster.wait_leader().client) != dict(namespace_objects(RESTORED)):
        raise Violation("the namespace did not return as it was")
    return *spent, peak_mib


def main(*sizes: int) -> None:
    """Print the medians as a Markdown table."""
    print("| Keys | Time | CPU time of the command | CPU time of the servers | Peak memory |\n|---|---|---|---|---|")
    options = Options(heartbeat_ms=500, election_ms=5000)
    with Cluster(Dqlite(), 3, options=options) as cluster, TemporaryDirectory(prefix="dqlite-keys-") as scratch:
        client, loaded = cluster.start().wait_leader().client, 1
        words = [str(Path(scratch, "saved.zip")), f"--endpoints={','.join(cluster.endpoints)}"]
        for keys in sorted(sizes or (10_000, 100_000)):
            for number in (0, *range(loaded, keys // OBJECTS_PER_NAMESPACE)):
                load_namespace(client, f"team-{number}")
            loaded = keys // OBJECTS_PER_NAMESPACE
            subprocess.run([PROGRAM, "snapshot", "save", *words], check=True, stdout=subprocess.DEVNULL)
            _delete_namespace(client)
            command = [PROGRAM, "snapshot", "restore", *words, f"--namespace={RESTORED}"]
            *seconds, peak_mib = map(median, zip(*(_restore(cluster, command) for _ in range(ROUNDS)), strict=True))
            print(f"| {keys:,} | {' | '.join(f'{one:.1f} s' for one in seconds)} | {peak_mib:.0f} MiB |", flush=True)


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))

"""The disk writes that each kind of archive adds on an idle k3s server.

    python -m bench.archive_writes [MINUTES]

The variants are followers of one cluster, so they get the same entries. Each has its own ext4 image, which needs root.
"""

from __future__ import annotations

import itertools
import os
import struct
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Final

from bench.counters import disk_bytes_written
from bench.k3s.cluster import run_on_host
from bench.k3s.usage import DAY_S
from harness.etcd_client import EtcdClient
from harness.processes import Cluster
from harness.products import Dqlite, Options

VARIANTS: Final = ("--snapshot-history=0", "--snapshot-changes=1m", "--snapshot-changes=5m", "--snapshot-history=48h")
WRITES_PER_S: Final = 2.65  # of three idle k3s servers
COMPACTION_INTERVAL_S: Final = 300
WARM_UP_S: Final = 310  # the first interval of each archive is not a full one
LEASES: Final = 12
_LEASE: Final = (
    b"k8s\0coordination.k8s.io/v1 Lease controller-%d kube-system %s k3s Update coordination.k8s.io/v1 %s FieldsV1 "
    b'{"f:spec":{"f:acquireTime":{},"f:holderIdentity":{},"f:leaseDurationSeconds":{},"f:leaseTransitions":{},'
    b'"f:renewTime":{}}} n1_%s %s'
)


class IdleLoad:
    """Renews Leases, and compacts as Kubernetes does."""

    def __init__(self, client: EtcdClient) -> None:
        self._client, self._random = client, Random(0)
        self._identities = [[self._random.randbytes(36).hex().encode() for _ in range(2)] for _ in range(LEASES)]
        self._numbers, self._next_compaction = itertools.count(), 1

    def run(self, duration_s: float) -> None:
        """Write at the idle rate for this long."""
        began_s = time.monotonic()
        for step in range(round(duration_s * WRITES_PER_S)):
            lease, now = self._random.randrange(LEASES), struct.pack(">d", time.time())
            uid, holder = self._identities[lease]
            key = b"/registry/leases/kube-system/controller-%d" % lease
            revision = self._client.put(key, _LEASE % (lease, uid, now, holder, now)).header.revision
            if next(self._numbers) % round(COMPACTION_INTERVAL_S * WRITES_PER_S) == 0:
                self._client.compact(self._next_compaction, physical=False)
                self._next_compaction = revision
            time.sleep(max(0, began_s + (step + 1) / WRITES_PER_S - time.monotonic()))


def _mount_image(directory: Path, mounts: ExitStack) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    image = directory.with_suffix(".img")
    run_on_host("mkfs.ext4", "-q", "-N", "8192", "-E", "lazy_itable_init=0,lazy_journal_init=0", image, "8G")
    run_on_host("mount", "-o", "loop", image, directory)
    mounts.callback(run_on_host, "umount", "--lazy", directory)


def _written_and_archived_bytes(directory: Path) -> tuple[int, int]:
    run_on_host("sync", "--file-system", directory)
    written = disk_bytes_written(Path("/proc/diskstats").read_text(), directory.stat().st_dev)
    return written or 0, sum(path.stat().st_size for path in directory.rglob("*.changes*"))


def main(minutes: int = 10) -> None:
    """Print a Markdown table. ``minutes`` should be a multiple of five."""
    options = Options(heartbeat_ms=500, election_ms=5000, extra=("--snapshot-schedule=@yearly",))
    with (
        TemporaryDirectory(prefix="dqlite-archive-") as scratch,
        ExitStack() as mounts,
        Cluster(Dqlite(), len(VARIANTS) + 1, options=options, directory=Path(scratch)) as cluster,
    ):
        leader, *followers = cluster.members
        for member, flag in zip(followers, VARIANTS, strict=True):
            _mount_image(member.address.directory, mounts)
            member.command.append(flag)
        cluster.start().move_leader_to(leader)
        for _ in range(20):  # the log's small first segment must not end, and 16 MiB be zeroed, during the measurement
            leader.client.put(b"filler", os.urandom(100_000))
        load, readings = IdleLoad(leader.client), []
        for duration_s in (WARM_UP_S, 60 * minutes):
            load.run(duration_s)
            readings.append([_written_and_archived_bytes(member.address.directory) for member in followers])
    scale = DAY_S / (60 * minutes) / 1e6
    rows = [((new[0] - old[0]) * scale, (new[1] - old[1]) * scale) for old, new in zip(*readings, strict=True)]
    print("| Setting | Disk writes, MB a day | Increase | Archive, MB a day |\n|---|---|---|---|")
    for flag, (written, archived) in zip(VARIANTS, rows, strict=True):
        print(f"| `{flag}` | {written:,.0f} | {100 * (written / rows[0][0] - 1):.1f} % | {archived:.0f} |")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))

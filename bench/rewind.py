"""Time, requests and memory of ``snapshot rewind`` on a day's worth of archive files in a bucket.

bench/README.md describes the method.
"""

from __future__ import annotations

import json
import os
import subprocess
import time
import zipfile
import zlib
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from datetime import UTC, datetime
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from bench.counting_proxy import counting_proxy
from bench.failures import CannotMeasure
from bench.kubernetes_day import KubernetesKeyspace, checksums_in
from bench.measure import PROGRAM, STEP_TIMEOUT_S, wait_for_peak_mib
from bench.report import Result
from dqlite_py.backup.formats import snapshot_file
from dqlite_py.backup.storage import encryption
from dqlite_py.pb import rpc_pb2 as rpc
from harness.bucket import BUCKET, BucketServer, why_no_bucket
from harness.etcd_client import EtcdClient
from harness.ports import free_ports
from harness.processes import Cluster, ServerProcess

MAX_MEMORY_MB: Final = 200
PLAIN, ENCRYPTED = "plain", "encrypted"
INTERVAL_S: Final = 0.1  # stands for one minute
WRITERS: Final = 4
COMPACT_EVERY_MINUTES: Final = 5  # as kube-apiserver does
QUIET_S: Final = 2.0  # without writes on either side of the target, for the clock tolerance
POLL_S: Final = 1.0
STDERR_TAIL_BYTES: Final = 300


@dataclass(frozen=True)
class ArchiveSize:
    """The size of the cluster and of its archive."""

    cluster_bytes: int
    files: int
    writes_per_file: int


def why_not_measurable() -> str:
    """Return what this machine lacks for the benchmark; empty if nothing."""
    return why_no_bucket() or ("" if find_spec("pyrage") else "needs the Python package pyrage")


def measure(size: ArchiveSize, results: Result, log: Callable[[str], None]) -> None:
    """Build the archive and rewind it; ``results`` gets ``archive``, ``rewinds`` and ``failed``."""
    results["rewinds"] = []
    if reason := why_not_measurable():
        raise CannotMeasure(reason)
    began_s = time.monotonic()

    def progress(text: str) -> None:
        log(f"{time.monotonic() - began_s:4.0f} s  {text}")

    with (
        TemporaryDirectory(prefix="dqlite-rewind-") as scratch,
        BucketServer(Path(scratch, "bucket"), free_ports()) as bucket,
    ):
        keyspace = KubernetesKeyspace(size.cluster_bytes)
        with Cluster(size=1) as cluster:
            archiver = Archiver(cluster.start().members[0], bucket, keyspace, progress)
            results["archive"] = archiver.build(size)
        identity = _encrypt_copy(bucket, Path(scratch))
        progress("encrypted a copy of the archive")
        for prefix, flags in {PLAIN: [], ENCRYPTED: [f"--identity={identity}"]}.items():
            flags += [f"--dir=s3://{BUCKET}/{prefix}", f"--until={results['archive']['until']}"]
            row = {"archive": prefix} | _rewind(bucket, flags, keyspace.checksums)
            results["rewinds"].append(row)
            results["failed"] += [f"{prefix}: {problem}" for problem in problems(row)]
            progress(str(row))
    results["took_s"] = round(time.monotonic() - began_s)


def problems(row: Result) -> list[str]:
    """Return the requirements that a measured rewind misses."""
    found = []
    if row["wrong_keys"]:
        found.append(f"{row['wrong_keys']} keys differ from what was written")
    if row["peak_mb"] >= MAX_MEMORY_MB:
        found.append(f"peak memory was {row['peak_mb']} MB; the limit is {MAX_MEMORY_MB} MB")
    return found


# --- the archive ----------------------------------------------------------------------------------
class Archiver:
    """Makes a real server write a base snapshot and a day of changes into the bucket."""

    def __init__(
        self, server: ServerProcess, bucket: BucketServer, keyspace: KubernetesKeyspace, progress: Callable[[str], None]
    ) -> None:
        self._server = server
        self._bucket = bucket
        self._keyspace = keyspace
        self._progress = progress

    def build(self, size: ArchiveSize) -> Result:
        """Return the size of the archive, and the target time of the rewinds as ``until``."""
        for request in self._keyspace.initial_load():
            loaded = self._server.client.call(request, STEP_TIMEOUT_S).header.revision
        self._server.client.call(rpc.CompactionRequest(revision=loaded, physical=True), STEP_TIMEOUT_S)
        self._progress(f"loaded {len(self._keyspace.checksums):,} keys")
        self._restart_with_archiving()
        self._wait_until_recoverable(time.time())
        self._progress("the server has saved its base snapshot")
        before = self._server.client.status()
        minutes = self._write_day(size)
        after = self._server.client.status()
        time.sleep(QUIET_S)
        until = datetime.now(UTC)
        time.sleep(QUIET_S)
        self._server.client.put(b"written after the target", b"")
        self._wait_until_recoverable(time.time() - QUIET_S / 2)
        self._server.terminate(STEP_TIMEOUT_S)
        self._progress(f"wrote the changes of {minutes} minutes")
        objects = _objects(self._bucket, PLAIN)
        changes = [size for name, size in objects.items() if name.endswith(".changes")]
        return {
            "until": until.isoformat(),
            "database_mb": _mb(after.dbSize),
            "snapshot_mb": _mb(sum(objects.values()) - sum(changes)),
            "files": len(changes),
            "changes_mb": _mb(sum(changes)),
            "writes": after.header.revision - before.header.revision,
            "log_entries": after.raftIndex - before.raftIndex,
        }

    def _restart_with_archiving(self) -> None:
        self._server.terminate(STEP_TIMEOUT_S)
        variables = [f"{name}={value}" for name, value in self._bucket.environment().items()]
        flags = [f"--snapshot-dir=s3://{BUCKET}/{PLAIN}", f"--snapshot-changes={INTERVAL_S}s"]
        self._server.start(command=["env", *variables, *self._server.command, *flags])

    def _wait_until_recoverable(self, moment_s: float) -> None:
        command = [PROGRAM, "snapshot", "list", f"--dir=s3://{BUCKET}/{PLAIN}", "--windows"]
        environment = os.environ | self._bucket.environment()
        deadline = time.monotonic() + STEP_TIMEOUT_S
        while self._server.running and time.monotonic() < deadline:
            listed = subprocess.run([*command, "-o", "json"], env=environment, capture_output=True, check=False)
            if listed.returncode:
                raise CannotMeasure(f"snapshot list failed: {listed.stderr.decode()}")
            ends = [datetime.fromisoformat(row["until"]) for row in json.loads(listed.stdout)]
            if ends and max(ends).timestamp() >= moment_s:
                return
            time.sleep(POLL_S)
        raise CannotMeasure(f"the archive did not catch up: {self._server.log()[-STDERR_TAIL_BYTES:]!r}")

    def _write_day(self, size: ArchiveSize) -> int:
        """Write until there are enough files; return the number of simulated minutes.

        A machine that cannot write a minute's changes in one interval gets smaller files.
        """
        client, minutes = self._server.client, 0
        compact_revision = client.revision() + 1
        deadline = time.monotonic() + STEP_TIMEOUT_S
        with ThreadPoolExecutor(WRITERS) as pool:
            while (missing := size.files - self._archived_files()) > 0:
                if time.monotonic() > deadline:
                    raise CannotMeasure(f"{missing} files are missing after {STEP_TIMEOUT_S:g} s")
                recount_s = time.monotonic() + missing * INTERVAL_S
                while (began_s := time.monotonic()) < recount_s:
                    _write_minute(client, pool, self._keyspace, size.writes_per_file)
                    minutes += 1
                    if minutes % COMPACT_EVERY_MINUTES == 0:
                        client.compact(compact_revision, physical=False)
                        compact_revision = client.revision()
                    time.sleep(max(0.0, began_s + INTERVAL_S - time.monotonic()))
        return minutes

    def _archived_files(self) -> int:
        return sum(name.endswith(".changes") for name in _objects(self._bucket, PLAIN))


def _write_minute(client: EtcdClient, pool: ThreadPoolExecutor, keyspace: KubernetesKeyspace, writes: int) -> None:
    """Send changes from several threads; each key has one thread, which keeps its order."""
    queues: list[list[Any]] = [[] for _ in range(WRITERS)]
    for _ in range(writes):
        request = keyspace.next_change()
        queues[zlib.crc32(request.key) % WRITERS].append(request)

    def send(requests: Iterable[Any]) -> None:
        for request in requests:
            client.call(request, STEP_TIMEOUT_S)

    list(pool.map(send, queues))


def _objects(bucket: BucketServer, prefix: str) -> dict[str, int]:
    """Return the size of each object under a prefix, by its name without the prefix."""
    with closing(bucket.client()) as client:
        pages = client.get_paginator("list_objects_v2").paginate(Bucket=BUCKET, Prefix=f"{prefix}/")
        return {
            item["Key"].removeprefix(f"{prefix}/"): item["Size"] for page in pages for item in page.get("Contents", ())
        }


def _encrypt_copy(bucket: BucketServer, scratch: Path) -> Path:
    """Copy the archive with the server's encryption; return the file with the private key."""
    import pyrage

    identity = pyrage.x25519.Identity.generate()
    recipients = encryption.parse_recipients(str(identity.to_public()))
    outbox = scratch / "outbox"
    outbox.mkdir()
    with closing(bucket.client()) as client:
        for name in _objects(bucket, PLAIN):
            target = outbox / f"{name}{encryption.ENCRYPTED_SUFFIX}"
            with closing(client.get_object(Bucket=BUCKET, Key=f"{PLAIN}/{name}")["Body"]) as body:
                if name.endswith(snapshot_file.SNAPSHOT_SUFFIX):  # this also writes the snapshot's sidecar
                    snapshot_file.store_snapshot_stream(str(target), body.iter_chunks(1 << 20), recipients=recipients)
                elif name.endswith(".changes"):
                    target.write_bytes(encryption.encrypt_bytes(body.read(), recipients))
            for path in list(outbox.iterdir()):
                client.upload_file(str(path), BUCKET, f"{ENCRYPTED}/{path.name}")
                path.unlink()
    (scratch / "identity").write_text(f"{identity}\n")
    return scratch / "identity"


# --- the rewind -----------------------------------------------------------------------------------
def _rewind(bucket: BucketServer, flags: list[str], expected: Mapping[bytes, int]) -> Result:
    """Measure one rewind, and compare its result with the model."""
    with TemporaryDirectory(prefix="dqlite-rewind-") as scratch:
        output, log = Path(scratch, "rewound.zip"), Path(scratch, "log")
        with counting_proxy(bucket.port) as traffic, log.open("wb") as log_file:
            environment = os.environ | bucket.environment(endpoint=traffic.url)
            command = [PROGRAM, "snapshot", "rewind", str(output), *flags]
            began_s = time.monotonic()
            process = subprocess.Popen(command, env=environment, stdout=log_file, stderr=log_file)
            try:
                peak_mib = wait_for_peak_mib(process)
            finally:
                process.kill()
                process.wait()
            taken_s = time.monotonic() - began_s
        if process.returncode:
            raise CannotMeasure(f"snapshot rewind failed: {log.read_text()[-STDERR_TAIL_BYTES:]}")
        with zipfile.ZipFile(output) as snapshot:
            actual = checksums_in(Path(snapshot.extract("etcd.sqlite", scratch)))
    return {
        "taken_s": round(taken_s, 1),
        "requests": traffic.requests,
        "downloaded_mb": _mb(traffic.response_bytes),
        "peak_mb": _mb(peak_mib << 20),
        "keys": len(actual),
        "wrong_keys": len({key for key, _ in actual.items() ^ expected.items()}),
    }


def _mb(size_bytes: int) -> float:
    return round(size_bytes / 1e6, 1)


def markdown(results: Result) -> str:
    """Format the results as a Markdown report."""
    lines = [f"# Rewind from a bucket, {results['when']}", ""]
    lines += [f"`{results['command']}` on {results['machine']}: {results['settings']}.", ""]
    if "archive" in results:
        text = (
            "The database has {database_mb:,.0f} MB and its base snapshot {snapshot_mb:,.0f} MB."
            " The archive has {files:,} files with {changes_mb:,.0f} MB, which hold {writes:,}"
            " writes in {log_entries:,} log entries."
        )
        lines += [text.format_map(results["archive"]), ""]
    lines += [
        "| archive | time, s | requests | downloaded, MB | peak memory, MB | keys | wrong keys |",
        "|---|---:|---:|---:|---:|---:|---:|",
    ]
    row = (
        "| {archive} | {taken_s:g} | {requests:,} | {downloaded_mb:,.0f} | {peak_mb:.0f} | {keys:,} | {wrong_keys:,} |"
    )
    lines += map(row.format_map, results["rewinds"])
    if results["failed"]:
        lines += ["", "## Failures", "", *(f"- {line}" for line in results["failed"])]
    return "\n".join(lines) + "\n"

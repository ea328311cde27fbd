"""Real servers on small file systems that another program fills.

Run as ``python -m tests.replica.full_disk_scenes SCENE FILE_SYSTEM SIZE DIRECTORY`` in a new
mount namespace, so that the file systems disappear with it. The servers' logs are on them too.
"""

from __future__ import annotations

import errno
import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from random import Random

import dqlite_py
from harness.etcd_client import RpcFailed
from harness.processes import Cluster, ServerProcess, eventually, run
from harness.products import Dqlite, Options

CANNOT_MOUNT = 77  # exit code
DISK_BYTES = 200 << 20
_TIMEOUT_S = 60.0
_KEYS = 60
_ROWS = 20  # of 1 MB each


def _mount(file_system: str, path: Path) -> None:
    path.mkdir(parents=True)
    commands = [["mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "tmpfs", str(path)]]
    if file_system == "ext4":
        image = path.with_suffix(".image")
        with image.open("wb") as file:
            file.truncate(DISK_BYTES)
        commands = [
            ["mkfs.ext4", "-q", "-m", "0", "-b", "4096", str(image)],
            ["mount", "-o", "loop", str(image), str(path)],
        ]
    for command in commands:
        if subprocess.run(command, check=False).returncode:
            sys.exit(CANNOT_MOUNT)


def _free_bytes(member: ServerProcess) -> int:
    found = os.statvfs(member.address.directory)
    return found.f_bavail * found.f_frsize


def _fill(member: ServerProcess, leaving_bytes: int = 0) -> None:
    """Append to a file until the disk is full, or has only ``leaving_bytes`` left."""
    with (member.address.directory / "filler").open("ab", buffering=0) as file:
        for step_bytes in (1 << 20, 4096, 1):
            try:
                while not leaving_bytes or _free_bytes(member) > leaving_bytes:
                    file.write(bytes(step_bytes))
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise


@contextmanager
def _filled(cluster: Cluster) -> Iterator[None]:
    """Fill all disks, and keep consuming any space that is freed."""
    stop = threading.Event()

    def keep_filling() -> None:
        while not stop.wait(0.02):
            for member in cluster.members:
                _fill(member)

    for member in cluster.members:
        _fill(member)
    thread = threading.Thread(target=keep_filling)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()
        for member in cluster.members:
            (member.address.directory / "filler").unlink()


def _value(number: int) -> bytes:
    return Random(number).randbytes(20_000)


def _connect(cluster: Cluster) -> closing[dqlite_py.Connection]:
    url = f"dqlite://{','.join(cluster.endpoints)}/app?create=true"
    return closing(dqlite_py.connect(url, autocommit=True, timeout_s=_TIMEOUT_S))


def _populate(cluster: Cluster) -> None:
    for member in cluster.members:
        raft = member.address.data_dir / "raft"
        eventually((raft / "reserve.tmp").exists, "the reserve", _TIMEOUT_S)
    with _connect(cluster) as connection:
        connection.execute("CREATE TABLE t(a)")
        for _ in range(_ROWS):
            connection.execute("INSERT INTO t VALUES(randomblob(1000000))")
    for number in range(_KEYS):
        cluster.members[0].client.put(b"key %02d" % number, _value(number))


def _assert_serves(cluster: Cluster, deleted: int) -> None:
    """Delete one more key, and read the others and the rows through every member."""
    first = cluster.members[0]
    eventually(lambda: first.client.delete(b"key %02d" % deleted), "a delete", _TIMEOUT_S)
    expected = {b"key %02d" % number: _value(number) for number in range(deleted + 1, _KEYS)}
    for member in cluster.members:
        found = eventually(lambda m=member: m.client.prefix(b"key "), "a read", _TIMEOUT_S)
        assert {pair.key: pair.value for pair in found.kvs} == expected
    with _connect(cluster) as connection:
        assert connection.execute("SELECT count(*) FROM t").fetchall() == [(_ROWS,)]


def _command(cluster: Cluster, *arguments: str) -> subprocess.CompletedProcess[str]:
    program = str(Path(sys.executable).parent / "dqlite-py")
    return run([program, *arguments, "--endpoints", cluster.endpoints[0]], _TIMEOUT_S)


def _database_bytes(member: ServerProcess) -> int:
    with suppress(FileNotFoundError):
        return sum(path.stat().st_size for path in member.address.data_dir.glob("db/*/app-*"))
    return DISK_BYTES  # a file was removed meanwhile


def all_disks_full(cluster: Cluster) -> None:
    """Servers delete, restart, compact and drop with no byte free, and then recover unaided."""
    _populate(cluster)
    with _filled(cluster):
        _assert_serves(cluster, 0)
        for deleted, stop in enumerate((ServerProcess.kill, ServerProcess.terminate), 1):
            for member in cluster.members:
                assert member.running
                assert stop(member) in (None, 0)
            for member in cluster.members:
                member.hang_up()
                member.start(wait=False)  # the "ready" line cannot be logged on a full disk
            _assert_serves(cluster, deleted)
        client = cluster.members[0].client
        client.compact(client.revision())
        dropped = _command(cluster, "sql", "etcd", ".drop app")
        assert dropped.returncode == 0, dropped.stderr
        for member in cluster.members:
            eventually(lambda m=member: _database_bytes(m) < 1 << 20, "a freed file", _TIMEOUT_S)
    eventually(lambda: client.put(b"resumed", b"yes"), "a put", _TIMEOUT_S)
    assert all(member.running for member in cluster.members)


def filled_under_writes(cluster: Cluster) -> None:
    """The disks fill while keys are put; no server exits, and no acknowledged key is lost."""
    _populate(cluster)
    client, acknowledged = cluster.members[0].client, []
    with _filled(cluster):
        for number in range(300):
            with suppress(RpcFailed):
                client.put(b"more %d" % number, _value(number), timeout_s=2.0)
                acknowledged.append(number)
        _assert_serves(cluster, 0)
    eventually(lambda: client.put(b"resumed", b"yes"), "a put", _TIMEOUT_S)
    for member in cluster.members:
        assert member.running
        assert all(member.client.get(b"more %d" % key) == _value(key) for key in acknowledged)


def snapshot_on_a_nearly_full_disk(cluster: Cluster) -> None:
    """A snapshot is saved or refused, however little space is left."""
    _populate(cluster)
    member, path = cluster.members[0], cluster.directory / "saved.zip"
    for leaving_mib in (80, 50, 20, 1, 0):
        _fill(member, leaving_mib << 20)
        for where in ([str(path)], ["--dir", str(member.address.directory / "backups")]):
            saved = _command(cluster, "snapshot", "save", *where)
            assert "Traceback" not in saved.stderr, saved.stderr
            assert member.running
            path.unlink(missing_ok=True)
    assert saved.returncode != 0
    for file in (member.address.directory / "filler", *member.address.directory.glob("backups/*")):
        file.unlink()
    saved = _command(cluster, "snapshot", "save", str(path))
    assert saved.returncode == 0, saved.stderr
    _assert_serves(cluster, 0)


SCENES = {scene.__name__: scene for scene in (all_disks_full, filled_under_writes, snapshot_on_a_nearly_full_disk)}


def main(scene: str, file_system: str, size: str, directory: str) -> None:
    options = Options(snapshot_count=40, heartbeat_ms=200, election_ms=2000)
    with Cluster(Dqlite(), int(size), options=options, directory=Path(directory)) as cluster:
        for member in cluster.members:
            _mount(file_system, member.address.directory)
            if scene == filled_under_writes.__name__:  # backups go to the same disk
                member.command += ["--snapshot-changes", "1s", "--snapshot-schedule", "* * * * *"]
        SCENES[scene](cluster.start())


if __name__ == "__main__":
    main(*sys.argv[1:])

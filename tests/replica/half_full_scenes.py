"""Real servers that catch up on disks without room for a second copy of their data.

Run as ``python -m tests.replica.half_full_scenes SCENE SEED DIRECTORY`` in a new mount namespace.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import threading
import urllib.request
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from random import Random

import dqlite_py
from harness.etcd_client import RpcFailed
from harness.mixed_versions import released_server, runs_as
from harness.processes import Cluster, eventually, run
from harness.products import Options
from harness.trimming import trim_log
from tests.replica.full_disk_scenes import CANNOT_MOUNT

MIB = 1 << 20
_TIMEOUT_S = 240.0


def _mount(member, options):
    member.address.directory.mkdir(parents=True, exist_ok=True)
    if subprocess.run(
        ["mount", "-t", "tmpfs", "-o", options, "tmpfs", member.address.directory], check=False
    ).returncode:
        sys.exit(CANNOT_MOUNT)


def _leave_free(member, free_bytes):
    _mount(member, f"remount,size={shutil.disk_usage(member.address.directory).used + free_bytes}")


def _sql(member, statement, **options):
    url = f"dqlite://{member.address.client}/app{'' if options else '?create=true'}"
    with closing(dqlite_py.connect(url, autocommit=True, timeout_s=_TIMEOUT_S, **options)) as connection:
        return connection.execute(statement).fetchall()


def _load(member, size_mib):
    _sql(member, "CREATE TABLE IF NOT EXISTS t(a)")
    for _ in range(size_mib // 2):
        _sql(member, f"INSERT INTO t VALUES(randomblob({MIB})), (randomblob({MIB}))")
    trim_log(member)


def _command(member, *arguments):
    return run([sys.executable, "-m", "dqlite_py", *arguments, "--endpoints", member.address.client], _TIMEOUT_S)


def _assert_same_rows(members):
    query = "SELECT rowid, substr(a, 1, 8), substr(a, -8) FROM t"
    for member in members:
        eventually(member.client.revision, f"{member.name} has caught up", _TIMEOUT_S)
    first, *others = (_sql(member, query, consistency="local") for member in members)
    assert first
    assert all(rows == first for rows in others)


@contextmanager
def _writing(member, acknowledged):
    stop = threading.Event()

    def write():
        for number in range(20_000):
            with suppress(RpcFailed, dqlite_py.OperationalError):
                member.client.put(b"load %d" % number, b"x" * 500, timeout_s=2.0)
                acknowledged.add(b"load %d" % number)
                if number % 40 == 0:
                    _sql(member, f"UPDATE t SET a = randomblob({MIB}) WHERE rowid = {1 + number % 97}")
            if stop.wait(0.01):
                return

    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def _received_bytes(member):
    with suppress(FileNotFoundError):
        return sum(path.stat().st_size for path in member.address.data_dir.glob("db/2/*.sqlite"))
    return 0


def join_with_kills(cluster, rng, size_mib=300):
    """A server joins under load while the leader's data fills 80 % of its disk, and each side is killed once."""
    leader, joiner, _ = cluster.members
    leader.start()
    _load(leader, size_mib)
    _leave_free(leader, shutil.disk_usage(leader.address.directory).used // 4)
    acknowledged = set()
    with _writing(leader, acknowledged):
        joiner.start(wait=False)
        for victim, share in zip(
            rng.sample([leader, joiner], 2), (rng.uniform(0, 0.3), rng.uniform(0.5, 0.9)), strict=True
        ):
            goal_bytes = share * size_mib * MIB
            eventually(lambda goal=goal_bytes: _received_bytes(joiner) > goal, "a part of the snapshot", _TIMEOUT_S)
            victim.restart(wait=False)
        joiner.wait_ready(_TIMEOUT_S)
    _assert_same_rows([leader, joiner])
    assert set() < acknowledged <= {pair.key for pair in joiner.client.prefix(b"load ").kvs}


def overwrite_after_refusal(cluster, _rng):
    """A member is refused with a remedy, and then overwrites its databases while it is needed for the quorum."""
    leader, other, away = cluster.start().members
    _load(leader, 40)
    cluster.wait_same_revision()
    away.terminate()
    leader.restart()  # it retains its log for a minute after a join
    cluster.move_leader_to(leader)
    _load(leader, 80)
    _leave_free(leader, 100 * MIB)
    _leave_free(away, 40 * MIB)
    away.start(wait=False)
    for member in (leader, away):
        member.wait_log(b"cannot catch up", _TIMEOUT_S)
    status = _command(leader, "status", "--cluster")
    assert status.returncode == 1
    assert "MiB on the disk of n3" in status.stderr, status.stderr
    other.kill()
    _leave_free(away, 115 * MIB)
    away.wait_log(b"overwriting", _TIMEOUT_S)
    leader.pause()
    with urllib.request.urlopen(f"{away.address.client_url}/livez", timeout=_TIMEOUT_S) as response:
        assert response.status == 200  # a liveness probe must not restart the transfer
    leader.resume()
    _assert_same_rows([leader, away])
    saved = _command(leader, "snapshot", "save", str(cluster.directory / "saved.zip"))
    assert saved.returncode == 0, saved.stderr


def previous_release(cluster, _rng):
    """The previous release receives a snapshot, and then sends one to a member that must overwrite its databases."""
    new, other, old = cluster.members
    runs_as(cluster, old, released_server())
    new.start()
    _load(new, 100)
    _leave_free(new, 90 * MIB)
    other.start(wait=False)
    old.start(wait=False)
    _assert_same_rows(cluster.members)
    cluster.move_leader_to(old)
    new.terminate()
    _load(old, 4)
    _leave_free(old, 90 * MIB)
    _leave_free(new, 90 * MIB)
    new.start(wait=False)
    new.wait_log(b"overwriting", _TIMEOUT_S)
    _assert_same_rows(cluster.members)
    assert cluster.wait_leader() is old


def full_joiner(cluster, _rng):
    """A server with a full disk stays a learner, so that writes continue, and is promoted once it has space."""
    leader, joiner, _ = cluster.members
    leader.start()
    filler = joiner.address.directory / "filler"
    _mount(joiner, "remount,size=256m")
    with filler.open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, 206 * MIB)
    joiner.start(wait=False)
    for member in (leader, joiner):
        member.wait_log(b"stays a learner", _TIMEOUT_S)
    leader.client.put(b"still", b"accepted")
    filler.unlink()
    joiner.wait_ready(_TIMEOUT_S)
    assert joiner.client.get(b"still") == b"accepted"


SCENES = {scene.__name__: scene for scene in (join_with_kills, overwrite_after_refusal, previous_release, full_joiner)}


def main(scene, seed, directory):
    options = Options(snapshot_count=40, heartbeat_ms=200, election_ms=3000, extra=("--snapshot-catchup-entries=10",))
    with Cluster(options=options, directory=Path(directory)) as cluster:
        for member in cluster.members:
            _mount(member, "size=1g")
        SCENES[scene](cluster, Random(seed))


if __name__ == "__main__":
    main(*sys.argv[1:])

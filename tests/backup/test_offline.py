"""Snapshots from the data directories of stopped servers."""

from __future__ import annotations

import json
import os
import random
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from dqlite_py.backup import offline
from dqlite_py.backup.formats.snapshot_file import SnapshotFileReader, open_immutable
from dqlite_py.cli.main import main
from dqlite_py.errors import DataDirInUse
from dqlite_py.lib.system.disk import OsDisk
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.raft import HardState
from dqlite_py.replica.journal import manifest as manifests
from dqlite_py.replica.journal.log_writer import AppendBatch
from dqlite_py.replica.journal.raft_storage import RaftStorage
from harness import released
from harness.etcd_client import RpcFailed
from harness.mixed_versions import released_server
from harness.processes import Cluster
from harness.products import Dqlite, Options
from harness.released import FIRST, SECOND, THIRD

pytestmark = pytest.mark.process
LONG = pytest.mark.long
WARNING_PREFIX = "dqlite-py: "
INSERTER = """
import sys, dqlite_py
app = dqlite_py.connect(sys.argv[1], create=True, autocommit=True)
app.execute("CREATE TABLE t(value)")
for line in sys.stdin:
    print(app.execute("INSERT INTO t VALUES(?)", (bytes.fromhex(line),)).rowcount, flush=True)
"""


@contextmanager
def inserter(cluster: Cluster, release: str) -> Iterator[Callable[[bytes], None]]:
    """Yield a function that adds a row to ``app.t`` with the driver of the cluster's release."""
    command = [sys.executable, "-c", INSERTER, f"dqlite://{cluster.endpoints[0]}/app"]
    environment = {**os.environ, **(released.environment(release) if release else {})}
    with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as driver:

        def insert(value: bytes) -> None:
            print(value.hex(), file=driver.stdin, flush=True)
            assert driver.stdout.readline() == "1\n"

        yield insert


def files_of(directory: Path) -> dict[Path, tuple[int, bytes]]:
    return {
        path: (path.stat().st_mtime_ns, path.read_bytes() if path.is_file() else b"")
        for path in (directory, *directory.rglob("*"))
    }


def rows_in(path: str, name: str, query: str) -> list[tuple[object, ...]]:
    with SnapshotFileReader(path) as snapshot:
        (saved,) = (one for one in snapshot.manifest.databases if one.name == name)
        snapshot.extract(saved, f"{path}.{name}")
    with open_immutable(f"{path}.{name}") as connection:
        return list(connection.execute(query))


@pytest.mark.core
@pytest.mark.parametrize(
    ("size", "release"),
    [(1, ""), *(pytest.param(*case, marks=LONG) for case in ((3, ""), (1, FIRST), (1, SECOND), (1, THIRD)))],
)
@pytest.mark.parametrize("seed", [0, pytest.param(1, marks=pytest.mark.long)])
def test_a_stopped_member_gives_a_snapshot_and_stays_unchanged(
    tmp_path: Path, size: int, release: str, seed: int
) -> None:
    rng, path = random.Random(seed), str(tmp_path / "offline.zip")
    product = released_server(release) if release else Dqlite()
    with Cluster(product, size, options=Options(extra=("--snapshot-count=20",))) as cluster:
        member = cluster.start().members[0]
        data = member.address.data_dir
        values = [rng.randbytes(rng.randrange(1, 9000)) for _ in range(rng.randrange(5, 60))]
        with inserter(cluster, release) as insert:
            for number, value in enumerate(values):
                member.client.put(b"%03d" % number, value)
                insert(value)
        with pytest.raises(DataDirInUse):
            offline.save_offline_snapshot(str(data), path)
        if size == 1:
            member.kill()
        else:
            member.terminate()
        before = files_of(data)
        manifest = offline.save_offline_snapshot(str(data), path)
        assert files_of(data) == before
    assert manifest.origin.stale is (size > 1)
    expected = [(value,) for value in values]
    assert rows_in(path, "etcd", "SELECT value FROM revisions ORDER BY key") == expected
    assert rows_in(path, "app", "SELECT value FROM t") == expected


@pytest.mark.parametrize(
    ("size", "stop", "release"),
    [
        (2, "kill", ""),
        pytest.param(2, "terminate", "", marks=LONG),
        pytest.param(3, "kill", "", marks=LONG),
        pytest.param(2, "terminate", THIRD, marks=LONG),
        pytest.param(3, "kill", SECOND, marks=LONG),
    ],
)
@pytest.mark.parametrize("seed", [0, pytest.param(1, marks=pytest.mark.long)])
def test_the_snapshot_of_every_member_has_the_writes_that_it_served(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], size: int, stop: str, release: str, seed: int
) -> None:
    rng = random.Random(seed)
    values = [rng.randbytes(rng.randrange(1, 9000)) for _ in range(rng.randrange(1, 25))]
    with Cluster(released_server(release) if release else Dqlite(), size) as cluster:
        members = cluster.start().members
        with inserter(cluster, release) as insert:
            for number, value in enumerate(values):
                insert(value)
                rng.choice(members).client.put(b"%03d" % number, value)
        for member in members:
            assert member.client.get(b"%03d" % (len(values) - 1)) == values[-1]
        for member in rng.sample(members, size):
            getattr(member, stop)()
        for member in members:
            path = str(tmp_path / f"{member.address.name}.zip")
            capsys.readouterr()
            assert main(["snapshot", "save", path, f"--data-dir={member.address.data_dir}", "-o", "json"]) == 0
            printed = capsys.readouterr()
            (row,) = json.loads(printed.out)
            assert rows_in(path, "etcd", "SELECT value FROM revisions ORDER BY key") == [(one,) for one in values]
            assert rows_in(path, "app", "SELECT value FROM t") == [(one,) for one in values]
            assert row["stale"] is (size > 2)
            assert f"index {row['index']}" in printed.err
            assert main(["snapshot", "restore", path, f"--data-dir={path}.restored"]) == 0
            assert WARNING_PREFIX not in printed.err + capsys.readouterr().err


def test_an_orderly_stop_records_what_was_committed(tmp_path: Path) -> None:
    with Cluster(size=2) as cluster:
        cluster.start()
        leader = cluster.wait_leader()
        (follower,) = (member for member in cluster.members if member is not leader)
        follower.client.put(b"key", b"acknowledged")
        follower.terminate()
        with pytest.raises(RpcFailed):
            leader.client.put(b"key", b"without a quorum", timeout_s=0.5)
        leader.kill()
        confirmed, unconfirmed = (
            offline.save_offline_snapshot(str(member.address.data_dir), str(tmp_path / "offline.zip")).origin
            for member in (follower, leader)
        )
    assert confirmed.unconfirmed_entries == 0
    assert unconfirmed.index - unconfirmed.unconfirmed_entries <= confirmed.index


@LONG
def test_the_snapshot_of_a_removed_member_comes_with_a_warning(tmp_path: Path) -> None:
    warnings: list[str] = []
    with Cluster(size=2) as cluster:
        kept, removed = cluster.start().members
        kept.client.call(rpc.MemberRemoveRequest(ID=removed.client.status().header.member_id))
        removed.wait_exit()
        path = str(tmp_path / "offline.zip")
        manifest = offline.save_offline_snapshot(str(removed.address.data_dir), path, warn=warnings.append)
    assert manifest.origin.stale
    assert len(warnings) == 1


def test_the_only_voter_has_committed_its_whole_log(tmp_path: Path) -> None:
    with Cluster(size=1) as cluster:
        (member,) = cluster.start().members
        member.client.put(b"key", b"acknowledged")
        member.kill()
        disk, data = OsDisk(), str(member.address.data_dir)
        manifest = manifests.load(disk, data)
        assert manifest is not None
        with closing(RaftStorage.open(disk, f"{data}/raft", manifest)) as storage:
            state = storage.initial_state()[0]
            # As after a crash before the commit index of the last entry was stored.
            lagging = HardState(state.term, state.vote, storage.last_index() - 1)
            storage.write((AppendBatch([], lagging),))
        offline.save_offline_snapshot(data, path := str(tmp_path / "offline.zip"))
    assert rows_in(path, "etcd", "SELECT value FROM revisions") == [(b"acknowledged",)]

"""A start that fails writes less than 1 MB, because a supervisor repeats it without end."""

from __future__ import annotations

import json
import os
import shutil
import socket
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from dqlite_py.lib.system.disk import OsDisk
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.replica.journal import manifest as manifests
from dqlite_py.replica.journal.raft_storage import RaftStorage
from harness.processes import Cluster, ServerProcess, eventually
from harness.products import Dqlite, Options
from tests.backup.ephemeral_servers import options, stop_and_lose_data
from tests.cluster.bootstrapping import WITHIN_S, bring_up
from tests.kit.requirements import MOUNTS

pytestmark = [pytest.mark.process, pytest.mark.dqlite_only]
MAX_WRITTEN_BYTES = 1_000_000
SHORT_LOG = "--snapshot-count=50", "--snapshot-catchup-entries=25"


def assert_fails_cheaply(server: ServerProcess, named: object, *flags: str) -> None:
    """Start a server that must exit with a last line that contains ``named``, and count its writes."""
    server.may_fork, server.environment = False, {"PYTHONDONTWRITEBYTECODE": "1"}
    server.start(wait=False, command=[*server.command, *flags])
    eventually(lambda: os.waitid(os.P_PID, server.pid, os.WEXITED | os.WNOWAIT | os.WNOHANG), "the exit", WITHIN_S)
    written_bytes = int(Path(f"/proc/{server.pid}/io").read_text().split("wchar:")[1].split()[0])
    reason = server.log().decode().splitlines()[-1]
    print(written_bytes, "bytes:", reason)
    assert server.wait_exit() != 0
    assert str(named) in reason
    assert written_bytes < MAX_WRITTEN_BYTES


def fill(server: ServerProcess, count: int = 3) -> None:
    for number in range(count):
        server.client.put(b"k%d" % number, Random(number).randbytes(1_200_000))


def manifest_of(server: ServerProcess) -> manifests.LogManifest:
    manifest = manifests.load(OsDisk(), str(server.address.data_dir))
    assert manifest is not None
    return manifest


def stored_term(server: ServerProcess) -> int:
    with closing(RaftStorage.open(OsDisk(), f"{server.address.data_dir}/raft", manifest_of(server))) as storage:
        return storage.initial_state()[0].term


def damage(path: Path, offset: int) -> None:
    content = bytearray(path.read_bytes())
    content[offset] ^= 0xFF
    path.write_bytes(content)


@pytest.fixture
def killed() -> Iterator[ServerProcess]:
    """A sole voter whose log ends with a batch of more than 1 MB. The test must not change its term."""
    with Cluster(Dqlite(), size=1, options=Options(extra=SHORT_LOG)) as cluster:
        (server,) = cluster.start().members

        def is_trimmed() -> bool:
            server.client.put(b"age", b"")
            return manifest_of(server).index > 10

        eventually(is_trimmed, "a trimmed log", WITHIN_S)
        fill(server)
        term = server.client.status().raftTerm
        server.kill()
        yield server
        assert stored_term(server) == term


def test_an_unusable_address_or_setting_is_found_before_the_log_is_opened(
    killed: ServerProcess, tmp_path: Path
) -> None:
    own, missing = killed.address, tmp_path / "missing" / "file"
    for port in (own.client_port, own.peer_port, own.metrics_port):
        with socket.create_server(("127.0.0.1", port)):
            assert_fails_cheaply(killed, port)
    assert_fails_cheaply(killed, missing, f"--listen-client-urls=http://{own.client},unix://{missing}")
    tls = f"--listen-client-urls=https://{own.client}", f"--cert-file={missing}", f"--key-file={missing}"
    assert_fails_cheaply(killed, missing, *tls)
    assert_fails_cheaply(killed, missing, f"--sql-extension={missing}")


def test_an_embedded_node_with_a_taken_port_writes_little(killed: ServerProcess) -> None:
    own = killed.address
    urls = f"listen_client_urls='http://{own.client}', listen_peer_urls='http://127.0.0.1:{own.peer_port}'"
    killed.command = [sys.executable, "-c", f"import dqlite_py; dqlite_py.Node('{own.data_dir}', {urls}).start()"]
    with socket.create_server(("127.0.0.1", own.client_port)):
        assert_fails_cheaply(killed, own.client_port)


def test_a_damaged_file_is_found_before_the_log_is_repaired(killed: ServerProcess) -> None:
    for pattern, offset in (("manifest", 30), ("raft/*.seg", 530), ("db/*/etcd.base", 20), ("db/*/etcd.sqlite", 3)):
        path = min(killed.address.data_dir.glob(pattern))
        damage(path, offset)
        assert_fails_cheaply(killed, path)
        damage(path, offset)


@pytest.mark.parametrize("name", ["etcd.base", "etcd.sqlite"])
def test_damage_that_only_the_replay_finds_starts_no_term(name: str) -> None:
    with Cluster(Dqlite(), size=1) as cluster:
        (server,) = cluster.start().members
        fill(server)
        assert server.terminate() == 0
        term, path = stored_term(server), min(server.address.data_dir.glob(f"db/*/{name}"))
        damage(path, 3)  # the log still has the entry that creates this database
        assert_fails_cheaply(server, path)
        assert stored_term(server) == term


@pytest.mark.parametrize("flags", [(), ("--witness",), ("--replica",)], ids=["voter", "witness", "replica"])
def test_a_member_that_the_cluster_refuses_writes_little(flags: tuple[str, ...]) -> None:
    with Cluster(Dqlite()) as cluster:
        first, second, refused = cluster.members
        refused.command += flags
        refused.ready_text = b"this witness votes" if "--witness" in flags else refused.ready_text
        bring_up(first, second)
        assert_fails_cheaply(refused, "token", "--token=another-secret-of-some-length")
        bring_up(refused)
        fill(first)
        assert refused.terminate() == 0
        with socket.create_server(("127.0.0.1", refused.address.peer_port)):
            assert_fails_cheaply(refused, refused.address.peer_port)
        member_id = json.loads((refused.address.data_dir / "identity.json").read_text())["member_id"]
        eventually(lambda: first.client.call(rpc.MemberRemoveRequest(ID=int(member_id, 16))), "the removal", WITHIN_S)
        assert_fails_cheaply(refused, "removed")


def test_a_member_with_an_older_copy_of_its_data_writes_little(tmp_path: Path) -> None:
    with Cluster(Dqlite()) as cluster:
        leader = cluster.start().wait_leader()
        outdated = next(one for one in cluster.members if one is not leader)
        fill(leader)
        assert outdated.terminate() == 0
        shutil.copytree(outdated.address.data_dir, tmp_path / "copy")
        outdated.start()
        fill(leader)
        cluster.wait_same_revision()
        stop_and_lose_data(outdated)
        shutil.copytree(tmp_path / "copy", outdated.address.data_dir)
        assert_fails_cheaply(outdated, "older")


@pytest.mark.requires(MOUNTS)
@pytest.mark.parametrize("is_encrypted", [False, True], ids=["plain", "encrypted"])
def test_a_restore_that_cannot_succeed_unpacks_nothing(is_encrypted: bool, tmp_path: Path) -> None:
    from pyrage import x25519

    backups, disk, key = tmp_path / "backups", tmp_path / "disk", x25519.Identity.generate()
    for directory in (backups, disk):
        directory.mkdir()
    (tmp_path / "key").write_text(str(key))
    with Cluster(Dqlite(), size=1, options=options(backups)) as cluster:
        (server,) = cluster.members
        server.command += [f"--snapshot-recipients={key.to_public()}"] * is_encrypted
        bring_up(server)
        fill(server, 20)
        stop_and_lose_data(server)
        if is_encrypted:
            assert_fails_cheaply(server, "encrypted")
            server.command.append(f"--restore-identity={tmp_path}/key")

        # The snapshot is tiny, so only the archived changes show that the data needs 24 MB.
        mounting = "unshare", "--mount", "sh", "-c", f'mount -t tmpfs -o size=$0 tmpfs {disk} && exec "$@"'
        server.launcher = *mounting, "20m"
        assert_fails_cheaply(server, backups, f"--data-dir={disk}/member")
        server.launcher = *mounting, "30m"  # enough for one copy
        server.start(wait=False, command=[*server.command, f"--data-dir={disk}/member"])
        server.wait_log(b"created a cluster", WITHIN_S)
        server.kill()

        server.launcher = ()
        bring_up(server)
        stop_and_lose_data(server)
        newest = max(backups.glob("*.zip.age" if is_encrypted else "*.zip"), key=os.path.getmtime)
        damage(newest, -100_000)
        assert_fails_cheaply(server, newest)

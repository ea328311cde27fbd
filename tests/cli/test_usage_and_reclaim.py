"""``usage`` explains a full keyspace, and ``reclaim`` makes it writable again."""

from __future__ import annotations

import json
import os
import re
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from dqlite_py.admin.remote.rpc import ServerConnection
from dqlite_py.cli.main import main
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.pb.usage_pb2 import ScanUsageRequest
from harness.etcd_client import RpcFailed
from harness.processes import Cluster, ServerProcess, eventually
from harness.products import Options
from tests.kit.clients.users import UserClient, enable_auth_with_users
from tests.kit.fakes.single_etcd import op_put
from tests.kit.requirements import MOUNTS

pytestmark = pytest.mark.process

QUOTA_BYTES = 2 << 20
OPTIONS = Options(extra=(f"--quota-backend-bytes={QUOTA_BYTES}", "--bcrypt-cost=4"))
SECRETS = b"/registry/secrets/shop/"
VALUE = b"hunter2!" * 5000
Command = Callable[..., str]


@pytest.fixture
def server() -> Iterator[ServerProcess]:
    with Cluster(size=1, options=OPTIONS) as cluster:
        yield cluster.start().members[0]


@pytest.fixture
def cli(capsys: pytest.CaptureFixture[str]) -> Command:
    """Run a command, check its exit code and that it prints only safe text, and return that text."""

    def run(server: ServerProcess | None, *words: str, code: int = 0) -> str:
        exit_code = main([*words, *([f"--endpoints={server.address.client}"] if server else [])])
        out, err = capsys.readouterr()
        assert exit_code == code, err
        assert "hunter2" not in out + err
        assert "etcdctl" not in out + err
        assert (out + err).replace("\n", "").isprintable()
        return out if "-ojson" in words else out + err

    return run


def fill(server: ServerProcess, keys: int) -> None:
    """Write at most ``keys`` Secrets in turn, until the server raises the alarm."""
    with pytest.raises(RpcFailed, match="database space exceeded"):
        _ = [server.client.put(SECRETS + b"%d" % (number % keys), VALUE) for number in range(1000)]


def write_history(server: ServerProcess) -> None:
    """Write enough rows for several chunks of a scan, and for several steps of a compaction."""
    for _ in range(60):
        server.client.txn(rpc.TxnRequest(success=[op_put(b"many/%d" % number, bytes(200)) for number in range(100)]))


def after_first(patch: pytest.MonkeyPatch, request_type: type, fault: Callable[[], None]) -> list[Callable[[], None]]:
    """Run ``fault`` after a command's first call of a type. The returned list is then empty."""
    call, pending = ServerConnection.call, [fault]

    def call_with_fault(connection: ServerConnection, request: Any, *timeout_s: float) -> Any:
        response = call(connection, request, *timeout_s)
        if pending and isinstance(request, request_type):
            pending.pop()()
        return response

    patch.setattr(ServerConnection, "call", call_with_fault)
    return pending


def saved_usage(server: ServerProcess, cli: Command, directory: Path) -> Any:
    cli(server, "snapshot", "save", f"--dir={directory}")
    (file,) = directory.glob("*.zip")
    return json.loads(cli(None, "usage", f"--snapshot={file}", "-ojson"))


@pytest.mark.core
def test_a_keyspace_full_of_history_is_explained_and_reclaimed(server: ServerProcess, cli: Command) -> None:
    server.client.put(b"compact_rev_key", b"9")
    fill(server, 2)
    revision = server.client.revision()
    assert "secrets in namespace shop" in cli(server, "status", code=1)
    report = json.loads(cli(server, "usage", "-ojson"))
    (kind,) = report["kinds"]["rows"]
    assert (kind["name"], kind["keys"], kind["history_versions"]) == ("secrets", 2, revision - 4)
    assert report["quota_bytes"] == QUOTA_BYTES
    with server.client.watch() as watch:
        watch.watch_key(b"compact_rev_key")
        assert "snapshot restore" in cli(server, "reclaim", "--wait=0")
        assert [event.kv.value for event in next(watch).events] == [b"%d" % revision]
    assert server.client.status().dbSize < QUOTA_BYTES / 8
    assert [kv.value for kv in server.client.prefix(SECRETS).kvs] == [VALUE] * 2
    server.client.put(b"k", VALUE)


def test_the_advice_leads_out_of_a_keyspace_full_of_live_data(server: ServerProcess, cli: Command) -> None:
    fill(server, 1000)
    advice = cli(server, "reclaim", "--wait=0", code=1)
    assert "secrets in namespace shop" in advice
    assert json.loads(cli(server, "reclaim", "--wait=0", "-ojson", code=1))["alarm"]
    deleted_at = server.client.delete(SECRETS + b"0").header.revision
    (quota,) = re.findall(r"service set --quota-backend-bytes (\d+)", advice)
    server.command.append(f"--quota-backend-bytes={quota}")
    server.restart()
    cli(server, "reclaim", "--keep-history")
    assert server.client.get(SECRETS + b"0", revision=deleted_at - 1) == VALUE
    server.client.put(b"k", VALUE)
    server.client.delete(SECRETS, b"/s")
    assert json.loads(cli(server, "reclaim", "--wait=0", "-ojson"))["db_size_bytes"] < QUOTA_BYTES / 8
    assert server.client.get(b"compact_rev_key") is None


def test_reclaim_warns_before_it_compacts_and_can_be_repeated_after_an_interruption(
    server: ServerProcess, cli: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(_seconds: float = 0) -> None:
        raise KeyboardInterrupt

    write_history(server)
    fill(server, 1)
    with monkeypatch.context() as patch:
        patch.setattr("dqlite_py.cli.reclaim.time", SimpleNamespace(sleep=interrupt))
        assert "snapshot restore" in cli(server, "reclaim", code=1)
    assert server.client.get(b"many/0", revision=2)
    after_first(monkeypatch, rpc.CompactionRequest, interrupt)
    cli(server, "reclaim", "--wait=0", code=1)
    cli(server, "reclaim", "--wait=0")
    assert server.client.status().dbSize < QUOTA_BYTES / 8


def test_both_commands_survive_the_death_of_the_leader(cli: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    with Cluster(options=OPTIONS) as cluster:
        leader = cluster.start().wait_leader()
        write_history(leader)
        fill(leader, 1)
        cluster.wait_same_revision()
        expected = cli(leader, "usage", "-ojson")
        pending = after_first(monkeypatch, ScanUsageRequest, leader.kill)
        endpoints = ",".join([leader.address.client, *cluster.endpoints])
        assert (cli(None, "usage", "-ojson", f"--endpoints={endpoints}"), pending) == (expected, [])
        leader.start()
        leader = cluster.wait_leader()
        pending = after_first(monkeypatch, rpc.CompactionRequest, leader.kill)
        assert json.loads(cli(leader, "reclaim", "--wait=0", "-ojson"))["db_size_bytes"] < QUOTA_BYTES / 8
        assert not pending
        cluster.wait_leader().client.put(b"k", VALUE)


@pytest.mark.requires(MOUNTS)
def test_reclaim_names_a_full_disk_that_keeps_the_alarm_active(cli: Command, tmp_path: Path) -> None:
    with Cluster(size=1) as cluster:
        (server,) = cluster.members
        on_small_disk = f'mount -t tmpfs -o size=200m tmpfs {tmp_path} && exec "$@"'
        server.launcher = "unshare", "--mount", "sh", "-c", on_small_disk, "sh"
        server.start(command=[*server.command, f"--data-dir={tmp_path}/member"])
        write_history(server)
        server.pause()  # it may be preallocating its log
        with open(f"/proc/{server.pid}/root{tmp_path}/other", "wb") as other:
            os.posix_fallocate(other.fileno(), 0, shutil.disk_usage(other.name).free - (2 << 20))
        server.resume()
        eventually(lambda: server.client.status().errors, "the alarm")
        assert "many/" in cli(server, "usage")
        assert "docs/disk-space.md" in cli(server, "reclaim", "--wait=0", code=1)
        assert server.client.status().dbSize < QUOTA_BYTES / 8


def test_a_snapshot_has_the_same_report_as_its_cluster(server: ServerProcess, cli: Command, tmp_path: Path) -> None:
    write_history(server)
    server.client.compact(20)
    for key in (b"/registry/secrets/\x1b[2J\n\xe2\x80\xae/a", b"\xff\x1b]0;title\x07"):
        server.client.put(key, VALUE)
    assert r"\x1b[2J\n\u202e" in cli(server, "usage")
    assert r"\xff\x1b]0;title\x07" in cli(server, "usage", "--prefix=\udcff")
    assert "--prefix" in cli(server, "usage", "--prefix=registry")
    server.client.put(b"large", VALUE * 5)
    server.client.compact(server.client.put(b"many/0", b"").header.revision - 1)
    for order, first in (("size", "large"), ("keys", "many/"), ("writes", "many/")):
        assert json.loads(cli(server, "usage", f"--sort={order}", "-ojson"))["prefixes"]["rows"][0]["name"] == first
    no_sizes = dict.fromkeys(("db_size_bytes", "db_in_use_bytes", "quota_bytes"))
    assert saved_usage(server, cli, tmp_path) == json.loads(cli(server, "usage", "-ojson")) | no_sizes
    (file,) = tmp_path.glob("*.zip")
    assert "many/" in cli(None, "usage", f"--snapshot={file.name}", f"--dir={tmp_path}")
    assert "--endpoints" in cli(server, "usage", f"--snapshot={file}", code=2)
    assert "--snapshot" in cli(server, "usage", f"--dir={tmp_path}", code=2)
    file.write_bytes(file.read_bytes()[:500])
    assert file.name in cli(None, "usage", f"--snapshot={file}", code=1)


def test_users_see_only_their_keys_and_only_root_reclaims(server: ServerProcess, cli: Command) -> None:
    server.client.put(b"app\x1b/key", b"v")
    fill(server, 1)
    with UserClient(server.address.client) as users:
        enable_auth_with_users(users)
    for command, code in (("usage", 0), ("status", 1)):
        printed = cli(server, command, "--user=alice:wonder", code=code)
        assert (r"app\x1b/" in printed, "shop" in printed, "registry" in printed) == (True, False, False)
        assert "shop" in cli(server, command, "--user=root:secret", code=code)
    for command in ("usage", "reclaim"):
        assert "--user" in cli(server, command, code=1)
    assert "permission denied" in cli(server, "reclaim", "--wait=0", "--user=alice:wonder", code=1)
    cli(server, "reclaim", "--wait=0", "--user=root:secret")

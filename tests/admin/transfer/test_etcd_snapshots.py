"""Import of the real etcd's snapshots, and export back to it."""

from __future__ import annotations

import signal
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from dqlite_py.cli.main import main
from dqlite_py.etcd.auth import tables
from dqlite_py.etcd.kv import leases, store
from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcdctl import etcdctl_ok
from harness.ports import free_ports
from harness.processes import Cluster, ServerProcess, eventually, run, spawn
from harness.products import Etcd, etcd_binary
from tests.admin.transfer.reading import keyspace, refusal
from tests.kit.requirements import ETCD

pytestmark = [pytest.mark.process, pytest.mark.requires(ETCD)]
LEASE = 0x77
BIG = b"v" * 100_000  # longer than a page of etcd's file


@pytest.fixture(scope="module")
def etcd() -> Iterator[ServerProcess]:
    """An etcd with history, a compaction, a lease, and users."""
    with Cluster(Etcd(), 1) as cluster:
        (server,) = cluster.start().members
        client = server.client
        for number in range(400):
            client.put(b"key/%03d" % (number % 150), b"%d" % number)
        client.grant(600, LEASE)
        client.put(b"leased", b"1", lease=LEASE)
        client.delete(b"key/01", b"key/02")
        client.compact(300)
        puts = [rpc.PutRequest(key=name, value=name) for name in (b"one", b"two")]
        client.txn(rpc.TxnRequest(success=[rpc.RequestOp(request_put=put) for put in puts]))
        client.put(b"big", BIG)
        address = f"http://{server.address.client}"
        for command in (
            "role add reader",
            "role grant-permission reader read key/ --prefix",
            "user add ann --new-user-password=secret",
            "user grant-role ann reader",
        ):
            etcdctl_ok(address, *command.split())
        yield server


@pytest.fixture(scope="module")
def saved(etcd: ServerProcess, tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("saved") / "snapshot.db"
    etcdctl_ok(f"http://{etcd.address.client}", "snapshot", "save", str(path))
    return path


@pytest.mark.core
def test_an_imported_snapshot_matches_etcds_responses(etcd, saved, tmp_path) -> None:
    assert main(["import", "etcd", str(saved), str(tmp_path / "out.zip")]) == 0
    with closing(keyspace(tmp_path / "out.zip", tmp_path)) as session:
        revision = etcd.client.revision()
        assert store.current_revision(session) == revision
        for read_revision in (300, 350, revision - 2, revision):
            rows = store.select_range(
                session, b"\0", store.OPEN_RANGE_END, store.first_row_id_after_revision(read_revision), with_value=True
            )
            expected = etcd.client.range(b"\0", b"\0", revision=read_revision).kvs
            assert list(map(store.to_key_value, rows)) == list(expected), read_revision
        assert leases.load_leases(session) == [(LEASE, 600)]
        assert leases.keys_of_lease(session, LEASE) == [b"leased"]
        state = tables.load_state(session)
        assert state.users["ann"].roles == ("reader",)
        assert state.roles["reader"][0][:2] == (b"key/", b"key0")
        assert not state.enabled


def test_import_from_a_running_server_matches_import_from_a_file(etcd, saved, tmp_path) -> None:
    address = f"http://{etcd.address.client}"
    kept = []
    sources = {"file": ("etcd", str(saved)), "server": ("etcd", address), "k3s": ("kine", address)}
    for name, source in sources.items():
        (tmp_path / name).mkdir()
        assert main(["import", *source, str(tmp_path / name / "out.zip")]) == 0
        with closing(keyspace(tmp_path / name / "out.zip", tmp_path / name)) as session:
            kept.append(list(session.execute("SELECT * FROM revisions ORDER BY id")))
    assert kept[0] == kept[1] == kept[2]
    assert len(kept[0]) > 150


@pytest.mark.core
def test_etcd_restores_an_export_of_its_own_data(etcd, saved, tmp_path) -> None:
    there, back = tmp_path / "there.zip", tmp_path / "back.db"
    assert main(["import", "etcd", str(saved), str(there)]) == 0
    assert main(["export", "etcd", str(there), str(back)]) == 0
    with Cluster(Etcd(), 1, directory=tmp_path) as cluster:
        (server,) = cluster.members
        flags = [one for one in server.command if one.startswith(("--name", "--initial", "--data"))]
        done = run([etcd_binary("etcdutl"), "snapshot", "restore", str(back), *flags], 60.0)
        assert done.returncode == 0, done.stderr
        cluster.start()
        expected, found = (one.client.hash_kv(350) for one in (etcd, server))
        assert (found.hash, found.compact_revision) == (expected.hash, 300)
        assert server.client.revision() == etcd.client.revision()
        assert server.client.get(b"big") == BIG
        assert list(server.client.time_to_live(LEASE, keys=True).keys) == [b"leased"]
        users = etcdctl_ok(f"http://{server.address.client}", "user", "get", "ann")
        assert "reader" in users
        put = server.client.put(b"next", b"")
        assert put.header.revision == etcd.client.revision() + 1


def test_a_damaged_snapshot_is_refused_in_one_line(saved, tmp_path, capsys) -> None:
    whole = saved.read_bytes()
    middle = len(whole) // 2
    changed = whole[:middle] + bytes([whole[middle] ^ 1]) + whole[middle + 1 :]
    files = {
        "changed": (changed, "checksum does not match"),
        "cut": (whole[:middle], "--skip-hash-check"),
        "empty": (b"", "--skip-hash-check"),
        "text": (b"text\n" * 1000, "--skip-hash-check"),
        "sqlite": (b"SQLite format 3\0".ljust(4096), "`dqlite-py import kine`"),
        "zip": (b"PK\3\4".ljust(4096), "cannot unpack"),
    }
    out = tmp_path / "out.zip"
    for name, (content, text) in files.items():
        (tmp_path / name).write_bytes(content)
        assert text in refusal(["import", "etcd", str(tmp_path / name), str(out)], capsys), name
    bare = tmp_path / "bare"
    for content in (whole[:middle], b"", b"text\n" * 1000, bytes(8192)):
        bare.write_bytes(content)
        refusal(["import", "etcd", str(bare), str(out), "--skip-hash-check"], capsys)
    assert not out.exists()
    bare.write_bytes(whole[:-32])
    assert main(["import", "etcd", str(bare), str(out), "--skip-hash-check"]) == 0


def test_a_server_is_followed_until_interrupted(tmp_path) -> None:
    with Cluster(Etcd(), 1) as cluster:
        (server,) = cluster.start().members
        server.client.put(b"key", b"early")
        _follow(server, tmp_path)


def _follow(etcd: ServerProcess, tmp_path: Path) -> None:
    client, address = etcd.client, str(etcd.address.client)  # the form that etcdctl accepts
    followed, fresh = tmp_path / "followed.zip", tmp_path / "fresh.zip"
    log = tmp_path / "log"
    with log.open("wb") as output:
        command = [sys.executable, "-m", "dqlite_py", "import", "etcd", address, str(followed)]
        process = spawn([*command, "--follow"], output)
    try:
        eventually(lambda: b"press Ctrl-C" in log.read_bytes(), "following", 60.0)
        client.put(b"late", b"1")
        client.grant(900, LEASE + 1)
        client.put(b"leased late", b"1", lease=LEASE + 1)
        client.delete(b"key", b"leased")
        puts = [rpc.PutRequest(key=name, value=name) for name in (b"three", b"late")]
        client.txn(rpc.TxnRequest(success=[rpc.RequestOp(request_put=put) for put in puts]))
        process.send_signal(signal.SIGINT)
        assert process.wait(60.0) == 0, log.read_text()
    finally:
        process.kill()
    several = f"http://127.0.0.1:{next(free_ports())},http://{address}"  # the first is down
    assert main(["import", "etcd", several, str(fresh)]) == 0
    kept = []
    for path in (followed, fresh):
        folder = path.with_suffix("")
        folder.mkdir()
        with closing(keyspace(path, folder)) as session:
            tables_kept = ("revisions", "leases", "lease_keys", "meta")
            kept.append([list(session.execute(f"SELECT * FROM {one}")) for one in tables_kept])
    assert kept[0] == kept[1]
    assert (LEASE + 1, 900) in kept[0][1]


@pytest.mark.parametrize("seed", range(3))
def test_any_damage_in_a_file_gives_at_most_one_error_line(seed, saved, tmp_path, capsys) -> None:
    """Without the digest, damage is detected only if it breaks the page structure."""
    random = Random(seed)
    whole = saved.read_bytes()[:-32]
    ended = set()
    for number in range(40):
        changed = bytearray(whole)
        for _ in range(random.choice((1, 8))):
            page = random.randrange(len(whole) // 4096) * 4096
            changed[page + random.randrange(100)] = random.randrange(256)
        (tmp_path / "changed.db").write_bytes(changed)
        arguments = [str(tmp_path / "changed.db"), str(tmp_path / f"{number}.zip")]
        code = main(["import", "etcd", *arguments, "--skip-hash-check"])
        ended.add(code)
        lines = capsys.readouterr().err.splitlines()
        assert sum(not line.startswith("warning: ") for line in lines) == 1, number
        assert (tmp_path / f"{number}.zip").exists() == (code == 0)
    assert ended == {0, 1}

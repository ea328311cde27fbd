"""Disaster recovery on real servers: the loss of all members, and an accidentally dropped table."""

from __future__ import annotations

import json
import shutil
from contextlib import closing
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest

from dqlite_py.backup.formats import snapshot_file
from dqlite_py.backup.formats.snapshot_file import DatabaseSource, SnapshotFileReader
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.pb import sql_pb2
from dqlite_py.sql.session import admin
from dqlite_py.sql.session.failover import Idempotency
from dqlite_py.sql.session.transport import DROP_DATABASE_RPC, run_blocking
from dqlite_py.vfs.file_header import empty_database_image
from harness.etcd_client import RpcFailed
from harness.processes import Cluster, ServerProcess, eventually, run
from harness.products import Dqlite, Options, etcd_binary
from harness.recovery import run_snapshot, snapshot
from tests.backup.background_load import run_repeatedly
from tests.backup.connections import database
from tests.kit.clients.users import UserClient, enable_auth_with_users, grant
from tests.kit.requirements import ETCD

pytestmark = pytest.mark.process

FAST_BCRYPT = Options(extra=("--bcrypt-cost=4",))
ROOT = {"user": "root", "password": "secret"}
MIN_WRITES = 50  # writes of each kind around the moment of the snapshot


def wait_for_growth(*lists: list[Any]) -> None:
    """Wait until each list has gained many more items."""
    wanted = [len(one) + MIN_WRITES for one in lists]
    eventually(lambda: all(len(one) >= least for one, least in zip(lists, wanted, strict=True)), "writes go on", 60.0)


@dataclass
class ExpectedData:
    """The data that the old cluster held when the snapshot was taken."""

    token: str
    lease: int
    ledger: list[str]
    rows: tuple[int, int] = (0, 0)  # minimum and maximum
    revision: int = 0
    hashed: Any = None


def fill(cluster: Cluster, client: UserClient) -> ExpectedData:
    """Make users, a key with a lease, and two databases."""
    token = enable_auth_with_users(client)
    client.call(grant("as", b"b", b"c"), token)
    lease = client.call(rpc.LeaseGrantRequest(TTL=600), token).ID
    client.call(rpc.PutRequest(key=b"leased", value=b"x", lease=lease), token)
    with closing(database(cluster, "app", create=True, **ROOT)) as app:
        app.executescript("CREATE TABLE t(n INTEGER PRIMARY KEY)")
    with closing(database(cluster, "ledger", create=True, **ROOT)) as ledger:
        ledger.executescript(
            "CREATE TABLE parent(id INTEGER PRIMARY KEY);"
            "CREATE TABLE child(id REFERENCES parent(id), text TEXT);"
            "CREATE INDEX by_text ON child(text); INSERT INTO parent VALUES(1);"
            "INSERT INTO child VALUES(1, 'one');"
        )
        return ExpectedData(token, lease, list(ledger.iterdump()))


def save_under_writes(cluster: Cluster, client: UserClient, path: str) -> ExpectedData:
    """Save a snapshot through a follower while keys and rows are written."""
    kept = fill(cluster, client)
    endpoint = f"--endpoints={follower_of(cluster, kept.token).address.client}"

    def insert(number: int) -> None:
        app.execute("INSERT INTO t VALUES(?)", (number,))
        app.commit()

    def put(number: int) -> int:
        request = rpc.PutRequest(key=b"k%d" % (number % 7), value=b"%d" % number)
        return int(client.call(request, kept.token).header.revision)

    with (
        closing(database(cluster, "app", **ROOT)) as app,
        run_repeatedly(insert) as rows,
        run_repeatedly(put) as revisions,
    ):
        wait_for_growth(rows, revisions)
        least = len(rows), revisions[-1]
        snapshot("save", path, endpoint, "--user=root:secret")
        most = len(rows) + 1, revisions[-1] + 1
        wait_for_growth(rows, revisions)
    refused = run_snapshot("save", path, endpoint)
    assert refused.returncode == 1
    assert "--user" in refused.stderr
    with SnapshotFileReader(path) as saved:
        kept.revision = saved.manifest.revision
        assert [one.name for one in saved.manifest.databases] == ["etcd", "app", "ledger"]
    kept.rows = least[0], most[0]
    assert least[1] <= kept.revision <= most[1]
    kept.hashed = client.call(rpc.HashKVRequest(revision=kept.revision), kept.token)
    return kept


def require_keys(client: UserClient, kept: ExpectedData) -> None:
    """Raise AssertionError unless one member has all keys, leases and users."""
    with pytest.raises(RpcFailed):
        client.call(rpc.RangeRequest(key=b"k1"), kept.token)
    token = client.log_in("root", "secret")
    answer = client.call(rpc.RangeRequest(key=b"leased"), token)
    assert (answer.kvs[0].lease, answer.header.revision) == (kept.lease, kept.revision)
    left = client.call(rpc.LeaseTimeToLiveRequest(ID=kept.lease, keys=True), token)
    assert (left.grantedTTL, list(left.keys)) == (600, [b"leased"])
    same = client.call(rpc.HashKVRequest(revision=kept.revision), token)
    assert (same.hash, same.hash_revision) == (kept.hashed.hash, kept.hashed.hash_revision)
    client.log_in("alice", "wonder")


@pytest.mark.core
def test_a_cluster_is_restored_after_losing_all_machines(tmp_path: Path) -> None:
    path = str(tmp_path / "last-night.zip")
    with Cluster(Dqlite(), 3, options=FAST_BCRYPT) as old:
        old.start()
        with UserClient(old.members[0].address.client) as client:
            kept = save_under_writes(old, client, path)
    with Cluster(Dqlite(), 3, options=FAST_BCRYPT) as new:  # on other disks and ports
        new.members[0].command += [f"--restore={path}", "--bump-revision=0"]  # the histories are compared
        for member in new.members:
            member.start(wait=False)
        for member in new.members:
            member.wait_ready()
            with UserClient(member.address.client) as client:
                require_keys(client, kept)
        with closing(database(new, "ledger", **ROOT)) as ledger:
            assert list(ledger.iterdump()) == kept.ledger
        with closing(database(new, "app", **ROOT)) as app:
            numbers = [number for (number,) in app.execute("SELECT n FROM t ORDER BY n")]
            assert numbers == list(range(len(numbers)))
            assert kept.rows[0] <= len(numbers) <= kept.rows[1]
            app.execute("INSERT INTO t VALUES(-1)")
            app.commit()
        # The same command restarts the server, whether or not the snapshot still exists.
        Path(path).unlink()
        new.members[0].restart()


def follower_of(cluster: Cluster, token: str) -> ServerProcess:
    """Return a member that does not lead."""
    for member in cluster.members:
        with UserClient(member.address.client) as client:
            status = client.call(rpc.StatusRequest(), token)
            if status.leader != status.header.member_id:
                return member
    raise AssertionError("all lead")


@pytest.mark.ci
def test_an_accidentally_dropped_table_is_restored(tmp_path: Path) -> None:
    path = str(tmp_path / "saved.zip")
    with Cluster(Dqlite(), 1) as cluster:
        cluster.start()
        endpoint = f"--endpoints={cluster.endpoints[0]}"
        with closing(database(cluster, "app", create=True)) as app:
            app.executescript("CREATE TABLE t(n); INSERT INTO t VALUES(1), (2)")
            saved = json.loads(snapshot("save", path, endpoint, "--output=json"))
            assert saved[0]["databases"] == ["etcd", "app"]
            app.executescript("DROP TABLE t; CREATE TABLE other(x)")
            snapshot("restore", path, "--database=app", "--as=app-before", endpoint)
            assert app.execute("SELECT name FROM sqlite_schema").fetchall() == [("other",)]
            snapshot("restore", "saved.zip", f"--dir={tmp_path}", "--database=app", endpoint)
            assert app.execute("SELECT * FROM t").fetchall() == [(1,), (2,)]
            assert app.execute("SELECT name FROM sqlite_schema").fetchall() == [("t",)]
        with closing(database(cluster, "app-before")) as copy:
            assert copy.execute("SELECT * FROM t").fetchall() == [(1,), (2,)]
        taken = run_snapshot("restore", path, "--database=app", "--as=app-before", endpoint)
        assert (taken.returncode, taken.stdout) == (1, "")
        assert "app-before" in taken.stderr
        assert "--as" in taken.stderr
        refused = run_snapshot("restore", path, "--database=absent", endpoint)
        assert (refused.returncode, refused.stdout) == (1, "")
        assert "no SQL database absent" in refused.stderr
        keys = run_snapshot("restore", path, "--database=etcd", endpoint)
        assert "--data-dir" in keys.stderr
        elsewhere = run_snapshot("save", path, "--dir=backup", endpoint)
        assert (elsewhere.returncode, elsewhere.stdout) == (2, "")
        assert "--dir" in elsewhere.stderr
        assert "PATH" in elsewhere.stderr
        assert "--dir" in run_snapshot("save", str(tmp_path), endpoint).stderr
    empty = run_snapshot("list", f"--dir={tmp_path / 'mistyped'}", "--output=json")
    assert (empty.returncode, json.loads(empty.stdout)) == (0, [])
    assert str(tmp_path / "mistyped") in empty.stderr
    rewound = run_snapshot("rewind", path, f"--dir={tmp_path / 'mistyped'}")
    assert rewound.returncode == 1
    assert str(tmp_path / "mistyped") in rewound.stderr


def test_a_restored_database_has_its_quota_and_change_log_again(tmp_path: Path) -> None:
    path = str(tmp_path / "saved.zip")
    with Cluster(Dqlite(), 1) as cluster:
        cluster.start()
        endpoint = f"--endpoints={cluster.endpoints[0]}"
        with closing(database(cluster, "app", create=True)) as app:
            app.execute("CREATE TABLE t(n)")
            app.commit()
            servers = app.session.servers
            run_blocking(admin.set_quota(servers, "app", 1 << 20))
            app.execute("PRAGMA change_log=ON")
            log_bytes = app.execute("PRAGMA change_log").fetchone()
            snapshot("save", path, endpoint)

            def restore_as(name: str) -> None:
                snapshot("restore", path, "--database=app", f"--as={name}", endpoint)
                quotas = {one.name: one.quota_bytes for one in run_blocking(admin.list_databases(servers))}
                assert quotas[name] == 1 << 20
                with closing(database(cluster, name)) as back:
                    assert back.execute("PRAGMA change_log").fetchone() == log_bytes != (0,)
                    assert back.execute("SELECT count(*) FROM t").fetchone() == (0,)

            app.execute("PRAGMA change_log=OFF")
            run_blocking(admin.set_quota(servers, "app", 0))
            restore_as("app")
            run_blocking(admin.drop_database(servers, "app"))
            restore_as("app")
            run_blocking(admin.create_database(servers, "copy"))  # as a killed restore leaves it
            restore_as("copy")


def test_a_database_that_enforced_foreign_keys_does_so_again(tmp_path: Path) -> None:
    sources = [DatabaseSource("etcd", str(tmp_path / "etcd")), DatabaseSource("app", str(tmp_path / "app"))]
    snapshot_file.create_database(sources[0].path)
    Path(sources[1].path).write_bytes(empty_database_image(4096, foreign_keys=True))
    path = str(tmp_path / "saved.zip")
    snapshot_file.write_snapshot(path, snapshot_file.SnapshotOrigin("0.1.0", 1, 1, 1, 1e9), sources)
    with Cluster(Dqlite(), 1) as cluster:
        cluster.start()
        endpoint = f"--endpoints={cluster.endpoints[0]}"
        done = run_snapshot("restore", path, "--database=app", "--as=back", endpoint)
        assert (done.returncode, done.stderr) == (0, "")
        with closing(database(cluster, "back")) as back:
            assert back.execute("PRAGMA foreign_keys").fetchone() == (1,)
        with closing(database(cluster, "app", create=True)) as app:
            app.execute("SELECT 1")
        done = run_snapshot("restore", path, "--database=app", endpoint)
        assert done.returncode == 0
        assert "foreign keys" in done.stderr


def test_a_refused_upload_leaves_no_new_database() -> None:
    with Cluster(Dqlite(), 1) as cluster:
        address = cluster.start().endpoints[0]
        with closing(database(cluster, "used", create=True)) as used:
            used.executescript("CREATE TABLE t(n)")
            servers = used.session.servers
            for page in ("/db/load", "/boot"):
                with closing(HTTPConnection(address, timeout=30)) as http:
                    http.request("POST", f"{page}?database=new&create", b"SQLite format 3\0damaged")
                    assert http.getresponse().status == 400
            request = sql_pb2.DropDatabaseRequest(name="used", if_unwritten=True)
            run_blocking(servers.call_unary(DROP_DATABASE_RPC, request, Idempotency.NOT_IDEMPOTENT))
            assert [one.name for one in run_blocking(admin.list_databases(servers))] == ["used"]


def test_watchers_of_the_old_cluster_get_a_compaction_error(tmp_path: Path) -> None:
    path = str(tmp_path / "saved.zip")
    with Cluster(Dqlite(), 1) as old:
        old.start()
        old.members[0].client.put(b"k", b"1")
        snapshot("save", path, f"--endpoints={old.endpoints[0]}")
        seen = old.members[0].client.put(b"k", b"2").header.revision
    with Cluster(Dqlite(), 1) as new:
        (member,) = new.members
        member.command += [f"--restore={path}", "--bump-revision=1000", "--mark-compacted"]
        new.start()
        with UserClient(member.address.client) as client, client.watch() as stream:
            create = rpc.WatchCreateRequest(key=b"k", start_revision=seen + 1)
            stream.send(rpc.WatchRequest(create_request=create))
            answers = [next(stream), next(stream)]
        assert answers[-1].canceled
        assert answers[-1].compact_revision == 1002
        assert member.client.get(b"k") == b"1"


@pytest.mark.requires(ETCD)
def test_a_cluster_starts_from_a_file_saved_by_etcdctl(tmp_path: Path) -> None:
    path, folder = str(tmp_path / "saved.db"), tmp_path / "new"
    with Cluster(Dqlite(), 1) as old:
        old.start()
        old.members[0].client.put(b"k", b"1")
        endpoint = f"--endpoints={old.endpoints[0]}"
        done = run([etcd_binary("etcdctl"), endpoint, "snapshot", "save", path])
        assert done.returncode == 0, done.stderr
    with Cluster(Dqlite(), 1, directory=folder) as new:
        (member,) = new.members
        snapshot("restore", path, f"--data-dir={member.address.data_dir}")
        new.start()
        assert member.client.get(b"k") == b"1"


@pytest.mark.parametrize("damage", ["cut", "foreign", "absent"])
def test_a_server_refuses_a_bad_snapshot_and_leaves_nothing(tmp_path: Path, damage: str) -> None:
    path = tmp_path / "bad.zip"
    if damage == "foreign":
        shutil.make_archive(str(tmp_path / "bad"), "zip", Path(__file__).parent)
    elif damage == "cut":
        path.write_bytes(b"PK\x03\x04" + bytes(100))
    with Cluster(Dqlite(), 1) as cluster:
        (member,) = cluster.members
        member.command.append(f"--restore={path}")
        member.start(wait=False)
        assert member.wait_exit(60.0) == 1
        said = member.log().decode().splitlines()[-1]
        assert "dqlite-py: " in said
        assert str(path) in said
        assert not member.address.data_dir.exists()

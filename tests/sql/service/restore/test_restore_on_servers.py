"""``Connection.restore`` on real servers: sources, progress, leader changes and a released member."""

from __future__ import annotations

import shutil
import sqlite3
from contextlib import closing
from itertools import count
from pathlib import Path

import pytest

import dqlite_py
from dqlite_py.pb import rpc_pb2
from dqlite_py.pb.auth_pb2 import Permission
from harness.embedded import node
from harness.mixed_versions import CURRENT_SERVER, released_server, restart_as
from harness.processes import Cluster
from tests.kit.clients.users import UserClient, add_user, enable_auth_with_users, grant, grant_role
from tests.sql.service.restore.files import create_database_file

pytestmark = pytest.mark.process
NUMBERS = count()
SMALL = "CREATE TABLE t(a); INSERT INTO t VALUES ('committed')"
LARGE = "CREATE TABLE t(a); INSERT INTO t VALUES (randomblob(6000000))"
LENGTH = "SELECT length(a) FROM t"


def connect(endpoints: list[str], name: str = "") -> dqlite_py.Connection:
    name = name or f"app{next(NUMBERS)}"
    return dqlite_py.connect(f"dqlite://{','.join(endpoints)}/{name}?create=true", autocommit=True)


@pytest.fixture(scope="module")
def cluster():
    with Cluster() as started:
        yield started.start()


@pytest.fixture
def connection(cluster):
    with closing(connect(cluster.endpoints)) as opened:
        yield opened


@pytest.mark.parametrize("companion", ["-wal", "-journal"])
def test_a_file_left_by_a_crash_is_restored_as_sqlite_recovers_it(companion: str, connection, tmp_path: Path) -> None:
    live, crashed = tmp_path / "live.db", tmp_path / "crashed.db"
    with closing(sqlite3.connect(live, isolation_level=None)) as writer:
        writer.execute(f"PRAGMA journal_mode={'WAL' if companion == '-wal' else 'DELETE'}")
        writer.executescript(f"{SMALL}; PRAGMA cache_size=1; BEGIN; UPDATE t SET a = 'uncommitted'")
        writer.execute("INSERT INTO t VALUES (randomblob(500000))")
        for suffix in ("", companion):
            shutil.copyfile(f"{live}{suffix}", f"{crashed}{suffix}")
    before = crashed.read_bytes()
    connection.restore(crashed)
    assert connection.execute("SELECT a FROM t").fetchall() == [("committed",)]
    assert crashed.read_bytes() == before


def test_a_file_that_ends_inside_its_last_page_is_refused(connection, tmp_path: Path) -> None:
    path = tmp_path / "file.db"
    content = create_database_file(path, "CREATE TABLE t(a); INSERT INTO t VALUES (randomblob(12000))")
    path.write_bytes(content[:-1000])
    with pytest.raises(dqlite_py.DatabaseError, match="truncated"):
        connection.restore(path)


def test_backup_into_another_connection_keeps_rowids(cluster, connection) -> None:
    connection.executescript("CREATE TABLE t(a); INSERT INTO t(rowid, a) VALUES (7, 1), (99, 2)")
    with closing(connect(cluster.endpoints)) as target:
        connection.backup(target)
        assert target.execute("SELECT rowid FROM t").fetchall() == [(7,), (99,)]


def test_an_interrupted_upload_changes_nothing(connection, tmp_path: Path) -> None:
    def give_up(_done_bytes: int) -> None:
        raise KeyboardInterrupt

    connection.executescript(SMALL)
    create_database_file(tmp_path / "file.db", LARGE)
    with pytest.raises(KeyboardInterrupt):
        connection.restore(tmp_path / "file.db", give_up)
    with pytest.raises(dqlite_py.OperationalError, match="interrupted"):
        connection.restore(tmp_path / "file.db", lambda _: connection.interrupt())
    connection.execute("INSERT INTO t VALUES ('later')")
    assert connection.execute("SELECT a FROM t").fetchall() == [("committed",), ("later",)]


@pytest.mark.core
def test_a_restore_continues_across_a_leader_change(cluster, connection, tmp_path: Path) -> None:
    size_bytes, progress = len(create_database_file(tmp_path / "file.db", LARGE)), []

    def move_leader_once(done_bytes: int) -> None:
        if not progress:
            leader = cluster.wait_leader()
            cluster.move_leader_to(next(member for member in cluster.members if member is not leader))
        progress.append(done_bytes)

    connection.restore(tmp_path / "file.db", move_leader_once)
    assert progress == sorted(set(progress))
    assert progress[-1] == size_bytes
    assert connection.execute(LENGTH).fetchall() == [(6_000_000,)]


def test_a_restore_needs_permission_to_write(tmp_path: Path) -> None:
    path = tmp_path / "file.db"
    create_database_file(path, SMALL)
    with Cluster(size=1) as cluster, UserClient(cluster.start().endpoints[0]) as admin:
        connect(cluster.endpoints, "app").close()
        for name, kind in (("reader", Permission.READ), ("writer", Permission.READWRITE)):
            admin.call(add_user(name, "secret"))
            admin.call(rpc_pb2.AuthRoleAddRequest(name=name))
            admin.call(grant(name, b"dqlite/sql/app", kind=kind))
            admin.call(grant_role(name, name))
        enable_auth_with_users(admin)
        url = f"dqlite://{{}}:secret@{cluster.endpoints[0]}/app"
        with closing(dqlite_py.connect(url.format("reader"))) as reader:
            with pytest.raises(dqlite_py.OperationalError, match="permission denied"):
                reader.restore(path)
            with closing(dqlite_py.connect(url.format("writer"))) as writer:
                writer.restore(path)
            assert reader.execute("SELECT a FROM t").fetchall() == [("committed",)]


def test_an_embedded_node_restores_a_file(tmp_path: Path) -> None:
    create_database_file(tmp_path / "file.db", LARGE)
    with node(tmp_path) as member, closing(member.connect("app", create=True)) as connection:
        connection.restore(tmp_path / "file.db")
        assert connection.execute(LENGTH).fetchall() == [(6_000_000,)]


@pytest.mark.long
def test_a_released_member_applies_a_restore_and_leads_one(tmp_path: Path) -> None:
    path = tmp_path / "file.db"
    create_database_file(path, LARGE)
    with Cluster(released_server()) as cluster:
        older, *upgraded = cluster.start().members
        with closing(connect(cluster.endpoints, "app")) as connection:
            connection.executescript(SMALL)
        for member in upgraded:
            restart_as(cluster, member, CURRENT_SERVER)
        with closing(connect(cluster.endpoints[1:], "app")) as connection:
            cluster.move_leader_to(older)
            connection.restore(path)
            assert connection.execute(LENGTH).fetchall() == [(6_000_000,)]
            connection.execute("DELETE FROM t")
            cluster.move_leader_to(upgraded[0])
            connection.restore(path)
        cluster.move_leader_to(older)
        with closing(connect(cluster.endpoints[:1], "app")) as connection:
            connection.execute("INSERT INTO t VALUES ('x')")
            assert connection.execute(LENGTH).fetchall() == [(6_000_000,), (1,)]
            assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]

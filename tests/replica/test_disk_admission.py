"""Three real servers on small file systems: clients fill them, delete, and write again."""

from __future__ import annotations

import json
import os
import urllib.request
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

import dqlite_py
from dqlite_py.cli.main import main
from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import RpcFailed
from harness.processes import Cluster, ServerProcess, eventually
from tests.kit.clients.scraping import page, scrape
from tests.kit.requirements import USER_NAMESPACES, requires

pytestmark = [pytest.mark.process, pytest.mark.long]

SIZES_MIB = (200, 150, 200)
INSERT = "INSERT INTO t VALUES (randomblob(1000000))"
HUGE = """WITH RECURSIVE k(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM k WHERE i < 600)
    INSERT INTO t SELECT randomblob(100000) FROM k"""
_MOUNT = 'mkdir -p "$1" && mount -t tmpfs -o "size=$2m,mode=700" none "$1" && shift 2 && exec "$@"'


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    """Each server mounts its data directory in a mount namespace of its own."""
    requires(USER_NAMESPACES)
    with Cluster() as servers:
        for member, size_mib in zip(servers.members, SIZES_MIB, strict=True):
            mounting = ["sh", "-c", _MOUNT, "sh", str(member.address.data_dir), str(size_mib)]
            member.command = ["unshare", "-rm", *mounting, *member.command]
        yield servers.start()


def post(member: ServerProcess, *statements: str) -> str:
    url = f"http://{member.address.client}/db/execute?database=app"
    with urllib.request.urlopen(url, json.dumps(statements).encode(), 30) as response:
        return str(response.read().decode())


def alarms(member: ServerProcess) -> list[int]:
    return [alarm.memberID for alarm in member.client.call(rpc.AlarmRequest()).alarms]


def succeeds(connection: dqlite_py.Connection, sql: str) -> bool:
    try:
        connection.execute(sql)
    except dqlite_py.OperationalError as error:
        if error.sqlite_errorname != "SQLITE_FULL":
            raise
        return False
    return True


def fill_with_rows(connection: dqlite_py.Connection) -> int:
    """Insert until a row is refused; return how many were accepted."""
    for count in range(200):
        if not succeeds(connection, INSERT):
            return count
    raise AssertionError("the disk never filled")


def fill_with_a_file(member: ServerProcess) -> Path:
    filler = Path(f"/proc/{member.pid}/root{member.address.data_dir}/filler")
    room = os.statvfs(filler.parent)
    filler.write_bytes(bytes(room.f_bavail * room.f_frsize - (4 << 20)))
    return filler


def findings(capsys: pytest.CaptureFixture[str], member: ServerProcess) -> str:
    main(["status", "--endpoints", member.address.client])
    printed = capsys.readouterr()
    return printed.out + printed.err


def test_puts_continue_after_sql_fills_the_smallest_disk(cluster: Cluster, capsys: pytest.CaptureFixture[str]) -> None:
    first, small, last = cluster.members
    url = f"dqlite://{','.join(cluster.endpoints)}/app?create=true"
    with closing(dqlite_py.connect(url, autocommit=True, timeout_s=30)) as connection:
        connection.execute("CREATE TABLE t (v)")
        with pytest.raises(dqlite_py.OperationalError, match="disk space"):
            connection.execute(HUGE)
        count = fill_with_rows(connection)
        assert count > 10
        assert "lacks disk space" in post(first, HUGE)  # it fits on no member, so the error can name any
        last.client.put(b"key", b"value")
        assert alarms(last) == []
        assert "the disk of n2" in findings(capsys, first)
        assert scrape(small).value("dqlite_disk_size_bytes") == 150 << 20

        fillers = [fill_with_a_file(small)]
        eventually(lambda: "puts depend on the other members" in findings(capsys, first), "the finding")
        last.client.put(b"key", b"value")
        assert alarms(last) == []
        assert "n2 lacks disk space" in post(first, INSERT)

        fillers.append(fill_with_a_file(first))
        full = {member.client.status().header.member_id for member in (first, small)}
        eventually(lambda: set(alarms(last)) == full, "the alarms")
        with pytest.raises(RpcFailed, match="database space exceeded"):
            last.client.put(b"key", b"refused")
        assert "NOSPACE" in page(first, "/health")[1]
        shown = findings(capsys, first)
        assert "SQL writes and puts are refused" in shown
        assert "disarm" not in shown
        assert connection.execute("SELECT count(*) FROM t").fetchone() == (count,)
        assert last.client.get(b"key") == b"value"
        last.client.delete(b"key")
        connection.execute("DELETE FROM t WHERE rowid = 1")
        assert "error" not in post(last, "DELETE FROM t")
        connection.execute("VACUUM")

        for filler in fillers:
            filler.unlink()
        eventually(lambda: not alarms(last), "the end of the alarm")
        last.client.put(b"key", b"resumed")
        eventually(lambda: succeeds(connection, INSERT), "an insert")
    assert len(cluster.running()) == 3

"""Real servers, of this version and of the releases, archive across a replaced data directory."""

from __future__ import annotations

import shutil
import sqlite3
import zipfile
from contextlib import closing
from pathlib import Path

import pytest

import dqlite_py
from dqlite_py.backup.formats.inventory import BackupLister, format_time
from dqlite_py.backup.formats.segments import to_ms
from dqlite_py.cli.main import main
from dqlite_py.pb import sql_pb2
from harness import released
from harness.mixed_versions import released_server
from harness.processes import Cluster, eventually
from harness.products import Dqlite, Options
from harness.recovery import snapshot
from tests.backup.archives import moment_between_writes, wait_archived
from tests.kit.clients.sql_client import SqlClient

pytestmark = pytest.mark.process
REPOSITORY = Path(dqlite_py.__file__).parent.parent


def execute(cluster: Cluster, statement: str) -> None:
    """The driver needs a current server, but these calls work on every release."""
    with closing(SqlClient(cluster.members[0].address.client)) as sql:
        sql.call("CreateDatabase", sql_pb2.CreateDatabaseRequest(name="shop", if_absent=True))
        sql.execute("shop", statement)


def rows_in(snapshot: Path) -> list[str]:
    with zipfile.ZipFile(snapshot) as archive:
        path = archive.extract("sql/shop.sqlite", snapshot.parent)
    with closing(sqlite3.connect(path)) as database:
        return [name for (name,) in database.execute("SELECT name FROM item")]


def restart_after_copying(cluster: Cluster, copies: Path, *, restores: bool) -> None:
    for member in cluster.members:
        assert member.terminate() == 0
    for member in cluster.members:
        data, copy = member.address.data_dir, copies / member.name
        if restores:
            shutil.rmtree(data)
        shutil.copytree(*((copy, data) if restores else (data, copy)), ignore=shutil.ignore_patterns("*.tmp"))
        member.start(wait=False)
    for member in cluster.members:
        member.wait_ready()


@pytest.mark.parametrize(
    ("release", "size"),
    [
        ("", 1),
        pytest.param("", 3, marks=pytest.mark.long),
        pytest.param(released.THIRD, 1, marks=pytest.mark.long),
        pytest.param(released.SECOND, 1, marks=pytest.mark.long),
    ],
)
def test_each_history_is_recovered_from_its_own_snapshot(tmp_path: Path, release: str, size: int) -> None:
    place, out = tmp_path / "backup", tmp_path / "out.zip"
    product, source = (released_server(release), released.source(release)) if release else (Dqlite(), REPOSITORY)
    options = Options(extra=(f"--snapshot-dir={place}", "--snapshot-changes=200ms"))
    with Cluster(product, size, options=options) as cluster:
        first = cluster.start().members[0]
        save = ("save", f"--dir={place}", f"--endpoints={cluster.endpoints[0]}")
        execute(cluster, "CREATE TABLE item (name TEXT)")
        wait_archived(first, place)
        snapshot(*save, "--name=common", checkout=source)
        restart_after_copying(cluster, tmp_path, restores=False)
        execute(cluster, "INSERT INTO item VALUES ('abandoned')")
        for number in range(10):
            first.client.put(b"key", b"%d" % number)
        wait_archived(first, place)
        before = moment_between_writes()
        first.client.put(b"key", b"last")
        wait_archived(first, place)
        restart_after_copying(cluster, tmp_path, restores=True)
        execute(cluster, "INSERT INTO item VALUES ('current')")
        first.client.put(b"key", b"0")  # the same last write as at this index of the other history
        snapshot(*save, "--name=later", checkout=source)
        if not release:
            eventually(lambda: list(place.glob("*.forked")), "the fork marker")
    (later,) = (one for one in BackupLister(str(place)).list().snapshots() if one.file.name.startswith("later"))
    rewind = ["snapshot", "rewind", str(out), f"--dir={place}"]
    assert main([*rewind, f"--until={before}"]) == 0
    assert rows_in(out) == ["abandoned"]
    assert main([*rewind, f"--until={format_time(to_ms(later.origin.unix_time_s))}"]) == 0
    assert rows_in(out) == ["current"]
    assert main(rewind) == 1
    assert main(["snapshot", "verify", f"--dir={place}"]) == 1


@pytest.mark.long
def test_the_previous_release_replays_segments_with_history_marks(tmp_path: Path) -> None:
    place, out = tmp_path / "backup", tmp_path / "out.zip"
    with Cluster(
        Dqlite(), 1, options=Options(extra=(f"--snapshot-dir={place}", "--snapshot-changes=200ms"))
    ) as cluster:
        (member,) = cluster.start().members
        eventually(lambda: list(place.glob("*.zip")), "a base snapshot")
        execute(cluster, "CREATE TABLE item AS SELECT 'first' AS name")
        until = moment_between_writes()
        execute(cluster, "INSERT INTO item VALUES ('second')")
        wait_archived(member, place)
    assert list(place.glob("n1,*.changes"))
    snapshot("rewind", out, f"--dir={place}", f"--until={until}", checkout=released.source(released.PREVIOUS))
    assert rows_in(out) == ["first"]

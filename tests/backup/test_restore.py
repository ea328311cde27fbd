"""A restore into a data directory is atomic, and never overwrites another member."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path
from typing import Any

import apsw
import pytest

from dqlite_py.backup.formats import snapshot_file
from dqlite_py.backup.formats.manifest import SnapshotOrigin
from dqlite_py.backup.formats.snapshot_file import SnapshotRefused
from dqlite_py.backup.restore.new_cluster import (
    RESTORE_INDEX_GAP,
    UNFINISHED_SUFFIX,
    Carryover,
    RestoreSource,
    initial_state_with_databases,
    install_staged_databases,
    restore_data_dir,
    stage_backup,
)
from dqlite_py.cluster import initial_state as beginnings
from dqlite_py.errors import DataDirInUse
from dqlite_py.etcd.auth import tables
from dqlite_py.etcd.kv import store
from dqlite_py.etcd.kv.compaction import MAX_REVISION, revision_after_recovery
from dqlite_py.lib.system.disk import OsDisk
from dqlite_py.replica.core import catalog as catalogs
from dqlite_py.replica.journal import base_index
from dqlite_py.replica.journal import manifest as manifests
from dqlite_py.replica.journal.datadir import RESTORE_DIRECTORY, DataDir
from tests.backup.destination_model import new_key
from tests.backup.restored_member import ORIGIN, beginning
from tests.backup.snapshots import keyspace, table

KILLED = 9


@pytest.fixture
def snapshot(tmp_path: Path) -> str:
    path = str(tmp_path / "saved.zip")
    snapshot_file.write_snapshot(path, ORIGIN, [keyspace(tmp_path / "etcd"), table(tmp_path / "app", 10)])
    return path


def assert_complete_member(folder: Path) -> None:
    """Raise AssertionError unless a server could start here with the snapshot's data."""
    datadir = DataDir.open(OsDisk(), str(folder))
    assert datadir.identity is not None
    manifest = manifests.load(OsDisk(), str(folder))
    assert manifest is not None
    catalog = catalogs.decode(manifest.payload)
    assert manifest.index == 70 + 2 + RESTORE_INDEX_GAP
    assert [one.name for one in catalog.databases] == ["etcd", "app"]
    assert catalog.databases[1].quota_bytes == 1 << 30
    for record in catalog.databases:
        assert 70 + RESTORE_INDEX_GAP < record.creation_index <= manifest.index
        base = base_index.load(OsDisk(), datadir.base_index_path(1, record.file_name))
        assert base is not None
        assert base.index == base.last_write_index == manifest.index
        with snapshot_file.open_immutable(datadir.database_path(1, record.file_name)) as session:
            assert session.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
    datadir.close()


def test_a_restore_creates_the_first_members_directory(snapshot: str, tmp_path: Path) -> None:
    target = tmp_path / "data"
    restore_data_dir(RestoreSource(snapshot), str(target), OsDisk(), beginning())
    assert_complete_member(target)
    assert {path.name for path in tmp_path.iterdir()} == {"etcd", "app", "saved.zip", "data"}


@pytest.mark.parametrize("source", ["file", "directory", "directory without sidecar"])
def test_an_encrypted_backup_needs_no_temporary_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, source: str
) -> None:
    def refuse() -> str:
        raise FileNotFoundError(2, "No usable temporary directory found")

    (recipients, identities), path = new_key(), tmp_path / "backups/scheduled-n1-1700000000.zip.age"
    path.parent.mkdir()
    databases = [keyspace(tmp_path / "etcd"), table(tmp_path / "app", 10)]
    snapshot_file.write_snapshot(str(path), ORIGIN, databases, recipients=recipients)
    if "sidecar" in source:
        Path(f"{path}.json").unlink()
    monkeypatch.setattr(tempfile, "gettempdir", refuse)
    backup = RestoreSource(str(path if source == "file" else path.parent), identities=identities)
    restore_data_dir(backup, str(tmp_path / "data"), OsDisk(), beginning())
    assert_complete_member(tmp_path / "data")


@pytest.mark.parametrize("name", ["", "identity.json", "notes.txt"])
def test_nothing_is_overwritten(snapshot: str, tmp_path: Path, name: str) -> None:
    target = tmp_path / "data"
    if name:
        target.mkdir()
        (target / name).write_text("mine")
    else:
        target.write_text("mine")
    with pytest.raises(SnapshotRefused, match="--data-dir"):
        restore_data_dir(RestoreSource(snapshot), str(target), OsDisk(), beginning())
    assert (target / name if name else target).read_text() == "mine"


def test_a_damaged_snapshot_leaves_nothing(snapshot: str, tmp_path: Path) -> None:
    data = bytearray(Path(snapshot).read_bytes())
    data[len(data) // 2] ^= 1
    Path(snapshot).write_bytes(data)
    before = sorted(tmp_path.rglob("*"))
    with pytest.raises(SnapshotRefused):
        restore_data_dir(RestoreSource(snapshot), str(tmp_path / "data"), OsDisk(), beginning())
    assert sorted(tmp_path.rglob("*")) == before


def test_concurrent_restores_exclude_each_other(snapshot: str, tmp_path: Path) -> None:
    target = str(tmp_path / "data")
    other = DataDir.open(OsDisk(), target + UNFINISHED_SUFFIX)
    with pytest.raises(DataDirInUse):
        restore_data_dir(RestoreSource(snapshot), target, OsDisk(), beginning())
    other.close()
    restore_data_dir(RestoreSource(snapshot), target, OsDisk(), beginning())


class CrashingDisk(OsDisk):
    """A disk that kills the process before its n-th operation that changes a name or a file."""

    def __init__(self, left: int) -> None:
        super().__init__()
        self._left = left

    def _live(self) -> None:
        self._left -= 1
        if self._left < 0:
            os._exit(KILLED)

    def open(self, path: str, *, create: bool = False) -> Any:
        self._live()
        return super().open(path, create=create)

    def rename(self, source: str, target: str) -> None:
        self._live()
        super().rename(source, target)

    def mkdir(self, path: str) -> None:
        self._live()
        super().mkdir(path)

    def rmtree(self, path: str) -> None:
        self._live()
        super().rmtree(path)

    def sync_dir(self, path: str) -> None:
        self._live()
        super().sync_dir(path)


def run_in_child(work: Any) -> int:
    """Run ``work`` in a process of its own; return its exit code."""
    child = os.fork()
    if child == 0:
        code = 1
        try:
            work()
            code = 0
        finally:
            os._exit(code)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


@pytest.mark.ci
def test_a_server_killed_during_a_restore_leaves_a_complete_member_or_none(snapshot: str, tmp_path: Path) -> None:
    whole = 0
    for left in range(500):
        folder = tmp_path / f"data{left}"

        def begin(left: int = left, folder: Path = folder) -> None:
            disk = CrashingDisk(left)
            datadir = DataDir.open(disk, str(folder))
            staged = stage_backup(datadir, disk, RestoreSource(snapshot))
            beginnings.store_initial_state(datadir, disk, initial_state_with_databases(beginning(), staged))
            install_staged_databases(datadir, disk)

        code = run_in_child(begin)
        assert code in (0, KILLED)
        datadir = DataDir.open(OsDisk(), str(folder))  # refuses a half-finished directory
        install_staged_databases(datadir, OsDisk())
        assert not (folder / RESTORE_DIRECTORY).exists()
        is_member = datadir.identity is not None
        datadir.close()
        if is_member:
            whole += code == KILLED
            assert_complete_member(folder)
        if code == 0:
            assert is_member
            assert whole, "none was killed between its identity and the end"
            return
    pytest.fail("it never ended")


@pytest.mark.ci
def test_a_command_killed_while_it_restores_leaves_no_directory(snapshot: str, tmp_path: Path) -> None:
    target = tmp_path / "data"
    for left in range(0, 500, 3):
        code = run_in_child(
            lambda left=left: restore_data_dir(RestoreSource(snapshot), str(target), CrashingDisk(left), beginning())
        )
        assert code in (0, KILLED)
        if target.exists():
            assert_complete_member(target)
            return
    pytest.fail("it never ended")


def etcd_of(folder: Path) -> Any:
    return snapshot_file.open_immutable(str(folder / "db" / "1" / "etcd.sqlite"))


def test_a_restore_removes_state_specific_to_the_old_cluster(tmp_path: Path) -> None:
    source = keyspace(tmp_path / "etcd")
    connection = apsw.Connection(source.path)
    tables.create_tables(connection)
    connection.execute("INSERT INTO alarms VALUES(x'0000000000000001', 1)")
    connection.execute("INSERT INTO auth_tokens VALUES(x'01', 'root')")
    connection.execute("INSERT INTO auth_users VALUES('root', x'02', 0)")
    store.set_meta(connection, store.META_DOWNGRADE_TARGET, 3)
    connection.close()
    snapshot_file.write_snapshot(str(tmp_path / "saved.zip"), ORIGIN, [source])
    restore_data_dir(RestoreSource(str(tmp_path / "saved.zip")), str(tmp_path / "data"), OsDisk(), beginning())
    with etcd_of(tmp_path / "data") as session:
        for gone in ("alarms", "auth_tokens"):
            assert session.execute(f"SELECT * FROM {gone}").fetchall() == []
        assert session.execute("SELECT name FROM auth_users").fetchall() == [("root",)]
        assert store.get_meta(session, store.META_DOWNGRADE_TARGET, 0) == 0


def restored_revisions(snapshot: str, directory: Path, carryover: Carryover) -> tuple[int, int]:
    """Return the revision and the compact revision after a restore."""
    restore_data_dir(RestoreSource(snapshot), str(directory), OsDisk(), beginning(), carryover)
    with etcd_of(directory) as session:
        return store.current_revision(session), store.get_meta(session, store.META_COMPACT_REVISION, 0)


@pytest.mark.parametrize(("bump", "revisions"), [(1000, (1005, 1005)), (0, (5, 3))])
def test_a_revision_bump_compacts_the_old_revisions(
    snapshot: str, tmp_path: Path, bump: int, revisions: tuple[int, int]
) -> None:
    assert restored_revisions(snapshot, tmp_path / "data", Carryover(bump)) == revisions


def test_two_restores_of_one_backup_share_no_revision(
    snapshot: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    revisions = []
    for days in (1, 2):
        monkeypatch.setattr("time.time", lambda days=days: ORIGIN.unix_time_s + days * 86400)
        revision, compacted = restored_revisions(snapshot, tmp_path / str(days), Carryover())
        assert revision == compacted > 10**9
        revisions.append(revision)
    assert revisions[1] - revisions[0] > 100 * 86400


def test_an_import_keeps_its_revision_and_its_history(tmp_path: Path) -> None:
    origin = SnapshotOrigin("1.2.3", 0, 0, 0, 5)
    snapshot_file.write_snapshot(path := str(tmp_path / "import.zip"), origin, [keyspace(tmp_path / "keys")])
    assert restored_revisions(path, tmp_path / "data", Carryover()) == (5, 3)


def test_restores_cannot_use_up_the_revisions(snapshot: str, tmp_path: Path) -> None:
    revision = 5
    for _ in range(5000):
        previous, revision = revision, revision_after_recovery(revision, 300)
        assert revision > previous + 10**6
    assert revision < MAX_REVISION - 10**9
    with pytest.raises(SnapshotRefused, match="--bump-revision"):
        restored_revisions(snapshot, tmp_path / "data", Carryover(10**12, revision=10**11))


def test_a_mount_point_is_refused_before_anything_is_unpacked(
    snapshot: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "volume").mkdir()
    monkeypatch.setattr(os.path, "ismount", lambda path: path == str(tmp_path / "volume"))
    with pytest.raises(SnapshotRefused, match="--cluster-init --restore"):
        restore_data_dir(RestoreSource(snapshot), str(tmp_path / "volume"), OsDisk(), beginning())
    assert not Path(f"{tmp_path}/volume{UNFINISHED_SUFFIX}").exists()

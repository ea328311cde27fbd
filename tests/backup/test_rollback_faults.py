"""A rollback that fails at any disk operation leaves the old member or the new one, complete."""

from __future__ import annotations

import errno
import os
import shutil
from contextlib import closing, suppress
from dataclasses import replace
from itertools import count
from pathlib import Path
from random import Random

import pytest

from dqlite_py.backup.formats import snapshot_file
from dqlite_py.backup.formats.snapshot_file import SnapshotFileReader, SnapshotOrigin
from dqlite_py.backup.restore import rollback
from dqlite_py.backup.restore.new_cluster import NO_CARRYOVER, RestoreSource, restore_data_dir
from dqlite_py.cluster import reset
from dqlite_py.cluster.first_start import create_single_member_cluster
from dqlite_py.cluster.initial_state import InitialState
from dqlite_py.errors import DiskFailed
from dqlite_py.lib.config import ServerConfig
from dqlite_py.lib.system.disk import OsDisk
from dqlite_py.replica.core import catalog as catalogs
from dqlite_py.replica.journal.datadir import ROLLBACK_DIRECTORY, DataDir
from tests.backup.snapshots import keyspace, table

OLD_DATA_DIRECTORY = "before-restore"
OLD_ROWS, NEW_ROWS = 3, 10


class FailingDisk(OsDisk):
    """Fails one rename; with ``stays_down`` it changes nothing afterwards, as after a kill."""

    def __init__(self, renames: int, *, stays_down: bool) -> None:
        super().__init__()
        self.left, self._stays_down = renames, stays_down

    def rename(self, source: str, target: str) -> None:
        self.left -= 1
        if self.left == -1 or (self.left < 0 and self._stays_down):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        super().rename(source, target)

    def rmtree(self, path: str) -> None:
        if self.left >= 0 or not self._stays_down:
            super().rmtree(path)


def saved(directory: Path, rows: int) -> str:
    directory.mkdir()
    sources = [keyspace(directory / "etcd"), table(directory / "app", rows)]
    snapshot_file.write_snapshot(f"{directory}.zip", SnapshotOrigin("1", rows, 70 + rows, 3, 1.7e9), sources)
    return f"{directory}.zip"


def roll_back(data: Path, disk: OsDisk, path: str, new: InitialState) -> None:
    with (
        closing(DataDir.open(disk, str(data))) as datadir,
        rollback.in_place_restore_workspace(datadir, disk),
        SnapshotFileReader(path) as snapshot,
    ):
        rollback.prepare_in_place_restore(datadir, disk, snapshot, new, NO_CARRYOVER)
        rollback.record_restore_decision(
            datadir, rollback.InPlaceRestoreRecord(new.identity.cluster_id, OLD_DATA_DIRECTORY, "request", ())
        )


def state_of(data: Path) -> tuple[int, int, int, int]:
    """Recover as a start does; return the cluster id, its lineage and the number of rows."""
    with closing(DataDir.open(OsDisk(), str(data))) as datadir:
        rollback.finish_in_place_restore(datadir, OsDisk())
        catalog = catalogs.decode(reset.load_manifest(datadir, OsDisk()).payload)
        assert reset.read_surviving_member_state(datadir, OsDisk()).identity.cluster_id == catalog.cluster_id
        with snapshot_file.open_immutable(datadir.database_path(1, catalog.databases[1].file_name)) as app:
            ((rows,),) = app.execute("SELECT count(*) FROM t")
    assert not (data / ROLLBACK_DIRECTORY).exists()
    return catalog.cluster_id, catalog.parent_cluster_id, catalog.branch_index, rows


@pytest.mark.parametrize("stays_down", [True, pytest.param(False, marks=pytest.mark.long)])
def test_an_interrupted_rollback_leaves_one_complete_member(tmp_path: Path, stays_down: bool) -> None:
    old, new = (create_single_member_cluster(ServerConfig(), Random(seed).randbytes) for seed in (1, 2))
    new = replace(new, token=old.token)
    template, data = tmp_path / "template", tmp_path / "data"
    restore_data_dir(RestoreSource(saved(tmp_path / "old", OLD_ROWS)), str(template), OsDisk(), old)
    path = saved(tmp_path / "new", NEW_ROWS)
    before = old.identity.cluster_id, OLD_ROWS, 70 + OLD_ROWS, OLD_ROWS
    after = new.identity.cluster_id, NEW_ROWS, 70 + NEW_ROWS, NEW_ROWS
    outcomes = set()
    for renames in count():
        shutil.copytree(template, data)
        disk = FailingDisk(renames, stays_down=stays_down)
        with suppress(DiskFailed):
            roll_back(data, disk, path, new)
        state = state_of(data)
        assert state in (before, after), renames
        if state == before:
            assert disk.left < 0
            assert not (data / OLD_DATA_DIRECTORY).exists()
        else:
            assert state_of(data / OLD_DATA_DIRECTORY) == before
        shutil.rmtree(data)
        if disk.left >= 0:
            break
        outcomes.add(state)
    assert outcomes == {before, after}

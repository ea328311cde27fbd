"""Checksums protect a database on its way into a snapshot, and after it is restored."""

from __future__ import annotations

from contextlib import closing, nullcontext
from dataclasses import replace
from pathlib import Path

import pytest

from dqlite_py.backup.formats import snapshot_file
from dqlite_py.backup.formats.snapshot_file import SnapshotRefused
from dqlite_py.backup.restore.new_cluster import RestoreSource, restore_data_dir
from dqlite_py.lib.system.disk import OsDisk
from dqlite_py.replica.journal import base_index
from dqlite_py.replica.journal.checksum_file import ChecksumFile
from dqlite_py.replica.sqlite.database import Database
from dqlite_py.replica.sqlite.frozen_file import FrozenResources
from dqlite_py.vfs.checksums import PageChecksums, StreamingChecksums
from dqlite_py.vfs.overflow import WalOverflow
from tests.backup.restored_member import ORIGIN, beginning
from tests.backup.snapshots import keyspace, table


def test_a_copy_that_was_damaged_before_it_is_packed_makes_no_snapshot(tmp_path: Path) -> None:
    source = table(tmp_path / "app", 10)
    image = bytearray(Path(source.path).read_bytes())
    checksums = StreamingChecksums(snapshot_file.PAGE_BYTES)
    checksums.update(bytes(image))
    known = PageChecksums(snapshot_file.PAGE_BYTES, checksums.checksums)
    with closing(Database(source.path, page_size=snapshot_file.PAGE_BYTES, checksums=known)) as database:
        frozen = database.freeze_file(
            FrozenResources(WalOverflow(OsDisk(), str(tmp_path / "pages")), print, nullcontext())
        )
        sources = [keyspace(tmp_path / "etcd"), replace(source, frozen=frozen)]
        snapshot_file.write_snapshot(str(tmp_path / "sound.zip"), ORIGIN, sources)
        image[-1] ^= 1
        Path(source.path).write_bytes(image)
        with pytest.raises(SnapshotRefused, match="was damaged"):
            snapshot_file.write_snapshot(str(tmp_path / "damaged.zip"), ORIGIN, sources)
    assert not (tmp_path / "damaged.zip").exists()


def test_every_page_of_a_restored_cluster_has_a_checksum(tmp_path: Path) -> None:
    snapshot, disk = str(tmp_path / "saved.zip"), OsDisk()
    snapshot_file.write_snapshot(snapshot, ORIGIN, [keyspace(tmp_path / "etcd"), table(tmp_path / "app", 10)])
    restore_data_dir(RestoreSource(snapshot), str(tmp_path / "data"), disk, beginning())
    paths = list(tmp_path.glob("data/db/1/*.sqlite"))
    assert len(paths) == 2
    for path in paths:
        expected = StreamingChecksums(snapshot_file.PAGE_BYTES)
        expected.update(path.read_bytes())
        base = base_index.load(disk, str(path.with_suffix(".base")))
        assert base is not None
        assert ChecksumFile(disk, str(path.with_suffix(".sums"))).load(base) == expected.checksums

"""A simulated member that founds a cluster from the snapshot file of an earlier cluster."""

from __future__ import annotations

import random
import tempfile
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import apsw

from dqlite_py.backup.formats.snapshot_file import DatabaseSource, SnapshotOrigin, snapshot_chunks
from dqlite_py.backup.restore.new_cluster import Carryover, RestoreSource, stage_backup
from dqlite_py.etcd.kv.store import FIRST_REVISION
from dqlite_py.lib.system.disk import OsDisk
from dqlite_py.replica.contract import Member
from dqlite_py.replica.core import catalog as catalogs
from dqlite_py.replica.journal.datadir import DataDir
from dqlite_py.replica.startup import bootstrap_manifest
from dqlite_py.vfs.file_header import empty_database_image
from tests.kit.simulation.cluster import CLUSTER_ID, SimReplica

RESTORED_REVISION = 1_000_000_000  # all earlier revisions are compacted
_PARENT = SnapshotOrigin("0.4.0", CLUSTER_ID - 1, index=7_654_321, term=89, unix_time_s=1_690_000_000.0)
_ARCHIVE_PAGE_BYTES = 8192  # large, because the simulation's CPU time grows with the number of pages
_ROW_BYTES = 8000


def prepare_restored(founder: SimReplica, archive_sizes_bytes: list[int]) -> None:
    """Initialize an empty disk with a restored keyspace, and with one SQL database of each given size.

    The product restores only into real files, so its result is copied to the simulated disk.
    """
    with tempfile.TemporaryDirectory() as folder, closing(DataDir.open(OsDisk(), f"{folder}/data")) as datadir:
        snapshot = _save_snapshot(Path(folder), founder.cluster.limits.page_size, archive_sizes_bytes)
        bump = Carryover(RESTORED_REVISION - FIRST_REVISION)
        staged = stage_backup(datadir, OsDisk(), RestoreSource(str(snapshot)), bump)
        files = {path.name: path.read_bytes() for path in sorted(Path(staged.directory).iterdir())}
    record = Member(founder.number, founder.name, (f"http://{founder.name}:2380",), (), False)
    manifest = bootstrap_manifest(CLUSTER_ID, record)
    catalog = replace(
        catalogs.decode(manifest.payload),
        databases=staged.records,
        parent_cluster_id=staged.saved_cluster_id,
        branch_index=staged.saved_index,
    )
    founder.initialize(replace(manifest, index=staged.start_index, payload=catalogs.encode(catalog)))
    with closing(DataDir.open(founder.disk, founder.path)) as datadir:
        for name, content in files.items():
            with closing(founder.disk.open(f"{datadir.generation_path(1)}/{name}", create=True)) as file:
                file.pwrite(content, 0)
                file.fdatasync()
        founder.disk.sync_dir(datadir.generation_path(1))


def _save_snapshot(folder: Path, page_size: int, archive_sizes_bytes: list[int]) -> Path:
    paths = [folder / catalogs.PRIMARY_DATABASE]
    paths[0].write_bytes(empty_database_image(page_size))
    for number, size_bytes in enumerate(archive_sizes_bytes):
        paths.append(folder / f"archive{number}")
        _write_archive(paths[-1], size_bytes)
    snapshot = folder / "snapshot.zip"
    snapshot.write_bytes(b"".join(snapshot_chunks(_PARENT, [DatabaseSource(path.name, str(path)) for path in paths])))
    return snapshot


def _write_archive(path: Path, size_bytes: int) -> None:
    """Write a database whose pages all differ, but compress quickly."""
    rng = random.Random(path.name)
    rows = [(rng.randbytes(100) * (_ROW_BYTES // 100),) for _ in range(size_bytes // _ARCHIVE_PAGE_BYTES)]
    path.write_bytes(empty_database_image(_ARCHIVE_PAGE_BYTES))
    with closing(apsw.Connection(str(path))) as connection, connection:
        connection.execute("CREATE TABLE records(content BLOB)")
        connection.executemany("INSERT INTO records VALUES(?)", rows)

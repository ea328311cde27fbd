"""Rollback: replacing an existing member's data with a snapshot, inside its data directory.

The directory itself is never renamed, because it may be a mount point or lie in a directory that
its owner cannot write. The steps are:

- ``prepare_in_place_restore`` builds a complete member in ``new``, below a work directory. Nothing else
  changes.
- ``record_restore_decision`` writes ``rollback.json``. From then on the member belongs to the new cluster.
- ``finish_rollback`` moves the old log and databases to ``old``, moves the new ones in, and gives
  ``old`` its final name. It is idempotent, and every start calls it.

The directory has an identity at every instant, so no start can mistake it for an empty one.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from typing import Final

import apsw

from dqlite_py.backup.formats.snapshot_file import SnapshotFileReader, SnapshotRefused, open_immutable
from dqlite_py.backup.restore import new_cluster as restore
from dqlite_py.backup.restore.new_cluster import Carryover, StagedDatabases
from dqlite_py.cluster import reset
from dqlite_py.cluster.initial_state import InitialState, store_initial_state
from dqlite_py.errors import CorruptFile, DiskFailed
from dqlite_py.etcd.kv import compaction, store
from dqlite_py.lib.seams import Disk, replace_file
from dqlite_py.replica.core.catalog import PRIMARY_DATABASE
from dqlite_py.replica.journal.datadir import (
    CLUSTER_ORIGIN_FILE,
    DATABASES_DIRECTORY,
    IDENTITY_FILE,
    MANIFEST_FILE,
    RAFT_DIRECTORY,
    RESET_FILE,
    RESET_FLAG_FILE,
    ROLLBACK_DIRECTORY,
    ROLLBACK_FILE,
    TOKEN_FILE,
    DataDir,
)
from dqlite_py.replica.journal.recovery import SPARE_SUFFIX

_DIRECTORIES: Final = (RAFT_DIRECTORY, DATABASES_DIRECTORY)
_REPLACED_FILES: Final = (MANIFEST_FILE, CLUSTER_ORIGIN_FILE, RESET_FILE, RESET_FLAG_FILE)
# With these, the old log and databases form a complete data directory.
_COPIED_FILES: Final = (IDENTITY_FILE, TOKEN_FILE, *_REPLACED_FILES)


@dataclass(frozen=True, slots=True)
class InPlaceRestoreRecord:
    """The stored record of a decision to replace a member's data with a snapshot.

    It is kept until the member is next started.
    """

    cluster_id: int  # of the new cluster
    old_data_directory: str  # the name of a subdirectory of the data directory
    request_fingerprint: str  # identifies the restored state, to recognize a repeated command
    report_lines: Sequence[str]  # printed for the operator
    is_done: bool = False


def restore_work_directory(datadir: DataDir) -> str:
    """Return the directory that holds all temporary files of a rollback."""
    return f"{datadir.path}/{ROLLBACK_DIRECTORY}"


@contextmanager
def in_place_restore_workspace(datadir: DataDir, disk: Disk) -> Iterator[str]:
    """Create and yield the temporary directory for replacing a member's data with a snapshot.

    On every exit, the replacement is completed if it was committed, and is discarded otherwise.
    """
    try:
        with _disk_errors(restore_work_directory(datadir)):
            disk.mkdir(restore_work_directory(datadir))
        yield restore_work_directory(datadir)
    finally:
        finish_in_place_restore(datadir, disk)


def prepare_in_place_restore(
    datadir: DataDir, disk: Disk, archive: SnapshotFileReader, beginning: InitialState, carryover: Carryover
) -> StagedDatabases:
    """Build a complete new member from a snapshot, in a work directory inside the old member's data
    directory.

    The old member's log and databases may be damaged, and they are never changed here. Blocks.
    Raises SnapshotRefused, CorruptFile and DiskFailed.
    """
    assert datadir.identity is not None
    for name in _DIRECTORIES:
        if os.path.ismount(f"{datadir.path}/{name}"):
            raise SnapshotRefused(
                reason=f"{datadir.path}/{name} is a mount point, so its data cannot be moved "
                "aside. Restore into a new --data-dir with --cluster-init --restore"
            )
    old = reset.load_manifest(datadir, disk)
    if not carryover.revision:  # the data is damaged, and each earlier recovery may have raised the revision
        known = max(archive.manifest.revision, _revision_in(datadir.database_path(old.generation, PRIMARY_DATABASE)))
        raised = len(reset.former_cluster_ids(datadir)) * compaction.RECOVERY_REVISION_STEP
        carryover = replace(carryover, revision=known + raised)
    with closing(DataDir.open(disk, f"{restore_work_directory(datadir)}/new")) as new, _disk_errors(new.path):
        staged = restore.stage_snapshot(new, disk, archive, carryover, after_index=old.index)
        store_initial_state(new, disk, restore.initial_state_with_databases(beginning, staged))
        restore.install_staged_databases(new, disk)
        reset.record_former_clusters(new, reset.former_cluster_ids(datadir) | {datadir.identity.cluster_id})
        kept = f"{restore_work_directory(datadir)}/old"
        disk.mkdir(kept)
        for name in _COPIED_FILES:
            if datadir.has_state_file(name):
                replace_file(disk, f"{kept}/{name}", disk.read(f"{datadir.path}/{name}"))
    return staged


def record_restore_decision(datadir: DataDir, record: InPlaceRestoreRecord) -> None:
    """Durably record the decision to replace the old member with the one that ``prepare_in_place_restore``
    built.

    Raises DiskFailed.
    """
    _store(datadir, record)


def finish_in_place_restore(datadir: DataDir, disk: Disk) -> InPlaceRestoreRecord | None:
    """Complete or discard a pending rollback, which replaces a member's data with a snapshot.

    A rollback that ``record_restore_decision`` has recorded is completed, and its record is returned.
    Otherwise the temporary files are deleted, and None is returned. Call this before anything else
    reads the data directory. Blocks; raises DiskFailed and CorruptFile.
    """
    if datadir.identity is None:
        return None
    record, work = load_restore_record(datadir), restore_work_directory(datadir)
    with _disk_errors(work):
        if record is not None and not record.is_done:
            # As in a reset, the identity comes first: an older program that finds half of the
            # exchange then has a cluster id that no other member shares.
            datadir.store_identity(replace(datadir.identity, cluster_id=record.cluster_id))
            _exchange(disk, datadir.path, work, record.old_data_directory)
            record = replace(record, is_done=True)
            _store(datadir, record)
        disk.rmtree(work)
    return record


def load_restore_record(datadir: DataDir) -> InPlaceRestoreRecord | None:
    """Return the record of a rollback to a snapshot, if one happened since the last start.

    Returns None otherwise. Raises CorruptFile.
    """
    fields = datadir.load_state_file(ROLLBACK_FILE)
    if fields is None:
        return None
    try:
        cluster_id = int(fields["cluster_id"], 16)
        return InPlaceRestoreRecord(cluster_id, fields["aside"], fields["request"], fields["report"], fields["done"])
    except (ValueError, KeyError, TypeError) as error:
        path = f"{datadir.path}/{ROLLBACK_FILE}"
        raise CorruptFile(path=path, detail="a field is missing or invalid") from error


def delete_restore_record(datadir: DataDir) -> None:
    """Delete the record of a finished rollback to a snapshot, before the member accepts writes."""
    datadir.remove_state_file(ROLLBACK_FILE)


def _store(datadir: DataDir, record: InPlaceRestoreRecord) -> None:
    fields = {
        "cluster_id": f"{record.cluster_id:x}",
        "aside": record.old_data_directory,
        "request": record.request_fingerprint,
        "report": list(record.report_lines),
        "done": record.is_done,
    }
    datadir.store_state_file(ROLLBACK_FILE, fields)


def _exchange(disk: Disk, data_dir: str, work: str, aside: str) -> None:
    """Move the old log and databases out of the data directory, and the restored ones in.

    The call can be repeated after a crash, because it moves only the restored files that are still
    in the temporary directory ``work``.
    """
    for name in (*_DIRECTORIES, *_REPLACED_FILES):
        if not disk.exists(f"{work}/new/{name}"):
            continue
        if name in _DIRECTORIES and disk.exists(f"{data_dir}/{name}"):
            _move(disk, f"{data_dir}/{name}", f"{work}/old/{name}")
        _move(disk, f"{work}/new/{name}", f"{data_dir}/{name}")
    if disk.exists(f"{work}/old/raft"):
        for name in disk.listdir(f"{work}/old/raft"):
            if name.endswith(SPARE_SUFFIX):  # spare segments and the reserve hold no data
                disk.unlink(f"{work}/old/raft/{name}")
    if disk.exists(f"{work}/old"):
        _move(disk, f"{work}/old", f"{data_dir}/{aside}")


def _move(disk: Disk, source: str, target: str) -> None:
    disk.rename(source, target)
    disk.sync_dir(os.path.dirname(target))
    disk.sync_dir(os.path.dirname(source))


def _revision_in(path: str) -> int:
    """Return the etcd revision in a member's database file, as of its last checkpoint.

    A missing or damaged file is a common reason for a rollback; its revision counts as 1.
    """
    try:
        with open_immutable(path) as session:
            return store.current_revision(session)
    except apsw.Error:
        return store.FIRST_REVISION


@contextmanager
def _disk_errors(path: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise DiskFailed(path=path, detail=str(error)) from error

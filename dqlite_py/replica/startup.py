"""Recovery of a replica's state from its data directory, and the initial state (manifest) of a new member."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass

from dqlite_py.errors import StartRefused
from dqlite_py.lib.seams import Worker
from dqlite_py.raft import ConfState
from dqlite_py.replica.contract import Member
from dqlite_py.replica.core import catalog as catalogs
from dqlite_py.replica.core.catalog import Catalog, CatalogHistory, CatalogVersion, StampState
from dqlite_py.replica.core.limits import ReplicaLimits
from dqlite_py.replica.journal import manifest as manifests
from dqlite_py.replica.journal.datadir import (
    EXPORT_DIRECTORY,
    MANIFEST_FILE,
    REPAIR_DIRECTORY,
    STAGING_DIRECTORY,
    TEMPORARY_DIRECTORY,
    DataDir,
)
from dqlite_py.replica.journal.log_writer import LogStorageLimits
from dqlite_py.replica.journal.manifest import LogManifest
from dqlite_py.replica.journal.raft_storage import RaftStorage
from dqlite_py.replica.storage.database_set import DatabaseSeams, DatabaseSet, require_base_index_committed
from dqlite_py.replica.storage.partial_transactions import partial_transaction_file_record


@dataclass(frozen=True, slots=True)
class RecoveredState:
    """The state that a replica recovered from its data directory at start-up."""

    manifest: LogManifest
    storage: RaftStorage
    databases: DatabaseSet
    history: CatalogHistory
    commit_index: int


async def recover_state(
    datadir: DataDir,
    seams: DatabaseSeams,
    log_worker: Worker,
    files: Worker,
    limits: ReplicaLimits,
    storage_limits: LogStorageLimits,
) -> RecoveredState:
    """Open the log and the databases for replay. No SQL has run when this returns.

    Raises StartRefused, CorruptFile, NewerFormat or DiskFailed. Apart from cleaning up after a
    crash, a refused start changes nothing on disk (invariant "refuse damaged files").
    """
    disk = seams.disk
    manifest = await files.run(lambda: manifests.load(disk, datadir.path))
    if manifest is None:
        raise StartRefused(
            reason=f"the data directory {datadir.path} is damaged: it has an identity file but no manifest. If the "
            "other members have a quorum, remove this member, move the directory away and join again; "
            "otherwise see docs/disaster-recovery.md"
        )
    catalog = catalogs.decode(manifest.payload, f"{datadir.path}/{MANIFEST_FILE}")
    storage = await log_worker.run(
        lambda: RaftStorage.open(disk, datadir.raft_path, manifest, storage_limits, create=False, repair=False)
    )
    databases = DatabaseSet(seams, datadir, files, limits, storage.reserve)
    databases.generation = manifest.generation
    await files.run(lambda: _sync_directories(seams, datadir, manifest.generation))
    await files.run(lambda: _remove_leftovers(seams, datadir, manifest.generation))
    await files.run(lambda: _remove_dropped(seams, datadir, manifest, catalog))
    databases.discarded_for = await files.run(databases.discard_marker.load)
    if not databases.discarded_for:
        await files.run(databases.discard_marker.withdraw)
    commit = storage.initial_state()[0].commit
    servers = sum(not member.is_witness for member in catalog.members)
    for record in () if databases.discarded_for else catalog.databases:
        hosted = await databases.open_existing(record, has_other_servers=servers > 1)
        await databases.load_partial_transaction(hosted, manifest.index)
        require_base_index_committed(datadir, record.name, hosted.base_index, commit)
    await log_worker.run(storage.repair)  # last, because the batch that it rewrites may be large
    history = CatalogHistory(CatalogVersion(manifest.index, manifest.conf_state, catalog))
    return RecoveredState(manifest, storage, databases, history, commit)


# A new cluster's log starts after an imaginary entry that made the first member a voter. Every
# later member lacks that entry, and therefore gets a snapshot, which contains the member list.
_BOOTSTRAP_INDEX = 1
_BOOTSTRAP_TERM = 1


def bootstrap_manifest(cluster_id: int, first: Member) -> LogManifest:
    """Return the initial on-disk state (manifest) of a new cluster, with one voter and no database yet."""
    catalog = Catalog(cluster_id=cluster_id, members=(first,), stamp_state=StampState())
    conf_state = ConfState(voters=(first.id,))
    return LogManifest(
        generation=1,
        index=_BOOTSTRAP_INDEX,
        term=_BOOTSTRAP_TERM,
        conf_state=conf_state,
        payload=catalogs.encode(catalog),
    )


def joining_manifest(cluster_id: int, members: tuple[Member, ...]) -> LogManifest:
    """Return the initial on-disk state (manifest) of a joining member: only the other members' addresses."""
    catalog = Catalog(cluster_id=cluster_id, members=members)
    return LogManifest(generation=1, index=0, term=0, conf_state=ConfState(), payload=catalogs.encode(catalog))


def _sync_directories(seams: DatabaseSeams, datadir: DataDir, generation: int) -> None:
    """Fsync the data directories, because the previous process may have been killed before it did so.

    Otherwise a power failure could bring back an older state file that refers to log entries which
    have been trimmed.
    """
    for disk in dict.fromkeys((seams.disk, seams.file_disk)):
        for directory in (datadir.path, datadir.generation_path(generation)):
            if disk.exists(directory):  # pragma: no branch - no database yet
                disk.sync_dir(directory)


def _remove_leftovers(seams: DatabaseSeams, datadir: DataDir, generation: int) -> None:
    """Delete temporary copies, and all directories of database files (generations) except the current one."""
    root = datadir.databases_path
    for disk in (seams.disk, seams.file_disk):
        for subdirectory in (EXPORT_DIRECTORY, STAGING_DIRECTORY, REPAIR_DIRECTORY, TEMPORARY_DIRECTORY):
            copies = f"{datadir.path}/{subdirectory}"
            if disk.exists(copies):
                disk.rmtree(copies)
        if not disk.exists(root):  # pragma: no cover - no database yet
            continue
        for name in disk.listdir(root):
            if name != str(generation):
                disk.rmtree(f"{root}/{name}")
    # An abandoned statement needs an empty file there, which fits even on a full disk. A directory would not.
    with suppress(OSError):  # its first use tries again, and reports the error
        seams.file_disk.mkdir(f"{datadir.path}/{TEMPORARY_DIRECTORY}")


def _remove_dropped(seams: DatabaseSeams, datadir: DataDir, manifest: LogManifest, catalog: Catalog) -> None:
    """Delete the files of databases that were dropped before the start of the log."""
    directory = datadir.generation_path(manifest.generation)
    records = catalog.databases
    kept = {one.file_name for each in records for one in (each, partial_transaction_file_record(each))}
    for disk in (seams.disk, seams.file_disk):
        if not disk.exists(directory):  # pragma: no cover - no database yet
            continue
        for name in disk.listdir(directory):
            # A database name may contain dots and digits, so remove only the last extension.
            file_name = name.removesuffix(".tmp").rpartition(".")[0]
            created = file_name.rpartition("-")[2]
            if file_name not in kept and created.isdecimal() and int(created) <= manifest.index:
                disk.unlink(f"{directory}/{name}")

"""Recovery of a replica's state from its data directory, and the first manifest of a new member."""

from __future__ import annotations

from dqlite_py.errors import StartRefused
from dqlite_py.journal import manifest as manifests
from dqlite_py.journal.datadir import (
    EXPORT_DIRECTORY,
    MANIFEST_FILE,
    REPAIR_DIRECTORY,
    STAGING_DIRECTORY,
    TEMPORARY_DIRECTORY,
    DataDir,
)
from dqlite_py.journal.log_writer import StorageLimits
from dqlite_py.journal.manifest import Manifest
from dqlite_py.journal.raft_storage import RaftStorage
from dqlite_py.raft import ConfState
from dqlite_py.records import dataclass
from dqlite_py.replica import catalog as catalogs
from dqlite_py.replica.catalog import Catalog, CatalogHistory, StampState, Version
from dqlite_py.replica.contract import Member
from dqlite_py.replica.databases import DatabaseSeams, DatabaseSet, check_base
from dqlite_py.replica.limits import ReplicaLimits
from dqlite_py.replica.unfinished import parts_record
from dqlite_py.seams import Worker


@dataclass(frozen=True, slots=True)
class Started:
    """The state that a replica recovered from its data directory at start-up."""

    manifest: Manifest
    storage: RaftStorage
    databases: DatabaseSet
    history: CatalogHistory
    commit: int


async def start(
    datadir: DataDir,
    seams: DatabaseSeams,
    log_worker: Worker,
    files: Worker,
    limits: ReplicaLimits,
    storage_limits: StorageLimits,
) -> Started:
    """Open the log and the databases for replay. No SQL has run when this returns.

    Raises StartRefused, CorruptFile, NewerFormat or DiskFailed. Apart from cleaning up after a
    crash, a refused start changes nothing on disk (invariant "refuse damaged files").
    """
    disk = seams.disk
    manifest = await files.run(lambda: manifests.load(disk, datadir.path))
    if manifest is None:
        raise StartRefused(
            reason=f"{datadir.path} has an identity but no manifest: it is damaged; restore it "
            "or remove it and join again"
        )
    found = manifest
    catalog = catalogs.decode(manifest.payload, f"{datadir.path}/{MANIFEST_FILE}")
    storage = await log_worker.run(
        lambda: RaftStorage.open(disk, datadir.raft_path, found, storage_limits, create=False)
    )
    databases = DatabaseSet(seams, datadir, files, limits, storage.reserve)
    databases.generation = manifest.generation
    await files.run(lambda: _keep_names(seams, datadir, found.generation))
    await files.run(lambda: _remove_leftovers(seams, datadir, found.generation))
    await files.run(lambda: _remove_dropped(seams, datadir, found, catalog))
    commit = storage.initial_state()[0].commit
    servers = sum(not member.is_witness for member in catalog.members)
    for record in catalog.databases:
        hosted = await databases.open_existing(record, has_company=servers > 1)
        await databases.take_received(hosted, manifest.index)
        check_base(datadir, record.name, hosted.base, commit)
    history = CatalogHistory(Version(manifest.index, manifest.conf_state, catalog))
    return Started(manifest, storage, databases, history, commit)


# A new cluster's log starts after an imaginary entry that made the first member a voter. Every
# later member lacks that entry, and therefore gets a snapshot, which contains the member list.
_BOOTSTRAP_INDEX = 1
_BOOTSTRAP_TERM = 1


def bootstrap_manifest(cluster_id: int, first: Member) -> Manifest:
    """Return the manifest of a new cluster, with one voter and no database yet."""
    catalog = Catalog(cluster_id=cluster_id, members=(first,), stamps=StampState())
    conf_state = ConfState(voters=(first.id,))
    return Manifest(
        generation=1,
        index=_BOOTSTRAP_INDEX,
        term=_BOOTSTRAP_TERM,
        conf_state=conf_state,
        payload=catalogs.encode(catalog),
    )


def joining_manifest(cluster_id: int, members: tuple[Member, ...]) -> Manifest:
    """Return the manifest of a joining member, which has only the other members' addresses."""
    catalog = Catalog(cluster_id=cluster_id, members=members)
    return Manifest(
        generation=1, index=0, term=0, conf_state=ConfState(), payload=catalogs.encode(catalog)
    )


def _keep_names(seams: DatabaseSeams, datadir: DataDir, generation: int) -> None:
    """Sync the directories, because the previous process may have been killed before it did.

    Otherwise a power failure could bring back an older manifest or base whose log has been trimmed.
    """
    for disk in dict.fromkeys((seams.disk, seams.file_disk)):
        for folder in (datadir.path, datadir.generation_path(generation)):
            if disk.exists(folder):  # pragma: no branch - no database yet
                disk.sync_dir(folder)


def _remove_leftovers(seams: DatabaseSeams, datadir: DataDir, generation: int) -> None:
    """Delete temporary copies, and all generations except the current one."""
    root = datadir.databases_path
    for disk in (seams.disk, seams.file_disk):
        for folder in (EXPORT_DIRECTORY, STAGING_DIRECTORY, REPAIR_DIRECTORY, TEMPORARY_DIRECTORY):
            copies = f"{datadir.path}/{folder}"
            if disk.exists(copies):
                disk.rmtree(copies)
        if not disk.exists(root):  # pragma: no cover - no database yet
            continue
        for name in disk.listdir(root):
            if name != str(generation):
                disk.rmtree(f"{root}/{name}")


def _remove_dropped(
    seams: DatabaseSeams, datadir: DataDir, manifest: Manifest, catalog: Catalog
) -> None:
    """Delete the files of databases that were dropped before the start of the log."""
    directory = datadir.generation_path(manifest.generation)
    records = catalog.databases
    kept = {one.file_name for each in records for one in (each, parts_record(each))}
    for disk in (seams.disk, seams.file_disk):
        if not disk.exists(directory):  # pragma: no cover - no database yet
            continue
        for name in disk.listdir(directory):
            # A database name may contain dots and digits, so remove only the last extension.
            file_name = name.removesuffix(".tmp").rpartition(".")[0]
            created = file_name.rpartition("-")[2]
            if file_name not in kept and created.isdecimal() and int(created) <= manifest.index:
                disk.unlink(f"{directory}/{name}")

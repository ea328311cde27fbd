"""Restore of a snapshot into the data directory of a new cluster's first member.

A data directory counts as empty until it has an identity file (the cluster and member ids), which
is written last. The databases are first unpacked into a temporary subdirectory. Once the identity
file exists, one rename installs them. After a crash at any point, the next start finds either a
complete member or an empty directory.
"""

from __future__ import annotations

import logging
import os
import time
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Final, TypeVar

import apsw

from dqlite_py.backup.formats.snapshot_file import (
    DatabaseSource,
    ManifestDatabaseEntry,
    SnapshotFileReader,
    SnapshotOrigin,
    SnapshotRefused,
    Tick,
    ignore_progress,
    require_valid_database,
)
from dqlite_py.backup.restore.side_effects import ExternalAccess, describe_restore, read_external_access
from dqlite_py.backup.storage.encryption import NO_IDENTITIES, AgeIdentities
from dqlite_py.backup.storage.files import is_same_location
from dqlite_py.cluster.initial_state import InitialState, store_initial_state
from dqlite_py.errors import DiskFailed
from dqlite_py.etcd.auth import tables
from dqlite_py.etcd.kv import compaction, store
from dqlite_py.lib.seams import Disk
from dqlite_py.lib.system.escaping import printable
from dqlite_py.replica.core import catalog as catalogs
from dqlite_py.replica.core.catalog import PRIMARY_DATABASE, DatabaseRecord
from dqlite_py.replica.journal import base_index
from dqlite_py.replica.journal.base_index import BaseIndex
from dqlite_py.replica.journal.checksum_file import ChecksumFile
from dqlite_py.replica.journal.datadir import RESTORE_DIRECTORY, DataDir
from dqlite_py.sql.webhooks.table import detach_from_cluster
from dqlite_py.vfs.checksums import StreamingChecksums
from dqlite_py.vfs.file_header import DATABASE_HEADER_BYTES, page_size_from_header

if TYPE_CHECKING:
    from dqlite_py.backup.restore.targets import RecoveryTarget

_Database = TypeVar("_Database", ManifestDatabaseEntry, DatabaseSource)
log = logging.getLogger(__name__)

RESTORED_MARKER: Final = b"restored"  # entry metadata of a restored base: no watcher missed changes
_CHUNK_BYTES: Final = 1 << 20
UNFINISHED_SUFFIX: Final = ".restoring"  # of a data directory that is being built
# The new log starts this far above the old one. Versions of SQL databases are derived from log
# indexes, so a client that holds an old version must never see it again with other content.
RESTORE_INDEX_GAP: Final = 1 << 32


@dataclass(frozen=True, slots=True)
class Carryover:
    """What a restored cluster takes from the present instead of from its backup.

    Clients may have seen revisions that the backup lacks. The revision is therefore raised and the history is marked
    compacted, so that watchers list their keys again instead of missing changes.
    """

    bump: int | None = None  # ``--bump-revision``: how far to raise it; 0 keeps the backup's revision and history
    revision: int = 0  # of the data that a rollback replaces, or of a later timeline
    auth_rows: tables.AuthRows | None = None  # the users, roles and tokens to keep in a rollback

    def new_revision(self, saved: int, origin: SnapshotOrigin) -> int:
        """Return the revision of a cluster whose backup has the revision ``saved``. Raises SnapshotRefused."""
        is_import = not origin.cluster_id and origin.product_version  # it has the last state of another datastore
        if self.bump == 0 or (self.bump is None and is_import and not self.revision):
            return saved
        known = max(saved, self.revision)
        if self.bump is None:
            return compaction.revision_after_recovery(known, time.time() - origin.unix_time_s)
        if known + self.bump > compaction.MAX_REVISION - 10 * compaction.RECOVERY_REVISION_STEP:
            raise SnapshotRefused(reason=f"--bump-revision {self.bump} would use up the revisions; omit that flag")
        return known + self.bump


NO_CARRYOVER: Final = Carryover()


@dataclass(frozen=True, slots=True)
class RestoreSource:
    """The backup to restore from: a snapshot file, or a backup directory or bucket.

    For a directory or bucket, ``target`` selects the time or revision to restore.
    """

    path: str
    target: RecoveryTarget | None = None  # None: the newest state
    identities: AgeIdentities = NO_IDENTITIES
    warn: Callable[[str], None] = log.warning
    expects_stale: bool = False  # if set, a state that was saved without a quorum is restored like any other
    is_complete: bool = False  # its cluster has stopped cleanly, so it has issued no further revision

    def for_cluster(self, own_ids: Iterable[int], destinations: Iterable[str]) -> RestoreSource:
        """Return this source for the recovery of an existing cluster, whose present and former ids are ``own_ids``.

        It refuses other clusters' backups, except a file that the operator has fetched from outside ``destinations``.
        """
        from dqlite_py.backup.restore import rewind
        from dqlite_py.backup.restore.targets import RecoveryTarget

        directory = os.path.dirname(self.path) or "."
        if any(is_same_location(directory, one) for one in destinations) or rewind.is_destination(self.path):
            return replace(self, target=replace(self.target or RecoveryTarget(), own_ids=tuple(own_ids)))
        return self

    @contextmanager
    def open_snapshot(self, scratch: str | None, tick: Tick = ignore_progress) -> Iterator[SnapshotFileReader]:
        """Yield the state to restore as an open snapshot. Blocks; raises SnapshotRefused.

        Temporary files go into ``scratch``, or else into the system's temporary directory.
        """
        # Imported lazily, because most servers never restore.
        from dqlite_py.backup.restore import rewind
        from dqlite_py.backup.restore.targets import RecoveryTarget

        with rewind.open_snapshot_at_recovery_target(
            self.path, self.target or RecoveryTarget(), self.identities, scratch, tick, self.warn
        ) as archive:
            self.check_staleness(archive.manifest.origin)
            yield archive

    def check_staleness(self, origin: SnapshotOrigin) -> None:
        """Raise SnapshotRefused if a member without a quorum saved a state that the operator has not named.

        A named one causes a warning. Blocks.
        """
        from dqlite_py.backup.restore import rewind

        if not origin.stale or origin.stopped_member or self.expects_stale:
            return
        problem = (
            f"the state in {self.path} is stale: the member that saved it could not "
            "confirm that it was up to date, so acknowledged writes may be missing"
        )
        if (self.target is None or self.target.is_newest) and rewind.is_destination(self.path):
            raise SnapshotRefused(
                reason=f"{problem}. Look for newer backups on the other servers. To restore this state all the same, "
                "name its snapshot file, which `dqlite-py snapshot list` shows"
            )
        self.warn(problem)


@dataclass(frozen=True, slots=True)
class StagedDatabases:
    """Databases that were unpacked from a snapshot into the temporary ``directory``, but are not
    installed yet.

    The Raft log of the restored cluster begins at ``start_index``.
    """

    directory: str
    saved_index: int  # of the old cluster's log
    start_index: int
    records: tuple[DatabaseRecord, ...]
    saved_cluster_id: int = 0  # 0: the snapshot does not name its cluster
    external_access: ExternalAccess = field(default_factory=ExternalAccess)
    content_note: str = ""  # for a snapshot of a stopped member: which writes it contains
    auto_restore_index: int = 0  # see ``Catalog``

    def report_lines(self, replaced: ExternalAccess | None = None, *, keeps_auth: bool = False) -> list[str]:
        """Return the paragraphs that tell the operator what installing these databases does, apart from the data.

        ``replaced`` is the state of the member that they overwrite, if it is known.
        """
        return [
            *filter(None, [self.content_note]),
            *describe_restore(self.external_access, replaced, keeps_auth=keeps_auth),
        ]


def stage_backup(
    datadir: DataDir,
    disk: Disk,
    source: RestoreSource,
    carryover: Carryover = NO_CARRYOVER,
    tick: Tick = ignore_progress,
) -> StagedDatabases:
    """Unpack and verify a backup in a data directory that has no member yet.

    A local backup is checked first, and the directory needs space for only one copy of the data. Blocks,
    and calls the progress callback ``tick``. On failure, removes its files and raises SnapshotRefused.
    """
    # Imported lazily, because most servers never restore.
    from dqlite_py.backup.formats import scratch
    from dqlite_py.backup.restore import preflight, rewind
    from dqlite_py.backup.restore.targets import RecoveryTarget
    from dqlite_py.backup.storage import s3

    scratch.remove_abandoned(datadir.path)  # the files of a killed restore must not count as used space
    disk.rmtree(f"{datadir.path}/{RESTORE_DIRECTORY}")
    target = source.target or RecoveryTarget()
    if source.is_complete and carryover.bump is None:
        carryover = replace(carryover, bump=0)
    if rewind.is_destination(source.path):
        rebuilding = rewind.rebuild_databases(source.path, target, source.identities, datadir.path, tick, source.warn)
        with rebuilding as (origin, sources, revision_elsewhere):
            if carryover.bump is None:
                carryover = replace(carryover, revision=max(carryover.revision, revision_elsewhere))
            source.check_staleness(origin)
            return _stage(datadir, disk, origin, sources, _move, carryover, tick)
    if target.is_newest:  # any other target is refused below
        data_bytes = 0
        if not s3.is_s3_url(source.path):
            manifest = preflight.read_verified_manifest(source.path, source.identities, tick, datadir.path)
            data_bytes = sum(one.size_bytes for one in manifest.databases)
        preflight.require_space(source.path, data_bytes, datadir.path)
    with source.open_snapshot(datadir.path, tick) as archive:
        preflight.require_free_bytes(
            source.path, sum(one.size_bytes for one in archive.manifest.databases), datadir.path
        )
        return stage_snapshot(datadir, disk, archive, carryover, tick)


def stage_snapshot(
    datadir: DataDir,
    disk: Disk,
    archive: SnapshotFileReader,
    carryover: Carryover,
    tick: Tick = ignore_progress,
    *,
    after_index: int = 0,
) -> StagedDatabases:
    """Unpack an open snapshot into a temporary subdirectory of the data directory, ready to be
    installed.

    The restored cluster's log will begin far above both the snapshot's log index and
    ``after_index``.
    """
    _require_free_space(archive, datadir.path, disk)
    manifest, extract = archive.manifest, partial(archive.extract, tick=tick)
    return _stage(datadir, disk, manifest.origin, manifest.databases, extract, carryover, tick, after_index)


def _move(database: DatabaseSource, path: str) -> None:
    """Sync a rebuilt database file, and rename it to ``path``."""
    with open(database.path, "r+b") as file:
        size_bytes = os.fstat(file.fileno()).st_size
        require_valid_database(file.read(DATABASE_HEADER_BYTES), size_bytes, f"the restored database {database.name}")
        os.fsync(file.fileno())
    os.rename(database.path, path)


def _stage(
    datadir: DataDir,
    disk: Disk,
    origin: SnapshotOrigin,
    databases: Sequence[_Database],
    store_at: Callable[[_Database, str], None],
    carryover: Carryover,
    tick: Tick,
    after_index: int = 0,
) -> StagedDatabases:
    """Stage ``databases``, of which etcd's is the first. ``store_at`` durably puts one of them at a path."""
    directory = f"{datadir.path}/{RESTORE_DIRECTORY}"
    index = max(origin.index, after_index) + len(databases) + RESTORE_INDEX_GAP
    disk.rmtree(directory)
    disk.mkdir(directory)
    try:
        records = tuple(
            _unpack(one, store_at, directory, index - len(databases) + number)
            for number, one in enumerate(databases, 1)
        )
        access = _reset_keyspace(f"{directory}/{PRIMARY_DATABASE}.sqlite", origin, carryover)
        for record in records:
            path = f"{directory}/{record.file_name}"
            base = BaseIndex(index=index, last_write_index=index, entry_metadata=RESTORED_MARKER)
            sums = _page_checksums(f"{path}.sqlite", record.page_size, tick)
            ChecksumFile(disk, f"{path}.sums").store(base, sums, ())
            base_index.store(disk, f"{path}.base", base)
        disk.sync_dir(directory)
    except BaseException:
        disk.rmtree(directory)
        raise
    note = printable(origin.describe_stopped_member()) if origin.stopped_member else ""
    return StagedDatabases(directory, origin.index, index, records, origin.cluster_id, access, note)


def _require_free_space(archive: SnapshotFileReader, directory: str, disk: Disk) -> None:
    needed_bytes = sum(one.size_bytes for one in archive.manifest.databases)
    if disk.free_bytes(directory) < needed_bytes:
        raise SnapshotRefused(
            reason=f"not enough disk space in {directory} to restore {archive.path}: {(needed_bytes >> 20) + 1} MiB "
            "needed. Free some space and retry."
        )


def _unpack(
    database: _Database, store_at: Callable[[_Database, str], None], directory: str, creation_index: int
) -> DatabaseRecord:
    """Store one database of a backup under the file name that a member uses.

    Returns the record that describes the database in the new cluster's metadata.
    """
    record = DatabaseRecord(database.name, creation_index, 0, database.quota_bytes)
    path = f"{directory}/{record.file_name}.sqlite"
    store_at(database, path)
    with open(path, "rb") as file:
        page_size = page_size_from_header(file.read(DATABASE_HEADER_BYTES))
    assert page_size, "the header was validated during extraction"
    return replace(record, page_size=page_size)


def _page_checksums(path: str, page_size: int, tick: Tick) -> array[int]:
    """Return the page checksums of a database file, so that even its first read is verified."""
    image = StreamingChecksums(page_size)
    with open(path, "rb") as file:
        while chunk := file.read(_CHUNK_BYTES):
            tick()
            image.update(chunk)
    return image.checksums


def _reset_keyspace(path: str, origin: SnapshotOrigin, carryover: Carryover) -> ExternalAccess:
    """Prepare a restored etcd database for use in a new cluster; return its revision, webhooks and tokens.

    Deletes the old cluster's alarms, login tokens and downgrade target, stops its webhooks, and applies ``carryover``.
    """
    try:
        with closing(apsw.Connection(path)) as session, session:
            store.create_tables(session)
            session.execute("DELETE FROM alarms")
            session.execute("DELETE FROM meta WHERE name=?", (store.META_DOWNGRADE_TARGET,))
            if carryover.auth_rows is not None:
                tables.replace_rows(session, carryover.auth_rows)
            elif tables.tables_exist(session):
                # Otherwise a token that was revoked after the snapshot would be valid again.
                session.execute("DELETE FROM auth_tokens")
            detach_from_cluster(session)
            saved = store.current_revision(session)
            if (newest := carryover.new_revision(saved, origin)) > saved:
                compacted = store.get_meta(session, store.META_COMPACT_REVISION, store.NEVER_COMPACTED)
                compaction.set_compact_revision(session, newest, compacted, newest)
            access = read_external_access(session)
    except apsw.Error as error:
        raise SnapshotRefused(reason=f"{path} is not a valid etcd database: {error}") from error
    return access


def initial_state_with_databases(beginning: InitialState, staged: StagedDatabases) -> InitialState:
    """Return the initial state of a new cluster's first member, with the databases unpacked from a
    snapshot added.
    """
    manifest = beginning.manifest
    catalog = replace(
        catalogs.decode(manifest.payload),
        databases=staged.records,
        parent_cluster_id=staged.saved_cluster_id,
        branch_index=staged.saved_index,
        auto_restore_index=staged.auto_restore_index,
    )
    manifest = replace(manifest, index=staged.start_index, payload=catalogs.encode(catalog))
    return replace(beginning, manifest=manifest)


def install_staged_databases(datadir: DataDir, disk: Disk) -> None:
    """Move the databases that a restore has unpacked to their final place in the data directory.

    If the directory has no member identity, the restore was interrupted, and they are deleted
    instead. Call this after the member's identity is stored, and at each start before its files are
    opened. Raises DiskFailed.
    """
    directory = f"{datadir.path}/{RESTORE_DIRECTORY}"
    try:
        if not disk.exists(directory):
            return
        if datadir.identity is None:
            disk.rmtree(directory)
            return
        disk.rename(directory, datadir.generation_path(1))  # which is empty
        disk.sync_dir(datadir.databases_path)
        disk.sync_dir(datadir.path)
    except OSError as error:
        raise DiskFailed(path=directory, detail=str(error)) from error


def restore_data_dir(
    source: RestoreSource,
    data_dir: str,
    disk: Disk,
    beginning: InitialState,
    carryover: Carryover = NO_CARRYOVER,
) -> list[str]:
    """Create ``data_dir`` for the only member of a new cluster from a backup; return a report for the operator.

    The directory appears atomically. Raises SnapshotRefused if the backup is unusable, or if
    ``data_dir`` is a mount point or is not empty. Raises DiskFailed on an I/O error.
    """
    if os.path.lexists(data_dir) and not _is_empty(data_dir):
        raise SnapshotRefused(
            reason=f"{data_dir} is not empty, and a restore never overwrites data: pass a new directory as --data-dir"
        )
    if os.path.ismount(data_dir):
        raise SnapshotRefused(
            reason=f"{data_dir} is a mount point, which cannot be replaced atomically: pass a subdirectory as "
            f"--data-dir, or start the server with --cluster-init --restore {source.path}"
        )
    unfinished = os.path.normpath(data_dir) + UNFINISHED_SUFFIX
    DataDir.open(disk, unfinished).close()  # fails while another restore holds the lock
    disk.rmtree(unfinished)
    try:
        with closing(DataDir.open(disk, unfinished)) as datadir:
            staged = stage_backup(datadir, disk, source, carryover)
            store_initial_state(datadir, disk, initial_state_with_databases(beginning, staged))
            install_staged_databases(datadir, disk)
        disk.rename(unfinished, data_dir)
        disk.sync_dir(os.path.dirname(os.path.abspath(data_dir)))
    except OSError as error:
        disk.rmtree(unfinished)
        raise DiskFailed(path=data_dir, detail=str(error)) from error
    except BaseException:
        disk.rmtree(unfinished)
        raise
    return staged.report_lines()


def _is_empty(path: str) -> bool:
    try:
        return not os.listdir(path)
    except OSError:
        return False

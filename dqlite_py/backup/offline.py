"""Snapshots of a stopped member, taken without modifying its data directory.

The log and the databases are copied. A replica without a network then recovers the copy exactly as
a starting server would, so every format that a server can open works here.

The whole log is replayed, as in a cluster reset. The stored commit index is only a lower bound, so
the entries after it may be writes that the member has applied and acknowledged.
"""

from __future__ import annotations

import asyncio
import fcntl
import logging
import os
import shutil
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from random import SystemRandom
from typing import Final

from dqlite_py.backup.formats import history, scratch, snapshot_file
from dqlite_py.backup.formats.snapshot_file import SnapshotManifest, SnapshotOrigin, SnapshotRefused
from dqlite_py.backup.restore import new_cluster as restore
from dqlite_py.backup.restore import rollback
from dqlite_py.backup.storage import s3
from dqlite_py.backup.storage.encryption import NO_RECIPIENTS, AgeRecipients
from dqlite_py.backup.tasks.saver import sources_from_database_copies
from dqlite_py.cluster import ids, reset
from dqlite_py.errors import CopyRefused, CorruptFile, DataDirInUse
from dqlite_py.etcd.kv.machine import EtcdStateMachine
from dqlite_py.lib.seams import Stream
from dqlite_py.lib.system.clock import SystemClock
from dqlite_py.lib.system.disk import OsDisk
from dqlite_py.lib.system.threads import ThreadWorkerFactory
from dqlite_py.raft import EntryKind
from dqlite_py.replica.assembly import ReplicaSeams, ReplicaSettings, assemble_replica
from dqlite_py.replica.copy.export import AllDatabasesCopy
from dqlite_py.replica.core import catalog as catalogs
from dqlite_py.replica.journal.datadir import (
    DATABASES_DIRECTORY,
    IDENTITY_FILE,
    LOCK_FILE,
    MANIFEST_FILE,
    RAFT_DIRECTORY,
    RESET_FILE,
    RESTORE_DIRECTORY,
    ROLLBACK_FILE,
    DataDir,
)
from dqlite_py.replica.journal.log_writer import LogStorageLimits
from dqlite_py.replica.journal.raft_storage import RaftStorage
from dqlite_py.replica.journal.recovery import SPARE_SUFFIX
from dqlite_py.replica.replica import Replica
from dqlite_py.sql.service.machine import SqlMachine

log = logging.getLogger(__name__)

_COPIED: Final = (
    IDENTITY_FILE,
    MANIFEST_FILE,
    RESET_FILE,
    ROLLBACK_FILE,
    RAFT_DIRECTORY,
    DATABASES_DIRECTORY,
    RESTORE_DIRECTORY,
)
_FAILURES: Final = {
    CopyRefused: "the disk has too little free space for temporary files",
    TimeoutError: "its etcd database is damaged or missing",
}
_MAX_VOTERS_WITHOUT_SPARE: Final = 2  # up to this size, a majority consists of all voters
_THREAD_JOIN_S: Final = 5.0
_OPEN_TIMEOUT_S: Final = 60.0  # a damaged keyspace would wait forever for another member's copy


def save_offline_snapshot(
    data_dir: str,
    path: str,
    recipients: AgeRecipients = NO_RECIPIENTS,
    *,
    product: str = "",
    warn: Callable[[str], None] = log.warning,
) -> SnapshotManifest:
    """Write a snapshot with every write in the stopped member's log. Blocks.

    The snapshot is marked stale if the other voters form a quorum without this member. Temporary files
    of about the data's size go beside ``path``, or into the system's directory for a bucket.
    ``product`` is the version of this program. ``warn`` is called if the cluster is known to have
    continued without the member. Raises DataDirInUse, SnapshotRefused, CorruptFile.
    """
    if not DataDir.has_identity(OsDisk(), data_dir):
        raise SnapshotRefused(reason=f"{data_dir} is not the data directory of a member: check --data-dir")
    parent = "" if s3.is_s3_url(path) else os.path.dirname(path) or "."
    try:
        with scratch.temporary_directory(parent) as copy:
            written_s = _copy(data_dir, copy)
            try:
                with closing(DataDir.open(OsDisk(), copy)) as datadir:
                    origin = _prepare(datadir, data_dir, product, written_s, warn)
                    return asyncio.run(_export(datadir, origin, path, recipients))
            except CorruptFile as error:
                original = error.path.replace(copy, data_dir, 1)
                raise CorruptFile(path=original, detail=error.detail) from error
    except (OSError, CopyRefused) as error:
        why = _FAILURES.get(type(error), error)
        raise SnapshotRefused(reason=f"cannot save {data_dir} to {path}: {why}") from error


def _copy(data_dir: str, copy: str) -> float:
    """Copy a stopped member's files while holding its data directory's lock.

    Returns the Unix time of the last write to its Raft log.
    """
    with _locked(data_dir):
        for name in _COPIED:
            source, target = f"{data_dir}/{name}", f"{copy}/{name}"
            if os.path.isdir(source):
                _copy_tree(source, target)
            elif os.path.exists(source):
                shutil.copyfile(source, target)
        return max((one.stat().st_mtime for one in Path(data_dir).glob("raft/*.seg")), default=0.0)


def _copy_tree(source: str, target: str) -> None:
    """Copy a directory tree, and stop at the first error.

    File modes are not copied, because the originals may be read-only.
    """
    os.mkdir(target)
    for entry in Path(source).iterdir():
        if entry.parent.name == RAFT_DIRECTORY and entry.name.endswith(SPARE_SUFFIX):
            continue  # spare segments and the reserve hold no data
        (_copy_tree if entry.is_dir() else shutil.copyfile)(str(entry), f"{target}/{entry.name}")


@contextmanager
def _locked(data_dir: str) -> Iterator[None]:
    """Keep servers out of the directory, which may be read-only. Raises DataDirInUse."""
    path = f"{data_dir}/{LOCK_FILE}"
    if not os.path.exists(path):  # no server has ever run on it, as on data kept by a rollback
        yield
        return
    with open(path, "rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            raise DataDirInUse(
                reason=f"a server is running on {data_dir}: stop it, or take the snapshot from it with --endpoints"
            ) from None
        yield


def _prepare(
    datadir: DataDir, original: str, product: str, written_s: float, warn: Callable[[str], None]
) -> SnapshotOrigin:
    """Prepare a copy of a data directory for taking an offline snapshot.

    A replica will run on the copy, and must not append to the log. The copy therefore gets a member
    id that is not in the cluster, so it never starts an election.

    Returns the cluster id, log position and time to record in the snapshot. The result's ``index``
    is the end of the log, up to which the replica must apply it.
    """
    disk, record = OsDisk(), rollback.load_restore_record(datadir)
    if record is not None and not record.is_done:
        raise SnapshotRefused(reason=f"a rollback of {original} was interrupted: repeat it, or start the server once")
    restore.install_staged_databases(datadir, disk)
    reset.finish_interrupted_reset(datadir, disk)
    manifest = reset.load_manifest(datadir, disk)
    catalog, members = catalogs.decode(manifest.payload), reset.committed_members(datadir, disk)
    identity = datadir.identity
    assert identity is not None
    if any(one.id == identity.member_id and one.is_witness for one in members):
        raise SnapshotRefused(
            reason=f"{original} belongs to a witness, which stores no databases: use the data directory of a server"
        )
    if reset.has_discarded_databases(datadir, disk):
        raise SnapshotRefused(reason=f"{original} has no databases, because {reset.DISCARDED_REASON}")
    voters = {one.id for one in members if not one.is_learner}
    with closing(RaftStorage.open(disk, datadir.raft_path, manifest, create=False)) as storage:
        commit, last = storage.initial_state()[0].commit, storage.last_index()
        # Each membership change in the tail may have added a voter, or removed this one.
        max_voters = len(voters) + sum(entry.kind is not EntryKind.NORMAL for entry in storage.entries_from(commit + 1))
        storage.store_commit_index(last)
    if last <= 1 and not catalog.databases:
        raise SnapshotRefused(reason=f"{original} never received any data: use the data directory of another server")
    if all(one.id != identity.member_id for one in members):
        warn(f"{identity.name} was removed from its cluster, so the snapshot lacks all writes since the removal")
    # Under an id that is not a member's, the replica never campaigns and so appends nothing.
    observer = ids.derive_added_member_id((), 0, (*catalog.removed_member_ids, *(one.id for one in members)))
    datadir.identity = replace(identity, member_id=observer)
    is_in_every_quorum = identity.member_id in voters and max_voters <= _MAX_VOTERS_WITHOUT_SPARE
    is_alone = is_in_every_quorum and max_voters == 1  # then everything in its log is committed
    return replace(
        SnapshotOrigin(product, identity.cluster_id, last, 0, written_s),
        stale=not is_in_every_quorum,
        # The time of a snapshot that is not stale counts as a recovery point, but one of two clocks is no majority.
        has_reliable_time=is_alone or not is_in_every_quorum,
        parent_cluster_id=catalog.parent_cluster_id,
        branch_index=catalog.branch_index,
        auto_restore_index=catalog.auto_restore_index,
        stopped_member=identity.name or f"{identity.member_id:x}",
        unconfirmed_entries=0 if is_alone else last - commit,
    )


class _NoNetwork:
    """A stub implementation of the ``Network`` interface on which nothing can be reached."""

    async def connect(self, address: str) -> Stream:
        raise ConnectionRefusedError(f"an offline snapshot does not connect to {address}")

    async def listen(self, addresses: Sequence[str], accept: Callable[[Stream], Awaitable[None]]) -> Callable[[], None]:
        del addresses, accept
        return lambda: None


async def _export(datadir: DataDir, origin: SnapshotOrigin, path: str, recipients: AgeRecipients) -> SnapshotManifest:
    workers = ThreadWorkerFactory(asyncio.get_running_loop())
    world = ReplicaSeams(SystemClock(), workers, OsDisk(), _NoNetwork(), SystemRandom())
    settings = ReplicaSettings(
        os.urandom(32),
        (),
        ids.derive_added_member_id,
        storage_limits=LogStorageLimits(reserve_bytes=0),
        machine_for=lambda record: SqlMachine(record.quota_bytes),
    )
    try:
        replica = Replica(await assemble_replica(datadir, EtcdStateMachine(), world, settings))
        try:
            copy = await _replay_and_copy(replica, origin.index)
            origin = replace(origin, history_mark=history.mark_in_log(replica, copy.index))
            origin = replace(
                origin, index=copy.index, term=copy.term, open_transaction_index=copy.partial_transaction_index
            )
            return snapshot_file.write_snapshot(path, origin, sources_from_database_copies(copy), recipients=recipients)
        finally:
            await replica.close()
    finally:
        workers.close()
        await workers.wait_for_threads(_THREAD_JOIN_S)


async def _replay_and_copy(replica: Replica, index: int) -> AllDatabasesCopy:
    """Run a replica until it has applied the log up to ``index``; return copies of its databases."""
    try:
        async with asyncio.TaskGroup() as tasks:
            running = tasks.create_task(replica.run())
            await replica.wait_applied(index)
            async with asyncio.timeout(_OPEN_TIMEOUT_S):
                await replica.wait_ready()
            copy = await replica.copy_all()
            running.cancel()
    except BaseExceptionGroup as group:
        raise group.exceptions[0] from None
    return copy

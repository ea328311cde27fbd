"""The effects of committed entries on databases and members, and trimming of the log."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from dqlite_py.errors import CorruptFile, DiskFull, InvariantBroken
from dqlite_py.lib.loop.shield import shielded
from dqlite_py.raft import ConfChange, Entry, RawNode, decode_conf_change
from dqlite_py.replica.consensus.member_changes import apply_member_change, decode_change_context
from dqlite_py.replica.core import catalog as catalogs
from dqlite_py.replica.core.catalog import CatalogVersion
from dqlite_py.replica.core.entries import CreateDatabaseEntry, DropDatabaseEntry, QuotaEntry
from dqlite_py.replica.core.env import ReplicaEnv
from dqlite_py.replica.core.full_disk import retry_while_disk_full
from dqlite_py.replica.journal import manifest as manifests
from dqlite_py.replica.journal.datadir import DataDir
from dqlite_py.replica.journal.manifest import LogManifest
from dqlite_py.replica.journal.raft_storage import LogCompactionResult, RaftStorage
from dqlite_py.replica.members.membership import MembershipChanger
from dqlite_py.replica.network.peer_events import PeerEventHandler
from dqlite_py.replica.storage.database_set import DatabaseSet, require_base_index_committed
from dqlite_py.replica.storage.hosted_database import HostedDatabase
from dqlite_py.replica.write.leadership import Leadership

MAX_ARCHIVER_RETENTION_BYTES: Final = 256 << 20  # of log retained for the log archiver


@dataclass(eq=False, repr=False)
class CatalogChangeApplier:
    """Applies the entries that create, drop or limit a database, or change the members.

    It also ends the replay of the log at start-up, and trims the log.
    """

    _env: ReplicaEnv
    _raft: RawNode
    _databases: DatabaseSet
    _storage: RaftStorage
    _datadir: DataDir
    # No SQL runs until this index is applied (invariant "replay before SQL").
    _replay_target: int

    def __post_init__(self) -> None:
        self._manifest_index = self._env.history.latest.index
        self.has_replayed = False  # whether all entries that were committed at start-up are applied
        self._open_for_sql = asyncio.Event()
        self.trim_count = 0
        # The last index that the log archiver has stored. Later entries are retained for it.
        self.archived_index: int | None = None
        # While disk space is short, the index that all running members have applied; otherwise 0.
        self.low_space_trim_index = 0
        self.is_member_absent = False  # that index then ignores a member that may return
        self.self_removed = asyncio.Event()  # set when this member is removed from the cluster

    def set_components(
        self,
        leadership: Leadership,
        membership: MembershipChanger,
        peers: PeerEventHandler,
        *,
        on_dropped: Callable[[HostedDatabase, int], None],
        snapshot_floor: Callable[[], int | None],
        learner_floor: Callable[[], int | None],
        discard_snapshot: Callable[[int], Awaitable[None]],
    ) -> None:
        """Set the components and callbacks that react to changes of databases and members.

        Args:
            leadership: runs a write pipeline for each open database.
            membership: waits for the membership changes that it proposed.
            peers: maintains the connections to the members.
            on_dropped: closes a database that was dropped at the given log index.
            snapshot_floor: returns the log index after which recipients of snapshots need the log.
            learner_floor: returns that index for permanent learners, whose need is met only within limits.
            discard_snapshot: deletes an incoming snapshot that is older than the applied state.
        """
        self._leadership = leadership
        self._membership = membership
        self._peers = peers
        self._on_dropped = on_dropped
        self._snapshot_floor = snapshot_floor
        self._learner_floor = learner_floor
        self._discard_snapshot = discard_snapshot

    # --- databases --------------------------------------------------------------------------
    async def create_database(self, index: int, entry: CreateDatabaseEntry) -> None:
        """Create the database that the log entry at ``index`` describes, and add it to the list of databases."""
        if self._databases.find_by_name(entry.name) is not None:  # pragma: no cover - defensive
            raise InvariantBroken(detail=f"entry {index} creates database {entry.name}, which already exists")
        hosted = await self._databases.create(index, entry)
        if not self.has_replayed:
            require_base_index_committed(self._datadir, entry.name, hosted.base_index, self._replay_target)
        catalog = self._env.history.latest.catalog.with_database(hosted.record)
        self._env.history.push(index, conf_state=None, catalog=catalog)
        if self.has_replayed:
            await self.open_database(hosted)

    def drop_database(self, index: int, entry: DropDatabaseEntry) -> None:
        """Apply the entry that drops a database: remove it from the list of databases.

        Its files are deleted later.
        """
        hosted = self._databases.find_by_creation_index(entry.database_id)
        if hosted is None:  # pragma: no cover - inconsistent log
            raise InvariantBroken(detail=f"entry {index} drops database {entry.database_id}, which does not exist")
        self._databases.mark_dropped(hosted)
        catalog = self._env.history.latest.catalog.without_database(entry.database_id)
        self._env.history.push(index, conf_state=None, catalog=catalog)
        self._leadership.detach_database(hosted)
        self._on_dropped(hosted, index)

    def set_quota(self, index: int, entry: QuotaEntry) -> None:
        """Apply a change of a database's size quota."""
        hosted = self._databases.find_by_creation_index(entry.database_id)
        if hosted is None:  # pragma: no cover - inconsistent log
            raise InvariantBroken(
                detail=f"entry {index} sets the quota of database {entry.database_id}, which does not exist"
            )
        hosted.set_quota(entry.quota_bytes)
        catalog = self._env.history.latest.catalog.with_quota(entry.database_id, entry.quota_bytes)
        self._env.history.push(index, conf_state=None, catalog=catalog)

    async def wait_for_replay(self) -> None:
        """Wait until the start-up replay has finished and the databases are open for SQL.

        Checkpoints wait for this too, because SQLite performs them.
        """
        await self._open_for_sql.wait()

    async def finish_replay_if_done(self) -> None:
        """Open the databases for SQL once all entries committed at start-up are applied.

        See invariant "replay before SQL". The caller must not hold the apply lock.
        """
        if self.has_replayed or self._env.applied.index < self._replay_target:
            return
        # Entries, repairs and snapshots open the databases that they add, so they must wait for this loop.
        async with self._env.applied.lock:
            if self.has_replayed:  # pragma: no cover - a snapshot was installed first
                return  # type: ignore[unreachable]  # the value can change during the wait
            self.has_replayed = True
            for hosted in self._databases.hosted:
                await self.open_database(hosted)
            self._open_for_sql.set()

    async def open_database(self, hosted: HostedDatabase, start_index: int = 0) -> None:
        """Open a database for SQL after the log has been replayed into it, and create its write pipeline."""
        try:
            await self._databases.retry_while_disk_full(hosted.open_sql)
            if hosted.machine.has_derived_state:
                hosted.db.read_inline(hosted.machine.reload_state)
        except CorruptFile as error:
            if not self._databases.try_repair(error):  # pragma: no cover - tested on real servers
                raise
            return  # the repair will open the replacement file
        self._leadership.attach_database(hosted, start_index)

    # --- members ----------------------------------------------------------------------------
    def apply_conf_change(self, entry: Entry) -> None:
        """Apply a committed membership change to the Raft core, the member list and the peer connections."""
        change = decode_conf_change(entry)
        conf_state = self._raft.apply_conf_change(change, index=entry.index)
        catalog = self._env.history.latest.catalog
        request_id = b""
        if isinstance(change, ConfChange):
            context = decode_change_context(change.context)
            request_id = context.request_id
            catalog = apply_member_change(catalog, change, context)
        learners = set(conf_state.learners) | set(conf_state.learners_next)
        members = tuple(replace(m, is_learner=m.id in learners) for m in catalog.members)
        catalog = replace(catalog, members=members)
        self._env.history.push(entry.index, conf_state=conf_state, catalog=catalog)
        self._peers.members_changed()
        if request_id:
            self._membership.on_change_applied(request_id)
        if self._env.member_id in catalog.removed_member_ids:
            self.self_removed.set()

    def reset_to_snapshot(self, version: CatalogVersion) -> None:
        """Adopt the members and databases that a just-installed snapshot lists, and reload in-memory state."""
        self._env.history.reset(version)
        self._leadership.stamper.reset(version)
        self._manifest_index = version.index
        self.has_replayed = True  # the snapshot may have arrived during the replay
        self._open_for_sql.set()
        self._peers.members_changed()
        primary = self._databases.primary
        if primary is not None:  # pragma: no branch - no database yet
            primary.db.read_inline(primary.machine.reload_state)  # reload the counters from SQLite

    # --- trimming the log -------------------------------------------------------------------------
    async def trim_log(self, base: int) -> None:
        """Trim the log up to the index ``base``, but keep entries that followers or the backup archiver need.

        Every database file must durably contain the entries up to ``base``. The manifest, which
        records where the log starts, is written first (invariant "manifest before trim"). The
        caller holds the checkpointer's lock, which excludes other trims and snapshot installation.
        After DiskFull, the manifest on disk may be the old or the new one, and the call may be
        retried.
        """
        await self._discard_snapshot(self._env.applied.index)
        limits = self._env.limits
        index = self._storage.last_index_to_compact(base, limits.catch_up_entries, limits.catch_up_bytes)
        # On a full disk, a member that returns can catch up from the log, but not from a snapshot.
        useful = self._storage.last_index_of_older_segments() if self.is_member_absent else base
        index = max(index, min(base, useful, self.low_space_trim_index))
        index = min(index, self._raft.applied)  # a leader applies its own batches ahead of the core
        floor = self._snapshot_floor()
        if floor is not None:
            index = min(index, floor)
        if (floor := self._learner_floor()) is not None:
            oldest = self._storage.last_index_to_compact(base, base, limits.max_learner_retention_bytes)
            if self.low_space_trim_index:  # only the newest segment can be retained at no cost
                oldest = max(oldest, self._storage.last_index_of_older_segments())
            index = min(index, max(floor, oldest))
        if self.archived_index is not None:
            oldest = self._storage.last_index_to_compact(base, base, MAX_ARCHIVER_RETENTION_BYTES)
            index = min(index, max(self.archived_index, oldest))
        if index <= self._manifest_index:
            return
        version = self._env.history.version_at(index)
        manifest = LogManifest(
            generation=self._databases.generation,
            index=index,
            term=self._storage.term(index),
            conf_state=version.conf_state,
            payload=catalogs.encode(self._leadership.stamper.catalog_with_last_stamp(version.catalog)),
        )
        before = self._manifest_index
        self._manifest_index = index  # set first, because the caller may be cancelled below
        try:
            await self.write_log_manifest(manifest)
        except DiskFull:
            self._manifest_index = before
            raise
        compacting = self._env.log_worker.run(lambda: self._storage.compact(manifest))
        compacting.add_done_callback(self._compacted)
        await shielded(compacting)
        self._env.history.trim(index)
        await self._databases.remove_obsolete_files(index)
        self.trim_count += 1

    def _compacted(self, done: asyncio.Future[LogCompactionResult]) -> None:
        if not done.cancelled() and done.exception() is None:
            self._env.file_worker.run(self._storage.publish_compact(done.result()))

    async def write_log_manifest(self, manifest: LogManifest) -> None:
        """Durably replace the manifest, the file that records where the log starts.

        Raises DiskFull.
        """
        disk = self._storage.reserve.disk
        await self._env.file_worker.run(lambda: manifests.store(disk, self._datadir.path, manifest))

    async def restart_log_at_snapshot(self, manifest: LogManifest) -> None:
        """Durably restart the Raft log at the snapshot index in ``manifest``, waiting for disk space if necessary."""
        install = partial(self._storage.install, manifest)
        result = await retry_while_disk_full(lambda: self._env.log_worker.run(install))
        self._env.file_worker.run(self._storage.publish_install(result))

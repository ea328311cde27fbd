"""The running replica, as the layers above it see it.

``assembly`` builds and connects the components. ``Replica`` runs their tasks and implements
``contract.ReplicaPort``.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

from dqlite_py.errors import CorruptFile, DiskFull, Fatal, NoLeader, ReadInterrupted
from dqlite_py.raft import Entry
from dqlite_py.replica.assembly import ReplicaComponents
from dqlite_py.replica.consensus.cluster_time import ClusterTimeReading
from dqlite_py.replica.contract import DatabaseCopy, Member, ReplicaStatus, SqlConnection
from dqlite_py.replica.copy.export import AllDatabasesCopy
from dqlite_py.replica.core.catalog import PRIMARY_DATABASE, Catalog
from dqlite_py.replica.core.free_space import SpaceReport
from dqlite_py.replica.network.extension_match import find_binding_mismatches, find_mismatches
from dqlite_py.replica.sqlite.connections import SQLITE_VERSION
from dqlite_py.replica.sqlite.extensions import Extensions, Mismatch
from dqlite_py.replica.sqlite.integrity import database_problems
from dqlite_py.replica.sqlite.supervised_query import run_supervised
from dqlite_py.replica.stats import ReplicaStats
from dqlite_py.replica.storage.hosted_database import HostedDatabase
from dqlite_py.replica.write.write_budget import disk_cost_of, disk_full_error

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class IntegrityReport:
    """The result of checking one database. ``problems`` is empty if the database is intact."""

    name: str
    problems: list[str]
    sha256: bytes
    base_index: int
    page_count: int


class Replica:
    """One running member of the cluster. Event loop only.

    ``contract.ReplicaPort`` documents the guarantees of its methods.
    """

    def __init__(self, components: ReplicaComponents) -> None:
        self._components = components
        self.member_id, self.cluster_id = components.member_id, components.cluster_id
        self.stats = ReplicaStats(components)
        self.diagnosis = components.diagnosis
        self.databases = components.user_databases
        self.peer_url_publisher = components.peer_url_publisher
        self.write = components.router.write
        self.read_barrier: Callable[[], Awaitable[None]] = components.read_barrier.wait
        self.call_leader = components.router.call_leader
        self.register_call = components.router.register
        self.wait_applied = components.applied.wait
        self.set_has_watchers = components.driver.set_has_watchers
        self.add_member = components.member_calls.add_member
        self.add_read_replica = components.member_calls.add_read_replica
        self.remove_member = components.member_calls.remove_member
        self.promote_member = components.member_calls.promote_member
        self.would_stop_writes = components.space_monitor.would_stop_writes
        self.update_member = components.member_calls.update_member
        self.transfer_leadership = components.member_calls.transfer_leadership
        self.add_leadership_listener = components.leadership.add_listener
        self.serve_peer_probes = components.transport.set_probe_handler
        self.too_old_members = components.transport.too_old_peers
        self.why_not_ready = components.peer_view.why_not_ready
        self.advice_after_move = components.unreachable_peers.advice_after_move
        self.dismiss = components.state_changes.self_removed.set  # ends ``wait_removed``
        self.abort = components.tasks.abort
        self.differing_replicas: set[int] = set()  # maintained by the corruption check
        self._applied = components.applied
        self._learner_cache: tuple[Catalog | None, bool] = None, True
        self._in_use_bytes = 0  # of the primary database, when last measured

    # --- lifecycle --------------------------------------------------------------------------------
    async def run(self, listening: Callable[[], None] | None = None) -> None:
        """Run the replica until it is cancelled or a fatal error occurs, which is then raised.

        ``listening`` is called once peers can connect.
        """
        components = self._components
        try:
            async with asyncio.TaskGroup() as tasks:
                # After a crash, only an election commits the end of the log, which may overwrite a damaged page.
                components.driver.is_starting = components.raft.commit == components.raft.last_index
                components.tasks.bind_task_group(tasks)
                tasks.create_task(components.applier.run())
                tasks.create_task(components.checkpointer.run())
                tasks.create_task(components.snapshot_sender.run())
                tasks.create_task(components.scrubber.run())
                tasks.create_task(components.databases.open_databases.run())
                tasks.create_task(components.transport.run(listening))
                tasks.create_task(components.address_lookup.run())
                tasks.create_task(components.ticker.run())
                tasks.create_task(components.router.backlog.run())
                tasks.create_task(components.tasks.wait_for_failure())
                await components.state_changes.finish_replay_if_done()
                await self._keep_term_during_replay()
                components.driver.campaign_if_sole_voter()
                components.driver.schedule_outputs()
        except BaseExceptionGroup as group:
            raise group.exceptions[0] from None
        finally:
            components.tasks.unbind_task_group()
            components.driver.stop()
            components.read_barrier.fail_all(NoLeader())
            components.router.forwarder.release_all()
            components.leadership.stop()
            components.router.backlog.stop()

    async def _keep_term_during_replay(self) -> None:
        """Hold back a sole voter's election until the replay has shown that its data is usable."""
        components = self._components
        if components.driver.is_starting:
            components.driver.schedule_outputs()
            await components.state_changes.wait_for_replay()
            is_damaged = any(hosted.damage.page_numbers for hosted in components.databases.hosted)
            components.driver.is_starting = is_damaged and not components.membership.other_server_ids()

    async def wait_ready(self) -> None:
        """Wait until the primary (etcd) database is open on this member."""
        await self._components.databases.primary_open.wait()

    async def close(self) -> None:
        """Close the databases and threads, without a checkpoint. Call this after ``run``."""
        components = self._components
        for hosted in components.databases.databases_with_open_files:
            if hosted.is_rolling_back:
                await hosted.finish_rollback()
        await components.databases.close()
        raft = components.raft
        # The log has the committed entries only once a received snapshot is installed.
        commit = raft.stable_commit if raft.log.snapshot is None else 0
        await components.env.log_worker.run(lambda: components.storage.close(commit))
        components.env.log_worker.close()
        components.env.file_worker.close()

    async def finish_writes(self) -> None:
        """Propose no write ever again, even for other members, and wait until the current log is applied.

        The refusal remains if the wait, which needs a quorum, is cancelled.
        """
        self._components.driver.accepts_writes = False
        await self._applied.wait(self._components.raft.last_index)

    async def wait_removed(self) -> None:
        """Wait until this member has been removed from the cluster."""
        await self._components.state_changes.self_removed.wait()

    # --- identity and status ----------------------------------------------------------------------

    @property
    def branch_origin(self) -> tuple[int, int]:
        """A pair: the id of the parent cluster, and the last log index inherited from it.

        A cluster reset or a restore from backup makes a new cluster out of an old one, called the
        parent. Both values are 0 if no parent is recorded. On a joining member they are valid once
        ``wait_ready`` has returned.
        """
        catalog = self._components.catalog_history.latest.catalog
        return catalog.parent_cluster_id, catalog.branch_index

    @property
    def auto_restore_index(self) -> int:
        """The end of the parent's backups when ``--auto-restore`` created this cluster, or 0; see ``Catalog``."""
        return self._components.catalog_history.latest.catalog.auto_restore_index

    def cluster_time(self) -> ClusterTimeReading:
        """Return the time on which a majority of the voters' clocks agree."""
        return self._components.cluster_time.read()

    @property
    def last_commit(self) -> tuple[int, float]:
        """The last committed index, which may not be applied yet, and its Unix time, or 0 if there is none."""
        return self._components.stamper.last_commit

    @property
    def term(self) -> int:
        """The current Raft term."""
        return self._components.raft.term

    @property
    def leader_id(self) -> int:
        """The id of the leader, or 0 if this member knows of none."""
        return self._components.raft.leader_id

    @property
    def election_timeout_s(self) -> float:
        """How long a member waits without a leader before it campaigns. It grows with the RTT."""
        return self._components.driver.election_timeout_s

    @property
    def is_leader(self) -> bool:
        """Whether this member is the leader and is ready to execute writes."""
        return self._components.leadership.is_serving

    @property
    def leading_term(self) -> int:
        """The term in which this member leads, or 0. It is set before any database accepts writes."""
        return self._components.leadership.term

    @property
    def is_learner(self) -> bool:
        """Whether this member is a learner."""
        catalog = self._components.catalog_history.latest.catalog
        # Cached, because a follower checks this for every request.
        if catalog is not self._learner_cache[0]:
            member = catalog.member(self.member_id)
            self._learner_cache = catalog, member is None or member.is_learner
        return self._learner_cache[1]

    @property
    def is_read_replica(self) -> bool:
        """Whether this member is a permanent learner that has caught up with the leader at least once."""
        member = self._components.catalog_history.latest.catalog.member(self.member_id)
        # A member publishes its client URLs after a read barrier. Until then, its users and roles
        # may be older than the member itself.
        return member is not None and member.stays_learner and bool(member.client_urls)

    @property
    def has_discarded_databases(self) -> bool:
        """Whether this member has given up its databases for a snapshot, whose transfer may take hours."""
        return self._components.databases.discarded_for is not None

    @property
    def awaits_snapshot(self) -> bool:
        """Whether this member has no databases until a snapshot arrives, because it is new or has discarded them."""
        return self._components.databases.discarded_for is not None or not self._applied.index

    def set_tick_listener(self, listener: Callable[[], None] | None) -> None:
        """Call ``listener`` after each tick, so that periodic work needs no wake-up of its own. It must not raise."""
        self._components.ticker.after_tick = listener

    def why_cannot_serve(self) -> str:
        """Return why clients' requests would wait or fail on this member now, or "" if they would not.

        It is cheap and performs no I/O. During an election, every member has a reason.
        """
        if self.is_learner or self.awaits_snapshot:
            return "it has not caught up"
        return self._components.readiness.why_cannot_serve()

    def has_stalled_within(self, seconds: float) -> bool:
        """Return whether a disk or an election, and not the load, may have delayed writes in the last ``seconds``."""
        return self._components.readiness.has_stalled_within(seconds)

    @property
    def has_unapplied_entries(self) -> bool:
        """Whether this member has received log entries whose effect is not visible to local readers yet."""
        return self._components.raft.last_index > self._applied.index

    @property
    def applied_index(self) -> int:
        """The last log index whose effect is visible to local readers."""
        return self._applied.index

    @property
    def db_size_bytes(self) -> int:
        """The size of the primary (etcd) database in bytes, free pages included."""
        hosted = self._components.databases.primary
        return hosted.db.size_bytes if hosted is not None else 0

    def status(self) -> ReplicaStatus:
        """Return this member's current Raft state and database size."""
        raw, hosted = self._components.raft, self._components.databases.primary
        if hosted is not None:  # pragma: no branch - no database yet
            with suppress(ReadInterrupted):  # during a rollback, report the previous value
                self._in_use_bytes = hosted.db.size_in_use_bytes()
        return ReplicaStatus(
            member_id=self.member_id,
            cluster_id=self.cluster_id,
            leader_id=raw.leader_id,
            term=raw.term,
            last_index=raw.last_index,
            commit_index=raw.commit,
            applied_index=self._applied.index,
            is_learner=self.is_learner,
            db_size_bytes=self.db_size_bytes,
            db_size_in_use_bytes=self._in_use_bytes,
            witness_covers_servers=raw.leader_id != raw.id or self._components.membership.witness_covers_servers,
        )

    def members(self) -> list[Member]:
        """Return the applied member list, ordered by id."""
        return list(self._components.catalog_history.latest.catalog.members)

    def former_members(self) -> list[Member]:
        """Return the last members whose removal this process has applied or replayed, oldest first."""
        return list(self._components.catalog_history.former_members)

    def member_versions(self) -> dict[int, str]:
        """Return the release that each connected member runs, including this one, by member id."""
        transport, settings = self._components.transport, self._components.settings
        connected = transport.connected_peers() | transport.inbound_members()
        known = {
            member_id: peer_info.product_version
            for member_id, peer_info in transport.peer_infos().items()
            if member_id in connected and peer_info.product_version
        }
        return known | ({self.member_id: settings.product_version} if settings.product_version else {})

    def sqlite_versions(self) -> dict[int, str]:
        """Return the SQLite version of each member, including this one, by member id.

        The version is empty if the member has not connected since this one started.
        """
        peer_infos = self._components.transport.peer_infos()
        known = {member_id: one.sqlite_version for member_id, one in peer_infos.items()}
        known[self.member_id] = SQLITE_VERSION
        return {member.id: known.get(member.id, "") for member in self.members()}

    @property
    def sql_extensions(self) -> Extensions:
        """The loadable extensions of this member's user databases."""
        return self._components.settings.sql_extensions

    def sql_extension_mismatches(self) -> list[Mismatch]:
        """Return the differences between extensions that restrict this member's statements. Thread-safe."""
        return find_binding_mismatches(self._reported_extensions(), self.member_id)

    def all_sql_extension_mismatches(self) -> list[Mismatch]:
        """Return the differences between the extensions of all servers, including read replicas."""
        servers = self._reported_extensions()
        return find_mismatches([(one.name or f"{one.id:x}", versions) for one, versions in servers])

    def _reported_extensions(self) -> list[tuple[Member, Mapping[str, str] | None]]:
        """Return each server with the extensions that it had when last connected, or None if it never was."""
        known = {member_id: info.sql_extensions for member_id, info in self._components.transport.peer_infos().items()}
        known[self.member_id] = self.sql_extensions.versions
        servers = (one for one in self.members() if not one.is_witness and (one.id in known or not one.stays_learner))
        return [(one, known.get(one.id)) for one in servers]

    def space_report(self) -> SpaceReport:
        """Measure and return this member's free disk space. Raises DiskFailed."""
        return self._components.measure_space()

    def space_reports(self) -> dict[int, SpaceReport]:
        """Return the free-disk-space reports of this member and of all that have reported recently."""
        reports = self._components.space_monitor.recent_reports() | {self.member_id: self.space_report()}
        return {each.id: reports[each.id] for each in self.members() if each.id in reports}

    async def require_space_on_voters(self, size_bytes: int) -> None:
        """On the leader, raise StatementError unless every voter has disk space for a database of ``size_bytes``."""
        await self._components.space_monitor.refresh_reports()
        cost = disk_cost_of(size_bytes, size_bytes, self._components.settings.limits.multi_part_threshold_bytes)
        shortage = self._components.space_ledger.find_shortage(cost, lambda floors: floors.sql_bytes)
        if shortage is not None:
            raise disk_full_error(shortage)

    # --- peer calls -------------------------------------------------------------------------------
    async def call_member(self, member_id: int, method: str, payload: bytes, timeout_s: float) -> bytes:
        """Run a registered peer call on the given member, which may be this one."""
        if member_id == self.member_id:
            return await self._components.router.call_local(method, payload)
        return await self._components.transport.call(member_id, method, payload, timeout_s)

    # --- reads ------------------------------------------------------------------------------
    async def _primary(self) -> HostedDatabase:
        if self._components.databases.discarded_for:
            raise NoLeader  # the snapshot may take hours, and another server can serve the read
        if self._components.databases.primary is None:  # pragma: no cover - no database yet
            await self._components.databases.primary_open.wait()
        hosted = self._components.databases.primary
        if hosted is None:  # pragma: no cover - concurrent file swap
            raise NoLeader
        return hosted

    async def read(self, query: Callable[[SqlConnection], T]) -> T:
        """Query the primary (etcd) database on a reader thread.

        The query may see uncommitted writes. Raises NoLeader while the databases are discarded for a snapshot.
        """
        while True:
            try:
                with self._components.tasks.stop_on_fatal():
                    return await (await self._primary()).read(query)
            except ReadInterrupted:
                # A snapshot is replacing the database.
                await asyncio.sleep(0)  # pragma: no cover - concurrent file swap

    def read_inline(self, query: Callable[[SqlConnection], T], *, is_one_statement: bool = False) -> T:
        """Query the primary (etcd) database on the event loop.

        The query must touch only a few rows.
        """
        hosted = self._components.databases.primary
        if hosted is None:
            raise NoLeader
        try:
            return hosted.db.read_inline(query, is_one_statement=is_one_statement)
        except CorruptFile as error:  # pragma: no cover - rare corruption
            if self._components.databases.try_repair(error):
                raise ReadInterrupted from error
            self._components.tasks.fail(error)
            raise
        except Fatal as error:  # ``stop_on_fatal`` would cost as much as the read itself
            self._components.tasks.fail(error)
            raise

    async def read_committed(self, query: Callable[[SqlConnection], T]) -> T:
        """Run ``query`` on the committed state of the primary (etcd) database, without waiting for a write."""
        while True:
            try:
                with self._components.tasks.stop_on_fatal():
                    return await (await self._primary()).read_committed(query)
            except ReadInterrupted:
                await asyncio.sleep(0)  # pragma: no cover - concurrent rollback

    async def copy_primary_database(self) -> DatabaseCopy:
        """Return a copy of the primary (etcd) database's file, as of one applied log index.

        See ``DatabaseExporter.copy`` for the errors.
        """
        with self._components.tasks.stop_on_fatal():
            exporter, databases = self._components.exporter, self._components.databases
            return await exporter.retry_after_repair(lambda: exporter.copy(lambda: databases.primary))

    async def copy_all(self) -> AllDatabasesCopy:
        """Return copies of all database files, as of one applied log index.

        See ``DatabaseExporter.copy_all`` for the errors.
        """
        with self._components.tasks.stop_on_fatal():
            return await self._components.exporter.retry_after_repair(self._components.exporter.copy_all)

    @property
    def primary_database_id(self) -> int:
        """The id by which log entries refer to the primary database; 0 until it exists."""
        databases = self._components.catalog_history.latest.catalog.databases
        return next((one.creation_index for one in databases if one.name == PRIMARY_DATABASE), 0)

    def applied_entries_after(self, index: int, max_bytes: int) -> Sequence[Entry]:
        """Return the applied log entries after ``index``, up to ``max_bytes`` in total.

        The first entry is returned even if it is larger. Only entries that are on the local disk
        are returned; see ``wait_applied_and_durable``. Raises Compacted if the log has been trimmed beyond
        ``index``.
        """
        raft = self._components.raft
        end = 0 if raft.has_unstable_snapshot else min(self._applied.index, raft.stable_commit)
        return self._components.storage.entries(index + 1, end + 1, max_bytes) if index < end else ()

    def retain_log_after(self, index: int) -> None:
        """Keep the log entries after ``index`` from being trimmed, up to ``MAX_ARCHIVER_RETENTION_BYTES`` of them.

        Each call replaces the previous ``index``, and 0 retains the whole log. The setting is not
        persisted, so call this before ``run``, which may trim the log.
        """
        self._components.state_changes.archived_index = index

    async def wait_applied_and_durable(self) -> None:
        """Wait until every entry that this member knows to be committed is applied and on the local disk.

        ``applied_entries_after`` then returns all of them. The wait is needed because a leader
        acknowledges a write once a majority has it, possibly before its own disk does. Call this
        while ``run`` is running, and with a timeout, because the disk may be stalled. Raises
        ServerStopped if the replica stops first.
        """
        index = self._components.raft.commit
        await self._components.driver.wait_durable(index)
        await self._applied.wait(index)

    async def persist_applied_index(self) -> None:
        """Ensure that a restart without a leader shows at least the data that is visible now.

        After a crash, a member otherwise hides its latest entries until a leader confirms their
        commit. Does nothing on a full disk. Raises ServerStopped if the replica stops first.
        """
        with suppress(DiskFull):
            await self._components.driver.persist_commit_index(self._applied.index)

    async def checkpoint(self) -> None:
        """Checkpoint all databases up to the applied index. The files are durable on return.

        Raises CopyRefused if the disk is full.
        """
        await self._components.checkpointer.checkpoint_all()

    def do_writes_wait_for_checkpoint(self) -> bool:
        """Return whether the WALs are full although the disk is not. Thread-safe."""
        return not (self._components.databases.wal_capacity.is_set() or self._components.checkpointer.lacks_space)

    async def repair_primary_database(self, detail: str) -> None:
        """Start replacing the primary (etcd) database by another member's copy, because of ``detail``.

        The replica stops instead if the database was replaced only minutes ago.
        """
        self._components.tasks.fail(CorruptFile(path=(await self._primary()).db.path, detail=detail))

    async def check_databases(self) -> list[IntegrityReport]:
        """Run SQLite's integrity check on every database, and compute the SHA-256 of its file.

        The digest covers the database file as the last checkpoint left it. No checkpoint runs meanwhile.
        The check has no time limit, but raises StatementError once writes wait for a checkpoint, or if a
        user's expression needs too much memory.
        """
        components = self._components
        start_deadline, must_end = components.settings.start_deadline, self.do_writes_wait_for_checkpoint
        find_problems = partial(run_supervised, database_problems, start_deadline, math.inf, must_end)
        reports = []
        await self.wait_ready()  # SQL cannot run before that
        async with components.checkpointer.exclusive():
            for hosted in list(components.databases.hosted):  # creates and drops change the list
                problems = await hosted.check_integrity(find_problems)
                digest, size_bytes = await hosted.file_digest()
                name = hosted.record.name
                pages = size_bytes // hosted.record.page_size
                reports.append(IntegrityReport(name, problems, digest, hosted.base_index, pages))
        return reports

"""The running replica, as the layers above it see it.

``assembly`` builds and connects the components. ``Replica`` runs their tasks and implements
``contract.ReplicaPort``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import TypeVar

from dqlite_py.errors import CorruptFile, Fatal, NoLeader, ReadInterrupted
from dqlite_py.peers.contract import Visits
from dqlite_py.raft import Entry
from dqlite_py.records import dataclass
from dqlite_py.replica.assembly import Parts
from dqlite_py.replica.catalog import Catalog
from dqlite_py.replica.cluster_time import Reading
from dqlite_py.replica.contract import DatabaseCopy, LeadershipListener, Member, Session, Status
from dqlite_py.replica.export import ClusterCopy
from dqlite_py.replica.figures import Figures
from dqlite_py.replica.hosted import HostedDatabase
from dqlite_py.replica.space import SpaceReport
from dqlite_py.replica.write_budget import cost_of, refusal_for
from dqlite_py.sqlite.connections import SQLITE_VERSION

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class DatabaseCheck:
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

    def __init__(self, parts: Parts) -> None:
        self._parts = parts
        self.figures = Figures(parts)
        self.databases = parts.user_databases
        self.addresses = parts.addresses
        self.write = parts.router.write
        self.barrier: Callable[[], Awaitable[None]] = parts.barrier.wait
        self.call_leader = parts.router.call_leader
        self.register_call = parts.router.register
        self.wait_applied = parts.applied.wait
        self.add_member = parts.member_calls.add_member
        self.remove_member = parts.member_calls.remove_member
        self.promote_member = parts.member_calls.promote_member
        self.update_member = parts.member_calls.update_member
        self.transfer_leadership = parts.member_calls.transfer_leadership
        self.why_not_ready = parts.neighbours.why_not_ready
        self._applied = parts.applied
        self._learner_in: tuple[Catalog | None, bool] = None, True
        self._in_use_bytes = 0  # of the primary database, when last measured

    # --- lifecycle --------------------------------------------------------------------------------
    async def run(self, listening: Callable[[], None] | None = None) -> None:
        """Run the replica until it is cancelled or a fatal error occurs, which is then raised.

        ``listening`` is called once peers can connect.
        """
        parts = self._parts
        try:
            async with asyncio.TaskGroup() as tasks:
                parts.tasks.bind(tasks)
                tasks.create_task(parts.applier.run())
                tasks.create_task(parts.checkpointer.run())
                tasks.create_task(parts.snapshots.run())
                tasks.create_task(parts.page_checks.run())
                tasks.create_task(parts.transport.run(listening))
                tasks.create_task(parts.whereabouts.run())
                tasks.create_task(parts.ticks.run())
                tasks.create_task(parts.tasks.failure())
                await parts.changes.check_replayed()
                if parts.raw.conf_state.voters == (self.member_id,):
                    parts.raw.campaign()  # the only voter need not wait for an election timeout
                parts.driver.kick()
        except BaseExceptionGroup as group:
            raise group.exceptions[0] from None
        finally:
            parts.tasks.release()
            parts.driver.stop()
            parts.barrier.fail(NoLeader())
            parts.leadership.stop()

    async def ready(self) -> None:
        """Wait until the primary database is open on this member."""
        await self._parts.databases.primary_open.wait()

    async def close(self) -> None:
        """Close the databases and threads, without a checkpoint. Call this after ``run``."""
        parts = self._parts
        for hosted in parts.databases.hosted:
            if hosted.rolling_back:
                await hosted.finish_rollback()
        await parts.databases.close()
        await parts.env.log_worker.run(parts.storage.close)
        parts.env.log_worker.close()
        parts.env.files.close()

    async def removed(self) -> None:
        """Wait until this member has been removed from the cluster."""
        await self._parts.changes.removed_here.wait()

    # --- identity and status ----------------------------------------------------------------------
    @property
    def member_id(self) -> int:
        """This member's id."""
        return self._parts.member_id

    @property
    def cluster_id(self) -> int:
        """The cluster's id."""
        return self._parts.cluster_id

    @property
    def lineage(self) -> tuple[int, int]:
        """The id of the cluster that this one branched from, and the index of the branch point.

        Both are 0 if the cluster has no recorded parent. A joining member knows them once
        ``wait_ready`` has returned.
        """
        catalog = self._parts.history.latest.catalog
        return catalog.parent_id, catalog.branch_index

    def cluster_time(self) -> Reading:
        """Return the time on which a majority of the voters' clocks agree."""
        return self._parts.cluster_time.read()

    @property
    def term(self) -> int:
        """The current Raft term."""
        return self._parts.raw.term

    @property
    def leader_id(self) -> int:
        """The id of the leader, or 0 if this member knows of none."""
        return self._parts.raw.leader_id

    @property
    def election_timeout_s(self) -> float:
        """How long a member waits without a leader before it campaigns. It grows with the RTT."""
        return self._parts.driver.election_timeout_s

    @property
    def is_leader(self) -> bool:
        """Whether this member is the leader and is ready to execute writes."""
        return self._parts.leadership.serving

    @property
    def is_learner(self) -> bool:
        """Whether this member is a learner."""
        catalog = self._parts.history.latest.catalog
        # cached, because a follower checks this for every request.
        if catalog is not self._learner_in[0]:
            member = catalog.member(self.member_id)
            self._learner_in = catalog, member is None or member.is_learner
        return self._learner_in[1]

    @property
    def applied_index(self) -> int:
        """The last log index whose effect is visible to local readers."""
        return self._applied.index

    @property
    def db_size_bytes(self) -> int:
        """The primary database's size in bytes, free pages included."""
        hosted = self._parts.databases.primary
        return hosted.db.size_bytes if hosted is not None else 0

    def status(self) -> Status:
        """Return this member's current Raft state and database size."""
        raw, hosted = self._parts.raw, self._parts.databases.primary
        if hosted is not None and hosted.sql_open:  # pragma: no branch - no database yet
            with suppress(ReadInterrupted):  # during a rollback, report the previous value
                self._in_use_bytes = hosted.db.size_in_use_bytes()
        return Status(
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
            witness_covers=raw.leader_id != raw.id or self._parts.membership.witness_covers,
        )

    def members(self) -> list[Member]:
        """Return the applied member list, ordered by id."""
        return list(self._parts.history.latest.catalog.members)

    def member_versions(self) -> dict[int, str]:
        """Return the release that each connected member runs, including this one, by member id.

        Members whose release does not report its version are omitted.
        """
        transport, settings = self._parts.transport, self._parts.settings
        connected = transport.connected() | transport.inbound_members()
        known = {
            member_id: introduction.product
            for member_id, introduction in transport.introductions().items()
            if member_id in connected and introduction.product
        }
        return known | ({self.member_id: settings.product} if settings.product else {})

    def sqlite_versions(self) -> dict[int, str]:
        """Return the SQLite version of each member, including this one, by member id.

        The version is empty if the member does not report it, or has not connected since this one
        started.
        """
        introductions = self._parts.transport.introductions()
        known = {member_id: one.sqlite for member_id, one in introductions.items()}
        known[self.member_id] = SQLITE_VERSION
        return {member.id: known.get(member.id, "") for member in self.members()}

    def peer_protocol(self) -> int:
        """Return the highest peer protocol version that all members reported when last connected.

        Features of that version may be sent or logged. The lowest version is assumed for a member
        that has not connected since this one started. A member can be downgraded at any time, so do
        not cache the result, and log a new format only once the upgrade is final (see "Versions" in
        CONTRIBUTING.md).
        """
        return self._parts.neighbours.spoken_by_all()

    def members_before(self, version: int) -> list[Member]:
        """Return the other members that are not known to support this peer protocol version."""
        return self._parts.neighbours.members_before(version)

    def disk_space(self) -> SpaceReport:
        """Measure and return this member's free disk space. Raises DiskFailed."""
        return self._parts.measure_space()

    def disks(self) -> dict[int, SpaceReport]:
        """Return the free-space reports of this member and of all that have reported recently."""
        reports = self._parts.space.reports() | {self.member_id: self.disk_space()}
        return {each.id: reports[each.id] for each in self.members() if each.id in reports}

    async def require_space(self, size_bytes: int) -> None:
        """On the leader, raise StatementError unless every voter has space for such a database."""
        await self._parts.space.refresh()
        cost = cost_of(
            size_bytes, size_bytes, self._parts.settings.limits.undivided_frames_bytes_max
        )
        shortage = self._parts.ledger.shortage(cost, lambda floors: floors.sql_bytes)
        if shortage is not None:
            raise refusal_for(shortage)

    def add_leadership_listener(self, listener: LeadershipListener) -> None:
        """Add a leadership listener. It is notified immediately if this member already leads."""
        self._parts.leadership.add_listener(listener)

    # --- peer calls -------------------------------------------------------------------------------
    async def call_member(
        self, member_id: int, method: str, payload: bytes, timeout_s: float
    ) -> bytes:
        """Run a registered peer call on the given member, which may be this one."""
        if member_id == self.member_id:
            return await self._parts.router.call_here(method, payload)
        return await self._parts.transport.call(member_id, method, payload, timeout_s)

    def serve_visits(self, visits: Visits) -> None:
        """Set the handler for probes on the peer port from servers that are not members."""
        self._parts.transport.serve_visits(visits)

    # --- reads ------------------------------------------------------------------------------
    async def _primary(self) -> HostedDatabase:
        if self._parts.databases.primary is None:  # pragma: no cover - no database yet
            await self._parts.databases.primary_open.wait()
        hosted = self._parts.databases.primary
        if hosted is None:  # pragma: no cover - concurrent file swap
            raise NoLeader
        return hosted

    async def read(self, query: Callable[[Session], T]) -> T:
        """Query the primary database on a reader thread. The query may see uncommitted writes."""
        while True:
            try:
                with self._parts.tasks.stopping():
                    return await (await self._primary()).read(query)
            except ReadInterrupted:
                # A snapshot is replacing the database.
                await asyncio.sleep(0)  # pragma: no cover - concurrent file swap

    def read_now(self, query: Callable[[Session], T]) -> T:
        """Run a query on the primary database on the event loop. It must touch only a few rows."""
        hosted = self._parts.databases.primary
        if hosted is None or not hosted.sql_open:
            raise NoLeader
        try:
            return hosted.db.read_now(query)
        except CorruptFile as error:  # pragma: no cover - rare corruption
            if self._parts.databases.heals(error):
                raise ReadInterrupted from error
            self._parts.tasks.fail(error)
            raise
        except Fatal as error:  # ``stop_on_fatal`` would cost as much as the read itself
            self._parts.tasks.fail(error)
            raise

    async def read_gated(self, query: Callable[[Session], T]) -> T:
        """Like ``read``, but return only when all data that ``query`` saw is committed."""
        while True:
            try:
                with self._parts.tasks.stopping():
                    return await (await self._primary()).read_gated(query)
            except ReadInterrupted:
                await asyncio.sleep(0)  # pragma: no cover - concurrent rollback

    async def copy_primary(self) -> DatabaseCopy:
        """Return a copy of the primary database at one index; see ``DatabaseExporter.copy``."""
        with self._parts.tasks.stopping():
            exporter, databases = self._parts.exporter, self._parts.databases
            return await exporter.whole(lambda: exporter.copy(lambda: databases.primary))

    async def copy_all(self) -> ClusterCopy:
        """Return copies of all databases at one index; see ``DatabaseExporter.copy_all``."""
        with self._parts.tasks.stopping():
            return await self._parts.exporter.whole(self._parts.exporter.copy_all)

    def applied_after(self, index: int, bytes_max: int) -> Sequence[Entry]:
        """Return applied log entries after ``index``, up to ``max_bytes`` but at least one if any.

        Only entries that are on the local disk are returned; see ``flush_applied``. Raises
        Compacted if the log has been trimmed beyond ``index``.
        """
        end = min(self._applied.index, self._parts.raw.stable_commit)
        return self._parts.storage.entries(index + 1, end + 1, bytes_max) if index < end else ()

    def retain_log_after(self, index: int) -> None:
        """Retain the log entries after ``index``, up to ``MAX_ARCHIVER_RETENTION_BYTES``.

        Each call replaces the previous hold, and 0 retains the whole log. The hold is not
        persisted, so set it before ``run``, which may trim the log.
        """
        self._parts.changes.recorded = index

    async def flush_applied(self) -> None:
        """Wait until ``applied_entries_after`` returns all entries known here to be committed.

        A leader acknowledges a write once a majority has it, possibly before its own disk does.
        Call this while ``run`` is running, and with a timeout, because the disk may be stalled.
        Raises ServerStopped if the replica stops first.
        """
        index = self._parts.raw.commit
        await self._parts.driver.written(index)
        await self._applied.wait(index)

    async def checkpoint(self) -> None:
        """Checkpoint all databases up to the applied index. The files are durable on return.

        Raises CopyRefused if the disk is full.
        """
        await self._parts.checkpointer.now()

    async def check_databases(self) -> list[DatabaseCheck]:
        """Run SQLite's integrity check on every database, and compute the SHA-256 of its file.

        The digest covers the database file as the last checkpoint left it.
        """
        parts = self._parts
        found = []
        await self.ready()  # SQL cannot run before that
        async with parts.checkpointer.still():
            for hosted in list(parts.databases.hosted):  # creates and drops change the list
                problems = await hosted.read_problems()
                digest, size_bytes = await hosted.image_digest()
                name = hosted.record.name
                pages = size_bytes // hosted.record.page_size
                found.append(DatabaseCheck(name, problems, digest, hosted.base, pages))
        return found

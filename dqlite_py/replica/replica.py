"""A running replica: core, disk, databases and network under one roof.

The parts are built and wired in ``assembly``; this class owns their tasks and is the face that the
layers above see (``contract.ReplicaPort``).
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
    """What a look at one database found; ``problems`` is empty when it is sound."""

    name: str
    problems: list[str]
    sha256: bytes
    base_index: int
    page_count: int


class Replica:
    """One member of the cluster. Event loop only; see contract.ReplicaPort for the promises."""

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
        self._in_use_bytes = 0  # of the primary database, when last looked at

    # --- life -------------------------------------------------------------------------------
    async def run(self, listening: Callable[[], None] | None = None) -> None:
        """Run until cancelled or until something fails that the replica must not survive.

        ``listening`` is called once peers can connect. Raises what failed.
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
                    parts.raw.campaign()  # nobody else could win; do not wait for a timeout
                parts.driver.kick()
        except BaseExceptionGroup as group:
            raise group.exceptions[0] from None
        finally:
            parts.tasks.release()
            parts.driver.stop()
            parts.barrier.fail(NoLeader())
            parts.leadership.stop()

    async def ready(self) -> None:
        """Return when the primary database is open here."""
        await self._parts.databases.primary_open.wait()

    async def close(self) -> None:
        """Close databases and threads; ``run`` has ended. Nothing is checkpointed."""
        parts = self._parts
        for hosted in parts.databases.hosted:
            if hosted.rolling_back:
                await hosted.finish_rollback()
        await parts.databases.close()
        await parts.env.log_worker.run(parts.storage.close)
        parts.env.log_worker.close()
        parts.env.files.close()

    async def removed(self) -> None:
        """Return when this member has been removed from the cluster."""
        await self._parts.changes.removed_here.wait()

    # --- who we are -------------------------------------------------------------------------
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

        Both are 0 if the cluster has no recorded parent. A joining member knows them once it is
        ``ready``.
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
        """The leader known to this member, 0 if none."""
        return self._parts.raw.leader_id

    @property
    def election_timeout_s(self) -> float:
        """After how long without a leader members campaign; it grows with their distance."""
        return self._parts.driver.election_timeout_s

    @property
    def is_leader(self) -> bool:
        """Whether this member executes writes now."""
        return self._parts.leadership.serving

    @property
    def is_learner(self) -> bool:
        """Whether this member is a learner."""
        catalog = self._parts.history.latest.catalog
        if catalog is not self._learner_in[0]:  # every call of a follower asks
            member = catalog.member(self.member_id)
            self._learner_in = catalog, member is None or member.is_learner
        return self._learner_in[1]

    @property
    def applied_index(self) -> int:
        """The last log index whose effect is visible to readers here."""
        return self._applied.index

    @property
    def db_size_bytes(self) -> int:
        """The primary database's size in bytes, free pages included."""
        hosted = self._parts.databases.primary
        return hosted.db.size_bytes if hosted is not None else 0

    def status(self) -> Status:
        """Return the current status."""
        raw, hosted = self._parts.raw, self._parts.databases.primary
        if hosted is not None and hosted.sql_open:
            with suppress(ReadInterrupted):  # a rollback has the connection: the last value does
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
        """Return the version of this program that each connected member runs, this one included.

        Members of versions that do not say it yet are left out.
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
        """Return the version of SQLite that each member runs on, this one included.

        Empty where it has not said it, or has not been heard since this one started.
        """
        introductions = self._parts.transport.introductions()
        known = {member_id: one.sqlite for member_id, one in introductions.items()}
        known[self.member_id] = SQLITE_VERSION
        return {member.id: known.get(member.id, "") for member in self.members()}

    def peer_protocol(self) -> int:
        """Return the highest version of the peer protocol that all members speak, as last heard.

        What a member of an older version could not read may be sent or logged from then on. The
        lowest is assumed of a member that has not connected since this one started. An older
        version may be put back at any time, so ask each time, and log nothing that it can not read
        before the number has risen for good (CONTRIBUTING.md, Versions).
        """
        return self._parts.neighbours.spoken_by_all()

    def members_before(self, version: int) -> list[Member]:
        """Return who does not speak this version of the peer protocol, as last heard."""
        return self._parts.neighbours.members_before(version)

    def disk_space(self) -> SpaceReport:
        """Return the state of this member's disk. Raises DiskFailed."""
        return self._parts.measure_space()

    def disks(self) -> dict[int, SpaceReport]:
        """Return the disk of this member, and of each other one that has reported lately."""
        reports = self._parts.space.reports() | {self.member_id: self.disk_space()}
        return {each.id: reports[each.id] for each in self.members() if each.id in reports}

    async def require_space(self, size_bytes: int) -> None:
        """On the leader: raise StatementError unless a database of this size fits everywhere."""
        await self._parts.space.refresh()
        cost = cost_of(
            size_bytes, size_bytes, self._parts.settings.limits.undivided_frames_bytes_max
        )
        shortage = self._parts.ledger.shortage(cost, lambda floors: floors.sql_bytes)
        if shortage is not None:
            raise refusal_for(shortage)

    def add_leadership_listener(self, listener: LeadershipListener) -> None:
        """Subscribe; told at once if this member already leads."""
        self._parts.leadership.add_listener(listener)

    # --- writes and calls -------------------------------------------------------------------
    async def call_member(
        self, member_id: int, method: str, payload: bytes, timeout_s: float
    ) -> bytes:
        """Run a registered call on a member, be it this one."""
        if member_id == self.member_id:
            return await self._parts.router.call_here(method, payload)
        return await self._parts.transport.call(member_id, method, payload, timeout_s)

    def serve_visits(self, visits: Visits) -> None:
        """Let ``visits`` answer, on the peer port, servers that are no members."""
        self._parts.transport.serve_visits(visits)

    # --- reads ------------------------------------------------------------------------------
    async def _primary(self) -> HostedDatabase:
        if self._parts.databases.primary is None:
            await self._parts.databases.primary_open.wait()
        hosted = self._parts.databases.primary
        if hosted is None:
            raise NoLeader
        return hosted

    async def read(self, query: Callable[[Session], T]) -> T:
        """Run ``query`` in one read transaction on a reader thread; may see speculation."""
        while True:
            try:
                with self._parts.tasks.stopping():
                    return await (await self._primary()).read(query)
            except ReadInterrupted:
                await asyncio.sleep(0)  # a snapshot is replacing the database

    def read_now(self, query: Callable[[Session], T]) -> T:
        """Run a query known to touch few rows on the event loop."""
        hosted = self._parts.databases.primary
        if hosted is None or not hosted.sql_open:
            raise NoLeader
        try:
            return hosted.db.read_now(query)
        except CorruptFile as error:
            if self._parts.databases.heals(error):
                raise ReadInterrupted from error
            self._parts.tasks.fail(error)
            raise
        except Fatal as error:  # see `OwnedTasks.stopping`, which costs as much as a short read
            self._parts.tasks.fail(error)
            raise

    async def read_gated(self, query: Callable[[Session], T]) -> T:
        """Run ``query``; return once everything it saw is committed."""
        while True:
            try:
                with self._parts.tasks.stopping():
                    return await (await self._primary()).read_gated(query)
            except ReadInterrupted:
                await asyncio.sleep(0)

    async def copy_primary(self) -> DatabaseCopy:
        """Copy the primary database as it is at one applied index; see ``Exporter.copy``."""
        with self._parts.tasks.stopping():
            exporter, databases = self._parts.exporter, self._parts.databases
            return await exporter.whole(lambda: exporter.copy(lambda: databases.primary))

    async def copy_all(self) -> ClusterCopy:
        """Copy all databases as they are at one applied index; see ``Exporter.copy_all``."""
        with self._parts.tasks.stopping():
            return await self._parts.exporter.whole(self._parts.exporter.copy_all)

    def applied_after(self, index: int, bytes_max: int) -> Sequence[Entry]:
        """Return what was applied behind ``index``, in order: at least one entry, if there is any.

        Only entries that the local log has on disk are returned; see ``flush_applied``. Raises
        Compacted if the log begins later.
        """
        end = min(self._applied.index, self._parts.raw.stable_commit)
        return self._parts.storage.entries(index + 1, end + 1, bytes_max) if index < end else ()

    def retain_log_after(self, index: int) -> None:
        """Keep the entries after ``index`` in the log, up to ``applier.RECORDED_BYTES_MAX``.

        Each call replaces the previous hold, and 0 keeps the whole log. The hold is not persisted:
        set it before ``run``, which is the earliest time at which the log is trimmed.
        """
        self._parts.changes.recorded = index

    async def flush_applied(self) -> None:
        """Wait until ``applied_after`` returns every entry that is known here to be committed.

        A leader acknowledges a write once a majority has it, possibly before its own disk does.
        Call this while ``run`` is running, and with a timeout, because the disk may be stalled.
        Raises ServerStopped if the replica stops first.
        """
        index = self._parts.raw.commit
        await self._parts.driver.written(index)
        await self._applied.wait(index)

    async def checkpoint(self) -> None:
        """Bring the database files up to the applied index; durable on return.

        Raises CopyRefused if the disk is full.
        """
        await self._parts.checkpointer.now()

    async def check_databases(self) -> list[DatabaseCheck]:
        """Look at every database: SQLite's integrity check, and the file's digest.

        The digest covers the main file as the last checkpoint left it.
        """
        parts = self._parts
        found = []
        await self.ready()  # SQL runs from then on
        async with parts.checkpointer.still():
            for hosted in list(parts.databases.hosted):  # creates and drops change the list
                problems = await hosted.read_problems()
                digest, size_bytes = await hosted.image_digest()
                name = hosted.record.name
                pages = size_bytes // hosted.record.page_size
                found.append(DatabaseCheck(name, problems, digest, hosted.base, pages))
        return found

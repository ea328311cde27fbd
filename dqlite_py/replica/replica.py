"""A running replica: core, disk, databases and network under one roof.

The parts are built and wired in ``assembly``; this class owns their tasks and is the face that the
layers above see (``contract.ReplicaPort``).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, TypeVar

import msgpack

from dqlite_py.errors import CorruptFile, Fatal, NoLeader, ReadInterrupted, RequestTimeout
from dqlite_py.peers.contract import Visits
from dqlite_py.raft import Entry
from dqlite_py.records import dataclass
from dqlite_py.replica import own_pages
from dqlite_py.replica.addresses import OwnAddresses, Whereabouts
from dqlite_py.replica.assembly import Parts
from dqlite_py.replica.catalog import Catalog, pack_member, unpack_member
from dqlite_py.replica.cluster_time import Reading
from dqlite_py.replica.contract import DatabaseCopy, LeadershipListener, Member, Session, Status
from dqlite_py.replica.directory import Directory
from dqlite_py.replica.export import ClusterCopy
from dqlite_py.replica.figures import Figures
from dqlite_py.replica.handoffs import FullLeader, StandingDisk, UnansweredLeader
from dqlite_py.replica.hosted import HostedDatabase
from dqlite_py.replica.log_preallocator import NextSegment
from dqlite_py.replica.reachability import Wait
from dqlite_py.replica.read_index import AppliedIndex
from dqlite_py.replica.space import REPORT_CALL, SpaceReport
from dqlite_py.replica.ticks import Ticks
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
        self.databases = Directory(
            parts.raw,
            parts.databases,
            parts.leadership,
            parts.driver,
            parts.router,
            parts.applied,
            parts.storage,
            parts.exporter,
            parts.tasks,
            parts.world.workers,
            parts.settings.limits,
        )
        self._meet_others(parts)
        self._limits = parts.settings.limits
        self._clock = parts.world.clock
        self._applied: AppliedIndex = parts.applied
        self.write = parts.router.write
        self.barrier = parts.barrier.wait
        self.call_leader = parts.router.call_leader
        self.register_call = parts.router.register
        self.wait_applied = parts.applied.wait
        self._watch_disk(parts)
        interval_s = self._limits.tick_interval_s
        self._ticks = Ticks(parts.driver, self._clock, interval_s, parts.tasks, self._each_tick)
        self._learner_in: tuple[Catalog | None, bool] = None, True
        self._in_use_bytes = 0  # of the primary database, when last looked at
        self._serve_others(parts)

    def _watch_disk(self, parts: Parts) -> None:
        """Set up what reacts to a slow or full disk."""
        raw, room, tasks, warn = parts.raw, parts.databases.room, parts.tasks, parts.settings.warn
        self._next_segment = NextSegment(parts.storage, parts.files, tasks, warn)
        self._standing_disk = StandingDisk(
            raw, parts.applied, room, parts.membership, self._clock, tasks, warn
        )
        self._full_leader = FullLeader(
            raw,
            parts.driver,
            parts.checkpointer,
            parts.databases,
            parts.membership,
            parts.space.reports,
            self._clock,
            tasks,
        )

    def _serve_others(self, parts: Parts) -> None:
        """Answer what other members ask."""
        register = parts.router.register
        register("member.add", self._serve_add)
        register("member.remove", self._serve_remove)
        register("member.promote", self._serve_promote)
        register("member.update", self._serve_update)
        register("leader.transfer", self._serve_transfer)
        register("log.held", parts.membership.serve_held)
        register(REPORT_CALL, parts.space.serve)
        register("snapshot.begin", parts.sink.begin)
        register("snapshot.chunk", parts.sink.chunk)
        register(own_pages.CALL, parts.sink.own)
        register("snapshot.finish", parts.sink.finish)
        register("copy.begin", parts.copies.begin)
        register("copy.piece", parts.copies.piece)

    def _meet_others(self, parts: Parts) -> None:
        """Set up what finds the other members, and lets them find this one."""
        world, settings = parts.world, parts.settings
        self._neighbours = parts.neighbours
        self.addresses = OwnAddresses(
            settings.peer_urls,
            parts.folder,
            world.disk,
            parts.files,
            self._neighbours,
            parts.router,
            world.clock,
            settings.limits.request_timeout_s,
        )
        self._unanswered = UnansweredLeader(
            self._neighbours,
            parts.leadership,
            parts.membership,
            parts.tasks,
            world.clock,
            settings.report,
        )
        self._whereabouts = Whereabouts(parts.transport, parts.router)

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
                tasks.create_task(self._whereabouts.run())
                tasks.create_task(self._ticks.run())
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

    def _each_tick(self, late: bool) -> None:
        parts = self._parts
        if late and self.is_leader:
            parts.counters.ticks_late += 1
        parts.barrier.check()
        parts.absences.check()
        parts.distances.check()
        parts.stamper.read_time()
        self._unanswered.check()
        parts.leadership.expire()
        parts.space.check()
        self._next_segment.check()
        self._standing_disk.check()
        self._full_leader.check()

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
        await parts.log_worker.run(parts.storage.close)
        parts.log_worker.close()
        parts.files.close()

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
        return self._neighbours.spoken_by_all()

    def members_before(self, version: int) -> list[Member]:
        """Return who does not speak this version of the peer protocol, as last heard."""
        return self._neighbours.members_before(version)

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
        cost = cost_of(size_bytes, size_bytes, self._limits.undivided_frames_bytes_max)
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

    # --- members ----------------------------------------------------------------------------
    async def _change(self, method: str, payload: Any) -> bytes:
        data = msgpack.packb(payload)
        answer = await self.call_leader(method, data, self._limits.request_timeout_s)
        index = int.from_bytes(answer[:8], "big")
        try:
            async with asyncio.timeout(self._limits.request_timeout_s):
                await self._applied.wait(index)
        except TimeoutError:
            raise RequestTimeout from None
        return answer[8:]

    def _reply(self, body: bytes = b"") -> bytes:
        return self._applied.index.to_bytes(8, "big") + body

    async def add_member(
        self,
        peer_urls: Sequence[str],
        *,
        is_learner: bool,
        name: str = "",
        token_id: str = "",
        is_witness: bool = False,
    ) -> Member:
        """Add a member; its id is made from its URLs and the time, as etcd does."""
        asked = [list(peer_urls), is_learner, name, token_id, *([True] if is_witness else [])]
        answer = await self._change("member.add", asked)
        return unpack_member(msgpack.unpackb(answer))

    async def _serve_add(self, payload: bytes) -> bytes:
        peer_urls, is_learner, name, token_id, *witness = msgpack.unpackb(payload)
        catalog = self._parts.history.latest.catalog
        taken = [*catalog.removed, *(m.id for m in catalog.members)]
        make_id = self._parts.settings.make_member_id
        member_id = make_id(peer_urls, self._clock.wall_s(), taken)
        member = Member(member_id, name, tuple(peer_urls), (), is_learner, is_witness=bool(witness))
        member = await self._parts.membership.add(member, token_id)
        return self._reply(msgpack.packb(pack_member(member)))

    async def remove_member(self, member_id: int) -> None:
        """Remove a member."""
        await self._change("member.remove", member_id)

    async def _serve_remove(self, payload: bytes) -> bytes:
        await self._parts.membership.remove(msgpack.unpackb(payload))
        return self._reply()

    async def promote_member(self, member_id: int) -> None:
        """Turn a caught-up learner into a voter."""
        await self._change("member.promote", member_id)

    async def _serve_promote(self, payload: bytes) -> bytes:
        await self._parts.membership.promote(msgpack.unpackb(payload))
        return self._reply()

    async def update_member(
        self,
        member_id: int,
        *,
        peer_urls: Sequence[str] | None = None,
        name: str | None = None,
        client_urls: Sequence[str] | None = None,
    ) -> None:
        """Replace the given fields of a member record."""
        fields = [
            list(peer_urls) if peer_urls is not None else None,
            name,
            list(client_urls) if client_urls is not None else None,
        ]
        await self._change("member.update", [member_id, *fields])

    async def _serve_update(self, payload: bytes) -> bytes:
        member_id, peer_urls, name, client_urls = msgpack.unpackb(payload)

        def change(member: Member) -> Member:
            return replace(
                member,
                peer_urls=member.peer_urls if peer_urls is None else tuple(peer_urls),
                name=member.name if name is None else name,
                client_urls=member.client_urls if client_urls is None else tuple(client_urls),
            )

        await self._parts.membership.update(member_id, change)
        return self._reply()

    def why_not_ready(self) -> Wait:
        """Return what this member waits for if it does not serve yet."""
        return self._neighbours.why_not_ready()

    async def transfer_leadership(self, target_id: int) -> None:
        """Hand leadership to ``target_id`` (0: the most caught-up voter); return when it leads."""
        await self.call_leader(
            "leader.transfer", msgpack.packb(target_id), self._limits.request_timeout_s
        )

    async def _serve_transfer(self, payload: bytes) -> bytes:
        await self._parts.membership.hand_over(msgpack.unpackb(payload))
        return b""

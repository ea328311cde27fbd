"""A running member's surveys for clones of itself and for other clusters of the same origin."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

from dqlite_py.cluster.dismissal import Dismissal, record_dismissal
from dqlite_py.cluster.lineage import load_lineage, store_lineage
from dqlite_py.cluster.presence import LogPosition, Presence, own_process_id
from dqlite_py.cluster.rival_tracker import MIN_INTERVAL_S, Conflict, RivalTracker, Surroundings
from dqlite_py.cluster.rivalry import compare_logs
from dqlite_py.cluster.survey import Surveyor
from dqlite_py.errors import DiskFailed
from dqlite_py.lib.config import ServerConfig
from dqlite_py.lib.config.data_directory import last_peer_urls
from dqlite_py.lib.crc32 import crc32
from dqlite_py.lib.seams import delay_to_next_multiple
from dqlite_py.raft import EntryKind, RawNode
from dqlite_py.replica.journal.datadir import DataDir
from dqlite_py.replica.network.reachability import PeerView
from dqlite_py.server.known_places import stored_lookup_urls, virtual_ip_urls

log = logging.getLogger(__name__)

FIRST_REPLIES_S: Final = 0.3  # a machine on the same network responds within this time
_FIRST_LOOK_TIMEOUT_S: Final = 1.0
_REPLAY_POLL_S: Final = 0.02
_MAX_REPORTED_REMOVALS: Final = 1000  # a response has at most 64 KiB


class RivalWatch:
    """Connects a ``RivalTracker`` to a server or a witness. Create it on the event loop, before the member runs."""

    def __init__(
        self,
        config: ServerConfig,
        datadir: DataDir,
        view: PeerView,
        surveyor: Surveyor,
        client_urls: Callable[[], tuple[str, ...]] = tuple,
        former_cluster_ids: Iterable[int] = (),
    ) -> None:
        self._has_probed = asyncio.Event()
        self._config = config
        self._datadir = datadir
        self._view = view
        self._surveyor = surveyor
        self._client_urls = client_urls
        self._stored = load_lineage(datadir, view.transport.identity.cluster_id, former_cluster_ids)
        self._tracker = RivalTracker(self._stored, last_peer_urls(datadir.path), _log_end(view.raft))
        self._lookup_urls = stored_lookup_urls(datadir.path)
        self._virtual_urls = virtual_ip_urls(config.member)
        self._replay_index = view.raft.commit
        self._loop = asyncio.get_running_loop()
        self._started_s = self._loop.time()
        self._logged: set[str] = set()  # the present problems
        self._has_store_failed = False

    @property
    def _age_s(self) -> float:
        return self._loop.time() - self._started_s

    async def run(self, stop_member: Callable[[], None]) -> None:
        """Ask the due URLs until cancelled. ``stop_member`` is called if this member must yield."""
        while not self._has_replayed():  # noqa: ASYNC110 - a witness has no event for this
            await asyncio.sleep(_REPLAY_POLL_S)
        if not (self._config.member.follows_address or self._presence().is_sole_voter):
            self._has_probed.set()  # its handshakes reach every address that it knows before it has a quorum
            await asyncio.sleep(MIN_INTERVAL_S)
        async with asyncio.TaskGroup() as questions:
            while True:
                urls = self._tracker.due_urls(self._presence(), self._surroundings(), self._age_s)
                asked = [questions.create_task(self._ask(url, stop_member)) for url in urls]
                if asked:
                    await asyncio.wait(asked, timeout=FIRST_REPLIES_S)
                await self._store_lineage()
                self._has_probed.set()
                await asyncio.sleep(delay_to_next_multiple(self._loop.time(), MIN_INTERVAL_S))

    @property
    def has_yielded(self) -> bool:
        """Whether another process goes on in this one's place."""
        return self._tracker.successor is not None

    @property
    def has_yielded_timeline(self) -> bool:
        """Whether that process has this one's cluster id, so that their backups could not be told apart."""
        successor = self._tracker.successor
        return successor is not None and successor.cluster_id == self._view.transport.identity.cluster_id

    async def wait_for_first_probes(self) -> None:
        """Wait briefly until nearby rivals have had time to respond; for ever if this member has yielded to one.

        Call this after the replay, and before the member has any effect on clients, backups or webhooks.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(_FIRST_LOOK_TIMEOUT_S):
                await self._has_probed.wait()
        if self.has_yielded:
            await self._loop.create_future()

    async def _ask(self, url: str, stop_member: Callable[[], None]) -> None:
        reply = await self._surveyor.ask(url, self._presence())
        self._tracker.on_reply(self._presence(), url, reply.presence, self._age_s)
        if self.has_yielded:
            stop_member()
        self._log_conflicts()

    def respond(self, asker: Any) -> dict[str, Any]:
        """Return this member's encoded presence, given that of the asker or None. Raises ValueError."""
        own = self._presence()
        if asker is not None:
            other = Presence.decode(asker)
            own = compare_logs(own, other, self._crc_at)
            self._tracker.on_question(own, other, self._age_s)
            self._log_conflicts()
        return own.encode()

    def conflicts(self) -> list[Conflict]:
        """Return the findings for ``status``."""
        return self._tracker.conflicts(self._presence(), self._age_s)

    def dismissal(self) -> Dismissal:
        """Return the record for this member, which serves no client any more. Its log must still be open."""
        last_write = LogPosition() if self._config.join.witness else _last_write(self._view.raft)
        crc = self._crc_at(last_write.log_index)
        return self._tracker.dismissal(self._presence(), self._surroundings(), last_write, crc)

    def _crc_at(self, index: int) -> int | None:
        entries = self._view.raft.log
        if self._config.join.witness or index < entries.first_index():  # a witness stores no data
            return None
        return crc32(entries.slice(index, index + 1, 1)[0].data)

    def _has_replayed(self) -> bool:
        return self._view.raft.log.applied >= self._replay_index

    def _presence(self) -> Presence:
        identity, raft, catalog = self._view.transport.identity, self._view.raft, self._view.catalog
        voter_ids = tuple(one.id for one in catalog.members if not one.is_learner)
        reached = {identity.member_id, *self._view.transport.connected_peers()}.intersection(voter_ids)
        own = Presence(
            identity.cluster_id,
            identity.member_id,
            own_process_id(),
            self._config.member.name,
            identity.peer_urls,
            self._client_urls(),
            identity.lookup_urls,
            parent_cluster_id=catalog.parent_cluster_id,
            member_ids=tuple(one.id for one in catalog.members),
            member_urls=tuple(next(iter(one.peer_urls), "") for one in catalog.members),
            voter_ids=voter_ids,
            removed_ids=catalog.removed_member_ids[-_MAX_REPORTED_REMOVALS:],
            has_leader=bool(raft.leader_id) and 2 * len(reached) > len(voter_ids),
            log_end=_log_end(raft),
        )
        return self._tracker.complete(own if self._has_replayed() else replace(own, voter_ids=()), self._age_s)

    def _surroundings(self) -> Surroundings:
        transport = self._view.transport
        lookup_urls = self._lookup_urls | {key: one.lookup_urls for key, one in transport.peer_infos().items()}
        members = self._view.catalog.members
        return Surroundings(
            members,
            transport.connected_peers(),
            lookup_urls,
            transport.twin_urls(),
            self._virtual_urls,
            self._config.member.follows_address,
        )

    def _log_conflicts(self) -> None:
        conflicts = self.conflicts()
        for one in conflicts:
            if one.problem not in self._logged:
                log.warning(
                    "another server has a copy of the data", extra={"reason": one.problem, "remedy": one.remedy}
                )
        self._logged = {one.problem for one in conflicts}

    async def _store_lineage(self) -> None:
        if (lineage := self._tracker.lineage) == self._stored:
            return
        try:
            await asyncio.to_thread(store_lineage, self._datadir, lineage)
        except DiskFailed as error:
            if not self._has_store_failed:
                log.warning("cannot store the addresses of former members; will retry", extra={"reason": str(error)})
            self._has_store_failed = True
        else:
            self._stored, self._has_store_failed = lineage, False


async def report_dismissal(datadir: DataDir, surveyor: Surveyor, dismissal: Dismissal) -> Dismissal:
    """Record a dismissal, report it to the cluster that goes on, and return it with that cluster's present state."""
    record_dismissal(datadir, dismissal)
    replies = await surveyor.survey(dismissal.urls, dismissal.own)
    dismissal = dismissal.after_meeting(one.presence for one in replies if one.presence)
    record_dismissal(datadir, dismissal)
    return dismissal


def _log_end(raft: RawNode) -> LogPosition:
    return LogPosition(raft.log.term_or_zero(raft.last_index), raft.last_index)


def _last_write(raft: RawNode) -> LogPosition:
    """Return the last entry that is neither an election nor a membership change, or else the start of the log.

    The commit index is no limit, because a member may not have learned that an entry was acknowledged.
    """
    index = raft.last_index
    while index >= raft.log.first_index():
        (entry,) = raft.log.slice(index, index + 1, 1)
        if entry.kind is EntryKind.NORMAL and entry.data:
            break
        index -= 1
    return LogPosition(raft.log.term_or_zero(index), index)

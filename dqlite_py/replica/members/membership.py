"""Membership changes and leadership transfers, as the leader validates and performs them.

The leader makes one change at a time, and validates it against the resulting configuration: a
majority of its voters must have started and be reachable. Every new member therefore starts as a
learner, which does not count towards the quorum.

The member record is part of the change's log entry, so the member list and the Raft configuration
cannot disagree (docs/decisions/0002).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import replace
from itertools import count

import msgpack

from dqlite_py.errors import (
    BadLeaderTransferee,
    ConfChangeInProgress,
    LeaderChanged,
    LearnerNotReady,
    MemberNotFound,
    NotLeader,
    PeerUrlExists,
    RequestTimeout,
    UnhealthyCluster,
)
from dqlite_py.lib.loop.deadlines import require_time_left
from dqlite_py.raft import ConfChange, ConfChangeKind, ProposalDropped, RawNode, Role
from dqlite_py.replica.consensus.driver import RaftDriver
from dqlite_py.replica.consensus.member_changes import (
    COVERAGE_INCOMPLETE,
    COVERAGE_UNKNOWN,
    MemberChangeContext,
    as_new_learner,
    encode_change_context,
    validate_add,
    validate_promote,
    validate_remove,
)
from dqlite_py.replica.contract import Member
from dqlite_py.replica.core.catalog import Catalog
from dqlite_py.replica.core.catch_up import SICKNESSES, Cause
from dqlite_py.replica.core.env import ReplicaEnv
from dqlite_py.replica.core.limits import DEFAULT_LEADER_PRIORITY
from dqlite_py.replica.peers.transport import PeerTransport
from dqlite_py.replica.write.leadership import Leadership

_REQUEST_ID_BYTES = 16
_POLLS_PER_TICK = 10  # while waiting for a condition


class MembershipChanger:
    """Performs membership changes and leadership transfers on the leader. Event loop only."""

    def __init__(
        self, env: ReplicaEnv, raft: RawNode, driver: RaftDriver, leadership: Leadership, transport: PeerTransport
    ) -> None:
        self._env = env
        self._raft = raft
        self._driver = driver
        self._leadership = leadership
        self._transport = transport
        self._change_lock = asyncio.Lock()
        self._waiting: dict[bytes, asyncio.Future[None]] = {}
        # As the witness last reported; None if unknown.
        self.witness_covers_servers: bool | None = True

    def _catalog(self) -> Catalog:
        return self._env.history.latest.catalog

    async def add(self, member: Member, token_id: str) -> Member:
        """Add ``member`` as a learner and return its record.

        A future voter is promoted later, so that writes continue while it catches up.
        """
        newcomer = as_new_learner(member)

        def check() -> Member:
            validate_add(self._catalog(), newcomer, self._env.limits.max_learners)
            if not member.is_learner:
                self._check_healthy()
            return newcomer

        await self._change(ConfChangeKind.ADD_LEARNER_NODE, member.id, check, token_id)
        return newcomer

    async def remove(self, member_id: int) -> None:
        """Remove a member. Its id is never reused.

        A voter is demoted to a learner first, because a removed member stops, and the others need
        its vote until they know that it has none ("Removing a voter" in raft/DESIGN.md). Once the
        demotion is committed, the removal goes ahead even if this call fails: ``LearnerPromoter``
        finishes it.

        A leader that is asked to remove itself transfers leadership and raises NotLeader, so that
        the request goes to the next leader.
        """
        async with self._change_lock:
            require_time_left()
            active = await self._confirm_remaining_voters(member_id)

            def is_available(voter: int) -> bool:
                return voter in active and self._is_reachable(voter)

            require_time_left()
            self._require_serving()
            member = validate_remove(self._catalog(), member_id, is_available)
            if member_id == self._env.member_id:
                self._begin_transfer(is_available)
                raise NotLeader
            if member.is_learner:
                await self._commit(ConfChangeKind.REMOVE_NODE, member_id, None)
            else:
                await self._demote_and_remove(member)

    async def _demote_and_remove(self, voter: Member) -> None:
        await self._commit(ConfChangeKind.ADD_LEARNER_NODE, voter.id, replace(voter, is_learner=True, is_leaving=True))
        await self._wait_until(lambda: not self._raft.has_pending_conf_change)
        try:
            self._require_serving()
            await self._commit(ConfChangeKind.REMOVE_NODE, voter.id, None)
        except (NotLeader, ConfChangeInProgress):  # a refusal would claim that nothing has changed
            raise LeaderChanged from None

    async def promote(self, member_id: int) -> None:
        """Promote a learner to a voter, once it has caught up with the log."""

        def check() -> Member:
            learner = validate_promote(self._catalog(), member_id, self._is_reachable)
            return replace(learner, is_learner=False)

        await self._wait_for_catch_up(member_id)
        await self._change(ConfChangeKind.ADD_NODE, member_id, check, "")
        self._env.counters.promotions += 1

    async def update(self, member_id: int, change: Callable[[Member], Member]) -> None:
        """Replace a member's record by ``change(record)``."""

        def check() -> Member:
            member = self._catalog().member(member_id)
            if member is None:
                raise MemberNotFound
            changed = change(member)
            others = [m for m in self._catalog().members if m.id != member_id]
            added = set(changed.peer_urls) - set(member.peer_urls)
            if any(url in added and not self._has_passed(url, m.id, member_id) for m in others for url in m.peer_urls):
                raise PeerUrlExists
            return changed

        await self._change(ConfChangeKind.UPDATE_NODE, member_id, check, "")

    def _has_passed(self, url: str, from_id: int, to_id: int) -> bool:
        """Return whether two members agree that ``url`` now belongs to the second.

        Members that have swapped addresses would otherwise wait for each other forever. The URL is
        listed twice until the first member has published its own.
        """
        remaining = self._transport.advertised_urls(from_id)
        return bool(remaining) and url not in remaining and url in self._transport.advertised_urls(to_id)

    async def _wait_for_catch_up(self, member_id: int) -> None:
        """Wait until a learner has all entries that the log holds now.

        Raises LearnerNotReady if that takes longer than an election timeout, because as a voter it
        could block writes for that long. The criterion is time rather than a percentage of the log,
        because the last few percent of a long log may take minutes. See section 4.2.1 of the Raft
        dissertation.
        """
        member, last_index = self._catalog().member(member_id), self._raft.last_index
        if member is None or not member.is_learner or not self._leadership.is_serving:
            return  # the validation that follows refuses the change

        def has_caught_up() -> bool:
            progress = self._raft.progress.get(member_id)
            return progress is not None and progress.recent_active and progress.match >= last_index

        if not self._is_reachable(member_id) or not await self._wait_until(has_caught_up):
            raise LearnerNotReady

    async def _confirm_remaining_voters(self, leaving: int) -> set[int]:
        """Before a member is removed, return the members that respond within an election timeout.

        The wait ends early once they are a majority of the voters that remain without ``leaving``.
        A leader that leaves waits for all connected voters, because it chooses its successor from them.
        Neither a connection nor an earlier response proves anything: a member that has lost power
        appears connected for seconds. Nor do a member's own requests, since its link may be one-way.
        """
        active = {self._env.member_id}
        voters = {m.id for m in self._catalog().members if not m.is_learner}
        rest, polls = voters - {leaving}, count()
        earlier_responses = {each: self._heartbeat_responses(each) for each in rest}

        def is_decided() -> bool:
            if next(polls) % _POLLS_PER_TICK == 0:
                self._raft.request_responses()
                self._driver.schedule_outputs()
            active.update(each for each in rest if self._heartbeat_responses(each) > earlier_responses[each])
            connected = {each for each in rest if self._is_reachable(each)}
            majority = len(rest) // 2 + 1
            needed = len(connected) if leaving == self._env.member_id else majority
            return len(connected & active) >= needed or len(connected) < majority

        if self._leadership.is_serving and leaving in voters:
            await self._wait_until(is_decided)
        return active

    def _heartbeat_responses(self, member_id: int) -> int:
        progress = self._raft.progress.get(member_id)
        return 0 if progress is None else progress.heartbeat_responses

    async def _wait_until(self, condition: Callable[[], bool]) -> bool:
        """Poll ``condition`` for at most an election timeout, and return whether it holds."""
        for _ in range(_POLLS_PER_TICK * self._raft.election_tick):
            if condition():
                return True
            await asyncio.sleep(self._env.limits.tick_interval_s / _POLLS_PER_TICK)
        return condition()

    async def serve_match_indexes(self, payload: bytes) -> bytes:
        """Serve a witness's request for the Raft match index of each server.

        A witness is a member that stores only the log. It retains the entries that some server
        still lacks, and trims the rest. The returned indexes are capped at the commit index,
        because another leader may overwrite later entries. The request also says whether the
        witness still has every entry that a server lacks. Raises NotLeader.
        """
        if self._raft.role is not Role.LEADER:
            raise NotLeader
        self.witness_covers_servers = None if payload == COVERAGE_UNKNOWN else payload != COVERAGE_INCOMPLETE
        # A permanent learner cannot take over from a lost server, so the witness retains nothing for it.
        servers = [m.id for m in self._catalog().members if not (m.is_witness or m.stays_learner)]
        progress, commit = self._raft.progress, self._raft.commit
        return bytes(msgpack.packb([[i, min(progress[i].match, commit)] for i in servers if i in progress]))

    def other_server_ids(self) -> set[int]:
        """Return the ids of the other members that are not witnesses."""
        members = self._catalog().members
        return {m.id for m in members if not m.is_witness and m.id != self._env.member_id}

    def other_voting_server_ids(self) -> set[int]:
        """Return the ids of the other members that can lead: those that are neither witnesses nor learners."""
        return set(self._catalog().voting_server_ids()) - {self._env.member_id}

    def leader_priorities(self) -> dict[int, int]:
        """Return the leader priority of this server, and of each other one that has reported its own."""
        infos = self._transport.peer_infos()
        known = {key: info.leader_priority for key, info in infos.items() if info.leader_priority is not None}
        return known | {self._env.member_id: self._env.limits.leader_priority}

    def _successor_rank(self, voter: int) -> tuple[int, int]:
        """Return a sort key that is greatest for the best successor of this leader.

        That is the voter with the highest priority among those that have all committed entries, or
        else the one with the longest log. Writes are blocked until the successor has caught up.
        """
        match = self._raft.progress[voter].match
        priority = self.leader_priorities().get(voter, DEFAULT_LEADER_PRIORITY)
        return priority if match >= self._raft.commit else -1, match

    def _begin_transfer(self, is_available: Callable[[int], bool]) -> None:
        """Start a leadership transfer to the best available server."""
        others = [each for each in self._catalog().voting_server_ids() if each != self._env.member_id]
        candidates = [each for each in others if is_available(each) and each in self._raft.progress]
        if not candidates:  # pragma: no cover - no reachable voter
            raise UnhealthyCluster
        self._raft.transfer_leader(self._best_successor(candidates))
        self._driver.schedule_outputs()

    def _check_healthy(self) -> None:
        voters = [m.id for m in self._catalog().members if not m.is_learner]
        if sum(self._is_reachable(v) for v in voters) < len(voters) // 2 + 1:
            raise UnhealthyCluster

    def _is_reachable(self, member_id: int) -> bool:
        return member_id == self._env.member_id or member_id in self._transport.connected_peers()

    def _require_serving(self) -> None:
        if not self._leadership.is_serving:
            raise NotLeader

    async def _change(self, kind: ConfChangeKind, node_id: int, check: Callable[[], Member], token_id: str) -> None:
        """Validate a change, propose it and wait until it is applied. Changes run one at a time."""
        async with self._change_lock:
            require_time_left()
            self._require_serving()
            await self._commit(kind, node_id, check(), token_id)

    async def _commit(self, kind: ConfChangeKind, node_id: int, member: Member | None, token_id: str = "") -> None:
        """Propose a validated change and wait until it is applied. The caller holds the change lock."""
        request_id = self._env.random.randbytes(_REQUEST_ID_BYTES)
        context = encode_change_context(MemberChangeContext(request_id, member, token_id))
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting[request_id] = done
        try:
            if self._raft.has_pending_conf_change:
                raise ConfChangeInProgress
            try:
                self._raft.propose_conf_change(ConfChange(kind, node_id, context))
            except ProposalDropped:
                raise NotLeader from None
            self._driver.schedule_outputs()
            async with asyncio.timeout(self._env.limits.request_timeout_s):
                await done
        except TimeoutError:
            raise RequestTimeout from None
        finally:
            self._waiting.pop(request_id, None)

    def on_change_applied(self, request_id: bytes) -> None:
        """Wake the caller of the membership change ``request_id``, which has just been applied."""
        done = self._waiting.get(request_id)
        if done is not None and not done.done():
            done.set_result(None)

    def leadership_started(self, term: int) -> None:
        """Do nothing: membership changes are made only on request."""

    def leadership_stopped(self) -> None:
        """Fail the pending membership changes with LeaderChanged, as their outcome is unknown."""
        for done in self._waiting.values():
            if not done.done():  # pragma: no branch - leadership change race
                done.set_exception(LeaderChanged())

    # --- leadership transfer ----------------------------------------------------------------------
    async def transfer_leadership(self, target_id: int, *, avoid: Collection[int] = ()) -> None:
        """Transfer leadership to ``target_id``, and wait until that member leads.

        If ``target_id`` is 0, an up-to-date voter is chosen, preferring connected ones, then those
        not in ``avoid``, then healthy ones, and then a high priority. See section 3.10 of the Raft dissertation.

        Raises NotLeader unless this member leads, BadLeaderTransferee if the target is not a voting
        server, or RequestTimeout.
        """
        raft, limits, clock = self._raft, self._env.limits, self._env.clock
        if raft.role is not Role.LEADER:  # pragma: no cover - leadership change race
            raise NotLeader
        voters = self._catalog().voting_server_ids()
        if target_id == 0:
            others = [v for v in voters if v != self._env.member_id and v in raft.progress]
            if not others:
                raise BadLeaderTransferee
            target_id = self._best_successor(others, avoid)
        if target_id not in voters:
            raise BadLeaderTransferee
        if target_id == self._env.member_id:
            return
        raft.transfer_leader(target_id)
        self._driver.schedule_outputs()
        deadline_s = clock.now_s() + 3 * raft.election_tick * limits.tick_interval_s
        while raft.leader_id != target_id:
            if clock.now_s() > deadline_s:
                raise RequestTimeout
            if raft.role is Role.LEADER and not raft.lead_transferee and self._is_responsive(target_id):
                # The core aborted the transfer after an election timeout. As in etcd, a member that
                # has not yet applied its own promotion ignores the request to campaign, so retry.
                # Writes are blocked meanwhile, so retry only if the member responds.
                raft.transfer_leader(target_id)
                self._driver.schedule_outputs()
            await asyncio.sleep(limits.tick_interval_s / 10)

    def _best_successor(self, servers: Collection[int], avoid: Collection[int] = ()) -> int:
        sick = self._env.catch_up.members_with(Cause.DISK_FULL, *SICKNESSES)

        def rank(voter: int) -> tuple[bool, bool, bool, tuple[int, int]]:
            return self._is_reachable(voter), voter not in avoid, voter not in sick, self._successor_rank(voter)

        return max(servers, key=rank)

    async def offer_leadership(self, servers: set[int]) -> None:
        """As leader, make one attempt to transfer leadership to the best of ``servers``, and wait until it ends."""
        if self._driver.is_leader and (known := sorted(servers & self._raft.progress.keys())):
            self._raft.transfer_leader(self._best_successor(known))
            self._driver.schedule_outputs()
            await self._wait_until(lambda: not self._raft.lead_transferee)

    def nominate_successor(self, servers: set[int]) -> None:
        """After stepping down in this term, ask one of ``servers`` to campaign, if any is connected."""
        if connected := sorted(servers & self._transport.connected_peers()):
            self._raft.nominate(max(connected, key=lambda one: self._transport.counters.peers[one].inbound_input_s))
            self._driver.schedule_outputs()

    def _is_responsive(self, member_id: int) -> bool:
        progress = self._raft.progress.get(member_id)
        return progress is not None and progress.recent_active

    async def try_transfer_leadership(self, first_index: int, *, avoid: Collection[int] = ()) -> bool:
        """Try to transfer leadership to an active server whose log reaches at least ``first_index``.

        Returns whether there is such a server. This member remains the leader if there is none or
        the transfer fails. Members in ``avoid`` are chosen last.
        """
        servers = self.other_voting_server_ids()
        ready = [
            member_id
            for member_id, progress in self._raft.progress.items()
            if member_id in servers and progress.recent_active and progress.match >= first_index
        ]
        if ready:
            with suppress(NotLeader, BadLeaderTransferee, RequestTimeout):
                await self.transfer_leadership(0, avoid=avoid)
        return bool(ready)

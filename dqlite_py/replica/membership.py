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
from dqlite_py.peers.transport import PeerTransport
from dqlite_py.raft import ConfChange, ConfChangeKind, ProposalDropped, RawNode, Role
from dqlite_py.replica.catalog import Catalog
from dqlite_py.replica.contract import Member
from dqlite_py.replica.driver import Driver
from dqlite_py.replica.env import ReplicaEnv
from dqlite_py.replica.leadership import Leadership
from dqlite_py.replica.member_changes import (
    LACKS,
    UNKNOWN,
    ChangeContext,
    as_newcomer,
    check_add,
    check_promote,
    check_remove,
    encode_context,
)

_REQUEST_ID_BYTES = 16
_LOOKS_A_TICK = 10  # while waiting for a condition


class Membership:
    """Performs membership changes and leadership transfers on the leader. Event loop only."""

    def __init__(
        self,
        env: ReplicaEnv,
        raw: RawNode,
        driver: Driver,
        leadership: Leadership,
        transport: PeerTransport,
    ) -> None:
        self._env = env
        self._raw = raw
        self._driver = driver
        self._leadership = leadership
        self._transport = transport
        self._turn = asyncio.Lock()
        self._waiting: dict[bytes, asyncio.Future[None]] = {}
        self.witness_covers: bool | None = True  # as the witness last reported; None if unknown

    def _catalog(self) -> Catalog:
        return self._env.history.latest.catalog

    async def add(self, member: Member, token_id: str) -> Member:
        """Add ``member`` as a learner and return its record.

        A future voter is promoted later, so that writes continue while it catches up.
        """
        newcomer = as_newcomer(member)

        def check() -> Member:
            check_add(self._catalog(), newcomer, self._env.limits.learners_max)
            if not member.is_learner:
                self._check_healthy()
            return newcomer

        await self._change(ConfChangeKind.ADD_LEARNER_NODE, member.id, check, token_id)
        return newcomer

    async def remove(self, member_id: int) -> None:
        """Remove a member. Its id is never reused.

        A leader that is asked to remove itself transfers leadership and raises NotLeader, so that
        the request goes to the next leader. Otherwise it would stop as soon as its removal commits,
        and in a cluster of two the other member could neither learn of the commit nor win an
        election.
        """
        heard = await self._hear_those_who_stay(member_id)

        def there(voter: int) -> bool:
            return voter in heard and self._is_reachable(voter)

        def check() -> None:
            check_remove(self._catalog(), member_id, there)
            if member_id == self._env.member_id:
                self._hand_over(there)
                raise NotLeader

        await self._change(ConfChangeKind.REMOVE_NODE, member_id, check, "")

    async def promote(self, member_id: int) -> None:
        """Promote a learner to a voter, once it has caught up with the log."""

        def check() -> Member:
            learner = check_promote(self._catalog(), member_id, self._is_reachable)
            return replace(learner, is_learner=False)

        await self._catch_up(member_id)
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
            if {u for m in others for u in m.peer_urls} & set(changed.peer_urls):
                raise PeerUrlExists
            return changed

        await self._change(ConfChangeKind.UPDATE_NODE, member_id, check, "")

    async def _catch_up(self, member_id: int) -> None:
        """Wait until a learner has all entries that the log holds now.

        Raises LearnerNotReady if that takes longer than an election timeout, because as a voter it
        could block writes for that long. A percentage of the log would be a poor criterion, since
        the rest of a long log may take minutes. See section 4.2.1 of the Raft dissertation.
        """
        member, last_index = self._catalog().member(member_id), self._raw.last_index
        if member is None or not member.is_learner or not self._leadership.serving:
            return  # the validation that follows refuses the change

        def level() -> bool:
            progress = self._raw.progress.get(member_id)
            return progress is not None and progress.recent_active and progress.match >= last_index

        if not self._is_reachable(member_id) or not await self._becomes(level):
            raise LearnerNotReady

    async def _hear_those_who_stay(self, leaving: int) -> set[int]:
        """Return the members that respond within an election timeout.

        The wait ends early once they are a majority of the voters without ``leaving``. A connection
        alone proves nothing: a member that has lost power appears connected for seconds.
        """
        heard = {self._env.member_id}
        rest = {m.id for m in self._catalog().members if not m.is_learner} - {leaving}

        def clear() -> bool:
            # The core periodically clears ``recent_active`` until the next heartbeat response.
            heard.update(each for each, known in self._raw.progress.items() if known.recent_active)
            connected = {each for each in rest if self._is_reachable(each)}
            majority = len(rest) // 2 + 1
            return len(connected & heard) >= majority or len(connected) < majority

        if self._leadership.serving:
            await self._becomes(clear)
        return heard

    async def _becomes(self, condition: Callable[[], bool]) -> bool:
        """Poll ``condition`` for at most an election timeout, and return whether it holds."""
        for _ in range(_LOOKS_A_TICK * self._raw.election_tick):
            if condition():
                return True
            await asyncio.sleep(self._env.limits.tick_interval_s / _LOOKS_A_TICK)
        return condition()

    async def serve_held(self, payload: bytes) -> bytes:
        """Return each server's match index to a witness, which uses them to trim its log.

        The indexes are capped at the commit index, because another leader may overwrite later
        entries. The request reports whether the witness retains every entry that a server lacks.
        Raises NotLeader.
        """
        if self._raw.role is not Role.LEADER:
            raise NotLeader
        self.witness_covers = None if payload == UNKNOWN else payload != LACKS
        servers = self.other_servers() | {self._env.member_id}
        progress, commit = self._raw.progress, self._raw.commit
        held: bytes = msgpack.packb(
            [[i, min(progress[i].match, commit)] for i in servers if i in progress]
        )
        return held

    def other_servers(self) -> set[int]:
        """Return the ids of the other members that are not witnesses."""
        members = self._catalog().members
        return {m.id for m in members if not m.is_witness and m.id != self._env.member_id}

    def _hand_over(self, there: Callable[[int], bool]) -> None:
        """Start a leadership transfer to the available server with the longest log."""
        heirs = [
            m.id
            for m in self._catalog().members
            if not m.is_learner
            and not m.is_witness
            and m.id != self._env.member_id
            and there(m.id)
            and m.id in self._raw.progress
        ]
        if not heirs:  # pragma: no cover - no reachable voter
            raise UnhealthyCluster
        self._raw.transfer_leader(max(heirs, key=lambda heir: self._raw.progress[heir].match))
        self._driver.kick()

    def _check_healthy(self) -> None:
        voters = [m.id for m in self._catalog().members if not m.is_learner]
        if sum(self._is_reachable(v) for v in voters) < len(voters) // 2 + 1:
            raise UnhealthyCluster

    def _is_reachable(self, member_id: int) -> bool:
        return member_id == self._env.member_id or member_id in self._transport.connected()

    async def _change(
        self,
        kind: ConfChangeKind,
        node_id: int,
        check: Callable[[], Member | None],
        token_id: str,
    ) -> None:
        """Validate a change, propose it and wait until it is applied. Changes run one at a time."""
        async with self._turn:
            if not self._leadership.serving:
                raise NotLeader
            member = check()
            request_id = self._env.random.randbytes(_REQUEST_ID_BYTES)
            context = encode_context(ChangeContext(request_id, member, token_id))
            done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._waiting[request_id] = done
            try:
                if self._raw.has_pending_conf_change:
                    raise ConfChangeInProgress
                try:
                    self._raw.propose_conf_change(ConfChange(kind, node_id, context))
                except ProposalDropped:
                    raise NotLeader from None
                if kind is ConfChangeKind.ADD_LEARNER_NODE:
                    self._leadership.member_proposed(self._raw.last_index)
                self._driver.kick()
                async with asyncio.timeout(self._env.limits.request_timeout_s):
                    await done
            except TimeoutError:
                raise RequestTimeout from None
            finally:
                self._waiting.pop(request_id, None)

    def applied(self, request_id: bytes) -> None:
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
    async def hand_over(self, target_id: int, *, avoid: Collection[int] = ()) -> None:
        """Transfer leadership to ``target_id``, and wait until that member leads.

        If ``target_id`` is 0, the most up-to-date voter is chosen, preferring connected ones and
        then those not in ``avoid``. See section 3.10 of the Raft dissertation.

        Raises NotLeader unless this member leads, BadLeaderTransferee if the target is not a voting
        server, or RequestTimeout.
        """
        raw, limits, clock = self._raw, self._env.limits, self._env.clock
        if raw.role is not Role.LEADER:  # pragma: no cover - leadership change race
            raise NotLeader
        members = self._catalog().members
        voters = [m.id for m in members if not (m.is_learner or m.is_witness)]
        if target_id == 0:
            others = [v for v in voters if v != self._env.member_id and v in raw.progress]
            if not others:
                raise BadLeaderTransferee
            # Writes are blocked until the target takes over.
            connected = self._transport.connected()

            def rank(voter: int) -> tuple[bool, bool, int]:
                return voter in connected, voter not in avoid, raw.progress[voter].match

            target_id = max(others, key=rank)
        if target_id not in voters:
            raise BadLeaderTransferee
        if target_id == self._env.member_id:
            return
        raw.transfer_leader(target_id)
        self._driver.kick()
        deadline_s = clock.now_s() + 3 * raw.election_tick * limits.tick_interval_s
        while raw.leader_id != target_id:
            if clock.now_s() > deadline_s:
                raise RequestTimeout
            if raw.role is Role.LEADER and not raw.lead_transferee and self._answers(target_id):
                # The core aborted the transfer after an election timeout. As in etcd, a member that
                # has not yet applied its own promotion ignores the request to campaign, so retry.
                # Writes are blocked meanwhile, so retry only if the member responds.
                raw.transfer_leader(target_id)
                self._driver.kick()
            await asyncio.sleep(limits.tick_interval_s / 10)

    def _answers(self, member_id: int) -> bool:
        progress = self._raw.progress.get(member_id)
        return progress is not None and progress.recent_active

    async def lead_elsewhere(self, first_index: int, *, avoid: Collection[int] = ()) -> bool:
        """Try to transfer leadership if an active server has the log up to ``first_index``.

        Returns whether there is such a server. This member remains the leader if there is none or
        the transfer fails. See ``transfer_leadership`` for ``avoid``.
        """
        servers = self.other_servers()
        ready = [
            member_id
            for member_id, progress in self._raw.progress.items()
            if member_id in servers and progress.recent_active and progress.match >= first_index
        ]
        if ready:
            with suppress(NotLeader, BadLeaderTransferee, RequestTimeout):
                await self.hand_over(0, avoid=avoid)
        return bool(ready)

"""Leader priority: the leader transfers leadership to a healthy server with a higher priority.

Elections ignore priorities, so any up-to-date voter can become the leader. Members learn each
other's priority in the peer handshake. While all priorities are equal, no message is sent.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

import msgpack

from dqlite_py.errors import BadLeaderTransferee, NotLeader, OutcomeUnknown, RequestRefused, RequestTimeout
from dqlite_py.raft import RawNode, Role
from dqlite_py.replica.core.env import ReplicaEnv
from dqlite_py.replica.members.membership import MembershipChanger
from dqlite_py.replica.peers.transport import PeerTransport
from dqlite_py.replica.write.leadership import Leadership

FITNESS_CALL: Final = "leader.fitness"
HOLD_CALL: Final = "leader.hold"

MAX_PROBATION_S: Final = 3600.0
PROBATION_GROWTH: Final = 4
STABLE_LEADERSHIP_S: Final = 600.0  # leading for this long resets a server's probation
HOLD_S: Final = 3600.0  # how long an operator's transfer overrides the priorities
_POLL_INTERVAL_S: Final = 1.0
_MIN_UPTIME_S: Final = 2 * _POLL_INTERVAL_S  # so that no restart between two polls goes unnoticed


@dataclass(eq=False, repr=False)
class PriorityHandoff:
    """Moves leadership to the healthy voting server with the highest priority. Event loop only.

    The leader polls each server whose priority exceeds its own, and transfers leadership once that
    server has passed every poll for its *probation* time. The probation grows whenever a transfer
    to the server fails, or the server loses leadership soon after gaining it. Every member tracks
    this, because any of them may lead next.
    """

    _env: ReplicaEnv
    _raft: RawNode
    _transport: PeerTransport
    _leadership: Leadership
    _membership: MembershipChanger
    # Returns why this member's disk or CPU makes it a poor leader, or an empty string.
    _local_problem: Callable[[], str]

    def __post_init__(self) -> None:
        self._started_s = self._leader_since_s = self._env.clock.now_s()
        self._last_leader_id = 0
        self._probation_s: dict[int, float] = {}
        self._held_term, self._held_until_s = 0, -math.inf
        self._due_s = -math.inf
        # The state of the polls, which is valid for one term.
        self._polled_term = self._polled_commit = 0
        self._healthy_since_s: dict[int, float] = {}
        self._logged: set[tuple[int, str]] = set()

    def poll_if_due(self) -> None:
        """Track leader changes, and on the leader poll the servers with a higher priority.

        Call this every tick.
        """
        now_s, leader_id = self._env.clock.now_s(), self._raft.leader_id
        if leader_id and leader_id != self._last_leader_id:
            self._record_leader_change(leader_id, now_s)
        if now_s < self._due_s or not self._leadership.is_serving:
            return
        self._due_s = now_s + _POLL_INTERVAL_S
        preferred = [] if self._is_held() else self._servers_preferred_to(self._env.member_id)
        self._healthy_since_s = {key: at_s for key, at_s in self._healthy_since_s.items() if key in preferred}
        if preferred:
            self._due_s = math.inf  # one round of polls at a time
            self._env.tasks.spawn(self._poll_and_transfer(preferred))

    def _is_held(self) -> bool:
        return self._held_term == self._raft.term and self._env.clock.now_s() < self._held_until_s

    def _servers_preferred_to(self, member_id: int) -> list[int]:
        """Return the voting servers with a higher priority than ``member_id``, the highest first.

        A server whose release has no priorities is neither preferred nor passed over.
        """
        priorities = self._membership.leader_priorities()
        own = priorities.get(member_id, math.inf)
        voters = self._env.history.latest.catalog.voting_server_ids()
        higher = [voter for voter in voters if priorities.get(voter, -1) > own]
        return sorted(higher, key=lambda voter: (-priorities[voter], voter))

    def _record_leader_change(self, leader_id: int, now_s: float) -> None:
        former_id = self._last_leader_id
        if now_s - self._leader_since_s >= STABLE_LEADERSHIP_S:
            self._probation_s.pop(former_id, None)
        elif former_id and leader_id not in self._servers_preferred_to(former_id):
            self._extend_probation(former_id)
        self._last_leader_id, self._leader_since_s = leader_id, now_s

    def _probation_of(self, member_id: int) -> float:
        return self._probation_s.get(member_id, self._env.limits.min_leader_probation_s)

    def _extend_probation(self, member_id: int) -> None:
        self._probation_s[member_id] = min(MAX_PROBATION_S, PROBATION_GROWTH * self._probation_of(member_id))
        members = self._env.history.latest.catalog.members
        self._probation_s = {each.id: self._probation_s[each.id] for each in members if each.id in self._probation_s}

    async def _poll_and_transfer(self, preferred: list[int]) -> None:
        """Poll the ``preferred`` servers, and transfer leadership to the first that is ready."""
        raft, clock, term = self._raft, self._env.clock, self._raft.term
        if term != self._polled_term:
            self._polled_term, self._polled_commit = term, 0
            self._healthy_since_s, self._logged = {}, set()
        catalog = self._env.history.latest.catalog
        needed = sorted(each for each in self._reachable_members() if not catalog.is_permanent_learner(each))
        # A server lags if it has not applied what was committed at the previous poll.
        request = msgpack.packb([self._polled_commit, needed])
        self._polled_commit = raft.commit
        problems = await asyncio.gather(*(self._poll(member_id, request) for member_id in preferred))
        now_s = clock.now_s()
        for member_id, problem in zip(preferred, problems, strict=True):
            self._record_poll(member_id, problem, now_s)
        healthy = self._healthy_since_s
        ready = [each for each in preferred if each in healthy and now_s - healthy[each] >= self._probation_of(each)]
        is_unchanged = raft.role is Role.LEADER and raft.term == term and not raft.lead_transferee
        if ready and is_unchanged and not self._is_held():
            await self._transfer_leadership(ready[0])
        self._due_s = clock.now_s() + _POLL_INTERVAL_S

    def _reachable_members(self) -> frozenset[int]:
        """Return the members that are connected to this one in both directions, and this one."""
        return self._transport.connected_peers() & self._transport.inbound_members() | {self._env.member_id}

    async def _poll(self, member_id: int, request: bytes) -> str:
        """Return why a server should not lead now, or an empty string if it may."""
        timeout_s = self._raft.election_tick * self._env.limits.tick_interval_s
        try:
            return (await self._transport.call(member_id, FITNESS_CALL, request, timeout_s)).decode()
        except (RequestRefused, OutcomeUnknown):
            return "it does not respond"

    def _record_poll(self, member_id: int, problem: str, now_s: float) -> None:
        if not problem:
            self._healthy_since_s.setdefault(member_id, now_s)
            return
        self._healthy_since_s.pop(member_id, None)
        if (member_id, problem) not in self._logged:
            self._logged.add((member_id, problem))
            fields = {"peer": f"{member_id:x}", "reason": problem}
            self._env.log_info("a server with a higher leader priority is not ready to lead", fields)

    async def _transfer_leadership(self, member_id: int) -> None:
        fields = {"peer": f"{member_id:x}"}
        self._env.log_info("transferring leadership to a server with a higher leader priority", fields)
        self._healthy_since_s.clear()
        with suppress(NotLeader, BadLeaderTransferee, RequestTimeout):
            await self._membership.transfer_leadership(member_id)
        if self._raft.leader_id != member_id:
            self._extend_probation(member_id)
            retry = {"retry_after_s": self._probation_of(member_id)}
            self._env.log_warning("the server with a higher leader priority did not become the leader", fields | retry)

    async def serve_fitness(self, payload: bytes) -> bytes:
        """Serve the leader's poll: return why this member should not lead now, or nothing if it may."""
        commit_index, reachable, *_ = msgpack.unpackb(payload)
        return self._why_unfit(commit_index, reachable).encode()

    def _why_unfit(self, commit_index: int, reachable_from_leader: Collection[int]) -> str:
        if self._env.clock.now_s() - self._started_s < _MIN_UPTIME_S:
            return "it has just started"
        if not self._reachable_members().issuperset(reachable_from_leader):
            return "it cannot reach all members that the leader reaches"
        if min(self._env.applied.index, self._raft.stable_commit) < commit_index:
            return "it lags behind the leader"
        return self._local_problem()

    async def hold_after_manual_transfer(self, leader_id: int) -> None:
        """Make ``leader_id``, which an operator has just chosen, keep leadership despite its priority.

        The hold ends after ``HOLD_S``, or with the term. Raises RequestTimeout if the new leader
        does not confirm it, so that the operator can repeat the request.
        """
        if not self._servers_preferred_to(leader_id):
            return
        request = msgpack.packb([self._raft.term])
        if leader_id == self._env.member_id:
            await self.serve_hold(request)
            return
        try:
            await self._transport.call(leader_id, HOLD_CALL, request, self._env.limits.request_timeout_s)
        except (RequestRefused, OutcomeUnknown):
            raise RequestTimeout from None

    async def serve_hold(self, payload: bytes) -> bytes:
        """Serve the former leader's notice that an operator chose this member to lead in a term."""
        term, *_ = msgpack.unpackb(payload)
        if term == self._raft.term:
            self._held_term, self._held_until_s = term, self._env.clock.now_s() + HOLD_S
            self._env.log_info("leader priorities are suspended after a manual transfer", {"duration_s": HOLD_S})
        return b""

"""Promotion of learners by the leader, and removal of those that never finish joining."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from dqlite_py import errors
from dqlite_py.lib.seams import delay_to_next_multiple
from dqlite_py.lib.system import audit
from dqlite_py.replica.contract import Member, ReplicaPort
from dqlite_py.version import PREVIOUS_RELEASE

log = logging.getLogger(__name__)

PROMOTION_INTERVAL_S = 0.5
ABANDONED_LEARNER_TIMEOUT_S = 300.0  # without a reply to a ping; k3s waits as long
MIN_STABLE_S = 5.0  # etcd also requires 5 s of connectivity before it adds a member
PING_PEER_CALL = "cluster.sign-of-life"
PING_TIMEOUT_S = 1.0


def has_ever_served_clients(member: Member) -> bool:
    """Return whether a member has ever started to serve clients.

    A member publishes its client URLs at that moment. A witness (a member that stores only the log)
    has no client URLs. It counts once it has been promoted to a voter.
    """
    return bool(member.client_urls) or (member.is_witness and not member.is_learner)


async def _handle_ping(_payload: bytes) -> bytes:
    """Reply to the leader's liveness check."""
    return b""


async def ping_member(replica: ReplicaPort, member_id: int) -> bool:
    """Return whether a member responds on its peer port, whether or not it serves clients yet."""
    try:
        await replica.call_member(member_id, PING_PEER_CALL, b"", PING_TIMEOUT_S)
    except (errors.RequestRefused, errors.OutcomeUnknown):
        return False
    return True


@dataclass(slots=True)
class _LearnerState:
    """The leader's observations of a learner that is due for promotion.

    Times are on the event loop's clock.
    """

    last_seen_s: float  # the last reply to a ping, or else when pinging began
    last_missed_s: float = -math.inf  # the last missed ping since it first served
    logged_reason: str = ""  # why it is not promoted yet, as last logged


class LearnerPromoter:
    """Promotes learners to voters while this member is the leader. ``run`` is its only task.

    - A learner that has not published its client URLs has not served yet and is not promoted,
      because it would count towards the quorum without running.
    - If such a learner was admitted through a join and misses all pings for ``abandoned_after_s``,
      it is removed. A member that an operator added is never removed.
    - It is removed at once if its release is too old. A join request does not show the release.
    - A learner that was unreachable must be stable for a while first, because in a small cluster
      writes would stall whenever it drops out.
    - A learner waits while ``would_stop_writes`` reports that its disk is too full for a voter.
    - A read replica, or a member that was explicitly added as a learner, is left for the operator to promote.
    """

    def __init__(
        self,
        replica: ReplicaPort,
        interval_s: float = PROMOTION_INTERVAL_S,
        abandoned_after_s: float = ABANDONED_LEARNER_TIMEOUT_S,
        would_stop_writes: Callable[[int], Awaitable[bool]] | None = None,
    ) -> None:
        self._would_stop_writes = would_stop_writes
        self._replica = replica
        self._interval_s = interval_s
        self._abandoned_after_s = abandoned_after_s
        self._leading = asyncio.Event()
        self._learners: dict[int, _LearnerState] = {}
        replica.register_call(PING_PEER_CALL, _handle_ping)
        replica.add_leadership_listener(self)

    def leadership_started(self, term: int) -> None:
        """Start checking learners, discarding the observations of earlier terms."""
        del term
        self._learners.clear()
        self._leading.set()

    def leadership_stopped(self) -> None:
        """Stop checking learners."""
        self._leading.clear()

    async def run(self) -> None:
        """Check the learners periodically while this member is the leader, until cancelled."""
        while True:
            await self._leading.wait()
            await self.promote_ready_learners()
            now_s = asyncio.get_running_loop().time()
            await asyncio.sleep(delay_to_next_multiple(now_s, self._interval_s))

    async def promote_ready_learners(self) -> None:
        """Check each learner that is due for promotion once, and promote those that are ready."""
        now_s = asyncio.get_running_loop().time()
        learners = [m for m in self._replica.members() if m.is_learner and not m.stays_learner]
        known = self._learners
        self._learners = {m.id: known.get(m.id) or _LearnerState(now_s) for m in learners}
        if not learners:  # the common case
            return
        # An unresponsive learner must not delay the others.
        async with asyncio.TaskGroup() as tasks:
            for member in learners:
                tasks.create_task(self._check_learner(member, self._learners[member.id]))

    async def _check_learner(self, member: Member, state: _LearnerState) -> None:
        if member.is_leaving:
            await self._remove(member, "its removal had been interrupted")
            return
        is_joining = member.is_self_joined and not has_ever_served_clients(member)
        if is_joining and member.id in self._replica.too_old_members():
            await self._remove(member, f"it runs a release before {PREVIOUS_RELEASE}; upgrade it, and join it again")
            return
        is_alive = await ping_member(self._replica, member.id)
        now_s = asyncio.get_running_loop().time()
        if is_alive:
            state.last_seen_s = now_s
        elif has_ever_served_clients(member):
            state.last_missed_s = now_s
        if not has_ever_served_clients(member) and not (member.is_witness and is_alive):
            blocker = "it is still starting" if is_alive else "it has not connected yet"
            is_abandoned = now_s - state.last_seen_s >= self._abandoned_after_s
            if is_abandoned and member.is_self_joined:
                reason = f"it never finished joining and was unreachable for {self._abandoned_after_s:g} s"
                await self._remove(member, reason)
                return
        elif not is_alive:
            blocker = "it is unreachable"
        elif now_s - state.last_missed_s < MIN_STABLE_S:
            blocker = f"it was unreachable and must stay connected for {MIN_STABLE_S:g} s"
        else:
            blocker = await self._promote(member)
        if blocker and blocker != state.logged_reason:
            log.info("learner not promoted yet", extra=_log_fields(member, blocker))
        state.logged_reason = blocker

    async def _promote(self, member: Member) -> str:
        """Promote the learner. Return the reason if that fails, and an empty string otherwise."""
        if self._would_stop_writes is not None and await self._would_stop_writes(member.id):
            return "its disk is full"
        try:
            await self._replica.promote_member(member.id)
        except errors.LearnerNotReady:
            return "it has not caught up"
        except (errors.RequestRefused, errors.OutcomeUnknown) as error:
            # Retried in the next round, by whichever member is the leader then.
            return str(error)
        log.info("learner promoted", extra={"learner": f"{member.id:x}"})
        audit.log_event("member.promote", member=f"{member.id:x}")
        return ""

    async def _remove(self, member: Member, reason: str) -> None:
        try:
            await self._replica.remove_member(member.id)
        except errors.MemberNotFound:
            return  # a request that was still running has removed it
        except (errors.RequestRefused, errors.OutcomeUnknown) as error:
            log.info("cannot remove a learner", extra=_log_fields(member, str(error)))
        else:
            log.warning("learner removed", extra=_log_fields(member, reason))
            audit.log_event("member.remove", member=f"{member.id:x}")


def _log_fields(member: Member, reason: str) -> dict[str, str]:
    return {"learner": f"{member.id:x}", "learner_name": member.name, "reason": reason}

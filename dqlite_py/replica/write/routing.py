"""Routing of writes and leader-only calls to the current leader.

A request is retried only if it certainly had no effect: there was no leader, the recipient was not
the leader, nothing was sent, or the queue for a write was full (invariant "unknown is not failed").
A refusal that may be based on stale state is rechecked after a read barrier (invariant "no stale
results"). All other results and errors are passed to the caller unchanged.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from dqlite_py.errors import (
    LeaderChanged,
    NoLeader,
    NotLeader,
    PeerFailed,
    PeerUnreachable,
    RequestRefused,
    RequestTimeout,
    TooManyRequests,
)
from dqlite_py.lib.loop.promise import Promise
from dqlite_py.replica.consensus.driver import RaftDriver
from dqlite_py.replica.contract import PrimaryStateMachine
from dqlite_py.replica.core.env import ReplicaEnv
from dqlite_py.replica.core.read_index import ReadBarrier
from dqlite_py.replica.peers.contract import PeerCallResult
from dqlite_py.replica.peers.transport import PeerTransport
from dqlite_py.replica.write.backlog import RETRYABLE_ERRORS, WriteBacklog
from dqlite_py.replica.write.forwarded_writes import WRITE_CALL, WRITES_CALL, ForwardedWrites
from dqlite_py.replica.write.forwarding import WriteForwarder
from dqlite_py.replica.write.leadership import Leadership

_NO_EFFECT = (NotLeader, NoLeader, PeerUnreachable)  # safe to retry
# For a forwarded deletion of any number of keys. The leader still limits the wait before it runs.
_LONG_WRITE_TIMEOUT_S = 3600.0
_FORMER_LEADER_PATIENCE = 0.2  # in election timeouts, for an overdue response

CallHandler = Callable[[bytes], Awaitable[bytes]]


class LeaderRouter:
    """Sends requests to the leader, and serves requests from other members. Event loop only."""

    def __init__(
        self,
        env: ReplicaEnv,
        leadership: Leadership,
        driver: RaftDriver,
        transport: PeerTransport,
        machine: PrimaryStateMachine,
        barrier: ReadBarrier,
    ) -> None:
        self._member_id = env.member_id
        self._raft = driver.raft
        self._leadership = leadership
        self.forwarder = WriteForwarder(env, driver, transport, machine)
        self._forwarded = ForwardedWrites(env, driver, transport, machine, self._submit)
        self.backlog = WriteBacklog(env, self._has_room, self._send, leadership.next_leadership_change)
        self._transport = transport
        self._barrier = barrier
        self._clock = env.clock
        self._limits = env.limits
        self._timeout_s = env.limits.request_timeout_s
        self._handlers: dict[str, CallHandler] = {}
        self._waiting = 0
        self._waiting_bytes = 0
        self._leader_id = 0  # the last known one
        self._former_leaders: dict[int, float] = {}  # each with the time at which it was replaced

    def abandon_calls_to_former_leaders(self) -> None:
        """Fail the calls to a replaced leader that does not respond. Call this every punctual tick.

        A former leader that does respond knows which of the calls had no effect, so those can be retried.
        """
        leader_id = self._raft.leader_id
        if not leader_id or (leader_id == self._leader_id and not self._former_leaders):
            return
        now_s = self._clock.now_s()
        self._former_leaders[self._leader_id], self._leader_id = now_s, leader_id
        patience_s = _FORMER_LEADER_PATIENCE * self._raft.election_tick * self._limits.tick_interval_s
        for member_id, replaced_s in list(self._former_leaders.items()):
            if member_id == leader_id or now_s - replaced_s > self._timeout_s:
                del self._former_leaders[member_id]
            elif self._transport.response_delay_s(member_id) > patience_s:
                del self._former_leaders[member_id]
                self._transport.abandon_calls(member_id)

    def register(self, method: str, handler: CallHandler) -> None:
        """Register ``handler`` for the peer call ``method``, for remote and local callers."""
        assert method not in self._handlers
        self._handlers[method] = handler

    async def _wait_before_retry(self, deadline_s: float, size_bytes: int) -> None:
        """Wait before a request to the leader is retried: until leadership changes, but for at most one tick.

        The short limit is needed because a restored connection to the same leader wakes no waiter.
        Raises RequestTimeout after the deadline, or TooManyRequests if the waiting requests are too
        many or too large.
        """
        limits, now_s = self._limits, self._clock.now_s()
        if now_s >= deadline_s:
            raise RequestTimeout
        if self._waiting >= limits.max_backlog_requests or self._waiting_bytes + size_bytes > limits.max_backlog_bytes:
            raise TooManyRequests
        wait_s = min(limits.tick_interval_s, deadline_s - now_s)
        self._waiting += 1
        self._waiting_bytes += size_bytes
        try:
            await asyncio.wait([self._leadership.next_leadership_change()], timeout=wait_s)
        finally:
            self._waiting -= 1
            self._waiting_bytes -= size_bytes

    # --- writes -----------------------------------------------------------------------------
    def write(self, command: Any) -> Promise[Any]:
        """Execute ``command`` on the leader; see ``ReplicaPort.write``."""
        deadline_s = self._clock.now_s() + self._timeout_s
        if command.is_leader_bound:
            return self._submit(command, command.size_bytes, deadline_s)
        backlog = self.backlog
        if backlog.waiting or not self._has_room():
            return backlog.add(command, deadline_s)
        try:
            promise = self._send(command, deadline_s)
        except RETRYABLE_ERRORS:
            return backlog.add(command, deadline_s)
        promise.retry_on(RETRYABLE_ERRORS, partial(backlog.add, command, deadline_s))
        return promise

    def _has_room(self) -> bool:
        """Return False if the leader already has this member's window of writes to execute."""
        pipeline, leader_id = self._leadership.primary_pipeline, self._raft.leader_id
        if pipeline is None or leader_id != self._member_id:
            return self.forwarder.has_room(leader_id)
        # The other members fill at most their own windows, so one window is left for this member.
        queue, limits, members = pipeline.queue, self._limits, len(self._raft.peer_ids) + 1
        return (
            len(queue.waiting) < members * limits.write_window_commands
            and queue.size_bytes < members * limits.write_window_bytes
        )

    def _send(self, command: Any, deadline_s: float) -> Promise[Any]:
        """Pass ``command`` to the current leader once."""
        leader_id = self._raft.leader_id
        if leader_id == self._member_id:
            return self._submit(command, command.size_bytes, deadline_s)
        if leader_id == 0:
            raise NoLeader
        if not command.has_small_result and command.may_run_long:
            deadline_s = self._clock.now_s() + _LONG_WRITE_TIMEOUT_S
        return self.forwarder.forward(leader_id, command, deadline_s)

    def _submit(
        self, command: Any, size_bytes: int, deadline_s: float | None, left_s: float | None = None
    ) -> Promise[Any]:
        pipeline = self._leadership.primary_pipeline
        if pipeline is None:
            raise NotLeader
        return pipeline.submit(
            command, size_bytes, deadline_s, is_maintenance_step=command.is_maintenance_step, left_s=left_s
        )

    # --- calls ------------------------------------------------------------------------------
    async def call_leader(self, method: str, payload: bytes, timeout_s: float) -> bytes:
        """Run the registered peer call ``method`` on the leader, and return its response.

        See ``ReplicaPort.call_leader``.

        A refusal that may be based on stale state is retried once after a read barrier. A remote
        leader does that too. The local barrier also ensures that later reads on this member agree
        with the refusal.
        """
        attempt = partial(self._call_leader, method, payload, timeout_s)
        return await self._recheck(attempt, accepted_term=self._leadership.term)

    async def _recheck(self, attempt: Callable[[], Awaitable[bytes]], *, accepted_term: int = 0) -> bytes:
        """Run ``attempt``; if stale state may have caused a refusal, retry after a read barrier.

        The second attempt sees everything that was acknowledged before the request arrived, so its
        outcome is final. Errors of the barrier propagate.

        ``accepted_term`` is the term in which this member, as leader, authorized the request
        without a barrier, or 0 if it did not. If that term has ended before the retry, this raises
        LeaderChanged. The retry would otherwise forward the request to the new leader with an
        authorization that may be stale.
        """
        try:
            return await attempt()
        except RequestRefused as refusal:
            if not refusal.MAY_BE_STALE:
                raise
        await self._barrier.wait()
        if accepted_term and accepted_term != self._leadership.term:
            raise LeaderChanged
        return await attempt()

    async def _call_leader(self, method: str, payload: bytes, timeout_s: float) -> bytes:
        deadline_s = self._clock.now_s() + timeout_s
        # The total wait for a leader, even if the call may take longer.
        patience_s = self._timeout_s
        while True:
            try:
                leader_id = self._raft.leader_id
                if leader_id == self._member_id:
                    return await self.call_local(method, payload)
                if leader_id == 0:
                    raise NoLeader
                left_s = max(0.0, deadline_s - self._clock.now_s())
                return await self._transport.call(leader_id, method, payload, left_s)
            except _NO_EFFECT:
                now_s = self._clock.now_s()
                await self._wait_before_retry(min(deadline_s, now_s + patience_s), len(payload))
                patience_s -= self._clock.now_s() - now_s

    async def call_local(self, method: str, payload: bytes) -> bytes:
        """Run a registered peer call on this member."""
        return await self._handlers[method](payload)

    def serve(self, from_id: int, method: str, payload: bytes) -> PeerCallResult:
        """Serve a call from another member. The transport awaits the returned value."""
        if method == WRITES_CALL:
            return self._forwarded.serve_writes(from_id, payload)
        if method == WRITE_CALL:
            return self._forwarded.serve_write(from_id, payload)
        handler = self._handlers.get(method)
        if handler is None:
            raise PeerFailed(detail=f"unknown call {method!r}")
        return self._recheck(partial(handler, payload))

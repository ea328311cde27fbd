"""Routing of writes and leader-only calls to the current leader.

A request is retried only if it certainly had no effect: there was no leader, the recipient was not
the leader, or nothing was sent (invariant "unknown is not failed"). A refusal that may be based on
stale state is rechecked after a read barrier (invariant "no stale results"). All other results and
errors are passed to the caller unchanged.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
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
from dqlite_py.loop.answers import Answer
from dqlite_py.peers.transport import PeerTransport
from dqlite_py.raft import RawNode
from dqlite_py.replica.contract import RoutedMachine
from dqlite_py.replica.driver import Driver
from dqlite_py.replica.env import ReplicaEnv
from dqlite_py.replica.leadership import Leadership
from dqlite_py.replica.read_index import ReadBarrier

WRITE_METHOD = "write"
_INDEX_BYTES = 8
_NO_EFFECT = (NotLeader, NoLeader, PeerUnreachable)  # safe to retry

CallHandler = Callable[[bytes], Awaitable[bytes]]


class Router:
    """Sends requests to the leader, and serves requests from other members. Event loop only."""

    def __init__(
        self,
        env: ReplicaEnv,
        raw: RawNode,
        leadership: Leadership,
        driver: Driver,
        transport: PeerTransport,
        machine: RoutedMachine,
        barrier: ReadBarrier,
    ) -> None:
        self._member_id = env.member_id
        self._raw = raw
        self._leadership = leadership
        self._driver = driver
        self._transport = transport
        self._machine = machine
        self._applied = env.applied
        self._barrier = barrier
        self._clock = env.clock
        self._limits = env.limits
        self._timeout_s = env.limits.request_timeout_s
        self._handlers: dict[str, CallHandler] = {}
        self._waiting = 0
        self._waiting_bytes = 0

    def register(self, method: str, handler: CallHandler) -> None:
        """Register ``handler`` for the peer call ``method``, for remote and local callers."""
        assert method not in self._handlers
        self._handlers[method] = handler

    async def _look_again(self, deadline_s: float, size_bytes: int) -> None:
        """Wait for a leadership change, but at most a tick, as a reconnect is not signaled.

        Raises RequestTimeout after the deadline, or TooManyRequests if the waiting requests are too
        many or too large.
        """
        limits, now_s = self._limits, self._clock.now_s()
        if now_s >= deadline_s:
            raise RequestTimeout
        if (
            self._waiting >= limits.queue_commands_max
            or self._waiting_bytes + size_bytes > limits.queue_bytes_max
        ):
            raise TooManyRequests
        wait_s = min(limits.tick_interval_s, deadline_s - now_s)
        self._waiting += 1
        self._waiting_bytes += size_bytes
        try:
            await asyncio.wait([self._leadership.next_move()], timeout=wait_s)
        finally:
            self._waiting -= 1
            self._waiting_bytes -= size_bytes

    # --- writes -----------------------------------------------------------------------------
    def write(self, command: Any) -> Answer[Any] | Coroutine[Any, Any, Any]:
        """Execute ``command`` on the leader; see ``ReplicaPort.write``.

        On the leader this returns a promise, so the caller does not need a task.
        """
        deadline_s = self._clock.now_s() + self._timeout_s
        pipeline, stays = self._leadership.pipeline, command.leader_bound
        if pipeline is None or not pipeline.term:
            if stays:  # pragma: no cover - leadership change race
                raise NotLeader
            return self._write(command, deadline_s)
        size_bytes, is_step = command.size_bytes, command.is_step
        answer = pipeline.submit(command, size_bytes, deadline_s, is_step=is_step)
        if not stays:
            answer.otherwise(_NO_EFFECT, partial(self._write, command, deadline_s))
        return answer

    async def _write(self, command: Any, deadline_s: float) -> Any:
        while True:
            try:
                leader_id = self._raw.leader_id
                if leader_id == self._member_id:
                    return await self._submit(command, command.size_bytes, deadline_s)
                if leader_id == 0:
                    raise NoLeader
                return await self._forward(leader_id, command, deadline_s)
            except _NO_EFFECT:
                await self._look_again(deadline_s, command.size_bytes)

    def _submit(
        self, command: Any, size_bytes: int, deadline_s: float | None = None
    ) -> Answer[Any]:
        pipeline = self._leadership.pipeline
        if pipeline is None:
            raise NotLeader
        return pipeline.submit(command, size_bytes, deadline_s, is_step=command.is_step)

    async def _forward(self, leader_id: int, command: Any, deadline_s: float) -> Any:
        payload = self._machine.encode_command(command)
        timeout_s = max(0.0, deadline_s - self._clock.now_s())
        answer = await self._transport.call(leader_id, WRITE_METHOD, payload, timeout_s)
        index = int.from_bytes(answer[:_INDEX_BYTES], "big")
        if index > self._applied.index:
            # Wait, so that the client sees its own write even in a serializable read here.
            try:
                async with asyncio.timeout(self._limits.request_timeout_s):
                    await self._applied.wait(index)
            except TimeoutError:
                pass  # the write is committed and its result is known; only this member lags
        return self._machine.decode_result(answer[_INDEX_BYTES:])

    # --- calls ------------------------------------------------------------------------------
    async def call_leader(self, method: str, payload: bytes, timeout_s: float) -> bytes:
        """Run a registered peer call on the leader; see ``ReplicaPort.call_leader``.

        A remote leader rechecks its own refusals. This member does so too, because a leader of an
        older release does not, and so that later local reads agree with the refusal.
        """
        attempt = partial(self._call_leader, method, payload, timeout_s)
        return await self._recheck(attempt, accepted_term=self._leadership.term)

    async def _recheck(
        self, attempt: Callable[[], Awaitable[bytes]], *, accepted_term: int = 0
    ) -> bytes:
        """Run ``attempt``; if its refusal may be stale, run it once more after a read barrier.

        The second attempt sees everything that was acknowledged before the request arrived, so its
        outcome is final. Errors of the barrier propagate.

        ``accepted_term`` is the term in which this member, as leader, authorized the request
        without a barrier. If that term is over, the authorization may be stale as well, so
        LeaderChanged is raised and the request does not reach the new leader.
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
                leader_id = self._raw.leader_id
                if leader_id == self._member_id:
                    return await self.call_here(method, payload)
                if leader_id == 0:
                    raise NoLeader
                left_s = max(0.0, deadline_s - self._clock.now_s())
                return await self._transport.call(leader_id, method, payload, left_s)
            except _NO_EFFECT:
                now_s = self._clock.now_s()
                await self._look_again(min(deadline_s, now_s + patience_s), len(payload))
                patience_s -= self._clock.now_s() - now_s

    async def call_here(self, method: str, payload: bytes) -> bytes:
        """Run a registered peer call on this member."""
        return await self._handlers[method](payload)

    def serve(self, method: str, payload: bytes) -> bytes | asyncio.Future[bytes] | Any:
        """Serve a call from another member. The transport awaits the returned value."""
        if method == WRITE_METHOD:
            return self._serve_write(payload)
        handler = self._handlers.get(method)
        if handler is None:
            raise PeerFailed(detail=f"unknown call {method!r}")
        return self._recheck(partial(handler, payload))

    def _serve_write(self, payload: bytes) -> asyncio.Future[bytes]:
        command = self._machine.decode_command(payload)
        answer = self._submit(command, len(payload))
        reply: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

        def answered(done: Answer[Any]) -> None:
            if reply.done():  # pragma: no cover - rare race
                return
            if done.cancelled():  # pragma: no cover - defensive
                reply.cancel()
                return
            error = done.exception()
            if error is not None:
                reply.set_exception(error)
                return
            self._driver.tell_commit()  # the forwarding member waits to apply this entry
            index = self._applied.index.to_bytes(_INDEX_BYTES, "big")
            reply.set_result(index + self._machine.encode_result(done.result()))

        answer.add_done_callback(answered)
        return reply

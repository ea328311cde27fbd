"""A follower's end of the writes that it forwards to the leader.

Most writes of Kubernetes arrive at a follower, so concurrent small writes share one call, whose
response also tells the follower that their entry is committed. ``forwarded_writes`` has the leader's
end and the formats.
"""

from __future__ import annotations

import asyncio
import math
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple

import msgpack

from dqlite_py.errors import DqliteError, PeerUnreachable
from dqlite_py.lib.loop.deadlines import call_with_deadline, time_left_s
from dqlite_py.lib.loop.promise import Promise
from dqlite_py.replica.consensus.driver import RaftDriver
from dqlite_py.replica.contract import PrimaryStateMachine
from dqlite_py.replica.core.env import ReplicaEnv
from dqlite_py.replica.peers.frames import decode_error
from dqlite_py.replica.peers.transport import PeerTransport
from dqlite_py.replica.write.forwarded_writes import INDEX_BYTES, WRITE_CALL, WRITES_CALL, WRITES_CALL_VERSION
from dqlite_py.replica.write.write_queue import fail_promise

_MAX_GROUP_WRITES: Final = 32  # with a value of the default maximum size each, their results fit in one frame
_MAX_GROUP_BYTES: Final = 64 << 10


class _CommittedWrites(NamedTuple):
    deadline_s: float
    results: list[tuple[Promise[Any], Any]]


@dataclass(slots=True)
class _Window:
    """The forwarded writes to which one leader has not responded yet."""

    leader_id: int
    commands: int = 0
    size_bytes: int = 0


@dataclass(slots=True)
class _Group:
    """The writes that share a call."""

    window: _Window
    timeout_s: float
    size_bytes: int = 0
    writes: list[Promise[Any]] = field(default_factory=list)
    commands: list[tuple[bytes, float]] = field(default_factory=list)  # each with its caller's deadline


class WriteForwarder:
    """Sends a follower's writes to the leader. Event loop only."""

    def __init__(
        self, env: ReplicaEnv, driver: RaftDriver, transport: PeerTransport, machine: PrimaryStateMachine
    ) -> None:
        self._driver = driver
        self._transport = transport
        self._machine = machine
        self._applied = env.applied
        self._clock = env.clock
        self._limits = env.limits
        self._loop = asyncio.get_running_loop()
        self._window = _Window(0)
        self._group: _Group | None = None  # it is not sent yet
        self._timeout_s = env.limits.request_timeout_s
        # Committed writes by the log index that must be applied first. ``release_overdue`` limits their age.
        self._unapplied: dict[int, _CommittedWrites] = {}

    def has_room(self, leader_id: int) -> bool:
        """Return whether the writes in flight to ``leader_id`` leave room for another.

        The limit also keeps Raft's messages from waiting long behind forwarded writes.
        """
        window, limits = self._window, self._limits
        return window.leader_id != leader_id or (
            window.commands < limits.write_window_commands and window.size_bytes < limits.write_window_bytes
        )

    def forward(self, leader_id: int, command: Any, deadline_s: float) -> Promise[Any]:
        """Send ``command`` to the leader once, and return a promise of its result.

        The promise resolves when this member has applied the write, so that the client sees it even
        in a serializable read here. If this member lags by more than the request timeout, the
        promise resolves nevertheless, because the write is committed. For the errors, see
        ``PeerTransport.start_call``. Cancelling the promise does not withdraw the write, but the leader
        drops it if it is still queued at the deadline of the current request.
        """
        payload, window, now_s = self._machine.encode_command(command), self._window, self._clock.now_s()
        timeout_s = max(0.0, deadline_s - now_s)
        left_s = min(timeout_s, time_left_s())
        if window.leader_id != leader_id:  # an unreachable former leader must not hold up the new one
            window = self._window = _Window(leader_id)
        is_supported = self._transport.protocol_version(leader_id) >= WRITES_CALL_VERSION
        write: Promise[Any] = Promise()
        if is_supported and window.commands and command.has_small_result and len(payload) < _MAX_GROUP_BYTES:
            group = self._open_group(window, timeout_s)
            group.writes.append(write)
            group.commands.append((payload, now_s + left_s))
            group.size_bytes += len(payload)
        else:
            self._send_group()  # it keeps its place
            method, data = (WRITES_CALL, msgpack.packb([(payload, left_s)])) if is_supported else (WRITE_CALL, payload)
            call = self._transport.start_call(leader_id, method, data, timeout_s)
            call.add_done_callback(partial(self._on_response, _Group(window, timeout_s, len(payload), [write]), method))
            self._transport.flush()
        window.commands += 1
        window.size_bytes += len(payload)
        return write

    def _open_group(self, window: _Window, timeout_s: float) -> _Group:
        """Return the group for a further write. It is sent after the other requests of this iteration."""
        group = self._group
        if group is not None:
            has_room = len(group.writes) < _MAX_GROUP_WRITES and group.size_bytes < _MAX_GROUP_BYTES
            if has_room and group.window is window and abs(timeout_s - group.timeout_s) <= self._limits.tick_interval_s:
                return group
            self._send_group()
        else:
            self._loop.call_soon(self._send_group)
        self._group = _Group(window, timeout_s)
        return self._group

    def _send_group(self) -> None:
        """Send the open group, if there is one. Its writes never fail during this call, which may serve another."""
        group, self._group = self._group, None
        if group is None:
            return
        leader_id, now_s, commands, group.commands = group.window.leader_id, self._clock.now_s(), group.commands, []
        payload = msgpack.packb([(data, deadline_s - now_s) for data, deadline_s in commands])
        call: Promise[bytes] = Promise()
        if self._transport.protocol_version(leader_id) < WRITES_CALL_VERSION:  # the connection has just ended
            self._loop.call_soon(call.set_exception, PeerUnreachable())
        else:
            try:  # without the deadline of whichever request is being served
                arguments = leader_id, WRITES_CALL, payload, group.timeout_s
                call = call_with_deadline(self._loop, math.inf, self._transport.start_call, *arguments)
            except DqliteError as error:
                self._loop.call_soon(call.set_exception, error)
        call.add_done_callback(partial(self._on_response, group, WRITES_CALL))
        self._transport.flush()

    def _on_response(self, group: _Group, method: str, call: Promise[bytes]) -> None:
        group.window.commands -= len(group.writes)
        group.window.size_bytes -= group.size_bytes
        results, decode = [], self._machine.decode_result
        try:
            response = call.result()
            if method == WRITES_CALL:
                index, term, outcomes = msgpack.unpackb(response)
            else:
                index, term, outcomes = int.from_bytes(response[:INDEX_BYTES], "big"), 0, [response[INDEX_BYTES:]]
            for write, outcome in zip(group.writes, outcomes, strict=True):
                if type(outcome) is bytes:
                    results.append((write, decode(outcome)))
                else:
                    fail_promise(write, decode_error(outcome))
        except Exception as error:  # the writers receive it
            for write in group.writes:
                fail_promise(write, error)
            return
        if term:
            self._driver.report_committed(index, term)
        if index in self._unapplied:
            self._unapplied[index].results.extend(results)
        elif results:
            self._unapplied[index] = _CommittedWrites(self._clock.now_s() + self._timeout_s, results)
            self._applied.call_when_applied(index, partial(self._release, index))

    def _release(self, index: int) -> None:
        writes = self._unapplied.pop(index, None)
        if writes is not None:
            for write, result in writes.results:
                if not write.is_done:
                    write.set_result(result)

    def release_overdue(self) -> None:
        """Resolve the committed writes that have waited too long to be applied. Call this every tick."""
        if self._unapplied:
            now_s = self._clock.now_s()
            for index in [index for index, writes in self._unapplied.items() if writes.deadline_s < now_s]:
                self._release(index)

    def release_all(self) -> None:
        """Resolve all committed writes that wait to be applied, because the replica is stopping."""
        for index in list(self._unapplied):
            self._release(index)

"""Both ends of a write that a follower forwards to the leader.

Most writes of Kubernetes arrive at a follower, so neither end uses a task, a future or a timer per
write. The response is the leader's applied index, followed by the encoded result.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple

from dqlite_py.lib.loop.promise import Promise
from dqlite_py.replica.consensus.driver import RaftDriver
from dqlite_py.replica.contract import PrimaryStateMachine
from dqlite_py.replica.core.env import ReplicaEnv
from dqlite_py.replica.peers.transport import PeerTransport
from dqlite_py.replica.write.write_queue import fail_promise

FORWARD_WRITE_CALL: Final = "write"
_INDEX_BYTES: Final = 8


class _CommittedWrites(NamedTuple):
    deadline_s: float
    results: dict[Promise[Any], Any]


@dataclass(slots=True)
class _Window:
    """The forwarded writes to which one leader has not responded yet."""

    leader_id: int
    commands: int = 0
    size_bytes: int = 0


class WriteForwarder:
    """Sends a follower's writes to the leader, and encodes the leader's responses. Event loop only."""

    def __init__(
        self, env: ReplicaEnv, driver: RaftDriver, transport: PeerTransport, machine: PrimaryStateMachine
    ) -> None:
        self._driver = driver
        self._transport = transport
        self._machine = machine
        self._applied = env.applied
        self._clock = env.clock
        self._limits = env.limits
        self._window = _Window(0)
        self._timeout_s = env.limits.request_timeout_s
        # Committed writes by the log index that must be applied first. ``release_overdue`` limits their age.
        self._unapplied: dict[int, _CommittedWrites] = {}
        self._notified_indexes: dict[int, int] = {}  # by member, so that a batch causes one commit notice

    # --- on a follower ----------------------------------------------------------------------
    def has_room(self, leader_id: int) -> bool:
        """Return whether the writes in flight to ``leader_id`` leave room for another.

        The limit also keeps Raft's messages from waiting long behind forwarded writes.
        """
        window, limits = self._window, self._limits
        return window.leader_id != leader_id or (
            window.commands < limits.write_window_commands and window.size_bytes < limits.write_window_bytes
        )

    def forward(self, leader_id: int, command: Any, timeout_s: float) -> Promise[Any]:
        """Send ``command`` to the leader once, and return a promise of its result.

        The promise resolves when this member has applied the write, so that the client sees it even
        in a serializable read here. If this member lags by more than the request timeout, the
        promise resolves nevertheless, because the write is committed. For the errors, see
        ``PeerTransport.start_call``. Cancelling the promise does not withdraw the write, but the leader
        drops it if it is still queued at the deadline of the current request.
        """
        payload = self._machine.encode_command(command)
        call = self._transport.start_call(leader_id, FORWARD_WRITE_CALL, payload, timeout_s)
        write: Promise[Any] = Promise()
        window = self._window
        if window.leader_id != leader_id:  # an unreachable former leader must not hold up the new one
            window = self._window = _Window(leader_id)
        window.commands += 1
        window.size_bytes += len(payload)
        call.add_done_callback(partial(self._on_response, window, len(payload), write))
        return write

    def _on_response(self, window: _Window, size_bytes: int, write: Promise[Any], call: Promise[bytes]) -> None:
        window.commands -= 1
        window.size_bytes -= size_bytes
        try:
            response = call.result()
            result = self._machine.decode_result(response[_INDEX_BYTES:])
        except Exception as error:  # the writer receives it
            fail_promise(write, error)
            return
        index = int.from_bytes(response[:_INDEX_BYTES], "big")
        if index <= self._applied.index:
            if not write.done():
                write.set_result(result)
        elif index in self._unapplied:
            self._unapplied[index].results[write] = result
        else:
            self._unapplied[index] = _CommittedWrites(self._clock.now_s() + self._timeout_s, {write: result})
            self._applied.call_when_applied(index, partial(self._release, index))

    def _release(self, index: int) -> None:
        writes = self._unapplied.pop(index, None)
        if writes is not None:
            for write, result in writes.results.items():
                if not write.done():
                    write.set_result(result)

    def release_overdue(self) -> None:
        """Resolve the committed writes that have waited too long to be applied. Call this every tick."""
        now_s = self._clock.now_s()
        for index in [index for index, writes in self._unapplied.items() if writes.deadline_s < now_s]:
            self._release(index)

    def release_all(self) -> None:
        """Resolve all committed writes that wait to be applied, because the replica is stopping."""
        for index in list(self._unapplied):
            self._release(index)

    # --- on the leader ----------------------------------------------------------------------
    def respond_when_committed(self, member_id: int, write: Promise[Any]) -> Promise[bytes]:
        """Turn the promise of a write that a member has forwarded into a promise of the call's response."""
        write.flush_callbacks = self._transport.flush
        return write.then(partial(self._encode_response, member_id))

    def _encode_response(self, member_id: int, result: Any) -> bytes:
        index = self._applied.index
        if self._notified_indexes.get(member_id) != index:
            self._notified_indexes[member_id] = index
            self._driver.send_commit_index(member_id)  # that member waits until it has applied the entry
        return index.to_bytes(_INDEX_BYTES, "big") + self._machine.encode_result(result)

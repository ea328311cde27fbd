"""The leader's end of the writes that followers forward.

The payload of ``WRITES_CALL`` is a msgpack array with each command and the seconds that its caller still
waits. The response is an array of the leader's applied index, that entry's term, and an array with each
encoded result or error. It follows the last of the writes.

``WRITE_CALL`` has one command, for version 8 of the peer protocol. Its response is the applied index,
followed by the encoded result.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

import msgpack

from dqlite_py.errors import DqliteError, Fatal, PeerFailed
from dqlite_py.lib.loop.promise import Promise
from dqlite_py.replica.consensus.driver import RaftDriver
from dqlite_py.replica.contract import PrimaryStateMachine
from dqlite_py.replica.core.env import ReplicaEnv
from dqlite_py.replica.peers.frames import encode_error
from dqlite_py.replica.peers.transport import PeerTransport

WRITE_CALL: Final = "write"
WRITES_CALL: Final = "writes"
WRITES_CALL_VERSION: Final = 9
INDEX_BYTES: Final = 8

SubmitWrite = Callable[[Any, int, float | None, float | None], Promise[Any]]
"""Queues a command, given its size, its deadline and the seconds that its caller still waits."""


class ForwardedWrites:
    """Submits the writes of other members' calls, and encodes the responses. Event loop only."""

    def __init__(
        self,
        env: ReplicaEnv,
        driver: RaftDriver,
        transport: PeerTransport,
        machine: PrimaryStateMachine,
        submit: SubmitWrite,
    ) -> None:
        self._driver, self._transport, self._machine, self._submit = driver, transport, machine, submit
        self._applied = env.applied

    def serve_writes(self, member_id: int, payload: bytes) -> Promise[bytes]:
        """Serve a ``WRITES_CALL``. Each write succeeds or fails on its own."""
        commands, decode = msgpack.unpackb(payload), self._machine.decode_command
        writes: list[Promise[Any]] = []
        response: Promise[list[Promise[Any]]] = Promise()
        unfinished = len(commands)

        def on_done(_write: Promise[Any]) -> None:
            nonlocal unfinished
            unfinished -= 1
            if not unfinished:
                response.set_result(writes)

        for data, left_s in commands:
            try:
                write = self._submit(decode(data), len(data), None, left_s)
            except DqliteError as error:
                write = Promise()
                write.set_exception(error)
            writes.append(write)
            write.flush_callbacks = self._transport.flush
            write.add_done_callback(on_done)
        return response.then(partial(self._encode_outcomes, member_id))

    def _encode_outcomes(self, member_id: int, writes: list[Promise[Any]]) -> bytes:
        outcomes: list[object] = []
        left_bytes, encode = self._transport.max_response_bytes, self._machine.encode_result
        for write in writes:
            if (error := write.error) is None:
                outcome = encode(write.result())
                if len(writes) > 1 and len(outcome) > left_bytes // 8 * 7:  # the other outcomes must still fit
                    outcomes.append(encode_error(PeerFailed(detail="the response exceeds the frame size limit")))
                    continue
                left_bytes -= len(outcome)
                outcomes.append(outcome)
            elif isinstance(error, DqliteError) and not isinstance(error, Fatal):
                outcomes.append(encode_error(error))
            else:
                raise error
        index = self._applied.index
        response: bytes = msgpack.packb((index, self._driver.announce_commit_to(member_id, index), outcomes))
        return response

    def serve_write(self, member_id: int, payload: bytes) -> Promise[bytes]:
        """Serve a ``WRITE_CALL``."""
        write = self._submit(self._machine.decode_command(payload), len(payload), None, None)
        write.flush_callbacks = self._transport.flush
        return write.then(partial(self._encode_result, member_id))

    def _encode_result(self, member_id: int, result: Any) -> bytes:
        self._driver.send_commit_index(member_id)  # that member waits until it has applied the entry
        return self._applied.index.to_bytes(INDEX_BYTES, "big") + self._machine.encode_result(result)

"""The deadlines of gRPC calls: the ``grpc-timeout`` header (gRPC over HTTP2, "Timeout"), and the timer."""

from __future__ import annotations

import asyncio
import math
from itertools import takewhile

from dqlite_py.lib.http.grpc.service import Code, GrpcError
from dqlite_py.lib.http.h2.connection import H2Connection

MAX_DIGITS = 8

_UNIT_S = {ord("H"): 3600.0, ord("M"): 60.0, ord("S"): 1.0, ord("m"): 1e-3, ord("u"): 1e-6, ord("n"): 1e-9}


def parse_timeout(value: bytes) -> float:
    """Return a ``grpc-timeout`` header value in seconds; raise GrpcError if it is malformed."""
    unit_s = _UNIT_S.get(value[-1]) if value else None
    digits = value[:-1]
    if unit_s is None or not 1 <= len(digits) <= MAX_DIGITS or not digits.isdigit():
        raise GrpcError(Code.INTERNAL, "malformed grpc-timeout")
    return int(digits) * unit_s


class SharedDeadlineTimer:
    """One timer for the new calls of a connection, most of which end long before their deadlines.

    It fires no later than the earliest of these deadlines. Each call that is still open then gets
    ``watch_deadline`` called once, and starts a timer of its own.
    """

    __slots__ = ("_connection", "_last_stream_id", "_timer", "due_s")

    def __init__(self, connection: H2Connection) -> None:
        self._connection = connection
        self._last_stream_id = 0  # later streams depend on this timer
        self._timer: asyncio.TimerHandle | None = None
        self.due_s = math.inf  # a new call with an earlier deadline must call ``fire_at``

    def fire_at(self, due_s: float) -> None:
        """Set the timer to this time of the event loop."""
        self.cancel()
        self.due_s, self._timer = due_s, asyncio.get_running_loop().call_at(due_s, self._fire)

    def cancel(self) -> None:
        """Stop the timer."""
        if self._timer is not None:
            self._timer.cancel()
        self.due_s, self._timer = math.inf, None

    def _fire(self) -> None:
        self.due_s, self._timer = math.inf, None
        newest_first = reversed(self._connection.streams.values())
        streams = list(takewhile(lambda stream: stream.id > self._last_stream_id, newest_first))
        self._last_stream_id = self._connection.last_stream_id
        for stream in reversed(streams):
            if stream.timeout_s is not None and stream.handler is not None:
                stream.handler.watch_deadline()

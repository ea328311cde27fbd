"""The peer call that returns the index range of a member's Raft log.

``--cluster-reset`` sends this call to the other members. Servers and witnesses serve it without a
leader.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

import msgpack

from dqlite_py.raft import RawNode

LOG_EXTENT_CALL: Final = "log.extent"


@dataclass(frozen=True, slots=True)
class LogIndexRange:
    """The range of entries in one member's Raft log.

    The log holds the entries after ``start_index``, up to and including ``last_index``.
    """

    start_index: int
    start_term: int
    last_index: int
    last_term: int

    @property
    def recency_key(self) -> tuple[int, int]:
        """The sort key by which Raft decides which of two logs is more up to date."""
        return self.last_term, self.last_index


def encode(raft: RawNode) -> bytes:
    """Serialize the index range of a Raft core's log, as the response to ``LOG_EXTENT_CALL``."""
    start, last = raft.log.first_index() - 1, raft.last_index
    fields = [start, raft.log.term_or_zero(start), last, raft.log.term_or_zero(last)]
    return bytes(msgpack.packb(fields))


def decode(response: bytes) -> LogIndexRange:
    """Parse the index range of a member's Raft log from its response to ``LOG_EXTENT_CALL``.

    Later releases may append fields to the response.
    """
    return LogIndexRange(*msgpack.unpackb(response)[:4])

"""The choice between writing the log on the event loop and on its own thread."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from dqlite_py.journal.log_writer import AppendBatch, WriteResult
from dqlite_py.journal.raft_storage import RaftStorage
from dqlite_py.replica.limits import ReplicaLimits
from dqlite_py.seams import Clock, Worker

_WEIGHT = 1 / 16  # of the last write in the mean
_UNPROVED = 8.0  # times the limit: some thirty quick writes bring it down


class LogPace:
    """Runs log writes on the log's thread, or on the spot while the disk proves quick.

    Handing a write over and hearing of its end costs two switches between threads, which for a
    small write on a quick disk is longer than the write. On the spot it holds the event loop up, as
    a pause would; so only small writes run there, and only while writes are quick in the mean: a
    slow one now and then does not matter, and one that took very long outweighs many.
    """

    def __init__(
        self, storage: RaftStorage, worker: Worker, clock: Clock, limits: ReplicaLimits
    ) -> None:
        self._storage = storage
        self._worker = worker
        self._clock = clock
        self._limits = limits
        # Of a write; changed by whichever thread writes.
        self._mean_s = _UNPROVED * limits.short_write_s

    def write(
        self, batches: Sequence[AppendBatch], *, aside: bool = False
    ) -> asyncio.Future[WriteResult]:
        """Store ``batches``; see ``RaftStorage.write``. Durable when the result is there.

        ``aside`` lets none of it run on the spot.
        """
        limits = self._limits

        def job() -> WriteResult:
            began_s = self._clock.now_s()
            result = self._storage.write(batches)
            self._mean_s += (self._clock.now_s() - began_s - self._mean_s) * _WEIGHT
            return result

        if aside or self._mean_s > limits.short_write_s:
            return self._worker.run(job)
        left_bytes = limits.short_write_bytes
        for batch in batches:
            for entry in batch.entries:
                left_bytes -= len(entry.data)
        return self._worker.run(job) if left_bytes < 0 else self._worker.run_short(job)

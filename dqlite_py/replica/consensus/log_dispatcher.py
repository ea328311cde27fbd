"""The choice between writing the log inline on the event loop and on the log thread."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from dqlite_py.lib.seams import Clock, Worker
from dqlite_py.replica.core.limits import ReplicaLimits
from dqlite_py.replica.journal.log_writer import AppendBatch, LogWriteResult
from dqlite_py.replica.journal.raft_storage import RaftStorage

_WEIGHT = 1 / 16  # of the latest write in the moving average
_INITIAL_LATENCY_FACTOR = 8.0  # times the limit; about thirty fast writes bring it below


class LogWriteDispatcher:
    """Runs log writes on the log thread, or inline while the disk is measurably fast.

    Offloading a write costs two thread switches, which take longer than a small write to a fast
    disk. An inline write blocks the event loop, so only small writes run inline, and only while the
    moving average of the write latency is low. An occasional slow write does not change the
    decision, but a very slow one does.
    """

    def __init__(self, storage: RaftStorage, worker: Worker, clock: Clock, limits: ReplicaLimits) -> None:
        self._storage = storage
        self._worker = worker
        self._clock = clock
        self._limits = limits
        # The moving average of the write latency, updated by whichever thread writes.
        self._mean_s = _INITIAL_LATENCY_FACTOR * limits.max_inline_log_write_s

    def write(self, batches: Sequence[AppendBatch], *, force_thread: bool = False) -> asyncio.Future[LogWriteResult]:
        """Write ``batches`` to the log. They are durable when the returned future completes.

        With ``force_thread`` the write never runs inline. See ``RaftStorage.write``.
        """
        limits = self._limits

        def job() -> LogWriteResult:
            began_s = self._clock.now_s()
            result = self._storage.write(batches)
            self._mean_s += (self._clock.now_s() - began_s - self._mean_s) * _WEIGHT
            return result

        if force_thread or self._mean_s > limits.max_inline_log_write_s:
            return self._worker.run(job)
        left_bytes = limits.max_inline_log_write_bytes
        for batch in batches:
            for entry in batch.entries:
                left_bytes -= len(entry.data)
        return self._worker.run(job) if left_bytes < 0 else self._worker.run_inline_if_idle(job)

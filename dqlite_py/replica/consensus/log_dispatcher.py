"""The choice between writing the log inline on the event loop and on the log thread."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from dqlite_py.lib.seams import Clock, JobCallback, Worker
from dqlite_py.replica.core.limits import ReplicaLimits
from dqlite_py.replica.journal.log_writer import AppendBatch, LogWriteResult
from dqlite_py.replica.journal.raft_storage import RaftStorage

_WEIGHT = 1 / 16  # of the latest write in the moving average
_INITIAL_LATENCY_FACTOR = 8.0  # times the limit; about thirty fast writes bring it below


class LogWriteDispatcher:
    """Runs the log writes of a cluster's only member on the log thread, or inline while the disk is measurably fast.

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

    def write(self, batches: Sequence[AppendBatch], done: JobCallback[LogWriteResult]) -> None:
        """Write ``batches`` to the log, and call ``done`` once they are durable, which may be before this returns."""
        limits, job = self._limits, partial(self._timed_write, batches)
        size_bytes = sum(len(entry.data) for batch in batches for entry in batch.entries)
        is_short = self._mean_s <= limits.max_inline_log_write_s and size_bytes <= limits.max_inline_log_write_bytes
        if not (is_short and self._worker.may_run_inline):
            self._worker.start(job, done)
            return
        try:
            result = self._worker.run_inline(job)
        except Exception as error:  # as on the thread
            done(None, error)
        else:
            done(result, None)

    def _timed_write(self, batches: Sequence[AppendBatch]) -> LogWriteResult:
        began_s = self._clock.now_s()
        result = self._storage.write(batches)
        self._mean_s += (self._clock.now_s() - began_s - self._mean_s) * _WEIGHT
        return result

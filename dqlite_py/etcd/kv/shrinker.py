"""Automatic defragmentation: the leader releases the free pages that the keyspace no longer needs.

Every compaction frees pages, and later writes reuse them. Releasing those would only make the file
grow again. The file is therefore sized by the *peak* of its used bytes over a window that covers at
least two intervals between compactions. Every member tracks the peak, so a new leader knows it.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from dqlite_py import errors
from dqlite_py.etcd.kv.commands import KvCommand, KvCommandKind
from dqlite_py.etcd.kv.machine import EtcdStateMachine
from dqlite_py.pb import rpc_pb2
from dqlite_py.replica.contract import ReplicaPort

_HEADROOM: Final = 1.25  # the file shrinks to this multiple of the peak
_MIN_GAIN_SHARE: Final = 0.25  # shrinking starts only if it releases this share of the file

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class ShrinkLimits:
    """The intervals and the threshold of automatic defragmentation."""

    sample_interval_s: float = 10.0
    min_window_s: float = 1800.0
    max_window_s: float = 48 * 3600.0
    min_gain_bytes: int = 16 << 20
    step_pause_s: float = 0.1  # limits the rate to 5 MiB/s


class UsagePeak:
    """The peak of the keyspace's used bytes over a sliding window. It does no I/O."""

    def __init__(self, limits: ShrinkLimits, now_s: float, compact_revision: int) -> None:
        self._limits = limits
        self._started_s = now_s
        self._window_s = limits.min_window_s
        self._compact_revision = compact_revision
        self._compacted_s: float | None = None
        # Pairs of time and used bytes, without those that a later sample equals or exceeds.
        self._samples: deque[tuple[float, int]] = deque()

    def record(self, now_s: float, used_bytes: int, compact_revision: int) -> None:
        """Add a sample, and adapt the window if a compaction has happened since the last one."""
        limits, samples = self._limits, self._samples
        while samples and samples[-1][1] <= used_bytes:
            samples.pop()
        samples.append((now_s, used_bytes))
        while samples[0][0] < now_s - limits.max_window_s:
            samples.popleft()
        if compact_revision != self._compact_revision:
            if self._compacted_s is not None:
                self._window_s = min(max(2 * (now_s - self._compacted_s), limits.min_window_s), limits.max_window_s)
            self._compact_revision, self._compacted_s = compact_revision, now_s

    def peak_bytes(self) -> int | None:
        """Return the peak in the window that ends at the last sample; None until a window has passed."""
        start_s = self._samples[-1][0] - self._window_s
        if start_s < self._started_s:
            return None
        return next(used_bytes for at_s, used_bytes in self._samples if at_s >= start_s)


@dataclass(eq=False)
class AutoShrinker:
    """The task that shrinks the keyspace's file while this member is the leader.

    It submits the same steps as ``Defragment``, but one at a time and with pauses. It does nothing
    while an alarm is active: the steps need disk space, and must not rewrite a corrupt database.
    """

    replica: ReplicaPort
    machine: EtcdStateMachine
    now_s: Callable[[], float]
    limits: ShrinkLimits = ShrinkLimits()

    async def run(self) -> None:
        """Sample the used bytes periodically and release the excess pages, until cancelled."""
        limits = self.limits
        usage = UsagePeak(limits, self.now_s(), self.machine.compact_revision)
        while True:
            await asyncio.sleep(limits.sample_interval_s)
            try:
                min_gain_bytes = max(limits.min_gain_bytes, _MIN_GAIN_SHARE * self.replica.db_size_bytes)
                if self._sample_excess_bytes(usage) >= min_gain_bytes:
                    await self._shrink(usage)
            except (errors.OutcomeUnknown, errors.RequestRefused, errors.CorruptFile) as failure:
                # The replica repairs a damaged file when a request or the scrubber reads the page.
                logger.info("automatic defragmentation failed and will be retried", extra={"reason": str(failure)})

    def _sample_excess_bytes(self, usage: UsagePeak) -> int:
        """Record the used bytes, and return how many bytes this member may release now."""
        status = self.replica.status()
        usage.record(self.now_s(), status.db_size_in_use_bytes, self.machine.compact_revision)
        peak_bytes = usage.peak_bytes()
        if peak_bytes is None or not self.replica.is_leader or self.machine.alarms:
            return 0
        return status.db_size_bytes - int(_HEADROOM * peak_bytes)

    async def _shrink(self, usage: UsagePeak) -> None:
        initial_bytes = self.replica.db_size_bytes
        while self._sample_excess_bytes(usage) > 0:
            before_bytes = self.replica.db_size_bytes
            await self.replica.write(KvCommand(KvCommandKind.DEFRAGMENT_STEP, rpc_pb2.DefragmentRequest()))
            if self.replica.db_size_bytes >= before_bytes:
                break  # a database without a pointer map cannot shrink
            await asyncio.sleep(self.limits.step_pause_s)
        size_bytes = self.replica.db_size_bytes
        if size_bytes < initial_bytes:
            fields = {"released_bytes": initial_bytes - size_bytes, "size_bytes": size_bytes}
            logger.info("released unused pages of the keyspace", extra=fields)

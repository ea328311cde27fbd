"""Periodic samples of the applied log index, used to estimate the commit times of entries."""

from __future__ import annotations

import asyncio
from typing import Final

from dqlite_py.backup.formats.segment_builder import COMMIT_TIME_PRECISION_S, CommitSample, CommitSamples
from dqlite_py.backup.tasks.health import BackupHealth
from dqlite_py.errors import OutcomeUnknown, RequestRefused
from dqlite_py.replica.replica import Replica

SAMPLE_INTERVAL_S: Final = COMMIT_TIME_PRECISION_S / 2
_MAX_UNRELIABLE_SAMPLES: Final = 10  # in a row; fewer are normal while members connect


class CommitSampler:
    """Records when this member reached each applied log index, so that archived entries can be
    dated.

    Use it only on the event loop.
    """

    def __init__(self, replica: Replica, health: BackupHealth) -> None:
        self._replica = replica
        self._health = health
        self._unreliable = 0
        self.samples = CommitSamples()
        # Entries up to here may be archived: no later sample would date them any better.
        self.archivable_index = 0
        self.is_current = False  # whether the last periodic read barrier succeeded

    async def run(self) -> None:
        """Sample regularly until cancelled."""
        await self._replica.wait_ready()
        while True:
            self.is_current, _ = await self.take_sample(SAMPLE_INTERVAL_S)
            reading = self._replica.cluster_time()
            # Without a quorum nothing is committed, and `status` reports the real problem.
            self._unreliable = self._unreliable + 1 if self.is_current and not reading.is_reliable else 0
            is_lasting = self._unreliable > _MAX_UNRELIABLE_SAMPLES
            self._health.clock_error = reading.problem if is_lasting else ""
            await asyncio.sleep(SAMPLE_INTERVAL_S)

    async def take_sample(self, timeout_s: float) -> tuple[bool, CommitSample | None]:
        """Wait for a linearizable read barrier, then record the applied log index and the time.

        Returns a pair: whether the barrier succeeded, and the recorded sample. The sample is None
        if the barrier failed or was slow, or if the cluster's clocks are unreliable.
        """
        replica = self._replica
        before = replica.cluster_time()
        try:
            async with asyncio.timeout(timeout_s):
                await replica.read_barrier()
        except (TimeoutError, OutcomeUnknown, RequestRefused):
            return False, None
        finally:
            self.archivable_index = replica.applied_index
        after = replica.cluster_time()
        is_reliable = before.is_reliable and after.is_reliable and before.clock_steps == after.clock_steps
        if not is_reliable or after.unix_s - before.unix_s > SAMPLE_INTERVAL_S:
            return True, None
        sample = CommitSample(self.archivable_index, after.unix_s, before.unix_s, after.clock_steps)
        self.samples.add(sample)
        return True, sample

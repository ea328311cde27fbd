"""Periodic samples of the applied index, from which archivers derive commit times."""

from __future__ import annotations

import asyncio
from typing import Final

from dqlite_py.backup.coverage import PRECISION_S, Sample, Samples
from dqlite_py.backup.health import BackupHealth
from dqlite_py.errors import OutcomeUnknown, RequestRefused
from dqlite_py.replica.replica import Replica

EVERY_S: Final = PRECISION_S / 2
_UNRELIABLE_SAMPLES_MAX: Final = 10  # in a row; fewer are normal while members connect


class Sampler:
    """Records when one replica reached each applied index, for its archivers. Event loop only."""

    def __init__(self, replica: Replica, health: BackupHealth) -> None:
        self._replica = replica
        self._health = health
        self._unreliable = 0
        self.samples = Samples()
        # Entries up to here may be archived: no later sample would date them any better.
        self.settled_index = 0

    async def run(self) -> None:
        """Sample regularly until cancelled."""
        await self._replica.ready()
        while True:
            is_current, _ = await self.take(EVERY_S)
            reading = self._replica.cluster_time()
            # Without a quorum nothing is committed, and `status` reports the real problem.
            self._unreliable = self._unreliable + 1 if is_current and not reading.is_reliable else 0
            is_lasting = self._unreliable > _UNRELIABLE_SAMPLES_MAX
            self._health.clock_error = reading.problem if is_lasting else ""
            await asyncio.sleep(EVERY_S)

    async def take(self, timeout_s: float) -> tuple[bool, Sample | None]:
        """Return whether this member is up to date, and a sample if the time is reliable."""
        replica = self._replica
        before = replica.cluster_time()
        try:
            async with asyncio.timeout(timeout_s):
                await replica.barrier()
        except (TimeoutError, OutcomeUnknown, RequestRefused):
            return False, None
        finally:
            self.settled_index = replica.applied_index
        after = replica.cluster_time()
        is_reliable = before.is_reliable and after.is_reliable and before.steps == after.steps
        if not is_reliable or after.unix_s - before.unix_s > EVERY_S:
            return True, None
        sample = Sample(self.settled_index, after.unix_s, before.unix_s, after.steps)
        self.samples.add(sample)
        return True, sample

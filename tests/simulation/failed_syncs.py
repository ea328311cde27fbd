"""A scenario in which syncs fail on one member, which restarts and later loses power.

The failed sync is one of the log, of any file of a checkpoint, or of the following start. The
process restarts without a reboot. The caller of a checkpoint may be cancelled, so that no task sees
the error. Everything that a client has seen is compared after each start, after an eviction of the
page cache, and after a power cut.

``python -m tests.simulation.failed_syncs FIRST COUNT [--young]`` runs that many seeds.
"""

from __future__ import annotations

import asyncio
import sys
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import Any

from dqlite_py.errors import DiskFailed
from tests.kit.simulation.disk import failing_sync
from tests.kit.simulation.scenarios import put
from tests.simulation import power_cuts
from tests.simulation.checkpoints import run_aged_seeds
from tests.simulation.churn import UnexpectedStop

_CHECKPOINT_FILES = (".undo", ".sqlite", ".sums", ".base", "manifest", "/db/", "")
_UNCERTAIN_KEY = b"~uncertain"  # sorts after all other keys


class FailedSyncs(power_cuts.PowerCuts):
    """One seeded run of the failed-syncs scenario."""

    async def _round(self) -> None:
        rng, member = self._rng, self._member
        await self._change()
        for _ in range(rng.choice((1, 1, 3))):
            await rng.choice((self._fail_log, self._fail_checkpoint, self._fail_unnoticed))()
            if rng.random() < 0.7:
                await self._change()
        if rng.random() < 0.5:
            await member.parts.scrubber.scrub_all()
        if rng.random() < 0.5:
            await member.replica.checkpoint()
        expected = await self._content()
        member.disk.evict(rng.choice((0.0, 0.5, 1.0)))
        await member.parts.scrubber.scrub_all()
        await self._expect(expected)
        await self._cut(power_cuts.ANY)
        self.did["sectors dropped"] = member.disk.dropped_sectors

    async def _expect(self, expected: Any) -> None:
        if self._member.healed_without_need or await self._content() != expected:
            raise UnexpectedStop(self._member.healed_without_need or "acknowledged data is missing")

    async def _fail_log(self) -> None:
        """Fail the sync of a write. The write may take effect, but nothing else may change."""
        member = self._member
        keys, rows = await self._content()
        member.disk.fault = failing_sync(".seg")
        write = asyncio.ensure_future(put(member, _UNCERTAIN_KEY, self._rng.randbytes(3000)))
        await self._cluster.wait_for(lambda: member.stopped_by or write.done(), "an outcome")
        write.cancel()
        await asyncio.gather(write, return_exceptions=True)
        # Unless it hit a new segment.
        self.did["failed in the log"] += member.stopped_by is not None
        await self._restart_without_reboot()
        new_keys, _ = await self._content()
        certain = [row for row in keys if row[0] != _UNCERTAIN_KEY]
        await self._expect((certain + new_keys[len(certain) :][:1], rows))

    async def _fail_checkpoint(self) -> None:
        member, expected = self._member, await self._content()
        kind = self._rng.choice(_CHECKPOINT_FILES)
        member.disk.fault = failing_sync(kind, skipped=self._rng.randrange(3), directories=True)
        try:
            await member.replica.checkpoint()
        except DiskFailed:
            self.did[f"failed at {kind}"] += 1
        await self._restart_without_reboot()
        await self._expect(expected)

    async def _fail_unnoticed(self) -> None:
        """Cancel a checkpoint's caller as a sync fails, and lose power in the next checkpoint."""
        member, expected = self._member, await self._content()
        fail = failing_sync(self._rng.choice(_CHECKPOINT_FILES[:4]), directories=True)
        checkpoint = asyncio.ensure_future(member.replica.checkpoint())

        def cancel_and_fail(operation: str, path: str) -> OSError | None:
            error = fail(operation, path)
            if error is not None:
                self.did["failed unnoticed"] += checkpoint.cancel()
            return error

        member.disk.fault = cancel_and_fail
        await asyncio.gather(checkpoint, return_exceptions=True)
        await asyncio.sleep(0.1)
        self._at_one_of(power_cuts.ANY, self._lose_power)
        await asyncio.gather(member.replica.checkpoint(), return_exceptions=True)
        member.disk.fault = None
        await member.crash()
        await self._restart()
        await self._expect(expected)

    async def _restart_without_reboot(self) -> None:
        """Kill the process and start another, sometimes after starts whose own syncs fail."""
        member, rng = self._member, self._rng
        await member.crash(killed=True)
        for _ in range(rng.choice((0, 0, 1, 3))):
            kind = rng.choice((".seg", ".sqlite", ".sums", ""))
            member.disk.fault = failing_sync(kind, skipped=rng.randrange(2), directories=True)
            with suppress(DiskFailed):
                await member.start()
                await asyncio.sleep(0.1)
                await member.crash(killed=True)
                continue
            self.did["failed at the start"] += 1
            member._workers.stop()
            member.disk.kill()
        member.disk.fault = None
        member.disk.evict(rng.choice((0.0, 0.0, 0.5)))
        await member.start()
        await self._ready()


def run(seed: int, folder: Path, *, aged: bool = True) -> Counter[str]:
    """Run one seed and return its event counts. Raises if an invariant is violated."""
    return power_cuts.run(seed, folder, FailedSyncs, aged=aged)


if __name__ == "__main__":
    sys.exit(run_aged_seeds(run))

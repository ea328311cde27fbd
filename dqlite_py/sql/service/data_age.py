"""The age of a read replica's data: how much of the recent past its local reads may lack."""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress
from typing import Final

from dqlite_py.errors import OutcomeUnknown, RequestRefused
from dqlite_py.lib.seams import Clock, delay_to_next_multiple
from dqlite_py.replica.replica import Replica
from dqlite_py.sql.service.access import ReadFreshness

CONFIRM_INTERVAL_S: Final = 1.0


class DataAge:
    """Measures the age of this member's data while it is a read replica. ``run`` is its only task."""

    def __init__(self, replica: Replica, freshness: ReadFreshness, clock: Clock) -> None:
        self._replica = replica
        self._freshness = freshness
        self._clock = clock
        self._applied_commit_s = 0.0
        self._awaited_commit = 0, 0.0  # the index and time of a commit that may not be applied yet

    def measure_s(self) -> float | None:
        """Return a number of seconds such that local reads see every write that is older.

        Returns None unless this member is a read replica, and infinity if the age is unknown.
        """
        if not self._replica.is_read_replica:
            return None
        # No barrier succeeds while this member lags, or after a restart without a leader. The commit
        # time of its last entry then gives a bound, which relies on the local wall clock.
        commit_s = self._update_applied_commit_s()
        since_commit_s = self._clock.wall_s() - commit_s if commit_s else math.inf
        return min(self._freshness.since_barrier_s, since_commit_s if since_commit_s >= 0 else math.inf)

    def _update_applied_commit_s(self) -> float:
        """Return the Unix time of a recent commit that local reads see, or 0 if none is known."""
        for index, commit_s in self._awaited_commit, self._replica.last_commit:
            self._awaited_commit = index, commit_s
            if index > self._replica.applied_index:
                break
            self._applied_commit_s = commit_s
        return self._applied_commit_s

    async def run(self) -> None:
        """Confirm periodically that a read replica is current, until cancelled.

        Without this, a replica of an idle cluster could not be told from one that is cut off.
        """
        while True:
            if self._replica.is_read_replica:
                self._update_applied_commit_s()
                if self._replica.leader_id:
                    with suppress(OutcomeUnknown, RequestRefused):  # the growing age reports the failure
                        await self._freshness.wait_linearizable()
            await asyncio.sleep(delay_to_next_multiple(self._clock.now_s(), CONFIRM_INTERVAL_S))

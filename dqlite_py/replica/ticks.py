"""When a member wakes up by itself: the core's ticks, and what is looked after with them."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Any, Final

from dqlite_py.errors import DiskFull
from dqlite_py.journal.raft_storage import RaftStorage
from dqlite_py.raft import RawNode, Role
from dqlite_py.replica.driver import Driver
from dqlite_py.replica.full_disk import SPACE_RETRY_S
from dqlite_py.replica.membership import Membership
from dqlite_py.replica.owned_tasks import OwnedTasks
from dqlite_py.replica.read_index import AppliedIndex
from dqlite_py.replica.space import SpaceReport
from dqlite_py.seams import Clock, Worker, until_next

if TYPE_CHECKING:  # a witness imports nothing of SQLite
    from dqlite_py.replica.checkpoints import Checkpointer
    from dqlite_py.replica.databases import DatabaseSet

_STEP_PAUSE_S: Final = 0.01
_ALL_FULL_PAUSE_S: Final = 60.0  # between handovers: a used-up quota shows in no report
_STANDS_STILL_S: Final = 3.0  # less than a request waits for consensus


class Ticks:
    """Drives the core's clock; a late tick is not made up for, so a pause is not a burst.

    An idle member costs what it takes to wake it. So a follower's tick comes with its leader's
    heartbeat, and the timer waits half an interval longer for that. If none comes, the second tick
    and all others are where they would have been: nobody campaigns sooner or later for it.
    """

    def __init__(
        self,
        driver: Driver,
        clock: Clock,
        interval_s: float,
        tasks: OwnedTasks,
        beside: Callable[[bool], None],
    ) -> None:
        """``beside`` is called with each tick, and told whether it is late by an interval."""
        self._driver = driver
        self._clock = clock
        self._interval_s = interval_s
        self._tasks = tasks
        self._beside = beside
        self._due_s = 0.0
        self._patience_s = 0.0  # beyond ``_due_s``, for a heartbeat
        self._timer: asyncio.TimerHandle | None = None

    async def run(self) -> None:
        """Tick until cancelled."""
        self._due_s = self._clock.now_s() + self._interval_s
        self._driver.heartbeat_comes = self._with_heartbeat
        self._set_timer()
        try:
            await asyncio.get_running_loop().create_future()
        finally:
            self._driver.heartbeat_comes = None
            self._stop_timer()

    def _with_heartbeat(self) -> None:
        """Tick now if a tick is due soon: the heartbeat has woken the process already."""
        now_s = self._clock.now_s()
        if now_s >= self._due_s - self._interval_s / 2:
            self._stop_timer()
            self._due_s = now_s + self._interval_s
            self._patience_s = self._interval_s / 2
            self._tick(late=False)
            self._set_timer()

    def _at_time(self) -> None:
        now_s = self._clock.now_s()
        late = now_s - self._due_s - self._patience_s >= self._interval_s
        if self._driver.leads:  # with all else that is done now and then
            self._due_s = now_s + until_next(now_s, self._interval_s)
        else:
            self._due_s = max(self._due_s + self._interval_s, now_s)
        self._patience_s = 0.0
        self._tick(late=late)
        self._driver.take_outputs()
        self._set_timer()

    def _tick(self, *, late: bool) -> None:
        try:
            self._driver.tick()
            self._beside(late)
        except Exception as error:  # the event loop, which has called, would only log it
            self._tasks.fail(error)

    def _set_timer(self) -> None:
        wait_s = max(0.0, self._due_s + self._patience_s - self._clock.now_s())
        self._timer = asyncio.get_running_loop().call_later(wait_s, self._at_time)

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()


class NextSegment:
    """Zeroes the log's next segment ahead of its use, in small steps, and refills the reserve."""

    def __init__(
        self,
        storage: RaftStorage,
        files: Worker,
        tasks: OwnedTasks,
        warn: Callable[[str, dict[str, Any]], None],
    ) -> None:
        self._storage = storage
        self._files = files
        self._tasks = tasks
        self._warn = warn
        self._grows = False
        self.lacks_space = False  # for the segment or for the reserve

    def check(self) -> None:
        """Begin if either is missing; to be called every tick."""
        if not self._grows and not (self._storage.has_spare() and self._storage.reserve.is_whole):
            self._grows = True
            self._tasks.spawn(self._grow())

    async def _grow(self) -> None:
        refilled = self._storage.reserve.is_whole or await self._has_space(self._refill)
        prepared = await self._has_space(self._prepare)
        if not (refilled and prepared):
            await asyncio.sleep(SPACE_RETRY_S)
        elif self.lacks_space:
            self.lacks_space = False
            self._warn("the reserve of disk space is complete again", {})
        self._grows = False

    async def _refill(self) -> None:
        await self._files.run(self._storage.reserve.refill)

    async def _prepare(self) -> None:
        more = await self._files.run(self._storage.prepare)
        while more:
            await asyncio.sleep(_STEP_PAUSE_S)
            more = await self._files.run(self._storage.prepare)

    async def _has_space(self, allocate: Callable[[], Awaitable[None]]) -> bool:
        try:
            await allocate()
        except DiskFull as error:
            if not self.lacks_space:
                self.lacks_space = True
                remedy = "free some space, or drop a database; no restart is needed"
                fields = {"path": error.path, "detail": error.detail, "remedy": remedy}
                self._warn("the disk is full; this member runs on its reserve", fields)
            return False
        return True


class FullLeader:
    """Hands the leadership over when this member's full disk holds up what others could do."""

    def __init__(
        self,
        raw: RawNode,
        driver: Driver,
        checkpointer: Checkpointer,
        databases: DatabaseSet,
        membership: Membership,
        reports: Callable[[], Mapping[int, SpaceReport]],
        clock: Clock,
        tasks: OwnedTasks,
    ) -> None:
        """``reports`` returns what is known of each member's free space."""
        self._raw = raw
        self._driver = driver
        self._reports = reports
        self._checkpointer = checkpointer
        self._databases = databases
        self._membership = membership
        self._clock = clock
        self._tasks = tasks
        self._tried_s = -math.inf

    def check(self) -> None:
        """Hand over if that may help; to be called every tick."""
        raw = self._raw
        if raw.role is not Role.LEADER:
            return
        is_blocked = self._checkpointer.lacks_space and not self._databases.room.is_set()
        cannot_log = self._driver.is_log_full and raw.stable_commit < raw.commit
        cannot_apply = self._databases.waiting_for_space and raw.applied < raw.commit
        if cannot_log or cannot_apply:
            pause_s = _STANDS_STILL_S
        elif is_blocked and not self._without_space().issuperset(self._membership.other_servers()):
            pause_s = _ALL_FULL_PAUSE_S
        else:
            return
        if self._clock.now_s() - self._tried_s >= pause_s:
            self._tried_s = self._clock.now_s()
            self._tasks.spawn(self._hand_over())

    def _without_space(self) -> set[int]:
        return {key for key, report in self._reports().items() if report.available_bytes <= 0}

    async def _hand_over(self) -> None:
        await self._membership.lead_elsewhere(0, avoid=self._without_space())


class StandingDisk:
    """Lets another member lead once everybody waits for this one's disk.

    The others write without it for as long as the virtual WALs have room, which checkpoints make,
    and until a change of members or databases comes: all that waits for this log. Until then
    nothing is gained: clients of this member would wait for its disk under another leader.
    """

    def __init__(
        self,
        raw: RawNode,
        applied: AppliedIndex,
        room: asyncio.Event,
        membership: Membership,
        clock: Clock,
        tasks: OwnedTasks,
        warn: Callable[[str, dict[str, Any]], None],
    ) -> None:
        self._raw = raw
        self._applied = applied
        self._room = room
        self._membership = membership
        self._clock = clock
        self._tasks = tasks
        self._warn = warn
        self._written = 0
        self._since_s = 0.0

    def check(self) -> None:
        """Look whether the log grows if it should; to be called every tick."""
        raw, now_s = self._raw, self._clock.now_s()
        written = raw.stable_commit
        is_behind = raw.role is Role.LEADER and written == self._written < raw.commit
        if not is_behind or (self._room.is_set() and self._applied.index == raw.commit):
            self._written, self._since_s = written, now_s
        elif now_s - self._since_s >= _STANDS_STILL_S:
            self._since_s = now_s  # whoever is asked may not be able to
            self._warn("the disk of the leader stands still", {"log_ends": written})
            self._tasks.spawn(self._lead_elsewhere())

    async def _lead_elsewhere(self) -> None:
        await self._membership.lead_elsewhere(0)

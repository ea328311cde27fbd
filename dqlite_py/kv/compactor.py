"""Background tasks of compaction."""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import Callable
from contextlib import aclosing
from typing import Protocol

from dqlite_py import errors
from dqlite_py.kv import hashkv, store
from dqlite_py.kv.commands import Command, CompactRows, Kind
from dqlite_py.kv.committed import CommittedReader
from dqlite_py.kv.compaction import STEP_BYTES, has_scattered
from dqlite_py.kv.machine import EtcdMachine
from dqlite_py.kv.superseded import superseded
from dqlite_py.loop.askers import ASKER
from dqlite_py.metrics.durations import Histogram
from dqlite_py.pb import rpc_pb2
from dqlite_py.replica.contract import ReplicaPort

FOUND_PAGES = 900  # that a step changes which need not look for its rows: no large commit
STEPS_AT_ONCE = 2  # one is executed while the last one is on its way to the other members
_RETRY_S = 1.0
LISTS_S = 60.0  # at most, for those that were being sent when a revision was compacted

LONGEST_INTERVAL_S = 3600.0
SAMPLES_AN_INTERVAL = 10
SHORTEST_LOOK_S = 0.01  # however short the period: nobody is served by a loop that never rests
REVISION_INTERVAL_S = 300.0

_DURATIONS_MS = tuple(100.0 * 2**power for power in range(14))  # etcd's bounds

logger = logging.getLogger(__name__)


class Compactor:
    """A leadership listener that deletes what a committed compact revision has made unreadable.

    It starts when a compact revision is applied or this member begins to lead, so a compaction
    that a former leader left unfinished goes on from its cursor.
    """

    def __init__(self, replica: ReplicaPort, machine: EtcdMachine) -> None:
        self._replica = replica
        self._machine = machine
        self._reader = CommittedReader(replica, machine)
        self._hashed = store.NEVER_COMPACTED  # up to here nothing is left to be done about hashes
        self._left_to_lists = store.NEVER_COMPACTED  # up to here they have had their time
        self._leading = False
        self._wake = asyncio.Event()
        machine.subscribe_compaction(self._wake.set)
        replica.add_leadership_listener(self)

    def leadership_started(self, term: int) -> None:  # noqa: ARG002 (the contract's shape)
        """Take over unfinished compactions."""
        self._leading = True
        self._hashed = store.NEVER_COMPACTED
        self._wake.set()

    def leadership_stopped(self) -> None:
        """Leave the rest to the next leader."""
        self._leading = False

    async def run(self) -> None:
        """Compact until cancelled."""
        ASKER.set(self)  # its reads are long, and have turns of their own
        while True:
            await self._wake.wait()
            self._wake.clear()
            while self._leading and self._pending():
                revision = self._machine.compact_revision
                if self._hashed < revision:
                    await self._remember_hash(revision)
                if self._left_to_lists < revision:
                    await self._machine.lists.end_below(revision, LISTS_S)
                    self._left_to_lists = revision
                if await self._has_scattered():
                    await self._delete_found(revision)
                async with asyncio.TaskGroup() as steps:
                    for _ in range(STEPS_AT_ONCE):
                        steps.create_task(self._delete(revision))

    def _pending(self) -> bool:
        return self._machine.compact_finished < self._machine.compact_revision

    async def _has_scattered(self) -> bool:
        try:
            return await self._reader.read(lambda view: has_scattered(view.session), inline=False)
        except (errors.OutcomeUnknown, errors.RequestRefused) as failure:
            logger.info("the history is not looked at: %s", failure)
            return False

    def _goes_on(self, revision: int) -> bool:
        """Whether there is something to delete, and no later revision has been compacted."""
        return self._leading and self._pending() and revision == self._machine.compact_revision

    async def _delete(self, revision: int) -> None:
        """Delete what a revision does not need, unless a later one is compacted meanwhile."""
        request = rpc_pb2.CompactionRequest(revision=revision)
        while self._goes_on(revision):
            await self._write(Command(Kind.COMPACT_STEP, request))

    async def _write(self, step: Command) -> bool:
        try:
            await self._replica.write(step)
        except (errors.OutcomeUnknown, errors.RequestRefused) as failure:
            # A step may be repeated: it starts from the cursor that the tables hold.
            logger.info("compaction step failed, will be repeated: %s", failure)
            await asyncio.sleep(_RETRY_S)
            return False
        return True

    async def _delete_found(self, revision: int) -> None:
        """Delete what a revision does not need, looked for before. Steps do what is left."""
        turns, is_whole = asyncio.Semaphore(STEPS_AT_ONCE), True

        async def delete(rows: CompactRows) -> None:
            nonlocal is_whole
            try:
                while not await self._write(Command(Kind.COMPACT_ROWS, rows)):
                    if not self._goes_on(revision):
                        is_whole = False
                        return
            finally:
                turns.release()

        async with (
            aclosing(superseded(self._reader, revision, FOUND_PAGES, STEP_BYTES)) as found,
            asyncio.TaskGroup() as steps,
        ):
            try:
                async for ids in found:
                    await turns.acquire()
                    if not self._goes_on(revision):
                        return
                    steps.create_task(delete(CompactRows(revision, ids, are_last=False)))
            except (errors.OutcomeUnknown, errors.RequestRefused) as failure:
                logger.info("the history is not looked at: %s", failure)
                return
        if is_whole and self._goes_on(revision):
            await turns.acquire()
            await delete(CompactRows(revision, (), are_last=True))

    async def _remember_hash(self, revision: int) -> None:
        """Store what HashKV answers at ``revision``, while all that it looks at is there."""
        try:
            found = await hashkv.hash_before(self._reader, revision)
            if found is not None:
                await self._replica.write(Command(Kind.COMPACT_HASH, found))
        except (errors.OutcomeUnknown, errors.RequestRefused) as failure:
            # The rows must go all the same.
            logger.warning("a hash is not remembered", extra={"reason": str(failure)})
        self._hashed = revision


# --- without being asked --------------------------------------------------------------------------
# Source: etcd 3.6. Every member keeps count, only the leader compacts, so that a new leader knows
# what an earlier one would have compacted.
class Policy(Protocol):
    """Decides what to compact; knows nothing of clusters."""

    @property
    def interval_s(self) -> float:
        """Time between two looks."""

    def sample(self, revision: int) -> None:
        """Take note of the store's revision, at the beginning of each interval."""

    def wanted(self, revision: int, now_s: float) -> int:
        """Return the revision to compact at, at the end of an interval on a leader; 0: none."""

    def compacted(self, revision: int, now_s: float) -> None:
        """That revision has been compacted, by whomever."""


class PeriodicPolicy:
    """Keeps the history of ``period_s``.

    The revision is sampled ten times an interval, which is the period or an hour if that is less.
    The first compaction comes after one whole period, later ones after each interval.
    """

    def __init__(self, period_s: float, now_s: float) -> None:
        self._interval_s = min(period_s, LONGEST_INTERVAL_S)
        self.interval_s = max(self._interval_s / SAMPLES_AN_INTERVAL, SHORTEST_LOOK_S)
        count = int(period_s / self.interval_s) + 1
        self._samples: deque[int] = deque(maxlen=count)
        self._wait_s = period_s
        self._last_s = now_s
        self._last_revision = 0

    def sample(self, revision: int) -> None:
        """Keep the samples of one period and one interval (etcd behaviour)."""
        self._samples.append(revision)

    def wanted(self, revision: int, now_s: float) -> int:  # noqa: ARG002 (the policy's shape)
        """Return the oldest sample, unless that was the last revision compacted."""
        oldest = self._samples[0]
        too_early = now_s - self._last_s < self._wait_s
        return 0 if too_early or oldest == self._last_revision else oldest

    def compacted(self, revision: int, now_s: float) -> None:
        """Wait for an interval from now on."""
        self._last_revision, self._last_s, self._wait_s = revision, now_s, self._interval_s


class RevisionPolicy:
    """Keeps the newest ``retention`` revisions; looks every five minutes."""

    interval_s = REVISION_INTERVAL_S

    def __init__(self, retention: int) -> None:
        self._retention = retention
        self._last_revision = 0

    def sample(self, revision: int) -> None:
        """What was is of no interest."""

    def wanted(self, revision: int, now_s: float) -> int:  # noqa: ARG002 (the policy's shape)
        """Return the revision below which nothing need be kept, unless it was the last one."""
        target = max(revision - self._retention, 0)
        return 0 if target == self._last_revision else target

    def compacted(self, revision: int, now_s: float) -> None:  # noqa: ARG002 (the policy's shape)
        """Take note of it."""
        self._last_revision = revision


class AutoCompactor:
    """Follows a policy; compacts while this member leads."""

    def __init__(
        self,
        replica: ReplicaPort,
        machine: EtcdMachine,
        policy: Policy,
        now_s: Callable[[], float],
    ) -> None:
        self._replica = replica
        self._machine = machine
        self._policy = policy
        self._now_s = now_s

    async def run(self) -> None:
        """Compact until cancelled."""
        policy = self._policy
        while True:
            policy.sample(self._machine.revision)
            await asyncio.sleep(policy.interval_s)
            if not self._replica.is_leader:
                continue
            revision = policy.wanted(self._machine.revision, self._now_s())
            if revision > 0:
                await self._compact(revision)

    async def _compact(self, revision: int) -> None:
        request = rpc_pb2.CompactionRequest(revision=revision)
        try:
            await self._replica.write(Command(Kind.COMPACT, request))
        except errors.Compacted:
            pass  # somebody else was faster
        except errors.DqliteError as failure:
            # The same revision is wanted again at the end of the next interval.
            logger.warning("auto compaction failed", extra={"reason": str(failure)})
            return
        else:
            logger.info("auto compaction", extra={"revision": revision})
        self._policy.compacted(revision, self._now_s())


# --- how long it takes ----------------------------------------------------------------------------
class CompactionTimes:
    """How long compactions take, from the committed request until nothing is left to delete."""

    def __init__(self, machine: EtcdMachine) -> None:
        self.duration_ms = Histogram(_DURATIONS_MS)
        self.last_ended_s = 0.0  # since 1970; 0: none has since the start
        self._machine = machine
        self._finished = machine.compact_finished
        self._begun: float | None = None
        machine.subscribe_compaction(self._moved)

    def _moved(self) -> None:
        machine = self._machine
        if machine.compact_finished > self._finished:
            self._finished = machine.compact_finished
            if self._begun is not None:  # otherwise it was found under way at the start
                self.duration_ms.observe((time.monotonic() - self._begun) * 1000)
                self._begun = None
            self.last_ended_s = time.time()
        if self._begun is None and machine.compact_revision > machine.compact_finished:
            self._begun = time.monotonic()

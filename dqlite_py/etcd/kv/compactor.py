"""Background tasks of compaction: deleting compacted rows, auto-compaction, and metrics."""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from dataclasses import dataclass
from typing import Protocol

from dqlite_py import errors
from dqlite_py.etcd.kv import hashkv, store
from dqlite_py.etcd.kv.commands import CompactRowsRequest, KvCommand, KvCommandKind
from dqlite_py.etcd.kv.committed_reader import CommittedReader
from dqlite_py.etcd.kv.compaction import MAX_STEP_BYTES, WriteLoadMeter, is_index_scan_cheaper
from dqlite_py.etcd.kv.machine import EtcdStateMachine
from dqlite_py.etcd.kv.superseded import superseded_row_batches
from dqlite_py.lib.loop.client_context import CURRENT_CLIENT
from dqlite_py.lib.metrics.histogram import Histogram
from dqlite_py.pb import rpc_pb2
from dqlite_py.replica.contract import ReplicaPort

MAX_STEP_PAGES = 225  # pages that one step may dirty if its rows were found by an index scan
STEPS_IN_FLIGHT = 2  # one step executes while the previous one is being replicated
_RETRY_DELAY_S = 1.0
MAX_PIN_WAIT_S = 60.0  # longest wait for range responses that were in progress at the compaction

MAX_COMPACTION_INTERVAL_S = 3600.0
SAMPLES_PER_INTERVAL = 10
MIN_SAMPLE_INTERVAL_S = 0.01  # lower bound, so that a tiny period cannot cause a busy loop
REVISION_POLICY_INTERVAL_S = 300.0

_DURATION_BUCKETS_MS = tuple(100.0 * 2**power for power in range(14))  # etcd's histogram buckets

logger = logging.getLogger(__name__)


class Compactor:
    """The leader's task that deletes the rows below the committed compact revision.

    It wakes when a compact revision is applied or this member becomes leader. A compaction that an
    earlier leader left unfinished resumes from the cursor stored in the database.
    """

    def __init__(self, replica: ReplicaPort, machine: EtcdStateMachine) -> None:
        self._replica = replica
        self._machine = machine
        self._reader = CommittedReader(replica, machine)
        # Storing the checksum has been attempted up to this compact revision.
        self._hashed_revision = store.NEVER_COMPACTED
        # The wait for pinned range reads is over up to this compact revision.
        self._unpinned_revision = store.NEVER_COMPACTED
        self._is_leader = False
        self._wake = asyncio.Event()
        machine.subscribe_compaction(self._wake.set)
        replica.add_leadership_listener(self)

    def leadership_started(self, term: int) -> None:  # noqa: ARG002 (required by the interface)
        """Resume any compaction that an earlier leader left unfinished."""
        self._is_leader = True
        self._hashed_revision = store.NEVER_COMPACTED
        self._wake.set()

    def leadership_stopped(self) -> None:
        """Stop deleting rows; the next leader continues the compaction."""
        self._is_leader = False

    async def run(self) -> None:
        """Delete compacted rows whenever this member is the leader, until cancelled."""
        CURRENT_CLIENT.set(self)  # schedule these long reads as a separate client
        while True:
            await self._wake.wait()
            self._wake.clear()
            while self._is_leader and self._has_pending_work():
                revision = self._machine.compact_revision
                if self._hashed_revision < revision:
                    await self._store_hash(revision)
                if self._unpinned_revision < revision:
                    await self._machine.range_pins.wait_for_release(revision, MAX_PIN_WAIT_S)
                    self._unpinned_revision = revision
                if await self._is_index_scan_cheaper():
                    await self._delete_by_index_scan(revision)
                async with asyncio.TaskGroup() as steps:
                    for _ in range(STEPS_IN_FLIGHT):
                        steps.create_task(self._run_cursor_steps(revision))

    def _has_pending_work(self) -> bool:
        return self._machine.finished_compact_revision < self._machine.compact_revision

    async def _is_index_scan_cheaper(self) -> bool:
        try:
            return await self._reader.read(lambda view: is_index_scan_cheaper(view.session), inline=False)
        except (errors.OutcomeUnknown, errors.RequestRefused) as failure:
            logger.info("cannot scan the key history for compaction: %s", failure)
            return False

    def _should_continue(self, revision: int) -> bool:
        """Return whether to keep deleting rows for the compaction at ``revision``.

        This is false once all rows are deleted, leadership is lost, or a later revision has been
        compacted.
        """
        return self._is_leader and self._has_pending_work() and revision == self._machine.compact_revision

    async def _run_cursor_steps(self, revision: int) -> None:
        """Delete the rows that are obsolete at ``revision``, in small steps and in row id order.

        This stops early if a later revision is compacted.
        """
        request = rpc_pb2.CompactionRequest(revision=revision)
        while self._should_continue(revision):
            await self._write(KvCommand(KvCommandKind.COMPACT_STEP, request))

    async def _write(self, step: KvCommand) -> bool:
        try:
            await self._replica.write(step)
        except (errors.OutcomeUnknown, errors.RequestRefused) as failure:
            # Retrying a step is safe, because it starts from the cursor stored in the database.
            logger.info("compaction step failed and will be retried: %s", failure)
            await asyncio.sleep(_RETRY_DELAY_S)
            return False
        return True

    async def _delete_by_index_scan(self, revision: int) -> None:
        """Delete a compaction's obsolete rows in batches, finding them by an index scan.

        The scan reads the SQL index on keys. If it fails or is interrupted, the ordinary compaction
        steps, which go through the table in row id order, delete the rest.
        """
        slots, is_complete = asyncio.Semaphore(STEPS_IN_FLIGHT), True

        async def delete(rows: CompactRowsRequest) -> None:
            nonlocal is_complete
            try:
                while not await self._write(KvCommand(KvCommandKind.COMPACT_ROWS, rows)):
                    if not self._should_continue(revision):
                        is_complete = False
                        return
            finally:
                slots.release()

        async with (
            aclosing(self._step_row_ids(revision)) as batches,
            asyncio.TaskGroup() as steps,
        ):
            try:
                async for ids in batches:
                    await slots.acquire()
                    if not self._should_continue(revision):
                        return
                    steps.create_task(delete(CompactRowsRequest(revision, ids, is_final=False)))
            except (errors.OutcomeUnknown, errors.RequestRefused) as failure:
                logger.info("cannot scan the key history for compaction: %s", failure)
                return
        if is_complete and self._should_continue(revision):
            await slots.acquire()
            await delete(CompactRowsRequest(revision, (), is_final=True))

    async def _step_row_ids(self, revision: int) -> AsyncGenerator[list[int], None]:
        """Yield the ids of the obsolete rows for each step. Under a heavy write load, a step has several batches."""
        load, ids, missing = WriteLoadMeter(), list[int](), 0
        async with aclosing(superseded_row_batches(self._reader, revision, MAX_STEP_PAGES, MAX_STEP_BYTES)) as batches:
            async for batch in batches:
                ids += batch
                missing = (missing or load.next_factor(self._machine.revision)) - 1
                if not missing:
                    yield ids
                    ids = []
        if ids:
            yield ids

    async def _store_hash(self, revision: int) -> None:
        """Compute and store the HashKV checksum at the compact revision ``revision``.

        This must happen before compaction deletes any of the rows that the checksum covers.
        """
        try:
            response = await hashkv.hash_at_compaction(self._reader, revision)
            if response is not None:
                await self._replica.write(KvCommand(KvCommandKind.COMPACT_HASH, response))
        except (errors.OutcomeUnknown, errors.RequestRefused) as failure:
            # Compaction proceeds without the hash.
            logger.warning(
                "cannot record the keyspace hash; compaction continues without it", extra={"reason": str(failure)}
            )
        self._hashed_revision = revision


# --- auto-compaction ------------------------------------------------------------------------------
# This follows etcd 3.6. Every member samples the revision but only the leader compacts, so a new
# leader knows what the previous one would have compacted.
class CompactionPolicy(Protocol):
    """Decides when to auto-compact and at which revision. It does no I/O."""

    @property
    def interval_s(self) -> float:
        """The time between two evaluations of the policy, in seconds."""

    def sample_revision(self, revision: int) -> None:
        """Record the store's current revision. Called every ``interval_s`` seconds on every member."""

    def target_revision(self, revision: int, now_s: float) -> int:
        """Return the revision to compact at, or 0 if no compaction is due.

        The leader calls this every ``interval_s`` seconds.
        """

    def record_compaction(self, revision: int, now_s: float) -> None:
        """Record that ``revision`` has been compacted, by this member or by a client."""


class PeriodicCompactionPolicy:
    """The auto-compaction policy that retains the history of the last ``period_s`` seconds.

    The first compaction happens after one full period. Later ones happen once per period, or once
    per hour if the period is longer. The revision is sampled ten times between two compactions.
    """

    def __init__(self, period_s: float, now_s: float) -> None:
        self._interval_s = min(period_s, MAX_COMPACTION_INTERVAL_S)
        self.interval_s = max(self._interval_s / SAMPLES_PER_INTERVAL, MIN_SAMPLE_INTERVAL_S)
        count = int(period_s / self.interval_s) + 1
        self._samples: deque[int] = deque(maxlen=count)
        self._wait_s = period_s
        self._last_s = now_s
        self._last_revision = 0

    def sample_revision(self, revision: int) -> None:
        """Record the current revision and drop samples older than the period."""
        self._samples.append(revision)

    def target_revision(self, revision: int, now_s: float) -> int:  # noqa: ARG002 (required by the interface)
        """Return the revision to compact at: the one that was current a retention period ago.

        Returns 0 if the next compaction is not due yet, or if that revision is already compacted.
        """
        oldest = self._samples[0]
        too_early = now_s - self._last_s < self._wait_s
        return 0 if too_early or oldest == self._last_revision else oldest

    def record_compaction(self, revision: int, now_s: float) -> None:
        """Record a compaction, and start the wait for the next one."""
        self._last_revision, self._last_s, self._wait_s = revision, now_s, self._interval_s


class RevisionCompactionPolicy:
    """The auto-compaction policy that retains the last ``retention`` revisions.

    It is evaluated every five minutes.
    """

    interval_s = REVISION_POLICY_INTERVAL_S

    def __init__(self, retention: int) -> None:
        self._retention = retention
        self._last_revision = 0

    def sample_revision(self, revision: int) -> None:
        """Do nothing: this policy needs no samples of earlier revisions."""

    def target_revision(self, revision: int, now_s: float) -> int:  # noqa: ARG002 (required by the interface)
        """Return the revision to compact at, which is ``retention`` below the current revision.

        Returns 0 if that revision is already compacted.
        """
        target = max(revision - self._retention, 0)
        return 0 if target == self._last_revision else target

    def record_compaction(self, revision: int, now_s: float) -> None:  # noqa: ARG002 (required by the interface)
        """Record the compacted revision so that it is not requested again."""
        self._last_revision = revision


@dataclass(eq=False)
class AutoCompactor:
    """The task that requests compactions according to a policy while this member is the leader."""

    replica: ReplicaPort
    machine: EtcdStateMachine
    policy: CompactionPolicy
    now_s: Callable[[], float]

    async def run(self) -> None:
        """Check the policy periodically and request each compaction that is due, until cancelled."""
        policy = self.policy
        while True:
            policy.sample_revision(self.machine.revision)
            await asyncio.sleep(policy.interval_s)
            if not self.replica.is_leader:
                continue
            revision = policy.target_revision(self.machine.revision, self.now_s())
            if revision > 0:
                await self._compact(revision)

    async def _compact(self, revision: int) -> None:
        request = rpc_pb2.CompactionRequest(revision=revision)
        try:
            await self.replica.write(KvCommand(KvCommandKind.COMPACT, request))
        except errors.Compacted:
            pass  # a client has already compacted this revision
        except errors.DqliteError as failure:
            # The policy is evaluated again after the next interval.
            logger.warning("auto compaction failed", extra={"reason": str(failure)})
            return
        else:
            logger.info("auto compaction started", extra={"revision": revision})
        self.policy.record_compaction(revision, self.now_s())


# --- metrics --------------------------------------------------------------------------------------
class CompactionMetrics:
    """Measures each compaction's duration, from its commit until its last row is deleted."""

    def __init__(self, machine: EtcdStateMachine) -> None:
        self.duration_ms = Histogram(_DURATION_BUCKETS_MS)
        # Unix time; 0 if no compaction has finished since the process started.
        self.last_ended_s = 0.0
        self._machine = machine
        self._finished = machine.finished_compact_revision
        self._started_s: float | None = None
        machine.subscribe_compaction(self._on_progress)

    def _on_progress(self) -> None:
        machine = self._machine
        if machine.finished_compact_revision > self._finished:
            self._finished = machine.finished_compact_revision
            # None if the compaction was in progress when the process started.
            if self._started_s is not None:
                self.duration_ms.observe((time.monotonic() - self._started_s) * 1000)
                self._started_s = None
            self.last_ended_s = time.time()
        if self._started_s is None and machine.compact_revision > machine.finished_compact_revision:
            self._started_s = time.monotonic()

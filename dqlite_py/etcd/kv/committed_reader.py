"""Reads of the key-value store that see only committed writes.

The leader executes writes before Raft has committed them, so its database can contain uncommitted
rows. Row ids grow with the revision, and the readers here ignore all ids above the committed
revision.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any, TypeVar

from dqlite_py import errors
from dqlite_py.etcd.kv import store
from dqlite_py.etcd.kv.machine import EtcdStateMachine
from dqlite_py.etcd.kv.store import META_COMPACT_STARTED, NEVER_COMPACTED, RevisionView
from dqlite_py.lib.loop.client_context import is_backpressured
from dqlite_py.lib.loop.promise import Promise
from dqlite_py.replica.contract import ReplicaPort, SqlConnection

T = TypeVar("T")
U = TypeVar("U")

_MAX_ATTEMPTS = 100
_RETRY_DELAY_S = 0.01

MAX_READS_PER_BATCH = 128  # about 2 ms on the event loop
BATCH_TIME_SLICE_S = 0.002  # a batch starts no further read after this time; values may be large
SLOW_BATCH_MAX_READS = 4  # if so few reads use up the time slice, the rest go to reader threads


class CompactedDuringRead(Exception):
    """A read cannot proceed, because compaction has deleted rows of the revision that it reads.

    This happens if compaction runs after the revision is chosen but before the read transaction
    begins.
    """


class CommittedReader:
    """Runs queries against the key-value store as of the committed revision."""

    def __init__(self, replica: ReplicaPort, machine: EtcdStateMachine) -> None:
        self._replica = replica
        self._machine = machine

    async def read(self, query: Callable[[RevisionView], T], *, inline: bool, gated: bool = False) -> T:
        """Run the function ``query`` on the committed key-value store, and return its result.

        ``query`` may run more than once, and its exceptions propagate. With ``inline`` it runs on
        the event loop, which suits queries of a few rows. Otherwise it runs on a reader thread.

        Set ``gated`` if ``query`` reads any table other than the key history. The other tables keep
        no old versions, so uncommitted writes cannot be filtered out of them. The flag makes the
        query run on the committed state of all tables.

        Raises RequestTimeout if the member cannot provide a consistent state.
        """
        for _ in range(_MAX_ATTEMPTS):
            if not self._machine.has_schema:
                # The cluster's first leader has been elected and is about to create the tables.
                await asyncio.sleep(_RETRY_DELAY_S)
                continue
            try:
                # Sample the revision before the read transaction begins, so that it has all its
                # rows.
                run = partial(self._run, query, self._machine.revision)
                if inline:
                    return self._replica.read_inline(run)
                read = self._replica.read_committed if gated else self._replica.read
                return await read(run)
            except errors.ReadInterrupted:
                inline = False  # a rollback holds the connections; wait for it on a reader thread
            except CompactedDuringRead:
                await asyncio.sleep(_RETRY_DELAY_S)
        raise errors.RequestTimeout

    def _run(self, query: Callable[[RevisionView], T], revision: int, session: SqlConnection) -> T:
        return query(self.open_view(revision, session))

    def open_view(self, revision: int, session: SqlConnection) -> RevisionView:
        """Return a view of the key-value store as of ``revision``, on the connection ``session``.

        The revision must have been committed before the connection's read transaction began.
        Otherwise the transaction might not see all rows of that revision. Raises
        CompactedDuringRead if compaction has deleted some of those rows.
        """
        # The compact revision is sampled after this first query has fixed the snapshot, so it
        # covers every row that the snapshot may lack. The value in the table describes this very
        # snapshot. It also covers the short time between installing a Raft snapshot and updating
        # the state machine.
        started = store.get_meta(session, META_COMPACT_STARTED, NEVER_COMPACTED)
        if started > revision:
            raise CompactedDuringRead
        compact_revision = max(started, self._machine.compact_revision)
        return RevisionView(session, store.first_row_id_after_revision(revision), revision, compact_revision)


async def gather_pair(first: Coroutine[Any, Any, T], second: Coroutine[Any, Any, U]) -> tuple[T, U]:
    """Run two coroutines concurrently and return both results.

    If either one fails, the other is cancelled and the error is raised as it is, not in a group.
    """
    try:
        async with asyncio.TaskGroup() as group:
            task = group.create_task(second)
            result = await first
    except BaseExceptionGroup as failures:
        raise failures.exceptions[0] from None
    return result, task.result()


# --- point reads ----------------------------------------------------------------------------------
ViewQuery = Callable[[RevisionView], Any]
_PendingRead = tuple[ViewQuery, Promise[Any], object | None]


class InlineReadUnavailable(Exception):
    """A read cannot run on the event loop right now; the caller must retry it on a reader thread."""


class PointReadBatcher:
    """Runs the single-key reads of one event loop iteration in one shared read transaction.

    Beginning a transaction, checking the compaction state and ending the transaction cost several
    times as much as reading one key. All reads of a batch see the revision that is committed when
    it runs.
    """

    def __init__(self, replica: ReplicaPort, machine: EtcdStateMachine, reader: CommittedReader) -> None:
        self._replica = replica
        self._machine = machine
        self._reader = reader
        self._pending: deque[_PendingRead] = deque()
        self._scheduled = False
        # Whether the last batch had several reads; if not, a read may run without waiting.
        self._is_batching = True

    def read(
        self,
        query: Callable[[RevisionView], T],
        promise: Promise[T],
        client: object | None = None,
        *,
        allow_inline: bool = False,
    ) -> None:
        """Queue ``query``, a read of a few rows, to run in a transaction shared with other reads.

        ``promise`` receives the result. If ``query`` raises RequestRefused, the promise fails with
        that error. In the following cases the promise fails with InlineReadUnavailable, and the
        caller must repeat the read on a reader thread:

        - The cached users and roles are stale. Otherwise ``query`` can check permissions against them.
        - The database is briefly unreadable, or the values are large.
        - ``client`` has too many unread responses.

        With ``allow_inline`` the query may run before this method returns. Do not set that flag
        while a log entry is being applied, because the committed revision may not have advanced
        yet.
        """
        self._pending.append((query, promise, client))
        if not self._scheduled:
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._run)
            if allow_inline and not self._is_batching:
                self._run_batch()

    def _run(self) -> None:
        self._scheduled = False
        # A read that ran inline has left the queue.
        self._is_batching = len(self._pending) > int(self._is_batching)
        self._run_batch()

    def _run_batch(self) -> None:
        waiting, batch = self._pending, []
        for _ in range(min(len(waiting), MAX_READS_PER_BATCH)):
            pending_read = waiting.popleft()
            _, promise, client = pending_read
            if promise.done():
                continue
            if is_backpressured(client):
                # The client must read earlier responses first.
                promise.set_exception(InlineReadUnavailable())
            else:
                batch.append(pending_read)
        if batch:
            self._resolve_batch(batch)
            for deliver in dict.fromkeys([promise.flush_callbacks for _, promise, _ in batch]):
                if deliver is not None:
                    deliver()
        if waiting and not self._scheduled:
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._run)

    def _resolve_batch(self, batch: Sequence[_PendingRead]) -> None:
        machine = self._machine
        try:
            if not machine.has_schema or machine.auth.fresh_state is None:
                raise InlineReadUnavailable
            # Sample the revision before the read transaction begins, so that it has all its rows.
            results = self._replica.read_inline(partial(self._execute, batch, machine.revision))
        except Exception as error:  # every read of the batch gets this error
            is_transient = isinstance(error, errors.ReadInterrupted | CompactedDuringRead)
            for _, promise, _ in batch:
                promise.set_exception(InlineReadUnavailable() if is_transient else error)
            return
        left = batch[len(results) :]
        if len(results) > SLOW_BATCH_MAX_READS:
            self._pending.extendleft(reversed(left))
        else:  # the values are large: let the read scheduler run the rest on reader threads
            for _, promise, _ in left:
                promise.set_exception(InlineReadUnavailable())
        for promise, value, refusal in results:
            if refusal is None:
                promise.set_result(value)
            else:
                promise.set_exception(refusal)

    def _execute(
        self, batch: Sequence[_PendingRead], revision: int, session: SqlConnection
    ) -> list[tuple[Promise[Any], Any, Any]]:
        """Run the queued reads until ``BATCH_TIME_SLICE_S`` has passed, and return their outcomes.

        At least one read is run. Each outcome is a tuple of the read's promise, its result and its
        error.
        """
        now_s = asyncio.get_running_loop().time
        end_s, busy_until_s = now_s() + BATCH_TIME_SLICE_S, time.thread_time() + BATCH_TIME_SLICE_S
        view = self._reader.open_view(revision, session)
        results: list[tuple[Promise[Any], Any, Any]] = []
        for query, promise, _ in batch:
            try:
                results.append((promise, query(view), None))
            except errors.RequestRefused as refusal:
                results.append((promise, None, refusal))
            # Wall time is cheaper to read than CPU time, but it also advances while other processes
            # run.
            if now_s() > end_s and time.thread_time() > busy_until_s:
                break
        return results

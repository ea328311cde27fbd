"""Reads of the key-value store at the committed revision, which ignore uncommitted writes.

On the leader the database also contains speculation, that is, batches that are executed but not yet
committed. The readers here exclude those rows by their ids.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any, TypeVar

from dqlite_py import errors
from dqlite_py.kv import store
from dqlite_py.kv.machine import EtcdMachine
from dqlite_py.kv.store import COMPACT_STARTED, NEVER_COMPACTED, View
from dqlite_py.loop.answers import Answer
from dqlite_py.loop.askers import is_behind
from dqlite_py.replica.contract import ReplicaPort, Session

T = TypeVar("T")
U = TypeVar("U")

_ATTEMPTS = 100
_PAUSE_S = 0.01

MOST_TOGETHER = 128  # about 2 ms on the event loop
TURN_S = 0.002  # a batch starts no further read after this time; values may be large
FEW = 4  # if so few reads use up the time slice, the rest go to reader threads


class Overtaken(Exception):
    """Compaction deleted rows of the chosen revision before the read transaction began."""


class CommittedReader:
    """Runs queries against the key-value store as of the committed revision."""

    def __init__(self, replica: ReplicaPort, machine: EtcdMachine) -> None:
        self._replica = replica
        self._machine = machine

    async def read(self, query: Callable[[View], T], *, inline: bool, gated: bool = False) -> T:
        """Run ``query`` on the committed state and return its result; its exceptions propagate.

        With ``inline`` the query runs on the event loop, which suits queries of a few rows. Use
        ``gated`` for a query that reads tables other than ``revisions``: they keep no old versions,
        so the read must wait until the database contains no speculation. The query may run more
        than once. Raises RequestTimeout if the member cannot provide a consistent state.
        """
        for _ in range(_ATTEMPTS):
            if not self._machine.has_schema:
                # The cluster's first leader has been elected and is about to create the tables.
                await asyncio.sleep(_PAUSE_S)
                continue
            try:
                # Sample the revision before the read transaction begins, so that it has all its
                # rows.
                run = partial(self._run, query, self._machine.revision)
                if inline:
                    return self._replica.read_now(run)
                read = self._replica.read_gated if gated else self._replica.read
                return await read(run)
            except errors.ReadInterrupted:
                inline = False  # a rollback holds the connections; wait for it on a reader thread
            except Overtaken:
                await asyncio.sleep(_PAUSE_S)
        raise errors.RequestTimeout

    def _run(self, query: Callable[[View], T], revision: int, session: Session) -> T:
        return query(self.view(revision, session))

    def view(self, revision: int, session: Session) -> View:
        """Return a view of ``revision``, which must have been sampled before ``session`` began.

        Raises CompactedDuringRead if compaction has deleted rows of that revision.
        """
        # The compact revision is sampled after this first query has fixed the snapshot, so it
        # covers every row that the snapshot may lack. The value in the table describes this very
        # snapshot. It also covers the short time between installing a Raft snapshot and updating
        # the state machine.
        started = store.get_meta(session, COMPACT_STARTED, NEVER_COMPACTED)
        if started > revision:
            raise Overtaken
        compact_revision = max(started, self._machine.compact_revision)
        return View(session, store.bound(revision), revision, compact_revision)


async def both(one: Coroutine[Any, Any, T], other: Coroutine[Any, Any, U]) -> tuple[T, U]:
    """Run two coroutines concurrently and return both results.

    If either one fails, the other is cancelled and the error is raised as it is, not in a group.
    """
    try:
        async with asyncio.TaskGroup() as group:
            beside = group.create_task(other)
            found = await one
    except BaseExceptionGroup as failures:
        raise failures.exceptions[0] from None
    return found, beside.result()


# --- point reads ----------------------------------------------------------------------------------
Query = Callable[[View], Any]
_Asked = tuple[Query, Answer[Any], object | None]


class NotNow(Exception):
    """A read cannot run on the event loop right now; the caller must use the general read path."""


class PointReads:
    """Runs the single-key reads of one event loop iteration in one shared read transaction.

    Beginning a transaction, checking the compaction state and ending the transaction cost several
    times as much as reading one key. All reads of a batch see the revision that is committed when
    it runs.
    """

    def __init__(self, replica: ReplicaPort, machine: EtcdMachine, reader: CommittedReader) -> None:
        self._replica = replica
        self._machine = machine
        self._reader = reader
        self._waiting: deque[_Asked] = deque()
        self._scheduled = False
        # Whether the last batch had several reads; if not, a read may run without waiting.
        self._crowd = True

    def read(
        self,
        query: Callable[[View], T],
        answer: Answer[T],
        asker: object | None = None,
        *,
        at_once: bool = False,
    ) -> None:
        """Queue ``query``, and resolve ``promise`` with its result or the RequestRefused it raises.

        The query must touch only a few rows, and is not authorized. The promise therefore fails
        with InlineReadUnavailable if authentication is on. It also does so if the database is
        briefly unreadable, if the values are large, or if ``client`` has too many unread responses.

        With ``allow_inline`` the query may run before this method returns. Do not set it in a
        callback that runs while an entry is being applied, because the committed revision may not
        have advanced yet.
        """
        self._waiting.append((query, answer, asker))
        if not self._scheduled:
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._run)
            if at_once and not self._crowd:
                self._work_off()

    def _run(self) -> None:
        self._scheduled = False
        # A read that ran inline has left the queue.
        self._crowd = len(self._waiting) > int(self._crowd)
        self._work_off()

    def _work_off(self) -> None:
        waiting, taken = self._waiting, []
        for _ in range(min(len(waiting), MOST_TOGETHER)):
            asked = waiting.popleft()
            _, answer, asker = asked
            if answer.done():
                continue
            if is_behind(asker):  # backpressure: the client must read earlier responses first
                answer.set_exception(NotNow())
            else:
                taken.append(asked)
        if taken:
            self._answer(taken)
            for deliver in {answer.deliver for _, answer, _ in taken}:
                if deliver is not None:
                    deliver()
        if waiting and not self._scheduled:
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._run)

    def _answer(self, taken: Sequence[_Asked]) -> None:
        machine = self._machine
        try:
            if not (machine.has_schema and machine.auth.is_off):
                raise NotNow
            # Sample the revision before the read transaction begins, so that it has all its rows.
            found = self._replica.read_now(partial(self._execute, taken, machine.revision))
        except Exception as error:  # every read of the batch gets this error
            fleeting = isinstance(error, errors.ReadInterrupted | Overtaken)
            for _, answer, _ in taken:
                answer.set_exception(NotNow() if fleeting else error)
            return
        left = taken[len(found) :]
        if len(found) > FEW:
            self._waiting.extendleft(reversed(left))
        else:  # the values are large: let the read scheduler run the rest on reader threads
            for _, answer, _ in left:
                answer.set_exception(NotNow())
        for answer, value, refusal in found:
            if refusal is None:
                answer.set_result(value)
            else:
                answer.set_exception(refusal)

    def _execute(
        self, taken: Sequence[_Asked], revision: int, session: Session
    ) -> list[tuple[Answer[Any], Any, Any]]:
        """Run at least one read of the batch, and as many more as fit in the time slice."""
        now_s = asyncio.get_running_loop().time
        end_s, busy_until_s = now_s() + TURN_S, time.thread_time() + TURN_S
        view = self._reader.view(revision, session)
        found: list[tuple[Answer[Any], Any, Any]] = []
        for query, answer, _ in taken:
            try:
                found.append((answer, query(view), None))
            except errors.RequestRefused as refusal:
                found.append((answer, None, refusal))
            # Wall time is cheaper to read than CPU time, but it also advances while other processes
            # run.
            if now_s() > end_s and time.thread_time() > busy_until_s:
                break
        return found

"""Reading the store at the committed revision, whatever the leader speculates meanwhile."""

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

MOST_TOGETHER = 128  # about two milliseconds of the event loop, then others have their turn
TURN_S = 0.002  # after which no other is begun: values may be large
FEW = 4  # reads that fill a turn are long ones


class Overtaken(Exception):
    """Compaction took rows of the revision chosen before the snapshot was fixed."""


class CommittedReader:
    """Runs queries on views of the committed revision."""

    def __init__(self, replica: ReplicaPort, machine: EtcdMachine) -> None:
        self._replica = replica
        self._machine = machine

    async def read(self, query: Callable[[View], T], *, inline: bool, gated: bool = False) -> T:
        """Run ``query`` on the committed state; what it raises is passed on.

        ``inline`` runs it on the event loop, for queries of a few rows. ``gated`` is for queries
        that look at more than keys, of which there are no old versions. A query may run more than
        once. Raises RequestTimeout if the member cannot offer a consistent state.
        """
        for _ in range(_ATTEMPTS):
            if not self._machine.has_schema:
                # The cluster's first leader has been elected and is about to make the tables.
                await asyncio.sleep(_PAUSE_S)
                continue
            try:
                # Sampled before any snapshot is fixed, so that it is surely within it.
                run = partial(self._run, query, self._machine.revision)
                if inline:
                    return self._replica.read_now(run)
                read = self._replica.read_gated if gated else self._replica.read
                return await read(run)
            except errors.ReadInterrupted:
                inline = False  # a rollback has the connections; a reader thread waits for it
            except Overtaken:
                await asyncio.sleep(_PAUSE_S)
        raise errors.RequestTimeout

    def _run(self, query: Callable[[View], T], revision: int, session: Session) -> T:
        return query(self.view(revision, session))

    def view(self, revision: int, session: Session) -> View:
        """Return ``revision``, sampled before ``session`` began, as that session sees it.

        Raises Overtaken if compaction has taken some of its rows.
        """
        # A compact revision sampled after the snapshot was fixed covers every row it may lack. The
        # table tells what this very snapshot may lack, which also covers the moment between
        # installing another member's snapshot and hearing of it.
        started = store.get_meta(session, COMPACT_STARTED, NEVER_COMPACTED)
        if started > revision:
            raise Overtaken
        compact_revision = max(started, self._machine.compact_revision)
        return View(session, store.bound(revision), revision, compact_revision)


async def both(one: Coroutine[Any, Any, T], other: Coroutine[Any, Any, U]) -> tuple[T, U]:
    """Return what both come to; if one fails the other is given up, and its error is passed on."""
    try:
        async with asyncio.TaskGroup() as group:
            beside = group.create_task(other)
            found = await one
    except BaseExceptionGroup as failures:
        raise failures.exceptions[0] from None
    return found, beside.result()


# --- single keys ----------------------------------------------------------------------------------
Query = Callable[[View], Any]
_Asked = tuple[Query, Answer[Any], object | None]


class NotNow(Exception):
    """The state is not at hand in this moment: read in the way that can wait."""


class PointReads:
    """Answers queries that came in one turn of the event loop in one read transaction.

    To begin a transaction, to look at what compaction has taken and to end it costs several times
    what one key does. All who wait are read for together, at the revision that is committed then.
    """

    def __init__(self, replica: ReplicaPort, machine: EtcdMachine, reader: CommittedReader) -> None:
        self._replica = replica
        self._machine = machine
        self._reader = reader
        self._waiting: deque[_Asked] = deque()
        self._scheduled = False
        self._crowd = True  # whether others came with the last: a lone one is answered at once

    def read(
        self,
        query: Callable[[View], T],
        answer: Answer[T],
        asker: object | None = None,
        *,
        at_once: bool = False,
    ) -> None:
        """Give what ``query`` returns of the committed state, or the RequestRefused it raises.

        It touches a few rows at most, and nobody may be asked for his permission: the answer is
        NotNow if users have been turned on, the database can not be read for the moment, the
        values are large, or ``asker`` leaves too many answers untaken.

        ``at_once`` is for callers that are not called back while an entry is applied: then the
        committed revision may still be the one before.
        """
        self._waiting.append((query, answer, asker))
        if not self._scheduled:
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._run)
            if at_once and not self._crowd:
                self._work_off()

    def _run(self) -> None:
        self._scheduled = False
        self._crowd = len(self._waiting) > int(self._crowd)  # a lone one is not here any more
        self._work_off()

    def _work_off(self) -> None:
        waiting, taken = self._waiting, []
        for _ in range(min(len(waiting), MOST_TOGETHER)):
            asked = waiting.popleft()
            _, answer, asker = asked
            if answer.done():
                continue
            if is_behind(asker):  # its client must take other answers first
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
            # Sampled before the snapshot is fixed, so that it is surely within it.
            found = self._replica.read_now(partial(self._execute, taken, machine.revision))
        except Exception as error:  # it is the answer of all
            fleeting = isinstance(error, errors.ReadInterrupted | Overtaken)
            for _, answer, _ in taken:
                answer.set_exception(NotNow() if fleeting else error)
            return
        left = taken[len(found) :]
        if len(found) > FEW:
            self._waiting.extendleft(reversed(left))
        else:  # for large values: to where connections take turns, on threads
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
        """Read for one at least, and for all if that takes no longer than a turn."""
        now_s = asyncio.get_running_loop().time
        end_s, busy_until_s = now_s() + TURN_S, time.thread_time() + TURN_S
        view = self._reader.view(revision, session)
        found: list[tuple[Answer[Any], Any, Any]] = []
        for query, answer, _ in taken:
            try:
                found.append((answer, query(view), None))
            except errors.RequestRefused as refusal:
                found.append((answer, None, refusal))
            # The clock is quicker to read, but goes on while other processes have the processor.
            if now_s() > end_s and time.thread_time() > busy_until_s:
                break
        return found

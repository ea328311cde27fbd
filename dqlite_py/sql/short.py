"""Queries that are answered on the event loop, because that takes less time than to ask a thread.

Nobody can tell from its text whether a query is short. So each proves it on a reader's thread
before, for each database and again when that has doubled, and loses that trust if it takes long on
the loop, where SQLite ends it after half a millisecond of work and refuses large values. What is
not as nearly always is left to the threads, too.

A query that is slow on the loop all the same, for example because SQLite has to parse a large new
schema, sends all queries to the threads for a multiple of the time that it took.
"""

from __future__ import annotations

import asyncio
import resource
import time
from collections import deque
from collections.abc import Awaitable, Callable
from functools import lru_cache, partial
from typing import Any, Final, NamedTuple

import msgpack

from dqlite_py.errors import DqliteError
from dqlite_py.loop.answers import Answer
from dqlite_py.loop.askers import ASKER, is_behind
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.replica import Replica
from dqlite_py.sql import reads, values
from dqlite_py.sql.limits import Work
from dqlite_py.sqlite.statements import ANYBODYS, look
from dqlite_py.sqlite.touched import Tables

TURN_S: Final = 0.002  # of the event loop, after which no other query is begun
ASKED_S: Final = 0.0005  # of work, which SQLite ends then: as much as it may be if it has asked
SLOW_S: Final = 0.002  # of one query: its pages may have come from the disk
PROOFS: Final = 1  # short runs on a thread before the first one on the loop
PROOFS_AGAIN: Final = 100  # after one that was not short there
KNOWN_MAX: Final = 1024  # texts
THREAD: Final = getattr(resource, "RUSAGE_THREAD", resource.RUSAGE_SELF)  # the former is Linux's
TEXT_MAX: Final = 4096  # characters
STATEMENT_BYTES_MAX: Final = 64 << 10  # decoding the parameters takes time too
MEASURING_S: Final = 10.0  # of CPU time after a slow query; always would cost a system call each
BACKOFF_FACTOR: Final = 50  # so slow queries take 2% of the loop


class NotNow(Exception):
    """A thread has to see to it."""


class _Asked(NamedTuple):
    request: pb.QueryRequest
    answer: Answer[pb.QueryResponse]
    passed: Answer[None] | None  # the round that confirms the leader, if the read waits for one
    asker: object | None


class _Text:
    """What is known of the time that a query takes."""

    __slots__ = ("magnitude", "proofs")

    def __init__(self) -> None:
        self.proofs = PROOFS  # that it still owes
        self.magnitude = -1  # of its database, then


class ShortQueries:
    """Runs them, in a turn of the loop after that in which they were asked. Event loop only."""

    def __init__(
        self, replica: Replica, now_s: Callable[[], float], is_open: Callable[[], bool]
    ) -> None:
        """``is_open`` tells whether anybody may read."""
        self._replica = replica
        self._is_open = is_open
        self._now_s = now_s
        self._texts: dict[tuple[str, str], _Text] = {}  # by database; the latest last
        self._waiting: deque[_Asked] = deque()
        self._scheduled = False
        self._runs_long = False
        self._work: Work | None = None  # of the one that runs, if that is not over at once
        self._blocks_read = 0
        self._backoff_until_s = self._measures_until_s = 0.0
        self._taken_s = self._looked_s = 0.0  # of the loop by answers at once, lately
        self._pack: Callable[[Any], bytes] = msgpack.Packer().pack

    def proved(self, request: pb.QueryRequest) -> None:
        """A query has been short on a reader's thread."""
        texts, key = self._texts, (request.database, request.statement.sql)
        if len(key[1]) > TEXT_MAX or "data_version" in key[1].lower():
            return  # this path does not pass the version to SQLite
        known = texts.pop(key, None) or _Text()
        self._look_at_size(known, request.database)
        known.proofs = max(0, known.proofs - 1)
        texts[key] = known
        if len(texts) > KNOWN_MAX:
            del texts[next(iter(texts))]

    def _look_at_size(self, known: _Text, name: str) -> None:
        """Want new proofs if the database has doubled: count(*) takes as long as it is large."""
        magnitude = self._replica.databases.size_bytes(name).bit_length()
        if magnitude != known.magnitude:
            known.magnitude, known.proofs = magnitude, max(PROOFS, known.proofs)

    def takes(self, request: pb.QueryRequest) -> bool:
        """Tell whether a query may be asked here."""
        name = request.database
        known = self._texts.get((name, request.statement.sql))
        if known is None or not request.packs_rows or request.max_rows or request.more:
            return False
        if request.connection.qualify_columns:  # only a reader's thread does that
            return False
        self._look_at_size(known, name)
        return not known.proofs

    def now(self, request: pb.QueryRequest) -> bytes | None:
        """Return the encoded answer to a query of what is here; None if it has to wait its turn.

        Those that work so long that SQLite asks whether to go on have half of the loop's time.
        """
        now_s = self._now_s()
        self._taken_s = max(0.0, self._taken_s - (now_s - self._looked_s) / 2)
        self._looked_s = now_s
        if self._taken_s > TURN_S or not self.takes(request) or is_behind(ASKER.get()):
            return None
        found = self._run_now(request, now_s)
        if self._work is not None:
            self._taken_s += ASKED_S
        if found is None:
            return None
        (head, rows), newest = found
        rest: bytes = pb.QueryResponse(version=2 * newest, packed_rows=rows).SerializeToString()
        return head + rest

    def _run_now(
        self, request: pb.QueryRequest, began_s: float
    ) -> tuple[tuple[bytes, bytes], int] | None:
        """Return the encoded head of the answer, its packed rows and what they rest on."""
        if began_s < self._backoff_until_s:
            return None
        self._runs_long, self._work = False, None
        cpu_s = time.thread_time() if began_s < self._measures_until_s else None
        found = self._replica.databases.read_now(request.database, partial(self._look, request))
        # Time alone says nothing: other processes may have had the processor.
        is_slow = self._now_s() - began_s > SLOW_S
        if is_slow:
            self._measures_until_s = self._now_s() + MEASURING_S
            if cpu_s is not None and (used_s := time.thread_time() - cpu_s) > SLOW_S:
                self._backoff_until_s = began_s + BACKOFF_FACTOR * used_s
                self._measures_until_s += BACKOFF_FACTOR * used_s
        if self._runs_long or (is_slow and self._has_read_disk()):
            known = self._texts.get((request.database, request.statement.sql))
            if known is not None:
                known.proofs = PROOFS_AGAIN
        return None if found is None or found[0] is None else (found[0], found[1])

    def ask(
        self,
        request: pb.QueryRequest,
        passed: Answer[None] | None,
        otherwise: Callable[[], Awaitable[pb.QueryResponse]],
    ) -> Answer[pb.QueryResponse]:
        """Return the answer to come; ``otherwise`` brings it if a thread has to.

        With ``passed`` the query runs while the others are asked who leads. What it has found
        counts if the database is the same when they have answered: it could have run then.
        """
        answer: Answer[pb.QueryResponse] = Answer()
        answer.otherwise((NotNow,), otherwise)
        self._waiting.append(_Asked(request, answer, passed, ASKER.get()))
        self._schedule()
        return answer

    def _schedule(self) -> None:
        if not self._scheduled:
            self._scheduled = True
            loop = asyncio.get_running_loop()
            if self._waiting[0].passed is None:
                loop.call_soon(self._run)
            else:  # what asks the others leaves at the end of the next turn
                loop.call_soon(loop.call_soon, self._run)

    def _run(self) -> None:
        self._scheduled = False
        end_s = self._now_s() + TURN_S
        waiting = self._waiting
        for _ in range(len(waiting)):
            asked = waiting.popleft()
            if not asked.answer.done():
                self._serve(asked)
            if self._now_s() > end_s:
                break
        if waiting:
            self._schedule()

    def _serve(self, asked: _Asked) -> None:
        request, answer, passed, asker = asked
        if is_behind(asker):  # its client must take other answers first
            answer.set_exception(NotNow())
            return
        databases, name = self._replica.databases, request.database
        try:
            found = self._run_now(request, self._now_s())
        except DqliteError as error:
            answer.set_exception(error)
            return
        if found is None:
            answer.set_exception(NotNow())
            return
        (head, rows), newest = found
        response = pb.QueryResponse.FromString(head)
        response.packed_rows, response.version = rows, 2 * newest
        if passed is None:
            _give(answer, response)
            return

        def confirmed(_: Answer[None]) -> None:
            if answer.done():
                return
            if passed.error is not None:
                _give(answer, passed.error)
            else:
                # This member may have learned meanwhile that not everybody may read any more.
                same = databases.newest(name) == newest and self._is_open()
                _give(answer, response if same else NotNow())

        passed.add_done_callback(confirmed)

    def _has_read_disk(self) -> bool:
        """Tell whether this thread has waited for a disk since the last question."""
        before, self._blocks_read = self._blocks_read, resource.getrusage(THREAD).ru_inblock
        return self._blocks_read != before

    def _look(self, request: pb.QueryRequest, session: object) -> tuple[bytes, bytes] | None:
        statement = request.statement
        if len(statement.parameters) > 1:
            return None
        self._runs_long = True  # unless it comes to a short answer
        if statement.ByteSize() > STATEMENT_BYTES_MAX:
            return None
        runs = values.parameters(statement)
        state = values.state(request.connection) if request.HasField("connection") else ANYBODYS
        found = look(session, statement.sql, runs[0] if runs else (), state, is_late=self._is_late)
        if found is None:  # SQLite has refused it, as it may again, and a thread finds out why
            return None
        packed = self._pack(found.rows)
        if len(packed) > reads.SHORT_BYTES:
            return None
        self._runs_long = False
        return _head(found.columns, found.reads), packed

    def _is_late(self) -> bool:
        if self._work is None:  # most queries end before SQLite asks
            self._work = Work(0, SLOW_S)
            self._work.begin()
        return self._work.is_over()


def _give(answer: Answer[pb.QueryResponse], given: pb.QueryResponse | BaseException) -> None:
    if isinstance(given, BaseException):
        answer.set_exception(given)
    else:
        answer.set_result(given)
    if answer.deliver is not None:
        answer.deliver()


@lru_cache(maxsize=256)
def _head(columns: tuple[tuple[str, str | None, *tuple[None, ...]], ...], reads: Tables) -> bytes:
    """Return what all answers to a query share; to make it takes longer than to find a row."""
    described = [(name, declared or "") for name, declared, *_ in columns]
    response = pb.QueryResponse(columns=values.columns(described), tables=values.tables(reads))
    encoded: bytes = response.SerializeToString()
    return encoded

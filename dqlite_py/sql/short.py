"""The fast path that runs short queries inline on the event loop, to avoid a thread handoff.

The text of a query does not show whether it is short. So each query must first pass a trial run on
a reader thread, once per database and again whenever that database has doubled in size. It loses
its eligibility if it runs long on the event loop, where SQLite stops it after about half a
millisecond and refuses large values. Unusual requests always go to the reader threads.

A query can still be slow on the event loop, for example when SQLite has to parse a large new
schema. All queries then go to the threads for a multiple of the time that it took.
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

TURN_S: Final = 0.002  # after this, no further query starts in the same iteration
ASKED_S: Final = 0.0005  # charged if a query reaches the progress handler
SLOW_S: Final = 0.002  # a slower query may have read its pages from the disk
PROOFS: Final = 1  # short runs on a thread before the first inline run
PROOFS_AGAIN: Final = 100
KNOWN_MAX: Final = 1024
THREAD: Final = getattr(resource, "RUSAGE_THREAD", resource.RUSAGE_SELF)  # for non-Linux
TEXT_MAX: Final = 4096
STATEMENT_BYTES_MAX: Final = 64 << 10  # decoding the parameters takes time too
# CPU time is measured for this long after a slow query; it costs a system call per query.
MEASURING_S: Final = 10.0
BACKOFF_FACTOR: Final = 50  # limits slow queries to 2% of the event loop's time


class NotNow(Exception):
    """The query cannot run inline on the event loop and must be sent to a reader thread."""


class _Asked(NamedTuple):
    request: pb.QueryRequest
    answer: Answer[pb.QueryResponse]
    passed: Answer[None] | None  # the read barrier, if the read is linearizable
    asker: object | None


class _Text:
    """The state that decides whether one SQL text may run inline on one database."""

    __slots__ = ("magnitude", "proofs")

    def __init__(self) -> None:
        self.proofs = PROOFS
        self.magnitude = -1  # bit length of the database's size at the last check


class ShortQueries:
    """The runner of short queries on the event loop. Event loop only.

    ``try_run_now`` runs a query immediately. ``submit`` queues it for a later iteration of the
    loop.
    """

    def __init__(
        self, replica: Replica, now_s: Callable[[], float], is_open: Callable[[], bool]
    ) -> None:
        """``is_auth_off`` returns whether authentication is off, so that every client may read."""
        self._replica = replica
        self._is_open = is_open
        self._now_s = now_s
        # Keyed by database and SQL text, with the most recently used last.
        self._texts: dict[tuple[str, str], _Text] = {}
        self._waiting: deque[_Asked] = deque()
        self._scheduled = False
        self._runs_long = False
        self._work: Work | None = None  # for the running query; created lazily
        self._blocks_read = 0
        self._backoff_until_s = self._measures_until_s = 0.0
        self._taken_s = self._looked_s = 0.0  # recent loop time used by try_run_now
        self._pack: Callable[[Any], bytes] = msgpack.Packer().pack

    def proved(self, request: pb.QueryRequest) -> None:
        """Record that a query has finished quickly on a reader thread, which is its trial run."""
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
        """Require a new trial run if the database has doubled, because count(*) grows with it."""
        magnitude = self._replica.databases.size_bytes(name).bit_length()
        if magnitude != known.magnitude:
            known.magnitude, known.proofs = magnitude, max(PROOFS, known.proofs)

    def takes(self, request: pb.QueryRequest) -> bool:
        """Return whether a query may run inline on the event loop."""
        name = request.database
        known = self._texts.get((name, request.statement.sql))
        if known is None or not request.packs_rows or request.max_rows or request.more:
            return False
        if request.connection.qualify_columns:  # only the reader threads implement this
            return False
        self._look_at_size(known, name)
        return not known.proofs

    def now(self, request: pb.QueryRequest) -> bytes | None:
        """Run a local read immediately and return the encoded response, or None if it must wait.

        Queries that run long enough to reach SQLite's progress handler may use at most half of the
        event loop's time this way.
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
        """Return the encoded response header and rows, and the log index that the query read.

        Return None if the query needs a reader thread.
        """
        if began_s < self._backoff_until_s:
            return None
        self._runs_long, self._work = False, None
        cpu_s = time.thread_time() if began_s < self._measures_until_s else None
        found = self._replica.databases.read_now(request.database, partial(self._look, request))
        # Wall time alone proves nothing, because other processes may have had the CPU.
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
        """Queue a query and return a promise of its response.

        ``fallback`` produces the response if the query needs a reader thread. With ``barrier``, the
        query runs while the quorum round is still in flight. Its result is valid if the database is
        unchanged when the barrier completes, because the query could then have run at that moment.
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
            else:  # the barrier's messages are sent at the end of the next iteration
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
        if is_behind(asker):  # the client has a backlog of unsent responses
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
                # Authentication may have been enabled while the barrier was in flight.
                same = databases.newest(name) == newest and self._is_open()
                _give(answer, response if same else NotNow())

        passed.add_done_callback(confirmed)

    def _has_read_disk(self) -> bool:
        """Return whether this thread has read from a disk since the previous call."""
        before, self._blocks_read = self._blocks_read, resource.getrusage(THREAD).ru_inblock
        return self._blocks_read != before

    def _look(self, request: pb.QueryRequest, session: object) -> tuple[bytes, bytes] | None:
        statement = request.statement
        if len(statement.parameters) > 1:
            return None
        self._runs_long = True  # reset below if the result is short
        if statement.ByteSize() > STATEMENT_BYTES_MAX:
            return None
        runs = values.parameters(statement)
        state = values.state(request.connection) if request.HasField("connection") else ANYBODYS
        found = look(session, statement.sql, runs[0] if runs else (), state, is_late=self._is_late)
        if found is None:  # SQLite failed the query; a reader thread reports the reason
            return None
        packed = self._pack(found.rows)
        if len(packed) > reads.SHORT_BYTES:
            return None
        self._runs_long = False
        return _head(found.columns, found.reads), packed

    def _is_late(self) -> bool:
        if self._work is None:  # most queries finish before the progress handler runs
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
    """Return the encoded columns and tables of a response.

    Encoding costs more than a row lookup.
    """
    described = [(name, declared or "") for name, declared, *_ in columns]
    response = pb.QueryResponse(columns=values.columns(described), tables=values.tables(reads))
    encoded: bytes = response.SerializeToString()
    return encoded

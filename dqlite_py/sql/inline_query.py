"""The fast path that runs short queries inline on the event loop, to avoid a thread handoff.

The text of a query does not show whether it is short. So each query must first finish quickly on a
reader thread (a trial run), once per database and again whenever that database has doubled in size.
On the event loop, SQLite stops a query after about half a millisecond and refuses large values.
Such a query goes back to the reader threads until it has passed further trial runs. Requests with
uncommon options always go to the reader threads.

A query can still stall the event loop, for example when SQLite has to parse a large new schema. The
fast path is then disabled for 50 times the duration of the stall.
"""

from __future__ import annotations

import asyncio
import resource
import time
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Any, Final, NamedTuple

import msgpack

from dqlite_py.auth.cache import AuthCache
from dqlite_py.auth.state import AuthState
from dqlite_py.errors import DqliteError
from dqlite_py.loop.client_context import CURRENT_CLIENT, is_backpressured
from dqlite_py.loop.promise import Promise
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.replica import Replica
from dqlite_py.sql import unary_query, values
from dqlite_py.sql.limits import CpuDeadline
from dqlite_py.sql.versions import version_at
from dqlite_py.user_sql.connection_state import DEFAULT_CONNECTION_STATE
from dqlite_py.user_sql.direct_query import run_direct_query
from dqlite_py.user_sql.programs import NeedsCallbacks
from dqlite_py.user_sql.table_access import TableSet

ITERATION_BUDGET_S: Final = 0.002  # after this, no further query starts in the same iteration
PROGRESS_HANDLER_COST_S: Final = 0.0005  # charged if a query reaches the progress handler
SLOW_QUERY_S: Final = 0.002  # a slower query may have read its pages from the disk
TRIAL_RUNS: Final = 1  # short runs on a thread before the first inline run
TRIAL_RUNS_AFTER_SLOW: Final = 100
MAX_PROFILED_QUERIES: Final = 1024
RUSAGE_SCOPE: Final = getattr(resource, "RUSAGE_THREAD", resource.RUSAGE_SELF)  # for non-Linux
MAX_SQL_CHARS: Final = 4096
MAX_STATEMENT_BYTES: Final = 64 << 10  # decoding the parameters takes time too
# CPU time is measured for this long after a slow query; it costs a system call per query.
CPU_SAMPLING_PERIOD_S: Final = 10.0
BACKOFF_FACTOR: Final = 50  # limits slow queries to 2% of the event loop's time


class NeedsReaderThread(Exception):
    """The query cannot run inline on the event loop and must be sent to a reader thread."""


class _QueuedQuery(NamedTuple):
    request: pb.QueryRequest
    promise: Promise[pb.QueryResponse]
    barrier: Promise[None] | None  # the read barrier, if the read is linearizable
    client: object | None
    auth_state: AuthState | None  # the users and roles that permitted it


@dataclass(eq=False, slots=True)
class _QueryProfile:
    """The record of whether one query has proved fast enough to run on the event loop.

    There is one profile for each pair of SQL text and database.
    """

    trials_left: int = TRIAL_RUNS
    size_bits: int = -1  # bit length of the database's size at the last check


class InlineQueryRunner:
    """The runner of short queries on the event loop. Event loop only.

    ``try_run_now`` runs a query immediately. ``submit`` queues it for a later iteration of the
    loop.
    """

    def __init__(self, replica: Replica, now_s: Callable[[], float], auth_cache: AuthCache) -> None:
        self._replica = replica
        self._auth_cache = auth_cache
        self._now_s = now_s
        # Keyed by database and SQL text, with the most recently used last.
        self._profiles: dict[tuple[str, str], _QueryProfile] = {}
        self._waiting: deque[_QueuedQuery] = deque()
        self._scheduled = False
        self._runs_long = False
        self._cpu_deadline: CpuDeadline | None = None  # for the running query; created lazily
        self._blocks_read = 0
        self._backoff_until_s = self._measures_until_s = 0.0
        self._used_s = self._accounted_at_s = 0.0  # recent loop time used by try_run_now
        self._pack: Callable[[Any], bytes] = msgpack.Packer().pack

    def record_query_as_fast(self, request: pb.QueryRequest) -> None:
        """Record that a query has finished quickly on a reader thread.

        After enough such runs it may run on the event loop.
        """
        profiles, key = self._profiles, (request.database, request.statement.sql)
        if len(key[1]) > MAX_SQL_CHARS or "data_version" in key[1].lower():
            return  # this path does not pass the version to SQLite
        profile = profiles.pop(key, None) or _QueryProfile()
        self._check_growth(profile, request.database)
        profile.trials_left = max(0, profile.trials_left - 1)
        profiles[key] = profile
        if len(profiles) > MAX_PROFILED_QUERIES:
            del profiles[next(iter(profiles))]

    def _check_growth(self, profile: _QueryProfile, name: str) -> None:
        """Keep a query off the event loop if its database's size has crossed a power of two.

        Queries such as count(*) get slower as the database grows. So the query must first prove
        again on a reader thread that it is fast.
        """
        magnitude = self._replica.databases.size_bytes(name).bit_length()
        if magnitude != profile.size_bits:
            profile.size_bits, profile.trials_left = magnitude, max(TRIAL_RUNS, profile.trials_left)

    def is_eligible(self, request: pb.QueryRequest) -> bool:
        """Return whether a query may run inline on the event loop."""
        name = request.database
        profile = self._profiles.get((name, request.statement.sql))
        if profile is None or not request.packs_rows or request.max_rows or request.more:
            return False
        if request.connection.qualify_columns:  # only the reader threads implement this
            return False
        self._check_growth(profile, name)
        return not profile.trials_left

    def try_run_now(self, request: pb.QueryRequest) -> bytes | None:
        """Run a query immediately on the event loop, and return the serialized response.

        The query must have local consistency, which needs no contact with the leader. Return None
        if it cannot run now; the caller must then queue it.

        Slower queries may together use at most half of the event loop's time. A query counts as
        slower if it runs long enough for SQLite to call the progress handler.
        """
        now_s = self._now_s()
        self._used_s = max(0.0, self._used_s - (now_s - self._accounted_at_s) / 2)
        self._accounted_at_s = now_s
        if self._used_s > ITERATION_BUDGET_S or not self.is_eligible(request) or is_backpressured(CURRENT_CLIENT.get()):
            return None
        result = self._run_now(request, now_s)
        if self._cpu_deadline is not None:
            self._used_s += PROGRESS_HANDLER_COST_S
        if result is None:
            return None
        (head, rows), newest = result
        rest: bytes = pb.QueryResponse(version=version_at(newest), packed_rows=rows).SerializeToString()
        return head + rest

    def _run_now(self, request: pb.QueryRequest, began_s: float) -> tuple[tuple[bytes, bytes], int] | None:
        """Run a query on the event loop, or return None if it needs a reader thread.

        The result is ``((header, rows), index)``: the serialized columns, the serialized rows, and
        the index of the last log entry that had changed the database.
        """
        if began_s < self._backoff_until_s:
            return None
        self._runs_long, self._cpu_deadline = False, None
        cpu_s = time.thread_time() if began_s < self._measures_until_s else None
        result = self._replica.databases.read_inline(request.database, partial(self._query, request))
        # Wall time alone proves nothing, because other processes may have had the CPU.
        is_slow = self._now_s() - began_s > SLOW_QUERY_S
        if is_slow:
            self._measures_until_s = self._now_s() + CPU_SAMPLING_PERIOD_S
            if cpu_s is not None and (used_s := time.thread_time() - cpu_s) > SLOW_QUERY_S:
                self._backoff_until_s = began_s + BACKOFF_FACTOR * used_s
                self._measures_until_s += BACKOFF_FACTOR * used_s
        if self._runs_long or (is_slow and self._has_read_disk()):
            profile = self._profiles.get((request.database, request.statement.sql))
            if profile is not None:
                profile.trials_left = TRIAL_RUNS_AFTER_SLOW
        return None if result is None or result[0] is None else (result[0], result[1])

    def submit(
        self,
        request: pb.QueryRequest,
        barrier: Promise[None] | None,
        fallback: Callable[[], Awaitable[pb.QueryResponse]],
    ) -> Promise[pb.QueryResponse]:
        """Queue a query to run on the event loop, and return a promise of its response.

        The caller has authorized it against the current users and roles. If these change before the
        response is ready, or the query turns out to need a reader thread, ``fallback`` is called to
        produce the response.

        For a linearizable read, ``barrier`` is the pending ReadIndex round. The query runs without
        waiting for the barrier, and only its response is held back. If the database has changed
        when the barrier completes, the result is discarded and ``fallback`` is called.
        """
        promise: Promise[pb.QueryResponse] = Promise()
        promise.retry_on((NeedsReaderThread,), fallback)
        self._waiting.append(
            _QueuedQuery(request, promise, barrier, CURRENT_CLIENT.get(), self._auth_cache.fresh_state)
        )
        self._schedule()
        return promise

    def _schedule(self) -> None:
        if not self._scheduled:
            self._scheduled = True
            loop = asyncio.get_running_loop()
            if self._waiting[0].barrier is None:
                loop.call_soon(self._run)
            else:  # the barrier's messages are sent at the end of the next iteration
                loop.call_soon(loop.call_soon, self._run)

    def _run(self) -> None:
        self._scheduled = False
        end_s = self._now_s() + ITERATION_BUDGET_S
        waiting = self._waiting
        for _ in range(len(waiting)):
            queued = waiting.popleft()
            if not queued.promise.done():
                self._serve(queued)
            if self._now_s() > end_s:
                break
        if waiting:
            self._schedule()

    def _serve(self, queued: _QueuedQuery) -> None:
        request, promise, barrier, client, auth_state = queued
        if auth_state is not self._auth_cache.fresh_state or is_backpressured(client):
            promise.set_exception(NeedsReaderThread())
            return
        databases, name = self._replica.databases, request.database
        try:
            result = self._run_now(request, self._now_s())
        except DqliteError as error:
            promise.set_exception(error)
            return
        if result is None:
            promise.set_exception(NeedsReaderThread())
            return
        (head, rows), newest = result
        response = pb.QueryResponse.FromString(head)
        response.packed_rows, response.version = rows, version_at(newest)
        if barrier is None:
            _resolve(promise, response)
            return

        def confirmed(_: Promise[None]) -> None:
            if promise.done():
                return
            if barrier.error is not None:
                _resolve(promise, barrier.error)
            else:
                same = databases.last_write_index(name) == newest and auth_state is self._auth_cache.fresh_state
                _resolve(promise, response if same else NeedsReaderThread())

        barrier.add_done_callback(confirmed)

    def _has_read_disk(self) -> bool:
        """Return whether this thread has read from a disk since the previous call."""
        before, self._blocks_read = self._blocks_read, resource.getrusage(RUSAGE_SCOPE).ru_inblock
        return self._blocks_read != before

    def _query(self, request: pb.QueryRequest, session: object) -> tuple[bytes, bytes] | None:
        statement = request.statement
        if len(statement.parameters) > 1:
            return None
        self._runs_long = True  # reset below if the result is short
        if statement.ByteSize() > MAX_STATEMENT_BYTES:
            return None
        runs = values.decode_parameters(statement)
        state = (
            values.decode_connection_state(request.connection)
            if request.HasField("connection")
            else DEFAULT_CONNECTION_STATE
        )
        parameters, registered = runs[0] if runs else (), values.decode_registered_names(request)
        try:
            result = run_direct_query(
                session, statement.sql, parameters, state, is_late=self._is_late, registered=registered
            )
        except NeedsCallbacks:
            return None  # it may only have failed to compile under the limits of this connection
        if result is None:  # SQLite failed the query; a reader thread reports the reason
            return None
        packed = self._pack(result.rows)
        if len(packed) > unary_query.MAX_SHORT_RESULT_BYTES:
            return None
        try:
            head = _encoded_header(result.columns, result.read_tables, registered is not None)
        except NeedsReaderThread:
            return None
        self._runs_long = False
        return head, packed

    def _is_late(self) -> bool:
        if self._cpu_deadline is None:  # most queries finish before the progress handler runs
            self._cpu_deadline = CpuDeadline(0, SLOW_QUERY_S)
            self._cpu_deadline.start()
        return self._cpu_deadline.is_expired()


def _resolve(promise: Promise[pb.QueryResponse], outcome: pb.QueryResponse | BaseException) -> None:
    if isinstance(outcome, BaseException):
        promise.set_exception(outcome)
    else:
        promise.set_result(outcome)
    if promise.flush_callbacks is not None:
        promise.flush_callbacks()


@lru_cache(maxsize=256)
def _encoded_header(
    columns: tuple[tuple[str, str | None, *tuple[None, ...]], ...], reads: TableSet, needs_no_callbacks: bool
) -> bytes:
    """Serialize the part of a query response that lists its columns and the tables that it read.

    The result is cached, because serializing it takes longer than looking up a row. Raises
    NeedsReaderThread, which is not cached, if a schema change has made that part too large.
    """
    described = [(name, declared or "") for name, declared, *_ in columns]
    response = pb.QueryResponse(
        columns=values.encode_columns(described),
        tables=values.encode_tables_read(reads),
        needs_no_callbacks=needs_no_callbacks,
    )
    encoded: bytes = response.SerializeToString()
    if len(encoded) > unary_query.MAX_SHORT_RESULT_BYTES:
        raise NeedsReaderThread
    return encoded

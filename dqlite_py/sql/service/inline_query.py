"""The fast path that runs short queries inline on the event loop, to avoid a thread handoff.

The text of a query does not show whether it is short. So each query must first finish quickly on a
reader thread (a trial run), once per database and again whenever that database has doubled in size.
On the event loop, SQLite stops a query after about half a millisecond and refuses large values.
Such a query goes back to the reader threads until it has passed further trial runs. Requests with
uncommon options always go to the reader threads.

Queued queries of one database run in batches, which take the connection, register with the watchdog
and send their responses once.

A query can still stall the event loop, for example when SQLite has to parse a large new schema. The
fast path is then disabled for 50 times the duration of the stall.
"""

from __future__ import annotations

import asyncio
import resource
import time
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Any, Final, TypeAlias

import msgpack

from dqlite_py.errors import DqliteError
from dqlite_py.etcd.auth.cache import AuthCache
from dqlite_py.etcd.auth.state import AuthState
from dqlite_py.lib.loop.client_context import CURRENT_CLIENT, is_backpressured
from dqlite_py.lib.loop.promise import Promise
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.replica import Replica
from dqlite_py.sql.engine.direct_query import InlineBatch
from dqlite_py.sql.engine.programs import NeedsCallbacks
from dqlite_py.sql.engine.table_access import TableSet
from dqlite_py.sql.service import unary_query, values
from dqlite_py.sql.service.limits import CpuDeadline
from dqlite_py.sql.service.versions import version_at

ITERATION_BUDGET_S: Final = 0.002  # after this, no further query starts in the same iteration
PROGRESS_HANDLER_COST_S: Final = 0.0005  # charged if a query reaches the progress handler
SLOW_QUERY_S: Final = 0.002  # a slower query may have read its pages from the disk
TRIAL_RUNS: Final = 1  # short runs on a thread before the first inline run
TRIAL_RUNS_AFTER_SLOW: Final = 100
MAX_PROFILED_QUERIES: Final = 1024
RUSAGE_SCOPE: Final = getattr(resource, "RUSAGE_THREAD", resource.RUSAGE_SELF)  # for non-Linux
MAX_SQL_CHARS: Final = 4096
MAX_STATEMENT_BYTES: Final = 64 << 10  # decoding the parameters takes time too
MAX_STATE_BYTES: Final = 1 << 10  # it becomes the key of a cache, and unknown fields can have any size
# CPU time is measured for this long after a slow query. That costs a system call, so queries share a reading.
CPU_SAMPLING_PERIOD_S: Final = 10.0
MAX_CPU_READING_AGE_S: Final = 0.0005
MAX_BATCH_QUERIES: Final = 16  # backpressure and the time for sending responses are checked between batches
BACKOFF_FACTOR: Final = 50  # limits slow queries to 2% of the event loop's time

_EncodedResult: TypeAlias = tuple[bytes, bytes]  # the serialized columns and tables, and the packed rows


class NeedsReaderThread(Exception):
    """The query cannot run inline on the event loop and must be sent to a reader thread."""


@dataclass(eq=False, slots=True)
class _QueuedQuery:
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
    checked_index: int | None = None  # the database's last write at that time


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
        self._query_began_s = 0.0  # of the running or the last query
        self._cpu_reading_s = self._cpu_read_at_s = 0.0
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
        if (index := self._replica.databases.last_write_index(name)) != profile.checked_index:
            profile.checked_index = index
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
        (result,), newest = self._run_batch((request,), now_s, now_s)
        if self._cpu_deadline is not None:
            self._used_s += PROGRESS_HANDLER_COST_S
        if result is None:
            return None
        rest = pb.QueryResponse()
        rest.version, rest.packed_rows = version_at(newest), result[1]
        encoded: bytes = result[0] + rest.SerializeToString()
        return encoded

    def _run_batch(
        self, requests: Sequence[pb.QueryRequest], began_s: float, end_s: float
    ) -> tuple[Sequence[_EncodedResult | None], int]:
        """Run the first of some queries of one database, and further ones until ``end_s``.

        Return their results, and the index of the last log entry that had changed the database. A result
        is None if the query needs a reader thread.
        """
        self._cpu_deadline, self._query_began_s = None, began_s
        if began_s < self._backoff_until_s:
            return [None] * len(requests), 0
        is_measured = began_s < self._measures_until_s
        if is_measured and began_s - self._cpu_read_at_s > MAX_CPU_READING_AGE_S:
            self._cpu_reading_s, self._cpu_read_at_s = time.thread_time(), began_s
        run = partial(self._run_queries, requests, end_s)
        outcome = self._replica.databases.read_inline(requests[0].database, run) or ([None] * len(requests), 0)
        if self._now_s() - self._query_began_s > SLOW_QUERY_S:  # a slow query is the last of its batch
            self._on_slow_query(requests[len(outcome[0]) - 1], is_measured=is_measured)
        return outcome

    def _run_queries(
        self, requests: Sequence[pb.QueryRequest], end_s: float, session: object
    ) -> Sequence[_EncodedResult | None]:
        results: list[_EncodedResult | None] = []
        batch = InlineBatch(session, self._is_late)
        try:
            for request in requests:
                if results:
                    if (now_s := self._now_s()) > end_s or batch.execution.stop_reason is not None:
                        break
                    self._cpu_deadline, self._query_began_s = None, now_s
                results.append(result := self._query(request, batch))
                if result is None:
                    self._require_more_trials(request)
        finally:
            batch.close()
        return results

    def _on_slow_query(self, request: pb.QueryRequest, *, is_measured: bool) -> None:
        """Back off if the last query was slow by its own fault, and not because other processes had the CPU."""
        self._measures_until_s = self._now_s() + CPU_SAMPLING_PERIOD_S
        if is_measured:
            earlier_s = self._query_began_s - self._cpu_read_at_s  # other work cannot have used more
            if (used_s := time.thread_time() - self._cpu_reading_s - earlier_s) > SLOW_QUERY_S:
                self._backoff_until_s = self._query_began_s + BACKOFF_FACTOR * used_s
                self._measures_until_s += BACKOFF_FACTOR * used_s
        if self._has_read_disk():
            self._require_more_trials(request)

    def _require_more_trials(self, request: pb.QueryRequest) -> None:
        if (profile := self._profiles.get((request.database, request.statement.sql))) is not None:
            profile.trials_left = TRIAL_RUNS_AFTER_SLOW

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
        now_s = self._now_s()
        end_s = now_s + ITERATION_BUDGET_S
        while self._waiting and now_s <= end_s:
            if batch := self._take_batch():
                self._serve(batch, now_s, end_s)
            now_s = self._now_s()
        if self._waiting:
            self._schedule()

    def _take_batch(self) -> list[_QueuedQuery]:
        """Remove the next queries of one database from the queue, and return those that may still run inline."""
        waiting, batch = self._waiting, []
        database = waiting[0].request.database
        for _ in range(min(len(waiting), MAX_BATCH_QUERIES)):
            if waiting[0].request.database != database:
                break
            queued = waiting.popleft()
            if queued.promise.error is not None:  # it was cancelled
                continue
            if queued.auth_state is self._auth_cache.fresh_state and not is_backpressured(queued.client):
                batch.append(queued)
            else:
                queued.promise.set_exception(NeedsReaderThread())
        return batch

    def _serve(self, batch: list[_QueuedQuery], began_s: float, end_s: float) -> None:
        try:
            results, newest = self._run_batch([queued.request for queued in batch], began_s, end_s)
        except DqliteError:  # on the reader threads, it fails only the queries that it concerns
            results, newest = [None] * len(batch), 0
        self._waiting.extendleft(reversed(batch[len(results) :]))
        version, last = version_at(newest), batch[len(results) - 1]
        for queued, result in zip(batch, results, strict=False):
            if result is None:
                queued.promise.set_exception(NeedsReaderThread())
                continue
            response = pb.QueryResponse.FromString(result[0])
            response.packed_rows, response.version = result[1], version
            if queued.barrier is None:
                self._respond(queued, response, newest, queued is last, None)
            else:
                queued.barrier.add_done_callback(partial(self._respond, queued, response, newest, queued is last))

    def _respond(
        self,
        queued: _QueuedQuery,
        response: pb.QueryResponse,
        newest: int,
        is_last: bool,
        barrier: Promise[None] | None,
    ) -> None:
        """Resolve a query whose barrier has ended. The last query of a batch sends the responses of all."""
        promise = queued.promise
        if promise.done():
            return
        if barrier is None:
            promise.set_result(response)
        elif barrier.error is not None:
            promise.set_exception(barrier.error)
        elif (
            self._replica.databases.last_write_index(queued.request.database) == newest
            and queued.auth_state is self._auth_cache.fresh_state
        ):
            promise.set_result(response)
        else:
            promise.set_exception(NeedsReaderThread())
        if is_last and promise.flush_callbacks is not None:
            promise.flush_callbacks()

    def _has_read_disk(self) -> bool:
        """Return whether this thread has read from a disk since the previous call."""
        before, self._blocks_read = self._blocks_read, resource.getrusage(RUSAGE_SCOPE).ru_inblock
        return self._blocks_read != before

    def _query(self, request: pb.QueryRequest, batch: InlineBatch) -> _EncodedResult | None:
        statement = request.statement
        if statement.ByteSize() > MAX_STATEMENT_BYTES or len(runs := statement.parameters) > 1:
            return None
        if len(serialized := request.connection.SerializeToString()) > MAX_STATE_BYTES:
            return None
        state = values.decode_serialized_state(serialized)
        parameters = values.decode_parameter_set(runs[0]) if runs else ()
        registered = values.decode_registered_names(request)
        try:
            result = batch.run(statement.sql, parameters, state, registered)
            if result is None:  # SQLite failed the query; a reader thread reports the reason
                return None
            if len(packed := self._pack(result.rows)) > unary_query.MAX_SHORT_RESULT_BYTES:
                return None
            return _encoded_header(result.columns, result.read_tables, registered is not None), packed
        except (NeedsCallbacks, NeedsReaderThread):
            return None  # NeedsCallbacks may only mean that it does not compile under the limits of this connection

    def _is_late(self) -> bool:
        if self._cpu_deadline is None:  # most queries finish before the progress handler runs
            self._cpu_deadline = CpuDeadline(0, SLOW_QUERY_S)
            self._cpu_deadline.start()
        return self._cpu_deadline.is_expired()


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

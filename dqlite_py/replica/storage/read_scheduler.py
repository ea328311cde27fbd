"""Fair scheduling of a database's reader threads among users and client connections.

Connections share the threads by start-time fair queueing (Goyal, Vin and Cheng, 1996). Each
connection has a virtual clock that advances by the duration of its reads, and the connection with
the lowest clock runs next. A connection that was idle restarts at the current virtual time, so it
cannot accumulate credit. A connection with unsent responses is skipped until its client catches up.

The scheduler first chooses a user and then one of that user's connections, so opening more
connections gains nothing. A free thread goes to the user with the fewest running reads; in a tie,
to the one whose reads have taken the least time.
"""

from __future__ import annotations

import asyncio
import heapq
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import count
from operator import attrgetter
from typing import Any, Generic, TypeVar
from weakref import WeakKeyDictionary, ref

from dqlite_py.errors import ReadOvertaken, TooManyRequests
from dqlite_py.lib.loop.client_context import CURRENT_CLIENT, ClientState
from dqlite_py.lib.loop.tenants import CURRENT_TENANT
from dqlite_py.lib.seams import Worker
from dqlite_py.replica.sqlite.readers import ReadCancellation
from dqlite_py.replica.storage.handles import DatabaseHandles

T = TypeVar("T")

MAX_WAITING_READS = 65_536  # in total; beyond it, the longest queue loses a read
MAX_READ_ATTEMPTS = 5  # of a read that keeps being interrupted
LONG_READ_S = 0.025  # connections with slower reads leave one thread free for others
MIN_READ_COST_S = 0.0001  # the fixed overhead that every read is charged
MAX_IDLE_USERS = 64  # whose virtual clocks are retained
_PRIORITY = attrgetter("running", "clock_s")


class _ConnectionQueue:
    """The waiting reads of one client connection, and the thread time that it has used (its virtual clock)."""

    __slots__ = ("_client", "clock_s", "cost_s", "queued", "waiting")

    def __init__(self, key: object | None = None) -> None:
        self._client = ref(key) if isinstance(key, ClientState) else None
        self.waiting: deque[_Read[Any]] = deque()
        self.queued = False
        self.clock_s = 0.0
        self.cost_s = MIN_READ_COST_S  # the expected duration of the next read

    @property
    def is_long(self) -> bool:
        return self.cost_s > LONG_READ_S

    @property
    def backlogged_client(self) -> ClientState | None:
        """This connection's client if it is too slow to accept more results; else None.

        Such a client has a backlog of unsent responses. Its queued database reads do not start
        until it catches up.
        """
        client = None if self._client is None else self._client()
        return client if client is not None and client.reads_paused else None

    def record_duration(self, seconds: float, expected_s: float) -> None:
        """Add the duration of a finished read to the thread time that this connection has used.

        The estimated duration ``expected_s`` was added when the read started, and is now replaced
        by the actual one. The method also updates the estimate for the next read. That estimate
        rises immediately but falls gradually.
        """
        cost_s = max(seconds, MIN_READ_COST_S)
        self.clock_s += cost_s - expected_s
        self.cost_s = max(cost_s, (self.cost_s + cost_s) / 2)


class ReadAttempts:
    """Counts how often one database read is interrupted and retried, and limits the retries."""

    def __init__(self) -> None:
        self._interrupted = 0
        self._stop = ReadCancellation()

    def begin(self, stop: ReadCancellation) -> None:
        """(on a reader thread) Start an attempt to run the read.

        A read that was already interrupted once is protected: it is interrupted again only if the
        WALs are full.
        """
        stop.is_protected = self._interrupted > 0
        self._stop = stop

    def record_interruption(self) -> None:
        """Count a ReadInterrupted error. Raises ReadOvertaken if that was the last attempt."""
        self._interrupted += self._stop.interrupted
        self._stop = ReadCancellation()
        if self._interrupted == MAX_READ_ATTEMPTS:
            raise ReadOvertaken


class _Read(Generic[T]):
    """One read that is waiting or running."""

    __slots__ = ("connection", "done", "job", "stop", "user")

    def __init__(self, user: _UserQueue, job: Callable[[ReadCancellation], T], done: asyncio.Future[T]) -> None:
        self.user = user
        self.connection = user.current_connection()
        self.job = job
        self.done = done
        self.stop = ReadCancellation()

    def run(self) -> T:
        """(on a reader thread) Run the read's job."""
        return self.job(self.stop)


class _UserQueue:
    """The waiting reads of one user. The connection that has used the least thread time goes first."""

    def __init__(self, max_threads: int, serve: Callable[[], None]) -> None:
        """Create an empty queue of one user's database reads.

        The reads of a client wait while it has a backlog of unsent responses. ``serve`` is called
        when such a client has caught up, so that its reads can start.
        """
        self.max_threads = max_threads
        self._serve = serve
        self._connections: WeakKeyDictionary[Any, _ConnectionQueue] = WeakKeyDictionary()
        self._internal = _ConnectionQueue()
        # Heaps of the connections with waiting reads, by clock: one for fast reads, one for slow.
        self._quick: list[tuple[float, int, _ConnectionQueue]] = []
        self._long: list[tuple[float, int, _ConnectionQueue]] = []
        self._held_back: dict[_ConnectionQueue, None] = {}  # connections with unsent responses
        self._ties = count()
        self._now_s = 0.0  # the clock of the connection that was served last
        self.clock_s = 0.0  # the thread time that this user's finished reads have taken
        self.waiting = self.running = self.long_running = 0

    def current_connection(self) -> _ConnectionQueue:
        """Return the queue of database reads of the current request's client connection.

        Reads that no client requested share one internal queue.
        """
        key = CURRENT_CLIENT.get()
        if key is None:
            return self._internal
        connection = self._connections.get(key)
        if connection is None:
            connection = self._connections[key] = _ConnectionQueue(key)
        return connection

    def add(self, read: _Read[Any]) -> None:
        connection = read.connection
        connection.waiting.append(read)
        self.waiting += 1
        if not connection.queued:
            connection.clock_s = max(connection.clock_s, self._now_s)
            self._queue(connection)

    def queued(self) -> list[_ConnectionQueue]:
        return [*(one[2] for one in (*self._quick, *self._long)), *self._held_back]

    def take_next(self) -> _Read[Any] | None:
        """Remove and return this user's next read, or None if no read may start now."""
        connection = self._next() if self.running < self.max_threads else None
        if connection is None:
            return None
        read = connection.waiting.popleft()
        self.waiting -= 1
        self._now_s = connection.clock_s
        connection.clock_s += connection.cost_s
        if connection.waiting:
            self._queue(connection)
        return read

    def _queue(self, connection: _ConnectionQueue) -> None:
        connection.queued = True
        heap = self._long if connection.is_long else self._quick
        heapq.heappush(heap, (connection.clock_s, next(self._ties), connection))

    def _next(self) -> _ConnectionQueue | None:
        """Remove and return the client connection whose database read runs next, or None.

        That is the eligible connection that has used the least thread time.
        """
        quick, long = self._quick, self._long
        for heap in (quick, long):
            while heap:
                connection = heap[0][2]
                if not connection.waiting:
                    connection.queued = False  # all of its reads were cancelled
                elif (client := connection.backlogged_client) is not None:
                    self._held_back[connection] = None
                    client.call_when_resumed(partial(self._caught_up, connection))
                else:
                    break
                heapq.heappop(heap)
        heap = quick
        has_thread = self.long_running < max(1, self.max_threads - 1)
        if long and has_thread and (not quick or long[0] < quick[0]):
            heap = long
        if not heap:
            return None
        connection = heapq.heappop(heap)[2]
        connection.queued = False
        return connection

    def _caught_up(self, connection: _ConnectionQueue) -> None:
        del self._held_back[connection]
        connection.clock_s = max(connection.clock_s, self._now_s)
        self._queue(connection)
        self._serve()


class ReadScheduler:
    """Schedules the reads of one database fairly on its reader threads. Event loop only.

    Each thread is given only one read at a time, so waiting reads can still be reordered or
    dropped.
    """

    def __init__(self, workers: Sequence[Worker], handles: DatabaseHandles) -> None:
        self._handles = handles
        self._idle = deque(workers)
        self._threads = len(workers)
        # "" is for reads without a user.
        self._users = {"": _UserQueue(self._threads, self._dispatch)}
        self._now_s = 0.0  # the clock of the user that was served last
        self._running: dict[_Read[Any], None] = {}
        self.waiting = 0

    async def run(self, job: Callable[[ReadCancellation], T]) -> T:
        """Run ``job`` on a reader thread when its connection is scheduled, and return its result.

        A job that is cancelled while waiting never starts. Cancelling a running job sets its
        ``ReadCancellation``, which ends the query. Raises TooManyRequests if too many reads are
        waiting, or ReadInterrupted if the database refuses the read a handle.
        """
        done: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        user = self._user()
        read = _Read(user, job, done)
        self._admit(read)
        self._dispatch()
        if self.waiting:
            for one in self._running:
                one.stop.has_waiters = True
        try:
            return await done
        except asyncio.CancelledError:
            self._cancel(read)
            raise

    # --- queueing ---------------------------------------------------------------------------------
    def _user(self) -> _UserQueue:
        tenant = CURRENT_TENANT.get()
        name = "" if tenant is None else tenant.user
        user = self._users.get(name)
        if user is None:
            if len(self._users) >= MAX_IDLE_USERS:
                known = self._users.items()
                self._users = {key: one for key, one in known if one.waiting or one.running}
            # A read cannot be preempted, so a named user leaves one thread to the others.
            max_threads = max(1, self._threads - 1) if name else self._threads
            user = self._users[name] = _UserQueue(max_threads, self._dispatch)
        return user

    def _admit(self, read: _Read[Any]) -> None:
        user = read.user
        if self.waiting >= MAX_WAITING_READS:
            largest = max(self._users.values(), key=attrgetter("waiting"))
            if largest.waiting <= user.waiting + 1:
                largest = user
            longest = max(largest.queued(), key=lambda each: len(each.waiting), default=read.connection)
            if largest is user and len(longest.waiting) <= len(read.connection.waiting) + 1:
                raise TooManyRequests
            self._refuse_last(longest)
        if not user.waiting:
            user.clock_s = max(user.clock_s, self._now_s)
        user.add(read)
        self.waiting += 1

    def _refuse_last(self, connection: _ConnectionQueue) -> None:
        refused = connection.waiting.pop()
        refused.user.waiting -= 1
        self.waiting -= 1
        if not refused.done.done():  # pragma: no branch - cancellation race
            refused.done.set_exception(TooManyRequests())

    def _cancel(self, read: _Read[Any]) -> None:
        try:
            read.connection.waiting.remove(read)
        except ValueError:
            read.stop.cancelled = True  # the read is already running
        else:
            read.user.waiting -= 1
            self.waiting -= 1  # its connection stays in the heap until it is popped

    # --- dispatching ------------------------------------------------------------------------------
    def _dispatch(self) -> None:
        while self._idle and self.waiting:
            users: Iterable[_UserQueue] = self._users.values()
            if len(self._users) > 1:
                users = sorted((one for one in users if one.waiting), key=_PRIORITY)
            read = next(filter(None, map(_UserQueue.take_next, users)), None)
            if read is None:
                return
            self.waiting -= 1
            self._now_s = max(self._now_s, read.user.clock_s)
            self._start(read, self._idle.popleft())

    def _start(self, read: _Read[Any], worker: Worker) -> None:
        user, is_long, expected_s = read.user, read.connection.is_long, read.connection.cost_s
        user.running += 1
        user.long_running += is_long
        self._running[read] = None
        began_s = asyncio.get_running_loop().time()

        def free_thread() -> None:
            self._idle.append(worker)
            del self._running[read]
            user.running -= 1
            user.long_running -= is_long

        def ended(result: asyncio.Future[Any]) -> None:
            free_thread()
            taken_s = asyncio.get_running_loop().time() - began_s
            read.connection.record_duration(taken_s, expected_s)
            user.clock_s += max(taken_s, MIN_READ_COST_S)
            _forward_result(result, read.done)
            self._dispatch()

        try:
            running = self._handles.run(worker, read.run)
        except Exception as error:  # the database is being closed
            free_thread()
            if not read.done.done():  # pragma: no branch - shutdown race
                read.done.set_exception(error)
        else:
            running.add_done_callback(ended)


def _forward_result(result: asyncio.Future[Any], done: asyncio.Future[Any]) -> None:
    """Copy a worker's result or exception to the caller's future, unless that is already done."""
    if result.cancelled():  # pragma: no cover - shutdown race
        done.cancel()
        return
    error = result.exception()
    if done.done():
        return
    if error is None:
        done.set_result(result.result())
    else:
        done.set_exception(error)

"""The thread and event loop that run an embedded member and accept calls from other threads."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future
from typing import Any, Final, TypeVar

from dqlite_py.api.routes import Route
from dqlite_py.client import forks
from dqlite_py.config import ServerConfig
from dqlite_py.embedded.pending import PendingCall
from dqlite_py.errors import ServerStopped
from dqlite_py.replica.directory import Directory
from dqlite_py.server.server import Host, Server, first_cause, run_until
from dqlite_py.sql.watchdog import watching
from dqlite_py.system.event_loop import new_event_loop

T = TypeVar("T")
log = logging.getLogger(__name__)

DIRECT_READERS: Final = 4  # more would only contend for the GIL
EXIT_POLL_S: Final = 0.25
ELSEWHERE: Final = (
    "the member runs in the process that this one was forked from: start members after the fork, "
    "or connect to its client URL with dqlite_py.connect()"
)


class MemberThread:
    """A thread that runs one member until it is stopped or fails.

    Other threads call its methods.
    """

    def __init__(self, config: ServerConfig, failed: Callable[[BaseException], None]) -> None:
        """``failed`` is called on the member's thread if the member fails after it has started."""
        self._config = config
        self._failed = failed
        self._thread = threading.Thread(target=self._run, name=f"{config.member.name}-member")
        self._lock = threading.Lock()  # guards the next three attributes
        self._loop: asyncio.AbstractEventLoop | None = None
        self._calls: set[PendingCall[Any]] = set()
        self._stop: asyncio.Event | None = None
        self._wants_stop = False
        self.opened: Future[Server] = Future()
        self.ready: Future[None] = Future()
        self.routes: dict[str, Route] = {}
        # These two attributes and `routes` are set when the server has started.
        self.directory: Directory
        self._barrier: Callable[[], Awaitable[None]]
        self.is_elsewhere = False
        forks.watch(self)

    def leave_behind(self) -> None:
        """In a forked child, leave the member and its files to the parent process."""
        forks.keep(self)
        self.is_elsewhere = True

    def start(self) -> None:
        """Start the thread. ``server_future`` and ``ready_future`` report the member's progress."""
        self._thread.start()

    def stop(self, timeout_s: float) -> bool:
        """Cancel all calls and stop the member. Return whether its thread has exited in time.

        In a forked child this does nothing, because the member belongs to the parent.
        """
        if self.is_elsewhere:
            return True
        with self._lock:
            self._wants_stop = True
            loop, stop = self._loop, self._stop
            if loop is not None and stop is not None:
                loop.call_soon_threadsafe(stop.set)
        self._refuse()
        if threading.current_thread() is self._thread:  # called from the failure callback
            return True
        self._thread.join(timeout_s)
        return not self._thread.is_alive()

    def submit(self, work: Coroutine[Any, Any, T]) -> PendingCall[T]:
        """Run ``work`` on the member's event loop, and return a handle to its result.

        Raises ServerStopped if the member has stopped or is stopping, and in a forked child, where
        the loop does not run.
        """
        if self.is_elsewhere:
            work.close()
            raise ServerStopped
        with self._lock:
            if self._loop is None or self._wants_stop:
                work.close()
                raise ServerStopped
            call: PendingCall[T] = PendingCall(self._loop)
            call.add_done_callback(self._calls.discard)
            self._calls.add(call)
            call.start(work)
        return call

    # --- on the member's thread -------------------------------------------------------------
    async def newest(self) -> None:
        """Wait until this member has applied every write that was acknowledged before the call."""
        await self._barrier()

    def _run(self) -> None:
        error: BaseException | None = None
        try:
            with asyncio.Runner(loop_factory=new_event_loop) as runner:
                runner.run(self._main())
        except BaseException as raised:  # reported to the application below
            error = first_cause(raised) if isinstance(raised, BaseExceptionGroup) else raised
        was_open = self.opened.done()
        for told in (self.opened, self.ready):
            if not told.done():
                told.set_exception(error or ServerStopped())
        if was_open and error is not None:
            log.critical("the member has stopped", exc_info=error)
            self._failed(error)

    async def _main(self) -> None:
        stop = asyncio.Event()
        with self._lock:
            self._loop, self._stop = asyncio.get_running_loop(), stop
            if self._wants_stop:
                return
        host = Host(self._opened, lambda: self.ready.set_result(None), DIRECT_READERS)
        exiting = asyncio.ensure_future(_stop_at_exit(stop))
        try:
            with watching(self._config.limits.sql_memory_bytes, owns_process=False):
                await run_until(stop, self._config, host)
        finally:
            exiting.cancel()
            with self._lock:
                self._loop = None
            self._refuse()

    def _opened(self, server: Server) -> None:
        self.routes = server.services.owned_sql()
        self.directory = server.replica.databases
        self._barrier = server.replica.barrier
        self.opened.set_result(server)

    def _refuse(self) -> None:
        """Cancel all calls in flight, which wakes the threads that wait for them."""
        with self._lock:
            calls = list(self._calls)
        for call in calls:
            call.cancel()


async def _stop_at_exit(stop: asyncio.Event) -> None:
    """Set ``stop`` when the main thread has ended, because Python then waits for this thread."""
    while threading.main_thread().is_alive():  # noqa: ASYNC110 - it sets no event
        await asyncio.sleep(EXIT_POLL_S)
    stop.set()

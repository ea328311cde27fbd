"""The thread and event loop that run an embedded member and accept calls from other threads."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future
from contextlib import suppress
from typing import Any, Final, TypeVar

from dqlite_py.errors import ServerStopped
from dqlite_py.lib.config import ServerConfig
from dqlite_py.lib.system import memory
from dqlite_py.lib.system.event_loop import new_event_loop
from dqlite_py.replica.user_databases import UserDatabases
from dqlite_py.server.api.routes import Route
from dqlite_py.server.embedded.pending import PendingCall
from dqlite_py.server.server import HostProgram, Server, first_leaf_exception, run_server
from dqlite_py.sql.service.watchdog import run_watchdog
from dqlite_py.sql.session import forks

T = TypeVar("T")
log = logging.getLogger(__name__)

MAX_DIRECT_READERS: Final = 4  # more would only contend for the GIL
EXIT_POLL_S: Final = 0.25
FORKED_MESSAGE: Final = (
    "cannot use a node that was started before this process was forked: start the node after the fork, "
    "or connect to its client URL with dqlite_py.connect()"
)


class MemberThread:
    """A thread that runs one member until it is stopped or fails.

    Other threads call its methods. They take no lock, because on Python 3.14 an exception from a signal
    handler can leave the lock of a ``with`` statement held. Instead, each side publishes its change
    before it looks at the other's, so at least one of them sees both.
    """

    def __init__(self, config: ServerConfig, failed: Callable[[BaseException], None]) -> None:
        """Prepare the member's thread without starting it.

        The callback ``failed`` is called on that thread if the member fails after it has started.
        """
        self._config = config
        self._failed = failed
        self._thread = threading.Thread(target=self._run, name=f"{config.member.name}-member")
        self._loop: asyncio.AbstractEventLoop | None = None
        self._calls: set[PendingCall[Any]] = set()
        self._stop = asyncio.Event()
        self._wants_stop = False
        self.server_future: Future[Server] = Future()
        self.ready_future: Future[None] = Future()
        self.routes: dict[str, Route] = {}
        # These two attributes and `routes` are set when the server has started.
        self.databases: UserDatabases
        self._barrier: Callable[[], Awaitable[None]]
        self.is_in_forked_child = False
        forks.register_fork_listener(self)

    def leave_behind(self) -> None:
        """Disown the embedded member in a child process after a fork.

        The member keeps running in the parent. The child never frees this object, because that
        would close the member's files.
        """
        forks.leak_reference(self)
        self.is_in_forked_child = True

    def start(self) -> None:
        """Start the member's thread and return at once.

        ``server_future`` completes when the member serves clients, and ``ready_future`` when it is
        also a voter or a read replica.
        """
        self._thread.start()

    def stop(self, timeout_s: float | None) -> bool:
        """Cancel all calls and stop the member. Return whether its thread has exited in time.

        In a forked child this does nothing, because the member belongs to the parent.
        """
        if self.is_in_forked_child:
            return True
        self._wants_stop = True
        if (loop := self._loop) is not None:
            with suppress(RuntimeError):  # the loop has closed meanwhile
                loop.call_soon_threadsafe(self._stop.set)
        self._cancel_calls()
        if threading.current_thread() is self._thread:  # called from the failure callback
            return True
        self._thread.join(timeout_s)
        return not self._thread.is_alive()

    def submit(self, work: Coroutine[Any, Any, T]) -> PendingCall[T]:
        """Run ``work`` on the member's event loop, and return a handle to its result.

        Raises ServerStopped if the member has stopped or is stopping, and in a forked child, where
        the loop does not run.
        """
        if (loop := self._loop) is not None and not self.is_in_forked_child:
            call: PendingCall[T] = PendingCall(loop)
            call.add_done_callback(self._calls.discard)
            self._calls.add(call)
            try:
                if self._loop is not None and not self._wants_stop:
                    call.start(work)
                    return call
            except RuntimeError:
                if not loop.is_closed():
                    raise
            self._calls.discard(call)
        work.close()
        raise ServerStopped

    # --- on the member's thread -------------------------------------------------------------
    async def read_barrier(self) -> None:
        """Wait until this member has applied every write that was acknowledged before the call."""
        await self._barrier()

    async def measure_data_age_s(self) -> float | None:
        """Return the age of a read replica's data, or None on any other member."""
        return self.server_future.result().services.data_age.measure_s()

    def _run(self) -> None:
        error: BaseException | None = None
        try:
            with asyncio.Runner(loop_factory=new_event_loop) as runner:
                runner.run(self._main())
        except BaseException as raised:  # reported to the application below
            error = first_leaf_exception(raised) if isinstance(raised, BaseExceptionGroup) else raised
        was_open = self.server_future.done()
        for future in (self.server_future, self.ready_future):
            if not future.done():
                future.set_exception(error or ServerStopped())
        if was_open and error is not None:
            log.critical("the embedded member has failed and stopped", exc_info=error)
            self._failed(error)

    async def _main(self) -> None:
        stop, self._loop = self._stop, asyncio.get_running_loop()
        if self._wants_stop:
            return
        host = HostProgram(self._on_opened, lambda: self.ready_future.set_result(None), MAX_DIRECT_READERS)
        budget_bytes = self._config.limits.sql_memory_bytes
        tasks = [asyncio.ensure_future(_stop_at_exit(stop))]
        if budget_bytes:  # only then has the program asked for settings that affect its whole process
            memory.configure_malloc()
            tasks.append(asyncio.ensure_future(memory.trim_heap_periodically()))
        try:
            with run_watchdog(budget_bytes, owns_process=False):
                await run_server(stop, self._config, host)
        finally:
            for task in tasks:
                task.cancel()
            self._loop = None
            self._cancel_calls()

    def _on_opened(self, server: Server) -> None:
        self.routes = server.services.make_embedded_sql_routes()
        self.databases = server.replica.databases
        self._barrier = server.replica.read_barrier
        self.server_future.set_result(server)

    def _cancel_calls(self) -> None:
        """Cancel all calls in flight, which wakes the threads that wait for them."""
        for call in list(self._calls):
            call.cancel()


async def _stop_at_exit(stop: asyncio.Event) -> None:
    """Wait until the program's main thread has ended, then set ``stop`` to stop the member.

    Python does not exit while the member's thread is running, so the program would otherwise hang.
    """
    while threading.main_thread().is_alive():  # noqa: ASYNC110 - it sets no event
        await asyncio.sleep(EXIT_POLL_S)
    stop.set()

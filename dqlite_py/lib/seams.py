"""The interfaces through which a replica uses the clock, threads, the disk and the network.

Code in ``replica``, ``sqlite``, ``journal`` and ``peers`` receives implementations of these
protocols, and never imports ``time``, ``threading``, ``os`` or ``socket``. Deterministic simulation
tests can therefore run the same code with fake implementations. Coroutines may use ``asyncio``
(sleep, timeout, Future), because the simulator supplies an event loop with virtual time. Randomness
comes from a ``random.Random`` that is passed in when the replica is created.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager, suppress
from functools import partial
from typing import NoReturn, Protocol, TypeVar

from dqlite_py.lib.disk_activity import DiskActivity

T = TypeVar("T")


class Random(Protocol):
    """The part of ``random.Random`` that replica code may use."""

    def random(self) -> float:
        """Return a random float that is at least 0 and less than 1."""

    def randrange(self, start: int, stop: int) -> int:
        """Return a random integer that is at least ``start`` and less than ``stop``."""

    def randbytes(self, n: int) -> bytes:
        """Return ``n`` random bytes."""


class Clock(Protocol):
    """The monotonic clock and the wall clock of one replica."""

    def now_s(self) -> float:
        """Return monotonic time in seconds. Values are comparable only within one process."""

    def wall_s(self) -> float:
        """Return Unix time in seconds.

        Use it for identifiers and logs, never for ordering or expiry.
        """

    def cpu_s(self) -> float:
        """Return the CPU time that all threads of this process have used, in seconds."""


def delay_to_next_multiple(now_s: float, interval_s: float) -> float:
    """Return the seconds from ``now_s`` until the next multiple of ``interval_s``.

    Periodic tasks that sleep for this delay all wake up at the same moment. That saves CPU time,
    because waking the process costs more than the tasks' work.
    """
    left_s = interval_s - now_s % interval_s
    return left_s if left_s > interval_s / 8 else left_s + interval_s  # a timer may fire slightly early


JobCallback = Callable[[T | None, BaseException | None], None]
"""Receives a job's result and None, or None and its exception."""


class Worker(Protocol):
    """One thread that runs jobs in the order given, off the event loop."""

    @property
    def is_idle(self) -> bool:
        """Whether all jobs have finished. It stays so until the event loop queues the next."""

    def run(self, job: Callable[[], T]) -> asyncio.Future[T]:
        """Queue ``job``, and return a future that gets its result or exception on the event loop.

        Jobs run one at a time, in order. Cancelling the future does not stop a queued job.
        """

    def start(self, job: Callable[[], T], done: JobCallback[T]) -> None:
        """Queue ``job`` like ``run``, and call ``done`` on the event loop when it has ended.

        That saves the event loop iteration which a future needs to run its callbacks.
        """

    @property
    def may_run_inline(self) -> bool:
        """Whether ``run_inline`` may be called now. That needs an open and idle worker, but can be false even then."""

    def run_inline(self, job: Callable[[], T]) -> T:
        """Run ``job`` on the event loop in place of the worker, and return its result.

        Use this for a job that takes well under a millisecond and rarely waits for the disk. A
        thread switch would take longer than such a job.
        """

    def expedite(self) -> None:
        """If the queued jobs wait for a thread of the pool, give them one regardless of their ``pool_share``.

        Call this only for short jobs on which other databases depend.
        """

    def close(self) -> None:
        """Refuse further jobs; those already queued still run."""


class GuardedWorker(ABC):
    """A ``Worker`` that passes each job through ``run_inline``, for example to translate its errors."""

    def __init__(self, worker: Worker) -> None:
        self._worker = worker

    @property
    def is_idle(self) -> bool:
        """Whether all jobs have finished; see ``Worker.is_idle``."""
        return self._worker.is_idle

    @abstractmethod
    def run_inline(self, job: Callable[[], T]) -> T:
        """Call ``job`` on the current thread, and return its result."""

    def run(self, job: Callable[[], T]) -> asyncio.Future[T]:
        """Queue ``job``; see ``Worker.run``."""
        return self._worker.run(partial(self.run_inline, job))

    def start(self, job: Callable[[], T], done: JobCallback[T]) -> None:
        """Queue ``job``; see ``Worker.start``."""
        self._worker.start(partial(self.run_inline, job), done)

    @property
    def may_run_inline(self) -> bool:
        """Whether ``run_inline`` may be called now."""
        return self._worker.may_run_inline

    def expedite(self) -> None:
        """Give the queued jobs a thread; see ``Worker.expedite``."""
        self._worker.expedite()

    def close(self) -> None:
        """Refuse further jobs; see ``Worker.close``."""
        self._worker.close()


class WorkerFactory(Protocol):
    """Creates workers. In a real process, each busy worker has one thread."""

    def create_worker(self, name: str, *, pool_share: float = 0.0) -> Worker:
        """Return a new worker whose thread is called ``name``.

        With a ``pool_share``, it has a thread only while it has jobs. It waits for one while all such workers
        together have that share of the process's task limit, so a larger share leaves it a reserve.
        """

    def create_lock(self) -> AbstractContextManager[object]:
        """Return a mutex for the jobs of different workers. No job may end while it holds the mutex."""

    def call_on_loop(self, callback: Callable[[], None]) -> None:
        """Schedule ``callback`` on the event loop, from a job that is running on a worker thread."""


class DiskFile(Protocol):
    """An open file. All calls block; errors are ``OSError``."""

    def pread(self, length: int, offset: int) -> bytes:
        """Return up to ``length`` bytes from ``offset``; shorter only at end of file."""

    def pwrite(self, data: bytes, offset: int) -> None:
        """Write all of ``data`` at ``offset``; durable only after ``fdatasync``."""

    def fdatasync(self) -> None:
        """Flush the written data and the file's length to disk, as the system call fdatasync does."""

    def truncate(self, length: int) -> None:
        """Set the file's length; durable only after ``fdatasync``."""

    def size(self) -> int:
        """Return the file's length in bytes."""

    def close(self) -> None:
        """Close the file. This does not make its data durable."""


class Disk(Protocol):
    """A file system. Paths are plain strings. All calls block; errors are ``OSError``."""

    activity: DiskActivity  # times the operations on the file system and on its open files

    def open(self, path: str, *, create: bool = False) -> DiskFile:
        """Open the file ``path`` for reading and writing.

        With ``create``, the file must not exist yet, and is created with mode 0600.
        """

    def read(self, path: str) -> bytes:
        """Return the content of a file; raise ``FileNotFoundError`` if it does not exist."""

    def rename(self, source: str, target: str) -> None:
        """Rename ``source`` to ``target``, atomically replacing any existing file.

        The rename is durable only after ``sync_dir`` of the directory.
        """

    def unlink(self, path: str) -> None:
        """Remove a file; durable only after ``sync_dir``."""

    def mkdir(self, path: str) -> None:
        """Create a directory with mode 0700, and its parents, unless it exists."""

    def rmtree(self, path: str) -> None:
        """Remove a directory tree. A missing directory is not an error."""

    def listdir(self, path: str) -> list[str]:
        """Return the names in a directory, sorted."""

    def exists(self, path: str) -> bool:
        """Return whether a file or directory exists."""

    def sync_dir(self, path: str) -> None:
        """Make creations, renames and removals in a directory durable."""

    def free_bytes(self, path: str) -> int:
        """Return the free space of the file system that holds ``path``, which must exist."""

    def capacity_bytes(self, path: str) -> int:
        """Return the total size of the file system that holds ``path``, which must exist."""

    def has_free_inodes(self, path: str) -> bool:
        """Return whether the file system that holds ``path``, which must exist, can take more files."""

    def allocate(self, path: str, length: int) -> None:
        """Create ``path`` unless it exists, and preallocate its first ``length`` bytes on disk."""

    def lock(self, path: str) -> Callable[[], None]:
        """Take an exclusive lock on the file ``path``, and return a function that releases it.

        Raises ``BlockingIOError`` if another process holds the lock.
        """


def replace_file(disk: Disk, path: str, data: bytes) -> None:
    """Atomically and durably replace the content of ``path`` with ``data``.

    The steps are: write a temporary file, fdatasync, rename, fsync the directory. After a crash at
    any point, the file has either the complete old or the complete new content.
    """
    temporary = path + ".tmp"
    if disk.exists(temporary):
        disk.unlink(temporary)
    file = disk.open(temporary, create=True)
    try:
        file.pwrite(data, 0)
        file.fdatasync()
    except OSError:
        with suppress(OSError):  # the first error is the one to report
            disk.unlink(temporary)
        raise
    finally:
        file.close()
    disk.rename(temporary, path)
    disk.sync_dir(path.rpartition("/")[0] or ".")


class TlsFailed(ConnectionError):
    """The other side accepted the TCP connection, but the TLS handshake failed."""


class Stream(Protocol):
    """An ordered byte stream between two members, such as a TCP connection."""

    async def read_exactly(self, length: int) -> bytes:
        """Return exactly ``length`` bytes; raise ``ConnectionError`` if the stream ends first."""

    def write(self, data: bytes) -> None:
        """Queue bytes to be sent; never blocks."""

    async def receive(self, take: Callable[[bytes], None]) -> NoReturn:
        """Pass all incoming bytes to the callback ``take``, until the stream ends.

        ``take`` first gets any buffered input, and then each chunk as soon as it arrives. Raises
        ``ConnectionError`` when the stream ends. If ``take`` raises, it is not called again and its
        exception propagates.
        """

    def buffered_bytes(self) -> int:
        """Return the number of written bytes that have not been sent yet."""

    def close(self) -> None:
        """Close the stream immediately. Unsent bytes may be lost."""

    def peer_address(self) -> str:
        """Return a printable address of the other side."""


class Network(Protocol):
    """Creates connections between members.

    An address is ``host:port``, or ``https://host:port`` if it requires TLS.
    """

    async def connect(self, address: str) -> Stream:
        """Open a stream to ``address``; raise ``ConnectionError`` or ``OSError`` on failure."""

    async def listen(self, addresses: Sequence[str], accept: Callable[[Stream], Awaitable[None]]) -> Callable[[], None]:
        """Listen on ``addresses``, and run ``accept(stream)`` for each inbound connection.

        Return a function that stops listening.
        """

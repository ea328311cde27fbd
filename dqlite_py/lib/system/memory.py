"""The memory limit of this process, and the tuning and periodic work that return unused memory to the system."""

from __future__ import annotations

import asyncio
import ctypes
import gc
import os
from contextlib import suppress

MMAP_THRESHOLD_BYTES = 4 * 1024 * 1024  # each large put allocates smaller blocks about ten times
TRIM_THRESHOLD_BYTES = 8 * 1024 * 1024
TRIM_INTERVAL_S = 10.0
COLLECTION_INTERVAL_S = 60.0
MAX_MALLOC_ARENAS = 2  # the event loop's, and one for all other threads; each retains freed memory
_MINOR_FAULTS = 7  # the field of /proc/PID/stat, counted after the command's name
_TRIM_THRESHOLD, _MMAP_THRESHOLD, _ARENA_MAX = -1, -3, -8  # the M_* constants of glibc's malloc.h


def memory_limit_bytes(root: str = "") -> int:
    """Return the machine's memory, or the lowest limit of this process's cgroups if that is less.

    ``root`` is prepended to the paths in /proc and /sys.
    """
    limits = cgroup_limits("memory", ("memory.max", "memory.high"), ("memory.limit_in_bytes",), root)
    return min([os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"), *limits])


def cgroup_limits(controller: str, v2_names: tuple[str, ...], v1_names: tuple[str, ...], root: str = "") -> list[int]:
    """Return the numbers in the named files of this process's cgroups and of their ancestors."""
    limits = []
    for line in _read(f"{root}/proc/self/cgroup").splitlines():
        _, controllers, group = line.split(":", 2)
        if not controllers:
            mount, names = "/sys/fs/cgroup", v2_names
        elif controller in controllers.split(","):
            mount, names = f"/sys/fs/cgroup/{controller}", v1_names
        else:
            continue
        parts = group.rstrip("/").split("/")
        for depth in range(1, len(parts) + 1):  # a container sees its own group as the root
            directory = f"{root}{mount}{'/'.join(parts[:depth])}"
            texts = [_read(f"{directory}/{name}").strip() for name in names]
            limits += [int(text) for text in texts if text.isdecimal()]
    return limits


def page_faults(thread_id: int) -> int:
    """Return the minor page faults of a thread of this process, or 0 if they are unknown."""
    fields = _read(f"/proc/self/task/{thread_id}/stat").rpartition(")")[2].split()
    return int(fields[_MINOR_FAULTS]) if fields else 0


def _read(path: str) -> str:
    """Return the content of a /proc or /sys file, or an empty string if it cannot be read."""
    try:
        with open(path, errors="replace") as file:
            return file.read()
    except OSError:
        return ""


def configure_malloc() -> None:
    """Make glibc's malloc unmap large blocks as soon as they are freed. Does nothing without glibc.

    By default, glibc raises its mmap threshold up to 32 MiB once such a block is freed, so the
    memory of a burst of large responses would stay in the process forever. This function sets a
    constant mmap threshold instead.

    That also stops glibc from adapting its trim threshold, so a high one is set: returning and
    reacquiring small blocks would slow every request. The number of malloc arenas is limited too.
    """
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is not None:
        mallopt(_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES)
        mallopt(_TRIM_THRESHOLD, TRIM_THRESHOLD_BYTES)
        mallopt(_ARENA_MAX, MAX_MALLOC_ARENAS)


def trim_heap() -> None:
    """Return all unused heap pages to the system. Thread-safe; does nothing without glibc.

    On its own, glibc trims only the top of the heap, so one small live block retains everything
    below it. After a log replay or a burst of large puts, that can be a third of the process.
    """
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    if trim is not None:
        trim(0)


async def trim_heap_periodically() -> None:
    """Call ``trim_heap`` periodically until cancelled. Each call takes milliseconds in a thread."""
    while True:
        await asyncio.sleep(TRIM_INTERVAL_S)
        with suppress(RuntimeError):  # no thread can be started now, and the next period tries again
            await asyncio.to_thread(trim_heap)


async def collect_garbage_periodically() -> None:
    """Run a full garbage collection every ``COLLECTION_INTERVAL_S`` until cancelled.

    Python starts one only when the number of live objects has grown, which under a steady load may
    take days. Until then, a long-lived connection that ended with an error stays in a reference
    cycle with the error's traceback, and keeps its buffers.
    """
    while True:
        await asyncio.sleep(COLLECTION_INTERVAL_S)
        gc.collect()

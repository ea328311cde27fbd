"""How much memory this process may use, and how it goes back to the system."""

from __future__ import annotations

import asyncio
import ctypes
import os

LARGE_BYTES = 4 * 1024 * 1024  # smaller ones are on the way of each large put, ten times over
KEPT_BYTES = 8 * 1024 * 1024
GIVEN_BACK_EVERY_S = 10.0
HEAPS = 2  # the event loop's, and one for all other threads: each keeps what its threads free
_MINOR_FAULTS = 7  # the field of /proc/PID/stat, counted after the command's name
_TRIM_THRESHOLD, _MMAP_THRESHOLD, _ARENA_MAX = -1, -3, -8  # as M_... in glibc's malloc.h


def available_bytes(root: str = "") -> int:
    """Return the machine's memory, or the lowest limit of this process's cgroups if that is less.

    ``root`` is prepended to the paths in /proc and /sys.
    """
    limits = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")]
    for line in _read(f"{root}/proc/self/cgroup").splitlines():
        _, controllers, group = line.split(":", 2)
        if not controllers:
            mount, names = "/sys/fs/cgroup", ("memory.max", "memory.high")
        elif "memory" in controllers.split(","):
            mount, names = "/sys/fs/cgroup/memory", ("memory.limit_in_bytes", "")
        else:
            continue
        parts = group.rstrip("/").split("/")
        for depth in range(1, len(parts) + 1):  # a container sees its own group as the root
            directory = f"{root}{mount}{'/'.join(parts[:depth])}"
            texts = [_read(f"{directory}/{name}").strip() for name in names if name]
            limits += [int(text) for text in texts if text.isdecimal()]
    return min(limits)


def page_faults(thread_id: int) -> int:
    """Return the minor page faults of a thread of this process, or 0 if they are unknown."""
    fields = _read(f"/proc/self/task/{thread_id}/stat").rpartition(")")[2].split()
    return int(fields[_MINOR_FAULTS]) if fields else 0


def _read(path: str) -> str:
    """Return a file of the kernel, or an empty text if this system does not have it."""
    try:
        with open(path, errors="replace") as file:
            return file.read()
    except OSError:
        return ""


def return_large_blocks() -> None:
    """Give blocks of LARGE_BYTES and more back as soon as they are free, where glibc is.

    Left alone it keeps them, up to 32 MiB each, once the first of their size was freed: a crowd of
    large answers would stay in the process for good. With a limit of ours it no longer raises the
    other one either, so up to KEPT_BYTES of small blocks are kept: to give them back and take them
    again costs every call.
    """
    choose = getattr(ctypes.CDLL(None), "mallopt", None)
    if choose is not None:
        choose(_MMAP_THRESHOLD, LARGE_BYTES)
        choose(_TRIM_THRESHOLD, KEPT_BYTES)
        choose(_ARENA_MAX, HEAPS)


def return_free_pages() -> None:
    """Give back every page on which no block is in use, where glibc is; any thread.

    By itself glibc gives back the end of its heap alone. So one small block that stays keeps all
    below it: after a replay, or a crowd of large puts, a third of the process.
    """
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    if trim is not None:
        trim(0)


async def keep_small() -> None:
    """Return free pages now and then until cancelled; milliseconds on a thread."""
    while True:
        await asyncio.sleep(GIVEN_BACK_EVERY_S)
        await asyncio.to_thread(return_free_pages)

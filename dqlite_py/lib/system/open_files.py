"""The limit on this process's open file descriptors, and a check for running out of them."""

from __future__ import annotations

import os
import resource
import sys
from contextlib import ExitStack

RESERVED_DESCRIPTORS = 256  # or a quarter of the limit; kept for logs and databases
# A rejected connection frees its number after the next few were accepted. If one free number
# sufficed, these would be admitted although their own numbers are in the reserve.
PROBED_DESCRIPTORS = 16
_C_INT_MAX = 2**31 - 1


def raise_descriptor_limit() -> None:
    """Raise the soft limit on open files to the hard limit, as Go programs do.

    Connections and databases need file descriptors.
    """
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard_limit != resource.RLIM_INFINITY:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))


def descriptor_limit() -> int:
    """Return the number of file descriptors that this process may have open."""
    now, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return sys.maxsize if now == resource.RLIM_INFINITY else now


def is_near_descriptor_limit() -> bool:
    """Return whether this process is close to its limit on open file descriptors.

    The remaining descriptors should then be kept for the Raft log and the databases, not spent on
    new connections.
    """
    limit = min(descriptor_limit(), _C_INT_MAX)
    first_reserved = limit - min(RESERVED_DESCRIPTORS, limit // 4)
    # The usual case needs no probes. Each one releases the GIL, which stalls the caller beside a busy thread.
    if not any(map(_is_open, range(max(0, first_reserved - PROBED_DESCRIPTORS), first_reserved))):
        return False
    try:
        with ExitStack() as probes:
            for _ in range(PROBED_DESCRIPTORS):
                number = os.open("/", os.O_RDONLY | os.O_CLOEXEC)  # the kernel returns the lowest free one
                probes.callback(os.close, number)
    except OSError:
        return True
    return number >= first_reserved


def _is_open(descriptor: int) -> bool:
    try:
        os.get_inheritable(descriptor)  # keeps the GIL, unlike fstat
    except OSError:
        return False
    return True

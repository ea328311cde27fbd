"""The limit on this process's open file descriptors, and a check for running out of them."""

from __future__ import annotations

import os
import resource
import sys

RESERVE = 256  # or a quarter of the limit; kept for logs and databases


def allow_more() -> None:
    """Raise the soft limit on open files to the hard limit, as Go programs do.

    Connections and databases need file descriptors, and running out of them stops a replica.
    """
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    if most != resource.RLIM_INFINITY:
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))


def allowed() -> int:
    """Return the number of file descriptors that this process may have open."""
    now, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return sys.maxsize if now == resource.RLIM_INFINITY else now


def are_scarce() -> bool:
    """Return whether so few file descriptors are left that they should be kept for the replica."""
    try:
        lowest_free = os.open("/", os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return True
    os.close(lowest_free)
    most = allowed()
    return lowest_free >= most - min(RESERVE, most // 4)

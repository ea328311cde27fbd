"""Preservation of the Raft log's mtime, which shows when a member last received an entry."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def log_time_kept(folder: str) -> Iterator[float]:
    """Yield the Unix time of the log's last write, and restore that time on its files afterwards.

    Opening and closing a log both write to it. Restoring the time lets operators see until when a
    surviving member was replicating, instead of when it was last started or stopped.
    """
    written_s = max(map(os.path.getmtime, _segments(folder)), default=0.0)
    try:
        yield written_s
    finally:
        for path in _segments(folder):
            if os.path.getmtime(path) > written_s:
                os.utime(path, (written_s, written_s))


def _segments(folder: str) -> list[str]:
    if not os.path.isdir(folder):
        return []
    return [one.path for one in os.scandir(folder) if one.name.endswith(".seg")]

"""Preservation of the Raft log's mtime, which shows when a member last received an entry."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def preserve_log_mtime(directory: str) -> Iterator[float]:
    """Yield the Unix time of the log's last write, and restore that time on its files afterwards.

    Opening and closing a log both write to it. Restoring the time lets operators see until when a
    surviving member was replicating, instead of when it was last started or stopped.
    """
    written_s = max(map(os.path.getmtime, _segments(directory)), default=0.0)
    try:
        yield written_s
    finally:
        for path in _segments(directory):
            if os.path.getmtime(path) > written_s:
                os.utime(path, (written_s, written_s))


def _segments(directory: str) -> list[str]:
    if not os.path.isdir(directory):
        return []
    return [entry.path for entry in os.scandir(directory) if entry.name.endswith(".seg")]

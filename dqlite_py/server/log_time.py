"""When a member last followed its cluster, as the files of its log tell."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def log_time_kept(folder: str) -> Iterator[float]:
    """Give the time of the log's last write in Unix seconds, and let its files keep it.

    Opening and closing a log both write to it. With the earlier time restored, operators learn
    until when a survivor followed its cluster, and not when it was last started or stopped.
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

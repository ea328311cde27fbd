"""Preservation of the Raft log's mtime, which shows when a member last received an entry."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def preserve_log_mtime(directory: str) -> Iterator[float]:
    """A context manager that restores the modification time of the Raft log's files on exit.

    It yields that time, in Unix seconds.

    Operators use the modification time to see when a member last received an entry. Merely opening
    or closing the log also writes to it, which would otherwise overwrite that information.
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

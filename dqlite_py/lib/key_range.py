"""Ranges of etcd's keys."""

from __future__ import annotations


def prefix_end(prefix: bytes) -> bytes:
    """Return the ``range_end`` that selects all keys that begin with ``prefix``. A zero byte means no upper bound."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes((stem[-1] + 1,)) if stem else b"\0"

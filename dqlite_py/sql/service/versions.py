"""Conversion between the versions of an SQL database and log indexes; see "Versions" in DESIGN.md.

Even numbers are the states after a log entry. An odd number stands for any state between two
entries, so it never equals the current version.
"""

from __future__ import annotations


def version_at(index: int) -> int:
    """Return the version of a database whose last change is the log entry at ``index``."""
    return 2 * index


def index_of(version: int) -> int:
    """Return the index of the last log entry that ``version`` includes completely."""
    return version // 2

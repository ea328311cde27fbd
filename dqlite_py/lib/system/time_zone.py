"""A checksum of the process's time zone, by which a client and a server compare theirs.

It covers the offsets from UTC and not the name, so ``UTC`` and ``Etc/UTC`` agree. The driver imports this
module, which must therefore work on Windows.
"""

from __future__ import annotations

import time
import zlib
from bisect import bisect_left
from collections.abc import Iterator
from itertools import pairwise
from typing import Final

_DAY_S: Final = 86_400
# SQLite maps other years into 1970 to 2037. Windows refuses local times before 1970.
_SAMPLES_S: Final = range(_DAY_S, (1 << 31) - 1, 14 * _DAY_S)


class _LocalZone:
    """The cached checksum. ``time.tzset`` invalidates it, because it replaces the tuple ``time.tzname``."""

    def __init__(self) -> None:
        self._names: object = None
        self._checksum = 0

    def checksum(self) -> int:
        """Return a 32-bit checksum of the zone's offsets and of the instants at which they change. It is never 0."""
        if (names := time.tzname) is not self._names:
            self._checksum = zlib.crc32(repr(list(_transitions())).encode()) or 1
            self._names = names
        return self._checksum


def _transitions() -> Iterator[tuple[int, int]]:
    """Yield each instant from which a new offset applies, and that offset."""
    samples = [(unix_s, _offset_s(unix_s)) for unix_s in _SAMPLES_S]
    yield samples[0]
    for (start_s, old_s), (end_s, new_s) in pairwise(samples):
        if old_s != new_s:
            yield _first_with_offset(range(start_s, end_s), new_s), new_s


def _first_with_offset(instants_s: range, offset_s: int) -> int:
    return instants_s.start + bisect_left(instants_s, True, key=lambda unix_s: _offset_s(unix_s) == offset_s)


def _offset_s(unix_s: int) -> int:
    return time.localtime(unix_s).tm_gmtoff


local_zone_checksum: Final = _LocalZone().checksum

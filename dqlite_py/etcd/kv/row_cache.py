"""The cache of encoded history rows, which lets a repeated list read only the index.

A list that must add its rows costs more than one without the cache. The cache therefore serves only
lists that repeat soon enough for their rows to still be there.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from threading import Lock
from typing import Final, NamedTuple

from dqlite_py.etcd.kv.count_cache import MAX_CACHED_RANGE_KEY_BYTES, MAX_CACHED_RANGES

MAX_CACHED_BYTES: Final = 16 << 20
ENTRY_OVERHEAD_BYTES: Final = 130  # the id, the bytes object and the slot of the dictionary


class _ListProgress(NamedTuple):
    page_key: bytes  # the first key of the latest page
    began_at_bytes: int  # the total size of all pages before this list began
    is_repeated: bool


class EncodedRowCache:
    """A thread-safe, bounded map from the id of a committed row to its field of a RangeResponse.

    A committed row never changes, so no entry becomes wrong. Uncommitted rows must not be added,
    because the next leader may reuse their ids. All entries are dropped when the cache is full, and
    the owner calls ``clear`` at each compaction, so that deleted values do not stay in memory.
    """

    def __init__(self) -> None:
        self._fields: dict[int, bytes] = {}
        self.size_bytes = 0
        self._lists: dict[bytes, _ListProgress] = {}  # by range end, which all pages of a list share
        self._listed_bytes = 0
        self._lock = Lock()

    def begin_page(self, key: bytes, range_end: bytes) -> bool:
        """Record a request for a page, and return whether it should use the cache.

        It should if its list was read before, and all pages since then would fit in the cache. A
        page begins a list unless it starts after the previous page with the same range end.
        """
        if len(key) + len(range_end) > MAX_CACHED_RANGE_KEY_BYTES:
            return False
        with self._lock:
            known = self._lists.pop(range_end, None)
            if known is not None and key > known.page_key:
                current = known._replace(page_key=key)
            else:
                is_repeated = known is not None and self._listed_bytes - known.began_at_bytes <= MAX_CACHED_BYTES
                current = _ListProgress(key, self._listed_bytes, is_repeated)
            self._lists[range_end] = current
            if len(self._lists) > MAX_CACHED_RANGES:
                del self._lists[next(iter(self._lists))]
        return current.is_repeated

    def end_page(self, row_count: int, size_bytes: int) -> None:
        """Record the size of a page, whether or not it has used the cache."""
        with self._lock:
            self._listed_bytes += size_bytes + ENTRY_OVERHEAD_BYTES * row_count

    def find(self, row_ids: Iterable[int]) -> dict[int, bytes]:
        """Return the cached fields among those of ``row_ids``."""
        fields = self._fields  # no lock is needed, because entries are never removed from a dictionary
        return {row_id: fields[row_id] for row_id in row_ids if row_id in fields}

    def add(self, fields: Mapping[int, bytes]) -> None:
        """Cache the fields of committed rows. Together they must be far smaller than the cache."""
        added_bytes = sum(map(len, fields.values())) + ENTRY_OVERHEAD_BYTES * len(fields)
        with self._lock:
            if self.size_bytes + added_bytes > MAX_CACHED_BYTES:
                self._fields, self.size_bytes = {}, 0
            self._fields.update(fields)
            self.size_bytes += added_bytes

    def clear(self) -> None:
        """Drop all cached rows."""
        with self._lock:
            self._fields, self.size_bytes = {}, 0

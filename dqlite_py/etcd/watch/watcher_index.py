"""An index of watchers: a dictionary for single keys and an interval tree for key ranges."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Hashable
from itertools import accumulate, takewhile
from typing import Generic, TypeVar

from dqlite_py.etcd.kv.store import OPEN_RANGE_END

W = TypeVar("W", bound=Hashable)


class WatcherGroup(Generic[W]):
    """The watchers of one key range. ``range_end`` is empty for a single key."""

    __slots__ = ("key", "range_end", "watchers")

    def __init__(self, key: bytes, range_end: bytes) -> None:
        self.key = key
        self.range_end = range_end
        self.watchers: dict[W, None] = {}  # an ordered set, so that simulations are deterministic

    def ends_after(self, key: bytes) -> bool:
        """Return whether the key range that these watchers watch ends after ``key``.

        The start of the range is not checked.
        """
        return self.range_end == OPEN_RANGE_END or key < self.range_end


class WatcherIndex(Generic[W]):
    """Finds the watchers whose key range contains a given key.

    Watchers of the same range form one group, and a lookup takes O(log groups + matches) time. The
    groups are kept in an interval tree: an array sorted by start key, treated as an implicit
    balanced tree. Each node records the group with the highest range end in its subtree. The tree
    is rebuilt after groups are added or removed, because lookups are frequent and such changes are
    rare.

    Ranges rarely overlap, so most lookups need only a binary search of the start keys. The tree is
    searched if a group that starts before the nearest one also reaches the key.
    """

    def __init__(self) -> None:
        self._single: dict[bytes, WatcherGroup[W]] = {}
        self._ranges: dict[tuple[bytes, bytes], WatcherGroup[W]] = {}
        self._sorted: list[WatcherGroup[W]] | None = []
        self._farthest: list[WatcherGroup[W]] = []
        self._start_keys: list[bytes] = []
        # The highest range end up to each position. The list stops before the first open range.
        self._max_ends: list[bytes] = []
        self.watcher_count = 0

    def add(self, key: bytes, range_end: bytes, watcher: W) -> None:
        """Add a watcher of a key range. It must not be in the index yet."""
        if range_end:
            group = self._ranges.get((key, range_end))
            if group is None:
                group = self._ranges[key, range_end] = WatcherGroup(key, range_end)
                self._sorted = None
        else:
            group = self._single.get(key)
            if group is None:
                group = self._single[key] = WatcherGroup(key, range_end)
        assert watcher not in group.watchers
        group.watchers[watcher] = None
        self.watcher_count += 1

    def remove(self, key: bytes, range_end: bytes, watcher: W) -> None:
        """Remove a watcher of a key range. It must be in the index."""
        group = self._ranges[key, range_end] if range_end else self._single[key]
        del group.watchers[watcher]
        self.watcher_count -= 1
        if not group.watchers:
            if range_end:
                del self._ranges[key, range_end]
                self._sorted = None
            else:
                del self._single[key]

    def groups_for_key(self, key: bytes) -> list[WatcherGroup[W]]:
        """Return every group of watchers whose range contains ``key``."""
        single = self._single.get(key)
        matches = [] if single is None else [single]
        groups = self._build() if self._sorted is None else self._sorted
        nearest = bisect_right(self._start_keys, key) - 1
        if nearest > len(self._max_ends) or (nearest > 0 and key < self._max_ends[nearest - 1]):
            self._search(0, len(groups), key, matches)
        elif nearest >= 0 and (key < (end := groups[nearest].range_end) or end == OPEN_RANGE_END):
            matches.append(groups[nearest])
        return matches

    def watchers(self) -> list[W]:
        """Return all watchers in the index."""
        groups = [*self._single.values(), *self._ranges.values()]
        return [watcher for group in groups for watcher in group.watchers]

    def _build(self) -> list[WatcherGroup[W]]:
        self._sorted = sorted(self._ranges.values(), key=lambda group: group.key)
        self._farthest = list(self._sorted)
        self._start_keys = [group.key for group in self._sorted]
        ends = [group.range_end for group in self._sorted]
        self._max_ends = list(accumulate(takewhile(OPEN_RANGE_END.__ne__, ends), max))
        if self._sorted:
            self._fill_farthest(0, len(self._sorted))
        return self._sorted

    def _fill_farthest(self, low: int, high: int) -> WatcherGroup[W]:
        middle = (low + high) // 2
        best = self._farthest[middle]
        for start, end in ((low, middle), (middle + 1, high)):
            if start < end:
                other = self._fill_farthest(start, end)
                if best.range_end != OPEN_RANGE_END and other.ends_after(best.range_end):
                    best = other
        self._farthest[middle] = best
        return best

    def _search(self, low: int, high: int, key: bytes, matches: list[WatcherGroup[W]]) -> None:
        assert self._sorted is not None
        middle = (low + high) // 2
        if not self._farthest[middle].ends_after(key):
            return
        if low < middle:
            self._search(low, middle, key, matches)
        group = self._sorted[middle]
        if group.key <= key:
            if group.ends_after(key):
                matches.append(group)
            if middle + 1 < high:
                self._search(middle + 1, high, key, matches)

"""An index of watchers: a dictionary for single keys and an interval tree for key ranges."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Generic, TypeVar

from dqlite_py.kv.store import FROM_KEY

W = TypeVar("W", bound=Hashable)


class Span(Generic[W]):
    """The watchers of one key range. ``range_end`` is empty for a single key."""

    __slots__ = ("key", "range_end", "watchers")

    def __init__(self, key: bytes, range_end: bytes) -> None:
        self.key = key
        self.range_end = range_end
        self.watchers: dict[W, None] = {}  # an ordered set, so that simulations are deterministic

    def reaches(self, key: bytes) -> bool:
        """Return whether the group's range ends after ``key``. The range's start is not checked."""
        return self.range_end == FROM_KEY or key < self.range_end


class SpanIndex(Generic[W]):
    """Finds the watchers whose range contains a key, in O(log groups + matches) time.

    The interval tree is an array of groups sorted by start key, treated as an implicit balanced
    tree. Each node records the group with the highest range end in its subtree. The tree is rebuilt
    after groups are added or removed, because lookups are frequent and such changes are rare.
    """

    def __init__(self) -> None:
        self._single: dict[bytes, Span[W]] = {}
        self._ranges: dict[tuple[bytes, bytes], Span[W]] = {}
        self._sorted: list[Span[W]] | None = []
        self._farthest: list[Span[W]] = []
        self.size = 0

    def add(self, key: bytes, range_end: bytes, watcher: W) -> None:
        """Add a watcher of a key range. It must not be in the index yet."""
        if range_end:
            span = self._ranges.get((key, range_end))
            if span is None:
                span = self._ranges[key, range_end] = Span(key, range_end)
                self._sorted = None
        else:
            span = self._single.get(key)
            if span is None:
                span = self._single[key] = Span(key, range_end)
        assert watcher not in span.watchers
        span.watchers[watcher] = None
        self.size += 1

    def remove(self, key: bytes, range_end: bytes, watcher: W) -> None:
        """Remove a watcher of a key range. It must be in the index."""
        span = self._ranges[key, range_end] if range_end else self._single[key]
        del span.watchers[watcher]
        self.size -= 1
        if not span.watchers:
            if range_end:
                del self._ranges[key, range_end]
                self._sorted = None
            else:
                del self._single[key]

    def matching(self, key: bytes) -> list[Span[W]]:
        """Return every group of watchers whose range contains ``key``."""
        single = self._single.get(key)
        found = [] if single is None else [single]
        if self._sorted is None:
            self._build()
        if self._sorted:
            self._search(0, len(self._sorted), key, found)
        return found

    def watchers(self) -> list[W]:
        """Return all watchers in the index."""
        spans = [*self._single.values(), *self._ranges.values()]
        return [watcher for span in spans for watcher in span.watchers]

    def _build(self) -> None:
        self._sorted = sorted(self._ranges.values(), key=lambda span: span.key)
        self._farthest = list(self._sorted)
        if self._sorted:
            self._fill_farthest(0, len(self._sorted))

    def _fill_farthest(self, low: int, high: int) -> Span[W]:
        middle = (low + high) // 2
        best = self._farthest[middle]
        for start, end in ((low, middle), (middle + 1, high)):
            if start < end:
                other = self._fill_farthest(start, end)
                if best.range_end != FROM_KEY and other.reaches(best.range_end):
                    best = other
        self._farthest[middle] = best
        return best

    def _search(self, low: int, high: int, key: bytes, found: list[Span[W]]) -> None:
        assert self._sorted is not None
        middle = (low + high) // 2
        if not self._farthest[middle].reaches(key):
            return
        if low < middle:
            self._search(low, middle, key, found)
        span = self._sorted[middle]
        if span.key <= key:
            if span.reaches(key):
                found.append(span)
            if middle + 1 < high:
                self._search(middle + 1, high, key, found)

"""Caches of the key count and the response size of key ranges.

Clients query the same ranges repeatedly: every page of a paginated list reports how many keys
remain, and monitoring counts the same ranges every minute. A value cached at one revision gives the
value at another, earlier or later, after adjusting for the changes between the two.
"""

from __future__ import annotations

from threading import Lock

from dqlite_py.kv import store
from dqlite_py.kv.store import View
from dqlite_py.pb import rpc_pb2

INTERVALS_REMEMBERED = 1000
LEAST_REMEMBERED = 1000  # smaller ranges are just as fast to count again
ENDS_BYTES = 4096  # limit on the key plus the range end; requests may have longer ones
DEARER = 4  # worst-case cost of examining one change, relative to counting one key


class Counts:
    """A thread-safe LRU cache of the number of live keys in recently counted ranges."""

    def __init__(self) -> None:
        # (key, range end) -> (row id bound, key count).
        self._known: dict[tuple[bytes, bytes], tuple[int, int]] = {}
        self._lock = Lock()

    def count(self, view: View, key: bytes, range_end: bytes, bound: int) -> int:
        """Return the number of live keys in a range as of row id ``bound``, and cache it.

        ``bound`` must be readable in ``view``.
        """
        known = self._known.get((key, range_end))
        size = None if known is None else _changed(view, key, range_end, known, bound)
        if size is None:
            size = store.count(view.session, key, range_end, bound)
        self.note(key, range_end, bound, size)
        return size

    def note(self, key: bytes, range_end: bytes, bound: int, size: int) -> None:
        """Cache that a range has ``size`` live keys as of row id ``bound``."""
        with self._lock:
            self._known.pop((key, range_end), None)
            if size >= LEAST_REMEMBERED and len(key) + len(range_end) <= ENDS_BYTES:
                self._known[key, range_end] = bound, size
                if len(self._known) > INTERVALS_REMEMBERED:
                    del self._known[next(iter(self._known))]


class Sizes:
    """A thread-safe LRU cache of the encoded size of recent large range responses.

    gRPC sends a message's length before its content. When a client lists the same range again, most
    keys are unchanged, so only the changed keys have to be measured.
    """

    def __init__(self) -> None:
        # (key, range end, with values) -> (row id bound, key count, size in bytes)
        self._known: dict[tuple[bytes, bytes, bool], tuple[int, int, int]] = {}
        self._lock = Lock()

    def find(
        self, view: View, request: rpc_pb2.RangeRequest, revision: int
    ) -> tuple[int, int] | None:
        """Return the key count and encoded size at ``revision``, or None on a cache miss.

        It is also a miss if the changes since the cached revision are compacted or too many.
        """
        key, range_end, with_value = request.key, request.range_end, not request.keys_only
        known = self._known.get((key, range_end, with_value))
        if known is None:
            return None
        (before, keys, size_bytes), bound = known, store.bound(revision)
        changed = min(before, bound), max(before, bound)
        if changed[0] < store.bound(view.compact_revision) or changed[1] > view.bound:
            return None
        if store.growth(view.session, key, range_end, *changed, int(keys / DEARER)) is None:
            return None
        for at, sign in ((before, -1), (bound, 1)) if before != bound else ():
            found = store.measure(
                view.session, key, range_end, at, with_value=with_value, changed=changed
            )
            keys += sign * found.keys
            size_bytes += sign * found.size_bytes
        return keys, size_bytes

    def note(
        self, request: rpc_pb2.RangeRequest, revision: int, keys: int, size_bytes: int
    ) -> None:
        """Cache the key count and encoded size of the response to ``request`` at ``revision``."""
        name = request.key, request.range_end, not request.keys_only
        with self._lock:
            self._known.pop(name, None)
            if len(request.key) + len(request.range_end) <= ENDS_BYTES:
                self._known[name] = store.bound(revision), keys, size_bytes
                if len(self._known) > INTERVALS_REMEMBERED:
                    del self._known[next(iter(self._known))]


def _changed(
    view: View, key: bytes, range_end: bytes, known: tuple[int, int], bound: int
) -> int | None:
    """Adjust a cached key count to row id ``bound``.

    Returns None if the history between the two is compacted, not in the view, or too long to be
    worth it.
    """
    known_bound, size = known
    first, last = min(known_bound, bound), max(known_bound, bound)
    if first == last:
        return size
    if first < store.bound(view.compact_revision) or last > view.bound:
        return None
    change = store.growth(view.session, key, range_end, first, last, int(size / DEARER))
    if change is None:
        return None
    return size + change if bound == last else size - change

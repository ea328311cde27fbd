"""Caches of the key count and the response size of key ranges.

Clients query the same ranges repeatedly: every page of a paginated list reports how many keys
remain, and monitoring counts the same ranges every minute. A value cached at one revision gives the
value at another, earlier or later, after adjusting for the changes between the two.
"""

from __future__ import annotations

from threading import Lock

from dqlite_py.etcd.kv import store
from dqlite_py.etcd.kv.store import RevisionView
from dqlite_py.pb import rpc_pb2

MAX_CACHED_RANGES = 1000
MIN_KEYS_TO_CACHE = 1000  # smaller ranges are just as fast to count again
# Limit on the key plus the range end; requests may have longer ones.
MAX_CACHED_RANGE_KEY_BYTES = 4096
# Worst-case cost of examining one change, relative to counting one key.
CHANGE_TO_KEY_COST_RATIO = 4


class KeyCountCache:
    """A thread-safe LRU cache of the number of live keys in recently counted ranges."""

    def __init__(self) -> None:
        # (key, range end) -> (row id bound, key count).
        self._entries: dict[tuple[bytes, bytes], tuple[int, int]] = {}
        self._lock = Lock()

    def count_keys(self, view: RevisionView, key: bytes, range_end: bytes, bound: int) -> int:
        """Return the number of live keys in a range, using and updating the cache.

        Only history rows with ids below ``bound`` are considered, which selects a revision. That
        revision must be readable in ``view``.
        """
        cached = self._entries.get((key, range_end))
        size = None if cached is None else _adjusted_count(view, key, range_end, cached, bound)
        if size is None:
            size = store.count_keys(view.session, key, range_end, bound)
        self.put(key, range_end, bound, size)
        return size

    def put(self, key: bytes, range_end: bytes, bound: int, size: int) -> None:
        """Cache ``size`` as the number of live keys in a range at one revision.

        The revision is given as ``bound``, the first history row id after it. Small ranges are not
        cached.
        """
        with self._lock:
            self._entries.pop((key, range_end), None)
            if size >= MIN_KEYS_TO_CACHE and len(key) + len(range_end) <= MAX_CACHED_RANGE_KEY_BYTES:
                self._entries[key, range_end] = bound, size
                if len(self._entries) > MAX_CACHED_RANGES:
                    del self._entries[next(iter(self._entries))]


class ResponseSizeCache:
    """A thread-safe LRU cache of the encoded size of recent large range responses.

    gRPC sends a message's length before its content. When a client lists the same range again, most
    keys are unchanged, so only the changed keys have to be measured.
    """

    def __init__(self) -> None:
        # (key, range end, with values) -> (row id bound, key count, size in bytes)
        self._entries: dict[tuple[bytes, bytes, bool], tuple[int, int, int]] = {}
        self._lock = Lock()

    def get(self, view: RevisionView, request: rpc_pb2.RangeRequest, revision: int) -> tuple[int, int] | None:
        """Return the key count and encoded size of the response to a range request at ``revision``.

        The cache holds these two numbers for some other revision, and they are adjusted for the
        changes between the two revisions. Returns None if the range is not cached, if those changes
        have been compacted, or if there are too many of them.
        """
        key, range_end, with_value = request.key, request.range_end, not request.keys_only
        cached = self._entries.get((key, range_end, with_value))
        if cached is None:
            return None
        (before, keys, size_bytes), bound = cached, store.first_row_id_after_revision(revision)
        changed = min(before, bound), max(before, bound)
        if changed[0] < store.first_row_id_after_revision(view.compact_revision) or changed[1] > view.id_bound:
            return None
        if store.key_count_delta(view.session, key, range_end, *changed, int(keys / CHANGE_TO_KEY_COST_RATIO)) is None:
            return None
        for at, sign in ((before, -1), (bound, 1)) if before != bound else ():
            measured = store.encoded_range_size(
                view.session, key, range_end, at, with_value=with_value, changed=changed
            )
            keys += sign * measured.key_count
            size_bytes += sign * measured.size_bytes
        return keys, size_bytes

    def put(self, request: rpc_pb2.RangeRequest, revision: int, keys: int, size_bytes: int) -> None:
        """Cache the key count and encoded size of the response to ``request`` at ``revision``."""
        name = request.key, request.range_end, not request.keys_only
        with self._lock:
            self._entries.pop(name, None)
            if len(request.key) + len(request.range_end) <= MAX_CACHED_RANGE_KEY_BYTES:
                self._entries[name] = store.first_row_id_after_revision(revision), keys, size_bytes
                if len(self._entries) > MAX_CACHED_RANGES:
                    del self._entries[next(iter(self._entries))]


def _adjusted_count(
    view: RevisionView, key: bytes, range_end: bytes, cached: tuple[int, int], bound: int
) -> int | None:
    """Compute the number of keys in a range by updating a count from another revision.

    ``cached`` is a pair: the other revision, and the number of keys at that revision. ``bound`` is
    the wanted revision. Both revisions are expressed as exclusive upper bounds on history row ids.

    Returns None if the changes between the two revisions have been compacted or are not visible in
    ``view``. Also returns None if there are so many changes that counting the keys again is faster.
    """
    known_bound, size = cached
    first, last = min(known_bound, bound), max(known_bound, bound)
    if first == last:
        return size
    if first < store.first_row_id_after_revision(view.compact_revision) or last > view.id_bound:
        return None
    change = store.key_count_delta(view.session, key, range_end, first, last, int(size / CHANGE_TO_KEY_COST_RATIO))
    if change is None:
        return None
    return size + change if bound == last else size - change

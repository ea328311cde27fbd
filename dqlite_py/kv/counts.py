"""How many keys an interval holds, without counting them all each time.

Who lists keys asks again and again: each page of a list tells how many are left, and monitoring
counts the same intervals every minute. What was counted at one revision is right at another once
the changes between the two are reckoned in, whichever of them is the later.
"""

from __future__ import annotations

from threading import Lock

from dqlite_py.kv import store
from dqlite_py.kv.store import View
from dqlite_py.pb import rpc_pb2

INTERVALS_REMEMBERED = 1000
LEAST_REMEMBERED = 1000  # keys: fewer are counted as quickly
ENDS_BYTES = 4096  # of an interval that is remembered: a request may have longer ones
DEARER = 4  # times as much as to count a key it takes to look at a change, at worst


class Counts:
    """The intervals that were counted lately. Any thread."""

    def __init__(self) -> None:
        self._known: dict[tuple[bytes, bytes], tuple[int, int]] = {}  # ends: id bound, keys
        self._lock = Lock()

    def count(self, view: View, key: bytes, range_end: bytes, bound: int) -> int:
        """Return how many live keys an interval holds as of ``bound``, which ``view`` can show."""
        known = self._known.get((key, range_end))
        size = None if known is None else _changed(view, key, range_end, known, bound)
        if size is None:
            size = store.count(view.session, key, range_end, bound)
        self.note(key, range_end, bound, size)
        return size

    def note(self, key: bytes, range_end: bytes, bound: int, size: int) -> None:
        """Remember that the interval has so many keys as of ``bound``."""
        with self._lock:
            self._known.pop((key, range_end), None)
            if size >= LEAST_REMEMBERED and len(key) + len(range_end) <= ENDS_BYTES:
                self._known[key, range_end] = bound, size
                if len(self._known) > INTERVALS_REMEMBERED:
                    del self._known[next(iter(self._known))]


class Sizes:
    """How long whole lists are that were sent lately, which their clients are told first.

    Whoever lists an interval again finds most of it as it was. Any thread.
    """

    def __init__(self) -> None:
        # By ends and whether values count: the id bound, keys, bytes.
        self._known: dict[tuple[bytes, bytes, bool], tuple[int, int, int]] = {}
        self._lock = Lock()

    def find(
        self, view: View, request: rpc_pb2.RangeRequest, revision: int
    ) -> tuple[int, int] | None:
        """Return keys and bytes at ``revision``, None if they do not follow from what is known."""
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
        """Remember how long a list was."""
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
    """Return the size as of ``bound``, None if the history between the two does not tell it."""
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

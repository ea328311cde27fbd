"""A fast path that builds the events of new puts from their log entries, without a read transaction.

An entry lacks the previous values of its keys. Most come from a cache of earlier events, and only the
others are read from the database.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from dqlite_py.kv import page_rows
from dqlite_py.kv.page_rows import AppliedPuts
from dqlite_py.kv.range_encoding import encode_key_value
from dqlite_py.kv.store import MAIN_REVISION_SHIFT, NEVER_COMPACTED
from dqlite_py.replica.contract import ReplicaPort, SqlConnection
from dqlite_py.watch.history import CHUNK_BYTES, PUT_EVENT, EncodedEvent, EventChunk, HistoryReader, encode_event

MAX_PENDING_ENTRIES: Final = 8
# A larger entry would block the event loop for too long.
MAX_ENTRY_PUTS: Final = 128
MAX_ENTRY_PAGES: Final = 256
MAX_CACHE_BYTES: Final = 4 << 20
_CACHE_ITEM_BYTES: Final = 300  # besides the key and the KeyValue

_KeyVersion = tuple[bytes, int, int]  # a key, its create revision and its version, which identify one put


class EntryEvents:
    """Holds the latest applied entries until the hub takes their events. Event loop only.

    A cached value belongs to one committed put, so it is never stale. It is dropped when it is used,
    when it is the oldest in a full cache, or after a compaction.
    """

    def __init__(self, replica: ReplicaPort, history: HistoryReader) -> None:
        self._replica = replica
        self._history = history
        self.pending: deque[AppliedPuts] = deque(maxlen=MAX_PENDING_ENTRIES)
        self._key_values: OrderedDict[_KeyVersion, bytes] = OrderedDict()
        self._cache_bytes = 0
        self._compact_revision = NEVER_COMPACTED

    def take(
        self, first: int, compact_revision: int, is_watched: Callable[[bytes], object], *, with_prev_kv: bool
    ) -> EventChunk | None:
        """Return the watched events of the entry that begins with the revision ``first``.

        Returns None if the caller must read the history instead. Raises the errors of such a read.
        """
        if compact_revision != self._compact_revision:
            self._compact_revision, self._cache_bytes = compact_revision, 0
            self._key_values.clear()
        pending = self.pending
        while pending and pending[0].first_revision < first:
            pending.popleft()
        if not pending or pending[0].first_revision != first or first <= compact_revision:
            return None
        entry = pending.popleft()
        rows = page_rows.decode_new_rows(entry, is_watched)
        events = None if rows is None else self._encode(rows, with_prev_kv=with_prev_kv)
        return None if events is None else EventChunk(events, entry.last_revision + 1)

    def _encode(self, rows: list[tuple[Any, ...]], *, with_prev_kv: bool) -> list[EncodedEvent] | None:
        events: list[EncodedEvent] = []
        incomplete: dict[int, bytes] = {}  # the KeyValues of events without their previous value, by position
        for row_id, key, created, version, lease, value in rows:
            revision = row_id >> MAIN_REVISION_SHIFT
            key_value = encode_key_value(key, created, revision, version, lease, value)
            plain, full = encode_event(PUT_EVENT, key_value), None
            if with_prev_kv:
                previous = self._replace_cached(key, created, version, key_value)
                if created == revision:
                    full = plain
                elif previous is not None:
                    full = encode_event(PUT_EVENT, key_value, previous)
                else:
                    incomplete[len(events)] = key_value
            events.append(EncodedEvent(revision, key, PUT_EVENT, plain, full))
        if incomplete and not self._replica.read_inline(partial(self._add_previous_values, events, incomplete)):
            return None
        return events

    def _replace_cached(self, key: bytes, created: int, version: int, key_value: bytes) -> bytes | None:
        """Cache a serialized KeyValue; remove and return that of the key's preceding version, if it is cached."""
        cache = self._key_values
        previous = cache.pop((key, created, version - 1), None)
        cache[key, created, version] = key_value
        self._cache_bytes += len(key_value) + (len(key) + _CACHE_ITEM_BYTES if previous is None else -len(previous))
        while self._cache_bytes > MAX_CACHE_BYTES:
            (oldest_key, _, _), oldest = cache.popitem(last=False)
            self._cache_bytes -= len(oldest) + len(oldest_key) + _CACHE_ITEM_BYTES
        return previous

    def _add_previous_values(
        self, events: list[EncodedEvent], incomplete: dict[int, bytes], session: SqlConnection
    ) -> bool:
        """Complete the events from the database. Returns False if their previous values are too large."""
        self._history.oldest_complete_revision(session, events[0].revision)
        size_bytes = 0
        for at, key_value in incomplete.items():
            if size_bytes > CHUNK_BYTES:
                return False
            event = events[at]
            previous = self._history.previous_key_value(session, event.key, event.revision)
            full = encode_event(PUT_EVENT, key_value, previous)
            events[at] = event._replace(with_prev_kv=full)
            size_bytes += len(full)
        return True

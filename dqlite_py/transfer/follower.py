"""Live import: adds the changes that an etcd makes after its snapshot was imported."""

from __future__ import annotations

from collections.abc import Iterable

import apsw

from dqlite_py.kv import leases, store
from dqlite_py.pb import kv_pb2
from dqlite_py.transfer import keyspace
from dqlite_py.transfer.keyspace import KeyChange


class WatchFollower:
    """Applies the events of a watch on all keys to a keyspace, preserving their revisions."""

    def __init__(self, session: apsw.Connection, compact_revision: int) -> None:
        """``session`` is the imported keyspace, before ``keyspace.finish_import`` has run."""
        self._session = session
        self._first = compact_revision  # compaction may have removed the newest change

    @property
    def revision(self) -> int:
        """The revision up to which the keyspace is complete, even after an interruption."""
        return max(self._first, store.current_revision(self._session))

    def unknown_leases(self, events: Iterable[kv_pb2.Event]) -> set[int]:
        """Return the leases that the events use but the keyspace lacks; see ``add_lease``."""
        named = {event.kv.lease for event in events if event.kv.lease}
        return {lease for lease in named if not leases.lease_exists(self._session, lease)}

    def add_lease(self, lease: int, ttl_s: int) -> None:
        """Add a lease to the keyspace."""
        leases.insert_lease(self._session, lease, ttl_s)

    def apply_events(self, events: Iterable[kv_pb2.Event]) -> None:
        """Atomically store the events of one or more complete revisions, which must be in order."""
        changes: list[KeyChange] = []
        sub, main = 0, self.revision
        for event in events:
            pair = event.kv
            sub = sub + 1 if pair.mod_revision == main else 0
            main = pair.mod_revision
            is_deletion = event.type == kv_pb2.Event.DELETE
            changes.append(keyspace.change_from(pair, main, sub, is_deletion=is_deletion))
        keyspace.append_changes(self._session, changes)

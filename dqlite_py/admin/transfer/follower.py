"""Live import: copies the changes that a running etcd makes after its snapshot was imported."""

from __future__ import annotations

from collections.abc import Iterable

import apsw

from dqlite_py.admin.transfer import keyspace
from dqlite_py.admin.transfer.keyspace import KeyChange
from dqlite_py.etcd.kv import leases, store
from dqlite_py.pb import kv_pb2


class EtcdWatchImporter:
    """Keeps an imported copy of etcd's keys up to date with the running etcd.

    The caller watches that etcd and passes the events to this class. The events are stored with
    their original revisions.
    """

    def __init__(self, session: apsw.Connection, compact_revision: int) -> None:
        """Prepare to store etcd's watch events in ``session``, the SQLite database of an import.

        The import must still be in progress: ``keyspace.finish_import`` must not have been called
        yet.
        """
        self._session = session
        self._first = compact_revision  # compaction may have removed the newest change

    @property
    def revision(self) -> int:
        """The etcd revision up to which all changes have been imported. A watch resumes after it."""
        return max(self._first, store.current_revision(self._session))

    def unknown_leases(self, events: Iterable[kv_pb2.Event]) -> set[int]:
        """Return the ids of the leases that ``events`` use but that are not imported yet.

        The caller adds them with ``add_lease``.
        """
        named = {event.kv.lease for event in events if event.kv.lease}
        return {lease for lease in named if not leases.lease_exists(self._session, lease)}

    def add_lease(self, lease: int, ttl_s: int) -> None:
        """Add an etcd lease, with its TTL in seconds, to the imported data."""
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
            changes.append(keyspace.change_from_key_value(pair, main, sub, is_deletion=is_deletion))
        keyspace.append_changes(self._session, changes)

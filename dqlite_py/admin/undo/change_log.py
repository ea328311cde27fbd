"""Queries on the changes in a merged history, and the versions that undo them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, partial
from itertools import takewhile
from typing import Final

from google.protobuf.message import DecodeError

from dqlite_py.admin.undo.changes import Change, ChangeFinder
from dqlite_py.admin.undo.kubernetes.encryption import Keyring
from dqlite_py.admin.undo.periods import ALWAYS, are_close, describe_time, time_of
from dqlite_py.admin.undo.selection import Selection
from dqlite_py.backup.past.key_history import History
from dqlite_py.backup.past.merged_history import Span, Version
from dqlite_py.backup.past.paged_history import Keyspace, RestoreRefused
from dqlite_py.etcd.kubernetes import (
    DEFINITIONS,
    K3S_BOOTSTRAP_PREFIX,
    SYSTEM_NAMESPACE_KEY,
    VOLUMES,
    ObjectKey,
    StoredObject,
    parse_key,
    parse_object,
    prefix_of,
)
from dqlite_py.etcd.kv.store import OPEN_RANGE_END
from dqlite_py.pb import kubernetes_pb2 as pb
from dqlite_py.pb.kv_pb2 import KeyValue
from dqlite_py.pb.restore_pb2 import ReadHistoryRequest, ReadHistoryResponse

_VOLUMES: Final = prefix_of(VOLUMES)
_PAGE_BYTES: Final = 1 << 20
_ROW_OVERHEAD_BYTES: Final = 200
_IN_PERIOD: Final = "first <= :last AND last >= :first"
_VERSION: Final = """SELECT revision, create_revision, value FROM versions WHERE key = ? AND revision <= ?
    ORDER BY revision DESC LIMIT 1"""

# Each of these selects the keys in {range}, with the revision of the wanted version as `found`.
_STATE: Final = "SELECT key, max(revision) AS found FROM versions WHERE {range} AND revision <= :last GROUP BY key"
_UNDOING: Final = f"""SELECT key, coalesce(max(version) FILTER (WHERE is_deletion), min(version)) AS found
    FROM changes INDEXED BY changes_key WHERE {{range}} AND {_IN_PERIOD} AND CASE WHEN is_deletion
        THEN :with_routine OR is_leased OR NOT is_routine
        ELSE NOT is_routine AND edited < :first AND (:revives OR NOT is_missing) END
    GROUP BY key"""
_CONTEXT: Final = f"""SELECT key, coalesce(
        (SELECT max(version) FROM changes WHERE key = known.key AND is_deletion AND NOT is_routine AND {_IN_PERIOD}),
        (SELECT min(version) FROM changes WHERE key = known.key AND is_deletion AND first > :last
            AND (SELECT create_revision FROM versions WHERE key = known.key AND revision = version) <= :last),
        (SELECT max(version) FROM changes WHERE key = known.key AND is_deletion AND instr(key, :volumes) = 1),
        (SELECT iif(min(version) IS NULL, newest, 0) FROM changes
            WHERE key = known.key AND is_deletion AND version >= newest AND first <= :last)
    ) AS found
    FROM (SELECT key, max(revision) AS newest FROM versions WHERE {{range}} AND revision < :last GROUP BY key)
        AS known"""


class ChangeLog:
    """The changes in a history, which is complete after ``gap``. ``name`` describes its sources."""

    def __init__(self, history: History, tokens: Sequence[str], *, has_roots: bool) -> None:
        self.history = history
        self.name, self.gap, self.times = history.name, history.gap, history.merged.times
        self.known = Span(history.merged.states[0].first, history.merged.states[-1].last)
        self._versions = history.merged.versions
        self._session = session = history.merged.session
        self._tokens = tokens
        self._marked: set[tuple[bytes, int]] = set()
        self.has_objects = has_roots or any(self._versions_below(SYSTEM_NAMESPACE_KEY))
        self._parse = self._view(_STATE, ALWAYS).parse
        finder = ChangeFinder(history, self._parse if self.has_objects else None)
        session.execute(f"CREATE TABLE changes({', '.join(Change._fields)}); CREATE TABLE missing(key PRIMARY KEY)")
        changes = finder.find(self._versions(), lambda key: session.execute("INSERT INTO missing VALUES (?)", (key,)))
        session.executemany(f"INSERT INTO changes VALUES ({', '.join('?' * len(Change._fields))})", changes)
        session.execute("CREATE INDEX changes_key ON changes(key, version)")
        session.execute("CREATE INDEX changes_first ON changes(first, key)")
        self._marked = finder.marked_versions
        session.execute("UPDATE changes SET is_missing = 1 WHERE key IN missing")

    def lacks(self, period: Span) -> bool:
        """Return whether the history of a period is incomplete. Revision 1 is the empty keyspace."""
        return max(2, period.first) <= self.gap.last

    def require_readable_backups(self, period: Span) -> None:
        """Raise SnapshotRefused if a retry or a private key may add changes to a period."""
        if self.history.retryable and self.lacks(period):
            raise self.history.retryable

    def resolve(self, selection: Selection) -> Selection:
        """Return a selection that also knows the short names of the custom resources in this history."""
        return selection.with_aliases((one.key, one.value) for one in self._versions_below(prefix_of(DEFINITIONS)))

    def selection_of(self, key: bytes) -> Selection:
        """Return the narrowest selection with a key that a command line can express."""
        if not (name := self.object_key(key)):
            return Selection(key.partition(b"\0")[0])
        has_namesake = not name.group and any(self._versions_below(prefix_of(DEFINITIONS) + f"{name.kind}.".encode()))
        return Selection.of_object(f"{name.qualified_kind}{'.core' * has_namesake}/{name.name}", name.namespace)

    def changes(self, period: Span, *, with_minor: bool = False) -> Iterator[Change]:
        """Yield the changes that may have been in progress during a period, the oldest first."""
        return self._select(
            f"first <= ?2 AND ended >= ?1 AND ({with_minor} OR NOT is_minor) ORDER BY first, key", *period
        )

    def deletions(self, period: Span) -> Iterator[Change]:
        """Yield the deletions of keys without a lease that may have begun in a period, the newest first."""
        return self._select("first <= ?2 AND last >= ?1 AND is_deletion AND NOT is_leased ORDER BY first DESC", *period)

    def selected_deletions(self, selections: Sequence[Selection], period: Span) -> Iterator[Change]:
        """Yield those of ``deletions`` whose keys a selection matches."""
        return (one for one in self.deletions(period) if any(each.matches(one.key) for each in selections))

    def deletions_of(self, key: bytes, revision: int = 0) -> list[Change]:
        """Return the deletions of a key's versions from a revision on, the oldest first."""
        return list(self._select("key = ? AND version >= ? AND is_deletion ORDER BY version", key, revision))

    def cascade(self, revision: int) -> Iterator[Change]:
        """Yield the deletions of missing keys that began at a revision."""
        return self._select("first = ? AND is_deletion AND is_missing", revision)

    def missing_around(self, span: Span) -> Iterator[Change]:
        """Yield the deletions of missing keys that began in a span or close to it, except the minor ones."""

        def is_close(one: Change) -> bool:
            edge = min(max(one.last, span.first), span.last)
            nearest = min(max(edge, one.first), one.last)  # a gap may be long, so only its nearer end counts
            return are_close(Span(edge, edge), Span(nearest, nearest), self.times)

        for side in ("first <= ? ORDER BY first DESC", "first > ? ORDER BY first"):
            yield from takewhile(
                is_close, self._select(f"is_deletion AND is_missing AND NOT is_minor AND {side}", span.last)
            )

    def uncertain(self, period: Span) -> Iterator[Change]:
        """Yield the changes whose ended version may be the wrong one to undo them, by key.

        An overwritten version that was itself written in the period and before the gap's end may hide an earlier one.
        """
        clause = "NOT is_leased AND (is_uncertain OR NOT is_deletion AND version BETWEEN ? AND ?) ORDER BY key"
        return self._select(clause, period.first, self.gap.last)

    def changes_by_key(self) -> Iterator[Change]:
        """Yield all changes that are not minor, by key, and the oldest first."""
        return self._select("NOT is_minor ORDER BY key, version")

    def version(self, key: bytes, revision: int) -> KeyValue | None:
        """Return the value and the modification revision that a key had at a revision."""
        for found, created, value in list(self._session.execute(_VERSION, (key, revision))):
            if created:
                return KeyValue(key=key, mod_revision=found, value=self._unmarked(key, found, value))
        return None

    def ended_data_of(self, change: Change, other: KeyValue | None) -> bool:
        """Return whether the version that a change ended has the same value or declaration as another."""
        if other and other.mod_revision == change.version:
            return True
        own = self.version(change.key, change.version)
        return own is not None and other is not None and self._data_of(own) == self._data_of(other)

    def _data_of(self, version: KeyValue) -> bytes:
        with suppress(DecodeError):
            if self.object_key(version.key) and (content := self._parse(version.value)):
                if content.built_in_kind == "Job":  # a restore suspends it, and says so
                    with content.edit(pb.Job) as job:
                        job.spec.suspend = True
                return content.declaration()
        return version.value

    def content(self, change: Change) -> StoredObject | None:
        """Return the object that a change ended, if it is readable."""
        return self._parse(version.value) if (version := self.version(change.key, change.version)) else None

    def volume_name(self, change: Change) -> str:
        """Return the name of the volume to which a claim was bound before a change; empty if it is unknown."""
        with suppress(DecodeError):
            return claim.read(pb.Claim).spec.volume_name if (claim := self.content(change)) else ""
        return ""

    def object_key(self, key: bytes) -> ObjectKey | None:
        """Return the parts of a key, if it is that of a Kubernetes object."""
        return parse_key(key) if self.has_objects else None

    def label(self, key: bytes) -> str:
        """Return the name of an object, or else the key."""
        return str(self.object_key(key) or key.decode(errors="backslashreplace"))

    def place(self, key: bytes) -> str:
        """Return the heading under which a summary counts a key."""
        if not (name := self.object_key(key)):
            return "other keys"
        namespace = name.name if name.qualified_kind == "namespaces" else name.namespace
        return f"namespace {namespace}" if namespace else "cluster-wide objects"

    def when(self, span: Span) -> str:
        """Return the time of some revisions, as a phrase."""
        return describe_time(time_of(span, self.times))

    def undoing(self, period: Span, *, with_routine: bool, revives: bool) -> Keyring:
        """Return each key that was deleted in a period in its last version, and each overwritten one in its first.

        An overwritten key is left out if it is missing now, unless ``revives`` is set, or if it was created in the
        period.
        """
        return self._view(_UNDOING, period, with_routine=with_routine, revives=revives)

    def context(self, period: Span) -> Keyring:
        """Return the keys that existed during a period. Those deleted since its start have their last version.

        So have all deleted volumes, because the deletion of a volume waits for that of its claim.
        """
        return self._view(_CONTEXT, period)

    def _select(self, clause: str, *values: int | bytes) -> Iterator[Change]:
        return map(Change._make, self._session.execute(f"SELECT * FROM changes WHERE {clause}", values))

    def _versions_below(self, prefix: bytes) -> Iterator[Version]:
        return takewhile(lambda one: one.key.startswith(prefix), self._versions(prefix))

    @cached_property
    def _encryption_keys(self) -> dict[bytes, bytes]:
        """The keys of all times. The present state may be another cluster's, whose first key has the same name."""
        revisions = sorted({one.revision for one in self._versions_below(K3S_BOOTSTRAP_PREFIX)}, reverse=True)
        keys: dict[bytes, bytes] = {}
        for revision in revisions:
            with suppress(RestoreRefused):  # the plan refuses the Secrets that need these keys, and only those
                keys |= Keyring(self._keyspace(_STATE, {"last": revision}), self._tokens).keys
        return keys

    def _view(self, query: str, period: Span, **values: int) -> Keyring:
        keyring = Keyring(self._keyspace(query, period._asdict() | values), self._tokens)
        keyring.keys = self._encryption_keys
        return keyring

    def _keyspace(self, query: str, values: Mapping[str, int]) -> Keyspace:
        return Keyspace(partial(self._read_page, query, values), self.name)

    def _read_page(self, query: str, values: Mapping[str, int], request: ReadHistoryRequest) -> ReadHistoryResponse:
        end = request.range_end or request.key + b"\0"
        in_range = "key >= :key AND instr(key, :part)" + " AND key < :end" * (request.range_end != OPEN_RANGE_END)
        rows = self._session.execute(
            f"SELECT key, revision, create_revision, lease, value FROM ({query.format(range=in_range)} ORDER BY key "
            "LIMIT -1) CROSS JOIN versions USING (key) WHERE revision = found AND create_revision",
            {**values, "key": request.key, "part": request.substring, "end": end, "volumes": _VOLUMES},
        )
        page, size_bytes = ReadHistoryResponse(), 0
        for key, revision, created, lease, value in rows:
            if size_bytes >= _PAGE_BYTES:
                page.next_key = key
                break
            page.versions.add(
                key=key,
                mod_revision=revision,
                create_revision=created,
                version=1,
                lease=lease,
                value=self._unmarked(key, revision, value),
            )
            size_bytes += _ROW_OVERHEAD_BYTES + len(key) + len(value)
        return page

    def _unmarked(self, key: bytes, revision: int, value: bytes) -> bytes:
        """Cancel the deletion mark of a version that is to undo a deletion, because no better one is known."""
        if (key, revision) in self._marked and (content := parse_object(value)):
            content.cancel_deletion()
            return content.value
        return value

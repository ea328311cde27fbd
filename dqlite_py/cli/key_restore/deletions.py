"""The search for the revision at which the latest deletion of the selected keys began."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import groupby, islice
from typing import Final, NamedTuple

from dqlite_py.cli.key_restore.encryption import Keyring
from dqlite_py.cli.key_restore.keyspace import Keyspace
from dqlite_py.cli.key_restore.selection import Selection
from dqlite_py.kubernetes import StoredObject, is_internal, parse_key
from dqlite_py.pb.kv_pb2 import KeyValue

_COMPARED_KEYS: Final = 200
_ROUTINE_KINDS: Final = ("endpoints", "leases")  # controllers manage them without an owner reference


class _Deletion(NamedTuple):
    began: int  # the revision of the tombstone, or of the first version with a deletion timestamp
    edited: int  # the revision of the last change before that, other than of an object's status
    key: bytes
    undone: int = 0  # the revision at which a restore brought the object back


class DeletionSearch:
    """Collects the deletions of selected keys from overlapping parts of one history."""

    def __init__(self, selection: Selection) -> None:
        self._selection = selection
        self._of_root: set[_Deletion] = set()
        self._of_contents: dict[int, _Deletion] = {}  # by ``began``; the last edited key of each revision

    def add_history(self, state: Keyring) -> None:
        """Add the deletions that the uncompacted history of ``state`` shows."""
        self._of_root.update(self._deletions(self._selection.roots(state.keyspace, all_versions=True), state))
        self._add(self._deletions(self._selection.contents(state.keyspace, all_versions=True), state))

    def add_losses(self, state: Keyring, cluster: Keyspace) -> None:
        """Add the keys that were deleted at an unknown time after ``state``, the end of a backup."""
        self._of_root.update(self._losses(self._selection.roots(state.keyspace), state, cluster))
        self._add(self._losses(self._selection.contents(state.keyspace), state, cluster))

    def revision_before(self) -> int:
        """Return the last revision before the latest deletion began, or 0 if none was found."""
        first = self._first_of_latest()
        return first.began - 1 if first else 0

    def revision_before_cause(self, state: Keyring) -> int:
        """Return ``revision_before``, or an earlier revision if the deletion was part of a cascade.

        A cascade begins with the deletion of a namespace, a definition or an owner. ``state`` is the
        keyspace at ``revision_before``.
        """
        first, oldest = self._first_of_latest(), state.keyspace.status().compact_revision
        assert first is not None
        while (cause := min(self._causes(first, state), default=None)) and cause.began > oldest:
            first = cause
        return first.began - 1

    def _causes(self, deletion: _Deletion, state: Keyring) -> Iterator[_Deletion]:
        before = state.keyspace.at(deletion.began - 1)
        key, stored = parse_key(deletion.key), before.get(deletion.key)
        for parent in Selection.parents_of(key, state.parse(stored.value)) if key and stored else ():
            if not parent.exists(Keyring(before, ())):
                history = parent.roots(before, all_versions=True)
                yield from sorted(self._deletions(history, state))[-1:]

    def _first_of_latest(self) -> _Deletion | None:
        """Return the deletion with which the latest series began.

        The deletion of the root counts unless it was undone and other keys were deleted since. Deletions of
        other keys belong together if none of the deleted keys was edited after the first of them.
        """
        root = max(self._of_root, default=None)
        last_edit = max((one.edited for one in self._of_contents.values()), default=0)
        if root and not 0 < root.undone < last_edit:
            return root
        return min((one for one in self._of_contents.values() if one.began > last_edit), default=None)

    def revision_before_earlier(self, revision: int) -> int:
        """Return the result of ``revision_before`` for only the deletions up to ``revision``."""
        earlier = DeletionSearch(self._selection)
        earlier._of_root = {one for one in self._of_root if one.began <= revision}
        earlier._add(one for one in self._of_contents.values() if one.began <= revision)
        return earlier.revision_before()

    def _add(self, deletions: Iterable[_Deletion]) -> None:
        for one in deletions:
            self._of_contents[one.began] = max(one, self._of_contents.get(one.began, one))

    def _deletions(self, versions: Iterable[KeyValue], state: Keyring) -> Iterator[_Deletion]:
        for key, history in groupby(versions, lambda one: one.key):
            edited, generation, uid, deletion = 0, 0, "", None
            for version in history:
                content = state.parse(version.value) if parse_key(key) else None
                if not version.version or (content and content.is_terminating):
                    if edited:
                        yield (deletion := _Deletion(version.mod_revision, edited, key))
                    edited = generation = 0
                    continue
                if deletion and content and content.metadata.uid == uid:
                    yield deletion._replace(undone=version.mod_revision)
                if not (content and generation and generation == content.metadata.generation):
                    edited = 0 if self._is_routine(version, content) else version.mod_revision
                generation, uid = (content.metadata.generation, content.metadata.uid) if content else (0, "")
                deletion = None

    def _losses(self, versions: Iterator[KeyValue], state: Keyring, cluster: Keyspace) -> Iterator[_Deletion]:
        began = state.keyspace.status().current_revision + 1
        for _, adjacent in groupby(versions, lambda one: self._selection.kind and one.key.rpartition(b"/")[0]):
            while chunk := list(islice(adjacent, _COMPARED_KEYS)):
                present = cluster.get_adjacent(one.key for one in chunk)
                for old in chunk:
                    now = present.get(old.key)
                    content = state.parse(now.value) if now else None
                    if not now or now.create_revision != old.create_revision or (content and content.is_terminating):
                        yield from self._deletions((old, KeyValue(key=old.key, mod_revision=began)), state)

    def _is_routine(self, version: KeyValue, content: StoredObject | None) -> bool:
        """Return whether keys like this one are deleted in normal operation."""
        key = parse_key(version.key)
        if version.lease or not key or not content:
            return bool(version.lease)
        is_managed = bool(content.metadata.owner_references) or key.qualified_kind in _ROUTINE_KINDS
        return is_internal(version.key) or (self._selection.is_namespace and bool(key.namespace) and is_managed)

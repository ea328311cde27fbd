"""The deletions and overwrites that the versions of each key show, and the cascades that deletions belong to."""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import groupby
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from dqlite_py.backup.past.key_history import History
from dqlite_py.backup.past.merged_history import Span, Version
from dqlite_py.etcd.kubernetes import K3S_BOOTSTRAP_PREFIX, REGISTRY_PREFIX, parse_object
from dqlite_py.etcd.kubernetes.keys import CLAIMS, RELEASE_RECORD, VOLUMES, ObjectKey, is_internal, parse_key, prefix_of
from dqlite_py.etcd.kubernetes.stored import StoredObject, encryption_header

_NEVER: Final = sys.maxsize
_LEASES: Final = prefix_of("leases")
_CLAIMS: Final = prefix_of(CLAIMS)
_VOLUMES: Final = prefix_of(VOLUMES)
_PRUNING_REVISIONS: Final = 50  # Helm deletes its oldest record just before it adds one
_EDITED_BY_CONTROLLERS: Final = (CLAIMS, VOLUMES, "nodes", "pods")
_RELEASE_ANNOTATIONS: Final = ("meta.helm.sh/release-namespace", "meta.helm.sh/release-name")


class Change(NamedTuple):
    """The loss of one version of a key. A deletion in a cascade has the revisions of the cascade's start."""

    first: int  # it happened at a revision from ``first`` to ``last``, which differ only in a gap
    last: int
    key: bytes
    version: int  # the revision of the last known version before it
    is_deletion: bool
    is_routine: bool  # it is a part of normal operation
    is_minor: bool  # it is routine, or the object is not one that a user declares
    is_leased: bool
    is_uncertain: bool  # the history from that version until now is incomplete
    ended: int  # the revision from which on the version was gone; a marked object stays until its tombstone
    edited: int = 0  # the revision of the key's previous write that was not routine
    is_missing: bool = False  # the key does not exist now, or is being deleted

    @property
    def span(self) -> Span:
        """The revisions at which the change may have begun."""
        return Span(self.first, self.last)

    @property
    def verb(self) -> str:
        """The word for the change."""
        return "deleted" if self.is_deletion else "overwritten"

    def overlaps(self, period: Span) -> bool:
        """Return whether the change may have been in progress during a period."""
        return self.first <= period.last and self.ended >= period.first


@dataclass(slots=True, eq=False)
class _Deletion:
    """The deletion of an object, with the names that link it to others: UIDs, keys and Helm releases."""

    change: Change
    created: int
    names: list[str]
    parents: list[str]
    release: str = ""  # set if this is the mark with which `helm uninstall` begins
    record_of: str = ""  # the release, if the object is one of Helm's records
    is_superseded: bool = False
    is_gone: bool = False
    has_marked_version: bool = False  # the version that undoes it has a deletion timestamp
    ended: int = _NEVER
    returned: int = _NEVER

    @property
    def lasted(self) -> int:
        """The revision at which the deletion was complete or cancelled. Helm may leave a marked record for ever."""
        return self.change.last if self.record_of and not self.is_gone else self.ended

    def advance(self, at: Span, new: _Parsed | None) -> None:
        """Account for a version of the object that is being deleted, or for its tombstone."""
        if new and new.version.key.startswith(_VOLUMES) and not self.is_gone:  # its policy may have become Retain
            self.change, self.has_marked_version = self.change._replace(version=new.version.revision), True
        self.is_gone |= new is None
        if new is None or new.release_status == "uninstalled":
            self.ended = min(self.ended, at.last)

    def causes(self, other: _Deletion, name: str) -> bool:
        until = self.ended if name == self.release else self.returned  # Helm may leave an object behind
        return self.change.first <= other.change.last and other.created <= self.ended and other.change.first <= until


def is_bookkeeping(key: bytes) -> bool:
    """Return whether Kubernetes rewrites a key all the time, whatever its value."""
    return key.startswith(_LEASES) or is_internal(key)


def routine_signature(one: Version) -> tuple[object, ...] | None:
    """Return what two versions share if only routine separates them; None if the version must stay."""
    if not one.create_revision or one.key.startswith(K3S_BOOTSTRAP_PREFIX):  # old Secrets need its old keys
        return None
    if one.lease or is_bookkeeping(one.key):
        return (one.create_revision, bool(one.lease))
    if one.key.startswith(REGISTRY_PREFIX) and (content := parse_object(one.value)):
        with suppress(DecodeError):
            return one.create_revision, content.is_terminating, content.is_managed or content.declaration()
    return None


class ChangeFinder:
    """Finds the changes in one history. ``parse`` decrypts objects, and is None if the keys are not Kubernetes'."""

    def __init__(self, history: History, parse: Callable[[bytes], StoredObject | None] | None) -> None:
        self._gaps = history.merged.gaps
        self._complete_from = history.gap.last
        self._oldest_revision = history.merged.states[0].first
        self._undated_revision = history.merged.undated_revision
        self._parse = parse
        self._records: defaultdict[str, set[tuple[int, bytes]]] = defaultdict(set)  # by release: revisions and keys
        self._deletions: list[_Deletion] = []

    @property
    def marked_versions(self) -> set[tuple[bytes, int]]:
        """The keys and revisions of the versions that undo a deletion, although they have its mark."""
        return {(one.change.key, one.change.version) for one in self._deletions if one.has_marked_version}

    def find(self, versions: Iterable[Version], on_missing: Callable[[bytes], object]) -> Iterator[Change]:
        """Yield the changes in no particular order, and report the keys that are missing at the end."""
        for key, own in groupby(versions, lambda one: one.key):
            yield from self._of_key(key, own, on_missing)
        obsolete = {one for one in self._deletions if one.record_of and self._end_at_next_record(one)}
        for deletion, change in _dated_by_their_causes(self._deletions):
            yield change._replace(is_routine=True, is_minor=True) if deletion in obsolete else change

    def _end_at_next_record(self, one: _Deletion) -> bool:
        """Account for Helm's next operation on a release. Return whether that has made a mark obsolete."""
        records, at = self._records[one.record_of], one.change.last
        known = {key for created, key in records if created <= at}
        following = min((created for created, key in records if key not in known), default=_NEVER)
        one.ended, one.returned = min(one.ended, following), min(one.returned, following)
        if one.is_superseded and following - at <= _PRUNING_REVISIONS:
            one.change = one.change._replace(is_routine=True, is_minor=True)
        return following != _NEVER and not one.is_gone

    def _of_key(self, key: bytes, own: Iterable[Version], on_missing: Callable[[bytes], object]) -> Iterator[Change]:
        name = parse_key(key) if self._parse else None
        old: _Parsed | None = None
        deletion: _Deletion | None = None
        marked: tuple[_Parsed, Span] | None = None  # a version whose unmarked predecessor is unknown
        edited = 0
        for at, version in self._with_losses(own):
            new = _Parsed(version, self._parse if name and not version.lease else None) if version else None
            old = old if at.last > self._oldest_revision else None  # a compaction has yet to remove it
            if new and not new.is_ending:
                is_routine = old is not None and _is_routine_edit(name, old, new)
                if name and new.release_status:
                    self._records[_release_of(name, new)].add((new.version.create_revision, key))
                if old:
                    yield self._change(old, at, is_routine=is_routine)._replace(edited=edited)
                elif deletion:
                    deletion.ended, deletion.returned = min(deletion.ended, at.last), at.last
                if not is_routine:
                    edited = at.last if old or not name else new.version.create_revision
                old, deletion, marked = new, None, None
                continue
            if new and new.is_terminating and not old and (deletion is None or deletion.is_gone):
                marked = marked or (new, at)
            elif marked and name and not new and at.last > self._oldest_revision:
                change = self._change(*marked, is_routine=marked[0].is_managed)._replace(is_deletion=True)
                self._deletions.append(deletion := _deletion_of(name, change, marked[0], None))
            marked = marked if new else None
            if old:
                change = self._change(old, at, is_routine=old.is_managed)._replace(is_deletion=True, edited=edited)
                if name and not change.is_leased:
                    self._deletions.append(deletion := _deletion_of(name, change, old, new))
                else:
                    yield change
            if deletion:
                deletion.advance(at, new)
            old = None
        if old is None:
            on_missing(key)

    def _with_losses(self, versions: Iterable[Version]) -> Iterator[tuple[Span, Version | None]]:
        """Yield a key's versions, and None for each deletion, including those in gaps."""
        live: Version | None = None
        for one in versions:
            gap = self._fatal_gap(live) if live and live.create_revision != one.create_revision else None
            if gap and (one.create_revision or gap.last < one.revision):
                yield gap, None
            live = one if one.create_revision else None
            yield self._gaps[-1] if one.revision == self._undated_revision else Span(one.revision, one.revision), live
        if live and (gap := self._fatal_gap(live)):
            yield gap, None

    def _fatal_gap(self, version: Version) -> Span | None:
        return next((one for one in self._gaps if max(version.revision, version.outlasted) < one.last), None)

    def _change(self, old: _Parsed, at: Span, *, is_routine: bool) -> Change:
        key, revision, _, lease, _, _ = old.version
        is_routine = is_routine or bool(lease) or bool(self._parse and is_bookkeeping(key))
        is_uncertain = at.last <= self._complete_from
        return Change(*at, key, revision, False, is_routine, is_routine, bool(lease), is_uncertain, at.last)


class _Parsed:
    """A version with its object, if it has a readable one."""

    def __init__(self, version: Version, parse: Callable[[bytes], StoredObject | None] | None) -> None:
        self.version = version
        self.content = content = parse(version.value) if parse else None
        self.is_terminating = bool(content and content.is_terminating)
        self.is_ending = self.is_terminating or bool(content and content.is_uninstalling)

    @property
    def is_managed(self) -> bool:
        return bool(self.content and self.content.is_managed)

    @property
    def release_status(self) -> str:
        return self.content.release_status if self.content else ""


def _is_routine_edit(name: ObjectKey | None, old: _Parsed, new: _Parsed) -> bool:
    if name and (name.qualified_kind in _EDITED_BY_CONTROLLERS or name.name.startswith(RELEASE_RECORD)):
        return True
    if old.version.value == new.version.value:
        return old.version.lease == new.version.lease
    if name and not (old.content and new.content):  # a rotation of the encryption key rewrites all Secrets
        return encryption_header(old.version.value) != encryption_header(new.version.value)
    try:
        return new.is_managed or bool(
            old.content and new.content and old.content.declaration() == new.content.declaration()
        )
    except DecodeError:
        return False


def _release_of(name: ObjectKey, record: _Parsed) -> str:
    assert record.content is not None
    return f"release {name.namespace}/{record.content.metadata.labels.get('name')}"


def _deletion_of(name: ObjectKey, change: Change, old: _Parsed, new: _Parsed | None) -> _Deletion:
    deletion = _Deletion(change, old.version.create_revision, [str(name)], list(map(str, name.containers)))
    if not (content := old.content):
        return deletion
    deletion.has_marked_version = old.is_terminating
    deletion.names.append(content.metadata.uid)
    deletion.parents += content.owner_uids
    if all(parts := [content.metadata.annotations.get(one, b"") for one in _RELEASE_ANNOTATIONS]):
        deletion.parents.append(f"release {b'/'.join(parts).decode(errors='replace')}")
    if old.release_status:
        release = deletion.record_of = _release_of(name, old)
        deletion.is_superseded = old.release_status == "superseded"
        deletion.parents.append(f"records of {release}")
        if new and new.release_status != old.release_status:
            deletion.release = release
            deletion.names += (release, f"records of {release}")
    return deletion


def _dated_by_their_causes(deletions: Sequence[_Deletion]) -> Iterator[tuple[_Deletion, Change]]:
    by_name: defaultdict[str, list[_Deletion]] = defaultdict(list)
    for one in deletions:
        for name in one.names:
            by_name[name].append(one)
    effects: defaultdict[_Deletion, list[_Deletion]] = defaultdict(list)
    for one in deletions:
        for cause in (other for name in one.parents for other in by_name.get(name, ()) if other.causes(one, name)):
            if cause is not one:
                effects[cause].append(one)
    caused, done = {one for each in effects.values() for one in each}, set()
    # A deletion with several causes belongs to the earliest. Objects that own each other come last.
    for origin in sorted(deletions, key=lambda one: (one in caused, one.change.first, one.change.is_routine)):
        start, pending = origin.change, [origin]
        while pending:
            one = pending.pop()
            has_data = one.change.key.startswith(_CLAIMS) and not one.change.is_routine  # a scale-down can delete it
            if one not in done and not (has_data and start.is_routine):
                done.add(one)
                pending += effects.get(one, ())
                is_minor = one.change.is_minor or start.is_routine
                dated = one.change._replace(first=start.first, last=start.last, ended=max(one.lasted, origin.lasted))
                yield one, dated._replace(is_routine=start.is_routine, is_minor=is_minor)

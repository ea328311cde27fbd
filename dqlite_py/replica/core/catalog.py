"""The catalog: the replicated list of members and databases.

The catalog changes only when entries are applied, so it is identical on all members at the same
index. The manifest and snapshots store the catalog as of the start of the log (invariant "manifest
before trim"). Later versions are kept in memory, so that the log can be trimmed at any applied
index.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from dataclasses import dataclass, replace
from typing import NamedTuple

import msgpack

from dqlite_py.errors import NewerFormat
from dqlite_py.raft import ConfState
from dqlite_py.replica.contract import Member

PRIMARY_DATABASE = "etcd"  # holds etcd's keyspace and exists in every cluster
_VERSION = 1
_WITNESS_VERSION = 2  # used if there is a witness, so that a reader without witnesses refuses the catalog
# Values of a member's learner flag. Every true value stands for a learner, in entries, manifests
# and snapshots alike.
_STAYS_LEARNER = 2
_SELF_JOINED = 3
_LEAVING = 4
# The format allows no additional fields, but every reader preserves any number in the list
# of removed members. Newer fields are therefore stored in that list as negative numbers, which
# match no member id. Each number holds half of a 64-bit field and a tag, so their order does not
# matter.
_LINEAGE_OF, _PARENT_ID, _BRANCH_INDEX, _LAST_STAMP, _STAMP_COVERS, _AUTO_RESTORE_INDEX = range(1, 7)
_HALF_BITS = 32
MAX_FORMER_MEMBERS = 64


@dataclass(frozen=True, slots=True)
class DatabaseRecord:
    """The name and settings of one database, in the replicated list of databases (the catalog).

    ``creation_index`` is the log index of the entry that created the database. It serves as the
    database's id, because a name can be reused after a drop, but a log index cannot.
    """

    name: str
    creation_index: int
    page_size: int
    quota_bytes: int = 0  # 0 means no quota

    @property
    def file_name(self) -> str:
        """The name that the database's files share, without an extension."""
        return self.name if self.name == PRIMARY_DATABASE else f"{self.name}-{self.creation_index}"


class StampState(NamedTuple):
    """The last commit timestamp in the log, and whether all members support such timestamps.

    This is stored in manifests and snapshots, so that it survives trimming of the log. See
    ``CommitStamper``. The flag is part of the stored form, but has no effect.
    """

    last_stamp_us: int = 0
    all_members_support: bool = False


@dataclass(frozen=True, slots=True)
class Catalog:
    """The members, the databases and the ids of removed members at one log index.

    Attributes:
        parent_cluster_id: the id of the cluster from which this one was made by a reset or a restore, or 0.
        branch_index: the last log index of the parent cluster that this cluster's initial data reflects.
        stamp_state: the last commit timestamp; None until entries carry timestamps. It is up to date only in a
            catalog that is stored in a manifest or a snapshot.
        auto_restore_index: the last log index of the parent that ``--auto-restore`` found in the backups. It exceeds
            ``branch_index`` if files were damaged. It is 0 if an operator chose the branch point, or if the
            catalog lacks the field.
    """

    cluster_id: int = 0
    members: tuple[Member, ...] = ()
    databases: tuple[DatabaseRecord, ...] = ()
    removed_member_ids: tuple[int, ...] = ()
    parent_cluster_id: int = 0
    branch_index: int = 0
    stamp_state: StampState | None = None
    auto_restore_index: int = 0

    def member(self, member_id: int) -> Member | None:
        """Return the member with this id, or None."""
        return next((m for m in self.members if m.id == member_id), None)

    def is_permanent_learner(self, member_id: int) -> bool:
        """Return whether a member is a learner that is not promoted automatically, such as a read replica."""
        member = self.member(member_id)
        return member is not None and member.stays_learner

    def voting_server_ids(self) -> list[int]:
        """Return the ids of the members that are neither learners nor witnesses."""
        return [m.id for m in self.members if not (m.is_learner or m.is_witness)]

    def with_member(self, member: Member) -> Catalog:
        """Return a copy of this list of members and databases, with ``member`` added or replaced."""
        others = [m for m in self.members if m.id != member.id]
        ordered = tuple(sorted([*others, member], key=lambda m: m.id))
        return replace(self, members=ordered)

    def without_member(self, member_id: int) -> Catalog:
        """Return a copy of this list of members and databases, without the given member.

        The copy records the member's id as removed.
        """
        kept = tuple(m for m in self.members if m.id != member_id)
        removed = self.removed_member_ids
        if member_id not in removed:
            removed = tuple(sorted((*removed, member_id)))
        return replace(self, members=kept, removed_member_ids=removed)

    def with_database(self, record: DatabaseRecord) -> Catalog:
        """Return a copy of this list of members and databases, with the database ``record`` added."""
        return replace(self, databases=(*self.databases, record))

    def with_quota(self, creation_index: int, quota_bytes: int) -> Catalog:
        """Return a copy of this list of members and databases, with a new quota for one database.

        ``creation_index`` identifies the database: it is the log index that created it.
        """
        databases = tuple(
            replace(one, quota_bytes=quota_bytes) if one.creation_index == creation_index else one
            for one in self.databases
        )
        return replace(self, databases=databases)

    def without_database(self, creation_index: int) -> Catalog:
        """Return a copy of this list of members and databases, without one database.

        ``creation_index`` identifies the database: it is the log index that created it.
        """
        kept = tuple(d for d in self.databases if d.creation_index != creation_index)
        return replace(self, databases=kept)


def pack_member(member: Member) -> list[object]:
    """Return a member record as a list that msgpack can serialize."""
    learner: int = member.is_learner
    if member.is_leaving:
        learner = _LEAVING
    elif learner:
        learner = _STAYS_LEARNER if member.stays_learner else _SELF_JOINED if member.is_self_joined else True
    return [
        member.id,
        member.name,
        list(member.peer_urls),
        list(member.client_urls),
        learner,
        *([True] if member.is_witness else []),
    ]


def unpack_member(data: list[object]) -> Member:
    """Parse a list made by ``pack_member``. Raises ValueError for any other value."""
    match data:
        case [int(member_id), str(name), [*peer_urls], [*client_urls], int(learner), *witness]:
            return Member(
                member_id,
                name,
                tuple(map(str, peer_urls)),
                tuple(map(str, client_urls)),
                bool(learner),
                stays_learner=learner == _STAYS_LEARNER,
                is_self_joined=learner == _SELF_JOINED,
                is_witness=bool(witness),
                is_leaving=learner == _LEAVING,
            )
        case _:  # pragma: no cover - defensive
            raise ValueError("malformed member record")


def encode(catalog: Catalog) -> bytes:
    """Serialize a catalog (the list of members and databases) for a manifest or a snapshot."""
    return bytes(
        msgpack.packb(
            [
                _WITNESS_VERSION if any(m.is_witness for m in catalog.members) else _VERSION,
                catalog.cluster_id,
                [pack_member(m) for m in catalog.members],
                [[d.name, d.creation_index, d.page_size, d.quota_bytes] for d in catalog.databases],
                [*_pack_extensions(catalog), *catalog.removed_member_ids],
            ]
        )
    )


def decode(data: bytes, path: str = "catalogue") -> Catalog:
    """Parse a serialized catalog, which is the list of members and databases.

    Raises NewerFormat if the format version is unknown. The error names ``path`` as the source.
    """
    version, *rest = msgpack.unpackb(data)
    if version > _WITNESS_VERSION:
        raise NewerFormat(path=path, found=version, supported=_WITNESS_VERSION)
    cluster_id, members, databases, removed = rest
    fields = _unpack_extensions(removed)
    # A stored catalog may have the lineage of the cluster before a reset, which does not count.
    has_lineage = fields.get(_LINEAGE_OF) == cluster_id
    has_stamps = _LAST_STAMP in fields
    return Catalog(
        cluster_id,
        tuple(unpack_member(m) for m in members),
        tuple(DatabaseRecord(*d) for d in databases),
        tuple(member_id for member_id in removed if member_id >= 0),
        fields[_PARENT_ID] if has_lineage else 0,
        fields[_BRANCH_INDEX] if has_lineage else 0,
        StampState(fields[_LAST_STAMP], bool(fields[_STAMP_COVERS])) if has_stamps else None,
        fields.get(_AUTO_RESTORE_INDEX, 0) if has_lineage else 0,
    )


def _pack_extensions(catalog: Catalog) -> list[int]:
    fields: dict[int, int] = {}
    if catalog.parent_cluster_id or catalog.branch_index:
        fields[_LINEAGE_OF] = catalog.cluster_id
        fields[_PARENT_ID], fields[_BRANCH_INDEX] = catalog.parent_cluster_id, catalog.branch_index
    if catalog.auto_restore_index:
        fields[_AUTO_RESTORE_INDEX] = catalog.auto_restore_index
    if catalog.stamp_state is not None:
        fields[_LAST_STAMP], fields[_STAMP_COVERS] = catalog.stamp_state
    return [
        -((2 * tag + is_low) << _HALF_BITS | half)
        for tag, value in fields.items()
        for is_low, half in enumerate(divmod(value, 1 << _HALF_BITS))
    ]


def _unpack_extensions(removed: list[int]) -> dict[int, int]:
    fields: dict[int, int] = {}
    for number in removed:
        if number < 0:
            place, half = divmod(-number, 1 << _HALF_BITS)
            tag, is_low = divmod(place, 2)
            fields[tag] = fields.get(tag, 0) | (half if is_low else half << _HALF_BITS)
    return fields


@dataclass(frozen=True, slots=True)
class CatalogVersion:
    """The members, databases and Raft configuration that hold from log index ``index`` until the next change."""

    index: int
    conf_state: ConfState
    catalog: Catalog


class CatalogHistory:
    """All versions of the catalog (the list of members and databases) from the log's start to the applied index."""

    def __init__(self, first: CatalogVersion) -> None:
        self._versions = [first]
        # The catalog keeps only the ids of removed members. These records outlast a trim, but not the process.
        self.former_members: deque[Member] = deque(maxlen=MAX_FORMER_MEMBERS)

    @property
    def latest(self) -> CatalogVersion:
        """The members, databases and Raft configuration at the applied index."""
        return self._versions[-1]

    def push(self, index: int, *, conf_state: ConfState | None, catalog: Catalog) -> None:
        """Record the members and databases (``catalog``) that result from applying the log entry at ``index``."""
        previous = self.latest
        assert index > previous.index
        self._remember_removals(catalog)
        self._versions.append(CatalogVersion(index, conf_state or previous.conf_state, catalog))

    def version_at(self, index: int) -> CatalogVersion:
        """Return the members, databases and Raft configuration as of the applied log entry at ``index``."""
        position = bisect_right(self._versions, index, key=lambda v: v.index) - 1
        assert position >= 0, (index, self._versions[0].index)
        return self._versions[position]

    def first_index_with_member(self, member_id: int) -> int:
        """Return the log index of the entry that added a current member.

        If the member was added before this history begins, the result is the history's first log
        index.
        """
        index = self.latest.index
        for version in reversed(self._versions):
            if version.catalog.member(member_id) is None:
                break
            index = version.index
        return index

    def trim(self, index: int) -> None:
        """Discard the lists of members and databases superseded at or before log ``index``."""
        position = bisect_right(self._versions, index, key=lambda v: v.index) - 1
        del self._versions[:position]

    def reset(self, version: CatalogVersion) -> None:
        """Replace the whole history by the members and databases of a just-installed snapshot."""
        self._remember_removals(version.catalog)
        self._versions = [version]

    def _remember_removals(self, successor: Catalog) -> None:
        self.former_members.extend(m for m in self.latest.catalog.members if m.id in successor.removed_member_ids)

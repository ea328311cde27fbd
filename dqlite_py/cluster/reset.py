"""Cluster reset: after the loss of a quorum, one surviving member becomes a cluster of its own.

The survivor keeps its whole log, including entries not known to be committed, because some of those
may have been acknowledged. Only uncommitted membership changes are discarded. Entries that remove
all other members are then appended, as if by a leader. The cluster gets a new id, so that its
members never mix with those of the old cluster.

Writing `reset.json` is the commit point. Every later step is idempotent, and the next start repeats
the steps after a crash. The data directory therefore belongs either to the old cluster or to the
new one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass, replace
from typing import Any, Final

from dqlite_py.cluster import ids
from dqlite_py.cluster.initial_state import load_origin, load_parsed_state_file, store_origin
from dqlite_py.cluster.presence import LogPosition
from dqlite_py.errors import CorruptFile, StartRefused
from dqlite_py.lib.seams import Disk
from dqlite_py.raft import (
    ConfChange,
    ConfChangeKind,
    Entry,
    EntryKind,
    HardState,
    decode_conf_change,
    encode_conf_change,
)
from dqlite_py.replica.consensus.log_extent import LogIndexRange
from dqlite_py.replica.consensus.member_changes import (
    MemberChangeContext,
    apply_member_change,
    decode_change_context,
    encode_change_context,
)
from dqlite_py.replica.contract import Member
from dqlite_py.replica.core import catalog as catalogs
from dqlite_py.replica.core.catalog import Catalog
from dqlite_py.replica.journal import manifest as manifests
from dqlite_py.replica.journal.datadir import (
    MANIFEST_FILE,
    RAISE_REVISION_FILE,
    RESET_FILE,
    RESET_FLAG_FILE,
    DataDir,
    MemberIdentity,
)
from dqlite_py.replica.journal.discard_marker import DiscardMarker
from dqlite_py.replica.journal.log_writer import AppendBatch
from dqlite_py.replica.journal.manifest import LogManifest
from dqlite_py.replica.journal.raft_storage import RaftStorage

DISCARDED_REASON: Final = (
    "this member was overwriting its outdated data with a snapshot; use another member's newer data, or a backup"
)
LOG_READ_BYTES: Final = 8 << 20


@dataclass(frozen=True, slots=True)
class SurvivingMember:
    """The identity, log position and member list found in a stopped member's data directory."""

    identity: MemberIdentity
    last_index: int
    last_term: int
    committed_index: int  # as far as this member knew
    members: tuple[Member, ...]  # as of the committed index

    @property
    def log_extent(self) -> LogIndexRange:
        """The end of this member's log, for comparison with the logs of other members."""
        return LogIndexRange(self.last_index, self.last_term, self.last_index, self.last_term)

    @property
    def own_member(self) -> Member | None:
        """This member's own record, or None if it has been removed from the cluster."""
        return next((member for member in self.members if member.id == self.identity.member_id), None)

    @property
    def other_members(self) -> tuple[Member, ...]:
        """The other members of the old cluster, ordered by name."""
        others = [member for member in self.members if member.id != self.identity.member_id]
        return tuple(sorted(others, key=lambda member: member.name))


def read_surviving_member_state(datadir: DataDir, disk: Disk) -> SurvivingMember:
    """Read the log position and member list from an open data directory. Blocks.

    Raises StartRefused if the member never received data or has been removed, and CorruptFile or
    DiskFailed.
    """
    assert datadir.identity is not None
    storage, catalog = _open(datadir, disk)
    with closing(storage):
        last = storage.last_index()
        survivor = SurvivingMember(
            datadir.identity, last, storage.term(last), storage.initial_state()[0].commit, catalog.members
        )

    if not last:
        raise StartRefused(
            reason=f"cannot reset the cluster from {datadir.path}: this member never received the cluster's data; "
            "choose another surviving member"
        )
    if has_discarded_databases(datadir, disk):
        raise StartRefused(reason=f"cannot reset the cluster from {datadir.path}: {DISCARDED_REASON}")
    if survivor.own_member is None:
        raise StartRefused(
            reason=f"cannot reset the cluster from {datadir.path}: this member was removed from the cluster; choose "
            "another surviving member"
        )
    return survivor


def has_discarded_databases(datadir: DataDir, disk: Disk) -> bool:
    """Return whether a member gave up its databases for a snapshot that it has not installed. Raises CorruptFile."""
    generation = load_manifest(datadir, disk).generation
    return DiscardMarker(disk, datadir, generation, catalogs.PRIMARY_DATABASE).load() is not None


def committed_members(datadir: DataDir, disk: Disk) -> tuple[Member, ...]:
    """Return the members as of the last entry known to be committed. Raises CorruptFile."""
    storage, catalog = _open(datadir, disk)
    storage.close()
    return catalog.members


def readable_log_end(datadir: DataDir, disk: Disk) -> LogPosition:
    """Return the last entry of the log or, if the log is damaged, the entry at which it starts."""
    manifest = load_manifest(datadir, disk)
    try:
        with closing(RaftStorage.open(disk, datadir.raft_path, manifest, create=False)) as storage:
            return LogPosition(storage.term(storage.last_index()), storage.last_index())
    except CorruptFile:
        return LogPosition(manifest.term, manifest.index)


def reset_to_single_member(datadir: DataDir, disk: Disk, random_bytes: Callable[[int], bytes]) -> None:
    """Turn the member in an open data directory into a new single-member cluster. Blocks.

    The member belongs to the new cluster as soon as `reset.json` is durable, even if this function
    does not return. Raises DiskFailed or CorruptFile.
    """
    assert datadir.identity is not None
    former = sorted(former_cluster_ids(datadir) | {datadir.identity.cluster_id})
    _store_reset_record(datadir, ids.new_cluster_id(random_bytes), former, done=False)
    finish_interrupted_reset(datadir, disk)


def record_former_clusters(datadir: DataDir, former: Iterable[int]) -> None:
    """Record that this member's cluster replaces the clusters with the ids ``former``.

    This writes the same files that a completed cluster reset leaves behind.
    """
    assert datadir.identity is not None
    datadir.store_state_file(RESET_FLAG_FILE, {})
    _store_reset_record(datadir, datadir.identity.cluster_id, sorted(former), done=True)


def has_reset_flag(datadir: DataDir) -> bool:
    """Return whether the member has been reset and has not had a normal start since."""
    return datadir.has_state_file(RESET_FLAG_FILE)


def remove_reset_flag(datadir: DataDir) -> None:
    """Delete the marker file of a cluster reset, so that another reset is allowed.

    A normal start calls this. Raises DiskFailed.
    """
    datadir.remove_state_file(RESET_FLAG_FILE)


def must_raise_revision(datadir: DataDir) -> bool:
    """Return whether a reset has created this cluster, whose lost members may have issued further revisions."""
    assert datadir.identity is not None
    return (datadir.load_state_file(RAISE_REVISION_FILE) or {}).get("cluster_id") == f"{datadir.identity.cluster_id:x}"


def record_last_write(datadir: DataDir, unix_s: float) -> None:
    """Record when the log was last written before the reset that has just completed."""
    datadir.store_state_file(
        RAISE_REVISION_FILE, {**(datadir.load_state_file(RAISE_REVISION_FILE) or {}), "written_s": unix_s}
    )


def last_write_s(datadir: DataDir) -> float | None:
    """Return the time of ``record_last_write``; None if the reset was interrupted before that."""
    return (datadir.load_state_file(RAISE_REVISION_FILE) or {}).get("written_s")


def former_cluster_ids(datadir: DataDir) -> frozenset[int]:
    """Return the ids that this cluster had before its resets. Raises CorruptFile."""
    return frozenset(_load_reset_record(datadir)[1])


def finish_interrupted_reset(datadir: DataDir, disk: Disk) -> bool:
    """Finish a pending cluster reset, which turns this member into a single-member cluster.

    Returns whether a reset was pending. Blocks.

    The new cluster id is stored before the log is changed. This protects against a server
    that opens a half-finished reset without completing it. No other member shares the new id, so
    that server just waits for a quorum.
    """
    cluster_id, former, done = _load_reset_record(datadir)
    if done:
        return False
    assert datadir.identity is not None
    identity = replace(datadir.identity, cluster_id=cluster_id)
    datadir.store_identity(identity)
    origin = load_origin(datadir)
    if origin is not None:  # the other founding members must not start in the new cluster
        kept = tuple(member for member in origin.members if member.id == identity.member_id)
        store_origin(datadir, replace(origin, cluster_id=cluster_id, members=kept, disk_ids={}))
    _store_lineage(datadir, disk, cluster_id)
    _remove_others(datadir, disk)
    datadir.store_state_file(RAISE_REVISION_FILE, {"cluster_id": f"{cluster_id:x}"})
    datadir.store_state_file(RESET_FLAG_FILE, {})
    _store_reset_record(datadir, cluster_id, former, done=True)
    return True


def _store_reset_record(datadir: DataDir, cluster_id: int, former: list[int], *, done: bool) -> None:
    fields = {"cluster_id": f"{cluster_id:x}", "former": [f"{one:x}" for one in former], "done": done}
    datadir.store_state_file(RESET_FILE, fields)


def _load_reset_record(datadir: DataDir) -> tuple[int, list[int], bool]:
    """Return the new cluster id, the former cluster ids, and whether the reset is complete."""

    def parse(fields: Any) -> tuple[int, list[int], bool]:
        former = [int(cluster_id, 16) for cluster_id in fields["former"]]
        return int(fields["cluster_id"], 16), former, bool(fields["done"])

    return load_parsed_state_file(datadir, RESET_FILE, parse) or (0, [], True)


# --- the log --------------------------------------------------------------------------------------
def load_manifest(datadir: DataDir, disk: Disk) -> LogManifest:
    """Load the manifest file, which holds the cluster's metadata at the start of the Raft log.

    Raises CorruptFile if the file is missing or damaged.
    """
    manifest = manifests.load(disk, datadir.path)
    if manifest is None:
        path = f"{datadir.path}/{MANIFEST_FILE}"
        raise CorruptFile(path=path, detail="the file is missing")
    return manifest


def _open(datadir: DataDir, disk: Disk) -> tuple[RaftStorage, Catalog]:
    """Open the Raft log, and return it together with the cluster's metadata (the catalog), which
    has the member list.

    The member list is that of the last entry known to be committed, because a membership change
    takes effect only once committed. An uncommitted one may be a failed repair attempt by the
    operator.
    """
    manifest = load_manifest(datadir, disk)
    catalog = catalogs.decode(manifest.payload, f"{datadir.path}/{MANIFEST_FILE}")
    storage = RaftStorage.open(disk, datadir.raft_path, manifest, create=False)
    try:
        commit = storage.initial_state()[0].commit
        for entry in _entries(storage, storage.first_index(), commit):
            if entry.kind is EntryKind.NORMAL:
                continue
            change = decode_conf_change(entry)
            if isinstance(change, ConfChange):
                catalog = apply_member_change(catalog, change, decode_change_context(change.context))
    except BaseException:
        storage.close()
        raise
    return storage, catalog


def _entries(storage: RaftStorage, index: int, last: int) -> Iterator[Entry]:
    while index <= last:
        batch = storage.entries(index, last + 1, LOG_READ_BYTES)
        yield from batch
        index += len(batch)


def _store_lineage(datadir: DataDir, disk: Disk, cluster_id: int) -> None:
    """Store the new cluster id in the member's manifest file during a cluster reset.

    The old cluster's id and last log index are stored too, to record where the new cluster branched
    off. Call this before anything is appended to the log.
    """
    manifest = load_manifest(datadir, disk)
    catalog = catalogs.decode(manifest.payload)
    if catalog.cluster_id == cluster_id:
        return
    with closing(RaftStorage.open(disk, datadir.raft_path, manifest, create=False)) as storage:
        last = storage.last_index()
    catalog = replace(
        catalog, cluster_id=cluster_id, parent_cluster_id=catalog.cluster_id, branch_index=last, auto_restore_index=0
    )
    manifests.store(disk, datadir.path, replace(manifest, payload=catalogs.encode(catalog)))


def _remove_others(datadir: DataDir, disk: Disk) -> None:
    """Commit the whole log, and append entries that leave this member as the only voter."""
    assert datadir.identity is not None
    own_id = datadir.identity.member_id
    storage, catalog = _open(datadir, disk)
    last, state = storage.last_index(), storage.initial_state()[0]
    own = catalog.member(own_id)
    assert own is not None, "the caller has checked that the survivor is a member"
    changes = list(_changes(catalog, own))
    if changes or state.commit < last:
        term = state.term + 1
        # Like a new leader, start with an empty entry, which aborts an incomplete multi-part
        # transaction.
        contents = [(EntryKind.NORMAL, b""), *map(encode_conf_change, changes)]
        entries = _void_membership_changes(storage, state.commit + 1, own)
        entries += [Entry(term, index, kind, data) for index, (kind, data) in enumerate(contents, last + 1)]
        hard_state = HardState(term, own_id, entries[-1].index)
        storage.write((AppendBatch(entries, hard_state),))
    storage.close()


def _void_membership_changes(storage: RaftStorage, index: int, own: Member) -> list[Entry]:
    """Return a rewritten tail of the log in which uncommitted membership changes are no-ops.

    The tail begins with the first membership change at or after ``index``. Other entries are
    unchanged.

    These changes must not take effect, because one of them may remove this member. Each is replaced
    with a membership change that does nothing. An empty entry cannot be used, because it would
    abort a transaction that spans several entries.
    """
    noop_change = encode_conf_change(ConfChange(ConfChangeKind.UPDATE_NODE, own.id, _context(own)))
    entries: list[Entry] = []
    for entry in _entries(storage, index, storage.last_index()):
        if entry.kind is not EntryKind.NORMAL:
            entries.append(Entry(entry.term, entry.index, *noop_change))
        elif entries:
            entries.append(entry)
    return entries


def _changes(catalog: Catalog, own: Member) -> Iterator[ConfChange]:
    """Yield the membership changes that make ``own`` the only voter.

    There is at least one voter after each of them.
    """
    if own.is_learner:
        voter = replace(own, is_learner=False, stays_learner=False, is_self_joined=False)
        yield ConfChange(ConfChangeKind.ADD_NODE, own.id, _context(voter))
    for other in catalog.members:
        if other.id != own.id:
            yield ConfChange(ConfChangeKind.REMOVE_NODE, other.id, _context(None))


def _context(member: Member | None) -> bytes:
    return encode_change_context(MemberChangeContext(b"", member, ""))

"""One member that is left of a lost majority becomes a cluster of its own.

It keeps all that it has. Its whole log counts from here on, also what it did not know to be
committed: some of that may have been acknowledged. Only changes of members count no further than
they were known to be committed. All other members are removed behind it, as if
by a leader, and the cluster gets a new id, so that its members never mix with those of the old one.

`reset.json` decides. Every step behind it may be done again, and the next start does so if this one
was cut short; the directory is therefore that of the old cluster or that of the new one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from dataclasses import replace
from typing import Final

from dqlite_py.cluster import ids
from dqlite_py.cluster.beginning import load_origin, store_origin
from dqlite_py.errors import CorruptFile, StartRefused
from dqlite_py.journal import manifest as manifests
from dqlite_py.journal.datadir import MANIFEST_FILE, RESET_FILE, RESET_FLAG_FILE, DataDir, Identity
from dqlite_py.journal.log_writer import AppendBatch
from dqlite_py.journal.manifest import Manifest
from dqlite_py.journal.raft_storage import RaftStorage
from dqlite_py.raft import (
    ConfChange,
    ConfChangeKind,
    Entry,
    EntryKind,
    HardState,
    decode_conf_change,
    encode_conf_change,
)
from dqlite_py.records import dataclass
from dqlite_py.replica import catalog as catalogs
from dqlite_py.replica.catalog import Catalog
from dqlite_py.replica.contract import Member
from dqlite_py.replica.log_extent import LogExtent
from dqlite_py.replica.member_changes import (
    ChangeContext,
    apply_change,
    decode_context,
    encode_context,
)
from dqlite_py.seams import Disk

READ_BYTES: Final = 8 << 20


@dataclass(frozen=True, slots=True)
class Survivor:
    """What a member has, as its directory tells."""

    identity: Identity
    last_index: int
    last_term: int
    committed_index: int  # as far as it knew
    members: tuple[Member, ...]  # as of the committed index

    @property
    def log(self) -> LogExtent:
        """The end of its log, for comparison with the logs of other members."""
        return LogExtent(self.last_index, self.last_term, self.last_index, self.last_term)

    @property
    def own(self) -> Member | None:
        """Its own record; None if it has been removed."""
        return next((one for one in self.members if one.id == self.identity.member_id), None)

    @property
    def others(self) -> tuple[Member, ...]:
        """All others, ordered by name."""
        others = [one for one in self.members if one.id != self.identity.member_id]
        return tuple(sorted(others, key=lambda one: one.name))


def examine(datadir: DataDir, disk: Disk) -> Survivor:
    """Return what the member of an open directory has; blocks.

    Raises StartRefused for one that has nothing, or is none any more, and CorruptFile and its kin.
    """
    assert datadir.identity is not None
    storage, catalog = _open(datadir, disk)
    try:
        last = storage.last_index()
        found = Survivor(
            datadir.identity,
            last,
            storage.term(last),
            storage.initial_state()[0].commit,
            catalog.members,
        )
    finally:
        storage.close()
    if not last:
        raise StartRefused(
            reason=f"{datadir.path} is of a member that never got the cluster's data; choose "
            "another survivor"
        )
    if found.own is None:
        raise StartRefused(
            reason=f"{datadir.path} is of a member that was removed from its cluster; choose "
            "another survivor"
        )
    return found


def committed_members(datadir: DataDir, disk: Disk) -> tuple[Member, ...]:
    """Return the members as of the last entry known to be committed. Raises CorruptFile."""
    storage, catalog = _open(datadir, disk)
    storage.close()
    return catalog.members


def reset(datadir: DataDir, disk: Disk, random_bytes: Callable[[int], bytes]) -> None:
    """Make the member of an open directory a cluster of its own; blocks.

    Once this returns, or `reset.json` is durable, the member belongs to the new cluster. Raises
    DiskFailed and its kin.
    """
    assert datadir.identity is not None
    former = sorted(former_clusters(datadir) | {datadir.identity.cluster_id})
    _decide(datadir, ids.new_cluster_id(random_bytes), former, done=False)
    finish(datadir, disk)


def record_lineage(datadir: DataDir, former: Iterable[int]) -> None:
    """Mark a new member's cluster as the successor of ``former``, as a finished reset does."""
    assert datadir.identity is not None
    datadir.store_document(RESET_FLAG_FILE, {})
    _decide(datadir, datadir.identity.cluster_id, sorted(former), done=True)


def is_flagged(datadir: DataDir) -> bool:
    """Tell whether the member was reset and has not been started as usual since."""
    return datadir.has_document(RESET_FLAG_FILE)


def remove_flag(datadir: DataDir) -> None:
    """Let the member be reset again: it is started as usual. Raises DiskFailed."""
    datadir.remove_document(RESET_FLAG_FILE)


def former_clusters(datadir: DataDir) -> frozenset[int]:
    """Return the ids of the clusters of which this one was made. Raises CorruptFile."""
    return frozenset(_decided(datadir)[1])


def finish(datadir: DataDir, disk: Disk) -> bool:
    """Do what is left of a reset that was cut short; tell whether there was one. Blocks.

    Ordering: the identity before the log. A program that knows no resets, and meets half of one,
    then has a cluster id that nobody shares, and waits for a majority.
    """
    cluster_id, former, done = _decided(datadir)
    if done:
        return False
    assert datadir.identity is not None
    identity = replace(datadir.identity, cluster_id=cluster_id)
    datadir.store_identity(identity)
    origin = load_origin(datadir)
    if origin is not None:  # who was there from the start has no place kept here
        kept = tuple(one for one in origin.members if one.id == identity.member_id)
        store_origin(datadir, replace(origin, cluster_id=cluster_id, members=kept, marks={}))
    _branch(datadir, disk, cluster_id)
    _remove_others(datadir, disk)
    datadir.store_document(RESET_FLAG_FILE, {})
    _decide(datadir, cluster_id, former, done=True)
    return True


def _decide(datadir: DataDir, cluster_id: int, former: list[int], *, done: bool) -> None:
    fields = {
        "cluster_id": f"{cluster_id:x}",
        "former": [f"{one:x}" for one in former],
        "done": done,
    }
    datadir.store_document(RESET_FILE, fields)


def _decided(datadir: DataDir) -> tuple[int, list[int], bool]:
    """Return the new cluster's id, those of the ones before it, and whether all is done."""
    found = datadir.load_document(RESET_FILE)
    if found is None:
        return 0, [], True
    try:
        former = [int(one, 16) for one in found["former"]]
        return int(found["cluster_id"], 16), former, bool(found["done"])
    except (ValueError, KeyError, TypeError) as error:
        path = f"{datadir.path}/{RESET_FILE}"
        raise CorruptFile(path=path, detail="its content is wrong") from error


# --- the log --------------------------------------------------------------------------------------
def load_manifest(datadir: DataDir, disk: Disk) -> Manifest:
    """Return the member's manifest; raise CorruptFile if it is missing or damaged."""
    manifest = manifests.load(disk, datadir.path)
    if manifest is None:
        path = f"{datadir.path}/{MANIFEST_FILE}"
        raise CorruptFile(path=path, detail="the file is missing")
    return manifest


def _open(datadir: DataDir, disk: Disk) -> tuple[RaftStorage, Catalog]:
    """Return the log, and the catalogue as far as the log is known to be committed.

    A change of members takes effect only then. One that lacks a majority may be what the operator
    tried before.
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
                catalog = apply_change(catalog, change, decode_context(change.context))
    except BaseException:
        storage.close()
        raise
    return storage, catalog


def _entries(storage: RaftStorage, index: int, last: int) -> Iterator[Entry]:
    while index <= last:
        found = storage.entries(index, last + 1, READ_BYTES)
        yield from found
        index += len(found)


def _branch(datadir: DataDir, disk: Disk, cluster_id: int) -> None:
    """Store the new cluster id and its lineage. Ordering: before the log is appended to."""
    manifest = load_manifest(datadir, disk)
    catalog = catalogs.decode(manifest.payload)
    if catalog.cluster_id == cluster_id:
        return
    with closing(RaftStorage.open(disk, datadir.raft_path, manifest, create=False)) as storage:
        last = storage.last_index()
    catalog = replace(
        catalog, cluster_id=cluster_id, parent_id=catalog.cluster_id, branch_index=last
    )
    manifests.store(disk, datadir.path, replace(manifest, payload=catalogs.encode(catalog)))


def _remove_others(datadir: DataDir, disk: Disk) -> None:
    """Commit the whole log, and behind it that this member alone votes."""
    assert datadir.identity is not None
    own_id = datadir.identity.member_id
    storage, catalog = _open(datadir, disk)
    last, state = storage.last_index(), storage.initial_state()[0]
    own = catalog.member(own_id)
    assert own is not None, "examined before"
    changes = list(_changes(catalog, own))
    if changes or state.commit < last:
        term = state.term + 1
        # As a new leader's, the first is empty: it ends a transaction whose last part is missing.
        contents = [(EntryKind.NORMAL, b""), *map(encode_conf_change, changes)]
        entries = _without_changes(storage, state.commit + 1, own)
        entries += [
            Entry(term, index, kind, data) for index, (kind, data) in enumerate(contents, last + 1)
        ]
        hard_state = HardState(term, own_id, entries[-1].index)
        storage.write((AppendBatch(entries, hard_state),))
    storage.close()


def _without_changes(storage: RaftStorage, index: int, own: Member) -> list[Entry]:
    """Return the log from the first change of members at ``index`` or behind it, without any.

    They were never known to be committed, and one of them may remove this member. In their place
    stands a change that changes nothing, because an empty entry would end transactions.
    """
    nothing = encode_conf_change(ConfChange(ConfChangeKind.UPDATE_NODE, own.id, _context(own)))
    entries: list[Entry] = []
    for entry in _entries(storage, index, storage.last_index()):
        if entry.kind is not EntryKind.NORMAL:
            entries.append(Entry(entry.term, entry.index, *nothing))
        elif entries:
            entries.append(entry)
    return entries


def _changes(catalog: Catalog, own: Member) -> Iterator[ConfChange]:
    """Yield what leaves one voter, which there must be at every moment."""
    if own.is_learner:
        voter = replace(own, is_learner=False, stays_learner=False, let_in=False)
        yield ConfChange(ConfChangeKind.ADD_NODE, own.id, _context(voter))
    for other in catalog.members:
        if other.id != own.id:
            yield ConfChange(ConfChangeKind.REMOVE_NODE, other.id, _context(None))


def _context(member: Member | None) -> bytes:
    return encode_context(ChangeContext(b"", member, ""))

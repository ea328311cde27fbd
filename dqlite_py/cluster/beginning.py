"""The initial state of a new member, and the small bootstrap files in its data directory.

The files are stored next to the identity, each with a checksum. Earlier releases ignore them.

- `mark.json` holds a random disk id. A server without data writes it before it contacts the other
  listed servers, so that they can distinguish its disk from a replacement.
- `origin.json` describes how the cluster was created, so that a founding member that starts late
  can get its initial state.
- `missed.json` records that an existing cluster expects a member at this address. It permanently
  keeps the server from creating a second cluster.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import field, replace
from typing import Any

from dqlite_py.cluster.join import plain_record
from dqlite_py.cluster.tokens import Token
from dqlite_py.errors import CorruptFile, DiskFailed
from dqlite_py.journal import manifest as manifests
from dqlite_py.journal.datadir import MARK_FILE, MISSED_FILE, ORIGIN_FILE, DataDir, Identity
from dqlite_py.journal.log_writer import StorageLimits
from dqlite_py.journal.manifest import Manifest
from dqlite_py.journal.raft_storage import RaftStorage
from dqlite_py.raft import ConfState
from dqlite_py.records import dataclass
from dqlite_py.replica import catalog as catalogs
from dqlite_py.replica.catalog import unpack_member
from dqlite_py.replica.contract import Member
from dqlite_py.replica.startup import bootstrap_manifest, joining_manifest
from dqlite_py.seams import Disk

MARK_BYTES = 16


@dataclass(frozen=True, slots=True)
class Origin:
    """The record of how a cluster was created. It is identical on all members that have it."""

    cluster_id: int
    members: tuple[Member, ...]  # the founding members, all voters, ordered by id
    marks: Mapping[int, bytes] = field(default_factory=dict)  # by member id
    by_certificate: bool = False  # a certificate of the peer CA can replace the token

    def place_of(self, mark: bytes) -> Member | None:
        """Return the founding member that had this disk id, or None."""
        return next((one for one in self.members if self.marks.get(one.id) == mark), None)

    def to_list(self) -> list[Any]:
        """Return the record as plain values for msgpack or JSON."""
        marks = [[f"{one:x}", mark.hex()] for one, mark in sorted(self.marks.items())]
        members = [plain_record(one) for one in self.members]
        return [self.cluster_id, members, marks, self.by_certificate]

    @classmethod
    def from_list(cls, values: list[Any]) -> Origin:
        """Inverse of ``to_list``. Raises ValueError or TypeError for malformed input."""
        cluster_id, members, marks, by_certificate = values
        return cls(
            int(cluster_id),
            tuple(unpack_member(one) for one in members),
            {int(one, 16): bytes.fromhex(mark) for one, mark in marks},
            bool(by_certificate),
        )


@dataclass(frozen=True, slots=True)
class Missed:
    """A member that a cluster expects at this server's address, but whose data is not here."""

    cluster_id: int
    member_id: int
    others: tuple[tuple[str, ...], ...] = ()  # peer URLs of the authenticated members that dialled


def ensure_mark(datadir: DataDir, random_bytes: Callable[[int], bytes]) -> bytes:
    """Return this data directory's random disk id, creating it if necessary.

    The id is durable on return.
    """
    found = datadir.load_document(MARK_FILE)
    if found is not None:
        return bytes(_read(datadir, MARK_FILE, lambda: bytes.fromhex(found["mark"])))
    mark = random_bytes(MARK_BYTES)
    datadir.store_document(MARK_FILE, {"mark": mark.hex()})
    return mark


def load_origin(datadir: DataDir) -> Origin | None:
    """Return the record of how this member's cluster was created, or None.

    Raises CorruptFile or DiskFailed.
    """
    found = datadir.load_document(ORIGIN_FILE)
    if found is None:
        return None
    origin: Origin = _read(datadir, ORIGIN_FILE, lambda: Origin.from_list(found["origin"]))
    return origin


def store_origin(datadir: DataDir, origin: Origin | None) -> None:
    """Store ``origin`` durably, or remove the stored record if ``origin`` is None."""
    if origin is None:
        datadir.remove_document(ORIGIN_FILE)
    else:
        datadir.store_document(ORIGIN_FILE, {"origin": origin.to_list()})


def load_missed(datadir: DataDir) -> Missed | None:
    """Return the record that keeps this server from creating a cluster, or None."""
    found = datadir.load_document(MISSED_FILE)
    if found is None:
        return None
    missed: Missed = _read(
        datadir,
        MISSED_FILE,
        lambda: Missed(
            int(found["cluster_id"], 16),
            int(found["member_id"], 16),
            tuple(tuple(urls) for urls in found["others"]),
        ),
    )
    return missed


def store_missed(datadir: DataDir, missed: Missed) -> None:
    """Durably record that an existing cluster expects a member at this server's address."""
    fields = {
        "cluster_id": f"{missed.cluster_id:x}",
        "member_id": f"{missed.member_id:x}",
        "others": missed.others,
    }
    datadir.store_document(MISSED_FILE, fields)


def forget_the_way(datadir: DataDir) -> None:
    """Remove the files that only a server without data needs, now that this server is a member.

    Ordering: call this before the member runs, because a disk that has been used must never pass
    for an empty one.
    """
    for name in (MARK_FILE, MISSED_FILE):
        datadir.remove_document(name)


def is_known(datadir: DataDir) -> bool:
    """Return whether the data directory has a bootstrap file that must survive a failed start."""
    return any(datadir.has_document(name) for name in (MARK_FILE, MISSED_FILE))


def _read(datadir: DataDir, name: str, parse: Callable[[], Any]) -> Any:
    try:
        return parse()
    except (ValueError, KeyError, TypeError) as error:
        raise CorruptFile(path=f"{datadir.path}/{name}", detail="its content is wrong") from error


# --- the initial state ----------------------------------------------------------------------------
@dataclass(frozen=True, slots=True)
class Beginning:
    """Everything that a server without data must store to become a member."""

    identity: Identity
    manifest: Manifest
    token: Token
    origin: Origin | None  # None if the existing members do not have it


def founding_member(own: Member, origin: Origin, token: Token) -> Beginning:
    """Return the initial state of a founding member.

    All founding members start from the same manifest.
    """
    first, *_ = members = sorted(origin.members, key=lambda one: one.id)
    alone = bootstrap_manifest(origin.cluster_id, first)
    catalog = replace(catalogs.decode(alone.payload), members=tuple(members))
    manifest = replace(
        alone,
        conf_state=ConfState(voters=tuple(one.id for one in members)),
        payload=catalogs.encode(catalog),
    )
    return Beginning(Identity(origin.cluster_id, own.id, own.name), manifest, token, origin)


def joining_member(
    identity: Identity, members: Sequence[Member], token: Token, origin: Origin | None = None
) -> Beginning:
    """Return an admitted member's initial state, which has only the members' addresses."""
    manifest = joining_manifest(identity.cluster_id, tuple(members))
    return Beginning(identity, manifest, token, origin)


def store(
    datadir: DataDir, disk: Disk, beginning: Beginning, limits: StorageLimits | None = None
) -> None:
    """Write a new member's initial state to its data directory. Blocks, and raises DiskFailed.

    Ordering: everything else is durable before the identity, so that an interrupted start begins
    again from scratch. The disk id is removed last, before the member runs.
    """
    manifest = beginning.manifest
    try:
        disk.rmtree(datadir.raft_path)  # left over from an interrupted start
        disk.rmtree(datadir.databases_path)
        disk.mkdir(datadir.generation_path(manifest.generation))
    except OSError as error:
        raise DiskFailed(path=datadir.path, detail=str(error)) from error
    manifests.store(disk, datadir.path, manifest)
    RaftStorage.open(disk, datadir.raft_path, manifest, limits).close()
    datadir.store_token(beginning.token.text)
    store_origin(datadir, beginning.origin)
    datadir.store_identity(beginning.identity)
    forget_the_way(datadir)

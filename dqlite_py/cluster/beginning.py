"""What a new member begins with, and the small files about it in the data directory.

They lie beside the identity, each with a checksum. Members of before there were such files do
without them and leave them alone.

- `mark.json`: a server without data that was told whom it belongs with; tells its disk from a new
  one.
- `origin.json`: a member whose cluster has one; lets a founding member that was late begin.
- `missed.json`: a server that was about to found a second cluster; keeps it from that for good.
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
    """The founding of a cluster; every member that has it has the same."""

    cluster_id: int
    members: tuple[Member, ...]  # the founding members, all voters, ordered by id
    marks: Mapping[int, bytes] = field(default_factory=dict)  # of their disks, by id
    by_certificate: bool = False  # a certificate of the peers' authority lets in, without the token

    def place_of(self, mark: bytes) -> Member | None:
        """Return the founding member on whose disk ``mark`` was when the cluster was founded."""
        return next((one for one in self.members if self.marks.get(one.id) == mark), None)

    def to_list(self) -> list[Any]:
        """Return plain values that msgpack and JSON can carry."""
        marks = [[f"{one:x}", mark.hex()] for one, mark in sorted(self.marks.items())]
        members = [plain_record(one) for one in self.members]
        return [self.cluster_id, members, marks, self.by_certificate]

    @classmethod
    def from_list(cls, values: list[Any]) -> Origin:
        """Inverse of ``to_list``; raises ValueError or TypeError for anything else."""
        cluster_id, members, marks, by_certificate = values
        return cls(
            int(cluster_id),
            tuple(unpack_member(one) for one in members),
            {int(one, 16): bytes.fromhex(mark) for one, mark in marks},
            bool(by_certificate),
        )


@dataclass(frozen=True, slots=True)
class Missed:
    """A member of some cluster whose address this server has, and whose data it has not."""

    cluster_id: int
    member_id: int
    others: tuple[tuple[str, ...], ...] = ()  # peer URLs of proven members that looked for it


def ensure_mark(datadir: DataDir, random_bytes: Callable[[int], bytes]) -> bytes:
    """Return the mark of this disk; durable on return, and so before anybody hears of it."""
    found = datadir.load_document(MARK_FILE)
    if found is not None:
        return bytes(_read(datadir, MARK_FILE, lambda: bytes.fromhex(found["mark"])))
    mark = random_bytes(MARK_BYTES)
    datadir.store_document(MARK_FILE, {"mark": mark.hex()})
    return mark


def load_origin(datadir: DataDir) -> Origin | None:
    """Return how this member's cluster began, if it knows. Raises CorruptFile and its kin."""
    found = datadir.load_document(ORIGIN_FILE)
    if found is None:
        return None
    origin: Origin = _read(datadir, ORIGIN_FILE, lambda: Origin.from_list(found["origin"]))
    return origin


def store_origin(datadir: DataDir, origin: Origin | None) -> None:
    """Keep ``origin``, or make sure that none is kept; durable on return."""
    if origin is None:
        datadir.remove_document(ORIGIN_FILE)
    else:
        datadir.store_document(ORIGIN_FILE, {"origin": origin.to_list()})


def load_missed(datadir: DataDir) -> Missed | None:
    """Return the note that keeps this server from founding a cluster, if there is one."""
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
    """Leave the note; durable on return."""
    fields = {
        "cluster_id": f"{missed.cluster_id:x}",
        "member_id": f"{missed.member_id:x}",
        "others": missed.others,
    }
    datadir.store_document(MISSED_FILE, fields)


def forget_the_way(datadir: DataDir) -> None:
    """Remove what only a server without data needs; this one has become a member.

    Ordering: before the member runs, because from then on its disk is not that of a newcomer.
    """
    for name in (MARK_FILE, MISSED_FILE):
        datadir.remove_document(name)


def is_known(datadir: DataDir) -> bool:
    """Tell whether the directory has a note that must outlive a start that failed."""
    return any(datadir.has_document(name) for name in (MARK_FILE, MISSED_FILE))


def _read(datadir: DataDir, name: str, parse: Callable[[], Any]) -> Any:
    try:
        return parse()
    except (ValueError, KeyError, TypeError) as error:
        raise CorruptFile(path=f"{datadir.path}/{name}", detail="its content is wrong") from error


# --- the first state ------------------------------------------------------------------------------
@dataclass(frozen=True, slots=True)
class Beginning:
    """What a server without data becomes: a member that has never run."""

    identity: Identity
    manifest: Manifest
    token: Token
    origin: Origin | None  # None: the members do not know it


def founding_member(own: Member, origin: Origin, token: Token) -> Beginning:
    """Return the beginning of a founding member; all of one cluster start with the same state."""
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
    """Return the beginning of a member that was let in: nothing but the addresses of the others."""
    manifest = joining_manifest(identity.cluster_id, tuple(members))
    return Beginning(identity, manifest, token, origin)


def store(
    datadir: DataDir, disk: Disk, beginning: Beginning, limits: StorageLimits | None = None
) -> None:
    """Make the directory that of the new member; blocks.

    Ordering: everything is durable before the identity, so that a start that was cut short begins
    again from nothing; the newcomer's mark goes last, before the member runs. Raises DiskFailed.
    """
    manifest = beginning.manifest
    try:
        disk.rmtree(datadir.raft_path)  # what a start that was cut short may have left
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

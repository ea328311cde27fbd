"""The initial state of a new member, and the small bootstrap files in its data directory.

The files are stored next to the identity, each with a checksum.

- `mark.json` holds a random disk id. A server without data writes it before it contacts the other
  listed servers, so that they can distinguish its disk from a replacement.
- `origin.json` describes how the cluster was created, so that a founding member that starts late
  can get its initial state.
- `missed.json` records that an existing cluster expects a member at this address. It permanently
  keeps the server from creating a second cluster.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, TypeVar

from dqlite_py.cluster.join_protocol import portable_member_record
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import CorruptFile, DiskFailed
from dqlite_py.lib.seams import Disk
from dqlite_py.raft import ConfState
from dqlite_py.replica.contract import Member
from dqlite_py.replica.core import catalog as catalogs
from dqlite_py.replica.core.catalog import unpack_member
from dqlite_py.replica.journal import manifest as manifests
from dqlite_py.replica.journal.datadir import (
    CLUSTER_ORIGIN_FILE,
    DISK_ID_FILE,
    MISSING_MEMBER_FILE,
    DataDir,
    MemberIdentity,
)
from dqlite_py.replica.journal.log_writer import LogStorageLimits
from dqlite_py.replica.journal.manifest import LogManifest
from dqlite_py.replica.journal.raft_storage import RaftStorage
from dqlite_py.replica.startup import bootstrap_manifest, joining_manifest

T = TypeVar("T")

DISK_ID_BYTES = 16


@dataclass(frozen=True, slots=True)
class ClusterOrigin:
    """The record of how a cluster was created. It is identical on all members that have it."""

    cluster_id: int
    members: tuple[Member, ...]  # the founding members, all voters, ordered by id
    disk_ids: Mapping[int, bytes] = field(default_factory=dict)  # by member id
    admits_by_certificate: bool = False  # a certificate of the peer CA can replace the token

    def founder_with_disk_id(self, disk_id: bytes) -> Member | None:
        """Return the founding member whose data directory had this random disk id, or None."""
        return next((member for member in self.members if self.disk_ids.get(member.id) == disk_id), None)

    def to_list(self) -> list[Any]:
        """Return the record as plain values for msgpack or JSON."""
        disk_ids = [[f"{one:x}", disk_id.hex()] for one, disk_id in sorted(self.disk_ids.items())]
        members = [portable_member_record(one) for one in self.members]
        return [self.cluster_id, members, disk_ids, self.admits_by_certificate]

    @classmethod
    def from_list(cls, values: list[Any]) -> ClusterOrigin:
        """Build the record from the plain values that ``to_list`` returns.

        Raises ValueError or TypeError if they are malformed.
        """
        cluster_id, members, disk_ids, by_certificate = values
        return cls(
            int(cluster_id),
            tuple(unpack_member(one) for one in members),
            {int(one, 16): bytes.fromhex(disk_id) for one, disk_id in disk_ids},
            bool(by_certificate),
        )


@dataclass(frozen=True, slots=True)
class MemberWithoutData:
    """A member that a cluster expects at this server's address, but whose data is not here."""

    cluster_id: int
    member_id: int
    # The peer URLs of the authenticated members that dialled.
    dialer_urls: tuple[tuple[str, ...], ...] = ()


def ensure_disk_id(datadir: DataDir, random_bytes: Callable[[int], bytes]) -> bytes:
    """Return this data directory's random disk id, creating it if necessary.

    The id is durable on return.
    """
    disk_id = load_parsed_state_file(datadir, DISK_ID_FILE, lambda fields: bytes.fromhex(fields["mark"]))
    if disk_id is None:
        disk_id = random_bytes(DISK_ID_BYTES)
        datadir.store_state_file(DISK_ID_FILE, {"mark": disk_id.hex()})
    return disk_id


def load_origin(datadir: DataDir) -> ClusterOrigin | None:
    """Return the record of how this member's cluster was created, or None.

    Raises CorruptFile or DiskFailed.
    """
    return load_parsed_state_file(
        datadir, CLUSTER_ORIGIN_FILE, lambda fields: ClusterOrigin.from_list(fields["origin"])
    )


def store_origin(datadir: DataDir, origin: ClusterOrigin | None) -> None:
    """Store ``origin`` durably, or remove the stored record if ``origin`` is None."""
    if origin is None:
        datadir.remove_state_file(CLUSTER_ORIGIN_FILE)
    else:
        datadir.store_state_file(CLUSTER_ORIGIN_FILE, {"origin": origin.to_list()})


def load_lost_data_marker(datadir: DataDir) -> MemberWithoutData | None:
    """Return the stored record that a cluster expects a member at this address, or None.

    While the record exists, this server does not create a new cluster.
    """

    def parse(fields: Any) -> MemberWithoutData:
        dialer_urls = tuple(tuple(urls) for urls in fields["others"])
        return MemberWithoutData(int(fields["cluster_id"], 16), int(fields["member_id"], 16), dialer_urls)

    return load_parsed_state_file(datadir, MISSING_MEMBER_FILE, parse)


def store_lost_data_marker(datadir: DataDir, missing: MemberWithoutData) -> None:
    """Durably record that an existing cluster expects a member at this server's address."""
    fields = {
        "cluster_id": f"{missing.cluster_id:x}",
        "member_id": f"{missing.member_id:x}",
        "others": missing.dialer_urls,
    }
    datadir.store_state_file(MISSING_MEMBER_FILE, fields)


def remove_bootstrap_files(datadir: DataDir) -> None:
    """Remove the files that only a server without data needs, now that this server is a member.

    Ordering: call this before the member runs, because a disk that has been used must never pass
    for an empty one.
    """
    for name in (DISK_ID_FILE, MISSING_MEMBER_FILE):
        datadir.remove_state_file(name)


def has_bootstrap_files(datadir: DataDir) -> bool:
    """Return whether the data directory has files from an unfinished first start.

    They hold the random disk id, or the record that a cluster expects a member at this address.
    They must not be deleted after a failed start.
    """
    return any(datadir.has_state_file(name) for name in (DISK_ID_FILE, MISSING_MEMBER_FILE))


def load_parsed_state_file(datadir: DataDir, name: str, parse: Callable[[Any], T]) -> T | None:
    """Return the parsed content of a state file, or None if it is missing. Raises CorruptFile."""
    document = datadir.load_state_file(name)
    try:
        return None if document is None else parse(document)
    except (ValueError, KeyError, TypeError) as error:
        raise CorruptFile(path=f"{datadir.path}/{name}", detail="its content is invalid") from error


# --- the initial state ----------------------------------------------------------------------------
@dataclass(frozen=True, slots=True)
class InitialState:
    """Everything that a server without data must store to become a member."""

    identity: MemberIdentity
    manifest: LogManifest
    token: ClusterToken
    origin: ClusterOrigin | None  # None if the existing members do not have it

    @property
    def creates_cluster(self) -> bool:
        """Whether the cluster comes into existence when this state is stored.

        That is so for the founder, which is the founding member with the smallest id.
        """
        is_founding = bool(self.manifest.index)
        return is_founding and self.origin is not None and self.origin.members[0].id == self.identity.member_id

    def as_sole_founder(self) -> InitialState:
        """Return a state that ``creates_cluster`` without its other founding members, which must then join."""
        assert self.origin is not None
        own = self.origin.members[0]
        return founder_state(own, replace(self.origin, members=(own,), disk_ids={}), self.token)


def founder_state(own: Member, origin: ClusterOrigin, token: ClusterToken) -> InitialState:
    """Return the initial state of one of the members that create a cluster together.

    All of them start with the same member list and Raft configuration.
    """
    first, *_ = members = sorted(origin.members, key=lambda member: member.id)
    alone = bootstrap_manifest(origin.cluster_id, first)
    catalog = replace(catalogs.decode(alone.payload), members=tuple(members))
    manifest = replace(
        alone, conf_state=ConfState(voters=tuple(member.id for member in members)), payload=catalogs.encode(catalog)
    )
    return InitialState(MemberIdentity(origin.cluster_id, own.id, own.name), manifest, token, origin)


def joiner_state(
    identity: MemberIdentity, members: Sequence[Member], token: ClusterToken, origin: ClusterOrigin | None = None
) -> InitialState:
    """Return the initial state of a server that has just joined a cluster.

    It has the member list, but no data: the leader sends that later.
    """
    manifest = joining_manifest(identity.cluster_id, tuple(members))
    return InitialState(identity, manifest, token, origin)


def store_initial_state(
    datadir: DataDir, disk: Disk, state: InitialState, limits: LogStorageLimits | None = None
) -> None:
    """Write a new member's initial state to its data directory. Blocks, and raises DiskFailed.

    The identity file (the cluster and member ids) is written after everything else is durable. An
    interrupted start therefore begins again from scratch. Finally, the files that only a server
    without data needs are removed.
    """
    manifest = state.manifest
    try:
        disk.rmtree(datadir.raft_path)  # left over from an interrupted start
        disk.rmtree(datadir.databases_path)
        disk.mkdir(datadir.generation_path(manifest.generation))
    except OSError as error:
        raise DiskFailed(path=datadir.path, detail=str(error)) from error
    manifests.store(disk, datadir.path, manifest)
    RaftStorage.open(disk, datadir.raft_path, manifest, limits).close()
    datadir.store_token(state.token.text)
    store_origin(datadir, state.origin)
    datadir.store_identity(state.identity)
    remove_bootstrap_files(datadir)

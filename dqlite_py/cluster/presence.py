"""The identity and state that a running member reports in a survey."""

from __future__ import annotations

import os
import secrets
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, fields
from typing import Any, Final, NamedTuple

_NONCE: Final = secrets.token_hex(16)


def own_process_id() -> str:
    """Return the random id of this process. Neither a copy of the disk nor a forked process shares it."""
    return f"{_NONCE}-{os.getpid()}"


class LogPosition(NamedTuple):
    """An entry of a Raft log. The order is that in which Raft compares logs."""

    term: int = 0
    log_index: int = 0


class Branch(NamedTuple):
    """The point at which a reset or a rollback left a cluster."""

    cluster_id: int
    member_id: int = 0  # the member on which the command ran; 0 if the record lacks this field
    term: int = 0  # of the last entry in that member's log
    log_index: int = 0
    is_chosen: bool = False  # the operator named this cluster with --replace


@dataclass(frozen=True, slots=True)
class Lineage:
    """The clusters that a cluster has replaced, and the peer URLs at which copies of its data may run."""

    branches: tuple[Branch, ...] = ()
    urls: tuple[str, ...] = ()

    def branch_from(self, cluster_id: int) -> Branch | None:
        """Return the branch from a cluster, if this one has replaced it."""
        return next((one for one in self.branches if one.cluster_id == cluster_id), None)

    @classmethod
    def decode(cls, document: Mapping[str, Any]) -> Lineage:
        """Parse the result of ``asdict``. Raises KeyError and TypeError."""
        branches = (Branch(*one[: len(Branch._fields)]) for one in document["branches"])
        return cls(tuple(branches), tuple(map(str, document["urls"])))


@dataclass(frozen=True, slots=True)
class Presence:
    """The identity and state of one process. A response may have only the first fields."""

    cluster_id: int  # 0 for a server that has not joined yet, and for a recovery command
    member_id: int
    process_id: str = ""
    name: str = ""
    peer_urls: tuple[str, ...] = ()
    client_urls: tuple[str, ...] = ()
    lookup_urls: tuple[str, ...] = ()  # empty unless it follows its address
    lineage: Lineage = field(default_factory=Lineage)
    parent_cluster_id: int = 0  # also set if the cluster was created from a backup
    member_ids: tuple[int, ...] = ()
    member_urls: tuple[str, ...] = ()  # the first listed peer URL of each
    voter_ids: tuple[int, ...] = ()  # empty until the member has replayed its log
    removed_ids: tuple[int, ...] = ()
    has_leader: bool = False  # and it is connected to a majority of the voters
    log_end: LogPosition = field(default_factory=LogPosition)
    has_moved: bool = False  # its data was at another address before this process started
    is_dismissed: bool = False  # it has stopped for good
    last_write: LogPosition = field(default_factory=LogPosition)  # set only by a dismissed member
    last_write_crc: int | None = None  # of that entry's data, unless it is compacted
    has_only_copied_writes: bool = False  # a dismissed clone wrote nothing after leaving the address of its twin
    lacks_askers_write: bool = False  # set only in the response to a dismissed member of the same cluster

    @property
    def is_sole_voter(self) -> bool:
        """Whether the member commits writes without any other."""
        return self.voter_ids == (self.member_id,)

    def listed_url_of(self, member: Presence) -> list[str]:
        """Return where this process lists a member of its cluster, if that is not the member's own address."""
        pairs = zip(self.member_ids, self.member_urls, strict=False) if self.cluster_id == member.cluster_id else ()
        return [url for member_id, url in pairs if member_id == member.member_id and url not in member.peer_urls]

    def encode(self) -> dict[str, Any]:
        """Return the fields for JSON or msgpack."""
        return asdict(self)

    @classmethod
    def decode(cls, document: Any) -> Presence:
        """Parse the result of ``encode``, and ignore the fields of later releases. Raises ValueError."""
        try:
            known = {one.name: document[one.name] for one in fields(cls)}
            known |= {name: tuple(value) for name, value in known.items() if isinstance(value, list)}
            known |= {name: LogPosition(*known[name]) for name in ("log_end", "last_write")}
            return cls(**{**known, "lineage": Lineage.decode(known["lineage"])})
        except (KeyError, TypeError) as error:
            raise ValueError(f"invalid description of a member: {error!r}") from None

"""The record of a member that has stopped for good, because it was removed, replaced or cloned.

After a reset or a rollback, the logs of the other old members say nothing about their removal. Without
this record, a majority of them would serve the old cluster again whenever the recovered server is down.
The record names the cluster, so a reset or a rollback of this member supersedes it.
"""

from __future__ import annotations

import logging
import shlex
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, replace
from typing import Any, Final

from dqlite_py.cluster.presence import Presence
from dqlite_py.cluster.rivalry import Relation, may_lack_writes, relation
from dqlite_py.errors import DiskFailed
from dqlite_py.lib.system.escaping import printable
from dqlite_py.replica.journal.datadir import DataDir

log = logging.getLogger(__name__)

DISMISSAL_FILE: Final = "dismissed.json"
_MAX_URLS: Final = 128
_SUCCESSORS: Final = (Relation.SUCCESSOR, Relation.TWIN, Relation.REMOVER, Relation.SIBLING, Relation.PREDECESSOR)


@dataclass(frozen=True, slots=True)
class Dismissal:
    """Why a member stays stopped. All fields are empty after an ordinary removal, or if the record lacks them."""

    own: Presence | None = None  # the member when it stopped
    urls: tuple[str, ...] = ()  # the peer URLs at which it looks for the cluster that goes on
    successor_id: int = 0  # the id of that cluster
    successor_url: str = ""  # a client URL of it
    is_clone: bool = False
    has_own_writes: bool = False  # the data may have acknowledged writes that the successor lacks

    def after_meeting(self, others: Iterable[Presence]) -> Dismissal:
        """Return the record with the best successor among the processes that a survey has found, if there is one."""
        if (own := self.own) is None:
            return self
        running = [one for one in others if not one.is_dismissed]
        rivals = [one for kind in _SUCCESSORS for one in running if relation(own, one) is kind]
        if not rivals:  # a twin may run where the member's own cluster lists it now
            listed = (url for one in running for url in one.listed_url_of(own))
            return replace(self, urls=tuple(dict.fromkeys((*listed, *self.urls)))[:_MAX_URLS])
        rival = max(rivals, key=lambda one: one.has_leader)
        servers = (url for one in (rival, *running) if one.cluster_id == rival.cluster_id for url in one.client_urls)
        return replace(
            self,
            urls=tuple(dict.fromkeys((*rival.peer_urls, *self.urls)))[:_MAX_URLS],
            successor_id=rival.cluster_id,
            successor_url=next(servers, ""),
            is_clone=self.is_clone or relation(own, rival) is Relation.TWIN,
            has_own_writes=may_lack_writes(rival, own),
        )

    @property
    def is_removal(self) -> bool:
        """Whether no other cluster is known to have replaced the member's own."""
        return self.own is None or self.successor_id in (0, self.own.cluster_id)

    @property
    def problem(self) -> str:
        """Why the server does not run, as a clause."""
        if self.own and self.is_clone:
            text = f"its data is a clone: another machine runs as member {printable(self.own.name)}"
        elif not self.is_removal:
            text = f"cluster {self.successor_id:x} has taken the place of its own after a reset or a rollback"
        else:
            text = "its member was removed from the cluster"
        if self.own and self.has_own_writes:
            text += (
                f". This machine may have acknowledged writes that the running cluster lacks, up to log index "
                f"{self.own.last_write.log_index}"
            )
        return text

    def remedy(self, option: str = "") -> str:
        """Return the operator's choices. ``option`` selects the installed service."""
        rejoin = rejoin_command(self.successor_url, option)
        if not self.successor_id:
            return (
                f"to make it a new member, run {rejoin} with the URL of a running server. If all are permanently lost, "
                "see docs/disaster-recovery.md"
            )
        keep = replace_command(self.successor_id, option)
        if self.has_own_writes:
            return (
                f"to set those writes aside and join, run {rejoin}. To stop that cluster and give up its newer writes "
                f"instead, run {keep} on the stopped machine with the highest log index"
            )
        return f"to make it a new member, run {rejoin}. Only if that cluster is permanently lost, run {keep}"

    @classmethod
    def decode(cls, document: Mapping[str, Any], cluster_id: int, member_id: int) -> Dismissal | None:
        """Parse the content of the file; None unless it concerns this member. Raises KeyError and ValueError."""
        if (document.get("cluster_id"), document.get("member_id")) != (f"{cluster_id:x}", f"{member_id:x}"):
            return None
        if not document.get("own"):
            return cls()
        known: dict[str, Any] = {name: document[name] for name in cls.__match_args__}
        return replace(cls(**known), own=Presence.decode(known["own"]), urls=tuple(known["urls"]))


def rejoin_command(client_url: str, option: str = "") -> str:
    """Return the command that makes a machine a new member, in backticks."""
    url = shlex.quote(printable(client_url or "URL")).replace("`", r"\x60")
    return f"`dqlite-py service rejoin{option} --server {url}`"


def replace_command(cluster_id: int, option: str = "") -> str:
    """Return the command that chooses a machine's data over that of a cluster, in backticks."""
    return f"`dqlite-py service reset{option} --replace {cluster_id:x}`"


def record_dismissal(datadir: DataDir, dismissal: Dismissal) -> None:
    """Durably store the record. A failure is logged, because the member is exiting anyway."""
    assert datadir.identity is not None
    ids = {"cluster_id": f"{datadir.identity.cluster_id:x}", "member_id": f"{datadir.identity.member_id:x}"}
    try:
        if load_dismissal(datadir) != dismissal:
            datadir.store_state_file(DISMISSAL_FILE, ids | asdict(dismissal))
    except DiskFailed as error:
        log.warning("cannot record the removal of this member; keep it stopped", extra={"reason": str(error)})


def load_dismissal(datadir: DataDir) -> Dismissal | None:
    """Return the record, if this member was dismissed from its present cluster. Raises CorruptFile."""
    assert datadir.identity is not None
    document = datadir.load_state_file(DISMISSAL_FILE) or {}
    return Dismissal.decode(document, datadir.identity.cluster_id, datadir.identity.member_id)

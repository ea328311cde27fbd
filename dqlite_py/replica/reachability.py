"""Reachability of the other members, with diagnoses and advice for the operator."""

from __future__ import annotations

from typing import Final

from dqlite_py.peers.contract import Versions
from dqlite_py.peers.transport import PeerTransport
from dqlite_py.raft import RawNode
from dqlite_py.records import dataclass
from dqlite_py.replica.catalog import Catalog
from dqlite_py.replica.contract import Member
from dqlite_py.replica.env import ReplicaEnv

PATIENCE_S: Final = 3.0
"""Shorter outages are normal during restarts and elections, and are not reported."""


IF_MAJORITY_GONE: Final = (
    "if a majority is gone for good, stop this server and start it once with --cluster-reset: that "
    "makes a cluster of it alone"
)
IF_WITNESS_ALONE: Final = "if it is gone for good, see docs/recovery.md: a witness cannot be reset"
IF_WITNESS_OVERFLOWED: Final = (
    "if the witness logs that a server lacks more than it keeps, start the server that is down; "
    "if that one is gone for good, see docs/recovery.md"
)
IF_HANDSHAKE_FAILS: Final = (
    "a process listens at that address, so the member is probably running: check the peer "
    "certificates, the token and the clock on both sides, and the log of that member"
)


class Absences:
    """Tracks the members that cannot be reached, and logs a warning when an outage lasts."""

    def __init__(self, env: ReplicaEnv) -> None:
        self._env = env
        self._missing: dict[int, tuple[float, str]] = {}  # the start time and the latest reason
        self._told: dict[int, tuple[str, str]] = {}  # the last reason and remedy logged

    def connect(self, transport: PeerTransport, raw: RawNode) -> None:
        """Set the components whose state determines the advice. Call this first."""
        self._transport = transport
        self._raw = raw

    def lost(self, member_id: int, reason: str) -> None:
        """Record that a member is disconnected, or update the reason."""
        since_s, _ = self._missing.get(member_id, (self._env.clock.now_s(), ""))
        self._missing[member_id] = since_s, reason

    def back(self, member_id: int) -> None:
        """Record that a member is connected again."""
        self._missing.pop(member_id, None)
        self._told.pop(member_id, None)

    def check(self) -> None:
        """Log a warning for each lasting outage, and again if its reason or remedy changes.

        Call this every tick. It is cheap while all members are reachable.
        """
        if not self._missing:
            return
        now_s = self._env.clock.now_s()
        for member_id, (since_s, reason) in list(self._missing.items()):
            member = self._env.history.latest.catalog.member(member_id)
            if member is None:
                self.back(member_id)  # the member was removed
            elif now_s - since_s >= PATIENCE_S:
                remedy = self._remedy(member_id)
                if self._told.get(member_id) == (reason, remedy):
                    continue
                self._told[member_id] = reason, remedy
                self._env.warn(
                    "a member can not be reached",
                    {
                        "peer": f"{member_id:x}",
                        "peer_name": member.name,
                        "reason": reason,
                        "remedy": remedy,
                    },
                )

    def _remedy(self, member_id: int) -> str:
        """Return the advice for an unreachable member, destructive only where that applies."""
        if member_id in self._transport.listening():
            return IF_HANDSHAKE_FAILS
        catalog = self._env.history.latest.catalog
        voters = [one.id for one in catalog.members if not one.is_learner]
        leader = catalog.member(self._raw.leader_id)
        if sum(one not in self._missing for one in voters) <= len(voters) // 2:
            advice = self.without_quorum()
        elif leader is not None and leader.is_witness:
            advice = IF_WITNESS_OVERFLOWED
        else:
            advice = f"if it is gone for good, run `dqlite-py member remove {member_id:x}`"
        return f"start it, wherever it is now; {advice}"

    def without_quorum(self) -> str:
        """Return the advice for this member when it is not connected to a quorum.

        A reset is offered only if this member can be reset and no unreachable member shows a sign
        of life, such as a failed handshake or an inbound connection.
        """
        catalog, transport = self._env.history.latest.catalog, self._transport
        alive = (transport.listening() | transport.inbound_members()) - transport.connected()
        if names := [_called(one) for one in catalog.members if one.id in alive]:
            return (
                f"repair the connection to {', '.join(names)} first, which is running: check the "
                "peer certificates, the token and the firewall"
            )
        own = catalog.member(self._raw.id)
        return IF_WITNESS_ALONE if own is not None and own.is_witness else IF_MAJORITY_GONE

    def reason(self, member: Member) -> str:
        """Return why a member is unreachable, including the address that was dialed."""
        default = f"{','.join(member.peer_urls)}: not reached yet"
        return self._missing.get(member.id, (0.0, default))[1]


@dataclass(frozen=True, slots=True)
class Wait:
    """The reason why a member is not serving yet, and what an operator can do about it."""

    reason: str
    remedy: str


class Neighbours:
    """This member's view of its peers' protocol versions and reachability. Event loop only."""

    def __init__(
        self,
        env: ReplicaEnv,
        raw: RawNode,
        transport: PeerTransport,
        absences: Absences,
        spoken: Versions,
    ) -> None:
        """``own_versions`` is the range of peer protocol versions that this member supports."""
        self._env = env
        self.member_id = env.member_id
        self.raw = raw
        self.transport = transport
        self._absences = absences
        self._spoken = spoken

    @property
    def catalog(self) -> Catalog:
        """The catalog at this member's applied index."""
        return self._env.history.latest.catalog

    def spoken_by_all(self) -> int:
        """Return the highest peer protocol version that all members reported when last connected.

        The lowest version is assumed for a member that has not connected since this one started.
        """
        introductions = self.transport.introductions()
        others = [one.id for one in self.catalog.members if one.id != self.member_id]
        heard = [introductions[one].version for one in others if one in introductions]
        all_heard = len(heard) == len(others)
        return min([self._spoken.highest, *heard]) if all_heard else self._spoken.lowest

    def members_before(self, version: int) -> list[Member]:
        """Return the other members that are not known to support this peer protocol version."""
        said = self.transport.introductions()
        return [
            one
            for one in self.catalog.members
            if one.id != self.member_id and (one.id not in said or said[one.id].version < version)
        ]

    def has_older_than(self, version: int) -> bool:
        """Return whether any member reported a version below ``version`` when it last connected."""
        introductions = self.transport.introductions()
        return any(
            introductions[one.id].version < version
            for one in self.catalog.members
            if one.id in introductions
        )

    def why_not_ready(self) -> Wait:
        """Return the most likely reason why this member is not serving yet, with a remedy."""
        catalog, leader_id = self.catalog, self.raw.leader_id
        reached = self.transport.connected() | {self.member_id}
        own, leader = catalog.member(self.member_id), catalog.member(leader_id)
        if leader is None:
            return self._why_no_leader(own, reached)
        if leader.id not in reached:
            reason = self._absences.reason(leader)
            return Wait(
                f"the leader {_called(leader)} can not be reached: {reason}",
                "see that this server can connect to that address",
            )
        if leader.is_witness:
            return Wait(
                f"the witness {_called(leader)} leads until a server has caught up from its log",
                IF_WITNESS_OVERFLOWED,
            )
        if own is None or own.is_learner:
            return Wait(
                f"the leader {_called(leader)} has not made this member a voter yet",
                "it does so once this member has its data; `dqlite-py status` shows how far it is",
            )
        return Wait(
            f"the leader {_called(leader)} has not answered yet",
            "`dqlite-py status` shows what keeps it",
        )

    def _why_no_leader(self, own: Member | None, reached: frozenset[int]) -> Wait:
        members = sorted(self.catalog.members, key=lambda member: member.name)
        voters = [member for member in members if not member.is_learner]
        missing = [member for member in voters if member.id not in reached]
        if len(voters) - len(missing) <= len(voters) // 2:
            why = "; ".join(f"{_called(one)} at {self._absences.reason(one)}" for one in missing)
            urls = ",".join(f"{one.name}=URL" for one in missing)
            return Wait(
                f"no leader, for a majority of {len(voters)} voters is needed. Not reached: {why}",
                f"start them; where all have moved, restart this one with --initial-cluster={urls}"
                f"; {self._absences.without_quorum()}",
            )
        if own is not None and not self.transport.inbound_members():
            urls = ",".join(own.peer_urls)
            return Wait(
                f"no other member connects to this one, which is listed at {urls}",
                "start this one with a --listen-peer-urls that they reach; if the list is wrong, "
                f"run `dqlite-py member update {own.id:x} --peer-urls URL` on another member",
            )
        return Wait("no leader has been elected yet", "see what the other members log")


def _called(member: Member) -> str:
    return f"{member.name or 'without a name'} ({member.id:x})"

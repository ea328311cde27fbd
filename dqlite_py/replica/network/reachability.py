"""Reachability of the other members, with diagnoses and advice for the operator."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from dqlite_py.raft import RawNode
from dqlite_py.replica.contract import Member
from dqlite_py.replica.core.catalog import Catalog
from dqlite_py.replica.core.catch_up import REPORT_LIFETIME_S, Cause
from dqlite_py.replica.core.env import ReplicaEnv
from dqlite_py.replica.peers.transport import PeerTransport
from dqlite_py.version import PREVIOUS_RELEASE, UPGRADE_ADVICE

UNREACHABLE_GRACE_S: Final = 3.0
"""Shorter outages are normal during restarts and elections, and are not reported."""


ADVICE_MAJORITY_LOST: Final = (
    "if a majority of the members is permanently lost, stop this server and start it once with "
    "--cluster-reset, which makes it a single-member cluster (see docs/disaster-recovery.md)"
)
ADVICE_WITNESS_ALONE: Final = (
    "if the servers are permanently lost, see docs/disaster-recovery.md; a witness cannot be reset"
)
ADVICE_NO_DATABASES: Final = (
    "this member has no databases until it has received a snapshot, so it cannot be reset; if the other "
    "servers are permanently lost, see docs/disaster-recovery.md"
)
ADVICE_WITNESS_OVERFLOWED: Final = (
    "if the witness logs that it has discarded entries that a server needs, start the server that is down; if "
    "that server is permanently lost, see docs/disaster-recovery.md"
)
ADVICE_HANDSHAKE_FAILS: Final = (
    "a process listens at that address, so the member is probably running: check the peer "
    "certificates, the token and the clock on both sides, and the log of that member"
)
ADVICE_SILENT: Final = (
    "check whether its machine is off, frozen or out of memory, and whether the network drops its packets, "
    "or only the large ones (a wrong MTU)"
)


class UnreachablePeers:
    """Tracks the members that cannot be reached, and logs a warning when an outage lasts."""

    def __init__(self, env: ReplicaEnv) -> None:
        self._env = env
        self._missing: dict[int, tuple[float, str]] = {}  # the start time and the latest reason
        self._logged: dict[int, tuple[str, str]] = {}  # the last reason and remedy logged
        self.unpublished_urls: Callable[[], Sequence[str]] = tuple  # see ``PeerUrlPublisher``

    def set_components(self, transport: PeerTransport, raft: RawNode) -> None:
        """Set the components whose state determines the advice for the operator.

        Call this before any other method.
        """
        self._transport = transport
        self._raft = raft

    def mark_unreachable(self, member_id: int, reason: str) -> None:
        """Record that a member is disconnected, or update the reason."""
        since_s, _ = self._missing.get(member_id, (self._env.clock.now_s(), ""))
        self._missing[member_id] = since_s, reason

    def mark_reachable(self, member_id: int) -> None:
        """Record that a member is connected again."""
        self._missing.pop(member_id, None)
        self._logged.pop(member_id, None)
        self._env.catch_up.resolve(member_id, Cause.ADDRESS)

    def warn_if_overdue(self) -> None:
        """Log a warning for each lasting outage, and again if its reason or remedy changes.

        Call this every tick. It is cheap while all members are reachable.
        """
        if not self._missing:
            return
        now_s = self._env.clock.now_s()
        for member_id, (since_s, reason) in list(self._missing.items()):
            member = self._env.history.latest.catalog.member(member_id)
            if member is None:
                self.mark_reachable(member_id)  # the member was removed
            elif now_s - since_s >= UNREACHABLE_GRACE_S:
                self._report_unreachable_joiner(member, reason)
                remedy = self._remedy(member_id)
                if self._logged.get(member_id) == (reason, remedy):
                    continue
                self._logged[member_id] = reason, remedy
                self._env.log_warning(
                    "a member is unreachable",
                    {"peer": f"{member_id:x}", "peer_name": member.name, "reason": reason, "remedy": remedy},
                )

    def _report_unreachable_joiner(self, member: Member, reason: str) -> None:
        """On the leader, report a new member that has connected, but cannot be dialed. It would seem to be down."""
        is_new = member.is_learner and not member.client_urls
        if is_new and self._raft.leader_id == self._raft.id and member.id in self._transport.inbound_members():
            remedy = "check its firewall, or restart it with an address in --initial-advertise-peer-urls that works"
            reason = f"it is running, but the leader cannot connect to it: {reason}"
            self._env.catch_up.report(member.id, Cause.ADDRESS, reason, remedy, REPORT_LIFETIME_S)

    def _remedy(self, member_id: int) -> str:
        """Return the operator's next step for an unreachable member.

        A destructive step is advised only if it applies.
        """
        if member_id in self._transport.too_old_peers():
            return UPGRADE_ADVICE
        if advice := self.advice_after_move():
            return advice
        is_silent = member_id in self._transport.silent_peers()
        if member_id in self._transport.listening_peers():
            return ADVICE_SILENT if is_silent else ADVICE_HANDSHAKE_FAILS
        catalog = self._env.history.latest.catalog
        voters = [one.id for one in catalog.members if not one.is_learner]
        leader = catalog.member(self._raft.leader_id)
        if sum(one not in self._missing for one in voters) <= len(voters) // 2:
            advice = self.advice_without_quorum()
        elif leader is not None and leader.is_witness:
            advice = ADVICE_WITNESS_OVERFLOWED
        else:
            advice = f"if it is permanently lost, run `dqlite-py member remove {member_id:x}`"
        first_step = ADVICE_SILENT if is_silent else "start the member or restore the network connection to it"
        return f"{first_step}; {advice}"

    def advice_after_move(self) -> str:
        """Return the command that reconnects this member, if it has moved and cannot find a quorum; otherwise "".

        The others have probably moved too, and may be running. A reset would then create a second cluster.
        """
        own_urls, own_id = self.unpublished_urls(), self._raft.id
        voters = [one for one in self._env.history.latest.catalog.members if not one.is_learner]
        reached = self._transport.connected_peers() | {own_id}
        missing = sorted((one for one in voters if one.id not in reached), key=lambda one: one.name)
        if not own_urls or 2 * len(missing) < len(voters):
            return ""
        own = self._env.history.latest.catalog.member(own_id)
        assert own is not None, "only a listed member has unpublished URLs"
        entries = [f"{own.name}={url}" for url in own_urls]
        entries += [f"{one.name}={with_placeholder(url)}" for one in missing for url in one.peer_urls[:1]]
        flag = shlex.quote(f"--initial-cluster={','.join(entries)}").replace("`", r"\x60")  # backticks mark commands
        return (
            f"start the other members. If they have new addresses too, run `dqlite-py service set {flag}` on this "
            "member's machine, with each ADDRESS filled in; without the service, restart the server with that flag"
        )

    def advice_without_quorum(self) -> str:
        """Return advice for the operator when this member is not connected to a quorum.

        A cluster reset is suggested only if it is possible on this member, and no unreachable
        member shows a sign of life, such as a failed handshake or an inbound connection.
        """
        catalog, transport = self._env.history.latest.catalog, self._transport
        alive = (transport.listening_peers() | transport.inbound_members()) - transport.connected_peers()
        if names := [_label(one) for one in catalog.members if one.id in alive]:
            if alive <= transport.silent_peers():
                return f"first repair the connection to {', '.join(names)}, which may still be running: {ADVICE_SILENT}"
            return (
                f"first repair the connection to {', '.join(names)}, which is still running: check the peer "
                "certificates, the token and the firewall"
            )
        if self._raft.needs_snapshot:
            return ADVICE_NO_DATABASES
        own = catalog.member(self._raft.id)
        return ADVICE_WITNESS_ALONE if own is not None and own.is_witness else ADVICE_MAJORITY_LOST

    def failure_reason(self, member: Member) -> str:
        """Return why a member is unreachable, including the address that was dialed."""
        default = f"{','.join(member.peer_urls)}: not connected yet"
        return self._missing.get(member.id, (0.0, default))[1]


@dataclass(frozen=True, slots=True)
class NotReadyReason:
    """The reason why a member is not serving yet, and what an operator can do about it."""

    reason: str
    remedy: str


@dataclass(eq=False, repr=False)
class PeerView:
    """This member's view of its peers' reachability. Event loop only."""

    _env: ReplicaEnv
    raft: RawNode
    transport: PeerTransport
    _unreachable_peers: UnreachablePeers

    def __post_init__(self) -> None:
        self.member_id = self._env.member_id

    @property
    def catalog(self) -> Catalog:
        """The list of members and databases at this member's applied index."""
        return self._env.history.latest.catalog

    def why_not_ready(self) -> NotReadyReason:
        """Return the most likely reason why this member is not serving yet, with a remedy."""
        catalog, leader_id = self.catalog, self.raft.leader_id
        reached = self.transport.connected_peers() | {self.member_id}
        own, leader = catalog.member(self.member_id), catalog.member(leader_id)
        too_old = [_label(one) for one in catalog.members if one.id in self.transport.too_old_peers()]
        if leader is None and too_old:
            return NotReadyReason(
                f"no leader, and these members run a release before {PREVIOUS_RELEASE}: {', '.join(too_old)}",
                UPGRADE_ADVICE,
            )
        if leader is None:
            return self._why_no_leader(own, reached)
        if leader.id not in reached:
            reason = self._unreachable_peers.failure_reason(leader)
            return NotReadyReason(
                f"the leader {_label(leader)} is unreachable: {reason}",
                "check that this server can connect to that address",
            )
        if leader.is_witness:
            return NotReadyReason(
                f"the witness {_label(leader)} is the leader until a server has caught up from its log",
                ADVICE_WITNESS_OVERFLOWED,
            )
        if delay := self._env.catch_up.own_delay_as_logged():
            remedy = delay.remedy if delay.is_blocked else "wait; `dqlite-py status --cluster` shows its progress"
            return NotReadyReason(f"this member has not caught up: {delay.reason}", remedy)
        if own is not None and own.stays_learner:
            return NotReadyReason(
                f"this read replica has not caught up with the leader {_label(leader)} yet",
                "wait; `dqlite-py status --cluster` shows its progress",
            )
        if own is None or own.is_learner:
            return NotReadyReason(
                f"the leader {_label(leader)} has not promoted this member to a voter yet",
                "wait until this member has caught up; `dqlite-py status` shows its progress",
            )
        return NotReadyReason(
            f"the leader {_label(leader)} has not responded yet", "run `dqlite-py status --cluster` to check the leader"
        )

    def _why_no_leader(self, own: Member | None, reached: frozenset[int]) -> NotReadyReason:
        members = sorted(self.catalog.members, key=lambda member: member.name)
        voters = [member for member in members if not member.is_learner]
        missing = [member for member in voters if member.id not in reached]
        if len(voters) - len(missing) <= len(voters) // 2:
            why = "; ".join(f"{_label(one)} at {self._unreachable_peers.failure_reason(one)}" for one in missing)
            urls = ",".join(f"{one.name}=URL" for one in missing)
            return NotReadyReason(
                f"no leader: a quorum needs {len(voters) // 2 + 1} of {len(voters)} voters. Unreachable: {why}",
                self._unreachable_peers.advice_after_move()
                or "start the unreachable members; if all their addresses have changed, restart this server with "
                f"--initial-cluster={urls}; {self._unreachable_peers.advice_without_quorum()}",
            )
        if own is not None and not self.transport.inbound_members():
            urls = ",".join(own.peer_urls)
            return NotReadyReason(
                f"no other member has connected to this server, whose registered peer URL is {urls}",
                "restart this server with --listen-peer-urls that the other members can reach; if the "
                f"registered URL is wrong, run `dqlite-py member update {own.id:x} --peer-urls URL` on another "
                "member",
            )
        if delay := self._env.catch_up.own_delay_as_logged():
            return NotReadyReason(f"this member has no leader yet, and {delay.reason}", delay.remedy)
        return NotReadyReason("no leader has been elected yet", "check the logs of the other members")


def with_placeholder(url: str) -> str:
    """Return ``url`` with a host that the operator must fill in."""
    return f"{url.partition(':')[0]}://ADDRESS:{url.rpartition(':')[2]}"


def _label(member: Member) -> str:
    return f"{member.name or 'unnamed member'} ({member.id:x})"

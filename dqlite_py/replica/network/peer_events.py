"""The handler for Raft messages, calls and connection events from the peer transport."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from dqlite_py.raft import LocalMessageFromPeer, Message, MessageKind, PeerNotFound, ProposalDropped, Snapshot
from dqlite_py.replica.consensus import log_extent
from dqlite_py.replica.consensus.driver import RaftDriver
from dqlite_py.replica.contract import CallRouter
from dqlite_py.replica.core.env import ReplicaEnv
from dqlite_py.replica.network.reachability import UnreachablePeers
from dqlite_py.replica.peers.contract import PeerCallResult
from dqlite_py.replica.peers.transport import PeerTransport

MAX_TRACKED_REJECTIONS = 64
REJECTION_LOG_QUIET_S = 60.0
_SNAP, _PROP = MessageKind.SNAP, MessageKind.PROP


class RejectionLogLimiter:
    """Rate-limits log messages about rejected connections to one per burst."""

    def __init__(self) -> None:
        self._last_s: dict[tuple[str, str], float] = {}

    def should_log(self, host: str, reason: str, now_s: float) -> bool:
        """Record a rejected connection; return True if it is the first in a minute for this host and reason."""
        last_s = self._last_s.pop((host, reason), None)
        if len(self._last_s) >= MAX_TRACKED_REJECTIONS:
            del self._last_s[next(iter(self._last_s))]  # evict the least recent
        self._last_s[host, reason] = now_s
        return last_s is None or now_s - last_s > REJECTION_LOG_QUIET_S


class SnapshotReceiverPort(Protocol):
    """The component that knows whether the files of an incoming Raft snapshot have arrived."""

    is_installing: bool

    def can_install_snapshot(self, snapshot: Snapshot | None) -> bool:
        """Return whether a snapshot's files have arrived, so that Raft may process it."""


@dataclass(eq=False, repr=False)
class PeerEventHandler:
    """Dispatches the peer transport's messages, calls and events to the replica's components.

    It implements ``peers.contract.PeerHandler``.
    """

    _env: ReplicaEnv
    _driver: RaftDriver
    _unreachable_peers: UnreachablePeers
    # URLs to dial in addition to the listed ones, by member name.
    _extra_peer_urls: Mapping[str, Sequence[str]]

    def __post_init__(self) -> None:
        self._raft = self._driver.raft
        self._members: dict[int, tuple[str, ...]] = {}
        # Called after a burst of messages has been delivered.
        self.on_input_drained = self._driver.process_outputs
        self.on_members_changed: list[Callable[[], None]] = []
        self._rejections = RejectionLogLimiter()

    def set_components(
        self,
        transport: PeerTransport,
        router: CallRouter,
        snapshot_receiver: SnapshotReceiverPort,
        on_removed: Callable[[], None],
    ) -> None:
        """Set the components that receive the transport's events."""
        self._transport = transport
        self._router = router
        self._snapshot_receiver = snapshot_receiver
        self._on_removed = on_removed
        self._unreachable_peers.set_components(transport, self._raft)

    def members_changed(self) -> None:
        """Update the transport's peers after a change of the member list.

        A removed member stays connected for an election timeout, so that it can learn of its
        removal.
        """
        members = {
            m.id: (*m.peer_urls, *self._extra_peer_urls.get(m.name, ()))
            for m in self._env.history.latest.catalog.members
        }
        leaving = {peer: urls for peer, urls in self._members.items() if peer not in members}
        self._members = members
        self._transport.set_peers({**leaving, **members})
        for notify in self.on_members_changed:
            notify()
        if leaving:
            self._env.tasks.spawn(self._disconnect_removed())

    async def _disconnect_removed(self) -> None:
        await asyncio.sleep(self._driver.election_timeout_s)
        self._transport.set_peers(self._members)

    def on_message(self, message: Message) -> None:
        """Pass a Raft message from a peer to the driver."""
        is_snapshot = message.kind is _SNAP
        if is_snapshot and not self._snapshot_receiver.can_install_snapshot(message.snapshot):
            # Not covered: repeated message. Its files are missing, so the leader sends them again.
            return  # pragma: no cover
        if message.kind is _PROP:
            return  # proposals are never forwarded (invariant "exact prefix")
        try:
            self._driver.step(message)
            if is_snapshot:
                # The received files must not change until the snapshot is installed.
                self._snapshot_receiver.is_installing = self._raft.has_unstable_snapshot
        except (LocalMessageFromPeer, PeerNotFound, ProposalDropped) as error:
            # The sender is no longer, or not yet, a member in the local configuration.
            self._report("message ignored", peer=f"{message.from_:x}", reason=str(error))

    def on_call(self, from_id: int, method: str, payload: bytes) -> PeerCallResult:
        """Serve a call from another member, which the transport has authenticated."""
        if method == log_extent.LOG_EXTENT_CALL:
            return log_extent.encode(self._raft)
        return self._router.serve(from_id, method, payload)

    def on_unreachable(self, member_id: int) -> None:
        """Report lost messages to the Raft core, which then probes the member."""
        self._driver.report_unreachable(member_id)

    def on_connected(self, member_id: int) -> None:
        """Record and log a new connection to a member."""
        self._unreachable_peers.mark_reachable(member_id)
        voters = {m.id for m in self._env.history.latest.catalog.members if not m.is_learner}
        has_quorum = 2 * len(voters & {self._env.member_id, *self._transport.connected_peers()}) > len(voters)
        # Before the first tick, the term floor may still be that of an election just before the restart.
        if has_quorum and self._raft.election_elapsed:
            self._raft.shorten_first_election_timeout()
        self._report("peer connected", peer=f"{member_id:x}")

    def on_disconnected(self, member_id: int, reason: str) -> None:
        """Record and log the loss of the connection to a member."""
        self._unreachable_peers.mark_unreachable(member_id, reason)
        self._report("peer disconnected", peer=f"{member_id:x}", reason=reason)

    def is_removed(self, member_id: int) -> bool:
        """Return whether this id belongs to a member that has been removed."""
        return member_id in self._env.history.latest.catalog.removed_member_ids

    def on_removed_from_cluster(self, member_id: int) -> None:
        """Handle a peer's report that this member was removed while it was disconnected."""
        self._report("a peer reports that this member has been removed", peer=f"{member_id:x}")
        self._on_removed()

    def on_rejected(self, address: str, reason: str) -> None:
        """Log a rejected connection, once per burst from the same host with the same reason."""
        host, now_s = address.rpartition(":")[0], self._env.clock.now_s()
        # Not covered: tested on real servers.
        if self._rejections.should_log(host, reason, now_s):  # pragma: no branch
            self._report("peer rejected", address=address, reason=reason)

    def on_error(self, error: BaseException) -> None:
        """Stop the replica, because a handler raised an unexpected error."""
        self._env.tasks.fail(error)

    def _report(self, event: str, **fields: Any) -> None:
        self._env.log_info(event, fields)

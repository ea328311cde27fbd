"""The handler for Raft messages, calls and connection events from the peer transport."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

from dqlite_py.peers.contract import CallAnswer
from dqlite_py.peers.transport import PeerTransport
from dqlite_py.raft import (
    LocalMessage,
    Message,
    MessageKind,
    PeerNotFound,
    ProposalDropped,
    RawNode,
)
from dqlite_py.replica import log_extent
from dqlite_py.replica.contract import Calls
from dqlite_py.replica.driver import Driver
from dqlite_py.replica.env import ReplicaEnv
from dqlite_py.replica.reachability import Absences

STRANGERS_MAX = 64
QUIET_S = 60.0


class Strangers:
    """Who was turned away lately, so that each burst is told once.

    What arrives from other members, given to the right part (transport.contract.PeerHandler).
    """

    def __init__(self) -> None:
        self._last_s: dict[tuple[str, str], float] = {}

    def are_news(self, host: str, reason: str, now_s: float) -> bool:
        """Tell whether nobody from ``host`` was turned away for ``reason`` in the last minute."""
        last_s = self._last_s.pop((host, reason), None)
        if len(self._last_s) >= STRANGERS_MAX:
            del self._last_s[next(iter(self._last_s))]  # the one that came least lately
        self._last_s[host, reason] = now_s
        return last_s is None or now_s - last_s > QUIET_S


class ReceivesSnapshots(Protocol):
    """Knows whether what belongs to a snapshot has arrived."""

    busy: bool

    def accepts(self, message: Message) -> bool:
        """Tell whether the core may have ``message``."""


class PeerPort:
    """Gives what arrives from other members to the right part (``peers.contract.PeerHandler``)."""

    def __init__(
        self,
        env: ReplicaEnv,
        raw: RawNode,
        driver: Driver,
        absences: Absences,
        found_at: Mapping[str, Sequence[str]],
    ) -> None:
        """``found_at`` has URLs of members, by name, beside those of the member list."""
        self._env = env
        self._raw = raw
        self._driver = driver
        self._absences = absences
        self._found_at = found_at
        self._members: dict[int, tuple[str, ...]] = {}
        self.on_pause = driver.take_outputs  # all that came has been handed over
        self._strangers = Strangers()

    def connect(
        self,
        transport: PeerTransport,
        router: Calls,
        sink: ReceivesSnapshots,
        removed_here: Callable[[], None],
    ) -> None:
        """Name those who are given what arrives."""
        self._transport = transport
        self._router = router
        self._sink = sink
        self._removed_here = removed_here
        self._absences.connect(transport, self._raw)

    def members_changed(self) -> None:
        """The member list moved: connect to those who are in it.

        Who has left it stays connected for a moment, because the last message to it says so.
        """
        members = {
            m.id: (*m.peer_urls, *self._found_at.get(m.name, ()))
            for m in self._env.history.latest.catalog.members
        }
        leaving = {peer: urls for peer, urls in self._members.items() if peer not in members}
        self._members = members
        self._transport.set_peers({**leaving, **members})
        if leaving:
            self._env.tasks.spawn(self._part())

    async def _part(self) -> None:
        await asyncio.sleep(self._driver.election_timeout_s)
        self._transport.set_peers(self._members)

    def on_message(self, message: Message) -> None:
        """A Raft message arrived."""
        if message.kind is MessageKind.SNAP and not self._sink.accepts(message):
            return  # its files are not here (any more); the leader will offer them again
        if message.kind is MessageKind.PROP:
            return  # page images are valid only on their proposer's log: never forwarded (rule 1)
        try:
            self._driver.step(message)
            if message.kind is MessageKind.SNAP:
                # From here to its installation the files that arrived must stay as they are.
                self._sink.busy = self._raw.has_unstable_snapshot
        except (LocalMessage, PeerNotFound, ProposalDropped) as error:
            # From a member that is no longer, or not yet, one of us.
            self._report("message ignored", peer=f"{message.from_:x}", reason=str(error))

    def on_call(self, from_id: int, method: str, payload: bytes) -> CallAnswer:
        """Another member asks something; the transport has authenticated it."""
        del from_id
        if method == log_extent.METHOD:
            return log_extent.encode(self._raw)
        return self._router.serve(method, payload)

    def on_unreachable(self, member_id: int) -> None:
        """Messages to this member were lost: probe instead of streaming to it."""
        self._driver.unreachable(member_id)

    def on_connected(self, member_id: int) -> None:
        """The connection to this member stands."""
        self._absences.back(member_id)
        if 2 * (len(self._transport.connected()) + 1) > len(self._members):
            self._raw.hasten_first_election()
        self._report("peer connected", peer=f"{member_id:x}")

    def on_disconnected(self, member_id: int, reason: str) -> None:
        """The connection to this member is gone."""
        self._absences.lost(member_id, reason)
        self._report("peer disconnected", peer=f"{member_id:x}", reason=reason)

    def is_removed(self, member_id: int) -> bool:
        """Tell whether this id was a member's that has been removed."""
        return member_id in self._env.history.latest.catalog.removed

    def on_told_removed(self, member_id: int) -> None:
        """Another member knows that this one was removed while it could not hear of it."""
        self._report("told of the removal of this member", peer=f"{member_id:x}")
        self._removed_here()

    def on_rejected(self, address: str, reason: str) -> None:
        """Somebody was turned away: one line for all that come in a row and say the same."""
        now_s = self._env.clock.now_s()
        if self._strangers.are_news(address.rpartition(":")[0], reason, now_s):
            self._report("peer rejected", address=address, reason=reason)

    def on_error(self, error: BaseException) -> None:
        """A handler failed in a way it should not: this program contradicts itself."""
        self._env.tasks.fail(error)

    def _report(self, event: str, **fields: Any) -> None:
        self._env.report(event, fields)

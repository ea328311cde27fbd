"""The peer transport: one outbound connection per peer, one listener, one owner of all tasks."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import Any

from dqlite_py.errors import PeerUnreachable, RequestTimeout
from dqlite_py.peers.contract import (
    Introduction,
    PeerHandler,
    PeerIdentity,
    TransportCounters,
    TransportLimits,
    Visits,
)
from dqlite_py.peers.frames import Outgoing
from dqlite_py.peers.handshake import INCARNATION_BYTES, Handshaker
from dqlite_py.peers.inbound import Reception
from dqlite_py.peers.outbound import OutboundPeer, address_of
from dqlite_py.peers.wall_clock import WallClock
from dqlite_py.raft.messages import Message
from dqlite_py.seams import Clock, Network, Random, Stream

SHORTEST_SECRET_BYTES = 16


class PeerTransport:
    """Carries Raft messages and calls between the members of one cluster.

    Args:
        network: makes streams.
        identity: this member; checked against the other side in every handshake.
        secret: the cluster's secret, at least 16 bytes of full entropy.
        clock: deadlines.
        random: nonces and jitter; cryptographically strong outside a simulation
            (``random.SystemRandom`` fits).
        limits: bounds.
        handler: told of everything that happens.
        listen_addresses: ``host:port`` or URLs to serve; empty for none.

    All methods belong to one event loop, which runs when they are called.
    """

    def __init__(
        self,
        network: Network,
        identity: PeerIdentity,
        secret: bytes,
        clock: Clock,
        random: Random,
        limits: TransportLimits,
        handler: PeerHandler,
        *,
        listen_addresses: Sequence[str] = (),
    ) -> None:
        assert len(secret) >= SHORTEST_SECRET_BYTES, "the cluster secret is too short"
        self._network = network
        self._identity = identity
        self._clock = clock
        self._random = random
        self._limits = limits
        self._handler = handler
        self._listen_addresses = [address_of(address) for address in listen_addresses]
        self._incarnation = random.randbytes(INCARNATION_BYTES)
        self._handshaker = Handshaker(identity, secret, random, limits.handshake_frame_bytes)
        self._counters = TransportCounters()
        self._outgoing = Outgoing()
        self.flush = self._outgoing.flush
        """Write what ``send`` has queued now instead of in the next turn of the loop."""
        self._reception = Reception(
            self._handshaker,
            limits,
            self._counters,
            handler,
            self._outgoing,
            clock=clock,
            admitted=self._admitted,
        )
        self._peers: dict[int, OutboundPeer] = {}
        self._introductions: dict[int, Introduction] = {}
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._group: asyncio.TaskGroup | None = None

    @property
    def counters(self) -> TransportCounters:
        """Totals since start."""
        return self._counters

    async def run(self, listening: Callable[[], None] | None = None) -> None:
        """Listen and keep connections up until cancelled; then close them all.

        ``listening`` is called once the listeners stand. Raises StartRefused if they cannot.
        Calls under way when it ends fail with ConnectionLost or PeerUnreachable.
        """
        stop_listening = await self._network.listen(self._listen_addresses, self._accept)
        async with asyncio.TaskGroup() as group:
            try:
                self._group = group
                for peer in self._peers.values():
                    self._start(peer)
                if listening is not None:
                    listening()
                await asyncio.get_running_loop().create_future()
            finally:
                # Before the group cancels its tasks: it would wait for one that is added later.
                self._group = None
                stop_listening()

    def set_peers(self, peers: Mapping[int, Sequence[str]]) -> None:
        """Replace the peers: member id to peer URLs; this member's own id is ignored.

        May be called before ``run``. Removing a peer closes its connections, both ways, and fails
        its calls; a removed member that dials again is still admitted, because a member may be
        newer than what is known here. Where a member said that it wants to be reached is dialled
        too, after the URLs given here.
        """
        wanted = {
            member_id: [address_of(url) for url in urls]
            for member_id, urls in peers.items()
            if member_id != self._identity.member_id
        }
        for member_id in [known for known in self._peers if known not in wanted]:
            del self._peers[member_id]
            self._reception.drop(member_id)
            if (task := self._tasks.pop(member_id, None)) is not None:
                task.cancel()
        known = wanted.keys() | self._reception.live()
        self._introductions = {
            member_id: one for member_id, one in self._introductions.items() if member_id in known
        }
        for member_id, addresses in wanted.items():
            if (peer := self._peers.get(member_id)) is not None:
                peer.set_addresses(addresses)
                continue
            self._peers[member_id] = peer = self._make_peer(member_id, addresses)
            if (introduction := self._introductions.get(member_id)) is not None:
                peer.also_at(map(address_of, introduction.peer_urls))
            if self._group is not None:
                self._start(peer)

    def also_dial(self, member_id: int, urls: Sequence[str]) -> None:
        """Dial a peer that is not connected at these URLs too, until it says itself where it is."""
        peer = self._peers.get(member_id)
        if peer is not None and not peer.connected:
            said = self._introductions.get(member_id)
            own = () if said is None else said.peer_urls
            peer.also_at(map(address_of, (*own, *urls)))

    def accept_too(self, former_secret: bytes) -> None:
        """Take what the cluster's secret was besides the new one; to be called before ``run``."""
        self._handshaker.former_secret = former_secret

    def serve_visits(self, visits: Visits) -> None:
        """Let ``visits`` answer servers that are no members; until then they are turned away."""
        self._reception.visits = visits

    def connected(self) -> frozenset[int]:
        """Return the ids of the peers whose outbound connection stands."""
        return frozenset(member_id for member_id, peer in self._peers.items() if peer.connected)

    def listening(self) -> frozenset[int]:
        """Return the ids of the peers whose port accepts connections, even if handshakes fail."""
        return frozenset(member_id for member_id, peer in self._peers.items() if peer.listens)

    def peers(self) -> frozenset[int]:
        """Return the ids of all peers, connected or not."""
        return frozenset(self._peers)

    def introductions(self) -> dict[int, Introduction]:
        """Return what each member said of itself when it last connected, which may be over."""
        return dict(self._introductions)

    def wall_clock(self, member_id: int) -> WallClock | None:
        """Return the estimate of a peer's wall clock; None if the member is not a peer."""
        peer = self._peers.get(member_id)
        return None if peer is None else peer.wall_clock

    def inbound_members(self) -> frozenset[int]:
        """Return the ids of the members whose inbound connection stands."""
        return self._reception.live()

    def reached_at(self) -> frozenset[str]:
        """Return the addresses at which members have dialled this one and stay connected.

        An empty one is that of a member that does not say; it dials only where this one is listed.
        """
        return self._reception.dialled()

    def send(self, message: Message, *, soon: bool = True) -> None:
        """Queue a Raft message; never blocks or raises. A dropped one is told to the handler.

        It leaves in the next turn of the loop; without ``soon`` the caller owes a ``flush``.
        Ordering: messages to one peer arrive in the order of ``send`` or not at all. A message
        to a member that is no peer goes back over that member's own connection, if one stands:
        a member that was away may be led by one that is newer than its member list. Otherwise it
        is dropped without a word, because Raft may know of a member before or after the list does.
        """
        peer = self._peers.get(message.to)
        if peer is not None:
            peer.send(message, soon=soon)
        elif self._reception.send(message):
            self._counters.messages_sent += 1
        else:
            self._counters.messages_dropped += 1

    async def call(self, to: int, method: str, payload: bytes, timeout_s: float) -> bytes:
        """Run ``method`` on another member and return its answer.

        Raises PeerUnreachable (nothing was sent), TooManyRequests, RequestTooLarge (not sent),
        RequestTimeout or ConnectionLost (outcome unknown), or what the other side raised. The
        timeout may come ``limits.call_timer_s`` late. Calls may overtake each other.
        """
        peer = self._peers.get(to)
        if peer is None:
            raise PeerUnreachable
        pending = peer.open_call(method, payload, timeout_s)
        try:
            return await pending.future
        except (asyncio.CancelledError, RequestTimeout):
            peer.cancel(pending, method)
            raise
        finally:
            peer.forget(pending)

    def _make_peer(self, member_id: int, addresses: Sequence[str]) -> OutboundPeer:
        return OutboundPeer(
            member_id,
            addresses,
            network=self._network,
            handshaker=self._handshaker,
            incarnation=self._incarnation,
            clock=self._clock,
            random=self._random,
            limits=self._limits,
            counters=self._counters,
            handler=self._handler,
            outgoing=self._outgoing,
            met=self._met,
        )

    def _start(self, peer: OutboundPeer) -> None:
        self._tasks[peer.member_id] = self._spawn(peer.run())

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        assert self._group is not None
        return self._group.create_task(work)

    async def _accept(self, stream: Stream) -> None:
        if self._group is None:
            stream.close()  # not ready yet, or no more: the dialer tries again
        else:
            self._spawn(self._reception.serve(stream, self._spawn))

    def _met(self, member_id: int, introduction: Introduction) -> None:
        self._introductions[member_id] = introduction
        if (peer := self._peers.get(member_id)) is not None:
            peer.also_at(map(address_of, introduction.peer_urls))

    def _admitted(self, member_id: int, introduction: Introduction) -> None:
        self._met(member_id, introduction)
        if (peer := self._peers.get(member_id)) is not None:
            peer.hurry()

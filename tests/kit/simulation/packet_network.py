"""A simulated network between ``SimProcess``es, whose links can drop packets.

Streams react as TCP does: a lost segment is retransmitted with exponential backoff, and all later
bytes wait behind it. The kernel of a suspended process still accepts connections and data.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from contextvars import Context
from dataclasses import dataclass

from tests.kit.simulation.network import SimNetwork, SimNode, SimStream
from tests.kit.simulation.process import SimProcess

SEGMENT_BYTES = 1448
# Linux's retransmission timeouts on a LAN.
MIN_RTO_S, SYN_RTO_S, MAX_RTO_S = 0.2, 1.0, 120.0
_FAST_RETRANSMIT_BYTES = 4 * SEGMENT_BYTES  # three later segments reveal a loss without a timeout


@dataclass(frozen=True, slots=True)
class Link:
    """The condition of one direction between two nodes."""

    loss: float = 0.0  # the probability for each packet
    max_segment_bytes: int = SEGMENT_BYTES  # larger ones vanish
    refuses: bool = False  # connections in this direction, as a firewall does

    def drops(self, rng: random.Random, size_bytes: int) -> bool:
        return size_bytes > self.max_segment_bytes or rng.random() < self.loss


class PacketNetwork(SimNetwork):
    """A network whose nodes are all listed in ``processes``. A node's addresses are ``NAME:PORT``."""

    def __init__(self, loop: asyncio.AbstractEventLoop, seed: object, processes: dict[str, SimProcess]) -> None:
        super().__init__(loop, seed)
        self.processes = processes
        self.links: dict[tuple[str, str], Link] = {}  # the faulty ones
        self.rng = random.Random(f"{seed}/connections")

    def degrade(self, source: str, target: str, link: Link) -> None:
        """Set the condition of a link until ``heal``. A refusal also resets the connections that ``source`` made."""
        self.links[source, target] = link
        for stream in self.streams():
            is_dialer = stream.number % 2 == 0
            if link.refuses and is_dialer and (stream.owner, stream.remote) == (source, target):
                stream.close()

    def heal(self) -> None:
        self.links.clear()
        super().heal()

    def node(self, name: str) -> SimNode:
        return _PacketNode(self, name)

    def make_stream(self, owner: str, remote: str, count: int) -> SimStream:
        return _PacketStream(self, owner, remote, count)


class _PacketNode(SimNode):
    _network: PacketNetwork

    async def connect(self, address: str) -> SimStream:
        network, target = self._network, address.partition(":")[0]
        timeout_s = SYN_RTO_S
        while self._loses_syn(self.name, target) or self._loses_syn(target, self.name):
            await asyncio.sleep(timeout_s)
            timeout_s = min(2 * timeout_s, MAX_RTO_S)
        if network.links.get((self.name, target), Link()).refuses:
            raise ConnectionRefusedError(f"{address} refused the connection")
        return await super().connect(address)

    def _loses_syn(self, source: str, target: str) -> bool:
        network = self._network
        return not network.passes(source, target) or network.links.get((source, target), Link()).drops(network.rng, 0)

    async def listen(
        self, addresses: Sequence[str], accept: Callable[[SimStream], Awaitable[None]]
    ) -> Callable[[], None]:
        async def serve(stream: SimStream) -> None:
            await accept(stream)

        process = self._network.processes[self.name]
        return await super().listen(addresses, lambda stream: process.spawn(serve(stream)))


class _PacketStream(SimStream):
    _network: PacketNetwork
    _rto_s = MIN_RTO_S
    _retransmit_at_s = 0.0
    _segment_left_bytes = 0  # of a segment that has passed the link, and may hold several writes

    def _queue(self, data: bytes | None) -> None:
        Context().run(super()._queue, data)  # the kernel sends even if the process is suspended

    def arrive(self, data: bytes | None) -> None:
        self._network.loop.call_soon(super().arrive, data, context=self._network.processes[self.owner].context)

    def deliver_due(self) -> None:
        network = self._network
        self.hold()
        while self._outgoing and network.passes(self.owner, self.remote):
            due_s = max(self._outgoing[0][0], self._retransmit_at_s)
            if due_s > network.loop.time():
                self._timer = network.loop.call_at(due_s, self.deliver_due)
                return
            if self._segment_left_bytes or self._send_segment():
                self._deliver_segment()
        if self._ended and not self._outgoing:
            network.forget(self)

    def _send_segment(self) -> bool:
        """Return whether the next segment passes the link. Otherwise set the time of its retransmission."""
        link, now_s = self._network.links.get((self.owner, self.remote)), self._network.loop.time()
        due_s, data = self._outgoing[0]
        has_waited = due_s < self._retransmit_at_s
        size_bytes = self._outgoing_bytes if has_waited else len(data or b"")
        if link is not None:
            size_bytes = min(size_bytes, SEGMENT_BYTES)
            attempts = 2 if self._outgoing_bytes >= _FAST_RETRANSMIT_BYTES and self._rto_s == MIN_RTO_S else 1
            if all(link.drops(self._rng, size_bytes) for _ in range(attempts)):
                self._retransmit_at_s = now_s + self._rto_s
                self._rto_s = min(2 * self._rto_s, MAX_RTO_S)
                return False
        self._rto_s, self._segment_left_bytes = MIN_RTO_S, size_bytes
        return True

    def _deliver_segment(self) -> None:
        due_s, data = self._outgoing.popleft()
        if data is not None:
            data, rest = data[: self._segment_left_bytes], data[self._segment_left_bytes :]
            if rest:
                self._outgoing.appendleft((due_s, rest))
            self._segment_left_bytes -= len(data)
            self._outgoing_bytes -= len(data)
        assert self.other is not None
        self.other.arrive(data)

"""The peer transport: one listener, one outbound connection per peer, and all their tasks."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from typing import Any

from dqlite_py.errors import DqliteError, PeerUnreachable, RequestTimeout
from dqlite_py.lib.loop.promise import Promise
from dqlite_py.lib.seams import Clock, Network, Random, Stream
from dqlite_py.raft.messages import Message
from dqlite_py.replica.peers.contract import (
    PeerHandler,
    PeerIdentity,
    PeerInfo,
    PeerProbeHandler,
    TransportCounters,
    TransportLimits,
)
from dqlite_py.replica.peers.env import TransportEnv
from dqlite_py.replica.peers.frames import SendBatcher
from dqlite_py.replica.peers.handshake import INCARNATION_BYTES, LOOKUP_ATTEMPT, ConnectionEpoch, Handshaker
from dqlite_py.replica.peers.inbound import InboundRegistry
from dqlite_py.replica.peers.outbound import OutboundPeer, peer_url_to_address
from dqlite_py.replica.peers.wall_clock import PeerClockEstimate

MIN_SECRET_BYTES = 16


class PeerTransport:
    """Carries Raft messages and RPCs between the members of one cluster.

    Call all methods on the same running event loop.

    Args:
        network: creates the streams.
        identity: this member; the other side checks it in every handshake.
        secret: the cluster secret, at least 16 random bytes.
        clock: the clock for deadlines.
        random: the source of nonces and jitter. Outside a simulation it must be
            cryptographically strong, like ``random.SystemRandom``.
        limits: size limits and timeouts.
        handler: receives messages, calls and connection events.
        listen_addresses: the ``host:port`` addresses or URLs to listen on; may be empty.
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
        assert len(secret) >= MIN_SECRET_BYTES, "the cluster secret is too short"
        self.identity = identity = replace(identity, is_running=True)  # ``advertise`` replaces it
        self._listen_addresses = [peer_url_to_address(address) for address in listen_addresses]
        self._incarnation = random.randbytes(INCARNATION_BYTES)
        self.max_response_bytes = limits.max_frame_bytes
        self.counters = TransportCounters()  # since the process started
        handshaker = Handshaker(identity, secret, random, limits.max_handshake_frame_bytes)
        self._env = TransportEnv(network, clock, random, limits, handler, handshaker, self.counters, SendBatcher())
        self.flush = self._env.batcher.flush
        """Write what ``send`` has queued now, instead of in the next event loop iteration."""
        self._inbound = InboundRegistry(self._env, self._on_admitted)
        self._peers: dict[int, OutboundPeer] = {}
        self._peer_infos: dict[int, PeerInfo] = {}
        self.handshake_completed = asyncio.Event()  # set when ``peer_infos`` may have changed
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._group: asyncio.TaskGroup | None = None

    async def run(self, listening: Callable[[], None] | None = None) -> None:
        """Listen and maintain the connections to all peers until cancelled; then close them.

        ``listening`` is called once the listeners are open. Raises StartRefused if they cannot be
        opened. Calls that are pending at the end fail with ConnectionLost or PeerUnreachable.
        """
        stop_listening = await self._env.network.listen(self._listen_addresses, self._accept)
        async with asyncio.TaskGroup() as group:
            try:
                self._group = group
                for peer in self._peers.values():
                    self._start(peer)
                if listening is not None:
                    listening()
                await asyncio.get_running_loop().create_future()
            finally:
                # Do this before the group cancels its tasks, or it would wait for one added later.
                self._group = None
                stop_listening()

    def set_peers(self, peers: Mapping[int, Sequence[str]]) -> None:
        """Replace the set of peers, given as peer URLs by member id.

        This member's own id is ignored.

        May be called before ``run``. Removing a peer closes its connections in both directions and
        fails its calls. A member that is not a peer may still connect, because it may be newer than
        the local member list. The URLs that a peer advertised in its handshake are dialed after
        those given here.
        """
        wanted = {
            member_id: [peer_url_to_address(url) for url in urls]
            for member_id, urls in peers.items()
            if member_id != self.identity.member_id
        }
        for member_id in [known for known in self._peers if known not in wanted]:
            del self._peers[member_id]
            self._inbound.disconnect(member_id)
            if (task := self._tasks.pop(member_id, None)) is not None:
                task.cancel()
        known = wanted.keys() | self._inbound.connected_members()
        self._peer_infos = {member_id: one for member_id, one in self._peer_infos.items() if member_id in known}
        for member_id, addresses in wanted.items():
            if (peer := self._peers.get(member_id)) is not None:
                peer.set_addresses(addresses)
                continue
            peer = OutboundPeer(self._env, member_id, addresses, self._incarnation, self._on_handshake)
            self._peers[member_id] = peer
            if (peer_info := self._peer_infos.get(member_id)) is not None:
                peer.set_fallback_addresses(map(peer_url_to_address, peer_info.peer_urls))
            if self._group is not None:
                self._start(peer)

    def set_fallback_urls(self, member_id: int, urls: Sequence[str]) -> None:
        """Add ``urls`` to the addresses at which a disconnected peer is dialed.

        They are tried after the peer's regular URLs, and are forgotten at its next handshake. Does
        nothing if the peer is connected.
        """
        peer = self._peers.get(member_id)
        if peer is not None and not peer.connected:
            peer_info = self._peer_infos.get(member_id)
            own = () if peer_info is None else peer_info.peer_urls
            peer.set_fallback_addresses(map(peer_url_to_address, (*own, *urls)))

    def advertise(self, peer_urls: tuple[str, ...], lookup_urls: tuple[str, ...]) -> bool:
        """Replace this member's URLs, and return whether they have changed.

        After a change, the transport reconnects to all peers, because only a handshake carries the URLs.
        """
        identity = replace(self.identity, peer_urls=peer_urls, lookup_urls=lookup_urls)
        if identity == self.identity:
            return False
        self.identity = self._env.handshaker.identity = identity
        for peer in self._peers.values():
            peer.reconnect()
        return True

    def advertised_urls(self, member_id: int) -> tuple[str, ...]:
        """Return the peer URLs that this member or a connected peer advertises; empty for any other member."""
        if member_id == self.identity.member_id:
            return self.identity.peer_urls
        return self._peer_infos[member_id].peer_urls if member_id in self.connected_peers() else ()

    async def look_up(self, member_id: int, lookup_urls: Sequence[str]) -> None:
        """Exchange peer URLs with a member at the first of ``lookup_urls`` where it proves its identity, if any.

        Both sides then dial the URLs that they have learned. The connection carries nothing but the
        handshake, because a lookup URL may lead through another network than the operator chose.
        """
        env, epoch = self._env, ConnectionEpoch(self._incarnation, LOOKUP_ATTEMPT)
        for url in lookup_urls:
            with suppress(OSError, ValueError, DqliteError):  # the member is already reported as unreachable
                async with asyncio.timeout(env.limits.connect_timeout_s):
                    with closing(await env.network.connect(peer_url_to_address(url))) as stream:
                        result = await env.handshaker.initiate(stream, member_id, epoch)
                self._on_admitted(member_id, result.peer_info)
                return

    def accept_former_secret(self, former_secret: bytes) -> None:
        """Accept the previous cluster secret in addition to the current one.

        Call this before ``run``.
        """
        self._env.handshaker.former_secret = former_secret

    def set_probe_handler(self, probe_handler: PeerProbeHandler) -> None:
        """Set the handler for probes: requests from servers that are not cluster members.

        Without a handler, probes are rejected.
        """
        self._inbound.probe_handler = probe_handler

    def connected_peers(self) -> frozenset[int]:
        """Return the ids of the peers to which the outbound connection is established."""
        return frozenset(member_id for member_id, peer in self._peers.items() if peer.connected)

    def protocol_version(self, member_id: int) -> int:
        """Return the version of the protocol in which a call to a member would be sent now, or 0 if that is unknown."""
        peer = self._peers.get(member_id)
        return 0 if peer is None else peer.protocol_version

    def twin_urls(self) -> list[str]:
        """Return the URLs of other processes with this member's id, in whose favour peers refuse this one."""
        return [url for peer in self._peers.values() for url in peer.twin_urls]

    def listening_peers(self) -> frozenset[int]:
        """Return the ids of the peers whose port accepts connections, even if handshakes fail."""
        return frozenset(member_id for member_id, peer in self._peers.items() if peer.is_listening)

    def silent_peers(self) -> frozenset[int]:
        """Return the ids of the disconnected peers whose last connection or dial timed out."""
        return frozenset(member_id for member_id, peer in self._peers.items() if peer.is_silent)

    def response_delay_s(self, member_id: int) -> float:
        """Return for how long a peer has sent no response, beyond the interval of pings; 0 if it is no peer."""
        if member_id not in self._peers:
            return 0.0
        due_s = self.counters.peers[member_id].outbound_input_s + self._env.limits.ping_interval_s
        return max(0.0, self._env.clock.now_s() - due_s)

    def abandon_calls(self, member_id: int) -> None:
        """Fail the pending calls to a peer: with ConnectionLost if they were sent, otherwise with PeerUnreachable."""
        self._peers[member_id].abandon_calls()

    def peer_ids(self) -> frozenset[int]:
        """Return the ids of all peers, connected or not."""
        return frozenset(self._peers)

    def peer_infos(self) -> dict[int, PeerInfo]:
        """Return each member's ``PeerInfo`` from its last handshake, even if it is offline now."""
        return dict(self._peer_infos)

    def too_old_peers(self) -> frozenset[int]:
        """Return the ids of the peers that the latest handshake rejected, because their release is too old."""
        return frozenset(member_id for member_id, peer in self._peers.items() if peer.is_too_old)

    def peer_clock_estimate(self, member_id: int) -> PeerClockEstimate | None:
        """Return the estimate of a peer's wall clock; None if ``set_peers`` did not list that
        member.
        """
        peer = self._peers.get(member_id)
        return None if peer is None else peer.wall_clock

    def inbound_members(self) -> frozenset[int]:
        """Return the ids of the members that have an inbound connection."""
        return self._inbound.connected_members()

    def own_addresses_dialed_by_peers(self) -> frozenset[str]:
        """Return the addresses that the connected members used to reach this member."""
        return self._inbound.own_addresses_dialed_by_peers()

    def send(self, message: Message, *, soon: bool = True) -> None:
        """Queue a Raft message for another member. Never blocks or raises.

        The message is sent in the next event loop iteration. If ``soon`` is False, the caller must
        call ``flush``. Messages to one peer arrive in order or not at all. A dropped message
        triggers the handler's ``on_unreachable``.

        The recipient may be missing from the peers given to ``set_peers``. For example, a new
        member may have joined and become leader while this member was down. The message then uses
        the connection that the recipient opened. If there is none, the message is dropped silently,
        because Raft and the peer list may learn of a member at different times.
        """
        peer = self._peers.get(message.to)
        if peer is not None:
            peer.send(message, soon=soon)
        elif self._inbound.send(message):
            self.counters.messages_sent += 1
        else:
            self.counters.messages_dropped += 1

    async def call(self, to: int, method: str, payload: bytes, timeout_s: float) -> bytes:
        """Call ``method`` on another member and return its response.

        Raises PeerUnreachable, TooManyRequests or RequestTooLarge if the call was not executed, and
        RequestTimeout or ConnectionLost if its outcome is unknown. An error of the peer's handler
        is raised as it is. The timeout may fire up to ``limits.call_timeout_resolution_s`` late.
        Calls may complete out of order.

        The peer may drop the call after ``timeout_s``, or after the deadline of the current request
        (``loop.deadlines``) if that is earlier. That also results in RequestTimeout.
        """
        peer = self._peers.get(to)
        if peer is None:
            raise PeerUnreachable
        pending = peer.start_call(method, payload, timeout_s)
        try:
            return await pending.response
        except (asyncio.CancelledError, RequestTimeout):
            peer.cancel_call(pending, method)
            raise
        finally:
            peer.discard_call(pending)

    def start_call(self, to: int, method: str, payload: bytes, timeout_s: float) -> Promise[bytes]:
        """Start a call as ``call`` does, but return a promise of its response, which needs no task.

        Each error of ``call`` may be raised at once or fail the promise. The call cannot be
        cancelled: it stays pending until its response, its timeout or the end of the connection.
        """
        peer = self._peers.get(to)
        if peer is None:
            raise PeerUnreachable
        return peer.start_call(method, payload, timeout_s).response

    def _start(self, peer: OutboundPeer) -> None:
        assert self._group is not None
        self._tasks[peer.member_id] = self._group.create_task(peer.run())

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None] | None:
        # After a stop, a connection delivers input until its cancelled task resumes.
        if self._group is not None:
            with suppress(RuntimeError):  # a task has failed, so the group is shutting down
                return self._group.create_task(work)
        work.close()
        return None

    async def _accept(self, stream: Stream) -> None:
        if self._group is None:
            stream.close()  # not started yet, or stopped: the dialer retries
        else:
            self._spawn(self._inbound.serve(stream, self._spawn))

    def _on_handshake(self, member_id: int, peer_info: PeerInfo) -> None:
        self._peer_infos[member_id] = peer_info
        self.handshake_completed.set()
        if (peer := self._peers.get(member_id)) is not None:
            peer.set_fallback_addresses(map(peer_url_to_address, peer_info.peer_urls))

    def _on_admitted(self, member_id: int, peer_info: PeerInfo) -> None:
        self._on_handshake(member_id, peer_info)
        if (peer := self._peers.get(member_id)) is not None:
            peer.skip_backoff()

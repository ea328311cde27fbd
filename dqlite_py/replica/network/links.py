"""Detection of links that lose packets or hang in one direction, although their connections are open.

The transport's pings raise a suspicion. Probes of all links then show whether this end is at fault.
"""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from dqlite_py.errors import OutcomeUnknown, RequestRefused
from dqlite_py.replica.consensus.driver import RaftDriver
from dqlite_py.replica.core.catch_up import Cause
from dqlite_py.replica.core.env import ReplicaEnv
from dqlite_py.replica.peers.contract import RETRANSMISSION_S, PeerCounters
from dqlite_py.replica.peers.transport import PeerTransport

LINK_PROBE_CALL: Final = "link.probe"
NETWORK_REMEDY: Final = "check the network of {} for packet loss, for a firewall rule, and for a wrong MTU"

_PROBE_BYTES: Final = 3000  # two full Ethernet frames
_PROBES: Final = 16  # of each link, one after another
_MIN_LATE_PROBES: Final = 2
_MAX_LATENCY_STEP_S: Final = 0.2
_EVIDENCE_S: Final = 4.0  # for how long late probes count
_LATE_PEER_S: Final = 10.0  # for how long a late event loop explains late probes
_REPORT_LIFETIME_S: Final = 15.0  # a link that hangs is closed, and works again until the next large packet
_BUSY_BYTES: Final = 256 << 10  # a probe may wait behind this much data on a slow link
# A working inbound connection has a ping every second. An outbound one has a keepalive at least every third.
_MAX_INBOUND_GAP_S: Final = 1.3
_MAX_OUTBOUND_GAP_S: Final = 3.5
_MAX_SILENCE_S: Final = 1 + RETRANSMISSION_S  # the next pong is late by then
_MIN_IMPAIRED_LINKS: Final = 2  # a single link does not show which end is at fault


@dataclass(slots=True)
class _Link:
    late_pongs: int  # at the last check
    has_gap: bool = False  # only one of its connections delivered data at the last check
    is_hung: bool = False  # at the check before too; after a pause, one connection resumes before the other
    fastest_probe_s: float = math.inf  # of the current round
    failed_s: float = -math.inf  # when probes were last late
    excused_until_s: float = -math.inf  # the peer has reported that its event loop is late


class LinkMonitor:
    """Judges the links to the other voters. It sends nothing while all of them work. Event loop only."""

    def __init__(self, env: ReplicaEnv, driver: RaftDriver, transport: PeerTransport) -> None:
        self._env = env
        self._driver = driver
        self._transport = transport
        self._peers = transport.counters.peers
        self._links: dict[int, _Link] = {}  # of the connected voters, as of the last check
        self._next_probe_s = -math.inf
        self.late_s = -math.inf  # the time of the last late tick

    def forget(self) -> None:
        """Discard the evidence."""
        self._links = {}

    def on_late_tick(self) -> None:
        """Record that this process was too late to measure the network."""
        self._links, self.late_s = {}, self._env.clock.now_s()

    async def serve_probe(self, _payload: bytes) -> bytes:
        """Return a large response, whose bytes say whether this process has recently been late."""
        return bytes([self._env.clock.now_s() - self.late_s < _EVIDENCE_S]) * _PROBE_BYTES

    def check(self) -> bool:
        """Sample the links, and return whether this member's own network is at fault."""
        now_s, voters = self._env.clock.now_s(), self._driver.raft.configuration.voters.ids
        known, self._links = self._links, {}
        is_suspect, impaired = False, 0
        for member_id in sorted(self._transport.connected_peers() & voters):
            link = self._links[member_id] = known.get(member_id) or _Link(self._peers[member_id].late_pongs)
            is_suspect |= self._sample(member_id, link, now_s)
            impaired += link.is_hung or link.excused_until_s < now_s < link.failed_s + _EVIDENCE_S
        if is_suspect and known and now_s >= self._next_probe_s:
            self._next_probe_s = math.inf
            self._env.tasks.spawn(self._probe_all(self._links))
        return impaired >= _MIN_IMPAIRED_LINKS and len(self._links) - impaired < len(voters) // 2

    def _sample(self, member_id: int, link: _Link, now_s: float) -> bool:
        """Update a link from the transport's counters, and return whether it is suspect."""
        peer = self._peers[member_id]
        has_gap = not -_MAX_OUTBOUND_GAP_S < peer.outbound_input_s - peer.inbound_input_s < _MAX_INBOUND_GAP_S
        has_gap = has_gap and member_id in self._transport.inbound_members()
        link.is_hung, link.has_gap = has_gap and link.has_gap, has_gap
        was_late, link.late_pongs = peer.late_pongs > link.late_pongs, peer.late_pongs
        return was_late or has_gap or now_s - peer.outbound_input_s > _MAX_SILENCE_S

    async def _probe_all(self, links: dict[int, _Link]) -> None:
        """Probe the links. On a leader whose other links work, report the members whose link hangs."""
        began_s, delays = self._env.clock.now_s(), self._env.catch_up
        await asyncio.gather(*(self._probe(member_id, link) for member_id, link in links.items()))
        if self._driver.is_leader and any(not one.is_hung and one.failed_s < began_s for one in links.values()):
            for member_id in (one for one, link in links.items() if link.is_hung):
                reason = "its link to the leader hangs in one direction, as it does if large packets are dropped"
                remedy = NETWORK_REMEDY.format(delays.name_of(member_id))
                delays.report(member_id, Cause.NETWORK, reason, remedy, _REPORT_LIFETIME_S)
        self._next_probe_s = began_s + self._driver.election_timeout_s

    async def _probe(self, member_id: int, link: _Link) -> None:
        """Request large responses, because acknowledgements may arrive although forwarded writes do not."""
        peer, late = self._peers[member_id], 0
        link.fastest_probe_s = math.inf
        async with asyncio.TaskGroup() as calls:
            for _ in range(_PROBES):
                if peer.bytes_sent + peer.bytes_received - peer.bytes_at_prompt_pong > _BUSY_BYTES:
                    return
                timeout_s = self._probe_timeout_s(peer, link)
                _, overdue = await asyncio.wait([calls.create_task(self._call(member_id, link))], timeout=timeout_s)
                late += len(overdue)
                if late == _MIN_LATE_PROBES:
                    link.failed_s = self._env.clock.now_s()
                    return

    def _probe_timeout_s(self, peer: PeerCounters, link: _Link) -> float:
        """Return when a probe is late. A latency that has risen for all probes is no loss."""
        round_trips_s = peer.last_round_trips_s or [0.0]
        current_s = round_trips_s[-1] if link.fastest_probe_s == math.inf else link.fastest_probe_s
        usual_s = max(2 * min(round_trips_s), min(current_s, _MAX_LATENCY_STEP_S))
        # A long election timeout shows that delays are expected.
        return usual_s + RETRANSMISSION_S * max(1.0, self._driver.election_timeout_s)

    async def _call(self, member_id: int, link: _Link) -> None:
        began_s = self._env.clock.now_s()
        # Only the duration counts.
        with suppress(RequestRefused, OutcomeUnknown):
            response = await self._transport.call(
                member_id, LINK_PROBE_CALL, b"", max(1.0, self._driver.election_timeout_s)
            )
            if any(response[:1]):
                link.excused_until_s = self._env.clock.now_s() + _LATE_PEER_S
        link.fastest_probe_s = min(link.fastest_probe_s, self._env.clock.now_s() - began_s)

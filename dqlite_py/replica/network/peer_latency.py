"""Adaptation of the election timeout to network latency and to overload.

An election takes two round trips to a quorum, so the election timeout grows with the measured RTT.
It also grows while this member's event loop is persistently late. The other members are then probably
overloaded too, and an election would only install another slow leader. Members that are not
overloaded keep the normal timeout, so they still replace an overloaded leader.

The timeout is only an estimate of when a leader has failed; safety does not depend on it. It never
exceeds ``max_election_ticks``, and the heartbeat interval does not change with it.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Final

from dqlite_py.raft import RawNode
from dqlite_py.replica.core.env import ReplicaEnv
from dqlite_py.replica.peers.contract import PeerCounters
from dqlite_py.replica.peers.transport import PeerTransport

_CHECK_INTERVAL_S: Final = 5.0
_MIN_ROUND_TRIPS: Final = 2
_RECOMMENDED_ROUND_TRIPS: Final = 3
_UNREACHABLE_US: Final = 1 << 40
_TOLERATED_LATENESS: Final = 0.05  # of the tick interval
_MAX_LATENESS_PER_TICK: Final = 0.25  # in election timeouts
_OVERLOAD_LATENESS: Final = 0.4  # in election timeouts; a total of this much means overload
_OVERLOAD_WINDOW_S: Final = 30.0
_OVERLOAD_TIMEOUT_FACTOR: Final = 4


def recommended_election_timeout_ms(round_trip_s: float, election_timeout_s: float) -> int:
    """Return the election timeout that a round-trip time requires, or 0 if the given timeout is enough.

    An election takes two round trips, for the pre-vote and the vote. A lost packet adds a third.
    """
    if election_timeout_s >= _MIN_ROUND_TRIPS * round_trip_s:
        return 0
    return 100 * math.ceil(10 * _RECOMMENDED_ROUND_TRIPS * round_trip_s)


class PeerLatencyMonitor:
    """Adapts the election timeout to the peers' RTT and to local overload. Event loop only."""

    def __init__(self, env: ReplicaEnv, raft: RawNode, transport: PeerTransport) -> None:
        self._env = env
        self._raft = raft
        self._transport = transport
        self._due_s = 0.0
        self._warned_ms = 0
        self._last_tick_s = math.inf
        self._total_lateness = 0.0  # in election timeouts
        self._overloaded_until_s = -math.inf

    @property
    def is_overloaded(self) -> bool:
        """Whether this member's event loop has recently been persistently late."""
        return self._env.clock.now_s() < self._overloaded_until_s

    def _peers(self) -> Mapping[int, PeerCounters]:
        return {one: self._transport.counters.peers[one] for one in self._transport.peer_ids()}

    def recommended_timeouts_ms(self) -> dict[int, int]:
        """Return, for each peer, the election timeout that an operator should configure because of its long RTT.

        The value is 0 if the automatic adaptation of the timeout is enough for that peer.
        """
        longest_s = self._env.limits.tick_interval_s * self._env.limits.max_election_ticks
        return {
            member_id: recommended_election_timeout_ms(peer.min_round_trip_s, longest_s)
            for member_id, peer in self._peers().items()
        }

    def quorum_rtt_s(self) -> float | None:
        """Return the round-trip time within which a quorum of voters responds to this member.

        Returns 0 if that is not measured yet, and None if there is no quorum. The computation
        reuses Raft's commit rule: each voter gets a fake match index that is higher the shorter its
        RTT is.
        """
        peers = self._peers()
        near = {one: _UNREACHABLE_US - _us(peers[one]) for one in self._transport.connected_peers()}
        near[self._raft.id] = _UNREACHABLE_US
        far_us = _UNREACHABLE_US - self._raft.configuration.voters.committed_index(near)
        return None if far_us == _UNREACHABLE_US else far_us / 1e6

    def adapt_if_due(self, postponed_s: float = 0.0) -> None:
        """Adapt the election timeout periodically, and at once if this member is overloaded.

        Call this every tick. ``postponed_s`` is the time by which the tick was postponed on purpose.
        """
        now_s = self._env.clock.now_s()
        self._last_tick_s += postponed_s
        self._detect_overload(now_s)
        if now_s < self._due_s:
            return
        self._due_s = now_s + _CHECK_INTERVAL_S
        self._adapt_election_timeout(is_overloaded=now_s < self._overloaded_until_s)
        self._warn_if_too_slow()

    def _detect_overload(self, now_s: float) -> None:
        """Detect overload of this member by adding up how late its ticks are.

        Early and punctual ticks reduce the sum. One late tick adds only a limited amount, because
        the process may merely have been paused.
        """
        limits = self._env.limits
        lateness_s = now_s - self._last_tick_s - limits.tick_interval_s * (1 + _TOLERATED_LATENESS)
        self._last_tick_s = now_s
        lateness = min(lateness_s / limits.election_timeout_s, _MAX_LATENESS_PER_TICK)
        self._total_lateness = max(0.0, self._total_lateness + lateness)
        if self._total_lateness < _OVERLOAD_LATENESS:
            return
        if now_s >= self._overloaded_until_s and limits.max_election_ticks > limits.election_ticks:
            self._env.log_warning("this server is overloaded; raising its election timeout temporarily", {})
        self._total_lateness, self._due_s = 0.0, now_s
        self._overloaded_until_s = now_s + _OVERLOAD_WINDOW_S

    def _adapt_election_timeout(self, *, is_overloaded: bool) -> None:
        """Set the Raft core's election timeout from the quorum's RTT and this member's load."""
        limits, round_trip_s = self._env.limits, self.quorum_rtt_s()
        if round_trip_s is None:
            return  # no quorum is connected, so no election can succeed
        wanted_s = recommended_election_timeout_ms(round_trip_s, limits.election_timeout_s) / 1000
        rtt_ticks = math.ceil(wanted_s / limits.tick_interval_s)
        load_ticks = limits.election_ticks * (_OVERLOAD_TIMEOUT_FACTOR if is_overloaded else 1)
        self._raft.adapt_to_latency(
            max(limits.election_ticks, min(limits.max_election_ticks, max(rtt_ticks, load_ticks))),
            is_low_latency=0 < round_trip_s <= limits.tick_interval_s,
        )

    def _warn_if_too_slow(self) -> None:
        """Log a warning if a voter's RTT needs a longer election timeout than automatic adaptation allows.

        The warning is repeated only when the needed timeout reaches a new maximum.
        """
        voters = self._raft.configuration.voters.ids  # a learner takes no part in elections
        wanted = {one: wanted_ms for one, wanted_ms in self.recommended_timeouts_ms().items() if one in voters}
        farthest = max(wanted, key=wanted.__getitem__, default=0)
        if wanted and wanted[farthest] > self._warned_ms:
            self._warned_ms = wanted[farthest]
            self._env.log_warning(
                "the round-trip time to a member is too high for the election timeout",
                {
                    "peer": f"{farthest:x}",
                    "round_trip_s": round(self._peers()[farthest].min_round_trip_s, 3),
                    "remedy": f"start all members with --election-timeout={self._warned_ms}",
                },
            )


def _us(peer: PeerCounters) -> int:
    return round(1e6 * peer.min_round_trip_s)

"""Adaptation of the election timeout to network latency and to overload.

An election takes two round trips to a quorum, so the election timeout grows with the measured RTT.
It also grows while this member's event loop stalls repeatedly. The other members are then probably
overloaded too, and an election would only install another slow leader. Members that are not
overloaded keep the normal timeout, so they still replace an overloaded leader.

The timeout is only an estimate of when a leader has failed; safety does not depend on it. It never
exceeds ``max_election_ticks``, and the heartbeat interval does not change with it.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Final

from dqlite_py.peers.contract import PeerCounters
from dqlite_py.peers.transport import PeerTransport
from dqlite_py.raft import RawNode
from dqlite_py.replica.env import ReplicaEnv

_LOOK_S: Final = 5.0
_ROUND_TRIPS_LEAST: Final = 2
_ROUND_TRIPS_WANTED: Final = 3
_GONE_US: Final = 1 << 40
_STALL_SHARE: Final = 0.2  # a tick that is late by this share of the election timeout is a stall
_OVERLOAD_WINDOW_S: Final = 30.0
_OVERLOAD_TIMEOUT_FACTOR: Final = 4


def timeout_wanted_ms(round_trip_s: float, election_timeout_s: float) -> int:
    """Return the election timeout that an RTT requires, or 0 if the given timeout is enough.

    An election takes two round trips, for the pre-vote and the vote. A lost packet adds a third.
    """
    if election_timeout_s >= _ROUND_TRIPS_LEAST * round_trip_s:
        return 0
    return 100 * math.ceil(10 * _ROUND_TRIPS_WANTED * round_trip_s)


class Distances:
    """Adapts the election timeout to the peers' RTT and to local overload. Event loop only."""

    def __init__(self, env: ReplicaEnv, raw: RawNode, transport: PeerTransport) -> None:
        self._env = env
        self._raw = raw
        self._transport = transport
        self._due_s = 0.0
        self._told_ms = 0
        self._last_tick_s = math.inf
        self._last_stall_s = -math.inf
        self._overloaded_until_s = -math.inf

    def _peers(self) -> Mapping[int, PeerCounters]:
        return {one: self._transport.counters.peers[one] for one in self._transport.peers()}

    def wanted_ms(self) -> dict[int, int]:
        """Return the election timeout that an operator must configure for each peer, or 0.

        The value is 0 unless the peer's RTT is too long for automatic adaptation.
        """
        longest_s = self._env.limits.tick_interval_s * self._env.limits.election_ticks_max
        return {
            member_id: timeout_wanted_ms(peer.least_round_trip_s, longest_s)
            for member_id, peer in self._peers().items()
        }

    def majority_s(self) -> float | None:
        """Return the RTT to the nearest quorum; 0 if not measured yet, None if there is no quorum.

        This reuses Raft's commit rule, by giving each voter an index that is higher the shorter its
        RTT is.
        """
        peers = self._peers()
        near = {one: _GONE_US - _us(peers[one]) for one in self._transport.connected()}
        near[self._raw.id] = _GONE_US
        far_us = _GONE_US - self._raw.configuration.voters.committed_index(near)
        return None if far_us == _GONE_US else far_us / 1e6

    def check(self) -> None:
        """Adapt the timeout periodically, and at once under overload. Call this on every tick."""
        now_s = self._env.clock.now_s()
        self._detect_overload(now_s)
        if now_s < self._due_s:
            return
        self._due_s = now_s + _LOOK_S
        self._fit(is_overloaded=now_s < self._overloaded_until_s)
        self._tell()

    def _detect_overload(self, now_s: float) -> None:
        """Treat two stalls within the window as overload; a single one may be a paused process."""
        limits = self._env.limits
        lateness_s = now_s - self._last_tick_s - limits.tick_interval_s
        self._last_tick_s = now_s
        if lateness_s >= _STALL_SHARE * limits.election_timeout_s:
            if now_s - self._last_stall_s < _OVERLOAD_WINDOW_S:
                self._overloaded_until_s = now_s + _OVERLOAD_WINDOW_S
                self._due_s = now_s
            self._last_stall_s = now_s

    def _fit(self, *, is_overloaded: bool) -> None:
        """Set the Raft core's election timeout from the quorum's RTT and this member's load."""
        limits, round_trip_s = self._env.limits, self.majority_s()
        if round_trip_s is None:
            return  # no quorum is connected, so no election can succeed
        wanted_s = timeout_wanted_ms(round_trip_s, limits.election_timeout_s) / 1000
        rtt_ticks = math.ceil(wanted_s / limits.tick_interval_s)
        load_ticks = limits.election_ticks * (_OVERLOAD_TIMEOUT_FACTOR if is_overloaded else 1)
        self._raw.fit(
            max(limits.election_ticks, min(limits.election_ticks_max, max(rtt_ticks, load_ticks))),
            answers_are_quick=0 < round_trip_s <= limits.tick_interval_s,
        )

    def _tell(self) -> None:
        """Warn if a peer needs a longer timeout than adaptation allows, once per new maximum."""
        wanted = self.wanted_ms()
        farthest = max(wanted, key=wanted.__getitem__, default=0)
        if wanted and wanted[farthest] > self._told_ms:
            self._told_ms = wanted[farthest]
            self._env.warn(
                "a member is too far away for the election timeout",
                {
                    "peer": f"{farthest:x}",
                    "round_trip_s": round(self._peers()[farthest].least_round_trip_s, 3),
                    "remedy": f"start all members with --election-timeout={self._told_ms}",
                },
            )


def _us(peer: PeerCounters) -> int:
    return round(1e6 * peer.least_round_trip_s)

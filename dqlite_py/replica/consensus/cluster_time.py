"""Cluster time: the wall-clock time on which a majority of the voters agree.

Every clock is represented by its offset from the local monotonic clock. A jump of one wall clock,
the local one included, therefore changes one vote and nothing else.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final, NamedTuple

from dqlite_py.replica.contract import Member
from dqlite_py.replica.core.env import ReplicaEnv
from dqlite_py.replica.peers.transport import PeerTransport

CLOCK_TOLERANCE_S: Final = 1.0
"""Clocks agree if they differ by at most this much."""

_MAX_READING_AGE_S: Final = 5.0  # older readings of a peer's clock are ignored
_VOTE_VALID_S: Final = 0.1
_OWN_JUMP_S: Final = 0.001  # a larger jump of the local wall clock invalidates the cached vote
_OWN_ATTEMPTS: Final = 3
_WARN_AFTER_S: Final = 10.0


class ClusterTimeReading(NamedTuple):
    """The cluster time at one moment.

    Attributes:
        unix_s: the Unix time. If it is not reliable, this is the last reliable time plus the
            monotonic time since, or the local wall clock if there has been no reliable time.
        is_reliable: whether the clocks of a majority of the voters agree.
        clock_steps: how often the reliable time has jumped by more than ``CLOCK_TOLERANCE_S``
            against the monotonic clock, in either direction, since this process started.
        problem: why the time is not reliable, as a sentence; empty if it is reliable.
    """

    unix_s: float
    is_reliable: bool
    clock_steps: int
    problem: str


class ClockOffset(NamedTuple):
    """The offset of one voter's wall clock from this member's monotonic clock.

    The offset is accurate to plus or minus ``error_s``.
    """

    seconds: float
    error_s: float
    name: str


def majority_clock_offset_s(offsets: Sequence[ClockOffset], voters: int) -> float | None:
    """Return the median offset of the largest group of clocks that agree with each other.

    Returns None unless that group is a majority of the ``voters``. If two groups have the same
    size, the one with the smaller spread wins.
    """
    best: list[float] = []
    for first in offsets:
        # Every group of clocks that agree has a member with the lowest upper bound.
        edge_s = first.seconds + first.error_s
        group = sorted(
            offset.seconds
            for offset in offsets
            if offset.seconds + offset.error_s >= edge_s
            and offset.seconds - offset.error_s <= edge_s + CLOCK_TOLERANCE_S
        )
        if len(group) > len(best) or (len(group) == len(best) and group[-1] - group[0] < best[-1] - best[0]):
            best = group
    if 2 * len(best) <= voters:
        return None
    # The module statistics would add to every server's memory and start time.
    return (best[(len(best) - 1) // 2] + best[len(best) // 2]) / 2


class ClusterTime:
    """Computes the cluster time: the wall-clock time on which a majority of the voters' clocks agree.

    The result is cached for ``_VOTE_VALID_S``, unless the local wall clock jumps, the members
    change, or no majority agreed. Event loop only.
    """

    def __init__(self, env: ReplicaEnv, transport: PeerTransport) -> None:
        self._member_id = env.member_id
        self._clock = env.clock
        self._history = env.history
        self._transport = transport
        self._warn = env.log_warning
        self._own_s = 0.0  # offset of the local wall clock at the last vote
        self._agreed_s: float | None = None  # the last reliable offset
        self._valid_until_s = -math.inf
        self._voted_in: object = None  # the catalog version whose members took part in the last vote
        self._steps = 0
        self._disagreeing_since_s: float | None = None
        self._has_warned = False

    def read(self) -> ClusterTimeReading:
        """Return the current cluster time, which is the wall-clock time on which a majority of the voters agree."""
        now_s = self._clock.now_s()
        is_cached = now_s < self._valid_until_s and self._voted_in is self._history.latest
        if is_cached and abs(self._clock.wall_s() - now_s - self._own_s) <= _OWN_JUMP_S:
            assert self._agreed_s is not None
            return ClusterTimeReading(now_s + self._agreed_s, True, self._steps, "")
        return self._vote()

    def _vote(self) -> ClusterTimeReading:
        now_s, self._own_s = self._read_own_clock()
        self._voted_in = self._history.latest
        voters = [member for member in self._history.latest.catalog.members if not member.is_learner]
        offsets = {voter.id: self._offset_of(voter, now_s) for voter in voters}
        known = [offset for offset in offsets.values() if offset is not None]
        agreed_s = majority_clock_offset_s(known, len(voters))
        disagree = agreed_s is None and 2 * len(known) > len(voters)
        if not disagree:
            self._disagreeing_since_s, self._has_warned = None, False
        if agreed_s is not None:
            self._accept(agreed_s, now_s)
            return ClusterTimeReading(now_s + agreed_s, True, self._steps, "")
        self._valid_until_s = -math.inf
        if disagree:
            problem = _describe_disagreement(known, self._own_s)
            self._warn_if_lasting(problem, now_s)
        else:
            problem = _describe_missing([one for one in voters if offsets[one.id] is None])
        fallback_s = self._own_s if self._agreed_s is None else self._agreed_s
        return ClusterTimeReading(now_s + fallback_s, False, self._steps, problem)

    def _accept(self, agreed_s: float, now_s: float) -> None:
        if self._agreed_s is not None and abs(agreed_s - self._agreed_s) > CLOCK_TOLERANCE_S:
            self._steps += 1
            self._warn("the cluster time jumped", {"by_s": round(agreed_s - self._agreed_s, 3)})
        self._agreed_s, self._valid_until_s = agreed_s, now_s + _VOTE_VALID_S

    def _warn_if_lasting(self, problem: str, now_s: float) -> None:
        if self._disagreeing_since_s is None:
            self._disagreeing_since_s = now_s
        if not self._has_warned and now_s - self._disagreeing_since_s >= _WARN_AFTER_S:
            self._has_warned = True
            self._warn("writes get no reliable commit time", {"reason": problem})

    def _read_own_clock(self) -> tuple[float, float]:
        """Return a pair: the monotonic time, and the wall-clock time minus the monotonic time.

        If the process was paused between reading the two clocks, they are read again, because the
        pause would look like a jump of the wall clock.
        """
        for _ in range(_OWN_ATTEMPTS):
            before_s, wall_s, now_s = self._clock.now_s(), self._clock.wall_s(), self._clock.now_s()
            if now_s - before_s <= _OWN_JUMP_S:
                break
        return now_s, wall_s - now_s

    def _offset_of(self, voter: Member, now_s: float) -> ClockOffset | None:
        """Return the offset of a voter's wall clock from the local monotonic clock.

        Returns None if there is no recent and precise reading of the voter's clock.
        """
        if voter.id == self._member_id:
            return ClockOffset(self._own_s, 0.0, _name_of(voter))
        clock = self._transport.peer_clock_estimate(voter.id)
        if clock is None or now_s - clock.measured_at_s > _MAX_READING_AGE_S:
            return None
        error_s = (clock.max_offset_s - clock.min_offset_s) / 2
        if error_s > CLOCK_TOLERANCE_S / 2:
            return None
        return ClockOffset(clock.min_offset_s + error_s, error_s, _name_of(voter))


def _name_of(member: Member) -> str:
    return member.name or f"{member.id:x}"


def _describe_disagreement(offsets: Sequence[ClockOffset], own_s: float) -> str:
    clocks = ", ".join(f"{offset.name} {offset.seconds - own_s:+.1f} s" for offset in offsets)
    return (
        f"No majority of the voters' clocks agree within {CLOCK_TOLERANCE_S:g} s (relative to this "
        f"member: {clocks}). Synchronize the clocks, for example with NTP."
    )


def _describe_missing(voters: Sequence[Member]) -> str:
    names = ", ".join(_name_of(voter) for voter in voters)
    return (
        f"The clocks of a majority of the voters are needed, but there is no recent reading from "
        f"{names}. Check that these members are running and reachable."
    )

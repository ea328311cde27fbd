"""The wall clocks of simulated members."""

from __future__ import annotations

import asyncio

from tests.kit.simulation.cluster import SimReplica
from tests.kit.simulation.loop import SimClock

EPOCH_S = 1_700_000_000.0  # the true time when a virtual loop starts
NEXT_PING_S = 1.5


def true_s() -> float:
    return EPOCH_S + asyncio.get_running_loop().time()


def set_clock(member: SimReplica, error_s: float) -> None:
    """Make a member's wall clock wrong by ``error_s`` until the member restarts."""
    clock = member.parts.seams.clock
    assert isinstance(clock, SimClock)
    clock.wall_offset_s = EPOCH_S + error_s

"""The clock nemeses, which make the members' wall clocks jump or drift."""

from __future__ import annotations

from typing import Any

from jepsen.nemesis.nemesis import Nemesis
from jepsen.nodes.clock import WallClock
from jepsen.nodes.node_setup import NemesisNeeds

JUMPS_S = (-3600, -60, -2, 2, 60, 3600)
SPEEDS = (0.5, 0.9, 1.1, 2.0, 5.0)


class ClockJumps(Nemesis):
    """Sets the wall clocks of some members forward or back, and later corrects them."""

    name = "clock-jump"
    needs = NemesisNeeds(clock_shim=True)

    def change(self, clock: WallClock) -> str:
        """Change one member's clock and return a description of the change."""
        offset_s = self.random.choice(JUMPS_S)
        clock.jump(offset_s)
        return f"{offset_s:+d} s"

    def start(self) -> Any:
        chosen = self.random.choice([self.minority(), self.majority(), self.cluster.nodes])
        return {node.name: self.change(self.equipment.clocks[node.name]) for node in chosen}

    def stop(self) -> Any:
        for clock in self.equipment.clocks.values():
            clock.jump(0)


class ClockDrift(ClockJumps):
    """Makes the wall clocks of some members run faster or slower."""

    name = "clock-drift"

    def change(self, clock: WallClock) -> str:
        speed = self.random.choice(SPEEDS)
        clock.drift(speed)
        return f"x{speed}"

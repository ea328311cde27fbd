"""The ``moved`` and ``upgrade`` nemeses, which imitate an operator's maintenance work."""

from __future__ import annotations

from typing import Any

from harness import released
from jepsen.nemesis.nemesis import Nemesis, names
from jepsen.nodes.node_setup import NemesisNeeds
from jepsen.nodes.process import NodeProcess


class AddressChange(Nemesis):
    """Kills one member or all, and restarts them with new peer ports.

    Members cannot discover a new port. A member that may know no valid address of another therefore
    gets the current list through ``--initial-cluster``, as the manual prescribes.
    """

    name = "moved"
    _needs_list = False

    def start(self) -> Any:
        (move,) = self.random.choices((self.move_one, self.move_all, self.move_all_with_one_late), (5, 3, 2))
        return move()

    def move_one(self) -> Any:
        """Move one member, which must return without help unless an earlier move is unfinished."""
        self._needs_list = not self.cluster.knows_peer_urls()
        return self._move([self.random.choice(self.cluster.nodes)])

    def move_all(self) -> Any:
        """Move all members, each of which gets the list."""
        self._needs_list = True
        return self._move(self.cluster.nodes)

    def move_all_with_one_late(self) -> Any:
        """Move all members. Only the last to start gets the list, and the others must learn it from that one."""
        moved, late = self.move_all(), self.random.choice(self.cluster.servers)
        for node in self.cluster.nodes:
            if node is not late:
                node.start(wait=False)
        return {"moved": moved, "late": late.name}

    def _move(self, nodes: list[NodeProcess]) -> list[str]:
        for node in nodes:
            node.kill()
            self.cluster.move(node)
        return names(nodes)

    def stop(self) -> Any:
        down = [node for node in self.cluster.nodes if not node.running]
        for node in down:
            if self._needs_list:
                node.address_flags = (*node.address_flags, f"--initial-cluster={self.cluster.peer_list()}")
            node.start(wait=False)
        return {"started": names(down), "with_list": self._needs_list}


class RollingUpgrade(Nemesis):
    """Switches one member at a time between the previous release and the checkout."""

    name = "upgrade"
    needs = NemesisNeeds(released=released.PREVIOUS)

    def start(self) -> Any:
        node = self.random.choice(self.cluster.everyone)
        if self.random.random() < 0.5:
            node.kill()
        else:
            node.terminate()
        return {node.name: switch_version(node, self.needs.released)}

    def stop(self) -> Any:
        down = [node for node in self.cluster.nodes if not node.running]
        for node in down:
            node.start(wait=False)
        return names(down)


def switch_version(node: NodeProcess, commit: str) -> str:
    """Make a member's next start use the other version, and return a description."""
    if node.environment.pop("PYTHONPATH", None) is not None:
        node.environment.pop("PYTHONSAFEPATH")
        return "upgraded"
    node.environment.update(released.environment(commit))
    return "taken back"

"""The ``moved`` and ``upgrade`` nemeses, which imitate an operator's maintenance work."""

from __future__ import annotations

from typing import Any

from harness import released
from jepsen.nemesis.nemesis import Nemesis, names
from jepsen.nodes.node_setup import NemesisNeeds
from jepsen.nodes.process import NodeProcess


class AddressChange(Nemesis):
    """Kills one member or all, and restarts them with new peer addresses.

    If all members have moved, none knows a valid address of another, so each gets the new list
    through ``--initial-cluster``.
    """

    name = "moved"

    def start(self) -> Any:
        nodes = self.cluster.nodes
        chosen = nodes if self.random.random() < 0.3 else [self.random.choice(nodes)]
        for node in chosen:
            node.kill()
            self.cluster.move(node)
        return names(chosen)

    def stop(self) -> Any:
        nodes = self.cluster.nodes
        down = [node for node in nodes if not node.running]
        cluster_flag = f"--initial-cluster={self.cluster.peer_list()}"
        for node in down:
            if len(down) == len(nodes):
                node.address_flags = (*node.address_flags, cluster_flag)
            node.start(wait=False)
        return names(down)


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

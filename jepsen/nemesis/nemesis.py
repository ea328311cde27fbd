"""The base class of nemeses. A new nemesis is a subclass with a ``name``, in this package."""

from __future__ import annotations

from random import Random
from typing import Any, ClassVar

from jepsen.nodes.cluster import Cluster
from jepsen.nodes.node_setup import NemesisNeeds, NodeSetup, RecordAction
from jepsen.nodes.process import NodeProcess


class Nemesis:
    """Injects a fault repeatedly: the run calls ``start``, and ``stop`` a while later.

    Both return a JSON value that describes what they did. ``stop`` may be called without a
    preceding ``start``. After the last ``stop``, every member must be able to serve again.
    """

    name: ClassVar[str]
    needs: ClassVar[NemesisNeeds] = NemesisNeeds()

    def __init__(self, cluster: Cluster, equipment: NodeSetup, random: Random, record: RecordAction) -> None:
        self.cluster = cluster
        self.equipment = equipment
        self.random = random
        self.record = record

    @property
    def is_unfinished(self) -> bool:
        """Whether the run must continue beyond its time limit, because some kind of fault is still to come."""
        return False

    def start(self) -> Any:
        """Begin the fault."""
        raise AssertionError(f"{self.name} does nothing")

    def stop(self) -> Any:
        """End the fault."""

    def minority(self) -> list[NodeProcess]:
        """Return a random minority, at least one member."""
        nodes = self.cluster.nodes
        return self.random.sample(nodes, max(1, (len(nodes) - 1) // 2))

    def majority(self) -> list[NodeProcess]:
        """Return a random majority."""
        nodes = self.cluster.nodes
        return self.random.sample(nodes, len(nodes) // 2 + 1)


def names(nodes: list[NodeProcess]) -> list[str]:
    """Return the sorted names of the given members."""
    return sorted(node.name for node in nodes)

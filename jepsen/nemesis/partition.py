"""The partition nemeses, which cut the links between members in various patterns."""

from __future__ import annotations

import time
from typing import Any

from jepsen.nemesis.nemesis import Nemesis
from jepsen.net import partitions
from jepsen.nodes.node_setup import NemesisNeeds

LONG_S = 30.0  # longer than any timeout after which a member must end its streams
REPLACED_S = 4.0  # long enough for the other members to elect a leader and accept writes


class Partition(Nemesis):
    """Cuts the links that ``links_to_cut`` returns, and later heals the network."""

    def links_to_cut(self) -> list[partitions.DirectedLink]:
        """Return the directed links to cut."""
        raise AssertionError("a kind of partition chooses")

    def start(self) -> Any:
        pairs = self.links_to_cut()
        self.cluster.network.cut(pairs)
        return [f"{source} -x-> {target}" for source, target in pairs]

    def stop(self) -> Any:
        self.cluster.network.heal()


class IsolatedLeader(Partition):
    """Cuts the leader off from all other members. Clients can still reach it."""

    name = "partition-leader"

    def links_to_cut(self) -> list[partitions.DirectedLink]:
        leader = self.cluster.leader() or self.random.choice(self.cluster.nodes)
        return partitions.isolated(leader.name, self.cluster.names)


class DeposedLeader(IsolatedLeader):
    """Pauses the leader until it is replaced, then resumes it while it is still cut off.

    For about an election timeout it believes that it leads, and serves clients from stale state.
    """

    name = "deposed-leader"

    def start(self) -> Any:
        leader = self.cluster.leader() or self.random.choice(self.cluster.nodes)
        leader.pause()
        self.cluster.network.cut(partitions.isolated(leader.name, self.cluster.names))
        time.sleep(REPLACED_S)
        leader.resume()
        return [leader.name]


class LongPartition(Partition):
    """Cuts off any member, in one or both directions, for 30 s even in a shorter run."""

    name = "partition-long"

    def links_to_cut(self) -> list[partitions.DirectedLink]:
        names = self.cluster.names
        both_ways = partitions.isolated(self.random.choice(names), names)
        return self.random.choice([both_ways, partitions.one_way(names, self.random)])

    def start(self) -> Any:
        cut = super().start()
        time.sleep(LONG_S)
        return cut


class Halves(Partition):
    """Splits the cluster into a majority and a minority."""

    name = "partition-halves"

    def links_to_cut(self) -> list[partitions.DirectedLink]:
        return partitions.halves(self.cluster.names, self.random)


class OneWay(Partition):
    """Lets one member send but not receive, or receive but not send."""

    name = "partition-one-way"

    def links_to_cut(self) -> list[partitions.DirectedLink]:
        return partitions.one_way(self.cluster.names, self.random)


class Bridge(Partition):
    """Splits the cluster into two halves that can both reach one member in the middle."""

    name = "partition-bridge"
    needs = NemesisNeeds(members=5)

    def links_to_cut(self) -> list[partitions.DirectedLink]:
        return partitions.bridge(self.cluster.names, self.random)


class Ring(Partition):
    """Lets every member reach a majority, but each a different one."""

    name = "partition-ring"
    needs = NemesisNeeds(members=5)

    def links_to_cut(self) -> list[partitions.DirectedLink]:
        return partitions.ring(self.cluster.names, self.random)

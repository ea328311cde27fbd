"""partition: links between members cut in ways that majorities overlap, or do not."""

from __future__ import annotations

import time
from typing import Any

from jepsen.nemesis.nemesis import Nemesis
from jepsen.net import grudges
from jepsen.nodes.equipment import Needs

LONG_S = 30.0  # longer than any timeout after which a member must end its streams
REPLACED_S = 4.0  # for the others to elect a leader and accept writes


class Partition(Nemesis):
    """Cuts links by a grudge and heals them."""

    def grudge(self) -> list[grudges.Pair]:
        """Return which links to cut."""
        raise AssertionError("a kind of partition chooses")

    def start(self) -> Any:
        pairs = self.grudge()
        self.cluster.network.cut(pairs)
        return [f"{source} -x-> {target}" for source, target in pairs]

    def stop(self) -> Any:
        self.cluster.network.heal()


class IsolatedLeader(Partition):
    """Cuts the leader off from all others; clients still reach it."""

    name = "partition-leader"

    def grudge(self) -> list[grudges.Pair]:
        leader = self.cluster.leader() or self.random.choice(self.cluster.nodes)
        return grudges.isolated(leader.name, self.cluster.names)


class DeposedLeader(IsolatedLeader):
    """Pauses the leader until it is replaced, then resumes it while it is still cut off.

    For about an election timeout it believes that it leads, and serves clients from stale state.
    """

    name = "deposed-leader"

    def start(self) -> Any:
        leader = self.cluster.leader() or self.random.choice(self.cluster.nodes)
        leader.pause()
        self.cluster.network.cut(grudges.isolated(leader.name, self.cluster.names))
        time.sleep(REPLACED_S)
        leader.resume()
        return [leader.name]


class LongPartition(Partition):
    """Cuts any member off, in one or both directions, for half a minute even in a shorter run."""

    name = "partition-long"

    def grudge(self) -> list[grudges.Pair]:
        names = self.cluster.names
        both_ways = grudges.isolated(self.random.choice(names), names)
        return self.random.choice([both_ways, grudges.one_way(names, self.random)])

    def start(self) -> Any:
        cut = super().start()
        time.sleep(LONG_S)
        return cut


class Halves(Partition):
    """Cuts into a majority and a minority."""

    name = "partition-halves"

    def grudge(self) -> list[grudges.Pair]:
        return grudges.halves(self.cluster.names, self.random)


class OneWay(Partition):
    """Lets one member speak but not hear, or hear but not speak."""

    name = "partition-one-way"

    def grudge(self) -> list[grudges.Pair]:
        return grudges.one_way(self.cluster.names, self.random)


class Bridge(Partition):
    """Cuts into two halves that share one member."""

    name = "partition-bridge"
    needs = Needs(members=5)

    def grudge(self) -> list[grudges.Pair]:
        return grudges.bridge(self.cluster.names, self.random)


class Ring(Partition):
    """Lets every member see a majority, each another one."""

    name = "partition-ring"
    needs = Needs(members=5)

    def grudge(self) -> list[grudges.Pair]:
        return grudges.ring(self.cluster.names, self.random)

"""Faults that point-in-time recovery must survive, and ``disasters``, which mixes them."""

from __future__ import annotations

import time
from typing import Any

from jepsen.checkers.prefix import CUT
from jepsen.nemesis.clock import ClockJumps
from jepsen.nemesis.disaster import BEHIND_S, Reset
from jepsen.nemesis.kill import Kill, KillAll, KillMajority, KillOne
from jepsen.nemesis.member import MemberChurn
from jepsen.nemesis.nemesis import Nemesis, names
from jepsen.nemesis.partition import REPLACED_S, DeposedLeader, Halves, IsolatedLeader, OneWay
from jepsen.nemesis.stopped_members import StoppedSnapshot
from jepsen.net.partitions import isolated
from jepsen.nodes.backups import Backups, CommandFailed, set_reachable
from jepsen.nodes.node_setup import NemesisNeeds

OFFSETS_S = (-3600, -60, -20, -7, 7, 20, 60, 3600)
BASE_TIMEOUT_S = 60.0
SNAPSHOT_COUNT = 200  # a member that was down for one fault then often needs a Raft snapshot


class Outage(Nemesis):
    """Makes the backup directory unreachable for all members, or for the leader alone."""

    name = "outage"
    needs = NemesisNeeds(backups=True)

    def start(self) -> Any:
        leader = self.cluster.leader() if self.random.random() < 0.3 else None
        chosen = [leader] if leader else self.cluster.nodes
        for node in chosen:
            set_reachable(node.address, is_reachable=False)
        return names(chosen)

    def stop(self) -> Any:
        for node in self.cluster.nodes:
            set_reachable(node.address, is_reachable=True)


class ClockSkew(ClockJumps):
    """Steps one or more wall clocks, each by a different offset, usually the leader's too.

    The offsets differ because no server could know the true time if a majority were wrong by the
    same amount.
    """

    name = "clock-skew"
    needs = NemesisNeeds(clock_shim=True, backups=True)

    def start(self) -> Any:
        nodes = self.random.sample(self.cluster.nodes, len(self.cluster.nodes))
        leader = self.cluster.leader() if self.random.random() < 0.7 else None
        nodes.sort(key=lambda node: node is not leader)
        chosen = nodes[: self.random.choice([1, 1, 2, len(nodes)])]
        offsets_s = dict(zip(names(chosen), self.random.sample(OFFSETS_S, len(chosen)), strict=True))
        for name, offset_s in offsets_s.items():
            self.equipment.clocks[name].jump(offset_s)
        return offsets_s


class RestoreDirectory(Nemesis):
    """Destroys all members, and founds a new cluster with ``--restore DIRECTORY``."""

    name = "restore-directory"
    needs = NemesisNeeds(loses_writes=True, backups=True)

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._backups = Backups(self.cluster.product, self.cluster.directory)
        self._timeline: str | None = None

    def wait_for_base(self) -> None:
        """Wait until the running cluster has a backup, so that the restore picks it."""
        if self._timeline is None:
            timeline = self.cluster.timeline()
            self._backups.wait_window(lambda row: row["timeline"] == timeline, BASE_TIMEOUT_S)
            self._timeline = timeline

    def start(self) -> Any:
        self.wait_for_base()
        time.sleep(self.random.uniform(*BEHIND_S))
        for node in self.cluster.nodes:
            node.kill()
        return self._timeline

    def stop(self) -> Any:
        timeline, self._timeline = self._timeline, None
        if timeline is None:
            return None
        windows = [row for row in self._backups.windows() if row["timeline"] == timeline]
        archived_index = max(row["last_index"] for row in windows)
        self.record(CUT, {"last": {}, "had": {"sql": archived_index}})
        founder = self.random.choice(self.cluster.servers)
        self.cluster.restore_from(founder, self._backups.directory)
        return {"founder": founder.name, "archived_index": archived_index}


class OrderlyStop(Kill):
    """Stops one member or all with SIGTERM, which makes them flush the archive."""

    def start(self) -> Any:
        chosen = self.random.choice([self.minority(), self.cluster.nodes])
        return {node.name: node.terminate() for node in chosen if node.running}


class StaleSnapshot(IsolatedLeader):
    """Isolates the leader, and later saves its outdated state into the backup directory."""

    def start(self) -> Any:
        leader = self.cluster.leader() or self.cluster.servers[0]
        self.cluster.network.cut(isolated(leader.name, self.cluster.names))
        time.sleep(REPLACED_S)
        backups = Backups(self.cluster.product, self.cluster.directory)
        try:
            backups.run("save", f"--endpoints={leader.address.client_url}")
        except CommandFailed as failure:
            return f"{leader.name} saved no snapshot: {failure}"
        return f"{leader.name} saved a snapshot"


FAULTS = (
    KillOne,
    KillMajority,
    KillAll,
    OrderlyStop,
    IsolatedLeader,
    DeposedLeader,
    Halves,
    OneWay,
    StaleSnapshot,
    StoppedSnapshot,
    MemberChurn,
    MemberChurn,
    Reset,
    RestoreDirectory,
)


class Disasters(Nemesis):
    """Injects every fault once per round, most of them during clock skew or an outage."""

    name = "disasters"
    needs = NemesisNeeds(clock_shim=True, backups=True, loses_writes=True, snapshot_count=SNAPSHOT_COUNT)

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._faults = [kind(*arguments) for kind in FAULTS]
        self._conditions = [ClockSkew(*arguments), Outage(*arguments)]
        self._round: list[Nemesis] = []
        self._to_stop: list[Nemesis] = []

    def start(self) -> Any:
        self._round = self._round or self.random.sample(self._faults, len(self._faults))
        fault = self._round.pop()
        conditions = [each for each in self._conditions if self.random.random() < 0.4]
        if isinstance(fault, RestoreDirectory):
            fault.wait_for_base()
        # A new cluster starts as a single server, which has to trust its own clock. After the other
        # faults, members restart while the conditions still hold.
        is_disaster = fault.needs.loses_writes
        self._to_stop = [*conditions, fault] if is_disaster else [fault, *conditions]
        return {type(each).__name__: each.start() for each in (*conditions, fault)}

    def stop(self) -> Any:
        to_stop, self._to_stop = self._to_stop, []
        return {type(each).__name__: each.stop() for each in to_stop}

"""The disk nemeses: a full disk, slow syncs, and the loss of unsynced writes."""

from __future__ import annotations

from typing import Any

from jepsen.nemesis.kill import Kill
from jepsen.nemesis.nemesis import Nemesis, names
from jepsen.nodes.node_setup import NemesisNeeds, fill_disk
from jepsen.nodes.process import NodeProcess

SYNC_DELAYS_MS = (20, 100, 500)
FILLER = "filler"
SNAPSHOT_COUNT = 40


class DiskFull(Nemesis):
    """Fills the disks of a minority or of all members, then frees them. No server may exit.

    The log is written into preallocated space, so only frequent checkpoints run into the full disk.
    """

    name = "disk-full"
    needs = NemesisNeeds(small_disk=True, snapshot_count=SNAPSHOT_COUNT)

    def start(self) -> Any:
        chosen = self.random.choice([self.minority(), self.cluster.nodes])
        for node in chosen:
            fill_disk(node.address.data_dir / FILLER)
        return names(chosen)

    def stop(self) -> Any:
        for node in self.cluster.nodes:
            (node.address.data_dir / FILLER).unlink(missing_ok=True)


class SlowSync(Nemesis):
    """Delays every fsync on a minority or on all of the members."""

    name = "slow-fsync"
    needs = NemesisNeeds(disk_shim=True)

    def start(self) -> Any:
        delay_ms = self.random.choice(SYNC_DELAYS_MS)
        chosen = self.random.choice([self.minority(), self.cluster.nodes])
        for node in chosen:
            self.equipment.disks[node.name].set_sync_delay_ms(delay_ms)
        return {"delay_ms": delay_ms, "members": names(chosen)}

    def stop(self) -> Any:
        for disk in self.equipment.disks.values():
            disk.set_sync_delay_ms(0)


class LostWrites(Kill):
    """Kills members, often all at once, and drops every write that was not synced."""

    name = "lost-writes"
    needs = NemesisNeeds(disk_shim=True)

    def choose(self) -> list[NodeProcess]:
        choices = [self.minority(), self.majority(), self.cluster.nodes, self.cluster.nodes]
        return self.random.choice(choices)

    def start(self) -> Any:
        for disk in self.equipment.disks.values():
            disk.lossy = True
        before = self._dropped()
        chosen = super().start()
        return {"killed": chosen, "dropped": self._dropped() - before}

    def _dropped(self) -> int:
        return sum(disk.dropped for disk in self.equipment.disks.values())

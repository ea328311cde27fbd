"""The ``stopped-snapshot`` and ``old-copies`` nemeses, which work on the data directories of stopped members."""

from __future__ import annotations

import json
import shutil
import time
import zipfile
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from jepsen.checkers.prefix import CUT
from jepsen.checkers.rewind import FORKED, STOPPED
from jepsen.nemesis.disaster import Reset, applied_position
from jepsen.nemesis.kill import Kill
from jepsen.nemesis.nemesis import Nemesis
from jepsen.nodes.backups import DIRECTORY, Backups, CommandFailed
from jepsen.nodes.node_setup import NemesisNeeds
from jepsen.nodes.process import SERVING_TIMEOUT_S, NodeProcess, NotReady
from jepsen.snapshot_content import read_elements

ABANDONED_S = 10.0  # so that the abandoned history passes the indexes at which its successor is saved
SNAPSHOTS_OF_SUCCESSOR = 2
BASE_TIMEOUT_S = 60.0


class StoppedSnapshot(Kill):
    """Stops a follower or all members, and saves snapshots from their data directories.

    A follower applies only what is on its own disk. A leader need not wait for its disk, so after
    stopping all members the nemesis reads a majority, of which one must have every committed write.
    """

    name = "stopped-snapshot"
    needs = NemesisNeeds(disk_shim=True, backups=True)

    def start(self) -> Any:
        leader, servers = self.cluster.leader(), self.cluster.servers
        if leader is not None and self.random.random() < 0.5:
            stopped = read = [self.random.choice([node for node in servers if node is not leader])]
            had = applied_position(read[0])
        else:
            stopped, read = self.cluster.nodes, self.random.sample(servers, self.cluster.majority())
            had = applied_position(leader or servers[0])
        how = self.random.choice(["terminate", "kill", "power loss"][: 3 if self.equipment.disks else 2])
        for disk in self.equipment.disks.values():
            disk.lossy = how == "power loss"
        for node in stopped:
            if how == "terminate":
                node.terminate()
            node.kill()  # after an orderly stop, this only resets the record of unsynced writes
        states = [self._save(node) for node in read]
        self.record(STOPPED, {"had": had, "states": states})
        return {"how": how, "had": had, "indexes": {state["member"]: state["index"] for state in states}}

    def _save(self, node: NodeProcess) -> dict[str, Any]:
        """Save and read a member's snapshot. Half of them go into the backup directory, for rewinds to find."""
        with TemporaryDirectory(dir=self.cluster.directory) as scratch:
            Path(scratch, DIRECTORY).mkdir()
            backups = Backups(self.cluster.product, self.random.choice([Path(scratch), self.cluster.directory]))
            try:
                output = backups.run("save", f"--data-dir={node.address.data_dir}", f"--name={node.name}", "-ojson")
            except CommandFailed as failure:
                return {"member": node.name, "index": 0, "damage": [str(failure)]}
            path = backups.directory / json.loads(output)[0]["name"]
            with zipfile.ZipFile(path) as archive:
                manifest = json.loads(archive.read("manifest.json"))
            return {"member": node.name, "term": manifest["term"], "index": manifest["index"]} | read_elements(path)


class OldCopies(Nemesis):
    """Replaces all data directories by older copies, so that one cluster id has two histories.

    Snapshots of the second history are saved next to the backups of the first. Servers stop
    archiving when they notice the fork, so a reset then begins a new timeline.
    """

    name = "old-copies"
    needs = NemesisNeeds(loses_writes=True, backups=True)

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._backups = Backups(self.cluster.product, self.cluster.directory)
        self._reset = Reset(*arguments)
        self._copied: tuple[dict[str, int], float] | None = None  # the applied position, and the time

    def start(self) -> Any:
        timeline = self.cluster.timeline()
        self._backups.wait_window(lambda row: row["timeline"] == timeline, BASE_TIMEOUT_S)
        had = applied_position(self.cluster.wait_leader())
        for node in self.cluster.nodes:
            node.kill()
        for node in self.cluster.nodes:
            shutil.copytree(node.address.data_dir, _copy_of(node))
        self._copied = had, time.time()
        self._start_all()
        time.sleep(ABANDONED_S)
        return had

    def stop(self) -> Any:
        copied, self._copied = self._copied, None
        if copied is None:
            return None
        had, copied_s = copied
        for node in self.cluster.nodes:
            node.terminate()  # which archives the last writes
        for node in self.cluster.nodes:
            node.erase_data()
            shutil.copytree(_copy_of(node), node.address.data_dir, dirs_exist_ok=True)
            shutil.rmtree(_copy_of(node))
        self.record(CUT, {"last": {}, "had": had, "keeps_id": True})
        abandoned = [copied_s, time.time()]
        self._start_all()
        rows = [self._save(number) for number in range(SNAPSHOTS_OF_SUCCESSOR)]
        for row in rows:
            self.record(FORKED, {"cluster": row["cluster"], "index": row["index"], "abandoned": abandoned})
        self._reset.start()
        self._reset.stop()
        return [row["index"] for row in rows]

    def _start_all(self) -> None:
        for node in self.cluster.nodes:
            node.start(wait=False)
        self.cluster.wait_all_ready(SERVING_TIMEOUT_S)

    def _save(self, number: int) -> dict[str, Any]:
        endpoints = ",".join(node.address.client_url for node in self.cluster.servers)
        try:
            (row,) = json.loads(self._backups.run("save", f"--endpoints={endpoints}", f"--name=copy{number}", "-ojson"))
        except CommandFailed as failure:
            raise NotReady(f"the older copies saved no snapshot: {failure}") from failure
        return dict(row)


def _copy_of(node: NodeProcess) -> Path:
    return node.address.directory / "old-copy"

"""The ``lost-disk`` and ``old-copy`` nemeses, which erase or roll back a member's data.

The member must neither serve as if nothing had happened nor bootstrap another cluster. It must exit
with an explanation, or continue if its copy is usable. A member that refuses to start is repaired
as an operator would do.
"""

from __future__ import annotations

import shutil
import time
from typing import Any

from jepsen.nemesis.nemesis import Nemesis
from jepsen.nodes.process import NodeProcess, NotReady

START_TIMEOUT_S = 15.0
PEERS_TIMEOUT_S = 20.0


class LostDisk(Nemesis):
    """Kills one member, empties its disk, and restarts it with the same command line."""

    name = "lost-disk"

    def start(self) -> Any:
        node = self.random.choice(self.cluster.nodes)
        node.kill()
        node.erase_data()
        return node.name

    def stop(self) -> Any:
        return {node.name: self._restart_or_replace(node) for node in self.cluster.nodes if not node.running}

    def _restart_or_replace(self, node: NodeProcess) -> str:
        if self.cluster.leader() is None:
            # Only a leader can distinguish a lost disk from a new one.
            self.cluster.wait_leader(PEERS_TIMEOUT_S)
        node.start(wait=False)
        served = wait_serving_or_exited(node)
        if served:
            return "served without its data"  # the checkers detect any harm to clients
        try:
            self.cluster.expel(node.name)
            node.start(wait=False)
            if wait_serving_or_exited(node):
                return "refused; removed; joined by the same line"
            return f"refused; removed; replaced by {self.cluster.replace_expelled(node).name}"
        except NotReady as reason:
            return f"refused; not replaced: {str(reason)[:300]}"


class OldCopy(Nemesis):
    """Copies a stopped member's files, restarts it, and later restores the old copy."""

    name = "old-copy"

    def start(self) -> Any:
        node = self.random.choice(self.cluster.nodes)
        node.kill()
        self._copy = node.address.directory / "old-copy"
        shutil.rmtree(self._copy, ignore_errors=True)
        shutil.copytree(node.address.data_dir, self._copy)
        self._of = node.name
        node.start(wait=False)
        return node.name

    def stop(self) -> Any:
        verdicts = {}
        for node in self.cluster.nodes:
            if node.name == getattr(self, "_of", None) and self._copy.exists():
                verdicts[node.name] = self._put_back(node)
            elif not node.running:
                node.start(wait=False)
        return verdicts

    def _put_back(self, node: NodeProcess) -> str:
        node.kill()
        # Writes that only this member and one other have must first reach the third member.
        self.cluster.wait_caught_up(PEERS_TIMEOUT_S)
        node.erase_data()
        shutil.copytree(self._copy, node.address.data_dir, dirs_exist_ok=True)
        shutil.rmtree(self._copy)
        node.start(wait=False)
        if wait_serving_or_exited(node):
            return "went on"
        try:
            self.cluster.expel(node.name)
            return f"refused; replaced by {self.cluster.replace_expelled(node).name}"
        except NotReady as reason:
            return f"refused; not replaced: {str(reason)[:300]}"


def wait_serving_or_exited(node: NodeProcess) -> bool:
    """Wait until a member serves or exits, and return whether it serves. An exit is allowed."""
    deadline = time.monotonic() + START_TIMEOUT_S
    while time.monotonic() < deadline and node.running:
        if node.is_serving():
            return True
        time.sleep(0.1)
    node.retire()
    return False

"""The ``compact`` and ``snapshot`` nemeses, which discard history that is still in use."""

from __future__ import annotations

import threading
from typing import Any

from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import RpcFailed
from jepsen.nemesis.kill import KillOne
from jepsen.nemesis.nemesis import Nemesis
from jepsen.nodes.cluster import Cluster
from jepsen.nodes.node_setup import NemesisNeeds, NodeSetup
from jepsen.nodes.process import NodeProcess

PERIOD_S = 0.2
KEPT_REVISIONS = 20
SNAPSHOT_COUNT = 60


class CompactionStorm(Nemesis):
    """Compacts to just below the newest revision several times a second."""

    name = "compact"

    def __init__(self, cluster: Cluster, equipment: NodeSetup, *more: Any) -> None:
        super().__init__(cluster, equipment, *more)
        self._stopping = threading.Event()
        self._thread: threading.Thread | None = None
        self._compactions = 0

    def start(self) -> Any:
        self._stopping.clear()
        self._thread = threading.Thread(target=self._compact_repeatedly, name="compactions", daemon=True)
        self._thread.start()

    def stop(self) -> Any:
        self._stopping.set()
        if self._thread is not None:
            self._thread.join()
            self._thread = None
        return f"{self._compactions} compactions"

    def _compact_repeatedly(self) -> None:
        while not self._stopping.wait(PERIOD_S):
            running = [node for node in self.cluster.nodes if node.running and not node.paused]
            if running:
                self._compact(self.random.choice(running))

    def _compact(self, node: NodeProcess) -> None:
        try:
            revision = node.client.revision(timeout_s=1.0) - KEPT_REVISIONS
            if revision > 1:
                # Record it before sending, because a watcher may notice the compaction before the
                # response arrives.
                self.record("compact", revision)
                node.client.call(rpc.CompactionRequest(revision=revision, physical=True))
                self._compactions += 1
        except RpcFailed as error:
            # The revision is already compacted, or there is no leader. Neither is a violation.
            self.record("compact-refused", str(error)[:120])


class SnapshotRestarts(KillOne):
    """Keeps members down until the log entries they need are gone, which forces a snapshot."""

    name = "snapshot"
    needs = NemesisNeeds(snapshot_count=SNAPSHOT_COUNT)

    def choose(self) -> list[NodeProcess]:
        return self.minority()

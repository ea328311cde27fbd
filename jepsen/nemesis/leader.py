"""The ``leader`` nemesis, which requests one leadership transfer after another."""

from __future__ import annotations

from typing import Any

from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import RpcFailed
from jepsen.nemesis.nemesis import Nemesis

MOVE_TIMEOUT_S = 3.0


class MoveLeader(Nemesis):
    """Transfers the leadership to a random other member."""

    name = "leader"

    def start(self) -> Any:
        leader = self.cluster.leader()
        statuses = self.cluster.statuses()
        others = [name for name in statuses if leader is None or name != leader.name]
        if leader is None or not others:
            return "no leader to move"
        target = self.random.choice(others)
        request = rpc.MoveLeaderRequest(targetID=statuses[target].header.member_id)
        try:
            leader.client.call(request, MOVE_TIMEOUT_S)
        except RpcFailed as error:
            return f"{leader.name} to {target}: {error}"
        return f"{leader.name} to {target}"

    def stop(self) -> Any:
        return self.start()

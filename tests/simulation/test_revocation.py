"""Permissions change at random during operations; a model predicts revocations and audit logs."""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path
from typing import Any

import pytest

from dqlite_py.etcd.auth.refusals import PermissionDenied
from dqlite_py.lib.http.grpc.service import Code, GrpcError
from dqlite_py.lib.system import audit
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.pb import sql_pb2 as pb
from tests.kit.clients.users import READ, grant_role
from tests.kit.simulation.scenarios import run_scenario, slow_down
from tests.kit.simulation.served_cluster import ServedCluster
from tests.kit.simulation.sql_cluster import statement
from tests.simulation.revocation import (
    SETTLE_S,
    RevocationScenario,
    Stream,
)


@pytest.mark.parametrize(
    "seed", [1, 2, 2027159, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(3, 200))]
)
def test_revoked_operations_end_and_the_audit_log_matches(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, seed: int
) -> None:
    caplog.set_level(logging.INFO, audit.log.name)
    scenes = []

    async def run(cluster: Any) -> None:
        scenes.append(RevocationScenario(cluster, seed))
        await scenes[0].run()
        await asyncio.sleep(SETTLE_S)
        assert not [member for member in cluster.members if member.machine.auth.observers]

    run_scenario(tmp_path, run, seed=seed, kind=ServedCluster)
    assert scenes[0].revoked.total() > 2
    scenes[0].check_audit_log(caplog.records)


@pytest.mark.parametrize(
    ("method", "message"),
    [
        ("Admin/Snapshot", None),
        ("Maintenance/Snapshot", None),
        ("KV/RangeStream", rpc.RangeRequest(key=b"a", range_end=b"z")),
        ("SQL/Query", pb.QueryRequest(database="etcd", statement=statement("SELECT * FROM kv"))),
    ],
)
def test_streams_of_keys_end_with_the_role(tmp_path: Path, method: str, message: Any) -> None:
    async def run(cluster: Any) -> None:
        scene, member = RevocationScenario(cluster, 1), cluster.members[0]
        await scene.set_up()
        await scene.call("root", "Auth/UserGrantRole", grant_role("ann", "root"))
        request = message or member.routes[method].request_type()
        stream = Stream(member, method, request, scene.call_of("ann"))
        assert not isinstance(await stream.receive(), Exception)
        await scene.grant("bob", "one", READ)  # an unrelated change
        await asyncio.sleep(SETTLE_S)
        assert not stream.task.done()
        revocation = rpc.AuthUserRevokeRoleRequest(name="ann", role="root")
        await scene.call("root", "Auth/UserRevokeRole", revocation)
        async with asyncio.timeout(SETTLE_S):
            assert isinstance(await stream.receive(), PermissionDenied)

    run_scenario(tmp_path, run, size=1, kind=ServedCluster)


def test_a_write_that_waits_for_the_writer_is_not_run_after_a_revocation(tmp_path: Path) -> None:
    async def run(cluster: Any) -> None:
        scene = RevocationScenario(cluster, 1)
        await scene.set_up()
        await scene.start("SQL/Transact", "ann", "one")
        insert = pb.ExecuteRequest(database="one", statements=[statement("INSERT INTO t VALUES(1)")])
        waiting = [
            scene.call("ann", "SQL/Execute", insert),
            Stream(
                cluster.members[0], "SQL/Transact", pb.TransactRequest(begin={"database": "one"}), scene.call_of("ann")
            ).receive(),
        ]
        outcomes = asyncio.gather(*waiting, return_exceptions=True)
        await asyncio.sleep(SETTLE_S)
        await scene.grant("ann", "one", READ)
        assert [type(outcome) for outcome in await outcomes] == [PermissionDenied] * 2
        assert await scene.as_root("one", "SELECT a FROM t") == []
        await scene.close("SQL/Transact")

    run_scenario(tmp_path, run, size=1, kind=ServedCluster)


def test_a_revocation_during_the_commit_of_a_restore_stops_it(tmp_path: Path) -> None:
    async def run(cluster: Any) -> None:
        scene, (member,) = RevocationScenario(cluster, 1), cluster.members
        await scene.set_up()
        empty = await member.call("SQL/Backup", pb.BackupRequest(database="two"), scene.tokens["ann"])
        await scene.as_root("one", "INSERT INTO t VALUES(1)")
        await scene.start("SQL/Restore", "ann", "one")
        stream = scene.running["SQL/Restore", "one"].stream
        stream.send(pb.RestoreRequest(data=empty.data))
        assert (await stream.receive()).received_bytes
        slow_down(member, "scratch", 1.0)
        stream.send(pb.RestoreRequest(commit={"sha256": empty.sha256}))
        await asyncio.sleep(SETTLE_S)
        await scene.grant("ann", "one", READ)
        outcome = await stream.receive()
        assert isinstance(outcome, GrpcError), outcome
        assert outcome.code is Code.ABORTED
        await asyncio.sleep(5.0)
        assert await scene.as_root("one", "SELECT a FROM t") == [1]

    run_scenario(tmp_path, run, size=1, kind=ServedCluster)

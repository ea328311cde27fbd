"""The upload of a database restore meets a leader whose disk has stalled."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from dqlite_py.errors import NoLeader
from dqlite_py.sql.service.restore import UPLOAD_IDLE_TIMEOUT_S
from tests.kit.simulation.cluster import SimReplica
from tests.kit.simulation.scenarios import assert_identical, leader_of, others_than, slow_down
from tests.kit.simulation.sql_cluster import SqlCluster, query
from tests.sql.service.restore.files import create_database_file
from tests.sql.service.restore.scenes import play_restore, requests_for, restore_successfully, temporary_files

SCRIPT = "CREATE TABLE t(a); INSERT INTO t VALUES ('restored')"


async def upload_into_stall(client: SimReplica, leader: SimReplica, content: bytes, stall_s: float) -> None:
    """Restore a file, while the leader's disk needs ``stall_s`` for the first chunk."""
    begin, first, *rest = requests_for(content)
    upload, activity = client.sql.restores.create_proxy(), leader.disk.activity
    await upload.forward(begin, None)
    as_before = slow_down(leader, "scratch", stall_s)
    asyncio.get_running_loop().call_later(stall_s, activity.end, activity.begin(0))
    try:
        await upload.forward(first, None)
        as_before()
        responses = [await upload.forward(request, None) for request in rest]
        assert responses[-1].version
    finally:
        as_before()
        await upload.abort()


def test_an_upload_ends_early_at_a_stalled_leader_and_succeeds_at_the_next(tmp_path: Path) -> None:
    async def scene(cluster: SqlCluster) -> None:
        leader, content = leader_of(cluster), create_database_file(tmp_path / "file.db", SCRIPT)
        client = others_than(cluster, leader)[0]
        with pytest.raises(NoLeader):  # the driver then repeats the upload
            async with asyncio.timeout(UPLOAD_IDLE_TIMEOUT_S / 4):
                await upload_into_stall(client, leader, content, UPLOAD_IDLE_TIMEOUT_S / 2)
        await restore_successfully(client, content)
        assert leader_of(cluster) is not leader
        assert (await query(client, "SELECT a FROM t"))[0] == ["restored"]
        await cluster.wait_for(lambda: not temporary_files(cluster), "the upload is deleted", UPLOAD_IDLE_TIMEOUT_S)
        await assert_identical(cluster)

    play_restore(tmp_path, scene)


def test_an_upload_outlasts_a_stall_of_a_few_seconds(tmp_path: Path) -> None:
    async def scene(cluster: SqlCluster) -> None:
        leader, content = leader_of(cluster), create_database_file(tmp_path / "file.db", SCRIPT)
        await upload_into_stall(others_than(cluster, leader)[0], leader, content, 8.0)
        assert leader_of(cluster) is leader

    play_restore(tmp_path, scene)

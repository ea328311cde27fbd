"""The base pages of deltas survive repeated power cuts and cancelled checkpoints.

See invariant "exact delta base".
"""

from __future__ import annotations

import asyncio
import errno
from dataclasses import replace
from pathlib import Path

import pytest

from dqlite_py.errors import DiskFailed, NoIntactCopy
from tests.kit.simulation.cluster import SimCluster
from tests.kit.simulation.scenarios import LoseAllUnsynced, assert_identical, get, leader_of, put_many, run_scenario
from tests.replica.delta_scenes import PATIENT, cut_power, deltas_in
from tests.replica.repair_scenes import damage
from tests.replica.user_databases import create_database, rows, write


async def is_whole(cluster: SimCluster) -> None:
    await cluster.wait_for(lambda: cluster.leader, "a leader on the data as it is")
    assert await get(leader_of(cluster), b"b19")
    await assert_identical(cluster)


@pytest.mark.parametrize("seed", range(6))
def test_restored_pages_keep_their_checksums_after_a_second_power_cut(tmp_path: Path, seed: int) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await put_many(leader, "a", 60)
        await leader.replica.checkpoint()
        await put_many(leader, "b", 20, 300)
        await cut_power(leader, lambda _, path: ".base" in path)
        await leader.start()
        await cluster.wait_for(lambda: cluster.leader, "a leader")
        await put_many(leader, "a", 30, 300)
        torn = False

        def in_undo(operation: str, path: str) -> bool:
            nonlocal torn
            was, torn = torn, torn or (operation == "pwrite" and path.endswith(".undo"))
            return was

        await cut_power(leader, in_undo)
        await leader.start()
        await is_whole(cluster)

    run_scenario(tmp_path, scene, seed=seed, size=1, limits=PATIENT)


@pytest.mark.parametrize("cut", range(1, 12, 3))
@pytest.mark.usefixtures("one_page_per_write")
def test_cancelling_while_the_base_is_written_keeps_the_next_undo_file_valid(tmp_path: Path, cut: int) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await put_many(leader, "a", 20)
        await leader.replica.checkpoint()
        await put_many(leader, "a", 20, 300)
        checkpoint = asyncio.ensure_future(leader.replica.checkpoint())

        def give_up(operation: str, path: str) -> OSError | None:
            if operation == "rename" and ".base" in path:
                checkpoint.cancel()
            return None

        leader.disk.fault = give_up
        with pytest.raises(asyncio.CancelledError):
            await checkpoint
        leader.disk.fault = None
        await put_many(leader, "b", 20, 300)
        written = 0

        def in_file(operation: str, path: str) -> bool:
            nonlocal written
            written += operation == "pwrite" and path.endswith(".sqlite")
            return written == cut

        await cut_power(leader, in_file)
        await leader.start()
        await is_whole(cluster)

    run_scenario(tmp_path, scene, size=1)


@pytest.mark.parametrize("operation", ["pwrite", "fdatasync"])
def test_a_disk_error_while_restoring_undo_pages_names_the_file(tmp_path: Path, operation: str) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await put_many(leader, "a", 60)
        await leader.replica.checkpoint()
        await put_many(leader, "b", 20, 300)
        await cut_power(leader, lambda _, path: ".base" in path)

        def fail(found: str, path: str) -> OSError | None:
            fails = found == operation and path.endswith(".sqlite")
            return OSError(errno.EIO, "Input/output error") if fails else None

        leader.disk.fault = fail
        with pytest.raises(DiskFailed, match=r"etcd\.sqlite.*Input/output error"):
            await leader.start()
        leader.disk.fault = None
        leader.disk.crash()
        await leader.start()
        await is_whole(cluster)

    run_scenario(tmp_path, scene, size=1, limits=PATIENT)


def test_a_full_disk_does_not_prevent_restoring_undo_pages(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await put_many(leader, "a", 60)
        await leader.replica.checkpoint()
        await put_many(leader, "b", 20, 300)
        await cut_power(leader, lambda _, path: ".base" in path)

        def fill(found: str, path: str) -> OSError | None:
            fails = ".sums" in path and found in ("pwrite", "create")
            return OSError(errno.ENOSPC, "No space left on device") if fails else None

        for _ in range(2):  # the second start must not be misled by what the first could not store
            leader.disk.fault = fill
            await leader.start()
            leader.disk.fault = None
            await cluster.wait_for(lambda: cluster.leader, "a leader")
            await leader.crash()
            undo = next(path for path in leader.disk.files() if path.endswith("etcd.undo"))
            leader.disk.cut_file(undo, 0)
        await leader.start()
        await is_whole(cluster)

    run_scenario(tmp_path, scene, size=1, limits=PATIENT)


def test_a_base_renamed_by_a_killed_server_is_synced_before_the_log_is_trimmed(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await put_many(leader, "a", 60)
        await leader.replica.checkpoint()
        await put_many(leader, "b", 20, 300)
        named = False

        def right_after_its_name(operation: str, path: str) -> bool:
            nonlocal named
            was, named = named, named or (operation == "rename" and ".base" in path)
            return was

        await cut_power(leader, right_after_its_name, killed=True)
        await leader.start()
        await cluster.wait_for(lambda: cluster.leader, "a leader")
        await leader.replica.checkpoint()
        leader.disk._random = LoseAllUnsynced()
        await leader.crash()
        await leader.start()
        await is_whole(cluster)

    run_scenario(tmp_path, scene, size=1, limits=replace(PATIENT, catch_up_entries=0, catch_up_bytes=0))


@pytest.mark.parametrize("is_cured", [True, False])
def test_a_single_server_tolerates_a_damaged_page_that_its_log_overwrites(tmp_path: Path, is_cured: bool) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await create_database(cluster)
        await write(leader, "app", "INSERT INTO t VALUES(1, 'first')")
        await leader.replica.checkpoint()
        await write(leader, "app", "UPDATE t SET b = 'second'")
        assert len(deltas_in(leader)) > 0
        if is_cured:
            for slot in leader.parts.leadership._slots.values():
                slot.pipeline._limits = replace(PATIENT, use_page_deltas=False)
            await write(leader, "app", "UPDATE t SET b = 'third'")
        await leader.crash()
        damage(leader, "app")
        await leader.start()
        if is_cured:
            await cluster.wait_for(lambda: cluster.leader, "a leader")
            assert await rows(leader, "app") == ["third"]
            await leader.replica.checkpoint()
            await assert_identical(cluster)
        else:
            ended = await cluster.wait_for(lambda: leader.stopped_by, "the end")
            assert isinstance(ended, NoIntactCopy)
            await leader.crash()

    run_scenario(tmp_path, scene, size=1, limits=PATIENT)

"""A member's behavior after a disk failure, and snapshots that arrive at awkward moments."""

from __future__ import annotations

import asyncio
import errno
from dataclasses import replace
from pathlib import Path

from dqlite_py.errors import DiskFailed, LeaderChanged
from dqlite_py.raft import Message, MessageKind
from tests.kit.simulation.cluster import SimCluster
from tests.kit.simulation.scenarios import (
    assert_identical,
    isolate,
    leader_of,
    others_than,
    outcome_of,
    put,
    put_many,
    run_scenario,
    slow_down,
)
from tests.simulation.random_limits import TIGHT_LIMITS


def test_an_append_repeated_after_a_failed_write_is_not_acknowledged(tmp_path: Path) -> None:
    """Found by simulator seed 72003 with tight limits: the core considered the entry stored."""

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        follower = others_than(cluster, leader)[0]
        driver = follower.driver
        appends: list[Message] = []
        acknowledged: list[Message] = []
        step, fail, pass_on = driver.step, follower.parts.tasks.fail, follower.transport.send

        def stepped(message: Message) -> None:
            step(message)
            if message.kind is MessageKind.APP and message.entries:
                appends.append(message)

        def failed(error: BaseException) -> None:
            fail(error)
            step(appends[-1])  # a duplicate arrives before the replica's tasks have ended
            driver.process_outputs()

        def send(message: Message, *, soon: bool = True) -> None:
            if message.kind is MessageKind.APP_RESP and not message.reject:
                acknowledged.append(message)
            pass_on(message, soon=soon)

        driver.step = stepped  # type: ignore[method-assign]
        follower.parts.tasks.fail = failed  # type: ignore[method-assign]
        follower.transport.send = send  # type: ignore[method-assign]
        refusal = OSError(errno.EIO, "simulated")
        follower.disk.fault = lambda operation, path: refusal if path.endswith(".seg") and "sync" in operation else None
        await put(leader, b"k")
        await follower.stopped.wait()
        assert isinstance(follower.stopped_by, DiskFailed)
        assert appends
        assert all(message.index < appends[0].entries[0].index for message in acknowledged)
        follower.disk.fault = None
        await follower.crash()
        await follower.start()
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


def test_a_snapshot_that_overtakes_the_replay_ends_the_replay(tmp_path: Path) -> None:
    """Found by simulator seed 72004 with tight limits: databases were opened for SQL twice."""

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        behind = others_than(cluster, leader)[0]
        await put_many(leader, "k", 60)
        await cluster.settle()
        await behind.driver.persist_commit_index_retrying(behind.replica.applied_index)
        await behind.crash()
        await put_many(leader, "later", 20)
        await leader.replica.checkpoint()
        await behind.start()
        slow_down(behind, "-writer", 0.5)
        await cluster.wait_for(lambda: behind.snapshots_received, "the snapshot")
        assert not behind.has_replayed
        await put_many(leader, "last", 20)
        await asyncio.sleep(10.0)
        assert behind.stopped_by is None
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, limits=replace(TIGHT_LIMITS, checkpoint_interval_entries=1000))


def test_a_create_whose_entry_is_replaced_by_a_snapshot_has_an_unknown_outcome(tmp_path: Path) -> None:
    """Found by simulator seed 72005 with tight limits: the deposed leader stopped with an error."""

    async def scene(cluster: SimCluster) -> None:
        old = leader_of(cluster)
        isolate(cluster, old)
        creating = asyncio.create_task(outcome_of(old.replica.databases.create("app")))
        new = await cluster.wait_for(lambda: cluster.leader if cluster.leader is not old else None, "another leader")
        await put_many(new, "k", 20)
        await new.replica.checkpoint()
        for other in others_than(cluster, old):
            cluster.network.drop_connections(old.name, other.name)  # and their data in flight
        cluster.network.heal()
        assert isinstance(await creating, LeaderChanged)
        await cluster.wait_for(lambda: old.stopped_by or old.snapshots_received, "the snapshot")
        assert old.stopped_by is None
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, limits=TIGHT_LIMITS)

"""Regression tests for the bugs that the simulator found, each as a minimal scenario."""

from __future__ import annotations

import asyncio
import errno
from contextlib import suppress
from pathlib import Path

import pytest

from dqlite_py.errors import CorruptFile, DiskFailed
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.raft import Role
from dqlite_py.sql.service.client_liveness import ClientLiveness
from tests.kit.fakes.single_etcd import SingleEtcd
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.join import join
from tests.kit.simulation.loop import run_virtual
from tests.kit.simulation.scenarios import (
    LoseAllUnsynced,
    assert_identical,
    get,
    isolate,
    leader_of,
    others_than,
    outcome_of,
    put,
    put_many,
    run_scenario,
)
from tests.kit.simulation.sql_cluster import NAME, SimTransaction, SqlCluster


def test_a_read_waits_until_the_first_leader_has_created_the_tables() -> None:
    """Seed 1: a read barrier may succeed on a leader that has not created the tables yet."""

    async def main() -> None:
        etcd = SingleEtcd()
        etcd.machine.has_schema = False
        reading = asyncio.ensure_future(etcd.kv.range(rpc.RangeRequest(key=b"a")))
        await asyncio.sleep(0.2)
        assert not reading.done()
        etcd.machine.has_schema = True
        assert (await reading).header.revision == 1

    run_virtual(main)


async def _come_up_with_a_failing_read(member: SimReplica, number: int) -> BaseException | None:
    """Start a member with its ``number``th database read failing; return the resulting error."""
    left = number

    def fault(operation: str, path: str) -> OSError | None:
        nonlocal left
        if operation != "pread" or not path.endswith(".sqlite"):
            return None
        left -= 1
        return OSError(errno.EIO, "simulated") if left == -1 else None

    member.disk.fault = fault
    try:
        await member.start()
    except (DiskFailed, CorruptFile) as error:
        return error
    with suppress(TimeoutError):
        async with asyncio.timeout(2.0):
            await member.stopped.wait()
    error = member.stopped_by
    await member.crash()
    return error


def test_an_unreadable_database_is_a_failed_disk_not_a_damaged_file(tmp_path: Path) -> None:
    """Seed 1: reporting damage would make the operator discard data that is still intact."""
    found: list[str] = []

    async def scene(cluster: SimCluster) -> None:
        victim = others_than(cluster, cluster.members[0])[0]
        for number in range(40):
            await put(cluster.members[0], b"%d" % number, b"x" * 900)
        await victim.replica.checkpoint()
        await victim.crash()
        for number in range(10):
            error = await _come_up_with_a_failing_read(victim, number)
            found.append(type(error).__name__)
        victim.disk.fault = None
        victim.disk.crash()
        await victim.start()

    run_scenario(tmp_path, scene)
    assert set(found) <= {"DiskFailed", "NoneType"}
    assert "DiskFailed" in found


def test_a_disk_error_while_receiving_a_snapshot_is_reported_as_disk_failed(tmp_path: Path) -> None:
    """Seed 14: a raw OSError escaped, and no message named the file."""

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        behind = others_than(cluster, leader)[0]
        await behind.crash()
        await put_many(leader, "k", 100)
        for member in others_than(cluster, behind):
            await member.replica.checkpoint()

        def broken(operation: str, path: str) -> OSError | None:
            into_snapshot = operation == "pwrite" and "/db/" in path
            return OSError(errno.EIO, "simulated") if into_snapshot else None

        behind.disk.fault = broken
        await behind.start()
        async with asyncio.timeout(20):
            await behind.stopped.wait()
        assert isinstance(behind.stopped_by, DiskFailed)
        behind.disk.fault = None
        await behind.crash()
        await behind.start()
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


def test_a_read_error_during_a_client_request_stops_the_replica(tmp_path: Path) -> None:
    """Seed 2: the client got the error, but the member kept running on a failing disk."""

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await put_many(leader, "k", 40)
        victim = others_than(cluster, leader)[0]
        await victim.replica.checkpoint()
        await victim.crash()
        await victim.start()
        await cluster.wait_for(lambda: victim.primary, "its database is open")

        def unreadable(operation: str, path: str) -> OSError | None:
            from_database = operation == "pread" and path.endswith(".sqlite")
            return OSError(errno.EIO, "simulated") if from_database else None

        victim.disk.fault = unreadable
        with pytest.raises(DiskFailed):
            for number in range(40):
                await get(victim, f"k{number}".encode(), serializable=True)
        async with asyncio.timeout(1):
            await victim.stopped.wait()
        assert isinstance(victim.stopped_by, DiskFailed)
        victim.disk.fault = None
        await victim.crash()
        await victim.start()
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


@pytest.mark.parametrize("seed", range(3))
def test_the_leader_of_two_members_can_be_removed(tmp_path: Path, seed: int) -> None:
    """Seeds 2024 and 2031: the leader stopped before the other member learned of the commit."""

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        (rest,) = others_than(cluster, leader)
        await put(leader, b"before")
        await rest.replica.remove_member(leader.number)
        await asyncio.wait_for(leader.replica.wait_removed(), 5)
        await leader.crash()
        cluster.members.remove(leader)
        await rest.crash()
        await rest.start()
        await cluster.wait_for(lambda: cluster.leader, "the other leads alone")
        await put(rest, b"after")

    run_scenario(tmp_path, scene, size=2, seed=seed)


def test_a_removal_that_took_effect_is_known_after_a_crash(tmp_path: Path) -> None:
    """Seed 2031: the commit index was not durable, so the removed member counted again."""

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        (gone,) = others_than(cluster, leader)
        leader.disk._random = LoseAllUnsynced()
        await leader.replica.remove_member(gone.number)
        await gone.crash()
        cluster.members.remove(gone)
        await leader.crash()
        await leader.start()
        await cluster.wait_for(lambda: cluster.leader, "the one that is left leads")

    run_scenario(tmp_path, scene, size=2)


def _lose_power_at_the_next_commit_index(member: SimReplica) -> None:
    driver = member.driver
    make_durable = driver.persist_commit_index_retrying

    async def lose_power(index: int) -> None:
        await asyncio.sleep(0.5)  # long enough for the others to learn of the commit, if it is sent
        member.disk.cut_power_at = member.disk.changes
        await make_durable(index)

    driver.persist_commit_index_retrying = lose_power  # type: ignore[method-assign]


async def _elect(cluster: SimCluster, member: SimReplica) -> None:
    """Make ``member`` campaign until it wins, as if its election timeout were the shortest."""

    def campaign() -> bool:
        if member.raw.role in (Role.FOLLOWER, Role.PRE_CANDIDATE):
            member.raw.campaign()
            member.driver.schedule_outputs()
        return member.raw.role is Role.LEADER

    await cluster.wait_for(campaign, f"{member.name} is elected")


@pytest.mark.parametrize("campaigns_of_the_leaving", [0, 8])
@pytest.mark.parametrize("crashes", [1, 2])
def test_a_member_learns_of_its_removal_only_once_that_is_durable_on_the_leader(
    tmp_path: Path, crashes: int, campaigns_of_the_leaving: int
) -> None:
    """The member stops when it learns. A leader that forgot would wait for its vote forever."""

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        (gone,) = others_than(cluster, leader)
        await put(leader, b"k")
        leader.disk._random = LoseAllUnsynced()
        _lose_power_at_the_next_commit_index(leader)
        removing = asyncio.create_task(outcome_of(leader.replica.remove_member(gone.number)))
        for crash in range(crashes):
            if crash:
                _lose_power_at_the_next_commit_index(leader)
                await _elect(cluster, leader)
            await leader.stopped.wait()
            assert leader.commit_index > leader.driver.durable_commit
            await leader.crash()
            assert not gone.is_removed
            assert not gone.raw.is_learner
            await gone.crash()
            await leader.start()
            await gone.start()
        for _ in range(campaigns_of_the_leaving):
            gone.raw.campaign()
            gone.driver.schedule_outputs()
            await asyncio.sleep(0.1)
        await cluster.wait_for(lambda: leader.replica.is_leader, "the one that is left leads")
        await leader.replica.remove_member(gone.number)
        await asyncio.wait_for(gone.replica.wait_removed(), 0.5)
        await gone.crash()
        cluster.members.remove(gone)
        assert await get(leader, b"k") == b"x"
        await put(leader, b"after")
        await removing

    run_scenario(tmp_path, scene, size=2)


def test_an_overwritten_removal_does_not_withhold_the_commit_index(tmp_path: Path, monkeypatch) -> None:
    """Another entry now has its index, and the commit of that entry may be sent immediately."""

    async def scene(cluster: SimCluster) -> None:
        old = leader_of(cluster)
        one, two = others_than(cluster, old)
        await put(old, b"before")
        propose, last = old.raw.propose_conf_change, old.last_index

        def propose_in_isolation(_node, change):
            isolate(cluster, old)
            return propose(change)

        monkeypatch.setattr(type(old.raw), "propose_conf_change", propose_in_isolation)
        removing = asyncio.create_task(outcome_of(old.replica.remove_member(one.number)))
        await cluster.wait_for(lambda: old.last_index > last, "the removal is in its log")
        await cluster.wait_for(lambda: one.replica.is_leader or two.replica.is_leader, "another")
        interim = one if one.replica.is_leader else two
        await put(interim, b"instead")
        cluster.network.heal()
        assert await get(old, b"instead") == b"x"
        await interim.replica.transfer_leadership(old.number)
        await put(old, b"after")
        async with asyncio.timeout(1):
            assert await get(interim, b"after") == b"x"
        assert len(old.replica.members()) == len(cluster.members)
        await removing

    run_scenario(tmp_path, scene)


def test_a_returning_member_follows_a_leader_that_is_not_in_its_member_list(tmp_path: Path) -> None:
    """Seed 4031: its responses had no destination, so it got neither entries nor a snapshot."""

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        away = others_than(cluster, leader)[0]
        await away.crash()
        joiner = await join(cluster, leader)
        await put_many(leader, "k", 100)
        await cluster.wait_for(lambda: leader.match_of(joiner.number) == leader.last_index, "it caught up")
        await leader.replica.promote_member(joiner.number)
        await leader.replica.transfer_leadership(joiner.number)
        for member in others_than(cluster, away):
            await member.replica.checkpoint()
        await away.start()
        await cluster.wait_for(lambda: away.replica.applied_index >= joiner.replica.applied_index, "it follows")
        assert cluster.leader is joiner

    run_scenario(tmp_path, scene)


def test_the_leader_polls_for_disconnected_clients_in_a_fixed_order(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Seed 44120: the order followed the hashes of the transaction IDs, so each process had another run."""
    polls: list[list[bytes]] = []

    async def record_poll(_liveness: ClientLiveness, _member_id: int, transaction_ids: list[bytes]) -> list[bytes]:
        polls.append(transaction_ids)
        return []

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await leader.replica.databases.create(NAME)
        holder = SimTransaction(leader)
        await holder.begin()

        async def wait_for_the_lock() -> None:
            waiter = SimTransaction(others_than(cluster, leader)[0])
            await waiter.begin()
            await waiter.give_up()

        async with asyncio.TaskGroup() as tasks:
            for _ in range(10):
                tasks.create_task(wait_for_the_lock())
            await cluster.wait_for(lambda: any(len(poll) == 10 for poll in polls), "a poll for all waiters")
            await holder.give_up()

    monkeypatch.setattr(ClientLiveness, "ask_member_for_lost_clients", record_poll)
    run_scenario(tmp_path, scene, kind=SqlCluster)
    assert polls == [sorted(poll) for poll in polls]

"""Two servers and a witness: writes continue after the loss of either server."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

import msgpack
import pytest

from dqlite_py.errors import BadLeaderTransferee, DqliteError, NotLeader, StartRefused
from dqlite_py.replica.journal import DataDir
from dqlite_py.replica.startup import joining_manifest
from dqlite_py.replica.witness import WitnessCallRouter, WitnessLogLimits, open_witness_log
from tests.kit.simulation.cluster import CLUSTER_ID, SimCluster, SimReplica
from tests.kit.simulation.disk import SimulatedDisk
from tests.kit.simulation.loop import run_virtual
from tests.kit.simulation.scenarios import get, leader_of, others_than, put, put_many, slow_down
from tests.kit.simulation.witness import SimWitness, SimWitnessCluster


def play_site(
    folder: Path,
    scene: Callable[[SimWitnessCluster], Awaitable[None]],
    *,
    seed: int = 1,
    tail: WitnessLogLimits | None = None,
) -> None:
    async def main() -> None:
        site = SimWitnessCluster(seed, folder, tail=tail)
        await site.start()
        await site.wait_for(lambda: site.leader, "a leader")
        await scene(site)
        await site.stop()

    run_virtual(main)


def both(site: SimWitnessCluster) -> tuple[SimReplica, SimReplica]:
    """Return the leader and the other server."""
    leader = leader_of(site)
    return leader, others_than(site, leader)[0]


async def lead(site: SimWitnessCluster, member: SimReplica) -> None:
    await site.wait_for(lambda: site.leader is member, f"{member.name} leads", limit_s=10.0)


@pytest.mark.parametrize("seed", range(3))
def test_writes_continue_without_either_server(tmp_path: Path, seed: int) -> None:
    async def scene(site: SimWitnessCluster) -> None:
        leader, other = both(site)
        await put(leader, b"k", b"1")
        await other.crash()
        await put(leader, b"k", b"2")
        await other.start()
        await site.settle()
        await leader.crash()
        await lead(site, other)
        assert await get(other, b"k") == b"2"
        await put(other, b"k", b"3")
        await leader.start()
        await site.settle()
        assert await get(leader, b"k") == b"3"

    play_site(tmp_path, scene, seed=seed)


@pytest.mark.parametrize("seed", range(6))
def test_a_returning_server_catches_up_from_the_witness(tmp_path: Path, seed: int) -> None:
    async def scene(site: SimWitnessCluster) -> None:
        leader, other = both(site)
        await put(leader, b"before")
        await other.crash()
        await put_many(leader, "k", 30)
        await put(leader, b"last", b"word")
        await leader.crash()
        await other.start()
        await lead(site, other)
        assert await get(other, b"last") == b"word"
        assert any(event.startswith("this witness is the leader") for event, _ in site.witness.log)
        await put(other, b"last", b"after")
        await leader.start()
        await site.settle()
        assert await get(leader, b"last") == b"after"

    play_site(tmp_path, scene, seed=seed)


def test_a_witness_that_trimmed_needed_entries_warns_and_waits_for_the_other_server(tmp_path: Path) -> None:
    async def scene(site: SimWitnessCluster) -> None:
        leader, other = both(site)
        await put(leader, b"before")
        await site.wait_for(
            lambda: site.witness.witness.retention.min_match_index(), "the witness has the match indexes"
        )
        await other.crash()
        for _ in range(6):
            await put_many(leader, "k", 30, size_bytes=1500)
            await asyncio.sleep(2)
        await put(leader, b"last", b"word")
        witness = site.witness.witness
        await site.wait_for(lambda: not witness.covers_servers, "it says so")
        assert "this witness has discarded entries that a server needs" in dict(site.witness.log)
        await site.wait_for(lambda: not leader.replica.status().witness_covers_servers, "the leader knows")
        await leader.crash()
        await other.start()
        await asyncio.sleep(30)
        assert site.leader is None  # only the crashed server has all entries
        await leader.start()
        await lead(site, leader)
        await site.settle()
        assert await get(other, b"last") == b"word"
        await site.wait_for(lambda: witness.covers_servers, "the site can lose a server again")
        await site.wait_for(lambda: leader.replica.status().witness_covers_servers, "the leader knows")

    play_site(tmp_path, scene, tail=WitnessLogLimits(max_bytes=64 << 10))


def test_a_witness_that_starts_while_a_server_is_down_reports_unknown_coverage(tmp_path: Path) -> None:
    async def scene(site: SimWitnessCluster) -> None:
        leader, other = both(site)
        for _ in range(5):
            await put_many(leader, "k", 30, size_bytes=1500)
            await asyncio.sleep(2)
        await site.wait_for(lambda: site.witness.witness.log_start, "it has forgotten something")
        await other.crash()
        await site.witness.crash()
        await asyncio.sleep(10)  # the leader steps down and forgets the other server's progress
        site.witness.log.clear()
        await site.witness.start()
        await put(leader, b"k")
        witness = site.witness.witness
        await site.wait_for(lambda: witness.retention.has_match_indexes, "the witness has the match indexes")
        await site.wait_for(lambda: leader.replica.status().witness_covers_servers is None, "it says so")
        assert witness.covers_servers is None
        events = [event for event, _ in site.witness.log]
        assert any("log position" in event for event in events)
        assert "this witness has discarded entries that a server needs" not in events
        await other.start()
        await site.wait_for(lambda: leader.replica.status().witness_covers_servers, "all is known")

    play_site(tmp_path, scene, tail=WitnessLogLimits(max_bytes=64 << 10))


def test_a_witness_fetches_match_indexes_when_a_server_returns(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scene(site: SimWitnessCluster) -> None:
        leader, other = both(site)
        await put(leader, b"k")
        await asyncio.sleep(20)
        heard: list[object] = []
        monkeypatch.setattr(site.witness.witness.retention, "update_match_indexes", heard.append)
        await asyncio.sleep(20)
        assert not heard  # an idle witness does not poll
        await other.crash()
        await asyncio.sleep(20)
        heard.clear()
        await other.start()
        await site.wait_for(lambda: heard, "its disk may be an older copy")

    play_site(tmp_path, scene)


def test_the_witness_trims_entries_that_both_servers_have(tmp_path: Path) -> None:
    async def scene(site: SimWitnessCluster) -> None:
        leader, _ = both(site)
        for _ in range(5):
            await put_many(leader, "k", 30, size_bytes=1500)
            await asyncio.sleep(2)
        witness = site.witness.witness
        assert witness.log_start > 100
        assert witness.covers_servers
        await site.witness.crash()
        await site.witness.start()
        await put(leader, b"k")
        await site.settle()
        assert site.witness.witness.log_start == witness.log_start

    play_site(tmp_path, scene, tail=WitnessLogLimits(max_bytes=256 << 10))


def test_a_witness_that_was_down_for_long_restarts_at_the_start_of_the_leaders_log(tmp_path: Path) -> None:
    async def scene(site: SimWitnessCluster) -> None:
        leader, other = both(site)
        await site.witness.crash()
        await put_many(leader, "k", 300, size_bytes=1500)
        await leader.replica.checkpoint()
        await site.wait_for(lambda: leader.log.first_index() > 100, "the log was cut")
        await site.witness.start()
        await put(leader, b"last", b"word")
        await site.wait_for(lambda: leader.match_of(site.witness.number) == leader.last_index, "it caught up")
        assert site.witness.witness.log_start > 100
        await leader.crash()
        await lead(site, other)
        assert await get(other, b"last") == b"word"

    play_site(tmp_path, scene)


def test_the_witness_trims_no_uncommitted_entries(tmp_path: Path) -> None:
    async def scene(site: SimWitnessCluster) -> None:
        leader, other = both(site)
        await put(leader, b"k", b"1")
        site.network.cut(leader.name, site.witness.name)
        undo = slow_down(leader, "raft-log", 1.0)
        writing = asyncio.ensure_future(put(leader, b"k", b"2"))
        raw = leader.replica._components.raft
        await site.wait_for(lambda: leader.match_of(other.number) > raw.commit, "only one has it")
        held = dict(msgpack.unpackb(await leader.replica._components.membership.serve_match_indexes(b"")))
        assert held[other.number] == raw.commit
        undo()
        site.network.heal()
        await writing

    play_site(tmp_path, scene)


def test_leadership_is_never_transferred_to_a_witness(tmp_path: Path) -> None:
    async def scene(site: SimWitnessCluster) -> None:
        leader, other = both(site)
        with pytest.raises(BadLeaderTransferee):
            await leader.replica.transfer_leadership(site.witness.number)
        await leader.replica.transfer_leadership(0)
        await lead(site, other)
        await leader.crash()
        await put(other, b"k")
        with pytest.raises(DqliteError):
            await other.replica.transfer_leadership(0)
        assert site.leader is other

    play_site(tmp_path, scene)


def test_a_witness_joins_and_is_removed_like_any_member(tmp_path: Path) -> None:
    async def main() -> None:
        cluster = SimCluster(1, tmp_path, 2)
        await cluster.start()
        await cluster.wait_for(lambda: cluster.leader, "a leader")
        leader = leader_of(cluster)
        await put_many(leader, "k", 30)
        joiner = SimWitness(cluster, 3, WitnessLogLimits())
        added = await leader.replica.add_member(
            joiner.record.peer_urls, is_learner=True, name=joiner.name, is_witness=True
        )
        assert added.is_witness
        joiner.number = added.id
        joiner.prepare(joining_manifest(CLUSTER_ID, tuple(leader.replica.members())))
        await joiner.start()
        await cluster.wait_for(lambda: leader.match_of(added.id), "it has begun")
        await leader.replica.promote_member(added.id)
        record = next(m for m in leader.replica.members() if m.id == added.id)
        assert record.is_witness
        assert not record.is_learner
        other = others_than(cluster, leader)[0]
        await other.crash()
        await put(leader, b"k", b"two of three")
        await leader.crash()
        await other.start()
        await cluster.wait_for(lambda: cluster.leader is other, "the other leads")
        assert await get(other, b"k") == b"two of three"
        await leader.start()
        await cluster.settle()
        await other.replica.remove_member(added.id)
        await joiner.witness.removed.wait()
        await put(other, b"k", b"two of two")
        await cluster.stop()
        await joiner.stop()

    run_virtual(main)


def test_the_witness_retains_entries_that_the_leaders_disk_lacks(tmp_path: Path) -> None:
    async def scene(site: SimWitnessCluster) -> None:
        leader, other = both(site)
        slow_down(leader, "log", 60.0)
        for turn in "ab":
            await put_many(leader, turn, 30)
            await asyncio.sleep(1.5)  # the witness tries to trim its log
        ends = leader.log.last_index()
        assert ends < leader.replica.applied_index
        assert site.witness.witness.storage.first_index() <= ends + 1
        await other.crash()
        await leader.crash()
        await leader.start()
        await lead(site, leader)
        assert await get(leader, b"b29") is not None
        await other.start()
        await site.settle()

    play_site(tmp_path, scene, tail=WitnessLogLimits(max_bytes=200 << 10))


def test_a_witness_refuses_calls_that_need_databases_with_not_leader() -> None:
    nobody: Any = None
    with pytest.raises(NotLeader):
        WitnessCallRouter(nobody, nobody).serve(2, "write", b"")


def test_a_witness_without_a_manifest_refuses_to_start() -> None:
    disk = SimulatedDisk(Random(0))
    around: Any = SimpleNamespace(disk=disk)
    with pytest.raises(StartRefused, match=r"/d .*no manifest"):
        asyncio.run(open_witness_log(DataDir.open(disk, "/d"), around, around, around))

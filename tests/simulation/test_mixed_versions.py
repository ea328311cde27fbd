"""Members of this and of a future version of the peer protocol in one cluster, on virtual time."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from dqlite_py.errors import NoLeader, NotLeader, OutcomeUnknown
from dqlite_py.pb import rpc_pb2
from dqlite_py.replica.assembly import ReplicaSettings
from dqlite_py.replica.peers.contract import SUPPORTED_VERSIONS, VersionRange
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.loop import run_virtual

RELEASED = SUPPORTED_VERSIONS
OLDEST = RELEASED.highest
NEXT = VersionRange(OLDEST, OLDEST + 1)
SEEDS = range(3)
ROUNDS = 12


class VersionedReplica(SimReplica):
    """A member whose release and address can be changed between two starts."""

    versions = RELEASED
    moves = 0

    @property
    def address(self) -> str:
        return f"{self.name}-{self.moves}:2380" if self.moves else f"{self.name}:2380"

    def settings(self) -> ReplicaSettings:
        is_new = self.versions == NEXT
        return replace(
            super().settings(),
            product_version="2.0" if is_new else "1.0",
            listen_addresses=(self.address,),
            peer_urls=(f"http://{self.address}",),
            peer_versions=self.versions,
        )

    def services(self) -> list[Coroutine[Any, Any, None]]:
        return [*super().services(), self._publish()]

    async def _publish(self) -> None:
        while True:
            with suppress(OutcomeUnknown, NoLeader, NotLeader):
                if await self.replica.peer_url_publisher.publish():
                    return
            await asyncio.sleep(0.1)


class MixedCluster(SimCluster):
    """Three members that all start with the released version."""

    members: list[VersionedReplica]  # type: ignore[assignment]

    def make_member(self, number: int) -> VersionedReplica:
        return VersionedReplica(self, number)

    async def exchange(self, member: VersionedReplica, versions: VersionRange) -> None:
        """Kill a member and start another version on its data."""
        await asyncio.sleep(0.1)  # the test kit cannot stop tasks that have not started
        await member.crash()
        member.versions = versions
        await member.start()

    def listed(self) -> dict[int, str]:
        """Return each member's peer URL in the most up-to-date member list."""
        newest = max((m for m in self.members if m.up), key=lambda m: m.replica.applied_index)
        return {one.id: one.peer_urls[0] for one in newest.replica.members()}

    async def put(self, value: str) -> None:
        leader: Any = await self.wait_for(lambda: self.leader, "a leader")
        await leader.kv.put(rpc_pb2.PutRequest(key=b"k", value=value.encode()))


def in_cluster(seed: int, folder: Path, main: Callable[[MixedCluster], Coroutine[Any, Any, None]]) -> None:
    async def whole() -> None:
        cluster = MixedCluster(seed, folder)
        await cluster.start()
        try:
            await main(cluster)
        finally:
            await asyncio.sleep(0.1)
            await cluster.stop()

    run_virtual(whole)


def test_a_member_reports_the_releases_of_the_connected_members(tmp_path: Path) -> None:
    async def main(cluster: MixedCluster) -> None:
        first, second, third = cluster.members
        await cluster.exchange(second, NEXT)
        await cluster.wait_for(lambda: first.replica.member_versions() == {1: "1.0", 2: "2.0", 3: "1.0"}, "the upgrade")
        await third.crash()
        await cluster.wait_for(lambda: first.replica.member_versions() == {1: "1.0", 2: "2.0"}, "the crash")

    in_cluster(1, tmp_path, main)


@pytest.mark.parametrize("seed", SEEDS)
def test_members_that_move_and_change_versions_at_random_stay_one_cluster(seed: int, tmp_path: Path) -> None:
    """One member is down at a time."""

    async def main(cluster: MixedCluster) -> None:
        rng = random.Random(seed)
        for number in range(ROUNDS):
            member = rng.choice(cluster.members)
            versions = rng.choice((RELEASED, NEXT, NEXT))
            await asyncio.sleep(1)
            # A member that lacks the others' new addresses cannot find them if it moves too.
            knows_all = len({one.replica.applied_index for one in cluster.members}) == 1
            if knows_all:
                member.moves += rng.randrange(2)
            await cluster.exchange(member, versions)
            await cluster.put(f"round {number}")
            await cluster.wait_for(
                lambda member=member: cluster.listed()[member.number] == f"http://{member.address}",
                f"round {number}: {member.name} is listed at {member.address}",
            )
        await cluster.settle()

    in_cluster(seed, tmp_path, main)


@pytest.mark.parametrize("seed", SEEDS)
def test_members_that_moved_find_each_other_through_one_that_stayed(seed: int, tmp_path: Path) -> None:
    async def main(cluster: MixedCluster) -> None:
        for member in cluster.members:
            await cluster.exchange(member, NEXT)
        await cluster.put("all are there")
        await asyncio.sleep(2)
        _, second, third = cluster.members
        for member in (second, third):
            await member.crash()
            member.moves += 1
        for member in (second, third):
            await member.start()
        await cluster.wait_for(
            lambda: all(cluster.listed()[one.number] == f"http://{one.address}" for one in cluster.members),
            "both are listed anew",
        )
        await cluster.settle()

    in_cluster(seed, tmp_path, main)


def test_a_member_removed_while_down_learns_of_it_from_a_peer_of_another_version(tmp_path: Path) -> None:
    async def main(cluster: MixedCluster) -> None:
        third = cluster.members[2]
        await cluster.exchange(third, NEXT)
        await cluster.put("all are there")
        await third.crash()
        leader: Any = await cluster.wait_for(lambda: cluster.leader, "a leader")
        await leader.replica.remove_member(third.number)
        await third.start()
        async with asyncio.timeout(5):
            await third.replica.wait_removed()

    in_cluster(1, tmp_path, main)

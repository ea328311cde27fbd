"""Members move at random between a few addresses, while they run or while they are off."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import AsyncMock

import pytest

from dqlite_py.errors import DiskFailed, DqliteError, NoLeader, PeerUrlExists
from dqlite_py.lib.seams import replace_file
from dqlite_py.pb import rpc_pb2
from dqlite_py.replica.assembly import ReplicaSettings
from dqlite_py.replica.network.discovery import LOOKUP_URLS_FILE, load_lookup_urls
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.disk import no_space
from tests.kit.simulation.loop import run_virtual
from tests.kit.simulation.network import SimStream

HOSTS = [f"n{number}" for number in range(1, 6)]  # so few that members often swap and return
ROUNDS = 25


class MovingReplica(SimReplica):
    """A member that listens at a permanent lookup address, to which the cluster forwards its current ``host``."""

    def __init__(self, cluster: SimCluster, number: int) -> None:
        super().__init__(cluster, number)
        self.host = self.name
        self.lookup_address = f"link-{self.name}:2380"
        self.initial_cluster: dict[str, tuple[str, ...]] = {}

    @property
    def urls(self) -> tuple[str, ...]:
        return (f"http://{self.host}:2380",)

    def settings(self) -> ReplicaSettings:
        return replace(
            super().settings(),
            listen_addresses=(self.lookup_address,),
            peer_urls=(f"http://{self.name}:2380",),
            extra_peer_urls=self.initial_cluster,
        )

    def services(self) -> list[Coroutine[Any, Any, None]]:
        self.advertise()
        return [*super().services(), self.replica.peer_url_publisher.run()]

    def advertise(self) -> None:
        self.replica.peer_url_publisher.move_to(self.urls, (f"http://{self.lookup_address}",))


class MovingCluster(SimCluster):
    """Three members. A silent stranger has every address that no running member has."""

    members: list[MovingReplica]  # type: ignore[assignment]

    def make_member(self, number: int) -> MovingReplica:
        return MovingReplica(self, number)

    async def route(self) -> None:
        async def stay_silent(_stream: SimStream) -> None:
            pass

        await asyncio.sleep(0.001)  # new members begin to listen
        listeners = self.network.listeners
        listeners |= {f"{host}:2380": ("stranger", stay_silent) for host in HOSTS}
        listeners |= {f"{one.host}:2380": listeners[one.lookup_address] for one in self.members if one.up}

    async def move(self, hosts: dict[MovingReplica, str]) -> None:
        for member, host in hosts.items():
            member.host = host
            for other in self.members:
                self.network.drop_connections(member.name, other.name)
            if member.up:
                member.advertise()
        await self.route()

    async def converge(self) -> None:
        """Start all members, and wait until they are connected and list each other's current URLs."""
        self.network.heal()
        for member in self.members:
            if not member.up:
                await member.start()
        await self.route()
        expected = {one.number: one.urls for one in self.members}

        def is_current(member: MovingReplica) -> bool:
            listed = {one.id: one.peer_urls for one in member.replica.members()}
            return listed == expected and len(member.transport.connected_peers()) == 2

        for _ in range(2):  # the first time, an outdated update may still be in flight
            await asyncio.sleep(2)
            await self.wait_for(lambda: self.leader and all(map(is_current, self.members)), "the current URLs")


def in_cluster(seed: int, folder: Path, scene: Callable[[MovingCluster], Awaitable[None]]) -> None:
    async def main() -> None:
        cluster = MovingCluster(seed, folder)
        try:
            await cluster.converge()
            await scene(cluster)
        finally:
            await cluster.stop()

    run_virtual(main)


async def inject_fault(cluster: MovingCluster, random: Random) -> None:
    chosen = random.sample(cluster.members, random.randint(1, 3))
    others = [one for one in cluster.members if one not in chosen]
    match random.choice(["move", "move", "power", "partition", "converge"]):
        case "move":
            free = [host for host in HOSTS if all(one.host != host for one in others)]
            await cluster.move(dict(zip(chosen, random.sample(free, len(chosen)), strict=True)))
        case "power":
            for member in chosen:
                await (member.crash() if member.up else member.start())
            await cluster.route()
        case "partition":
            cluster.network.partition([one.name for one in chosen], [one.name for one in others])
        case _:
            await cluster.converge()
    await asyncio.sleep(random.choice([0.002, 0.05, 1, 6]))


@pytest.mark.parametrize("seed", [*range(4), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(4, 100))])
def test_the_member_list_follows_random_moves_and_no_write_is_lost(seed: int, tmp_path: Path) -> None:
    async def scene(cluster: MovingCluster) -> None:
        random, acknowledged = Random(seed), set()
        for number in range(ROUNDS):
            if leader := cluster.leader:
                with suppress(DqliteError):
                    await leader.kv.put(rpc_pb2.PutRequest(key=b"k%d" % number))
                    acknowledged.add(b"k%d" % number)
            await inject_fault(cluster, random)
        await cluster.converge()
        assert acknowledged
        for member in cluster.members:
            found = await member.kv.range(rpc_pb2.RangeRequest(key=b"k", range_end=b"l"))
            assert acknowledged <= {pair.key for pair in found.kvs}

    in_cluster(seed, tmp_path, scene)


@pytest.mark.sampled
@pytest.mark.parametrize("damaged", [b"", b"[1]", b'{"2": 5}', b'{"2": ["http://["]}'])
def test_one_member_with_the_new_list_reconnects_a_cluster_without_lookup_urls(damaged: bytes, tmp_path: Path) -> None:
    async def scene(cluster: MovingCluster) -> None:
        first = cluster.members[0]
        for member in cluster.members:
            await member.crash()
            replace_file(member.disk, f"{member.path}/{LOOKUP_URLS_FILE}", damaged)
        await cluster.move({member: f"new-{member.name}" for member in cluster.members})
        await cluster.start()
        await cluster.route()
        await asyncio.sleep(12)
        command = "service set --initial-cluster=n1=http://new-n1:2380,n2=http://ADDRESS:2380,n3=http://ADDRESS:2380"
        for advice in (first.replica.why_not_ready().remedy, first.warnings[-1]):
            assert command in advice
            assert "reset" not in advice
        await first.crash()
        first.initial_cluster = {member.name: member.urls for member in cluster.members}
        await cluster.converge()
        assert not first.replica.advice_after_move()

    in_cluster(0, tmp_path, scene)


def test_the_url_of_a_stopped_member_is_not_given_to_another(tmp_path: Path) -> None:
    async def scene(cluster: MovingCluster) -> None:
        stopped, heir = (one for one in cluster.members if one is not cluster.leader)
        await stopped.crash()
        await cluster.move({heir: stopped.host, stopped: "n5"})
        await asyncio.sleep(20)
        await heir.kv.put(rpc_pb2.PutRequest(key=b"k"))
        with pytest.raises(PeerUrlExists):
            await heir.replica.update_member(heir.number, peer_urls=heir.urls)
        await cluster.converge()

    in_cluster(0, tmp_path, scene)


def test_a_member_knows_the_host_that_its_peers_dial_and_the_hosts_that_they_advertise(tmp_path: Path) -> None:
    async def scene(cluster: MovingCluster) -> None:
        await cluster.move({cluster.members[1]: "n5"})
        await cluster.converge()
        publisher = cluster.members[0].replica.peer_url_publisher
        assert publisher.dialed_hosts() == ["n1"]
        assert publisher.peer_hosts() == ["n3", "n5"]

    in_cluster(0, tmp_path, scene)


def test_a_member_without_an_address_reports_its_url_with_a_placeholder(tmp_path: Path) -> None:
    async def scene(cluster: MovingCluster) -> None:
        publisher = cluster.members[0].replica.peer_url_publisher
        assert not publisher.unpublished_urls()
        publisher.is_address_lost = True
        assert publisher.unpublished_urls() == ["http://ADDRESS:2380"]

    in_cluster(0, tmp_path, scene)


def test_the_publication_of_client_urls_is_retried_unless_its_error_is_fatal(tmp_path: Path) -> None:
    async def scene(cluster: MovingCluster) -> None:
        publish = AsyncMock(side_effect=[NoLeader(), DiskFailed(path="/n1", detail="unreadable")])
        with pytest.raises(DiskFailed):
            await cluster.members[0].replica.peer_url_publisher.run(publish)
        assert publish.await_count == 2

    in_cluster(0, tmp_path, scene)


def test_lookup_urls_are_stored_once_a_full_disk_has_space_again(tmp_path: Path) -> None:
    async def scene(cluster: MovingCluster) -> None:
        member = cluster.members[0]
        await member.crash()
        member.disk.unlink(f"{member.path}/{LOOKUP_URLS_FILE}")
        member.disk.fault = lambda operation, path: (
            no_space() if operation == "pwrite" and LOOKUP_URLS_FILE in path else None
        )
        await cluster.converge()
        assert not load_lookup_urls(member.disk, member.path)
        member.disk.fault = None
        stored = await cluster.wait_for(lambda: load_lookup_urls(member.disk, member.path), "the stored URLs")
        assert stored == {2: ("http://link-n2:2380",), 3: ("http://link-n3:2380",)}

    in_cluster(0, tmp_path, scene)

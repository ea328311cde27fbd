"""Without a record of its previous peer URLs, a member learns from its peers whether it has moved."""

from __future__ import annotations

from random import Random
from types import SimpleNamespace
from typing import Any

import msgpack

from dqlite_py.errors import (
    PeerUrlExists,
)
from dqlite_py.replica.contract import Member
from dqlite_py.replica.core.catalog import Catalog
from dqlite_py.replica.network.addresses import PeerUrlPublisher
from dqlite_py.replica.network.reachability import UNREACHABLE_GRACE_S
from tests.kit.simulation.disk import SimulatedDisk
from tests.kit.simulation.loop import run_virtual
from tests.replica.replica_env import partial_env
from tests.replica.snapshot_scenes import InlineWorker

NEW_URLS = ["http://new:2380"]


class MovedMember:
    """A member whose configured URL differs from its listed one, with fake peers."""

    def __init__(self, *dialed: str) -> None:
        self.now_s = 0.0
        self.connected: set[int] = set()
        self.is_url_taken = False
        self.updates: list[list[str]] = []
        disk = SimulatedDisk(Random(0))
        disk.mkdir("/d")
        members = tuple(Member(number, "", (f"http://n{number}:2380",), (), is_learner=False) for number in (1, 2))
        transport = SimpleNamespace(
            own_addresses_dialed_by_peers=lambda: frozenset(dialed), connected_peers=lambda: self.connected
        )
        around: Any = SimpleNamespace(
            member_id=1, catalog=Catalog(1, members), transport=transport, call_leader=self._call_leader
        )
        clock = SimpleNamespace(now_s=lambda: self.now_s)
        env = partial_env(directory="/d", disk=disk, clock=clock, file_worker=InlineWorker())
        self._publisher = PeerUrlPublisher(env, NEW_URLS, around, around)

    async def _call_leader(self, _method: str, request: bytes, _timeout_s: float) -> None:
        if self.is_url_taken:
            raise PeerUrlExists
        self.updates.append(msgpack.unpackb(request)[1])

    def publish(self, after_s: float = 0.0) -> bool:
        self.now_s += after_s
        return run_virtual(self._publisher.publish)


def test_the_listed_url_is_kept_if_any_peer_uses_it() -> None:
    member = MovedMember("n1:2380", "new:2380")
    assert member.publish()
    assert member.updates == []


def test_the_new_url_is_published_once_no_other_member_has_it() -> None:
    member = MovedMember("new:2380")
    member.is_url_taken = True
    assert not member.publish()
    member.is_url_taken = False
    assert member.publish()
    assert member.updates == [NEW_URLS]


def test_the_new_url_is_published_if_running_peers_do_not_connect_in_time() -> None:
    member = MovedMember()
    assert not member.publish()
    member.connected.add(2)
    assert not member.publish(after_s=UNREACHABLE_GRACE_S)
    assert not member.publish(after_s=UNREACHABLE_GRACE_S / 2)
    assert member.publish(after_s=UNREACHABLE_GRACE_S / 2)
    assert member.updates == [NEW_URLS]

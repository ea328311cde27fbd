"""Random membership changes during crashes and network partitions.

Members join, abandon a join, and are added, promoted and removed. Writes must succeed whenever a
majority of the voters is up and connected, and no change may destroy that majority. Each run is
determined by its seed, on virtual time.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Coroutine
from pathlib import Path
from typing import Any

import pytest

from dqlite_py.cluster.promotion import LearnerPromoter, has_ever_served_clients
from dqlite_py.errors import DqliteError, ServerStopped
from dqlite_py.replica.contract import Member
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.join import JoiningReplica, peer_url
from tests.kit.simulation.scenarios import isolate, put, run_scenario

ABANDONED_AFTER_S = 20.0
RECOVERY_S = 30.0  # enough for several elections and a snapshot transfer
CHANGE_S = 20.0
MAX_MEMBERS = 7


class PublishingReplica(SimReplica):
    """A simulated member that, like a server, publishes its URLs and promotes learners."""

    def services(self) -> list[Coroutine[Any, Any, None]]:
        promoter = LearnerPromoter(self.replica, abandoned_after_s=ABANDONED_AFTER_S)
        return [*super().services(), promoter.run(), self._publish()]

    async def _live(self, work: Awaitable[None]) -> None:
        try:
            await super()._live(work)
        except ServerStopped:
            if self.up:
                raise
            # The power was cut just as the member submitted a job to a thread.

    async def _publish(self) -> None:
        await self.replica.wait_ready()
        while True:
            try:
                await self.replica.read_barrier()
                if any(m.id == self.number and has_ever_served_clients(m) for m in self.replica.members()):
                    return
                urls = (f"http://{self.name}:2379",)
                await self.replica.update_member(self.number, name=self.name, client_urls=urls)
            except DqliteError:
                await asyncio.sleep(0.2)


class Joiner(PublishingReplica, JoiningReplica):
    """A simulated member that joins an existing cluster."""


class Cluster(SimCluster):
    """A simulated cluster that keeps removed members in ``members``, so names stay unique."""

    def make_member(self, number: int) -> SimReplica:
        return PublishingReplica(self, number)


class MembershipScenario:
    """One random sequence of membership changes and faults on a cluster."""

    def __init__(self, cluster: SimCluster, seed: int) -> None:
        self._cluster = cluster
        self._rng = random.Random(f"{seed}/course")
        self._cut_off: SimReplica | None = None
        self.counts: Counter[str] = Counter()

    async def run(self, steps: int) -> None:
        for _ in range(steps):
            await self._step()
        self._heal()
        await self._start_those_that_are_down()
        await self._assert_writes_succeed("at the end")

    async def _step(self) -> None:
        """Make one membership change, half the time during a fault, and check writes."""
        rng = self._rng
        kind, change = self._random_change()
        self._cluster.trace(f"course: {kind}")
        changing = asyncio.create_task(self._tried(kind, change))
        disturbed = rng.random() < 0.5
        if disturbed:
            await asyncio.sleep(rng.choice((0.0, 0.01, 0.05, 0.3, 1.5)))
            await self._inject_fault()
        await changing
        await asyncio.sleep(rng.choice((0.0, 0.5, 3.0, 8.0)))
        await self._stop_those_that_were_removed()
        if disturbed and not self._has_majority():
            # The fault hit a member that the change had meanwhile made necessary for the quorum.
            self.counts["majority lost to a fault"] += 1
            self._heal()
            await self._start_those_that_are_down()
        assert self._has_majority(), f"{kind} took the majority away"
        await self._assert_writes_succeed(kind)
        if rng.random() < 0.4:
            self._heal()
            await self._start_those_that_are_down()

    # --- observations -----------------------------------------------------------------------------
    def _connected(self) -> list[SimReplica]:
        """Return the members that are up and not partitioned."""
        return [m for m in self._cluster.members if m.up and m is not self._cut_off]

    def _view(self) -> list[Member]:
        """Return the newest member list among the connected members."""
        newest = max(self._connected(), key=lambda m: m.replica.applied_index)
        return newest.replica.members()

    def _has_majority(self, without: SimReplica | None = None) -> bool:
        voters = {m.id for m in self._view() if not m.is_learner}
        there = {m.number for m in self._connected() if m is not without}
        return len(voters & there) > len(voters) // 2

    async def _assert_writes_succeed(self, after: str) -> None:
        try:
            async with asyncio.timeout(RECOVERY_S):
                while True:
                    leaders = [m for m in self._connected() if m.replica.is_leader]
                    try:
                        await put(max(leaders, key=lambda m: m.replica.term), b"k")
                        return
                    except (DqliteError, ValueError):  # there is no leader
                        await asyncio.sleep(0.1)
        except TimeoutError:
            raise AssertionError(f"a healthy majority does not go on after: {after}") from None

    # --- changes ---------------------------------------------------------------------------------
    def _random_change(self) -> tuple[str, Coroutine[Any, Any, None]]:
        rng, view = self._rng, self._view()
        through = rng.choice(self._connected()).replica
        learners = [m.id for m in view if m.is_learner]
        choices = ["remove"] * (len(view) > 1) + ["promote"] * bool(learners)
        if len(view) < MAX_MEMBERS:
            choices += ["join", "join", "join half-way", "add a voter", "add a learner"]
        kind = rng.choice(choices)
        if kind == "remove":
            return kind, through.remove_member(rng.choice(view).id)
        if kind == "promote":
            return kind, through.promote_member(rng.choice(learners))
        return kind, self._grow(through, kind)

    async def _grow(self, through: Any, kind: str) -> None:
        """Admit or add a member, which may start now, later or never."""
        cluster, joins = self._cluster, kind.startswith("join")
        ordinal = len(cluster.members) + 1
        record = await through.add_member(
            [peer_url(ordinal)], is_learner=kind != "add a voter", name=f"n{ordinal}" if joins else ""
        )
        joiner = Joiner(cluster, record, tuple(through.members()))
        cluster.members.append(joiner)
        if kind == "join" or (not joins and self._rng.random() < 0.5):
            await joiner.start()

    async def _tried(self, kind: str, change: Coroutine[Any, Any, None]) -> None:
        try:
            # The member that got the request may have crashed.
            async with asyncio.timeout(CHANGE_S):
                await change
            self.counts[kind] += 1
        except (DqliteError, TimeoutError) as error:
            self.counts[f"{kind}: {type(error).__name__}"] += 1
            self._cluster.trace(f"course: {kind} failed: {error!r}")

    # --- faults ----------------------------------------------------------------------------------
    async def _inject_fault(self) -> None:
        """Crash or isolate one member, unless that would destroy the majority of voters."""
        victim = self._rng.choice(self._connected())
        if len(self._connected()) == 1 or not self._has_majority(without=victim):
            return
        if self._cut_off is None and self._rng.random() < 0.4:
            self.counts["cut off"] += 1
            self._cut_off = victim
            isolate(self._cluster, victim)
            return
        self.counts["crash"] += 1
        await victim.crash()

    def _heal(self) -> None:
        self._cut_off = None
        self._cluster.network.heal()

    async def _stop_those_that_were_removed(self) -> None:
        for member in self._cluster.members:
            if member.up and member.is_removed:
                await member.stop()

    async def _start_those_that_are_down(self) -> None:
        """Restart the stopped members that still belong to the cluster."""
        members = {m.id for m in self._view()} if self._connected() else set()
        for member in self._cluster.members:
            if not member.up and member.lives and (member.number in members or not members):
                await member.start()


def run(seed: int, folder: Path, steps: int) -> Counter[str]:
    """Run one seed, and return the counts of the changes and faults that happened."""
    print(f"seed {seed}")
    did: list[Counter[str]] = []

    async def scene(cluster: SimCluster) -> None:
        course = MembershipScenario(cluster, seed)
        did.append(course.counts)
        await course.run(steps)

    run_scenario(folder, scene, seed=seed, size=1 + seed % 3, kind=Cluster)
    return did[0]


@pytest.mark.parametrize("seed", [1, 9, 12])
def test_writes_continue_through_random_membership_changes(tmp_path: Path, seed: int) -> None:
    did = run(seed, tmp_path, steps=15)
    assert sum(did.values()) >= 15


@pytest.mark.long
@pytest.mark.parametrize("seed", range(100, 160))
def test_writes_continue_through_many_random_membership_changes(tmp_path: Path, seed: int) -> None:
    run(seed, tmp_path, steps=60)

"""A scenario for cluster bootstrap on simulated time, network and disks.

One to five servers start with the same initial member list, in any order. They may lose power at
any disk operation, lose their disk, or be partitioned, and more servers join later. Clients write
meanwhile. At the end all faults are healed and an operator follows the advice in the servers'
errors. There must then be one cluster with every acknowledged write, provided that a majority kept
its disks.

Run it with ``python -m tests.simulation.bootstrap``.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import logging
import multiprocessing
import random
import re
import sys
import tempfile
import time
import traceback
from collections import Counter
from collections.abc import Coroutine, Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import islice
from pathlib import Path
from typing import Any

from dqlite_py.cluster import initial_state as origins
from dqlite_py.cluster.admission import JoinService, PeerProbeService
from dqlite_py.cluster.bootstrap import BootstrapCandidate, BootstrapCredential, BootstrapRoster, ClusterBootstrap
from dqlite_py.cluster.first_start import (
    REMOTE_DIAL_WAIT_S,
    create_single_member_cluster,
    detect_existing_cluster,
    rejoin_roster,
)
from dqlite_py.cluster.initial_state import ClusterOrigin, InitialState, store_initial_state
from dqlite_py.cluster.promotion import LearnerPromoter
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import DqliteError, StartRefused
from dqlite_py.lib.config import load
from dqlite_py.pb import rpc_pb2
from dqlite_py.replica.assembly import ReplicaSettings
from dqlite_py.replica.contract import Member
from dqlite_py.replica.journal.datadir import DISK_ID_FILE, IDENTITY_FILE, MISSING_MEMBER_FILE, DataDir
from tests.kit.simulation.cluster import SMALL_LIMITS, SMALL_STORAGE, SimReplica
from tests.kit.simulation.disk import PowerCut, SimulatedDisk
from tests.kit.simulation.loop import run_virtual
from tests.kit.simulation.network import SimNetwork, SimNode

TOKEN = ClusterToken.parse("simulated-token")
FAULT_PHASE_S = 25.0
SETTLED_WITHIN_S = 240.0
TICK_S = 0.2
REQUEST_S = 5.0
RESTART_S = 1.0  # the service manager's restart delay
FIRST_START_OPERATIONS = 45
_REMOVE = re.compile(r"member remove ([0-9a-f]+)")


class BootstrapViolation(AssertionError):
    """An invariant was violated."""


def peer_url_of(name: str) -> str:
    return f"http://{name}:2380"


def client_url_of(name: str) -> str:
    return f"http://{name}:2379"


class BootstrapServer(SimReplica):
    """One machine whose service manager restarts the server whenever it exits."""

    cluster: BootstrapScenario  # type: ignore[assignment]

    def __init__(self, world: BootstrapScenario, number: int, roster: BootstrapRoster) -> None:
        super().__init__(world, number)  # type: ignore[arg-type]
        self.roster = roster
        self.refusal = ""
        self.origin: ClusterOrigin | None = None
        self.begun = False  # whether the replica of this process has been started
        self.wanted = False  # whether the machine is on
        self._life: asyncio.Task[None] | None = None

    @property
    def held(self) -> dict[str, Any] | None:
        """The identity on the disk, if there is one."""
        found = self.disk.files().get(f"{self.path}/{IDENTITY_FILE}")
        return None if found is None else json.loads(found)

    @property
    def serves(self) -> bool:
        return self.up and self.stopped_by is None

    def lives_in(self, cluster_id: int) -> bool:
        """Return whether the server has run as a member of this cluster on its current disk."""
        held = self.held
        return (
            held is not None
            and int(held["cluster_id"], 16) == cluster_id
            and hasattr(self, "replica")
            and self.replica.member_id == int(held["member_id"], 16)
        )

    def turn_on(self) -> None:
        self.wanted = True
        self._life = asyncio.get_running_loop().create_task(self._run())

    async def turn_off(self) -> None:
        """Cut the machine's power."""
        self.wanted = False
        if self._life is not None:
            self._life.cancel()
            await asyncio.wait([self._life])
            if not self._life.cancelled():
                self._life.result()
        await self._lose_power()

    def change_disk(self) -> None:
        """Replace the disk by an empty one while the machine is off."""
        self.cluster.count("disks lost")
        self.disk = SimulatedDisk(random.Random(f"{self.cluster.seed}/new/{self.name}/{self.lives}"))

    async def _lose_power(self) -> None:
        begun, self.begun = self.begun, False
        if begun and self._tasks:
            await self.crash()
        else:
            if begun:  # the replica was still starting
                self._workers.stop()
            self.cluster.network.crash(self.name)
            self.disk.crash()

    async def _run(self) -> None:
        while True:
            try:
                await self._live_once()
            except PowerCut:
                self.cluster.count("power cuts in a first start")
            except StartRefused as refused:
                self.refusal = refused.reason
                self.cluster.count("refused")
            await self._lose_power()
            await asyncio.sleep(RESTART_S)

    async def _live_once(self) -> None:
        self.refusal = ""
        datadir = DataDir.open(self.disk, self.path)
        try:
            if datadir.identity is None:
                await self._begin(datadir)
            origins.remove_bootstrap_files(datadir)
            self.origin = origins.load_origin(datadir)
            assert datadir.identity is not None
            self.number = datadir.identity.member_id
            self.disk.cut_power_at = None
        finally:
            datadir.close()
        self.begun = True
        await self.start()
        ended = [asyncio.ensure_future(one) for one in (self.stopped.wait(), self.replica.wait_removed())]
        try:
            await asyncio.wait(ended, return_when=asyncio.FIRST_COMPLETED)
            if ended[1].done():
                self.refusal = "removed"
            elif not isinstance(self.stopped_by, PowerCut):
                raise BootstrapViolation(f"{self.name} stopped by itself: {self.stopped_by}")
        finally:
            for one in ended:
                one.cancel()

    async def _begin(self, datadir: DataDir) -> None:
        life = random.Random(f"{self.cluster.seed}/{self.name}/{self.lives}/{self.disk.crashes}")
        self.lives += 1
        network = self.cluster.network.node(self.name)
        if len(self.roster.servers) == 1:
            beginning = await self._found_alone(datadir, network, life)
        else:
            beginning = await self._gather(datadir, network, life, self.roster)
        if beginning.manifest.index:
            assert beginning.origin is not None
            self.cluster.founded(beginning.origin)
        store_initial_state(datadir, self.disk, beginning, SMALL_STORAGE)
        self._trace(f"begins as {beginning.identity}")

    async def _gather(
        self, datadir: DataDir, network: SimNode, life: random.Random, roster: BootstrapRoster
    ) -> InitialState:
        url, mark = (peer_url_of(self.name),), origins.ensure_disk_id(datadir, life.randbytes)
        own = BootstrapCandidate(self.name, url, (client_url_of(self.name),), mark, roster.digest)
        return await ClusterBootstrap(own, roster, BootstrapCredential(TOKEN), network, url, life.randbytes).run()

    async def _found_alone(self, datadir: DataDir, network: SimNode, life: random.Random) -> InitialState:
        """Start like a server whose initial member list contains only itself."""
        url = peer_url_of(self.name)
        missed = origins.load_lost_data_marker(datadir)
        if missed is None:
            missed = await detect_existing_cluster(network, [url], REMOTE_DIAL_WAIT_S, BootstrapCredential(TOKEN), life)
            if missed is not None:
                origins.store_lost_data_marker(datadir, missed)
        if missed is not None:
            self.cluster.count("sole founders refused")
            return await self._gather(datadir, network, life, rejoin_roster(missed, self.name, (url,)))
        flags = {
            "name": self.name,
            "listen-peer-urls": url,
            "advertise-client-urls": client_url_of(self.name),
            "token": TOKEN.text,
        }
        return create_single_member_cluster(load(flags, {}, {}), life.randbytes)

    def settings(self) -> ReplicaSettings:
        url = peer_url_of(self.name)
        return replace(super().settings(), secret=TOKEN.key, peer_urls=(url,))

    def services(self) -> list[Coroutine[Any, Any, None]]:
        life = random.Random(f"{self.cluster.seed}/{self.name}/{self.lives}/visits")
        clock = self.parts.seams.clock
        joins = JoinService(self.replica, TOKEN, clock, life.randbytes)
        PeerProbeService(self.replica, joins, TOKEN, self.origin, by_certificate=False, random_bytes=life.randbytes)
        promoter = LearnerPromoter(self.replica)
        return [*super().services(), promoter.run(), self._publish()]

    async def _publish(self) -> None:
        """Publish this member's client URLs in the member list, as a real server does."""
        urls = (client_url_of(self.name),)
        while True:
            with suppress(DqliteError):
                await self.replica.read_barrier()
                own = next((m for m in self.replica.members() if m.id == self.number), None)
                if own is not None and own.client_urls == urls:
                    return
                if own is not None:
                    await self.replica.update_member(self.number, name=self.name, client_urls=urls)
            await asyncio.sleep(TICK_S)


@dataclass
class BootstrapScenario:
    """The servers of one seed, their faults, and the invariants that they must satisfy."""

    seed: int
    folder: Path
    reached: Counter[str] = field(default_factory=Counter)
    events: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.rng = random.Random(f"{self.seed}/founding")
        self.limits = SMALL_LIMITS
        self.disk_capacity_bytes = 0
        self.interleaver = None
        self.network = SimNetwork(asyncio.get_running_loop(), self.seed)
        size = self.rng.choice((1, 2, 3, 3, 3, 4, 5))
        listed = tuple((f"n{one}", (peer_url_of(f"n{one}"),)) for one in range(1, size + 1))
        self.roster = BootstrapRoster(listed, "simulated")
        self.servers = [BootstrapServer(self, one, self.roster) for one in range(1, size + 1)]
        for number in range(size + 1, size + 1 + self.rng.choice((0, 0, 1, 2))):
            whole = (*listed, (f"n{number}", (peer_url_of(f"n{number}"),)))
            self.servers.append(
                BootstrapServer(self, number, BootstrapRoster(whole, "simulated", may_create_cluster=False))
            )
        self.origins: dict[int, ClusterOrigin] = {}
        self.acknowledged: dict[bytes, int] = {}
        self.written = 0

    def trace(self, text: str) -> None:
        self.events.append(f"{asyncio.get_running_loop().time():9.4f} {text}")

    def count(self, what: str) -> None:
        self.reached[what] += 1

    # --- checkers ---------------------------------------------------------------------------------
    def founded(self, origin: ClusterOrigin) -> None:
        """Check that all founding members of one cluster id agree on its origin."""
        known = self.origins.setdefault(origin.cluster_id, origin)
        if known != origin:
            raise BootstrapViolation(f"two foundings of {origin.cluster_id:x}: {known} and {origin}")

    def view(self, cluster_id: int) -> tuple[Member, ...]:
        """Return the most up-to-date member list of a cluster, or else its founding members."""
        views = [(one.replica.applied_index, one.replica.members()) for one in self.servers if one.lives_in(cluster_id)]
        return tuple(max(views, key=lambda view: view[0])[1]) if views else self.founding(cluster_id)

    def founding(self, cluster_id: int) -> tuple[Member, ...]:
        return self.origins[cluster_id].members

    def has_disk_of(self, member: Member, cluster_id: int) -> bool:
        """Return whether some server's disk still belongs to this member, or can become it."""
        mark = self.origins[cluster_id].disk_ids.get(member.id, b"").hex()
        for server in self.servers:
            held = server.held
            if held is not None and int(held["member_id"], 16) == member.id:
                return int(held["cluster_id"], 16) == cluster_id
            stored = server.disk.files().get(f"{server.path}/{DISK_ID_FILE}")
            if held is None and stored is not None and json.loads(stored)["mark"] == mark:
                return True
        return False

    def may_lose_its_disk(self, server: BootstrapServer) -> bool:
        """Return whether every existing cluster keeps a majority of its disks without this one.

        A lost disk counts as lost until its member has been removed and has joined again. The
        majority is also required with learners counted as voters, because they may be promoted at
        any moment.
        """
        for cluster_id in {int(one.held["cluster_id"], 16) for one in self.servers if one.held}:
            everyone = self.view(cluster_id)
            voters = [one for one in everyone if not one.is_learner]
            for members in (everyone, voters):
                left = [one for one in members if one.name != server.name and self.has_disk_of(one, cluster_id)]
                if len(left) <= len(members) // 2:
                    return False
        return True

    # --- faults and workload ----------------------------------------------------------------------
    async def course(self) -> None:
        """Start all servers at random times, and inject faults while clients write."""
        loop, rng = asyncio.get_running_loop(), self.rng
        late = {one: rng.choice((0.0, rng.uniform(0, 3), rng.uniform(0, 15))) for one in self.servers}
        for server in self.servers:
            loop.call_later(late[server], self._first_start, server)
        writing = loop.create_task(self._write())
        end_s = loop.time() + rng.choice((4.0, 10.0, FAULT_PHASE_S))
        try:
            while loop.time() < end_s:
                await asyncio.sleep(rng.expovariate(1.0))
                await self._hurt()
            await asyncio.sleep(15.0 - min(15.0, loop.time()))  # until all servers have started
        finally:
            writing.cancel()
            await asyncio.wait([writing])

    def _first_start(self, server: BootstrapServer) -> None:
        if not server.wanted:
            if self.rng.random() < 0.5:
                server.disk.cut_power_at = self.rng.randrange(FIRST_START_OPERATIONS)
            server.turn_on()

    async def _hurt(self) -> None:
        rng, server = self.rng, self.rng.choice(self.servers)
        match rng.choice(("power", "power", "disk", "disk", "cut", "heal", "heal")):
            case "power" if server.wanted:
                await server.turn_off()
                server.turn_on()
                self.count("power lost")
            case "disk" if server.wanted:
                await server.turn_off()
                if self.may_lose_its_disk(server):
                    server.change_disk()
                    self.trace(f"{server.name} has a new disk")
                    if len(server.roster.servers) == 1 and any(one.held for one in self.servers):
                        await self._look_for(server)
                        return
                server.disk.cut_power_at = rng.choice((None, rng.randrange(45)))
                server.turn_on()
            case "cut":
                names = [one.name for one in self.servers]
                rng.shuffle(names)
                at = rng.randrange(len(names) + 1)
                self.network.partition(names[:at], names[at:])
                self.count("partitions")
                self.trace(f"cut {names[:at]} {names[at:]}")
            case "heal":
                self.network.heal()

    async def _look_for(self, founder: BootstrapServer) -> None:
        """Restart a sole founder that lost its disk, while the other members can dial it.

        If they could not, its start would be indistinguishable from a first start.
        """
        self.network.heal()
        while not any(one.serves for one in self.servers):
            await asyncio.sleep(TICK_S)
        founder.turn_on()
        await asyncio.sleep(REMOTE_DIAL_WAIT_S + TICK_S)
        if f"{founder.path}/{MISSING_MEMBER_FILE}" not in founder.disk.files():
            raise BootstrapViolation(f"{founder.name} lost its disk and bootstraps a new cluster: {self._standing()}")

    async def _write(self) -> None:
        while True:
            await asyncio.sleep(self.rng.uniform(0.05, 0.5))
            serving = [one for one in self.servers if one.serves]
            if serving:
                await self._put(self.rng.choice(serving))

    async def _put(self, server: BootstrapServer) -> bool:
        self.written += 1
        key, cluster_id = b"k%d" % self.written, server.replica.cluster_id
        with suppress(DqliteError, PowerCut, TimeoutError):
            async with asyncio.timeout(REQUEST_S):
                await server.kv.put(rpc_pb2.PutRequest(key=key, value=b"v"))
            self.acknowledged[key] = cluster_id
            return True
        return False

    async def settle(self) -> None:
        """Heal all faults, follow the advice in refusals, and wait for a single cluster."""
        loop = asyncio.get_running_loop()
        self.network.heal()
        for server in self.servers:
            server.disk.cut_power_at = None
            if not server.wanted:
                server.turn_on()
        deadline_s = loop.time() + SETTLED_WITHIN_S
        while not await self._is_whole():
            if loop.time() > deadline_s:
                raise BootstrapViolation(f"no whole cluster after {SETTLED_WITHIN_S:g} s: {self._standing()}")
            await self._obey()
            await asyncio.sleep(TICK_S)
        leader = next(one for one in self.servers if one.serves and one.replica.is_leader)
        for key, cluster_id in self.acknowledged.items():
            found = await leader.kv.range(rpc_pb2.RangeRequest(key=key))
            if not found.kvs:
                raise BootstrapViolation(f"{key!r} was acknowledged in {cluster_id:x} and is lost")

    async def _is_whole(self) -> bool:
        if not all(one.serves for one in self.servers):
            return False
        clusters = {one.replica.cluster_id for one in self.servers}
        if len(clusters) > 1 or any(one.replica.is_learner for one in self.servers):
            return False
        leader = next((one for one in self.servers if one.replica.is_leader), None)
        if leader is None or len(leader.replica.members()) != len(self.servers):
            return False
        return await self._put(leader)

    async def _obey(self) -> None:
        """Act as the operator: follow the advice in the servers' refusals to start."""
        leader = next((one for one in self.servers if one.serves and one.replica.is_leader), None)
        for server in self.servers:
            if server.refusal == "removed":
                await server.turn_off()
                server.disk = SimulatedDisk(random.Random(f"{self.seed}/emptied/{server.lives}"))
                server.turn_on()
            elif leader is not None and (advice := _REMOVE.search(server.refusal)):
                self.count("members removed")
                with suppress(DqliteError):
                    await leader.replica.remove_member(int(advice[1], 16))
                server.refusal = ""

    def _standing(self) -> str:
        return "; ".join(
            f"{one.name}: serves={one.serves} refusal={one.refusal!r} holds={one.held}"
            + (f" members={[m.name for m in one.replica.members()]}" if one.serves else "")
            for one in self.servers
        )

    async def close(self) -> None:
        for server in self.servers:
            await server.turn_off()


def run(seed: int, folder: Path) -> Counter[str]:
    """Run one seed and return its event counts. Raises if an invariant is violated."""

    async def main() -> Counter[str]:
        world = BootstrapScenario(seed, folder)
        try:
            await world.course()
            await world.settle()
            world.count(f"clusters of {len(world.servers)}")
            world.reached["writes"] += len(world.acknowledged)
            return world.reached
        except BaseException as error:
            error.add_note("\n".join([f"seed {seed}", *_without_noise(world.events)[-80:]]))
            raise
        finally:
            await world.close()

    return run_virtual(main)


def _without_noise(events: list[str]) -> list[str]:
    noise = (" bytes ", " connect ", " end ", " job ", " peer ")
    return [one for one in events if not any(part in one for part in noise)]


def attempt(seed: int) -> tuple[int, Counter[str], str]:
    """Run one seed in a worker process, and return any failure as text."""
    logging.disable()
    with tempfile.TemporaryDirectory(prefix="founding-") as folder:
        try:
            return seed, run(seed, Path(folder)), ""
        except Exception:
            return seed, Counter(), traceback.format_exc()


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.bootstrap")
    parser.add_argument("--seeds", type=int, default=50, help="how many seeds")
    parser.add_argument("--first", type=int, default=1, help="the first seed")
    parser.add_argument("--minutes", type=float, default=60.0, help="begin no seed after this time")
    parser.add_argument("--processes", type=int, default=2, help="runs side by side")
    options = parser.parse_args()
    deadline_s = time.monotonic() + options.minutes * 60

    def seeds() -> Iterator[int]:
        for seed in range(options.first, options.first + options.seeds):
            if time.monotonic() < deadline_s:
                yield seed

    reached: Counter[str] = Counter()
    done = failed = 0
    with multiprocessing.get_context("spawn").Pool(options.processes) as pool:
        pending = seeds()
        running = [pool.apply_async(attempt, (one,)) for one in islice(pending, 4)]
        while running:
            seed, found, failure = running.pop(0).get()
            running += [pool.apply_async(attempt, (one,)) for one in islice(pending, 1)]
            done, reached = done + 1, reached + found
            if failure:
                failed += 1
                print(f"seed {seed} failed\n{failure}", flush=True)
            if done % 50 == 0:
                print(f"{done} seeds, {failed} failed", flush=True)
    for what, times in sorted(reached.items()):
        print(f"{what:32} {times:8,}")
    print(f"{done} seeds, {failed} failed")
    return 1 if failed or not done else 0


if __name__ == "__main__":
    sys.exit(main())

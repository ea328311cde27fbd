"""The simulated cluster of one seed, with its checkers and its simulated operator."""

from __future__ import annotations

import asyncio
import random
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Any, TypeVar

from dqlite_py.errors import DqliteError
from dqlite_py.replica.contract import Member
from dqlite_py.replica.replica import Replica
from tests.kit.simulation.aging import start_aged
from tests.kit.simulation.cluster import SimCluster
from tests.kit.simulation.disk import PowerCut
from tests.kit.simulation.network import local_network
from tests.kit.simulation.restored import RESTORED_REVISION
from tests.kit.simulation.witness import SimWitness
from tests.simulation.clocks import StampChecker
from tests.simulation.consensus import RaftSafetyChecker, Violation
from tests.simulation.coverage import Coverage
from tests.simulation.history import History
from tests.simulation.member import MemberGone, SimServer
from tests.simulation.random_limits import limits_of
from tests.simulation.space_requests import grant_requested_space

T = TypeVar("T")

_JANITOR_S = 0.5
_GRANT_INTERVAL_S = 6.0  # long enough for a member to measure its disk again
_LINES_EACH = 12  # transcript lines kept per member and per source of faults
_NOISE = (" bytes ", " connect ", " end ", " job ", " peer ")


def distant_network(rng: random.Random, source: str, target: str) -> float:
    """Latency in seconds between sites, with congestion."""
    return rng.uniform(0.005, 0.02) if rng.random() < 0.98 else rng.uniform(0.02, 0.3)


class World(SimCluster):
    """A cluster whose membership changes. ``members`` holds those that have not been removed."""

    members: list[SimServer]  # type: ignore[assignment]
    sizes: tuple[int, ...] = (1, 2, 3, 3, 3, 3, 4, 5, 5, 7)  # each seed draws one
    mixes_releases = False  # whether each start of a server runs the previous release or the checkout at random

    def __init__(self, seed: int, folder: Path) -> None:
        self.rng = random.Random(f"{seed}/world")
        self.coverage = Coverage()
        self.consensus = RaftSafetyChecker(self.coverage)
        self.history = History()
        self.stamps = StampChecker(self.coverage)
        self.is_over = False  # set during the teardown
        self._traced = 0
        self._next_grant_s = 0.0
        self._recent: defaultdict[str, deque[tuple[int, str]]] = defaultdict(lambda: deque(maxlen=_LINES_EACH))
        self.violation: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.retired: list[SimServer] = []
        self.next_number = 1
        self.active = False  # whether workloads and faults are running
        self.keeps_read_replica = False  # whether a removed read replica is replaced
        size = self.rng.choice(self.sizes)
        # The fraction of Raft messages that are duplicated or reordered.
        self.mangled = self.rng.choice((0.0, 0.04, 0.04, 0.1, 0.3))
        super().__init__(seed, folder, size, limits_of(seed))
        self.network.latency_s = self.rng.choice((local_network, local_network, distant_network))

    def make_member(self, number: int) -> SimServer:
        self.next_number = max(self.next_number, number + 1)
        return SimServer(self, number)

    async def start_aged(self, witness: SimWitness | None = None) -> None:
        """Start the cluster in the aged state. The checkers observe the aging too."""
        self.history.begin_at(RESTORED_REVISION)
        self.keeps_read_replica = True
        await start_aged(self, witness)

    def trace(self, text: str) -> None:
        # Stream and job events make up most of a trace, and do not help a reader.
        if self.is_over or self.violation.done() or any(noise in text for noise in _NOISE):
            return
        self._traced += 1
        line = f"{asyncio.get_running_loop().time():10.4f} {text}"
        self._recent[text.partition(".")[0].partition(" ")[0]].append((self._traced, line))

    def transcript(self) -> list[str]:
        """Return the last events of each member, in order."""
        return [line for _, line in sorted(chain.from_iterable(self._recent.values()))]

    def extra_faults(self) -> list[Coroutine[Any, Any, None]]:
        """Return additional fault injectors to run while the cluster is active."""
        return []

    # --- violations -------------------------------------------------------------------------------
    def report_violation(self, text: str, cause: BaseException | None = None) -> None:
        """Record a violation of an invariant, which ends the run immediately."""
        self.trace(f"VIOLATION {text}")
        if not self.violation.done():
            violation = Violation(text)
            violation.__cause__ = cause
            self.violation.set_exception(violation)

    def guarded(self, check: Callable[[], None]) -> None:
        """Run a check so that a violation ends the run instead of raising in the observed code."""
        try:
            check()
        except Violation as error:
            self.report_violation(str(error))

    # --- members ----------------------------------------------------------------------------------
    def named(self, number: int) -> SimServer | None:
        return next((m for m in self.members if m.number == number), None)

    def responsive_members(self) -> list[SimServer]:
        return [m for m in self.members if m.answers]

    def newest_view(self) -> list[Member]:
        """Return the member list of the running member with the highest applied index."""
        views = [m for m in self.members if m.answers]
        if not views:
            return []
        best = max(views, key=lambda m: m.replica.applied_index)
        return best.replica.members()

    def is_cut_off(self, member: SimServer) -> bool:
        """Return whether no other member can reach this one."""
        others = [m for m in self.members if m is not member]
        return bool(others) and not any(self.network.passes(o.name, member.name) for o in others)

    # --- the simulated operator -------------------------------------------------------------------
    async def run_operator(self) -> None:
        """Periodically start added members, retire removed ones and restart stopped ones."""
        while self.active:
            await asyncio.sleep(_JANITOR_S)
            await self.clean()

    async def clean(self) -> None:
        await self._start_added()
        self._grant_space()
        for member in list(self.members):
            if member.busy:
                continue
            if self._is_removed(member):
                await self._retire(member)
                if member.condemned:
                    self.coverage.hit("members replaced")
                    await self._order(self._add_learner)
            elif member.condemned:
                if member.up:
                    await member.crash()
                await self._order(lambda r, gone=member.number: r.remove_member(gone))
            elif member.stopped_by is not None:
                member.busy = True
                await member.crash()
                await member.start()
                member.busy = False

    def _grant_space(self) -> None:
        now_s = asyncio.get_running_loop().time()
        if now_s >= self._next_grant_s:
            self._next_grant_s = now_s + _GRANT_INTERVAL_S
            self.coverage.hit("disks enlarged", sum(map(grant_requested_space, self.responsive_members())))

    async def _start_added(self) -> None:
        view = self.newest_view()
        known = {m.number for m in self.members} | {m.number for m in self.retired}
        for record in view:
            if record.id not in known:
                joiner = self.make_member(record.id)
                joiner.prepare_to_join(tuple(view))
                self.members.append(joiner)
                await joiner.start()

    @property
    def is_forgetting(self) -> bool:
        """Whether a member has lost its disk, or some of the data on it."""
        return any(m.condemned or m.is_forgetful for m in self.members)

    async def _add_learner(self, replica: Replica) -> None:
        url, name = self.new_url()
        await replica.add_member([url], is_learner=True, name=name)

    async def _order(self, change: Callable[[Replica], Awaitable[Any]]) -> None:
        """Request a membership change from the leader once. The next round sees its outcome."""
        leader = self.leader
        if leader is None:
            return
        with suppress(DqliteError, MemberGone, PowerCut, TimeoutError):
            async with asyncio.timeout(2.0):
                await leader.request(change(leader.replica))

    def _is_removed(self, member: SimServer) -> bool:
        catalogs = [m.catalog for m in self.members if m.answers]
        return any(member.number in catalog.removed_member_ids for catalog in catalogs)

    async def _retire(self, member: SimServer) -> None:
        """Shut down a removed member, as its server would on learning of the removal."""
        member.busy = True
        member.retired = True
        if member.up:
            await member.crash()
        self.members.remove(member)
        self.retired.append(member)

    # --- membership ------------------------------------------------------------------------------
    def new_url(self) -> tuple[str, str]:
        number = self.next_number
        self.next_number += 1
        return f"http://n{number}:2380", f"n{number}"

    async def settle(self) -> None:
        """Heal all faults, start all members, and wait until they are repaired and have the same applied index."""
        self.network.heal()
        for member in self.members:
            self.network.resume(member.name)
            member.disk.fault = None
            member.busy = False
        for member in self.members:
            if member.stopped_by is not None:
                await member.crash()
            if not member.up and not member.condemned:
                await member.start()
        deadline_s = asyncio.get_running_loop().time() + 120
        while not self._level():
            await self.clean()
            if asyncio.get_running_loop().time() > deadline_s:
                self.report_violation(f"not level 120 s after the last fault:{self._standing()}")
                return
            with suppress(DqliteError):
                await asyncio.sleep(0.1)

    def _level(self) -> bool:
        if self.leader is None or any(not m.answers for m in self.members):
            return False
        if any(hosted.damage.page_numbers for m in self.members for hosted in m.hosted):
            return False
        view = {m.id for m in self.newest_view()}
        indexes = {m.replica.applied_index for m in self.members}
        opened = all(m.primary for m in self.members)
        return len(indexes) == 1 and opened and view == {m.number for m in self.members}

    def _standing(self) -> str:
        rows = [
            f"{m.name}: up={m.up} applied={m.replica.applied_index} term={m.replica.term} "
            f"leader={m.replica.leader_id} commit={m.commit_index} {m.raw.conf_state} "
            f"disk={m.disk.used_bytes()}/{m.disk.capacity} {m.parts.env.catch_up.rows_for_leader()}"
            for m in self.members
        ]
        return "\n".join(["", *rows])

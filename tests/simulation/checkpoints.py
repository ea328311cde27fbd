"""A scenario in which checkpoints are torn, cancelled, refused and retried, as are restarts.

Pages are logged as deltas, so each start needs every page as it was at the base (invariant "exact
delta base"). A repair would hide a wrong page, so only the one member whose disk corrupts pages may
use one. Only every third seed has more than one member.

``python -m tests.simulation.checkpoints FIRST COUNT`` runs that many seeds.
"""

from __future__ import annotations

import asyncio
import errno
import random
import sys
import tempfile
import traceback
import types
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Generator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from dqlite_py.errors import DiskFailed, ReadersBusy
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.replica.sqlite.checkpoint import CheckpointResult
from dqlite_py.replica.storage.hosted_database import HostedDatabase
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.disk import PowerCut
from tests.kit.simulation.loop import run_virtual
from tests.kit.simulation.scenarios import get, leader_of
from tests.simulation.churn import READING, Churn, UnexpectedStop
from tests.simulation.random_limits import KIB, TIGHT_LIMITS

_STOPS_WITHIN_S = 1.0
_MAX_WAITS = 14  # awaits within one checkpoint
_MAX_STARTS = 8  # consecutive starts that may be interrupted
_FILES = (".undo", ".sqlite", ".base", ".sums", ".seg")
_CUTS = (  # the kinds of file on which consecutive power cuts happen
    (".undo",),
    (".sqlite", ".sqlite"),
    (".seg", ".undo"),
    (".base", ".undo", ".undo"),
    (".base", ".undo", ".sqlite"),
    (".sqlite", ".undo", ".base", ".undo"),
)
_FILL = (
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {}) "
    "INSERT INTO t(b) SELECT randomblob(700) FROM n"
)


class RepairFreeMember(SimReplica):
    """A member that records a failure if it starts a repair although its disk corrupts nothing."""

    rots = False
    healed_without_need = ""
    installed = 0  # snapshots, across all restarts

    def services(self) -> list[Coroutine[Any, Any, None]]:
        healer, installer = self.parts.repairer, self.parts.installer
        found, install = healer.try_repair, installer.install

        def judged(error: Any) -> bool:
            if not self.rots:
                self.healed_without_need = f"{self.name} takes a sound file for damaged: {error}"
            return found(error)

        async def counted(*arguments: Any) -> None:
            await install(*arguments)
            self.installed += 1

        healer.try_repair = judged  # type: ignore[method-assign]
        installer.install = counted  # type: ignore[method-assign]
        return super().services()


class RepairFreeCluster(SimCluster):
    """A cluster of members that must not need repairs."""

    def make_member(self, number: int) -> SimReplica:
        return RepairFreeMember(self, number)


@types.coroutine
def _given_up(work: Coroutine[Any, Any, None], waits: int) -> Generator[Any, Any, None]:
    """Await ``work``, and cancel the current task when it suspends for the ``waits``th time."""
    task, failed = asyncio.current_task(), None
    assert task is not None
    while True:
        try:
            awaited = work.send(None) if failed is None else work.throw(failed)
        except StopIteration:
            return
        failed, waits = None, waits - 1
        if waits == 0:
            task.cancel()
        try:
            yield awaited
        except BaseException as error:
            failed = error


class CheckpointScenario(Churn):
    """The client requests and the checkpoint faults of one run."""

    patience_s = (0.01, 0.05, 0.5, 0.5)  # a crashed member never responds

    def __init__(self, cluster: SimCluster, seed: int, duration_s: float) -> None:
        super().__init__(cluster, seed, duration_s)
        self._tried: Counter[bytes] = Counter()
        self._acknowledged: Counter[bytes] = Counter()
        self._free: list[bytes] = []

    async def run(self) -> None:
        await super().run()
        for key, number in self._acknowledged.items():
            found = int((await get(leader_of(self._cluster), key) or b"0").partition(b" ")[0])
            assert number <= found <= self._tried[key], f"{key!r}: {found}, {number} was answered"
        self.did["snapshots installed"] = sum(m.installed for m in self._members())

    async def _calm_down(self) -> None:
        await super()._calm_down()
        await self._cluster.settle()  # a member may have lost power at the last moment
        for member in self._members():
            if member.rots:  # otherwise the comparison may be the first to read a page
                await member.parts.scrubber.scrub_all()
                await self._cluster.wait_for(
                    lambda member=member: not any(one.damage.page_numbers for one in member.hosted), "whole files"
                )

    def _members(self) -> list[RepairFreeMember]:
        return [member for member in self._cluster.members if isinstance(member, RepairFreeMember)]

    def _check(self) -> None:
        super()._check()
        for member in self._members():
            if member.healed_without_need:
                raise UnexpectedStop(member.healed_without_need)

    # --- clients ---------------------------------------------------------------------------------
    def _actions(self) -> dict[Callable[..., Awaitable[Any]], int]:
        mine = {
            self._checkpoint: self._seed % 2,
            self._change: 10,
            self._fill: 1,
            self._restore: 1,
            self._compact: 1,
            self._transfer: 1,
        }
        return super()._actions() | mine

    async def _put(self, member: SimReplica, _name: str, rng: random.Random) -> None:
        """Write a key that no other client uses. Its value starts with the number of attempts.

        A key is not reused after an unknown outcome, because that write may still take effect.
        """
        key = self._free.pop() if self._free else b"key%d" % len(self._tried)
        self._tried[key] += 1
        value = b"%d " % self._tried[key] + rng.randbytes(rng.choice((10, 300)))
        await member.kv.put(rpc.PutRequest(key=key, value=value))
        self._acknowledged[key] = self._tried[key]
        self._free.insert(0, key)

    async def _checkpoint(self, member: SimReplica, _name: str, rng: random.Random) -> None:
        """Run a complete checkpoint, after a few cancelled attempts."""
        for _ in range(rng.choice((0, 1, 1, 3))):
            await self._give_up(member, "", rng)
            if rng.random() < 0.5:
                await self._put(member, "", rng)
        await member.replica.checkpoint()

    async def _bring_up(self, member: SimReplica, _name: str, _rng: random.Random) -> None:
        await member.replica.checkpoint()

    async def _give_up(self, member: SimReplica, _name: str, rng: random.Random) -> None:
        """Start a checkpoint, and cancel it at a random await."""
        waits = rng.randrange(1, _MAX_WAITS)
        await self._see(asyncio.ensure_future(_given_up(member.replica.checkpoint(), waits)))

    async def _interrupt(self, member: SimReplica, _name: str, rng: random.Random) -> None:
        """Start a checkpoint, and cancel it while it writes a random kind of file."""
        work = asyncio.ensure_future(member.replica.checkpoint())
        suffix = rng.choice((*_FILES, ".base", ".base", ".base"))

        def cancel(operation: str, path: str) -> None:
            if suffix in path and operation not in READING:
                work.cancel()

        member.disk.fault = cancel
        try:
            await self._see(work)
        finally:
            member.disk.fault = None

    async def _see(self, work: asyncio.Future[None]) -> None:
        work.add_done_callback(lambda done: done.cancelled() or done.exception())
        try:
            await asyncio.wait([work])
        finally:
            work.cancel()
        if work.cancelled():
            self.did["given up"] += 1
        else:
            work.result()

    async def _on_leader(self, name: str, *texts: str) -> None:
        leader = self._cluster.leader
        if leader is not None and leader.stopped_by is None:
            for text in texts:
                await leader.replica.databases.submit(name, text, len(text))

    async def _change(self, _member: SimReplica, name: str, rng: random.Random) -> None:
        some = f"WHERE a % 7 = {rng.randrange(7)}"
        change = f"UPDATE t SET b = randomblob({rng.randrange(900)}) {some}"
        await self._on_leader(name, rng.choice((change, change, f"DELETE FROM t {some}")))

    async def _fill(self, _member: SimReplica, name: str, rng: random.Random) -> None:
        await self._on_leader(name, _FILL.format(rng.choice((10, 100))))

    async def _restore(self, member: SimReplica, name: str, rng: random.Random) -> None:
        """Replace a database by a new one with the same name."""
        await member.replica.databases.drop(name)
        await member.replica.databases.create(name)
        await self._write(member, name, rng)
        await self._fill(member, name, rng)

    async def _compact(self, member: SimReplica, _name: str, _rng: random.Random) -> None:
        revision = member.machine.revision
        await member.kv.compact(rpc.CompactionRequest(revision=revision))

    async def _transfer(self, member: SimReplica, _name: str, _rng: random.Random) -> None:
        await member.replica.transfer_leadership(0)

    # --- faults ----------------------------------------------------------------------------------
    async def _disturb(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            for member in self._members():
                tasks.create_task(self._hurt(member))

    async def _hurt(self, victim: RepairFreeMember) -> None:
        """Inject faults into one member, independently of the others."""
        rng = random.Random(f"{self._seed}/{victim.name}/trouble")
        faults = (*[self._tear] * 6, self._fill_disk, self._hold_up, self._leave)
        pause_s = 0.3 if len(self._members()) == 1 else 4.0  # leave time for elections
        while self._goes_on:
            await asyncio.sleep(rng.uniform(0, pause_s))
            if victim.number == 2 and rng.random() < 0.1:
                self._rot(victim)
            await rng.choice(faults)(victim)
            self._check()

    async def _tear(self, victim: SimReplica) -> None:
        """Cut the power several times, each time at an operation on one kind of file."""
        for number, suffix in enumerate(self._rng.choice(_CUTS)):
            await self._press(victim, give_up=number == 0)
            left = self._rng.randrange(1, 8 if suffix == ".sqlite" else 4)

            def fault(operation: str, path: str, suffix: str = suffix) -> OSError | None:
                nonlocal left
                if suffix in path and operation not in READING:
                    left -= 1
                    if left == 0:
                        victim.disk.cut_power_at = victim.disk.changes
                return None

            await self._until_stopped(victim, fault)
            await self._restart(victim)

    async def _press(self, victim: SimReplica, *, give_up: bool) -> None:
        """Change some pages, optionally with cancelled checkpoints in between."""
        changes = (self._put, self._change, self._put)
        given_up = (self._give_up, self._interrupt, *changes) if give_up else ()
        for action in (*changes, *given_up):
            if victim.stopped_by is None:
                await self._attempt(action, victim, self._rng)

    async def _fill_disk(self, victim: SimReplica) -> None:
        """Fail the write of a checkpoint's undo file with ENOSPC."""
        left = self._rng.randrange(3)

        def fault(operation: str, path: str) -> OSError | None:
            nonlocal left
            if path.endswith(".undo") and operation in ("pwrite", "create"):
                left -= 1
                if left < 0:
                    return OSError(errno.ENOSPC, "simulated")
            return None

        await self._until_stopped(victim, fault)
        self.did["no room for saved pages"] += left < 0
        await self._restart(victim)

    async def _until_stopped(self, victim: SimReplica, fault: Callable[[str, str], OSError | None]) -> None:
        victim.disk.fault = fault
        if victim.stopped_by is None:
            await self._attempt(self._bring_up, victim, self._rng)
        with suppress(TimeoutError):
            async with asyncio.timeout(self._rng.choice((0.1, _STOPS_WITHIN_S))):
                await victim.stopped.wait()
        victim.disk.fault = None

    async def _hold_up(self, victim: SimReplica) -> None:
        """Make checkpoints fail or end incomplete, as readers on old snapshots do."""
        rng = self._rng

        def held_up(checkpoint: Callable[..., CheckpointResult]) -> Any:
            def run(**options: Any) -> CheckpointResult:
                if rng.random() < 0.3:
                    raise ReadersBusy
                found = checkpoint(**options)
                self.did["incomplete"] += 1
                return CheckpointResult(False, found.frames)

            return run

        held: list[HostedDatabase] = list(victim.hosted)
        for hosted in held:
            hosted.db.checkpoint = held_up(hosted.db.checkpoint)  # type: ignore[method-assign]
        await asyncio.sleep(rng.uniform(0, 2))
        for hosted in held:
            del hosted.db.checkpoint

    async def _leave(self, victim: SimReplica) -> None:
        """Keep a member down for long enough that it needs a snapshot."""
        await victim.crash()
        await asyncio.sleep(self._rng.uniform(1, 5))
        await self._start(victim)

    def _rot(self, victim: RepairFreeMember) -> None:
        files = victim.disk.files()
        paths = [n for n, data in files.items() if "/db/" in n and n.endswith(".sqlite") and data]
        if paths:
            path = self._rng.choice(paths)
            victim.rots = True
            victim.disk.flip(path, self._rng.randrange(len(files[path])))
            self.did["bits rotten"] += 1

    async def _restart(self, victim: SimReplica) -> None:
        """Restart a member repeatedly, with power cuts during the start and the replay."""
        for _ in range(self._rng.randrange(1, _MAX_STARTS)):
            self._note_cut(victim)
            self._check()
            await victim.crash()
            await self._start(victim)
            with suppress(PowerCut):
                saved = any(one.undo_file.had_pages for one in victim.hosted)
                self.did["pages put back"] += saved
            if victim.disk.cut_power_at is None:
                return
            with suppress(TimeoutError):
                async with asyncio.timeout(self._rng.choice((0.02, 0.5))):
                    await victim.stopped.wait()
            if victim.stopped_by is None:
                victim.disk.cut_power_at = None
                return
            self.did["cut soon after the start"] += 1

    def _note_cut(self, victim: SimReplica) -> None:
        if isinstance(victim.stopped_by, PowerCut | DiskFailed) and victim.disk.trace:
            operation, _, path = victim.disk.trace[-1].partition(" ")
            kind = next((suffix for suffix in _FILES if suffix in path), "elsewhere")
            self.did[f"cut at {operation} {kind}"] += 1


def run(seed: int, folder: Path, duration_s: float = 30.0) -> Counter[str]:
    """Run one seed and return its event counts. Raises if an invariant is violated."""
    rng = random.Random(f"{seed}/checkpoints")
    limits = replace(
        TIGHT_LIMITS,
        apply_delay_s=0.002,
        checkpoint_interval_entries=rng.choice((7, 60, 1000, 1000)),
        catch_up_entries=rng.choice((0, 0, 100)),
        multi_part_threshold_bytes=rng.choice((6 * KIB, 48 << 20)),
        max_part_frames_bytes=4 * KIB,
        page_size=rng.choice((512, 1024, 4096)),
    )

    async def main() -> Counter[str]:
        cluster = RepairFreeCluster(seed, folder, 1 if seed % 3 else 3, limits)
        await cluster.start()
        await cluster.wait_for(lambda: cluster.leader, "a first leader")
        checkpoints = CheckpointScenario(cluster, seed, duration_s)
        try:
            await checkpoints.run()
        finally:
            for member in cluster.members:
                if member.up:
                    await member.crash()
        return checkpoints.did

    return run_virtual(main, limit_s=900.0)


def run_seeds(simulate: Callable[[int, Path], Counter[str]]) -> int:
    """Run the seeds given on the command line and print event counts; return how many failed."""
    first, seeds = int(sys.argv[1]), int(sys.argv[2])
    met: Counter[str] = Counter()
    failed = []
    for seed in range(first, first + seeds):
        try:
            with tempfile.TemporaryDirectory() as folder:
                did = simulate(seed, Path(folder))
        except Exception:
            traceback.print_exc()
            failed.append(seed)
            print(f"seed {seed}: FAILED", flush=True)
            continue
        met += did
        print(f"seed {seed}: {dict(did)}", flush=True)
    print(f"{seeds} seeds: {dict(sorted(met.items()))}, failed: {failed}")
    return len(failed)


def run_aged_seeds(simulate: Callable[..., Counter[str]]) -> int:
    """Run seeds like ``run_seeds``, from the aged state unless the command line ends with ``--young``."""
    if sys.argv[3:] not in ([], ["--young"]):
        raise SystemExit("the arguments are: FIRST COUNT [--young]")
    return run_seeds(partial(simulate, aged=not sys.argv[3:]))


if __name__ == "__main__":
    sys.exit(run_seeds(run))

"""Fake members with one log, whose backup services share a destination on virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

from dqlite_py.backup.formats import segments, snapshot_names
from dqlite_py.backup.formats.inventory import BackupLister, Timeline
from dqlite_py.backup.formats.segment_builder import CommitSamples, SegmentBuilder
from dqlite_py.backup.formats.snapshot_file import SnapshotOrigin
from dqlite_py.backup.restore.rewind import RecoveryTarget, write_snapshot_at
from dqlite_py.backup.storage.encryption import NO_RECIPIENTS
from dqlite_py.backup.tasks.health import BackupHealth, DestinationHealth
from dqlite_py.backup.tasks.service import BackupService
from dqlite_py.lib.config import MemberConfig, SnapshotConfig
from tests.backup.fake_member import CLUSTER, NOON_S, run_without_threads, write_empty_snapshot
from tests.backup.hosted_bucket import PLACE, HostedBucket
from tests.backup.writing_member import WritingMember, digests_in

NAMES = ("n1", "n2", "n3")
DAY_S = 24 * 3600


class _Member(WritingMember):
    stats = SimpleNamespace(disconnects=lambda _: 0, connected_peers=set)

    def members(self) -> list[Any]:
        numbered = enumerate(NAMES, 1)
        return [SimpleNamespace(name=name, id=one, is_learner=False, is_witness=False) for one, name in numbered]

    async def call_member(self, *_: object) -> bytes:
        """No member has recipients."""
        return b"{}"


class Site:
    """The members NAMES. ``leader`` writes to the log of all of them."""

    def __init__(self, scratch: Path, config: SnapshotConfig, seed: int = 0) -> None:
        self.config, self._scratch, self._random = config, scratch, Random(seed)
        self.members = {name: _Member(self._random) for name in NAMES}
        self.leader = self.members["n1"]
        for number, (name, member) in enumerate(self.members.items(), 1):
            (scratch / name).mkdir()
            member.member_id, member.log = number, self.leader.log
        self._running: dict[str, asyncio.Task[None]] = {}

    def run(self, script: Callable[[], Awaitable[None]]) -> None:
        """Run ``script`` from noon, and then kill the members."""

        async def main() -> None:
            try:
                await script()
            finally:
                await self.kill(*self._running)

        run_without_threads(main, limit_s=2 * DAY_S)

    async def start(self, *names: str, **settings: Any) -> None:
        """Start members within a second. ``settings`` replace those of the site."""
        for name in names:
            member: Any = self.members[name]
            member.health, own = BackupHealth(), MemberConfig(name=name, data_dir=f"{self._scratch}/{name}")
            clock: Any = SimpleNamespace(now_s=asyncio.get_running_loop().time, wall_s=member.now_s)
            config = replace(self.config, **settings)
            service = BackupService(member, member, config, own, clock, member.health, revisions=member)
            self._running[name] = asyncio.ensure_future(service.run())
            await asyncio.sleep(self._random.choice((0, 0, 0.3)))

    async def kill(self, *names: str) -> None:
        for name in names:
            (task := self._running.pop(name)).cancel()
            with suppress(asyncio.CancelledError):
                await task

    async def write_for(self, duration_s: float, every_s: float = 20, pages: int = 1) -> None:
        for _ in range(round(duration_s / every_s)):
            self.leader.write(pages)
            for member in self.members.values():
                member.revision += 1
            await asyncio.sleep(every_s)
            assert not any(task.done() for task in self._running.values())

    def compact(self) -> None:
        """Discard the live history."""
        for member in self.members.values():
            member.compact_revision = member.revision

    async def status(self) -> list[DestinationHealth]:
        """Request an audit of each running member, as `status --cluster` does."""
        healths = [self.members[name].health for name in self._running]
        await asyncio.gather(*(request() for health in healths for request in health.audit_requests))
        return [health.destinations[0] for health in healths]

    async def errors(self) -> list[str]:
        """Return the reasons why `status --cluster` would fail."""
        return [
            error
            for one in await self.status()
            for error in (
                one.snapshot_error,
                one.archive_error,
                one.retention_error,
                *one.audit[:1],
                one.audit.expiry_error,
            )
            if error
        ]

    def timeline(self) -> Timeline:
        return BackupLister(self.config.directory).list().timeline(CLUSTER)

    def assert_recoverable(self) -> None:
        """Assert that a restore has every write."""
        target, out = RecoveryTarget(timeline=CLUSTER), f"{self._scratch}/restored.zip"
        assert digests_in(write_snapshot_at(self.config.directory, target, out, warn=print)) == self.leader.digests()

    def add_earlier_backups(self, bucket: HostedBucket, days: int, files_per_day: int) -> None:
        """Add what n1 would have saved in the days until now: a snapshot for each day, and the changes after it."""
        leader = self.leader
        builder = SegmentBuilder(CommitSamples(), leader.applied_index, 1, None, 0, leader.snapshot_mark())
        for number in range(-days * files_per_day, 0):
            leader.clock_error_s = lambda _, number=number: number * DAY_S / files_per_day  # type: ignore[misc]
            if number % files_per_day == 0:
                leader.write_snapshot(_scheduled_path(CLUSTER, leader.now_s() + 60), "schedule")
            leader.write()
            builder.add(leader.log[-1])
            builder.finish_batch()
            batch = builder.finished_batches.pop()
            segment, chunks = segments.encode_segment("n1", CLUSTER, batch, leader.now_s(), NO_RECIPIENTS)
            bucket.files[segment.name] = b"".join(chunks)
        leader.clock_error_s = lambda _: 0.0


def add_other_clusters(bucket: HostedBucket, count: int, files_each: int) -> None:
    """Add the backups of clusters whose members have the same names."""
    random = Random(count)
    for cluster_id in (random.getrandbits(64) for _ in range(count)):
        for unix_s in (NOON_S - day * DAY_S for day in range(1, 6)):
            write_empty_snapshot(_scheduled_path(cluster_id, unix_s), SnapshotOrigin("", cluster_id, 1, 1, unix_s))
        for index in range(2, files_each + 2):
            marks, period = f"{random.getrandbits(64):016x}", f"{NOON_S * 1000:.0f}+60000"
            bucket.files[f"n1,{marks}-1+0000cafe+{period}-{cluster_id:x}-{index}-{index}-{NOON_S:.0f}.changes"] = b""
    bucket.files = dict(sorted(bucket.files.items()))


def _scheduled_path(cluster_id: int, unix_s: float) -> str:
    series = snapshot_names.member_file_name_prefix(snapshot_names.SCHEDULED_PREFIX, "n1", cluster_id)
    return f"{PLACE}/{snapshot_names.format_file_name(series, unix_s)}"

"""A fake member whose backup service runs on virtual time against a real directory."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Callable, Coroutine
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from dqlite_py.backup.formats import snapshot_file
from dqlite_py.backup.formats.snapshot_file import DatabaseSource, SnapshotManifest, SnapshotOrigin
from dqlite_py.backup.storage import files as storage
from dqlite_py.backup.tasks.health import BackupHealth, DestinationHealth
from dqlite_py.backup.tasks.service import BackupService
from dqlite_py.lib.config import MemberConfig, SnapshotConfig
from dqlite_py.raft import Entry, EntryKind
from dqlite_py.replica.consensus.cluster_time import ClusterTimeReading
from dqlite_py.replica.core.free_space import SpaceReport
from tests.kit.simulation.loop import run_virtual

CLUSTER = 7
NOON_S = datetime(2026, 6, 1, 12, 0).timestamp()


def write_empty_snapshot(path: Path | str, origin: SnapshotOrigin) -> SnapshotManifest:
    """Write a valid snapshot of an empty keyspace."""
    with tempfile.TemporaryDirectory() as scratch:
        snapshot_file.create_database(f"{scratch}/etcd")
        return snapshot_file.write_snapshot(str(path), origin, [DatabaseSource("etcd", f"{scratch}/etcd")])


class FakeBackupMember:
    """The replica, the saver and the clock of member n1, which has applied ten empty entries."""

    cluster_id, member_id, applied_index, branch_origin = CLUSTER, 1, 10, (0, 0)
    leader_id, auto_restore_index = member_id, 0
    revision = compact_revision = 0
    db_size_bytes, databases = 0, SimpleNamespace(list_databases=list)

    def __init__(self, *failures: Exception) -> None:
        """The first attempts to save a snapshot raise ``failures``."""
        self._failures = list(failures)
        self.saved: list[str] = []  # file names
        self.data_dir = "/proc"  # any unwritable directory on another file system than the backups
        self.clock_error_s: Callable[[float], float] = lambda _elapsed_s: 0.0

    def now_s(self) -> float:
        elapsed_s = asyncio.get_running_loop().time()
        return NOON_S + elapsed_s + self.clock_error_s(elapsed_s)

    def cluster_time(self) -> ClusterTimeReading:
        return ClusterTimeReading(self.now_s(), True, 0, "")

    async def wait_ready(self) -> None:
        """The member is always ready."""

    async def read_barrier(self) -> None:
        """The member is always up to date."""

    async def try_read_barrier(self) -> bool:
        return True

    def space_report(self) -> SpaceReport:
        """The member owes no space to its log or to a checkpoint."""
        return SpaceReport(1 << 40, 1 << 40, 1 << 40, self.applied_index)

    def members(self) -> list[Any]:
        return [SimpleNamespace(name="n1", id=self.member_id, is_learner=False)]

    def register_call(self, _method: str, _handler: object) -> None:
        """No other member calls this one."""

    def retain_log_after(self, _index: int) -> None:
        """The log is never trimmed."""

    def applied_entries_after(self, index: int, _bytes_max: int) -> list[Entry]:
        indexes = range(index + 1, self.applied_index + 1)
        return [Entry(1, number, EntryKind.NORMAL, b"") for number in indexes]

    async def save(self, path: str, trigger: str, _recipients: object, *, stale: bool) -> SnapshotManifest:
        await asyncio.sleep(0.5)
        if self._failures:
            raise self._failures.pop(0)
        self.saved.append(Path(path).name)
        origin = SnapshotOrigin("", self.cluster_id, self.applied_index, 1, self.now_s(), stale=stale, trigger=trigger)
        origin = replace(origin, parent_cluster_id=self.branch_origin[0], branch_index=self.branch_origin[1])
        return write_empty_snapshot(path, replace(origin, auto_restore_index=self.auto_restore_index))

    async def work(self, _health: BackupHealth) -> None:
        """Run beside the backup service. A subclass writes here."""

    def backup_service(self, config: SnapshotConfig, health: BackupHealth, **options: bool) -> BackupService:
        """Create this member's backup service on the running loop."""
        member: Any = self
        clock: Any = SimpleNamespace(now_s=asyncio.get_running_loop().time, wall_s=self.now_s)
        own = MemberConfig(name="n1", data_dir=self.data_dir)
        return BackupService(member, member, config, own, clock, health, revisions=member, **options)

    def run_backups(self, config: SnapshotConfig, duration_s: float) -> DestinationHealth:
        """Run the backup service from noon for a virtual duration, and return its health."""
        health = BackupHealth()

        async def main() -> None:
            service = self.backup_service(config, health)
            running = asyncio.ensure_future(service.run())
            tasks = [running, asyncio.ensure_future(self.work(health))]
            await asyncio.wait([running], timeout=duration_s)
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
            for task in tasks:
                if not task.cancelled():
                    task.result()

        run_without_threads(main)
        return health.destinations[0]


def run_without_threads(main: Callable[[], Coroutine[Any, Any, None]], limit_s: float = 3600.0) -> None:
    """Run backup tasks on virtual time, which would not wait for a thread."""

    async def inline(work: Callable[[Any], Any], _stalled_s: float | None = None) -> Any:
        return work(snapshot_file.ignore_progress)

    with pytest.MonkeyPatch.context() as patch:
        for module in ("schedule", "claims", "archiver", "destination", "space", "service", "auditor", "recipients"):
            patch.setattr(f"dqlite_py.backup.tasks.{module}.run_in_backup_thread", inline)
        run_virtual(main, limit_s=limit_s)


def fail_first_listings(monkeypatch: pytest.MonkeyPatch, count: int) -> None:
    """Make the next ``count`` listings of any destination fail."""
    files_in, failures = (storage.list_files, [snapshot_file.SnapshotRefused(reason="no response")] * count)

    def unreachable(place: str, prefix: str = "") -> list[tuple[str, int]]:
        if failures:
            raise failures.pop()
        return files_in(place, prefix)

    monkeypatch.setattr(storage, "list_files", unreachable)

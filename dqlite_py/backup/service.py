"""The backup tasks of one server: a scheduler, an archiver and a space reclaimer for each destination."""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from dqlite_py.backup.archiver import LogArchiver
from dqlite_py.backup.destination import BackupDestination
from dqlite_py.backup.encryption import parse_recipients
from dqlite_py.backup.health import BackupHealth, DestinationHealth
from dqlite_py.backup.recipients import ClusterRecipients
from dqlite_py.backup.sampler import CommitSampler
from dqlite_py.backup.saver import SnapshotSaver
from dqlite_py.backup.schedule import SnapshotScheduler
from dqlite_py.backup.space import SpaceReclaimer
from dqlite_py.config import MemberConfig, SnapshotConfig
from dqlite_py.replica.replica import Replica
from dqlite_py.seams import Clock

DEFAULT_DIRECTORY_SUFFIX: Final = "-snapshots"  # of the directory beside the data directory

log = logging.getLogger(__name__)


class BackupService:
    """Owns the backup tasks. Destinations are independent: one that fails delays no other."""

    def __init__(
        self,
        replica: Replica,
        saver: SnapshotSaver,
        config: SnapshotConfig,
        member: MemberConfig,
        clock: Clock,
        health: BackupHealth,
    ) -> None:
        """Set up the backup tasks for each configured destination, and add its status record to
        ``health``.

        Raises SnapshotRefused if the public keys for encryption are invalid.
        """
        self._replica = replica
        self._sampler = CommitSampler(replica, health)
        self._schedulers: list[SnapshotScheduler] = []
        self._reclaimers: list[SpaceReclaimer] = []
        self._archivers: list[LogArchiver] = []
        self._archiving: dict[asyncio.Task[None], str] = {}
        self._stopping = asyncio.Event()
        self._places = [config.directory or member.data_dir + DEFAULT_DIRECTORY_SUFFIX]
        self._places += [config.mirror] if config.mirror else []
        recipients = parse_recipients(config.recipients)
        destinations: list[BackupDestination] = []
        for location in self._places:
            record = DestinationHealth(location, archive_interval_s=config.archive_interval_s)
            health.destinations.append(record)
            destination = BackupDestination(location, member.name, recipients, record)
            destinations.append(destination)
            reclaimer = SpaceReclaimer(destination, replica, member.data_dir, clock)
            self._reclaimers.append(reclaimer)
            self._schedulers.append(SnapshotScheduler(destination, replica, saver, reclaimer, config, clock))
            if config.archive_interval_s:
                record.archived_unix_s = clock.wall_s()
                archiver = LogArchiver(destination, replica, self._sampler, reclaimer, clock, self._retain_log)
                self._archivers.append(archiver)
        health.settings = config
        self._recipients = ClusterRecipients(replica, recipients, member.data_dir, destinations, health)
        if self._archivers:
            self._retain_log()

    async def run(self) -> None:
        """Run until cancelled. Raises only errors that must end the server."""
        await self._replica.wait_ready()
        await self._recipients.start()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._recipients.run())
            for scheduler, reclaimer in zip(self._schedulers, self._reclaimers, strict=True):
                tasks.create_task(scheduler.run())
                tasks.create_task(reclaimer.run())
            for archiver, location in zip(self._archivers, self._places, strict=False):
                self._archiving[tasks.create_task(archiver.run(self._stopping))] = location
            if self._archivers:
                tasks.create_task(self._sampler.run())

    async def flush(self, timeout_s: float) -> None:
        """Archive the last changes at an orderly stop, and give up after ``timeout_s``."""
        self._stopping.set()
        if not self._archiving:
            return
        _, unfinished = await asyncio.wait(self._archiving, timeout=timeout_s)
        for task in unfinished:
            fields = {"folder": self._archiving[task], "reason": "the destination is too slow"}
            log.error("cannot archive the last changes before shutdown", extra=fields)

    def _retain_log(self) -> None:
        self._replica.retain_log_after(min(a.archived_index for a in self._archivers))

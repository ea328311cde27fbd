"""The backup tasks of one server: a scheduler, an archiver, a space reclaimer and an auditor for each destination."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from dqlite_py.backup.formats.inventory import BackupInventory
from dqlite_py.backup.storage import files as storage
from dqlite_py.backup.storage.encryption import AgeRecipients, parse_recipients
from dqlite_py.backup.storage.files import PROBE_TIMEOUT_S, SnapshotRefused
from dqlite_py.backup.storage.mounts import MOUNT_FILES, MountGuard
from dqlite_py.backup.storage.threads import run_in_backup_thread
from dqlite_py.backup.tasks import overlap
from dqlite_py.backup.tasks.archiver import LogArchiver, Revisions
from dqlite_py.backup.tasks.auditor import BackupAuditor
from dqlite_py.backup.tasks.claims import CLAIM_EXPIRY_S, RunMarker, StopMarker, clean_stop_path
from dqlite_py.backup.tasks.destination import BackupDestination
from dqlite_py.backup.tasks.fingerprints import FINGERPRINTS_SUFFIX, Fingerprints
from dqlite_py.backup.tasks.health import BackupHealth, DestinationHealth
from dqlite_py.backup.tasks.missing_record import MISSING_SUFFIX, MissingRecord
from dqlite_py.backup.tasks.recipients import ClusterRecipients
from dqlite_py.backup.tasks.sampler import CommitSampler
from dqlite_py.backup.tasks.saver import SnapshotSaver
from dqlite_py.backup.tasks.schedule import SnapshotScheduler
from dqlite_py.backup.tasks.space import SpaceReclaimer
from dqlite_py.errors import DqliteError, Fatal
from dqlite_py.lib.config import MemberConfig, SnapshotConfig
from dqlite_py.lib.config.data_directory import default_snapshot_directory
from dqlite_py.lib.seams import Clock
from dqlite_py.replica.replica import Replica

_FINAL_ATTEMPTS: Final = 3
_FINAL_RETRY_S: Final = 1.0
_FINAL_BARRIER_S: Final = 2.0  # the other members may be gone already
_FINAL_COMMIT_S: Final = 5.0  # for proposed writes, which never commit without a quorum or on a full disk

log = logging.getLogger(__name__)


class BackupService:
    """Owns the backup tasks. Once a timeline has begun in both destinations, neither delays the other."""

    def __init__(
        self,
        replica: Replica,
        saver: SnapshotSaver,
        config: SnapshotConfig,
        member: MemberConfig,
        clock: Clock,
        health: BackupHealth,
        *,
        revisions: Revisions,
        auto_restores: bool = False,
        is_founding: bool = False,
    ) -> None:
        """Set up the backup tasks for each configured destination, and add its status record to
        ``health``.

        ``auto_restores`` is ``--auto-restore``. ``is_founding`` is true in the start that creates the cluster.
        Raises SnapshotRefused if the public keys for encryption are invalid.
        """
        self._replica, self._saver = replica, saver
        self._data_dir = member.data_dir
        self._auto_restores, self._is_founding = auto_restores, is_founding
        self.may_serve = asyncio.Event()  # no client may write before this is set
        self._has_recipients = asyncio.Event()
        self._maintaining: list[asyncio.Task[None]] = []  # all but the archivers
        self._sampler = CommitSampler(replica, health)
        self._schedulers: list[SnapshotScheduler] = []
        self._reclaimers: list[SpaceReclaimer] = []
        self._archivers: list[LogArchiver] = []
        self._archiving: dict[asyncio.Task[None], str] = {}
        self._stopping, self._has_stopped = asyncio.Event(), asyncio.Event()
        self._marking: list[asyncio.Task[None]] = []
        self._places = [config.directory or default_snapshot_directory(member.data_dir)]
        self._places += [config.mirror] if config.mirror else []
        recipients = parse_recipients(config.recipients)
        destinations = _destinations(self._places, config, member, recipients)
        for destination in destinations:
            health.destinations.append(record := destination.health)
            reclaimer = SpaceReclaimer(destination, replica, member.data_dir, clock)
            self._reclaimers.append(reclaimer)
            self._schedulers.append(SnapshotScheduler(destination, replica, saver, reclaimer, config, clock))
            if record.archive_interval_s:
                record.archived_unix_s = clock.wall_s()
                archiver = LogArchiver(
                    destination, replica, self._sampler, reclaimer, clock, self._retain_log, revisions
                )
                self._archivers.append(archiver)
        self._auditors = [BackupAuditor(one, replica, config.retention, clock, auto_restores) for one in destinations]
        health.audit_requests += [auditor.refresh for auditor in self._auditors]
        for mirror in destinations[1:]:
            mirror.check_new_timeline = self._require_first_snapshot
        health.settings = config
        self._recipients = ClusterRecipients(replica, recipients, member.data_dir, destinations, health)
        if self._archivers:
            self._retain_log()

    async def run(self) -> None:
        """Run until cancelled. Raises only errors that must end the server."""
        await self._replica.wait_ready()
        overlap.require_not_withdrawn(self._replica.cluster_id, self._data_dir)
        if not self._saves_base_first():
            self.may_serve.set()
        await self._recipients.start()
        self._has_recipients.set()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._recipients.run())
            primary, *mirrors = self._schedulers
            self._maintaining.append(tasks.create_task(primary.run()))
            if not self.may_serve.is_set():
                await self._wait_for_first_base(primary)
                if primary.first_base_listing is not None:
                    await self._check_for_overlap(primary.first_base_listing)
                await self._forget_clean_stops()
                self.may_serve.set()
            if self._stopping.is_set():
                return
            if self._auto_restores:
                marker = RunMarker(self._places[0], self._replica.member_id)
                self._marking.append(tasks.create_task(marker.hold_until(self._has_stopped)))
            self._maintaining += [tasks.create_task(mirror.run()) for mirror in mirrors]
            self._maintaining += [tasks.create_task(reclaimer.run()) for reclaimer in self._reclaimers]
            self._maintaining += [tasks.create_task(auditor.run()) for auditor in self._auditors]
            for archiver, location in zip(self._archivers, self._places, strict=False):
                self._archiving[tasks.create_task(archiver.run(self._stopping))] = location
            if self._archivers:
                tasks.create_task(self._sampler.run())

    async def _forget_clean_stops(self) -> None:
        """The cluster is about to issue revisions, so the next automatic restore must raise the revision."""
        for cluster_id in filter(None, (self._replica.cluster_id, self._replica.branch_origin[0])):
            path = clean_stop_path(self._places[0], cluster_id)
            await self._change_clean_stop(partial(storage.unlink, path))

    async def _change_clean_stop(self, change: Callable[[], None]) -> None:
        try:
            if self._auto_restores:
                await run_in_backup_thread(lambda _: change(), PROBE_TIMEOUT_S)
        except SnapshotRefused as error:
            log.warning("cannot update the record of a clean stop", extra={"reason": error.reason})

    async def _require_first_snapshot(self) -> None:
        """Raise SnapshotRefused if ``--auto-restore`` restored this cluster, and the first destination lacks it.

        It may be a drill on read-only backups, which the original's next restore would continue from the mirror.
        """
        if not self._replica.auto_restore_index:
            return
        first = self._schedulers[0]
        await _wait_for_any(first.has_snapshot, first.has_failed, self._stopping)
        if not first.has_snapshot.is_set():
            raise SnapshotRefused(
                reason=f"the mirror gets no backups until {self._places[0]} has a snapshot of this restored cluster"
            )

    async def _check_for_overlap(self, inventory: BackupInventory) -> None:
        cluster_id = self._replica.cluster_id
        if self._is_founding:
            await run_in_backup_thread(lambda _: overlap.withdraw_if_outdated(inventory, cluster_id, self._data_dir))
        else:  # an earlier process may have served clients, whose writes only this snapshot has
            overlap.require_no_rival(inventory, cluster_id)

    def _is_sole_voter(self) -> bool:
        return [one.id for one in self._replica.members() if not one.is_learner] == [self._replica.member_id]

    def _saves_base_first(self) -> bool:
        """Return whether this may be the start of a timeline that later restores depend on."""
        if self._auto_restores and self._is_founding:
            return True
        return (self._auto_restores or bool(self._replica.branch_origin[0])) and self._is_sole_voter()

    async def _wait_for_first_base(self, scheduler: SnapshotScheduler) -> None:
        """Wait until the timeline has a snapshot.

        Only a cluster that ``--auto-restore`` has just created waits for a destination that fails,
        unless it has restored from a read-only one.
        Any other has lasting storage or an operator, and must be able to start during an outage.
        """
        scheduler.request_first_base(is_only_writer=self._auto_restores and self._is_sole_voter())
        outcomes = scheduler.has_snapshot, scheduler.has_failed
        if self._auto_restores and self._is_founding:
            is_restored = bool(self._replica.branch_origin[0])
            await _wait_for_any(scheduler.has_snapshot, *([scheduler.is_denied] if is_restored else []))
        elif await _wait_for_any(*outcomes, scheduler.has_responded, timeout_s=PROBE_TIMEOUT_S):
            await _wait_for_any(*outcomes)
        if not scheduler.has_snapshot.is_set():
            fields = {"folder": self._places[0], "remedy": "repair the destination; `dqlite-py status` shows its state"}
            log.warning("serving clients although this cluster may have no snapshot yet", extra=fields)

    async def save_everything(self, stop_serving: Callable[[], Awaitable[None]]) -> None:
        """Disconnect the clients, and make every applied write restorable from each destination.

        A replacement waits meanwhile. There is no time limit. Raises SnapshotRefused if a destination
        fails, and Overtaken if a replacement has started without some of the writes.
        """
        cluster_id = self._replica.cluster_id
        markers = [StopMarker(location, self._replica.member_id) for location in self._places]
        self._marking += [asyncio.ensure_future(marker.hold_until(self._has_stopped)) for marker in markers]
        try:
            await stop_serving()
            for inventory in (inventories := await self._save_applied_writes()):
                overlap.require_no_rival(inventory, cluster_id)
            if self._is_sole_voter():  # no other member can issue a revision
                path, index = (
                    clean_stop_path(self._places[0], cluster_id),
                    inventories[0].timeline(cluster_id).last_index,
                )
                await self._change_clean_stop(partial(_store_revocable, path, b"%d" % index))
        finally:
            self._has_stopped.set()
            for task in (await asyncio.wait(self._marking, timeout=CLAIM_EXPIRY_S))[1]:
                task.cancel()

    async def _save_applied_writes(self) -> list[BackupInventory]:
        if not await _wait_for_any(self._has_recipients, timeout_s=PROBE_TIMEOUT_S):
            raise SnapshotRefused(reason="the server had not finished loading its data")
        # After a crash, only a barrier reveals that the end of the log is committed.
        is_current = False
        with suppress(TimeoutError):
            async with asyncio.timeout(None if self._is_sole_voter() else _FINAL_BARRIER_S):
                is_current = await self._saver.try_read_barrier()
        # A read replica still has clients, and would acknowledge writes that follow the backup.
        with suppress(TimeoutError):
            async with asyncio.timeout(_FINAL_COMMIT_S if is_current else 0):
                await self._replica.finish_writes()
        if self._replica.awaits_snapshot:  # it applies nothing until then, which may take hours
            raise SnapshotRefused(reason="this member was receiving a snapshot, so only the others have the data")
        await self._replica.wait_applied(self._replica.last_commit[0])
        index = self._replica.applied_index
        self._stopping.set()
        for task in self._maintaining:
            task.cancel()
        await asyncio.wait(self._maintaining)
        save, numbers = partial(self._save_through, index=index, stale=not is_current), range(len(self._places))
        if self._replica.auto_restore_index and not any(one.has_snapshot.is_set() for one in self._schedulers):
            outcomes = [await save(number) for number in numbers]  # see ``_require_first_snapshot``
        else:
            outcomes = await asyncio.gather(*map(save, numbers))
        if failures := [one for one in outcomes if isinstance(one, str)]:
            raise SnapshotRefused(reason="; ".join(failures))
        return [one for one in outcomes if isinstance(one, BackupInventory)]

    async def _save_through(self, number: int, index: int, *, stale: bool) -> BackupInventory | str:
        """Make one destination restorable through ``index``. Return its listing after that, or why it failed."""
        location, failure = self._places[number], ""
        if archiving := [task for task, place in self._archiving.items() if place == location]:
            await asyncio.wait(archiving)
        for attempt in range(_FINAL_ATTEMPTS):
            await asyncio.sleep(attempt * _FINAL_RETRY_S)
            if number < len(self._archivers) and self._archivers[number].archived_index < index:
                await self._archivers[number].run(self._stopping)
            try:
                return await self._schedulers[number].save_unless_recoverable(index, stale=stale)
            except Fatal:
                raise
            except DqliteError as error:
                failure = f"{location}: {error}"
        return failure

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
        self._replica.retain_log_after(min(a.retained_index for a in self._archivers))


def _destinations(
    places: list[str], config: SnapshotConfig, member: MemberConfig, recipients: AgeRecipients
) -> list[BackupDestination]:
    """Return the destinations of a member. Only the first one gets the archive of ``--snapshot-history``."""
    first, *mirrors = (
        BackupDestination(
            place,
            member.name,
            recipients,
            DestinationHealth(place, archive_interval_s=config.archive_interval_s),
            MountGuard(place, Path(member.data_dir, mount_file)),
            Fingerprints(place, Path(member.data_dir, setting + FINGERPRINTS_SUFFIX)),
            MissingRecord(place, Path(member.data_dir, setting + MISSING_SUFFIX)),
        )
        for place, (setting, mount_file) in zip(places, MOUNT_FILES.items(), strict=False)
    )
    if config.keeps_history:
        first.history_s, first.health.archive_interval_s = config.history_s, config.primary_archive_interval_s
    return [first, *mirrors]


async def _wait_for_any(*events: asyncio.Event, timeout_s: float | None = None) -> bool:
    """Wait until one of ``events`` is set. Return False if the time runs out first."""
    waiting = [asyncio.ensure_future(event.wait()) for event in events]
    try:
        done, _ = await asyncio.wait(waiting, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in waiting:
            task.cancel()
    return bool(done)


def _store_revocable(path: str, content: bytes) -> None:
    """Store a record only if it can be deleted when it no longer holds. Blocks; raises SnapshotRefused."""
    storage.store_bytes(path, [b""])
    storage.unlink(path)
    storage.store_bytes(path, [content])

"""The task that archives a member's applied log entries to one backup destination."""

from __future__ import annotations

import asyncio
import logging
import os
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple, Protocol

from dqlite_py.backup.formats import segments
from dqlite_py.backup.formats.history import UNKNOWN_MARK, fingerprint_in_log, mark_in_log
from dqlite_py.backup.formats.inventory import BackupInventory, Timeline, segment_end_ms
from dqlite_py.backup.formats.segment_builder import SegmentBuilder
from dqlite_py.backup.formats.segments import ArchiveSegment, SegmentBatch, TimePeriod
from dqlite_py.backup.formats.snapshot_file import SnapshotRefused, Tick
from dqlite_py.backup.storage import files as storage
from dqlite_py.backup.storage import s3
from dqlite_py.backup.storage.threads import run_in_backup_thread
from dqlite_py.backup.tasks.destination import BackupDestination, confirmed_last_index, contradicts_log
from dqlite_py.backup.tasks.fingerprints import content_digest
from dqlite_py.backup.tasks.listing import Position
from dqlite_py.backup.tasks.sampler import SAMPLE_INTERVAL_S, CommitSampler
from dqlite_py.backup.tasks.space import SpaceReclaimer
from dqlite_py.backup.tasks.standby import ArchiverStandby
from dqlite_py.errors import ServerStopped
from dqlite_py.lib.seams import Clock
from dqlite_py.raft import LogCompacted
from dqlite_py.replica.replica import Replica

MAX_RETRY_DELAY_S: Final = 10.0  # after a failure
_READ_BYTES: Final = 1 << 20  # per read of the log, which runs on the event loop
_LISTING_SHARE: Final = 0.05  # of elapsed time; a destination with many files is listed less often
_FRESH_SHARE: Final = 0.6  # of the interval; above a half, because members that start together poll at that age
_LAST_SAMPLE_S: Final = 0.3  # at shutdown, when the other members may be gone already
_DELETION_RETRY_DELAY_S: Final = 30.0
_SUPERSEDED_FILES_MAX: Final = 16  # whose deletion is retried; retention deletes older ones
_BOUNDED_SEGMENT_BYTES: Final = 2 << 20  # limits the memory that a long interval takes
_EARLY_UPLOAD_DELAY_S: Final = 5.0  # after the previous upload
_REVISION_SAMPLES_MAX: Final = 1024  # one for each step, so they span several intervals of a bounded archive

log = logging.getLogger(__name__)


class Revisions(Protocol):
    """The range of the keyspace's live history on this member."""

    @property
    def revision(self) -> int:
        """The last applied revision."""

    @property
    def compact_revision(self) -> int:
        """The revision of the last compaction."""


class _ArchiveListing(NamedTuple):
    """The facts from a listing of the destination that the archiver needs."""

    timeline: Timeline
    tails: list[ArchiveSegment]  # the last segment before each gap, and the last of all
    progress: dict[str, ArchiveSegment]  # the newest segment of each member
    last_index: int  # the highest that is known to be committed
    lacks_base: bool
    is_forked: bool


@dataclass(eq=False)
class LogArchiver:
    """Copies this member's applied log entries to one backup destination, for point-in-time
    recovery.

    While another member archives to the same destination, this one only watches, ready to take
    over. While nothing is written, a directory gets a record of the idle time at each interval,
    but a bucket, whose requests cost money, is left alone.
    """

    _destination: BackupDestination
    _replica: Replica
    _sampler: CommitSampler
    _reclaimer: SpaceReclaimer
    _clock: Clock
    _retain: Callable[[], None]  # is called when ``retained_index`` may have changed
    _revisions: Revisions

    def __post_init__(self) -> None:
        self._health = self._destination.health
        self._interval_s = self._health.archive_interval_s
        self._listing: _ArchiveListing | None = None  # the last one
        self._is_new_writer = True  # it has written nothing since it has begun a run or taken over
        self._must_list_all = False
        self._written_mark = UNKNOWN_MARK  # at the end of this member's last segment
        self._standby = ArchiverStandby(self._destination.member_name, self._interval_s)
        self._builder: SegmentBuilder | None = None  # None until the first listing
        self._idle: ArchiveSegment | None = None  # this member's last segment, if it has no entries
        self._superseded_names: deque[str] = deque(maxlen=_SUPERSEDED_FILES_MAX)
        self._deletion_error = ""
        self._has_written = False
        self._is_bucket = s3.is_s3_url(self._destination.location)
        self._recoverable_index: int | None = None  # the archive's end in the last listing, if it had a base
        self._upload_at_s = self._list_at_s = self._delete_at_s = 0.0
        self._listing_s = 0.0  # the duration of the last listing
        self.archived_index = 0
        self._is_bounded = bool(self._destination.history_s)
        self._archived_revision: int | None = None  # a lower bound; None until the present run has a segment
        self._revision_samples: deque[tuple[int, int]] = deque(maxlen=_REVISION_SAMPLES_MAX)  # with their indexes
        self._early_upload_at_s = 0.0

    @property
    def retained_index(self) -> int:
        """The index after which the log must be retained. A bounded archive accepts a gap before a larger log."""
        is_hindered = self._health.archive_error or self._reclaimer.is_data_disk_short
        return self._replica.applied_index if self._is_bounded and is_hindered else self.archived_index

    async def run(self, stopping: asyncio.Event) -> None:
        """Archive log entries until ``stopping`` is set, then upload the remaining ones.

        Failures are retried.
        """
        while not stopping.is_set():
            await self._guarded_step(is_last=False)
            self._retain()
            with suppress(TimeoutError):
                async with asyncio.timeout(min(SAMPLE_INTERVAL_S, self._interval_s / 2)):
                    await stopping.wait()
        await self._guarded_step(is_last=True)

    async def _guarded_step(self, *, is_last: bool) -> None:
        try:
            await (self._flush() if is_last else self._step())
        except SnapshotRefused as error:
            self._health.archive_failures += 1
            self._health.archive_error = error.reason
            fields = {"folder": self._destination.location, "reason": error.reason}
            message = "cannot archive changes before shutdown" if is_last else "cannot archive changes; retrying"
            log.error(message, extra=fields)
            self._upload_at_s = self._clock.now_s() + min(MAX_RETRY_DELAY_S, self._interval_s)
            self._list_at_s = 0.0
            if not is_last:
                batches = self._builder.finished_batches[:1] if self._builder else []
                size_bytes = sum(len(change.data or b"") for batch in batches for change in batch.changes)
                await self._reclaimer.make_room_after(error, size_bytes)

    @property
    def _should_write(self) -> bool:
        """Return whether this member should upload log entries to the backup destination now.

        The member that is responsible for archiving always does. Any other member uploads just one
        file, to prove that it could take over.
        """
        return self._builder is not None and (self._standby.is_active or not self._has_written)

    @property
    def _is_bucket_complete(self) -> bool:
        """Whether the destination is a bucket, and has every applied entry as far as this member knows."""
        builder, applied = self._builder, self._replica.applied_index
        return self._is_bucket and builder is not None and builder.uploaded_through_index == applied

    @property
    def _is_idle(self) -> bool:
        """Whether no request is needed until another entry is applied."""
        is_confirmed = self._recoverable_index == self._replica.applied_index and not self._health.archive_error
        return self._is_bucket_complete and self._has_written and is_confirmed

    @property
    def _lag_s(self) -> float:
        return self._clock.wall_s() - self._health.archived_unix_s

    def _is_upload_due(self, now_s: float) -> bool:
        """A bounded archive does not wait for its long interval while it ends before the live history begins."""
        if self._is_bounded and not self._health.archive_error and now_s >= self._early_upload_at_s:
            has_gap = self._archived_revision is None or self._archived_revision < self._revisions.compact_revision
            # After an outage or a step of the clock, `status` would report a stall until the next upload.
            is_late = self._lag_s > 2 * self._interval_s
            if (has_gap or is_late) if self._standby.is_active else self._awaits_early_upload:
                return True
        return now_s >= self._upload_at_s

    @property
    def _awaits_early_upload(self) -> bool:
        """Whether a compaction has certainly passed the end of a bounded archive that another member writes."""
        if not self._is_bounded or self._builder is None or self._standby.is_active:
            return False
        later = (revision for index, revision in self._revision_samples if index >= self.archived_index)
        return next(later, self._revisions.revision) < self._revisions.compact_revision

    async def _step(self) -> None:
        self._revision_samples.append((self._replica.applied_index, self._revisions.revision))
        if self._awaits_early_upload:
            self._standby.hasten_takeover(self._clock.now_s())
        if self._deletion_error and self._clock.now_s() >= self._delete_at_s:
            await self._delete_superseded()
        now_s = self._clock.now_s()
        if self._is_idle:
            self._standby.postpone_takeover(now_s)
            if self._sampler.is_current:
                self._record_archived(None, is_current=True)
            return
        if not self._is_upload_due(now_s):
            if self._should_write and not self._health.archive_error:
                await self._archive_through(self._sampler.archivable_index)
            return
        if now_s >= self._list_at_s or self._is_bucket_complete:
            await self._refresh_listing()
            if self._standby.is_takeover_due(now_s):  # another member may have taken over already
                self._must_list_all = self._is_new_writer = True
                await self._refresh_listing()
        if self._should_write:
            await self._upload(is_last=False)
        # A standby checks twice in an interval, unless it has just seen a new file.
        is_fresh = self._standby.is_active or self._lag_s < _FRESH_SHARE * self._interval_s
        self._upload_at_s = now_s + self._interval_s / (1 if is_fresh else 2)
        self._early_upload_at_s = now_s + _EARLY_UPLOAD_DELAY_S

    async def _flush(self) -> None:
        if self._builder is None or not self._standby.is_active:
            await self._refresh_listing()
        if self._builder is not None:
            await self._upload(is_last=True)

    # --- where to continue --------------------------------------------------------------------
    async def _refresh_listing(self) -> None:
        began_s, is_complete = self._clock.now_s(), self._must_list_all or not self._is_bucket
        files, cluster_id = self._destination.listing, self._replica.cluster_id
        list_backups = partial(files.list_all if is_complete else files.recall, cluster_id)
        if self._listing is not None and not is_complete:
            positions, is_writer = self._positions(self._listing), self._standby.is_active
            list_backups = partial(files.list_successors, cluster_id, positions, is_writer=is_writer)
        listing = self._listing = await run_in_backup_thread(partial(self._list, list_backups))
        now_s, self._must_list_all = self._clock.now_s(), False
        # The shorter of two listings counts, because one may be slow for other reasons than its size.
        duration_s, self._listing_s = min(now_s - began_s, self._listing_s), now_s - began_s
        self._list_at_s = began_s + min(duration_s / _LISTING_SHARE, 60 + self._interval_s)
        await self._destination.require_writable(listing.timeline)
        self._destination.record_listing(listing.timeline, self._replica.cluster_time().unix_s)
        if not await self._verify_same_history(listing):
            self._builder, self._list_at_s = None, 0.0
            self._standby.postpone_takeover(now_s)
            return
        self._recoverable_index = listing.tails[-1].last_index if listing.tails and not listing.lacks_base else None
        if listing.lacks_base:
            self._destination.base_snapshot_needed.set()
        tail = next(filter(self._can_continue, self._wanted_tails(listing.tails)), None)
        position = None if tail is None else tail.last_index
        applied = self._replica.applied_index
        is_relieved = self._standby.update_role(listing.progress, position, applied, now_s, is_complete=is_complete)
        if is_relieved and self._has_written:
            self._health.archive_error = ""
            self._record_archived(listing.tails[-1].period, is_current=False)
        if tail is not None:
            self._continue_after(tail)
        elif not self._standby.is_active:
            self._builder = None
        elif self._builder is None:
            self._start_after(self._start_of_new_run(listing.timeline), None)

    def _positions(self, previous: _ArchiveListing) -> set[Position]:
        """Return where a bucket may have new segments that matter for this member's role."""
        own, tails = self._destination.member_name, previous.tails[-1:]
        followed = [previous.progress[one] for one in self._standby.writers if one in previous.progress]
        positions = {(one.member_name, start.last_mark) for one in followed + tails for start in (one, *tails)}
        if self._standby.is_active:
            # It yields to a member with an earlier name. A file in its own name may be that of a copy.
            rivals = [own, *(one.name for one in self._replica.members() if one.name < own)]
            positions |= {(name, tail.last_mark) for name in rivals for tail in tails} | {(own, self._written_mark)}
        return positions

    def _start_of_new_run(self, timeline: Timeline) -> int:
        """Return the index after which to archive if no segment can be continued.

        A timeline that begins with an automatic snapshot needs no second one while the log reaches it.
        """
        if not timeline.segments and timeline.snapshots and timeline.snapshots[-1].origin.trigger:
            index = timeline.snapshots[-1].origin.first_replay_index - 1
            with suppress(LogCompacted):
                self._replica.applied_entries_after(index, 1)
                return index
        return self._replica.applied_index

    async def _verify_same_history(self, listing: _ArchiveListing) -> bool:
        """Compare the backups with this member's log. Raises SnapshotRefused if they contradict it.

        Returns False if the backups are ahead of the log, and it is unknown yet whether this member
        only lags. Nothing may be archived then, because the entries cannot be compared.
        """
        is_ahead = False
        if listing.last_index > self._replica.applied_index:
            is_current, _ = await self._sampler.take_sample(SAMPLE_INTERVAL_S)
            is_ahead = is_current and listing.last_index > self._replica.applied_index
        if is_ahead or listing.is_forked or contradicts_log(listing.timeline, self._replica):
            self._builder = None
            raise await self._destination.write_fork_marker(self._replica.cluster_id)
        try:  # a leader may apply an entry before it can read it from its own disk
            return not listing.last_index or bool(self._replica.applied_entries_after(listing.last_index - 1, 1))
        except LogCompacted:
            return True

    def _list(self, list_backups: Callable[[Tick], BackupInventory], tick: Tick) -> _ArchiveListing:
        """List the backup files in the destination. Blocks, so it runs in a worker thread."""
        location, node, cluster_id = self._destination.location, self._destination.member_name, self._replica.cluster_id

        def is_own(name: str) -> bool:
            segment = segments.parse_name(name)
            return segment is not None and (segment.member_name, segment.cluster_id) == (node, cluster_id)

        self._destination.mount.check()
        if self._listing is None:
            try:  # in a bucket, an unfinished segment is only an upload
                for name in storage.remove_unfinished_writes(location, is_own, listed=()):
                    log.info("incomplete backup file deleted", extra={"path": os.path.join(location, name)})
            except SnapshotRefused as error:  # no backup depends on this, and a bucket may forbid it
                log.warning("cannot delete incomplete backup files", extra={"reason": error.reason})
        inventory = list_backups(tick)
        timeline = inventory.timeline(cluster_id)
        # An archive without a bound does not rely on a member that has one, and therefore a longer interval.
        relied_on = (one for one in timeline.segments if self._is_bounded or not one.is_compressed)
        progress = {one.member_name: one for one in sorted(relied_on, key=lambda s: (s.last_index, segment_end_ms(s)))}
        tails = [chain.last_segment for chain in timeline.segment_chains()]
        lacks_base = bool(tails) and timeline.lacks_base_snapshot()
        last_index = confirmed_last_index(timeline)
        return _ArchiveListing(timeline, tails, progress, last_index, lacks_base, inventory.is_forked(cluster_id))

    def _wanted_tails(self, tails: list[ArchiveSegment]) -> list[ArchiveSegment]:
        """A bounded archive fills no earlier gap, because its own trimming may have made it."""
        if not self._is_bounded:
            return tails
        return [tail for tail in tails[-1:] if not self._has_written or tail.last_index >= self.archived_index]

    def _can_continue(self, tail: ArchiveSegment) -> bool:
        if self._builder is not None and self._builder.uploaded_through_index == tail.last_index:
            return True
        try:
            self._replica.applied_entries_after(tail.last_index, 1)
        except LogCompacted:
            return False
        return True

    def _continue_after(self, tail: ArchiveSegment) -> None:
        # A builder that has written keeps its own period, which continues its own last segment.
        is_current = self._builder is not None and self._builder.uploaded_through_index == tail.last_index
        if not (is_current and self._standby.is_active and tail.member_name == self._destination.member_name):
            self._start_after(tail.last_index, tail)

    def _start_after(self, index: int, tail: ArchiveSegment | None) -> None:
        """Archive from the entry after ``index`` on. ``tail`` is the segment that ends there, if any."""
        term, crc = fingerprint_in_log(self._replica, index)
        if tail is not None and not term:
            term, crc = tail.last_term, tail.last_crc
        until_ms = tail.period.until_ms if tail is not None and tail.period else None
        # The mark is never taken from the tail, because readers compare the two.
        mark = mark_in_log(self._replica, index)
        self._builder = SegmentBuilder(self._sampler.samples, index, term, until_ms, crc, mark)
        self._is_new_writer |= tail is None
        if self._is_bounded:
            self._builder.target_bytes = _BOUNDED_SEGMENT_BYTES
            if tail is None:
                self._archived_revision = None
                self._destination.request_base(index)
        self.archived_index = index
        self._retain()

    # --- writing ------------------------------------------------------------------------------
    async def _upload(self, *, is_last: bool) -> None:
        """Upload all applied log entries that are not archived yet.

        The upload may also record that no later entry has been committed up to the present time. It
        does so if this member is up to date and the cluster's clocks are reliable.
        """
        assert self._builder is not None
        revision = self._revisions.revision
        is_current, sample = await self._sampler.take_sample(_LAST_SAMPLE_S if is_last else SAMPLE_INTERVAL_S)
        index = self._sampler.archivable_index
        if is_last:
            with suppress(ServerStopped):  # a removed member archives what it has
                await self._replica.wait_applied_and_durable()
            index = self._replica.applied_index
        await self._archive_through(index)
        builder = self._builder
        if sample is not None and sample.applied_index == builder.last_index:
            builder.record_idle_until(sample)
        builder.finish_batch()
        await self._store_complete()
        if self._has_written and builder.last_index >= index:
            self._archived_revision = revision
        if is_current and builder.last_index >= index:
            self._health.archive_error = ""
            self._record_archived(None, is_current=True)

    async def _archive_through(self, index: int) -> None:
        """Read the log up to ``index``, and upload each segment (a file of log entries) as soon as
        it is complete.
        """
        while True:
            await self._store_complete()
            builder = self._builder
            assert builder is not None
            try:
                entries = self._replica.applied_entries_after(builder.last_index, _READ_BYTES)
            except LogCompacted:
                builder.finish_batch()
                await self._store_complete()
                self._skip_gap(builder.last_index)
                return
            wanted = [entry for entry in entries if entry.index <= index]
            if not wanted:
                return
            for entry in wanted:
                builder.add(entry)
            await asyncio.sleep(0)

    def _skip_gap(self, last: int) -> None:
        applied = self._replica.applied_index
        fields = {"folder": self._destination.location, "after": last, "through": applied}
        log.warning("the archive has a gap: log entries were compacted before they were archived", extra=fields)
        self._start_after(applied, None)
        self._upload_at_s = self._list_at_s = 0.0

    async def _store_complete(self) -> None:
        assert self._builder is not None
        while self._builder.finished_batches:
            batch = self._builder.finished_batches[0]
            await self._store(batch)
            del self._builder.finished_batches[0]
            self.archived_index = batch.last_index
            self._health.archive_error = ""
            self._retain()
            self._record_archived(batch.period, is_current=False)

    async def _store(self, batch: SegmentBatch) -> None:
        """Write a batch of log entries to the backup destination as one file.

        The previous file of this member may have no entries, and only record a period without
        writes. If the batch begins where that period ends, the new file covers both periods. The
        previous file is then deleted. A bucket has few such files, and may forbid that, so it keeps them.
        """
        destination, idle = self._destination, self._idle
        period = _merged_period(idle, batch)
        batch = batch._replace(period=period or batch.period)
        identity = destination.member_name, self._replica.cluster_id
        recipients, now_s = await destination.current_recipients(), self._clock.wall_s()
        segment, chunks = await run_in_backup_thread(
            lambda _: segments.encode_segment(*identity, batch, now_s, recipients, compress=self._is_bounded)
        )

        def write(_tick: Callable[[], None]) -> None:
            destination.mount.check()
            if batch.changes and (recipients or self._is_bucket):
                destination.fingerprints.record(segment.name, "content", content_digest(chunks))
            segments.write_segment(destination.location, segment, chunks)

        if self._is_bounded:
            await self._reclaimer.require_room_in_bound(segment.size_bytes)
        await run_in_backup_thread(write)
        destination.written_segments.append(segment)
        destination.listing.record_written(segment.name, segment.size_bytes)
        self._written_mark = segment.last_mark
        if self._is_new_writer and self._standby.is_active:  # another member may have begun at the same time
            self._is_new_writer, self._must_list_all = False, True
        self._idle = None if batch.changes or self._is_bucket else segment
        if not self._has_written:
            self._has_written = True
            destination.base_snapshot_needed.set()  # the scheduler checks whether there is one
        if segment.name in self._superseded_names:  # a name can recur after the clock was put back
            self._superseded_names.remove(segment.name)
        if idle is not None and period is not None and idle.name != segment.name:
            self._superseded_names.append(idle.name)
            await self._delete_superseded()

    async def _delete_superseded(self) -> None:
        """Delete the files that newer ones have replaced. A failure is reported until a later call succeeds."""
        health, location, names = self._health, self._destination.location, self._superseded_names
        reason = ""
        try:
            while names:
                await run_in_backup_thread(lambda _: storage.unlink(os.path.join(location, names[-1])))
                names.pop()
        except SnapshotRefused as error:
            reason, self._delete_at_s = error.reason, self._clock.now_s() + _DELETION_RETRY_DELAY_S
            health.retention_failures += 1
            if not self._deletion_error:
                log.error("cannot delete a superseded backup file; retrying", extra={"reason": reason})
        if health.retention_error in ("", self._deletion_error):  # another task's report stays
            health.retention_error = reason
        self._deletion_error = reason

    def _record_archived(self, period: TimePeriod | None, *, is_current: bool) -> None:
        """Update the backup status with the time up to which all changes are archived.

        The time is that of this machine's clock.
        """
        reading = self._replica.cluster_time()
        if is_current or not reading.is_reliable:
            self._health.archived_unix_s = self._clock.wall_s()
        elif period is not None:
            age_s = max(0.0, reading.unix_s - period.until_ms / 1000)
            self._health.archived_unix_s = self._clock.wall_s() - age_s


def _merged_period(idle: ArchiveSegment | None, batch: SegmentBatch) -> TimePeriod | None:
    """Return one time period that spans both ``idle`` and ``batch``, so that one file can replace
    two.

    ``idle`` is an archived segment without log entries, which only records an idle period. Returns
    None unless ``batch`` begins exactly where that period ends.
    """
    if idle is None or idle.period is None or batch.period is None or idle.first_index != batch.first_index:
        return None
    has_undated = any(change.unix_s is None for change in batch.changes[:1])
    if has_undated or batch.period.from_ms != idle.period.until_ms:
        return None
    return TimePeriod(idle.period.from_ms, batch.period.until_ms)

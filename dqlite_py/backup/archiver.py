"""The task that archives a member's applied log entries to one backup destination."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

from dqlite_py.backup import segments, storage
from dqlite_py.backup.archive import SnapshotRefused
from dqlite_py.backup.coverage import SegmentBuilder
from dqlite_py.backup.destination import Destination
from dqlite_py.backup.inventory import Lister, Timeline, end_ms
from dqlite_py.backup.sampler import EVERY_S, Sampler
from dqlite_py.backup.segments import Batch, Period, Segment
from dqlite_py.backup.standby import Standby
from dqlite_py.backup.threads import beside
from dqlite_py.crc32 import crc32
from dqlite_py.errors import ServerStopped
from dqlite_py.raft import Compacted, EntryKind
from dqlite_py.replica.replica import Replica
from dqlite_py.seams import Clock

RETRY_S: Final = 10.0  # after a failure
_READ_BYTES: Final = 1 << 20  # per read of the log, which runs on the event loop
_LISTING_SHARE: Final = 0.05  # of elapsed time; a destination with many files is listed less often
_LAST_SAMPLE_S: Final = 0.3  # at shutdown, when the other members may be gone already

log = logging.getLogger(__name__)


class _Survey(NamedTuple):
    """The facts from a listing of the destination that the archiver needs."""

    timeline: Timeline
    tails: list[Segment]  # the last segment before each gap, and the last of all
    progress: dict[str, tuple[int, int]]  # identifies the newest segment of each member
    lacks_base: bool
    is_forked: bool


class Archiver:
    """Keeps one destination's archive complete, or stands by while another member does."""

    def __init__(
        self,
        destination: Destination,
        replica: Replica,
        sampler: Sampler,
        clock: Clock,
        retain: Callable[[], None],
    ) -> None:
        """``retain`` is called when ``archived_index`` has changed."""
        self._destination = destination
        self._health = destination.health
        self._every_s = destination.health.archive_every_s
        self._replica = replica
        self._sampler = sampler
        self._clock = clock
        self._retain = retain
        self._lister = Lister(destination.place)
        self._standby = Standby(destination.node, self._every_s)
        self._builder: SegmentBuilder | None = None  # None until the first listing
        self._idle: Segment | None = None  # this member's last segment, if it has no entries
        self._has_written = False
        self._upload_at_s = self._list_at_s = 0.0
        self.archived_index = 0  # the log must be retained after it

    async def run(self, stopping: asyncio.Event) -> None:
        """Archive until ``stopping`` is set, then store what is left. Failures are retried."""
        while not stopping.is_set():
            await self._guarded_step(is_last=False)
            with suppress(TimeoutError):
                await asyncio.wait_for(stopping.wait(), min(EVERY_S, self._every_s / 2))
        await self._guarded_step(is_last=True)

    async def _guarded_step(self, *, is_last: bool) -> None:
        try:
            await (self._flush() if is_last else self._step())
        except SnapshotRefused as error:
            self._health.archive_failures += 1
            self._health.archive_error = error.reason
            fields = {"folder": self._destination.place, "reason": error.reason}
            log.error("changes not archived", extra=fields)
            self._upload_at_s = self._clock.now_s() + min(RETRY_S, self._every_s)
            self._list_at_s = 0.0

    @property
    def _writes(self) -> bool:
        """Whether to upload. A standby writes one segment, to prove that it could take over."""
        return self._builder is not None and (self._standby.is_active or not self._has_written)

    async def _step(self) -> None:
        now_s = self._clock.now_s()
        if now_s < self._upload_at_s:
            if self._writes and not self._health.archive_error:
                await self._archive_through(self._sampler.settled_index)
            return
        if now_s >= self._list_at_s:
            await self._survey()
        if self._writes:
            await self._upload(is_last=False)
        self._upload_at_s = now_s + self._every_s / (1 if self._standby.is_active else 2)

    async def _flush(self) -> None:
        if self._builder is None or not self._standby.is_active:
            await self._survey()
        if self._builder is not None:
            await self._upload(is_last=True)

    # --- where to continue --------------------------------------------------------------------
    async def _survey(self) -> None:
        began_s, cluster_id = self._clock.now_s(), self._replica.cluster_id
        survey = await beside(lambda _: self._list(cluster_id))
        now_s = self._clock.now_s()
        self._list_at_s = began_s + min((now_s - began_s) / _LISTING_SHARE, 60 + self._every_s)
        self._destination.observe(survey.timeline, self._replica.cluster_time().unix_s)
        if survey.is_forked:
            raise await self._forked()
        if survey.lacks_base:
            self._destination.base_wanted.set()
        tail = next(filter(self._can_continue, survey.tails), None)
        position = None if tail is None else tail.last
        applied = self._replica.applied_index
        if self._standby.observe(survey.progress, position, applied, now_s) and self._has_written:
            self._health.archive_error = ""
            self._note_archived(survey.tails[-1].period, is_current=False)
        if tail is not None:
            await self._continue_after(tail)
        elif not self._standby.is_active:
            self._builder = None
        elif self._builder is None:
            self._start_after(applied, self._fingerprint(applied), None)

    def _list(self, cluster_id: int) -> _Survey:
        """(thread) List the destination."""
        place, node = self._destination.place, self._destination.node

        def is_own(name: str) -> bool:
            segment = segments.parse_name(name)
            return segment is not None and (segment.node, segment.cluster_id) == (node, cluster_id)

        if self._builder is None and not self._has_written:
            try:
                for name in storage.remove_unfinished(place, is_own):
                    log.info("unfinished backup deleted", extra={"path": os.path.join(place, name)})
            except SnapshotRefused as error:  # the scheduler's check reports a missing permission
                log.warning("unfinished backups not deleted", extra={"reason": error.reason})
        inventory = self._lister.list()
        timeline = inventory.timeline(cluster_id)
        progress: dict[str, tuple[int, int]] = {}
        for segment in timeline.segments:
            newest = segment.last, end_ms(segment)
            progress[segment.node] = max(newest, progress.get(segment.node, newest))
        tails = [chain.tail for chain in timeline.chains()]
        lacks_base = bool(tails) and timeline.lacks_base()
        return _Survey(timeline, tails, progress, lacks_base, inventory.is_forked(cluster_id))

    def _can_continue(self, tail: Segment) -> bool:
        if self._builder is not None and self._builder.stored == tail.last:
            return True
        try:
            self._replica.applied_after(tail.last, 1)
        except Compacted:
            return False
        return True

    async def _continue_after(self, tail: Segment) -> None:
        archived, own = (tail.last_term, tail.last_crc), self._fingerprint(tail.last)
        if all(term for term, _ in (archived, own)) and archived != own:
            raise await self._forked()
        # A builder that has written keeps its own period, which continues its own last segment.
        is_current = self._builder is not None and self._builder.stored == tail.last
        if not (is_current and self._standby.is_active and tail.node == self._destination.node):
            until_ms = tail.period.until_ms if tail.period else None
            self._start_after(tail.last, own if own[0] else archived, until_ms)

    def _start_after(self, index: int, fingerprint: tuple[int, int], until_ms: int | None) -> None:
        term, crc = fingerprint
        self._builder = SegmentBuilder(self._sampler.samples, index, term, until_ms, crc)
        self.archived_index = index
        self._retain()

    def _fingerprint(self, index: int) -> tuple[int, int]:
        """Return the term and the CRC of an applied entry; zeros if the log does not have it."""
        with suppress(Compacted):
            for entry in self._replica.applied_after(max(0, index - 1), 1):
                return entry.term, crc32(entry.data if entry.kind is EntryKind.NORMAL else b"")
        return 0, 0

    async def _forked(self) -> SnapshotRefused:
        self._builder = None
        return await self._destination.disown(self._replica.cluster_id)

    # --- writing ------------------------------------------------------------------------------
    async def _upload(self, *, is_last: bool) -> None:
        """Store everything that has been applied, and extend the covered period to the present."""
        assert self._builder is not None
        is_current, sample = await self._sampler.take(_LAST_SAMPLE_S if is_last else EVERY_S)
        index = self._sampler.settled_index
        if is_last:
            with suppress(ServerStopped):  # a removed member archives what it has
                await self._replica.flush_applied()
            index = self._replica.applied_index
        if is_current and self._builder.last > index:
            raise await self._forked()
        await self._archive_through(index)
        builder = self._builder
        if sample is not None and sample.applied == builder.last:
            builder.confirm(sample)
        builder.cut()
        await self._store_complete()
        if is_current and builder.last >= index:
            self._health.archive_error = ""
            self._note_archived(None, is_current=True)

    async def _archive_through(self, index: int) -> None:
        """Read the log up to ``index``, and store each segment that becomes complete."""
        while True:
            await self._store_complete()
            builder = self._builder
            assert builder is not None
            try:
                entries = self._replica.applied_after(builder.last, _READ_BYTES)
            except Compacted:
                builder.cut()
                await self._store_complete()
                self._skip_gap(builder.last)
                return
            wanted = [entry for entry in entries if entry.index <= index]
            if not wanted:
                return
            for entry in wanted:
                builder.add(entry)
            await asyncio.sleep(0)

    def _skip_gap(self, last: int) -> None:
        applied = self._replica.applied_index
        fields = {"folder": self._destination.place, "after": last, "through": applied}
        log.warning("changes left the log before they were archived", extra=fields)
        self._start_after(applied, self._fingerprint(applied), None)
        self._upload_at_s = self._list_at_s = 0.0

    async def _store_complete(self) -> None:
        assert self._builder is not None
        while self._builder.complete:
            batch = self._builder.complete[0]
            await self._store(batch)
            del self._builder.complete[0]
            self.archived_index = batch.last
            self._retain()
            self._health.archive_error = ""
            self._note_archived(batch.period, is_current=False)

    async def _store(self, batch: Batch) -> None:
        """Write a segment, which replaces an adjoining one without entries."""
        destination, idle = self._destination, self._idle
        period = _joined(idle, batch)
        batch = batch._replace(period=period or batch.period)
        identity = destination.place, destination.node, self._replica.cluster_id
        now_s = self._clock.wall_s()
        segment = await beside(
            lambda _: segments.write(*identity, batch, now_s, destination.recipients)
        )
        self._idle = None if batch.changes else segment
        if not self._has_written:
            self._has_written = True
            destination.base_wanted.set()  # the scheduler checks whether there is one
        if idle is not None and period is not None and idle.name != segment.name:
            try:
                await beside(lambda _: storage.unlink(os.path.join(destination.place, idle.name)))
            except SnapshotRefused as error:
                self._health.retention_failures += 1
                self._health.retention_error = error.reason

    def _note_archived(self, period: Period | None, *, is_current: bool) -> None:
        """Record the local time up to which the archive is complete."""
        reading = self._replica.cluster_time()
        if is_current or not reading.is_reliable:
            self._health.archived_unix_s = self._clock.wall_s()
        elif period is not None:
            age_s = max(0.0, reading.unix_s - period.until_ms / 1000)
            self._health.archived_unix_s = self._clock.wall_s() - age_s


def _joined(idle: Segment | None, batch: Batch) -> Period | None:
    """Return the combined period, if the batch directly continues a segment without entries."""
    if idle is None or idle.period is None or batch.period is None or idle.first != batch.first:
        return None
    has_undated = any(change.unix_s is None for change in batch.changes[:1])
    if has_undated or batch.period.from_ms != idle.period.until_ms:
        return None
    return Period(idle.period.from_ms, batch.period.until_ms)

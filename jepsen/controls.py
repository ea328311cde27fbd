"""Controls: servers with a deliberate fault, which the matching workload must detect.

``python -m jepsen.controls FAULT server ...`` starts the server with one of its methods replaced.
The product has no switch for this; the method is patched here, in the new process. This is the only
module of the tester that knows the server's internals. Each patch
imports them only when it is applied, so the tester's own process never loads them.

The same mechanism lowers size limits so that a test can afford to exceed them: ``python -m
jepsen.controls small-parts,FAULT server ...``.
"""

from __future__ import annotations

import asyncio
import itertools
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from jepsen.nodes.products import FIFTH_RELEASE, THIRD_RELEASE

WATCH_SWAP_EVERY = 7
LEASE_LATE_S = 60.0
RIGHTS_LATE_S = 1.0
RETRIES = 20
SYNCED_APPENDS = 60
RETRY_PAUSE_S = 0.1
MISSING_ENTRIES = 20


@dataclass(frozen=True)
class Control:
    """A deliberate fault, its description, and the workload and nemesis that must detect it.

    Either ``install`` patches the fault into the checkout, or ``release`` names a product that had it.
    """

    name: str
    description: str
    workload: str
    nemesis: str
    install: Callable[[], None] = lambda: None
    clients: int = 12
    rate_per_s: float = 120.0
    release: str = ""


def _patch(owner: object, original: Any, replacement: object) -> None:
    """Replace ``original``, a function or class that is an attribute of ``owner``."""
    setattr(owner, original.__name__, replacement)


def _stale_reads() -> None:
    from dqlite_py.replica.core.read_index import ReadBarrier

    _patch(ReadBarrier, ReadBarrier.join, lambda _, done: done(None))


def _acknowledge_before_commit() -> None:
    from dqlite_py.replica.write.pipeline import WritePipeline, resolve_promise

    on_proposed = WritePipeline._on_proposed

    def acknowledge(self: Any, batch: Any, index: int) -> None:
        on_proposed(self, batch, index)
        for request, value in zip(batch.requests, batch.results, strict=True):
            resolve_promise(request.promise, value)

    _patch(WritePipeline, on_proposed, acknowledge)


def _unsynced_log() -> None:
    from dqlite_py.lib.system.disk import OsFile
    from dqlite_py.replica.journal.log_writer import LogWriter

    state = threading.local()
    append, begin_segment, sync = LogWriter._append, LogWriter._begin_segment, OsFile.fdatasync
    appends = itertools.count()

    def append_without_sync(self: Any, *arguments: Any) -> Any:
        # The first appends, by which members join, stay durable. Only client writes are lost.
        state.skips_sync = next(appends) > SYNCED_APPENDS
        try:
            return append(self, *arguments)
        finally:
            state.skips_sync = False

    def begin_segment_with_sync(self: Any, *arguments: Any, **more: Any) -> Any:
        state.skips_sync = False
        return begin_segment(self, *arguments, **more)

    def maybe_sync(self: Any) -> None:
        if not getattr(state, "skips_sync", False):
            sync(self)

    _patch(LogWriter, append, append_without_sync)
    _patch(LogWriter, begin_segment, begin_segment_with_sync)
    _patch(OsFile, sync, maybe_sync)


def _reordered_watch() -> None:
    from dqlite_py.etcd.watch.stream import WatchOutbox

    try_put = WatchOutbox.try_put
    delayed: dict[int, list[bytes]] = {}
    puts = itertools.count(1)

    def swap(self: Any, responses: list[bytes]) -> bool:
        late = delayed.pop(id(self), None)
        if late is not None:
            return try_put(self, [*responses, *late])
        if next(puts) % WATCH_SWAP_EVERY == 0:
            delayed[id(self)] = responses
            return True
        return try_put(self, responses)

    _patch(WatchOutbox, try_put, swap)


def _late_lease_expiry() -> None:
    from dqlite_py.etcd.lease.lessor import Lessor

    take_expired = Lessor.take_expired

    def late(self: Any, now_s: float, limit: int) -> Any:
        return take_expired(self, now_s - LEASE_LATE_S, limit)

    _patch(Lessor, take_expired, late)


def _double_apply() -> None:
    from dqlite_py.errors import ConnectionLost, LeaderChanged, RequestTimeout
    from dqlite_py.replica.write.routing import LeaderRouter

    write = LeaderRouter.write

    async def write_with_retries(self: Any, command: Any) -> Any:
        for _ in range(RETRIES):
            try:
                return await write(self, command)
            except (LeaderChanged, ConnectionLost, RequestTimeout):
                await asyncio.sleep(RETRY_PAUSE_S)
        return await write(self, command)

    _patch(LeaderRouter, write, write_with_retries)


def _grant_every_lock() -> None:
    from dqlite_py.etcd.concurrency.locks import LockContender, LockWaitQueue

    async def skip_waiting(self: object, client: object, contender: LockContender) -> Any:
        return contender.header

    _patch(LockWaitQueue, LockWaitQueue.wait_for_ownership, skip_waiting)


def _late_revocation() -> None:
    from dqlite_py.etcd.auth.cache import AuthCache

    on_applied = AuthCache.on_applied

    def late(self: Any, version: bytes) -> None:
        asyncio.get_running_loop().call_later(RIGHTS_LATE_S, on_applied, self, version)

    _patch(AuthCache, on_applied, late)


def _skip_client_certificates() -> None:
    from dqlite_py.server import tls

    server_context = tls.server_context

    def without_verification(files: Any, **more: Any) -> Any:
        return server_context(files, **{**more, "verify_clients": False})

    _patch(tls, server_context, without_verification)


def _forgotten_keys() -> None:
    from dqlite_py.sql.service import idempotency

    _patch(idempotency, idempotency.find_record, lambda *_, **__: None)
    _patch(idempotency, idempotency.store_record, lambda *_, **__: None)


def _ignored_version() -> None:
    from dqlite_py.sql.service.machine import SqlMachine

    execute = SqlMachine.execute

    def unconditionally(self: Any, session: Any, command: Any) -> Any:
        command.request.expected_version = 0
        del command.request.reads[:]
        return execute(self, session, command)

    _patch(SqlMachine, execute, unconditionally)


def _unguarded_reads() -> None:
    from dqlite_py.sql.service.conflicts import TableWriteHistory

    _patch(TableWriteHistory, TableWriteHistory.are_reads_current, lambda *_: True)


def _stale_refusals() -> None:
    from dqlite_py.replica.write.routing import LeaderRouter

    async def unchecked(_: object, attempt: Callable[[], Any], **__: object) -> Any:
        return await attempt()

    _patch(LeaderRouter, LeaderRouter._recheck, unchecked)


def _stale_feeds() -> None:
    from dqlite_py.sql.service.feed import FeedReader

    _patch(FeedReader, FeedReader.wait_linearizable, lambda _: asyncio.sleep(0.01))


def _early_snapshot() -> None:
    from dqlite_py.backup.tasks import saver

    origin = saver.SnapshotOrigin

    def overstated(product: str, cluster_id: int, index: int, *more: Any) -> Any:
        return origin(product, cluster_id, index + MISSING_ENTRIES, *more)

    _patch(saver, origin, overstated)


def _forgetful_reset() -> None:
    from dqlite_py.cluster import reset
    from dqlite_py.replica.journal.log_writer import AppendBatch, LogWriter

    remove_others, validate = reset._remove_others, LogWriter._validate_append

    def drop_last_writes(datadir: Any, disk: Any) -> None:
        storage, _ = reset._open(datadir, disk)
        last = storage.last_index()
        first = max(storage.first_index(), last - MISSING_ENTRIES)
        emptied = [
            replace(entry, data=b"") if entry.kind is reset.EntryKind.NORMAL else entry
            for entry in reset._entries(storage, first, last)
        ]
        _patch(LogWriter, validate, lambda *_: None)  # it refuses to overwrite committed entries
        storage.write((AppendBatch(emptied, storage.initial_state()[0]),))
        _patch(LogWriter, validate, validate)
        storage.close()
        remove_others(datadir, disk)

    _patch(reset, remove_others, drop_last_writes)


def _archive_times() -> None:
    from dqlite_py.backup.formats.segment_builder import SegmentBuilder

    def advance_to_now(self: SegmentBuilder, _entry: object) -> None:
        self._advance(time.time(), False)

    _patch(SegmentBuilder, SegmentBuilder._advance_to_commit_of, advance_to_now)


def _own_clock() -> None:
    from dqlite_py.replica.consensus.cluster_time import ClusterTime, ClusterTimeReading

    def read_local_clock(_: object) -> ClusterTimeReading:
        return ClusterTimeReading(time.time(), is_reliable=True, clock_steps=0, problem="")

    _patch(ClusterTime, ClusterTime.read, read_local_clock)


def _former_timeline() -> None:
    from dqlite_py.backup.formats.inventory import BackupInventory, Timeline
    from dqlite_py.backup.restore import rewind
    from dqlite_py.backup.restore.targets import RecoveryPoint
    from dqlite_py.backup.restore.timeline_reader import TimelineReader

    point_at_time = rewind.point_at_time

    def oldest(inventory: BackupInventory, _target: object) -> Timeline:
        return min(inventory.timelines.values(), key=Timeline.backup_time_span)

    def point_or_end(reader: TimelineReader, *arguments: Any) -> RecoveryPoint:
        try:
            return point_at_time(reader, *arguments)
        except rewind.SnapshotRefused:
            return RecoveryPoint(reader.timeline.last_index)

    _patch(rewind, rewind.choose_timeline, oldest)
    _patch(rewind, point_at_time, point_or_end)


SMALL_PARTS = "small-parts"
SPLIT_THRESHOLD_BYTES = 64 << 10
PART_BYTES = 16 << 10


def _small_parts() -> None:
    """Split transactions into parts above 64 KiB of pages instead of 4 MiB."""
    from dqlite_py.replica.core.limits import ReplicaLimits
    from dqlite_py.server import server

    def lowered(**limits: Any) -> ReplicaLimits:
        return ReplicaLimits(
            multi_part_threshold_bytes=SPLIT_THRESHOLD_BYTES, max_part_frames_bytes=PART_BYTES, **limits
        )

    _patch(server, server.ReplicaLimits, lowered)


def _torn_transactions() -> None:
    from dqlite_py.replica.sqlite.database import Database

    def commit_each_part(self: Database, batch: Any) -> None:
        self._inject(batch, is_last=True)
        self.staged_batches += 1

    _patch(Database, Database.stage_frames, commit_each_part)


CONTROLS = {
    control.name: control
    for control in (
        Control(
            "stale-reads", "linearizable reads skip the quorum check", "register", "partition-leader", _stale_reads
        ),
        Control(
            "early-answer",
            "writes are acknowledged before they are committed",
            "set",
            "partition-leader",
            _acknowledge_before_commit,
        ),
        Control("no-fsync", "the log is not synced before it is acknowledged", "set", "lost-writes", _unsynced_log),
        Control(
            "reordered-watch",
            "a watch response is sometimes sent after the next one",
            "watch",
            "none",
            _reordered_watch,
        ),
        Control("lease-kept", "leases outlive their time by a minute", "lease", "none", _late_lease_expiry),
        Control(
            "double-apply",
            "the server retries writes of unknown outcome",
            "kv",
            "kill-one",
            _double_apply,
            # The fault shows only in requests in flight when the leader dies, so many are needed.
            clients=36,
            rate_per_s=600.0,
        ),
        Control("lock-for-all", "every lock request is granted at once", "lock", "none", _grant_every_lock),
        Control(
            "late-revocation", "changes of users and roles take effect a second late", "auth", "none", _late_revocation
        ),
        Control("open-door", "clients need no certificate", "register-tls", "none", _skip_client_certificates),
        Control("forgotten-keys", "idempotency keys are forgotten", "sql-append", "none", _forgotten_keys),
        Control(
            "early-commit",
            "SQL transactions are acknowledged before they are committed",
            "sql-append",
            "partition-leader",
            _acknowledge_before_commit,
        ),
        Control(
            "ignored-version", "conditional writes ignore the expected version", "sql-bank", "none", _ignored_version
        ),
        Control("unguarded-reads", "SERIALIZABLE does not validate reads", "driver-append", "none", _unguarded_reads),
        Control(
            "unguarded-objects",
            "SERIALIZABLE does not validate the reads of ORM objects",
            "alchemy-bank",
            "none",
            _unguarded_reads,
        ),
        Control(
            "stale-refusals",
            "a leader looks up names without confirming that it still leads",
            "databases",
            "deposed-leader",
            _stale_refusals,
        ),
        Control(
            "stale-feeds",
            "a member serves feeds without confirming that it is up to date",
            "feed-resume",
            "partition-long",
            _stale_feeds,
        ),
        Control(
            "early-snapshot",
            "a snapshot lacks the last entries that its manifest claims",
            "prefix",
            "restore",
            _early_snapshot,
        ),
        Control(
            "forgetful-reset",
            "a reset drops the last writes that the survivor had",
            "prefix",
            "reset",
            _forgetful_reset,
        ),
        Control(
            "torn-transactions",
            "the parts of a transaction take effect one after the other",
            "driver-large",
            "none",
            _torn_transactions,
        ),
        Control("archive-times", "changes get the time at which they are archived", "rewind", "outage", _archive_times),
        Control("own-clock", "the leader stamps entries with its own clock", "rewind", "clock-skew", _own_clock),
        Control("former-timeline", "a rewind ignores that the cluster was reset", "rewind", "reset", _former_timeline),
        Control(
            "lagging-commit",
            "a snapshot of a stopped member ends at the stored commit index",
            "rewind",
            "stopped-snapshot",
            release=THIRD_RELEASE,
        ),
        Control(
            "mixed-histories",
            "a rewind starts from a snapshot of another history",
            "rewind",
            "old-copies",
            release=THIRD_RELEASE,
        ),
        Control(
            "blocked-cleanup",
            "an archive that fills the disk is never pruned",
            "rewind",
            "backup-disk-full",
            release=THIRD_RELEASE,
        ),
        Control(
            "one-full-disk",
            "one full disk stops the writes of all members",
            "availability",
            "sick-disk",
            release=FIFTH_RELEASE,
        ),
    )
}


def main() -> None:
    """Apply the comma-separated patches in the first argument, then start the server."""
    for name in sys.argv.pop(1).split(","):
        (_small_parts if name == SMALL_PARTS else CONTROLS[name].install)()
    from dqlite_py.cli.main import main as run_cli

    sys.exit(run_cli())


if __name__ == "__main__":
    main()

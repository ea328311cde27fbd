"""Controls: servers with a deliberate fault, which the matching workload must detect.

``python -m jepsen.controls FAULT server ...`` starts the server with one of its methods replaced.
The product has no switch for this; the method is patched here, in the new process. This is the only
module of the tester that knows the server's internals.

The same mechanism lowers size limits so that a test can afford to exceed them: ``python -m
jepsen.controls small-parts,FAULT server ...``.
"""

from __future__ import annotations

import asyncio
import importlib
import itertools
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

WATCH_SWAP_EVERY = 7
LEASE_LATE_S = 60.0
RIGHTS_LATE_S = 1.0
RETRIES = 20
SYNCED_APPENDS = 60
RETRY_PAUSE_S = 0.1
MISSING_ENTRIES = 20


@dataclass(frozen=True)
class Control:
    """A deliberate fault, its description, and the workload and nemesis that must detect it."""

    name: str
    meaning: str
    workload: str
    nemesis: str
    install: Callable[[], None]
    clients: int = 12
    rate_per_s: float = 120.0


def _class(module: str, name: str) -> Any:
    return getattr(importlib.import_module(module), name)


def _put(owner: Any, **methods: Any) -> None:
    """Replace attributes of ``owner``. Raises AttributeError if the product no longer has one."""
    for name, method in methods.items():
        getattr(owner, name)
        setattr(owner, name, method)


def _stale_reads() -> None:
    def join(_: object, done: Callable[[None], object]) -> None:
        done(None)

    _put(_class("dqlite_py.replica.core.read_index", "ReadBarrier"), join=join)


def _answer_before_commit() -> None:
    pipeline = _class("dqlite_py.replica.write.pipeline", "Pipeline")
    give = _class("dqlite_py.replica.write.pipeline", "give")
    proposed = pipeline._on_proposed

    def eager(self: Any, number: int, taken: Any, outcome: Any, *more: Any) -> None:
        proposed(self, number, taken, outcome, *more)
        for request, value in zip(taken, outcome.results if taken else [], strict=True):
            give(request.promise, value)

    _put(pipeline, _proposed=eager)


def _lost_unsynced_write() -> None:
    writer = _class("dqlite_py.journal.log_writer", "LogWriter")
    file = _class("dqlite_py.system.disk", "OsFile")
    appending = threading.local()
    append, begin_segment, sync = writer._append, writer._begin_segment, file.fdatasync

    appends = itertools.count()

    def careless(self: Any, *arguments: Any) -> Any:
        # The first appends, by which members join, stay durable. Only client writes are lost.
        appending.on = next(appends) > SYNCED_APPENDS
        try:
            return append(self, *arguments)
        finally:
            appending.on = False

    def careful(self: Any, *arguments: Any, **more: Any) -> Any:
        appending.on = False
        return begin_segment(self, *arguments, **more)

    def maybe_sync(self: Any) -> None:
        if not getattr(appending, "on", False):
            sync(self)

    _put(writer, _append=careless, _begin_segment=careful)
    _put(file, fdatasync=maybe_sync)


def _reordered_watch() -> None:
    outbox = _class("dqlite_py.watch.stream", "Outbox")
    offer = outbox.try_put
    held: dict[int, list[bytes]] = {}
    count = [0]

    def swap(self: Any, responses: list[bytes]) -> Any:
        late = held.pop(id(self), None)
        if late is not None:
            return offer(self, [*responses, *late])
        count[0] += 1
        if count[0] % WATCH_SWAP_EVERY == 0:
            held[id(self)] = responses
            return True
        return offer(self, responses)

    _put(outbox, offer=swap)


def _lease_kept() -> None:
    lessor = _class("dqlite_py.lease.lessor", "Lessor")
    due = lessor.take_expired

    def late(self: Any, now_s: float, limit: int) -> Any:
        return due(self, now_s - LEASE_LATE_S, limit)

    _put(lessor, due=late)


def _double_apply() -> None:
    router = _class("dqlite_py.replica.write.routing", "Router")
    names = ("LeaderChanged", "ConnectionLost", "RequestTimeout")
    unknown = tuple(_class("dqlite_py.errors", name) for name in names)
    write = router.write

    async def stubborn(self: Any, command: Any) -> Any:
        for _ in range(RETRIES):
            try:
                return await write(self, command)
            except unknown:
                await asyncio.sleep(RETRY_PAUSE_S)
        return await write(self, command)

    _put(router, write=stubborn)


def _lock_for_everybody() -> None:
    async def at_once(self: object, client: object, place: Any) -> Any:
        return place.header

    _put(_class("dqlite_py.concurrency.locks", "Line"), until_first=at_once)


def _late_revocation() -> None:
    book = _class("dqlite_py.auth.cache", "AuthBook")
    applied = book.on_applied

    def late(self: Any, version: bytes) -> None:
        asyncio.get_running_loop().call_later(RIGHTS_LATE_S, applied, self, version)

    _put(book, applied=late)


def _open_door() -> None:
    security = importlib.import_module("dqlite_py.server.tls")
    context = security.server_context

    def trusting(files: Any, **more: Any) -> Any:
        return context(files, **{**more, "verify_clients": False})

    _put(security, server_context=trusting)


def _forgotten_keys() -> None:
    keys: Any = importlib.import_module("dqlite_py.sql.idempotency")
    _put(keys, find=lambda *_: None, store=lambda *_, **__: None)


def _ignored_version() -> None:
    machine = _class("dqlite_py.sql.machine", "SqlMachine")
    execute = machine.execute

    def careless(self: Any, session: object, command: Any) -> Any:
        command.request.expected_version = 0
        del command.request.reads[:]
        return execute(self, session, command)

    _put(machine, execute=careless)


def _unguarded_reads() -> None:
    _put(_class("dqlite_py.sql.conflicts", "Changes"), hold=lambda *_: True)


def _stale_refusals() -> None:
    async def unchecked(_: object, attempt: Callable[[], Any], **__: object) -> Any:
        return await attempt()

    _put(_class("dqlite_py.replica.write.routing", "Router"), _recheck=unchecked)


def _stale_feeds() -> None:
    async def at_once(_: object) -> None:
        await asyncio.sleep(0.01)

    _put(_class("dqlite_py.sql.feed", "Follower"), catch_up=at_once)


def _early_snapshot() -> None:
    saving: Any = importlib.import_module("dqlite_py.backup.saver")
    origin = saving.Origin

    def boasting(product: str, cluster_id: int, index: int, *more: Any) -> Any:
        return origin(product, cluster_id, index + MISSING_ENTRIES, *more)

    _put(saving, Origin=boasting)


def _forgetful_reset() -> None:
    resets: Any = importlib.import_module("dqlite_py.cluster.reset")
    batch = _class("dqlite_py.journal.log_writer", "AppendBatch")
    writer = _class("dqlite_py.journal.log_writer", "LogWriter")
    finish, check = resets._remove_others, writer._validate_append

    def forgetful(datadir: Any, disk: Any) -> None:
        storage, _ = resets._open(datadir, disk)
        last = storage.last_index()
        first = max(storage.first_index(), last - MISSING_ENTRIES)
        emptied = [
            replace(entry, data=b"") if entry.kind is resets.EntryKind.NORMAL else entry
            for entry in resets._entries(storage, first, last)
        ]
        _put(writer, _check=lambda *_: None)  # the check refuses to overwrite committed entries
        storage.write((batch(emptied, storage.initial_state()[0]),))
        _put(writer, _check=check)
        storage.close()
        finish(datadir, disk)

    _put(resets, _remove_others=forgetful)


def _archive_times() -> None:
    def now(self: Any, _entry: object) -> None:
        self._advance(time.time(), False)

    _put(_class("dqlite_py.backup.segment_builder", "SegmentBuilder"), _advance_to_commit_of=now)


def _own_clock() -> None:
    reading = _class("dqlite_py.replica.consensus.cluster_time", "Reading")

    def local(_: object) -> Any:
        return reading(time.time(), is_reliable=True, steps=0, problem="")

    _put(_class("dqlite_py.replica.consensus.cluster_time", "ClusterTime"), read=local)


def _former_timeline() -> None:
    def oldest(inventory: Any, _target: object) -> Any:
        return min(inventory.timelines.values(), key=lambda timeline: timeline.lifetime())

    def index_or_end(reader: Any, *arguments: Any) -> Any:
        try:
            return index_at(reader, *arguments)
        except _class("dqlite_py.backup.snapshot_file", "SnapshotRefused"):
            return reader.timeline.last_index

    rewind: Any = importlib.import_module("dqlite_py.backup.rewind")
    index_at = rewind.index_at
    _put(rewind, choose_timeline=oldest, index_at=index_or_end)


SMALL_PARTS = "small-parts"
UNDIVIDED_BYTES = 64 << 10
PART_BYTES = 16 << 10


def _small_parts() -> None:
    """Split transactions into parts above 64 KiB of pages instead of 4 MiB."""
    server: Any = importlib.import_module("dqlite_py.server.server")
    lowered = partial(
        server.ReplicaLimits,
        undivided_frames_bytes_max=UNDIVIDED_BYTES,
        part_frames_bytes_max=PART_BYTES,
    )
    _put(server, ReplicaLimits=lowered)


def _torn_transactions() -> None:
    def at_once(self: Any, batch: Any) -> None:
        self._inject(batch, is_last=True)
        self.staged_batches += 1

    _put(_class("dqlite_py.sqlite.database", "Database"), inject_ahead=at_once)


CONTROLS = {
    control.name: control
    for control in (
        Control(
            *(
                "stale-reads",
                "linearizable reads skip the quorum check",
                "register",
                "partition-leader",
            ),
            _stale_reads,
        ),
        Control(
            *("early-answer", "writes are acknowledged before they are committed"),
            *("set", "partition-leader"),
            _answer_before_commit,
        ),
        Control(
            *("no-fsync", "the log is not synced before it is acknowledged"),
            *("set", "lost-writes"),
            _lost_unsynced_write,
        ),
        Control(
            *("reordered-watch", "a watch response is sometimes sent after the next one"),
            *("watch", "none"),
            _reordered_watch,
        ),
        Control(
            *("lease-kept", "leases outlive their time by a minute", "lease", "none"),
            _lease_kept,
        ),
        Control(
            *("double-apply", "the server retries writes of unknown outcome"),
            *("kv", "kill-one"),
            _double_apply,
            # The fault shows only in requests in flight when the leader dies, so many are needed.
            clients=36,
            rate_per_s=600.0,
        ),
        Control(
            *("lock-for-all", "every lock request is granted at once", "lock", "none"),
            _lock_for_everybody,
        ),
        Control(
            *("late-revocation", "changes of users and roles take effect a second late"),
            *("auth", "none"),
            _late_revocation,
        ),
        Control(
            *("open-door", "clients need no certificate", "register-tls", "none"),
            _open_door,
        ),
        Control(
            *("forgotten-keys", "idempotency keys are forgotten", "sql-append", "none"),
            _forgotten_keys,
        ),
        Control(
            *("early-commit", "SQL transactions are acknowledged before they are committed"),
            *("sql-append", "partition-leader"),
            _answer_before_commit,
        ),
        Control(
            *("ignored-version", "conditional writes ignore the expected version"),
            *("sql-bank", "none"),
            _ignored_version,
        ),
        Control(
            *("unguarded-reads", "SERIALIZABLE does not validate reads"),
            *("driver-append", "none"),
            _unguarded_reads,
        ),
        Control(
            *("unguarded-objects", "SERIALIZABLE does not validate the reads of ORM objects"),
            *("alchemy-bank", "none"),
            _unguarded_reads,
        ),
        Control(
            *("stale-refusals", "a leader looks up names without confirming that it still leads"),
            *("databases", "deposed-leader"),
            _stale_refusals,
        ),
        Control(
            *("stale-feeds", "a member serves feeds without confirming that it is up to date"),
            *("feed-resume", "partition-long"),
            _stale_feeds,
        ),
        Control(
            *("early-snapshot", "a snapshot lacks the last entries that its manifest claims"),
            *("prefix", "restore"),
            _early_snapshot,
        ),
        Control(
            *("forgetful-reset", "a reset drops the last writes that the survivor had"),
            *("prefix", "reset"),
            _forgetful_reset,
        ),
        Control(
            *("torn-transactions", "the parts of a transaction take effect one after the other"),
            *("driver-large", "none"),
            _torn_transactions,
        ),
        Control(
            *("archive-times", "changes get the time at which they are archived"),
            *("rewind", "outage"),
            _archive_times,
        ),
        Control(
            *("own-clock", "the leader stamps entries with its own clock", "rewind", "clock-skew"),
            _own_clock,
        ),
        Control(
            *("former-timeline", "a rewind ignores that the cluster was reset", "rewind", "reset"),
            _former_timeline,
        ),
    )
}


def main() -> None:
    """Apply the comma-separated patches in the first argument, then start the server."""
    for name in sys.argv.pop(1).split(","):
        (_small_parts if name == SMALL_PARTS else CONTROLS[name].install)()
    sys.exit(_class("dqlite_py.cli.main", "main")())


if __name__ == "__main__":
    main()

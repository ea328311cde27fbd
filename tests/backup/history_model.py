"""A random history of one cluster, archived by several members without any server.

The model knows the database after each entry and the cluster's clock at that time, so it can check
the result of any rewind.
"""

from __future__ import annotations

import tempfile
from contextlib import closing
from dataclasses import dataclass, field
from functools import cache
from hashlib import sha256
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import apsw

from dqlite_py.backup.formats import segments, snapshot_file, snapshot_names
from dqlite_py.backup.formats.segment_builder import (
    COMMIT_TIME_PRECISION_S,
    CommitSample,
    CommitSamples,
    SegmentBuilder,
)
from dqlite_py.backup.formats.snapshot_file import DatabaseSource, SnapshotManifest, SnapshotOrigin
from dqlite_py.backup.storage.encryption import NO_RECIPIENTS
from dqlite_py.etcd.kv import store
from dqlite_py.etcd.kv.commands import KvEntryMetadata, encode_kv_metadata
from dqlite_py.raft import Entry, EntryKind
from dqlite_py.replica.core import entries
from dqlite_py.vfs import frames
from dqlite_py.vfs.frames import FrameBatch

ETCD, PAGE = 1, snapshot_file.PAGE_BYTES
START_MS = 1_780_000_000_000
FIRST_REVISION = 1000
# SQLite stores these in two and six bytes, as it does every value that replaces them.
_REVISION_MARK, _WRITE_MARK = 0x7EED, 1 << 40


@cache
def _template() -> bytes:
    with tempfile.TemporaryDirectory() as scratch:
        path = Path(scratch, "etcd")
        snapshot_file.create_database(str(path))
        connection: Any = apsw.Connection(str(path))
        with closing(connection), connection:
            store.create_tables(connection)
            store.set_meta(connection, store.META_REVISION_FLOOR, _REVISION_MARK)
            store.set_meta(connection, "last_write", _WRITE_MARK)
        return path.read_bytes()


class KeyspaceState(NamedTuple):
    """The content of the keyspace."""

    revision: int
    last_write: int  # an index

    def image(self) -> bytes:
        """Return the database file."""
        image = _template()
        for name, size, old, new in (
            (store.META_REVISION_FLOOR, 2, _REVISION_MARK, self.revision),
            ("last_write", 6, _WRITE_MARK, _WRITE_MARK + self.last_write),
        ):
            row = name.encode() + old.to_bytes(size, "big")
            assert image.count(row) == 1
            image = image.replace(row, name.encode() + new.to_bytes(size, "big"))
        return image


class StateInterval(NamedTuple):
    """A closed interval of the clock in which a state is a correct result."""

    from_ms: int
    until_ms: int
    state: KeyspaceState


@dataclass
class ArchivingMember:
    name: str
    samples: CommitSamples = field(default_factory=CommitSamples)
    builder: SegmentBuilder | None = None  # None while the member is down
    steps: int = 0  # of the clock, since it started


class HistoryModel:
    """Writes the backups of one timeline to ``place``."""

    def __init__(self, place: Path, rng: Random, cluster_id: int = 7, start_ms: int = START_MS):
        self.place, self.cluster_id, self.now_ms = place, cluster_id, start_ms
        self.log = [Entry(1, 1, EntryKind.NORMAL, b"")]
        self.states = [KeyspaceState(FIRST_REVISION, 0)] * 2  # by index
        self.repeated: list[tuple[int, int]] = []  # intervals that the clock showed twice
        self._rng = rng
        self._spans: list[StateInterval] = []
        self._since_ms = start_ms  # from when the current state is a correct result
        self._scheduled_ms = 0
        self._stamping = "reliable"
        self._stamp_ms, self._is_stepped = 0, False
        self._stored: list[segments.ArchiveSegment] = []
        self._members = [ArchivingMember(f"n{number + 1}") for number in range(rng.randint(1, 3))]
        for member in self._members:
            member.builder = SegmentBuilder(member.samples, 1, 1, None)
        self._sample()
        self._upload(self._members[0])
        self.save(snapshot_names.BASE_PREFIX, trigger="base")

    def run(self, steps: int) -> HistoryModel:
        """Take random steps, and then archive what is left."""
        actions = {
            self._write: 30,
            self._sample: 25,
            lambda: self._upload(self._rng.choice(self._members)): 15,
            self._idle: 4,
            self._stop_or_start: 6,
            self._change_leader: 4,
            self._step_clock: 2,
            self._save_any: 6,
        }
        for action in self._rng.choices(list(actions), list(actions.values()), k=steps):
            self.now_ms += self._rng.randint(2, 700)
            action()
        self.now_ms += 10
        for member in self._members:
            self._upload(member)
        return self

    # --- expected results -------------------------------------------------------------------------
    def states_at(self, unix_ms: int) -> set[KeyspaceState]:
        """Return the correct results of a rewind to a time."""
        spans = [*self._spans, StateInterval(self._since_ms, self.now_ms, self.states[-1])]
        return {span.state for span in spans if span.from_ms <= unix_ms <= span.until_ms}

    def is_repeated(self, unix_ms: int) -> bool:
        return any(from_ms <= unix_ms <= until_ms for from_ms, until_ms in self.repeated)

    def state_in(self, manifest: SnapshotManifest) -> KeyspaceState:
        """Return the state in a snapshot, which must be that of its index, byte for byte."""
        state = self.states[manifest.origin.index]
        assert manifest.origin.cluster_id == self.cluster_id
        assert manifest.revision == state.revision
        assert manifest.databases[0].sha256 == sha256(state.image()).hexdigest()
        return state

    def boundaries_ms(self) -> list[int]:
        """Return the times at which the correct results change."""
        return [span.until_ms + later_ms for span in self._spans for later_ms in (0, 1)]

    # --- the cluster --------------------------------------------------------------------------
    def _write(self) -> None:
        index, term, old = len(self.log) + 1, self.log[-1].term, self.states[-1]
        new = KeyspaceState(old.revision + self._rng.choice((0, 1, 1, 1, 3)), index)
        before, after = old.image(), new.image()
        pages = tuple(
            (start // PAGE + 1, after[start : start + PAGE])
            for start in range(0, len(after), PAGE)
            if before[start : start + PAGE] != after[start : start + PAGE]
        )
        batch = frames.encode(FrameBatch(PAGE, len(after) // PAGE, pages))
        note = encode_kv_metadata(KvEntryMetadata(new.revision, 0, 0))
        data = self._stamped(entries.encode_frames(ETCD, term, old.last_write, note, batch))
        self.log.append(Entry(term, index, EntryKind.NORMAL, data))
        self.states.append(new)
        # Without a reliable stamp, the commit time is the middle between two samples.
        error_ms = 0 if self._stamping == "reliable" else segments.to_ms(COMMIT_TIME_PRECISION_S / 2) + 1
        self._spans.append(StateInterval(self._since_ms, self.now_ms - 1 + error_ms, old))
        self._since_ms = self.now_ms - error_ms

    def _stamped(self, data: bytes) -> bytes:
        if self._stamping == "none":
            return data
        if self._stamping == "unreliable":
            return entries.with_stamp(data, self._stamp_ms * 1000, False, False)
        is_stepped, self._is_stepped, self._stamp_ms = self._is_stepped, False, self.now_ms
        return entries.with_stamp(data, self.now_ms * 1000, True, is_stepped)

    def _change_leader(self) -> None:
        self.log.append(Entry(self.log[-1].term + 1, len(self.log) + 1, EntryKind.NORMAL, b""))
        self.states.append(self.states[-1])
        self._stamping = self._rng.choice(("reliable", "reliable", "none", "unreliable"))

    def _idle(self) -> None:
        self.now_ms += self._rng.randint(2000, 20_000)

    def _step_clock(self) -> None:
        step_ms = self._rng.choice((-1, 1)) * self._rng.randint(5000, 15_000)
        if step_ms < 0:
            self._spans.append(StateInterval(self._since_ms, self.now_ms, self.states[-1]))
            self._since_ms = self.now_ms + step_ms
            margin_ms = segments.to_ms(COMMIT_TIME_PRECISION_S)
            self.repeated.append((self._since_ms - margin_ms, self.now_ms + margin_ms))
        self.now_ms += step_ms
        self._is_stepped = True
        for member in self._members:
            member.steps += 1

    # --- the members --------------------------------------------------------------------------
    def _sample_of(self, member: ArchivingMember) -> CommitSample | None:
        if self._stamping == "unreliable":
            return None
        sample = CommitSample(len(self.log), self.now_ms / 1000, self.now_ms / 1000, member.steps)
        member.samples.add(sample)
        return sample

    def _sample(self) -> None:
        for member in self._members:
            if member.builder is not None:
                self._sample_of(member)

    def _upload(self, member: ArchivingMember) -> None:
        builder = member.builder
        if builder is None:
            return
        sample = self._sample_of(member)
        for entry in self.log[builder.last_index :]:
            builder.add(entry)
        if sample is not None:
            builder.record_idle_until(sample)
        builder.finish_batch()
        source, now_s = (member.name, self.cluster_id), self.now_ms / 1000
        for batch in builder.finished_batches:
            encoded = segments.encode_segment(*source, batch, now_s, NO_RECIPIENTS)
            self._stored.append(segments.write_segment(str(self.place), *encoded))
        builder.finished_batches.clear()

    def _stop_or_start(self) -> None:
        member = self._rng.choice(self._members)
        if member.builder is not None:
            member.builder = None
            return
        member.samples, member.steps = CommitSamples(), 0
        if self._rng.random() < 0.3:  # its log no longer reaches back to the archive
            member.builder = SegmentBuilder(member.samples, len(self.log), self.log[-1].term, None)
            self._upload(member)
            self.save(snapshot_names.BASE_PREFIX, trigger="base")
            return
        tail = max(self._stored, key=lambda s: (s.last_index, s.period.until_ms if s.period else 0))
        until_ms = tail.period.until_ms if tail.period else None
        member.builder = SegmentBuilder(member.samples, tail.last_index, tail.last_term, until_ms)

    def _save_any(self) -> None:
        kind = self._rng.choice(("schedule", "schedule", "schedule", "stale", "manual"))
        if kind == "manual":
            self.save("on-demand")
        else:
            self.save_scheduled(stale=kind == "stale")

    def save_scheduled(self, *, stale: bool = False) -> Path:
        """Write a scheduled snapshot, a minute or more after the previous one as cron would."""
        self.now_ms = self._scheduled_ms = max(self.now_ms, self._scheduled_ms + 60_000)
        return self.save(snapshot_names.SCHEDULED_PREFIX, trigger="schedule", stale=stale)

    def save(self, name: str, *, trigger: str = "", stale: bool = False) -> Path:
        """Write a snapshot of the present or, if ``stale``, of some earlier state."""
        index = self._rng.randint(1, len(self.log)) if stale else len(self.log)
        position = index, self.log[index - 1].term, self.now_ms / 1000
        origin = SnapshotOrigin("", self.cluster_id, *position, stale=stale, trigger=trigger)
        series, unix_s = (
            snapshot_names.member_file_name_prefix(name, self._rng.choice(self._members).name),
            origin.unix_time_s,
        )
        while (path := self.place / snapshot_names.format_file_name(series, unix_s)).exists():
            unix_s += 1
        with tempfile.NamedTemporaryFile() as file:
            Path(file.name).write_bytes(self.states[index].image())
            snapshot_file.write_snapshot(str(path), origin, [DatabaseSource("etcd", file.name, creation_index=ETCD)])
        return path


def damage_file(path: Path, rng: Random, *, keeps_manifest: bool = False) -> None:
    """Truncate a file, or invert bytes near its beginning, where a snapshot has its database."""
    data = bytearray(path.read_bytes())
    if keeps_manifest or rng.random() < 0.6:
        start = min(100, len(data) // 2)
        data[start : start + 8] = bytes(byte ^ 0xFF for byte in data[start : start + 8])
    else:
        del data[rng.randrange(len(data)) :]
    path.write_bytes(data)

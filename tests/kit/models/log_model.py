"""A Raft log paired with a model of what it must contain after a crash."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from random import Random

from dqlite_py.raft import NO_LIMIT, ConfState, Entry, EntryKind, HardState
from dqlite_py.replica.journal import AppendBatch, LogManifest, LogStorageLimits, RaftStorage, manifest
from tests.kit.simulation.disk import SimulatedDisk

DIRECTORY = "/data"
LOG = "/data/raft"
SMALL = LogStorageLimits(segment_bytes=12288, first_segment_bytes=4096, zeroing_step_bytes=4096, cache_bytes=2000)
START = LogManifest(1, 0, 0, ConfState((1,)))


@dataclass(frozen=True)
class ExpectedLog:
    """The expected state of the log, including the highest commit index known to be durable."""

    manifest: LogManifest = START
    entries: tuple[Entry, ...] = ()
    term: int = 0
    vote: int = 0
    commit: int = 0
    durable_commit: int = 0

    @property
    def last(self) -> int:
        return self.manifest.index + len(self.entries)

    @property
    def last_term(self) -> int:
        return self.entries[-1].term if self.entries else self.manifest.term

    def entry_term(self, index: int) -> int:
        slot = index - self.manifest.index - 1
        return self.entries[slot].term if slot >= 0 else self.manifest.term

    def hard_state(self) -> HardState:
        return HardState(self.term, self.vote, self.commit)

    def above(self, index: int) -> tuple[Entry, ...]:
        return tuple(entry for entry in self.entries if entry.index > index)


class ModeledLog:
    """Applies each operation to both the log and the model.

    Every operation is atomic: a crash must leave the log equal to either ``before`` or ``after``.
    """

    def __init__(self, disk: SimulatedDisk) -> None:
        self.disk = disk
        self.before = self.after = ExpectedLog()
        disk.mkdir(DIRECTORY)
        manifest.store(disk, DIRECTORY, START)
        self.storage = RaftStorage.open(disk, LOG, START, SMALL)

    def _do(self, after: ExpectedLog, action: Callable[[], None]) -> None:
        self.after = after
        action()
        self.before = after

    def append(self, index: int, term: int, payloads: list[bytes], *, vote: int = 1) -> None:
        """Write entries from ``index`` on, replacing what is there, with a hard state."""
        model = self.before
        kept = tuple(entry for entry in model.entries if entry.index < index)
        new = tuple(Entry(term, index + i, EntryKind.NORMAL, data) for i, data in enumerate(payloads))
        vote = model.vote if term == model.term and model.vote else vote
        state = HardState(term, vote, model.commit)
        after = replace(
            model, entries=kept + new, term=term, vote=vote, durable_commit=max(model.commit, model.durable_commit)
        )
        half = len(new) // 2
        batches = (AppendBatch(new[:half]), AppendBatch(new[half:], state))
        self._do(after, lambda: self.storage.publish(self.storage.write(batches)))

    def commit(self, index: int) -> None:
        """Advance the commit index without a sync, as Raft requests when nothing else changed."""
        after = replace(self.before, commit=index)
        batch = AppendBatch((), after.hard_state(), must_sync=False)
        self._do(after, lambda: self.storage.publish(self.storage.write((batch,))))

    def store_commit_index(self) -> None:
        after = replace(self.before, durable_commit=self.before.commit)
        action = lambda: self.storage.publish(self.storage.store_commit_index(after.commit))  # noqa: E731
        self._do(after, action)

    def vote(self, term: int, vote: int) -> None:
        model = self.before
        after = replace(model, term=term, vote=vote, durable_commit=model.commit)
        state = after.hard_state()
        self._do(after, lambda: self.storage.publish(self.storage.store_hard_state(state)))

    def compact(self, index: int) -> None:
        """Move the manifest to a committed ``index`` and trim, as the node does."""
        model = self.before
        new = replace(model.manifest, index=index, term=model.entry_term(index))
        after = replace(
            model, manifest=new, entries=model.above(index), durable_commit=max(model.durable_commit, index)
        )

        def action() -> None:
            manifest.store(self.disk, DIRECTORY, new)
            self.storage.publish_compact(self.storage.compact(new))()

        self._do(after, action)

    def install(self, index: int, term: int) -> None:
        """Replace everything by a received snapshot at ``index``, as the node does."""
        model = self.before
        generation = model.manifest.generation + 1
        new = LogManifest(generation, index, term, ConfState((1, 2)), b"catalogue")
        after = replace(model, manifest=new, entries=(), commit=index, durable_commit=index)

        def action() -> None:
            manifest.store(self.disk, DIRECTORY, new)
            self.storage.publish_install(self.storage.install(new))()

        self._do(after, action)

    def prepare(self) -> None:
        self._do(self.before, lambda: self.storage.prepare_spare() and None)

    def close_and_reopen(self) -> None:
        """Stop cleanly and start again; nothing may be missing, the commit index included."""
        after = replace(self.before, durable_commit=self.before.commit)
        self._do(after, self.storage.close)
        self.reopen()

    def reopen(self) -> None:
        """Reopen the log after a stop or crash, compare it with the model, and adopt it."""
        found = manifest.load(self.disk, DIRECTORY)
        assert found is not None
        self.storage = RaftStorage.open(self.disk, LOG, found, SMALL, create=False)
        entries = read_all(self.storage)
        hard_state, conf_state = self.storage.initial_state()
        for model in (self.before, self.after):
            if found == model.manifest and entries == model.entries:
                break
        else:
            raise AssertionError(
                f"found {_shape(found, entries)}, not {_shape_of(self.before)} or {_shape_of(self.after)}"
            )
        votes = {(m.term, m.vote) for m in (self.before, self.after)}
        assert (hard_state.term, hard_state.vote) in votes
        assert model.durable_commit <= hard_state.commit <= self.after.commit
        assert conf_state == model.manifest.conf_state
        self.before = self.after = replace(
            model,
            term=hard_state.term,
            vote=hard_state.vote,
            commit=hard_state.commit,
            durable_commit=hard_state.commit,
        )


def _shape(start: LogManifest, entries: tuple[Entry, ...]) -> str:
    return f"{start.index}/{start.term} " + " ".join(f"{e.index}/{e.term}" for e in entries)


def _shape_of(model: ExpectedLog) -> str:
    return _shape(model.manifest, model.entries)


def read_all(storage: RaftStorage) -> tuple[Entry, ...]:
    """Return every entry the log holds, and check ``term`` against them."""
    first, last = storage.first_index(), storage.last_index()
    entries = tuple(storage.entries(first, last + 1, NO_LIMIT)) if last >= first else ()
    assert [entry.index for entry in entries] == list(range(first, last + 1))
    assert all(storage.term(entry.index) == entry.term for entry in entries)
    return entries


def payload(random: Random) -> bytes:
    """Return an interesting random payload: empty, small, all zeros, or over a segment."""
    length = random.choice((0, 1, 7, 8, 100, 300, 700, 1500, 5000))
    kind = random.randrange(3)
    if kind == 0:
        return bytes(length)
    if kind == 1:
        return bytes([random.randrange(256)]) * length
    return random.randbytes(length)


def random_step(log: ModeledLog, random: Random) -> None:
    """Do one random operation that a correct node could do."""
    model = log.before
    choice = random.randrange(12)
    if choice < 5:
        term = max(model.term, 1)
        payloads = [payload(random) for _ in range(random.randrange(1, 4))]
        log.append(model.last + 1, term, payloads)
    elif choice == 5 and model.last > model.commit:
        index = random.randrange(model.commit + 1, model.last + 1)
        log.append(index, model.term + 1, [payload(random)], vote=random.randrange(0, 4))
    elif choice == 6 and model.last > model.commit:
        log.commit(random.randrange(model.commit + 1, model.last + 1))
    elif choice == 7:
        log.vote(model.term + 1, random.randrange(0, 4))
    elif choice == 8 and model.commit > model.manifest.index:
        log.compact(random.randrange(model.manifest.index + 1, model.commit + 1))
    elif choice == 9 and random.random() < 0.3:
        index, term = model.commit + random.randrange(1, 30), max(model.term, 1)
        if index > model.last or model.entry_term(index) != term:  # else Raft keeps its log
            log.install(index, term)
    elif choice == 10:
        log.prepare()
    elif random.random() < 0.2:
        log.close_and_reopen()
    else:
        log.store_commit_index()

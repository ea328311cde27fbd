"""Log writes run inline only if they are small and the disk is measurably fast."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from dqlite_py.errors import DiskFailed
from dqlite_py.raft import Entry, EntryKind
from dqlite_py.replica.consensus.log_dispatcher import LogWriteDispatcher
from dqlite_py.replica.core.limits import ReplicaLimits
from dqlite_py.replica.journal.log_writer import AppendBatch

LIMITS = ReplicaLimits(max_inline_log_write_bytes=1000, max_inline_log_write_s=0.002)


class FakeLog:
    """A fake log whose writes take ``write_s``, and a worker that records where each one ran."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.write_s = 0.0005
        self.placements: list[str] = []
        self.error: Exception | None = None
        clock = SimpleNamespace(now_s=lambda: self.now_s)
        self.pace = LogWriteDispatcher(self, self, clock, LIMITS)  # type: ignore[arg-type]

    may_run_inline = True

    def start(self, job: Callable[[], Any], done: Callable[..., None]) -> None:
        self.placements.append("thread")
        done(job(), None)

    def run_inline(self, job: Callable[[], Any]) -> Any:
        self.placements.append("spot")
        return job()

    def write(self, batches: object) -> object:
        self.now_s += self.write_s
        if self.error is not None:
            raise self.error
        return batches

    def writes(self, *sizes_bytes: int) -> list[str]:
        """Write entries of these sizes and return where each write ran."""
        self.placements.clear()
        for size_bytes in sizes_bytes:
            entry = Entry(1, 1, EntryKind.NORMAL, b"x" * size_bytes)
            batches, outcomes = [AppendBatch(entries=(entry,))], []
            self.pace.write(batches, lambda *outcome, outcomes=outcomes: outcomes.append(outcome))
            assert outcomes == [(batches, None) if self.error is None else (None, self.error)]
        return list(self.placements)


PROVED = [10] * 50  # enough fast writes for the disk to count as fast


def test_writes_run_on_the_thread_until_the_disk_has_proved_fast() -> None:
    placements = FakeLog().writes(*PROVED)
    proving = placements.count("thread")
    assert 20 < proving < 50
    assert placements == ["thread"] * proving + ["spot"] * (50 - proving)


def test_large_writes_never_run_inline() -> None:
    site = FakeLog()
    site.writes(*PROVED)
    assert site.writes(1000, 1001, 1000) == ["spot", "thread", "spot"]


def test_an_occasional_slow_write_changes_nothing() -> None:
    site = FakeLog()
    site.writes(*PROVED)
    for _ in range(5):
        site.write_s = 0.010
        assert site.writes(10) == ["spot"]
        site.write_s = 0.0005
        assert site.writes(*[10] * 20) == ["spot"] * 20


def test_one_very_slow_write_sends_the_next_ones_to_the_thread() -> None:
    site = FakeLog()
    site.writes(*PROVED)
    site.write_s = 0.5
    assert site.writes(10) == ["spot"]
    site.write_s = 0.0005
    placements = site.writes(*[10] * 100)
    assert placements[:30] == ["thread"] * 30
    assert placements[-1] == "spot"


def test_a_disk_that_becomes_slow_soon_stops_blocking_the_event_loop() -> None:
    site = FakeLog()
    site.writes(*PROVED)
    site.write_s = 0.005
    assert site.writes(*[10] * 50).count("spot") < 10


def test_an_error_of_an_inline_write_reaches_the_caller() -> None:
    site = FakeLog()
    site.writes(*PROVED)
    site.error = DiskFailed(path="log", detail="gone")
    assert site.writes(10) == ["spot"]

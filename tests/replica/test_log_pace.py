"""Log writes run on the spot only while the disk proves quick and the write is small."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from dqlite_py.errors import DiskFailed
from dqlite_py.journal.log_writer import AppendBatch
from dqlite_py.raft import Entry, EntryKind
from dqlite_py.replica.consensus.log_dispatcher import LogWriteDispatcher
from dqlite_py.replica.core.limits import ReplicaLimits

LIMITS = ReplicaLimits(max_inline_log_write_bytes=1000, max_inline_log_write_s=0.002)


class Site:
    """A disk whose writes take ``write_s``, and a worker that notes how it was asked."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.write_s = 0.0005
        self.asked: list[str] = []
        self.error: Exception | None = None
        clock = SimpleNamespace(now_s=lambda: self.now_s)
        self.pace = LogWriteDispatcher(self, self, clock, LIMITS)  # type: ignore[arg-type]

    async def run(self, job: Callable[[], Any]) -> Any:
        self.asked.append("thread")
        return job()

    async def run_inline_if_idle(self, job: Callable[[], Any]) -> Any:
        self.asked.append("spot")
        return job()

    def write(self, batches: object) -> object:
        self.now_s += self.write_s
        if self.error is not None:
            raise self.error
        return batches

    def writes(self, *sizes_bytes: int) -> list[str]:
        """Write entries of these sizes and return where each write ran."""
        self.asked.clear()
        for size_bytes in sizes_bytes:
            entry = Entry(1, 1, EntryKind.NORMAL, b"x" * size_bytes)
            asyncio.run(self._write(AppendBatch(entries=(entry,))))
        return list(self.asked)

    async def _write(self, batch: AppendBatch) -> None:
        assert await self.pace.write([batch]) == [batch]


PROVED = [10] * 50  # quick writes, as many as a disk needs to be called quick


def test_a_disk_must_prove_quick_first() -> None:
    asked = Site().writes(*PROVED)
    proving = asked.count("thread")
    assert 20 < proving < 50
    assert asked == ["thread"] * proving + ["spot"] * (50 - proving)


def test_large_writes_never_run_on_the_spot() -> None:
    site = Site()
    site.writes(*PROVED)
    assert site.writes(1000, 1001, 1000) == ["spot", "thread", "spot"]


def test_a_slow_write_now_and_then_changes_nothing() -> None:
    site = Site()
    site.writes(*PROVED)
    for _ in range(5):
        site.write_s = 0.010
        assert site.writes(10) == ["spot"]
        site.write_s = 0.0005
        assert site.writes(*[10] * 20) == ["spot"] * 20


def test_one_very_slow_write_sends_the_next_ones_to_the_thread() -> None:
    site = Site()
    site.writes(*PROVED)
    site.write_s = 0.5
    assert site.writes(10) == ["spot"]
    site.write_s = 0.0005
    asked = site.writes(*[10] * 100)
    assert asked[:30] == ["thread"] * 30
    assert asked[-1] == "spot"


def test_a_disk_that_becomes_slow_holds_nobody_up_for_long() -> None:
    site = Site()
    site.writes(*PROVED)
    site.write_s = 0.005
    assert site.writes(*[10] * 50).count("spot") < 10


def test_an_error_reaches_the_caller() -> None:
    site = Site()
    site.error = DiskFailed(path="log", detail="gone")
    with pytest.raises(DiskFailed):
        site.writes(10)

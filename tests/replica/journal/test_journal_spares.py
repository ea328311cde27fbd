"""The spare segment's file is left alone during a pause, and released when the log is closed."""

from __future__ import annotations

import errno
from pathlib import Path
from random import Random

import pytest

from dqlite_py.errors import DiskFailed
from dqlite_py.lib.system.disk import OsDisk, OsFile
from dqlite_py.replica.journal.reserve import DiskReserve
from dqlite_py.replica.journal.spare_segments import SpareSegmentPool
from tests.kit.left_open import open_files
from tests.kit.simulation.disk import SimulatedDisk

STEP_BYTES = 4096


@pytest.mark.parametrize("segment_bytes", [STEP_BYTES, 2 * STEP_BYTES], ids=["last step", "earlier step"])
def test_a_spare_that_is_being_zeroed_during_the_close_does_not_stay_open(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, segment_bytes: int
) -> None:
    disk, before = OsDisk(), open_files()
    spares = SpareSegmentPool(disk, DiskReserve(disk, str(tmp_path), 0), str(tmp_path), segment_bytes, STEP_BYTES)
    monkeypatch.setattr(OsFile, "fdatasync", lambda _file: spares.close())
    spares.zero_next_chunk()
    assert [path.stat().st_size for path in tmp_path.iterdir()] == [STEP_BYTES]
    assert open_files() <= before


def pool_with_recovered_spare(disk: SimulatedDisk) -> SpareSegmentPool:
    disk.mkdir("/log")
    disk.allocate("/log/recovered", STEP_BYTES)
    spares = SpareSegmentPool(disk, DiskReserve(disk, "/log", 0), "/log", STEP_BYTES, STEP_BYTES)
    spares.add_for_recycling("/log/recovered")
    return spares


def test_a_paused_pool_writes_nothing_and_counts_the_recovered_spare() -> None:
    disk = SimulatedDisk(Random(0))
    spares = pool_with_recovered_spare(disk)
    changes = disk.changes
    spares.pause()
    assert not spares.zero_next_chunk()
    assert (disk.changes, spares.allocated_bytes) == (changes, STEP_BYTES)
    spares.resume()
    spares.zero_next_chunk()
    assert spares.has_spare()


def test_a_pause_reports_an_unreadable_spare() -> None:
    disk = SimulatedDisk(Random(0))
    spares = pool_with_recovered_spare(disk)
    disk.fault = lambda *_: OSError(errno.EIO, "Input/output error")
    with pytest.raises(DiskFailed) as failed:
        spares.pause()
    assert failed.value.path == "/log/recovered"

"""The spare segment's file is released when the log is closed."""

from __future__ import annotations

from pathlib import Path

import pytest

from dqlite_py.journal.reserve import DiskReserve
from dqlite_py.journal.spare_segments import SpareSegmentPool
from dqlite_py.system.disk import OsDisk, OsFile
from tests.kit.left_open import open_files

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

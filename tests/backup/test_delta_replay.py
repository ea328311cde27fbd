"""Replay of page deltas on a snapshot, which must hold the page that each delta is based on."""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest

from dqlite_py.backup.formats import snapshot_file
from dqlite_py.backup.formats.snapshot_file import SnapshotFileReader, SnapshotRefused
from dqlite_py.replica.core import entries
from dqlite_py.vfs import frames
from dqlite_py.vfs.frames import FrameBatch
from tests.backup.archives import rewind_to
from tests.backup.segments import APP, BASE, PAGE, save, write_old_segment


def delta(old: bytes, new: bytes) -> bytes:
    """Return the entry that changes the first page of the second database."""
    encoded = frames.encode_deltas(FrameBatch(PAGE, 1, ((1, new),)), lambda _: old)
    return entries.encode_frames(APP, 1, 0, b"", encoded, deltas=True)


def test_a_delta_rebuilds_its_page_or_the_recovery_is_refused(tmp_path: Path) -> None:
    place = tmp_path / "snapshots"
    save(place)
    first = snapshot_file.empty_database_image(PAGE)
    second = first[:-500] + Random(1).randbytes(500)
    third = second[:-5] + b"other"
    path = write_old_segment(place, BASE + 1, delta(first, second), delta(second, third))
    made = tmp_path / "made.zip"
    rewind_to(place, made)
    with SnapshotFileReader(str(made)) as opened:
        app = opened.manifest.databases[1]
        opened.extract(app, str(tmp_path / "app"), lambda: None)
    assert (tmp_path / "app").read_bytes() == third
    path.unlink()
    write_old_segment(place, BASE + 1, delta(second, third))
    with pytest.raises(SnapshotRefused, match=r"page 1 .*app"):
        rewind_to(place, tmp_path / "other.zip")

"""Replay of transactions that span several entries, and of archives with damaged files."""

from __future__ import annotations

from hashlib import sha256
from pathlib import Path

import pytest

from dqlite_py.backup.formats import snapshot_file
from dqlite_py.backup.formats.snapshot_file import SnapshotFileReader, SnapshotOrigin, SnapshotRefused
from dqlite_py.backup.restore.rewind import RecoveryTarget
from dqlite_py.cli.main import main
from dqlite_py.lib.config import SnapshotConfig
from dqlite_py.replica.core import entries
from dqlite_py.replica.core.entries import FramesEntry
from dqlite_py.vfs import frames
from dqlite_py.vfs.frames import FrameBatch
from tests.backup.archives import rewind_to, segments_in
from tests.backup.fake_member import CLUSTER, FakeBackupMember, fail_first_listings, write_empty_snapshot
from tests.backup.segments import APP, BASE, PAGE, other_database_entry, save, write_old_segment


def image(byte: int) -> bytes:
    return bytes([byte]) * PAGE


def encoded(page_count: int, *pages: tuple[int, int]) -> bytes:
    return frames.encode(FrameBatch(PAGE, page_count, tuple((n, image(b)) for n, b in pages)))


def part(number: int, total: int, page: int, byte: int) -> bytes:
    content = FramesEntry(APP, 1, 0, b"", encoded(4, (page, byte)))
    return entries.encode_transaction_part(content, number, total)


def pages(snapshot: Path, folder: Path) -> list[int]:
    """Return the first byte of each page of the second database, except its first page."""
    with SnapshotFileReader(str(snapshot)) as opened:
        app = opened.manifest.databases[1]
        path = folder / f"found-{snapshot.name}"
        opened.extract(app, str(path))
    data = path.read_bytes()
    assert sha256(data).hexdigest() == app.sha256
    return [data[at] for at in range(PAGE, len(data), PAGE)]


def header() -> bytes:
    """Return an entry with the first page, which holds the page count."""
    page = bytearray(snapshot_file.empty_database_image(PAGE))
    page[28:32] = (4).to_bytes(4, "big")
    batch = FrameBatch(PAGE, 4, ((1, bytes(page)),))
    return entries.encode_transaction_part(FramesEntry(APP, 1, 0, b"", frames.encode(batch)), 3, 4)


PARTS = (
    part(0, 4, 2, 1),
    other_database_entry(),
    None,
    part(1, 4, 3, 2),
    other_database_entry(),
    part(2, 4, 4, 3),
    header(),
)


def test_other_databases_write_between_the_parts(tmp_path: Path) -> None:
    place, out = tmp_path / "kept", tmp_path / "out.zip"
    save(place)
    write_old_segment(place, BASE + 1, *PARTS)
    manifest = rewind_to(place, out)
    assert (manifest.origin.index, manifest.origin.open_transaction_index) == (BASE + 7, 0)
    assert pages(out, tmp_path) == [1, 2, 3]


def test_replay_completes_a_transaction_that_was_open_at_the_snapshot(tmp_path: Path) -> None:
    place, out = tmp_path / "kept", tmp_path / "out.zip"
    save(place, changes_from=BASE - 3)
    write_old_segment(place, BASE - 3, *PARTS)
    assert rewind_to(place, out).origin.index == BASE + 3
    assert pages(out, tmp_path) == [1, 2, 3]


def test_a_moment_in_the_middle_of_a_transaction_has_nothing_of_it(tmp_path: Path) -> None:
    place, out = tmp_path / "kept", tmp_path / "out.zip"
    save(place)
    write_old_segment(place, BASE + 1, *PARTS[:-1])
    manifest = rewind_to(place, out)
    assert (manifest.origin.index, manifest.origin.open_transaction_index) == (BASE + 6, BASE + 1)
    assert pages(out, tmp_path) == []


def test_a_transaction_without_its_beginning_is_refused(tmp_path: Path) -> None:
    place = tmp_path / "kept"
    save(place)
    write_old_segment(place, BASE + 1, *PARTS[3:])
    with pytest.raises(SnapshotRefused, match="beginning"):
        rewind_to(place, tmp_path / "out.zip")
    assert not (tmp_path / "out.zip").exists()


@pytest.mark.parametrize("end", [b"", entries.encode_transaction_abort(APP, 1)])
def test_an_abandoned_transaction_has_no_effect(tmp_path: Path, end: bytes) -> None:
    place, out = tmp_path / "kept", tmp_path / "out.zip"
    save(place)
    write_old_segment(place, BASE + 1, *PARTS[:2], end, other_database_entry())
    assert rewind_to(place, out).origin.open_transaction_index == 0
    assert pages(out, tmp_path) == []


def test_only_etcds_changes_have_a_revision(tmp_path: Path) -> None:
    place, out = tmp_path / "kept", tmp_path / "out.zip"
    save(place)
    page = frames.encode(FrameBatch(PAGE, 1, ((1, snapshot_file.empty_database_image(PAGE)),)))
    write_old_segment(place, BASE + 1, entries.encode_frames(APP, 1, 0, b"3.50.1", page), *PARTS)
    manifest = rewind_to(place, out, RecoveryTarget(revision=1))
    assert manifest.origin.index == BASE + 8


def test_a_time_after_the_end_of_the_archive_is_refused(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    place, out = tmp_path / "kept", tmp_path / "out.zip"
    save(place)
    write_old_segment(place, BASE + 1, *PARTS)
    rewind = ["snapshot", "rewind", str(out), "--dir", str(place), "--until"]
    assert main([*rewind, "1970-01-01T01:00:00Z"]) == 1
    error = capsys.readouterr().err
    assert "earlier" in error
    assert not out.exists()
    nearest = error.partition("Nearest recoverable: ")[2].split()[0]
    assert main([*rewind, nearest]) == 0
    assert pages(out, tmp_path) == [1, 2, 3]


def test_a_time_in_an_archive_without_commit_times_comes_with_a_warning(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    place, out = tmp_path / "kept", tmp_path / "out.zip"
    save(place)
    write_old_segment(place, BASE + 1, *PARTS)
    assert rewind_to(place, out, RecoveryTarget(unix_s=1999.0)).origin.index == BASE
    assert "--revision" in capsys.readouterr().out


def test_another_members_segment_replaces_a_damaged_one(tmp_path: Path) -> None:
    place, out = tmp_path / "kept", tmp_path / "out.zip"
    save(place)
    damaged = write_old_segment(place, BASE + 1, *PARTS)
    damaged.write_bytes(damaged.read_bytes()[:-1])
    with pytest.raises(SnapshotRefused, match="is damaged"):
        rewind_to(place, out)
    write_old_segment(place, BASE + 1, *PARTS, node="n2")
    rewind_to(place, out)
    assert pages(out, tmp_path) == [1, 2, 3]


def test_a_member_deletes_only_its_own_unfinished_segments(tmp_path: Path) -> None:
    write_old_segment(tmp_path, 1, b"", b"")
    others = {"n1-x-7-1-2-3.changes.part", "n2-7-1-2-3.changes.part"}
    for name in (*others, "n1-7-3-9-9.changes.part", "n1-1+00000000+5+5-7-3-9-9.changes.part"):
        (tmp_path / name).touch()
    FakeBackupMember().run_backups(SnapshotConfig(directory=str(tmp_path), archive_interval_s=1.0), 0.1)
    assert {path.name for path in tmp_path.glob("*.part")} == others
    assert segments_in(tmp_path)[0].last_index == 2


def test_an_unreachable_bucket_at_startup_leaves_no_gap(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_old_segment(tmp_path, 1, b"", b"", b"")
    write_empty_snapshot(tmp_path / "on-demand-n1-1000.zip", SnapshotOrigin("", CLUSTER, 0, 1, 1000.0))
    fail_first_listings(monkeypatch, 6)
    config = SnapshotConfig(directory=str(tmp_path), archive_interval_s=1.0)
    health = FakeBackupMember().run_backups(config, 10.0)
    assert (health.archive_failures > 0, health.archive_error) == (True, "")
    ranges = [(segment.first_index, segment.last_index) for segment in segments_in(tmp_path)]
    assert ranges == [(1, 3), (4, 10), (11, 10)]  # the idle time has a single segment

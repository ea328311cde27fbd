"""A disk that loses unsynced writes when its server is killed.

``shim.c`` is preloaded into the server and writes a journal of undo records and sync records. After
a kill, ``drop_unsynced`` walks the journal backwards and undoes every change that no completed sync
covered. It undoes what POSIX allows a power failure to undo: file contents and sizes without an
fsync of the file, and directory entries without an fsync of the directory.
"""

from __future__ import annotations

import os
import shutil
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from harness.preload import compile_library

SOURCE = Path(__file__).with_name("shim.c")
RECORD = struct.Struct("<IIQQQQ")
BYTES, CREATE, RENAME, UNLINK, SYNC = (ord(letter) for letter in "WCRUS")


@dataclass(frozen=True)
class JournalRecord:
    """One record of the journal."""

    kind: int
    sequence: int
    inode: int
    offset: int
    size: int
    body: bytes

    def names(self) -> list[Path | None]:
        """Return the paths of a directory operation: source, target and saved copy."""
        return [Path(os.fsdecode(part)) if part else None for part in self.body.split(b"\0")[:3]]


def read_journal(journal: Path) -> Iterator[JournalRecord]:
    """Yield the complete records of a journal. The kill may have torn the last one."""
    data = journal.read_bytes()
    at = 0
    while at + RECORD.size <= len(data):
        kind, length, sequence, inode, offset, size = RECORD.unpack_from(data, at)
        at += RECORD.size
        if at + length > len(data):
            return
        yield JournalRecord(kind, sequence, inode, offset, size, data[at : at + length])
        at += length


class LossyDisk:
    """The disk of one member. The journal files are stored beside its data directory."""

    def __init__(self, data_dir: Path) -> None:
        self.data_dir = data_dir
        self.journal = data_dir.parent / "disk-journal"
        self.control = data_dir.parent / "disk-control"
        self.dropped = 0
        self.lossy = False
        self.control.write_text("0")

    def environment(self) -> dict[str, str]:
        """Return the variables that put a server on this disk; raises NoCompiler."""
        return {
            "LD_PRELOAD": str(compile_library(SOURCE)),
            "JEPSEN_DISK_ROOT": str(self.data_dir),
            "JEPSEN_DISK_JOURNAL": str(self.journal),
            "JEPSEN_DISK_CONTROL": str(self.control),
        }

    def set_sync_delay_ms(self, delay_ms: int) -> None:
        """Delay the start of every sync."""
        fresh = self.control.with_suffix(".new")
        fresh.write_text(str(delay_ms))
        fresh.replace(self.control)

    def after_kill(self) -> None:
        """Drop the unsynced writes if ``lossy`` is set, and start a new journal."""
        if self.lossy:
            self.dropped += drop_unsynced(self.data_dir, self.journal)
        self.journal.unlink(missing_ok=True)
        for kept in self.journal.parent.glob(f"{self.journal.name}.kept.*"):
            kept.unlink()


def drop_unsynced(data_dir: Path, journal: Path) -> int:
    """Undo every change that no sync covered; return how many there were."""
    if not journal.exists():
        return 0
    entries = list(read_journal(journal))
    covered: dict[int, int] = {}
    for record in entries:
        if record.kind == SYNC:
            covered[record.inode] = max(covered.get(record.inode, 0), record.size)
    former_inodes: dict[int, int] = {}  # of the files that were copied back, by their new inodes
    paths = _paths_by_inode(data_dir, journal, former_inodes)
    dropped = 0
    for record in reversed(entries):
        if record.kind == SYNC or record.sequence <= covered.get(record.inode, 0):
            continue
        dropped += 1
        if record.kind == BYTES:
            _undo_bytes(record, paths)
        else:
            _undo_names(record, former_inodes)
            paths = _paths_by_inode(data_dir, journal, former_inodes)
    return dropped


def _paths_by_inode(data_dir: Path, journal: Path, former_inodes: dict[int, int]) -> dict[int, Path]:
    """Return the files by the inodes under which the journal knows them."""
    kept = {_former_inode(path): path for path in journal.parent.glob(f"{journal.name}.kept.*")}
    inside = {path.stat().st_ino: path for path in data_dir.rglob("*") if path.is_file()}
    return kept | {former_inodes.get(inode, inode): path for inode, path in inside.items()}


def _former_inode(kept: Path) -> int:
    return int(kept.suffix.removeprefix("."))


def _put_back(kept: Path, path: Path, former_inodes: dict[int, int]) -> None:
    """Undo the removal of a file, unless its space was reused, which makes a removal durable."""
    if kept.stat().st_dev == path.parent.stat().st_dev:
        os.link(kept, path)
    elif kept.stat().st_size <= shutil.disk_usage(path.parent).free:
        shutil.copy(kept, path)
        former_inodes[path.stat().st_ino] = _former_inode(kept)


def _undo_bytes(record: JournalRecord, paths: dict[int, Path]) -> None:
    path = paths.get(record.inode)
    if path is None:
        return  # the file's creation is already undone, or the file was temporary
    with path.open("r+b") as file:
        file.seek(record.offset)
        file.write(record.body)
        file.truncate(record.size)


def _undo_names(record: JournalRecord, former_inodes: dict[int, int]) -> None:
    first, second, kept = record.names()
    assert first is not None
    if record.kind != CREATE:
        # The directory may have been removed since. Restoring the entry recreates it.
        first.parent.mkdir(parents=True, exist_ok=True)
    if record.kind == CREATE:
        first.unlink(missing_ok=True)
    elif record.kind == UNLINK:
        assert kept is not None
        if not first.exists():
            _put_back(kept, first, former_inodes)
    else:
        assert second is not None
        if second.exists():
            second.rename(first)
        if kept is not None:
            _put_back(kept, second, former_inodes)

"""Checkpoints, which copy committed frames from the in-memory WAL into the database file.

SQLite's own checkpoint copies the whole WAL. That could include frames that Raft has not committed
yet, so writes would have to stop first. This checkpoint copies up to a given frame while later
writes continue. It takes the same locks as SQLite's, so readers see no difference.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from heapq import merge
from typing import Any, Final

import apsw

from dqlite_py.errors import DiskFull
from dqlite_py.lib.disk_activity import FLUSH_STEP_BYTES, SEEK_BYTES
from dqlite_py.vfs.files import MainFileOpener, open_real_file
from dqlite_py.vfs.wal import VirtualWal
from dqlite_py.vfs.wal_index import FILE_READ_LOCK, WalIndex

# An fsync of any other file may have to wait for the unsynced data of this one. Seeks count as data.
MAX_UNSYNCED_BYTES: Final = FLUSH_STEP_BYTES
_SORT_CHUNK_FRAMES: Final = 8192
_MAX_WRITE_BYTES: Final = 64 << 10  # SQLite's unix VFS cannot write 128 KiB at once


@dataclass(frozen=True, slots=True)
class CheckpointResult:
    """The outcome of a checkpoint.

    If ``complete`` is true, the first ``frames`` WAL frames are durably in the database file.
    Frames are counted from the last restart of the WAL.
    """

    complete: bool
    frames: int


def checkpoint_frames(
    wal: VirtualWal,
    index: WalIndex,
    file: apsw.VFSFile,
    frames: int,
    page_count: int,
    before_writing: Callable[[set[int]], None],
) -> bool:
    """Durably copy the pages of the first ``frames`` WAL frames to the database ``file``.

    The frames must be committed. ``page_count`` is the database size in pages at the last of them.
    The caller holds CHECKPOINT_LOCK. The callback ``before_writing`` receives the numbers of the
    pages that will be written.

    Returns False, without writing or waiting, if a running read has an older snapshot.

    Raises apsw.Error or any error of ``before_writing``. After DiskFull the file may have only some
    of the pages. Readers still find all pages in the WAL, and the next call writes all of them
    again.
    """
    if frames <= wal.checkpointed_frames:
        return True
    if not index.lock_for_checkpoint(frames):
        return False
    try:
        places = _latest_frames(wal.page_numbers[wal.checkpointed_frames : frames], wal.checkpointed_frames, page_count)
        before_writing({wal.page_numbers[place] for place in places})
        page_size = wal.page_size
        _write_pages(wal, places, file)
        # Like SQLite, truncate only if nothing was committed since. It would be safe anyway: later
        # commits that grow the database need no page of the file beyond this size.
        if index.max_frame == frames and file.xFileSize() > page_count * page_size:
            file.xTruncate(page_count * page_size)
        file.xSync(apsw.SQLITE_SYNC_NORMAL)
        wal.checkpointed_frames = frames
    except apsw.FullError as error:
        raise DiskFull(path="a database file", detail=str(error)) from error
    finally:
        index.unlock(FILE_READ_LOCK)
    return True


def _write_pages(wal: VirtualWal, places: list[int], file: apsw.VFSFile) -> None:
    """Write the pages of these frames. If they do not fit, release the space by which the file has grown.

    The checkpoint of a database that has shrunk needs some of that space, and then frees more.
    """
    old_size_bytes, page_size, unsynced_bytes, end = file.xFileSize(), wal.page_size, 0, 0
    try:
        for run in _adjacent_frames(wal, places):
            offset, data = (wal.page_numbers[run[0]] - 1) * page_size, b"".join(map(wal.read_page, run))
            file.xWrite(data, offset)
            unsynced_bytes += len(data) + SEEK_BYTES * (offset != end)
            end = offset + len(data)
            if unsynced_bytes > MAX_UNSYNCED_BYTES:
                unsynced_bytes = 0
                file.xSync(apsw.SQLITE_SYNC_NORMAL)
    except apsw.FullError:
        if file.xFileSize() > old_size_bytes:
            file.xTruncate(old_size_bytes)
        raise


def _adjacent_frames(wal: VirtualWal, places: list[int]) -> Iterator[list[int]]:
    """Split frames, which are sorted by page, into those of adjacent pages that one write can store.

    Every write hands the GIL to the event loop and takes it back, which delays both threads.
    """
    numbers, max_pages, start = wal.page_numbers, _MAX_WRITE_BYTES // wal.page_size, 0
    for at in range(1, len(places) + 1):
        if at == len(places) or at - start == max_pages or numbers[places[at]] != numbers[places[at - 1]] + 1:
            yield places[start:at]
            start = at


def opener_retrying_on_disk_full(open_main_file: MainFileOpener | None, release: Callable[[], bool]) -> MainFileOpener:
    """Return a function that opens a database file whose writes are retried on a full disk.

    After each such failure, ``release`` is called to free disk space. The write fails once
    ``release`` returns False.
    """

    def open_file(name: Any, flags: list[int]) -> apsw.VFSFile:
        file = (open_main_file or open_real_file)(name, flags)
        write = file.xWrite

        def retrying_write(data: bytes, offset: int) -> None:
            while True:
                try:
                    return write(data, offset)
                except apsw.FullError:
                    if not release():
                        raise

        file.xWrite = retrying_write  # type: ignore[method-assign]
        return file

    return open_file


def _latest_frames(numbers: Sequence[int], first: int, page_count: int) -> list[int]:
    """Return the position of the newest WAL frame of each page, sorted by page number.

    ``numbers`` has the page number of each frame from ``first`` on. A sort holds the GIL and a
    large transaction has 250,000 frames, so they are sorted in chunks.
    """
    page = numbers.__getitem__
    chunks = [
        sorted(range(at, min(at + _SORT_CHUNK_FRAMES, len(numbers))), key=page)
        for at in range(0, len(numbers), _SORT_CHUNK_FRAMES)
    ]
    frames: list[int] = []
    last = 0
    for at in chunks[0] if len(chunks) == 1 else merge(*chunks, key=page):
        number = numbers[at]
        if number > page_count:
            break
        if number == last:
            frames[-1] = first + at
        else:
            frames.append(first + at)
            last = number
    return frames

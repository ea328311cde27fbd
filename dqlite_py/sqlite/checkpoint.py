"""Copying committed frames from the virtual WAL into the database file.

SQLite's own checkpoint copies all that it takes for committed, up to the WAL's end. That may be
speculation, so nobody could write while one begins. This one copies up to a given frame, and others
go on writing behind that. For readers it is like SQLite's: it takes the same locks.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from heapq import merge
from typing import Any, Final

import apsw

from dqlite_py.errors import DiskFull
from dqlite_py.records import dataclass
from dqlite_py.vfs.wal import FILE_READ_LOCK, MainFileOpener, VirtualWal, WalIndex, open_real_file

# Whoever syncs something else waits for what is not synced here.
UNSYNCED_BYTES_MAX: Final = 2 << 20
_SORTED_AT_ONCE: Final = 8192


@dataclass(frozen=True, slots=True)
class CheckpointResult:
    """``complete``: the first ``frames`` of the WAL's generation are in the synced file."""

    complete: bool
    frames: int


def copy_frames(
    wal: VirtualWal,
    index: WalIndex,
    file: apsw.VFSFile,
    frames: int,
    page_count: int,
    before_writing: Callable[[set[int]], None],
) -> bool:
    """Make the file what the first ``frames`` frames say, durably; they are committed.

    ``page_count`` is the database's size there. Returns False, having written nothing, if a reader
    is in the way; it never waits for one. ``before_writing`` is told which pages will be written.
    The caller holds CHECKPOINT_LOCK. Raises apsw.Error and whatever ``before_writing`` does.

    After DiskFull the file may have any part of the pages. Readers find all of them in the WAL, and
    the next call writes all of them again.
    """
    if frames <= wal.saved:
        return True
    if not index.lock_file(frames):
        return False
    try:
        places = _newest_places(wal.numbers[wal.saved : frames], wal.saved, page_count)
        before_writing({wal.numbers[place] for place in places})
        page_size, unsynced_bytes = wal.page_size, 0
        for place in places:
            file.xWrite(wal.image(place), (wal.numbers[place] - 1) * page_size)
            unsynced_bytes += page_size
            if unsynced_bytes > UNSYNCED_BYTES_MAX:
                unsynced_bytes = 0
                file.xSync(apsw.SQLITE_SYNC_NORMAL)
        # What came since may have made the database longer again, and needs no page of the file
        # behind this end; but that is as SQLite does it.
        if index.max_frame == frames and file.xFileSize() > page_count * page_size:
            file.xTruncate(page_count * page_size)
        file.xSync(apsw.SQLITE_SYNC_NORMAL)
        wal.saved = frames
    except apsw.FullError as error:
        raise DiskFull(path="a database file", detail=str(error)) from error
    finally:
        index.unlock(FILE_READ_LOCK)
    return True


def opener_with_reserve(
    open_main_file: MainFileOpener | None, release: Callable[[], bool]
) -> MainFileOpener:
    """Return an opener whose files repeat a write that lacks space while ``release`` frees some."""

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


def _newest_places(numbers: Sequence[int], first: int, page_count: int) -> list[int]:
    """Return where the last image of each page is, in the order of the pages.

    ``numbers`` has the page of each frame from ``first`` on. A large transaction has a quarter of a
    million: they are sorted in pieces, for nothing else of Python's runs meanwhile.
    """
    page = numbers.__getitem__
    pieces = [
        sorted(range(at, min(at + _SORTED_AT_ONCE, len(numbers))), key=page)
        for at in range(0, len(numbers), _SORTED_AT_ONCE)
    ]
    places: list[int] = []
    last = 0
    for at in pieces[0] if len(pieces) == 1 else merge(*pieces, key=page):
        number = numbers[at]
        if number > page_count:
            break
        if number == last:
            places[-1] = first + at
        else:
            places.append(first + at)
            last = number
    return places

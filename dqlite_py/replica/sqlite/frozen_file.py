"""Copy-on-write views of a database file, from which snapshots and backups are read."""

from __future__ import annotations

from array import array
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from itertools import groupby
from typing import Final, NamedTuple

import apsw

from dqlite_py.errors import CopyAborted, CopyRefused, CorruptFile, DiskFailed, DiskFull, RequestRefused
from dqlite_py.replica.sqlite.connections import translate_error
from dqlite_py.vfs.file_header import page_count_from_header
from dqlite_py.vfs.overflow import WalOverflow

MAX_FILE_READ_BYTES: Final = 128 << 10  # per read, because apsw holds the GIL while it reads


class FrozenResources(NamedTuple):
    """The resources of one ``FrozenFile``."""

    store: WalOverflow  # for the preserved pages
    require_space: Callable[[int], None]  # raises OSError if that many more bytes do not fit
    lock: AbstractContextManager[object]  # keeps a page from being preserved, and thus overwritten, during a read


class FrozenFile:
    """The content of a database file at one moment, while checkpoints continue to change the file.

    A checkpoint calls ``preserve`` before it overwrites or truncates pages, so the view needs disk
    space only for the pages that change. If that space is lacking, the view fails and the checkpoint
    continues. All methods block and are thread-safe, but only one thread may preserve pages.
    """

    def __init__(self, file: apsw.VFSFile, path: str, page_size: int, resources: FrozenResources) -> None:
        """Freeze ``file``, whose last checkpoint must be complete. Raises DiskFailed or CorruptFile."""
        self._file, self.path, self.page_size = file, path, page_size
        self._store, self._require_space, self._lock = resources
        self._step_pages = max(1, MAX_FILE_READ_BYTES // page_size)
        # The file may be longer than the database.
        self.page_count = page_count_from_header(self._read_file(0, 1))
        self._slots = array("I", [0]) * self.page_count  # each page's place in the store, from 1; 0 if it has none
        self._preserved_count = 0
        self.failure: RequestRefused | None = None  # why the view cannot be read any more

    def size(self) -> int:
        """Return the length of the content in bytes."""
        return self.page_count * self.page_size

    def pread(self, length: int, offset: int) -> bytes:
        """Return up to ``length`` bytes from ``offset``; the result is shorter only at the end.

        Every page is verified. Raises CopyRefused if changed pages did not fit on the disk, CopyAborted
        if the view has ended for another reason, and CorruptFile or DiskFailed.
        """
        first, skipped = divmod(offset, self.page_size)
        end = min(self.page_count, -(-(offset + length) // self.page_size))
        steps = range(first, end, self._step_pages)
        data = b"".join([self._read_pages(at, min(at + self._step_pages, end)) for at in steps])
        return data[skipped : skipped + length]

    def _read_pages(self, start: int, end: int) -> bytes:
        with self._lock:
            if self.failure is not None:
                raise self.failure.with_traceback(None)
            runs = []
            for slot, pages in groupby(self._slots[start:end]):
                count = len(list(pages))
                runs.append(self._read_preserved(slot) if slot else self._read_file(start, count))
                start += count
            return b"".join(runs)

    def _read_file(self, start: int, count: int) -> bytes:
        try:
            data: bytes = self._file.xRead(count * self.page_size, start * self.page_size)
        except apsw.Error as error:
            raise translate_error(error, self.path) from error
        if len(data) != count * self.page_size:
            raise CorruptFile(path=self.path, detail=f"the file ends before page {start + count}")
        return data

    def _read_preserved(self, slot: int) -> bytes:
        try:
            return self._store.read(self.page_size, (slot - 1) * self.page_size)
        except DiskFailed as error:
            if isinstance(error.__cause__, OSError):
                raise
            raise self._fail(CopyAborted(detail="a temporary file was damaged on the server's disk")) from error

    def preserve(self, page_numbers: Iterable[int]) -> None:
        """Save those of the distinct pages, counted from 1, that are not saved yet. Raises DiskFailed."""
        if self.failure is not None:
            return
        places = array("I", (one - 1 for one in page_numbers if one <= self.page_count and not self._slots[one - 1]))
        try:
            with self._lock:  # the owner may delete the store's directory as soon as it has closed the view
                if places and self.failure is None:
                    self._require_space(len(places) * self.page_size)
            for at in range(0, len(places), self._step_pages):
                self._save(places[at : at + self._step_pages])
        except CorruptFile:  # no repair is needed, because the page is about to be replaced
            self.abort(CopyAborted(detail="a page of the database file was damaged"))
        except OSError as error:
            failure = self._store.translate_error(error)
            if not isinstance(failure, DiskFull):
                raise failure from error
            self.abort(CopyRefused())

    def _save(self, places: array[int]) -> None:
        with self._lock:
            if self.failure is not None:
                return
            images = b"".join([self._read_file(place, 1) for place in places])
            self._store.write(images, self._preserved_count * self.page_size, self.page_size)
            for place in places:
                self._preserved_count += 1
                self._slots[place] = self._preserved_count

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Keep all threads from using the database file, so that the block can close it and call ``use_file``."""
        with self._lock:
            yield

    def use_file(self, file: apsw.VFSFile) -> None:
        """Read from ``file``, which is the same database file, opened again."""
        self._file = file

    def release_file(self) -> None:
        """Stop using the database file, which is about to be closed. The view fails if it still needs the file."""
        if self._preserved_count < self.page_count:
            self.abort(CopyAborted(detail="the database file was closed or replaced"))

    def abort(self, failure: RequestRefused) -> None:
        """Free the preserved pages, and make all further reads raise the first failure."""
        with self._lock:
            self._fail(failure)

    def close(self) -> None:
        """End the view and free its disk space."""
        self.abort(CopyAborted(detail="it was closed"))

    def _fail(self, failure: RequestRefused) -> RequestRefused:
        self.failure = self.failure or failure
        self._store.clear()
        return self.failure

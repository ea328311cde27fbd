"""The previous page images against which log entries store their pages as deltas."""

from __future__ import annotations

from dqlite_py.errors import (
    CorruptFile,
    DamagedPage,
)
from dqlite_py.replica.sqlite.positions import WalPosition
from dqlite_py.vfs.checksums import DamagedPageError, PageChecksums
from dqlite_py.vfs.frames import (
    FrameBatch,
    PreviousPageReader,
    decode,
    encode_deltas,
)
from dqlite_py.vfs.wal import (
    LOST_PAGE,
    VirtualWal,
)


class PageDeltas:
    """Encodes and decodes the commits of one database, and records which pages their deltas depend on.

    Only the writer thread may call the methods.
    """

    def __init__(
        self, path: str, wal: VirtualWal, checksums: PageChecksums, read_file_page: PreviousPageReader
    ) -> None:
        self._path, self._wal, self._checksums, self._read_file_page = path, wal, checksums, read_file_page
        self.latest_commit_start = WalPosition(0, 0, 0)  # the state that the latest local commit was applied to
        # For each page with a delta since the last checkpoint: the position that its latest delta is based on.
        self.base_positions: dict[int, WalPosition] = {}
        self.damage: CorruptFile | None = None  # the error from reading a base, since ``decode`` last began

    def use_wal(self, wal: VirtualWal) -> None:
        """Read pages from ``wal``, which replaces the previous WAL and has the same frames."""
        self._wal = wal

    def forget_before(self, checkpointed: WalPosition) -> None:
        """Forget the deltas whose results are in the database file."""
        self.base_positions = {number: end for number, end in self.base_positions.items() if end >= checkpointed}

    def bases(self, batch: FrameBatch) -> dict[int, bytes]:
        """Return the image that each page of the latest commit had before it, by page number.

        The image is empty if other members might not have the same one, so that the page is encoded in
        full. That applies to a page beyond the previous end of the database. It also applies to a page
        of the file that has no checksum, because it may be damaged on this member.
        """
        start, has_checksum = self.latest_commit_start, self._checksums.has_checksum
        before = self._page_reader_at(start)
        newest = self._wal.latest_frame_by_page(start.max_frame - self._wal.dropped_frames)
        return {
            number: before(number) if number <= start.page_count and (number in newest or has_checksum(number)) else b""
            for number, _ in batch.pages
        }

    def encode(self, batch: FrameBatch) -> bytes:
        """Encode the pages of the latest commit as deltas against their ``bases``."""
        return encode_deltas(batch, self.bases(batch).__getitem__)

    def decode(self, data: bytes, end: WalPosition) -> FrameBatch:
        """Decode the changed pages of the commit that follows ``end`` from the data of a Raft log entry.

        A page may be encoded as a delta against its previous image. If this database lacks that
        image, the page is returned as the placeholder LOST_PAGE. The WAL accepts the
        placeholder, and a later read of the page reports it as damaged.
        """
        self.damage = None
        return decode(data, self._page_reader_at(end))

    def _page_reader_at(self, end: WalPosition) -> PreviousPageReader:
        """Return a function that reads a database page as it was at the WAL position ``end``.

        A log entry may store a page as a delta against this earlier image. The function records the
        number of each page that it reads. A checkpoint saves the recorded pages before overwriting
        them, so that the deltas can be replayed after a crash.
        """
        wal, base_positions = self._wal, self.base_positions
        newest = wal.latest_frame_by_page(end.max_frame - wal.dropped_frames)

        def before(number: int) -> bytes:
            base_positions[number] = end
            frame = newest.get(number)
            try:
                return self._read_file_page(number) if frame is None else wal.read_page(frame)
            except DamagedPageError as error:
                self.damage = DamagedPage(path=self._path, detail=str(error), page=number)
                return LOST_PAGE

        return before

"""The connections of one database through which SQL runs, while they are open."""

from __future__ import annotations

from contextlib import ExitStack
from functools import partial
from typing import NamedTuple

import apsw

from dqlite_py.errors import ReadersBusy
from dqlite_py.seams import Clock
from dqlite_py.sqlite.batch import BatchRunner
from dqlite_py.sqlite.connections import open_configured
from dqlite_py.sqlite.readers import ReaderPool
from dqlite_py.vfs.wal import NodeVFS, VirtualWal, WalIndex


class Opening(NamedTuple):
    """What it takes to open them."""

    path: str
    vfs: NodeVFS
    wal: VirtualWal
    wal_index: WalIndex
    clock: Clock | None
    writer_cache_kib: int
    reader_cache_kib: int
    foreign_keys: bool

    def open(self, readers: int, kept_frames: int) -> OpenConnections:
        """Open all of them; if one can not be opened, none stays open. Raises apsw.Error."""
        path, clock = self.path, self.clock
        with ExitStack() as made:

            def opened(cache_kib: int, *, query_only: bool) -> apsw.Connection:
                connection = open_configured(
                    self.vfs,
                    path,
                    cache_kib=cache_kib,
                    query_only=query_only,
                    foreign_keys=self.foreign_keys,
                )
                made.callback(connection.close)
                return connection

            reader = partial(opened, self.reader_cache_kib, query_only=True)
            writer = opened(self.writer_cache_kib, query_only=False)
            found = OpenConnections(
                writer,
                BatchRunner(writer, self.wal, self.wal_index, path, kept_frames),
                ReaderPool([reader() for _ in range(readers)], clock, path),
                ReaderPool([reader()], clock, path),
            )
            made.pop_all()
            return found


class OpenConnections(NamedTuple):
    """They are opened together and closed together."""

    writer: apsw.Connection
    runner: BatchRunner
    readers: ReaderPool
    loop_reader: ReaderPool  # the event loop's own

    def close(self) -> None:
        """Close every connection, without a checkpoint; new reads are refused from now on.

        Raises ReadersBusy, having interrupted them, while a reader is at work; the call may then be
        repeated.
        """
        self.readers.paused = True
        self.readers.interrupt(0.0)
        self.loop_reader.interrupt(0.0)
        if not (self.readers.close() and self.loop_reader.close()):
            raise ReadersBusy
        self.writer.close()

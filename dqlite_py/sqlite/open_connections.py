"""The writer and reader connections of one database, which are opened and closed together."""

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
from dqlite_py.vfs.wal import VirtualWal, VirtualWalVFS, WalIndex


class ConnectionFactory(NamedTuple):
    """The settings that are needed to open all connections of one database."""

    path: str
    vfs: VirtualWalVFS
    wal: VirtualWal
    wal_index: WalIndex
    clock: Clock | None
    writer_cache_kib: int
    reader_cache_kib: int
    foreign_keys: bool

    def open(self, readers: int, max_memory_frames: int) -> OpenConnections:
        """Open all connections. If one cannot be opened, none stays open. Raises apsw.Error."""
        path, clock = self.path, self.clock
        with ExitStack() as cleanup:

            def connect(cache_kib: int, *, query_only: bool) -> apsw.Connection:
                connection = open_configured(
                    self.vfs,
                    path,
                    cache_kib=cache_kib,
                    query_only=query_only,
                    foreign_keys=self.foreign_keys,
                )
                cleanup.callback(connection.close)
                return connection

            reader = partial(connect, self.reader_cache_kib, query_only=True)
            writer = connect(self.writer_cache_kib, query_only=False)
            connections = OpenConnections(
                writer,
                BatchRunner(writer, self.wal, self.wal_index, path, max_memory_frames),
                ReaderPool([reader() for _ in range(readers)], clock, path),
                ReaderPool([reader()], clock, path),
            )
            cleanup.pop_all()
            return connections


class OpenConnections(NamedTuple):
    """The open writer and reader connections of one database."""

    writer: apsw.Connection
    runner: BatchRunner
    readers: ReaderPool
    loop_reader: ReaderPool  # used only by the event loop

    def close(self) -> None:
        """Close all connections without a checkpoint, and refuse new reads from now on.

        If reads are running, this interrupts them and raises ReadersBusy, and the caller may retry.
        """
        self.readers.paused = True
        self.readers.interrupt(0.0)
        self.loop_reader.interrupt(0.0)
        if not (self.readers.close() and self.loop_reader.close()):
            raise ReadersBusy
        self.writer.close()

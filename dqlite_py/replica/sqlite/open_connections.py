"""The writer and reader connections of one database, which are opened and closed together."""

from __future__ import annotations

from typing import NamedTuple

from dqlite_py.errors import ReadersBusy
from dqlite_py.replica.sqlite.batch import BatchRunner
from dqlite_py.replica.sqlite.read_snapshots import ReadSnapshots
from dqlite_py.replica.sqlite.readers import ReaderPool
from dqlite_py.replica.sqlite.writers import WriterConnections


class OpenConnections(NamedTuple):
    """The open writer and reader connections of one database."""

    writers: WriterConnections
    runner: BatchRunner
    readers: ReaderPool
    loop_reader: ReaderPool  # used only by the event loop
    snapshots: ReadSnapshots

    def close(self) -> None:
        """Close all connections without a checkpoint, and refuse new reads from now on.

        If reads are running, this interrupts them and raises ReadersBusy, and the caller may retry.
        """
        self.readers.paused = True
        self.readers.interrupt(0.0)
        self.loop_reader.interrupt(0.0)
        if not self.readers.close(self.loop_reader):
            raise ReadersBusy
        self.snapshots.close_connections()
        self.writers.close()

"""Free-space thresholds (floors): how much of a member's disk each kind of write must leave free.

As a disk fills, SQL writes are refused first, then temporary files, and etcd writes last. The space
below the lowest floor is the reserve. It is kept for the log, for checkpoints, and for the
deletions that free space.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from dqlite_py.errors import DiskFailed
from dqlite_py.lib.seams import Disk

NO_SPACE_ERRNOS: Final = (errno.ENOSPC, errno.EDQUOT, errno.EMFILE, errno.ENFILE)  # see ``OutOfDescriptors``
SPACE_REPORT_CALL: Final = "space.report"

_MIB: Final = 1 << 20


@dataclass(frozen=True, slots=True)
class FreeSpaceFloors:
    """The minimum free bytes that each kind of write must leave on one disk.

    SQL writes must leave the most, then temporary files, then etcd writes.
    """

    sql_bytes: int  # writes that make an SQL database larger, and restores
    temporary_bytes: int  # spooled results, sort files, and copies for backups and members
    sql_in_place_bytes: int  # SQL writes that reuse the existing pages of their database
    keys_bytes: int  # writes that add etcd keys or leases
    reserve_bytes: int  # large SQL deletions

    @staticmethod
    def for_capacity(capacity_bytes: int) -> FreeSpaceFloors:
        """Return the free-space thresholds for a file system of ``capacity_bytes``; pass 0 if the size is unknown.

        SQL writes must leave 2% free (64 MiB to 1 GiB), and etcd writes 0.5% (32 MiB to 256 MiB).
        On a disk of less than 256 MiB, SQL writes must leave a quarter free, and etcd writes an
        eighth.
        """
        min_bytes = min(64 * _MIB, capacity_bytes // 4 or 64 * _MIB)
        sql_bytes = min(max(capacity_bytes // 50, min_bytes), 1024 * _MIB)
        keys_bytes = min(max(capacity_bytes // 200, min_bytes // 2), 256 * _MIB)
        step_bytes = (sql_bytes - keys_bytes) // 4
        return FreeSpaceFloors(
            sql_bytes=sql_bytes,
            temporary_bytes=sql_bytes - step_bytes,
            sql_in_place_bytes=sql_bytes - 2 * step_bytes,
            keys_bytes=keys_bytes,
            reserve_bytes=keys_bytes // 4,
        )


SMALLEST_FLOORS: Final = FreeSpaceFloors.for_capacity(0)


class SpaceReport(NamedTuple):
    """The free space on one member's disk, as members report it to each other."""

    free_bytes: int
    capacity_bytes: int
    available_bytes: int  # free, minus what the applied entries still need; may be negative
    applied_index: int

    @staticmethod
    def measure(disk: Disk, directory: str, pending_bytes: int, applied_index: int) -> SpaceReport:
        """Measure the free space of the disk that holds ``directory``, and return it as a report.

        ``pending_bytes`` is how much the member has yet to write to disk for entries that it has
        applied. It is subtracted from the available space. The measurement reads no disk block, so
        it may run on the event loop. Raises DiskFailed.
        """
        try:
            free_bytes, capacity_bytes = disk.free_bytes(directory), disk.capacity_bytes(directory)
        except OSError as error:
            raise DiskFailed(path=directory, detail=str(error)) from error
        return SpaceReport(free_bytes, capacity_bytes, free_bytes - pending_bytes, applied_index)

    @staticmethod
    def unpack(fields: Sequence[int]) -> SpaceReport:
        """Build a report from received fields, ignoring those added by later releases."""
        return SpaceReport(*fields[: len(SpaceReport._fields)])

    @property
    def floors(self) -> FreeSpaceFloors:
        """The free space that each kind of write must leave on a disk of this capacity."""
        return FreeSpaceFloors.for_capacity(self.capacity_bytes)


def available_temporary_bytes(disk: Disk, directory: str) -> int:
    """Return how many more bytes of temporary files fit in ``directory``, which must exist.

    This is a blocking call.
    """
    floors = FreeSpaceFloors.for_capacity(disk.capacity_bytes(directory))
    return max(0, disk.free_bytes(directory) - floors.temporary_bytes)


def require_temporary_space(disk: Disk, directory: str, size_bytes: int) -> None:
    """Raise OSError (ENOSPC) unless a temporary file of ``size_bytes`` fits on the disk.

    This is a blocking call.
    """
    if available_temporary_bytes(disk, directory) < max(1, size_bytes):
        raise OSError(errno.ENOSPC, "the remaining free space is reserved for the log")


def require_statement_journal_space(disk: Disk, directory: str, size_bytes: int) -> None:
    """Raise OSError (ENOSPC) if a SQLite statement journal of this size would use space reserved for the log.

    Journals may fill the disk further than other temporary files, because deletions need them on a
    nearly full disk.
    """
    require_space_above(lambda floors: floors.reserve_bytes, disk, directory, size_bytes)


def require_space_above(
    floor_bytes: Callable[[FreeSpaceFloors], int], disk: Disk, directory: str, size_bytes: int
) -> None:
    """Raise OSError (ENOSPC) unless ``size_bytes`` more leave the chosen floor free. This is a blocking call."""
    floors = FreeSpaceFloors.for_capacity(disk.capacity_bytes(directory))
    if disk.free_bytes(directory) < size_bytes + floor_bytes(floors):
        raise OSError(errno.ENOSPC, "the remaining free space is reserved for the log")


def format_mib(size_bytes: int) -> str:
    """Format a size for a message. It is rounded up, so that freeing the stated amount is enough."""
    return f"{-(-10 * size_bytes // _MIB) / 10:.1f} MiB"

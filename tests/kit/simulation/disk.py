"""An in-memory disk that loses, at a power cut, whatever a real one may lose.

Unsynced data is lost, kept or torn sector by sector. Each creation, rename or removal that no
directory sync covered is kept or lost. A seeded ``Random`` decides, so a seed reproduces a run.

A real file system may do less harm: ext4 persists directory changes in order, and an unsynced file
comes back empty or with the pages that happened to be written. But it promises no order to a
program that does not sync. So a file that was removed before any sync may reappear, with content as
uncertain as any unsynced data.

A failed ``fdatasync`` behaves as on Linux: it writes some of the dirty sectors and marks all of
them clean. Reads return the new bytes from the page cache, later syncs succeed without writing
them, and they revert at a power cut or when they are evicted. A failed directory sync leaves its
changes pending, because journaling file systems never drop them and then accept more writes.

A disk with a ``capacity`` fills up: a write stores what fits and then fails with ENOSPC.
Overwriting existing bytes needs no space, and a removed file keeps its space until it is closed.
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Callable, Set
from random import Random
from weakref import WeakSet

from dqlite_py.lib.disk_activity import DiskActivity

SECTOR_BYTES = 512
READ_OPERATIONS = ("pread", "read", "size", "listdir", "exists")


class PowerCut(Exception):
    """The simulated machine lost power; nothing works until ``crash`` has been called."""


def no_space() -> OSError:
    """Return the error of a full disk."""
    return OSError(errno.ENOSPC, "No space left on device")


def failing_sync(
    path_part: str = "", *, skipped: int = 0, directories: bool = False
) -> Callable[[str, str], OSError | None]:
    """Return a ``fault`` that fails one sync of a path with ``path_part``, after ``skipped``."""
    operations = ("fdatasync", "sync_dir") if directories else ("fdatasync",)

    def fault(operation: str, path: str) -> OSError | None:
        nonlocal skipped
        if operation not in operations or path_part not in path:
            return None
        skipped -= 1
        return OSError(errno.EIO, "simulated failure of a sync") if skipped == -1 else None

    return fault


class _Inode:
    """One file's content, both in the page cache and on the durable medium."""

    def __init__(self) -> None:
        self.current = bytearray()
        self.durable = bytearray()
        self.dirty: set[int] = set()
        self.handles: WeakSet[SimulatedFile] = WeakSet()
        self.cached_only: set[int] = set()  # clean sectors that a failed sync did not write

    def write(self, data: bytes, offset: int) -> None:
        end = offset + len(data)
        if offset > len(self.current):
            self._touch(len(self.current), offset)
            self.current.extend(bytes(offset - len(self.current)))
        self.current[offset:end] = data
        self._touch(offset, end)

    def truncate(self, length: int) -> None:
        old = len(self.current)
        self._touch(min(old, length), max(old, length))
        if length < old:
            del self.current[length:]
        else:
            self.current.extend(bytes(length - old))

    def sync(self) -> None:
        self._settle(self.dirty, len(self.current))
        self.dirty.clear()

    def fail_sync(self, random: Random) -> int:
        """Write some dirty sectors and mark all of them clean; return how many were not written."""
        share = random.choice((0.0, 0.5, 0.9))
        written = {sector for sector in sorted(self.dirty) if random.random() < share}
        self._settle(written, len(self.current))
        dropped = self.dirty - written
        self.cached_only |= dropped
        self.dirty.clear()
        return len(dropped)

    def evict(self, random: Random, share: float) -> None:
        """Replace ``share`` of the sectors that exist only in the cache with the disk's bytes."""
        for sector in sorted(self.cached_only):
            if share == 1.0 or random.random() < share:
                self.cached_only.remove(sector)
                start = sector * SECTOR_BYTES
                end = min(start + SECTOR_BYTES, len(self.current))
                self.current[start:end] = self.durable[start:end].ljust(end - start, b"\0")

    def crash(self, random: Random) -> int:
        """Randomly keep or revert each unsynced sector and the length; return the sectors lost."""
        share = random.choice((0.0, 0.2, 0.5, 0.8, 1.0))
        kept = {sector for sector in sorted(self.dirty) if random.random() < share}
        length = random.choice((len(self.current), len(self.durable)))
        self._settle(kept, length)
        self.current = bytearray(self.durable)
        lost = len(self.dirty) - len(kept) + len(self.cached_only)
        self.cached_only.clear()
        self.dirty.clear()
        return lost

    def _touch(self, start: int, end: int) -> None:
        if end > start:
            sectors = range(start // SECTOR_BYTES, (end - 1) // SECTOR_BYTES + 1)
            self.dirty.update(sectors)
            if self.cached_only:
                self.cached_only.difference_update(sectors)

    def _settle(self, sectors: set[int], length: int) -> None:
        if len(self.durable) > length:
            del self.durable[length:]
        else:
            self.durable.extend(bytes(length - len(self.durable)))
        for sector in sectors:
            at = sector * SECTOR_BYTES
            new = self.current[at : min(at + SECTOR_BYTES, length)]
            self.durable[at : at + len(new)] = new


class SimulatedFile:
    """An open file of a ``SimulatedDisk``. It becomes invalid when the machine crashes."""

    def __init__(self, disk: SimulatedDisk, path: str, inode: _Inode) -> None:
        self._disk = disk
        self._path = path
        self._inode = inode
        self._life = disk.crashes
        self._open = True
        inode.handles.add(self)

    @property
    def is_valid(self) -> bool:
        """Whether the process that opened this file is still running."""
        return self._life == self._disk.crashes

    def _enter(self, operation: str) -> None:
        assert self._open, f"{self._path} is closed"
        assert self.is_valid, f"{self._path} was opened before the crash"
        self._disk.enter(operation, self._path, self._inode.dirty if operation == "fdatasync" else frozenset())

    def pread(self, length: int, offset: int) -> bytes:
        self._enter("pread")
        return bytes(self._inode.current[offset : offset + length])

    def pwrite(self, data: bytes, offset: int) -> None:
        self._enter("pwrite")
        end = self._disk.max_length_for(self._inode, offset + len(data))
        if end < offset + len(data):
            if end > offset:
                self._inode.write(data[: end - offset], offset)
            raise no_space()
        self._inode.write(data, offset)

    def fdatasync(self) -> None:
        try:
            self._enter("fdatasync")
        except OSError:
            self._disk.fail_sync(self._inode)
            raise
        self._inode.sync()

    def truncate(self, length: int) -> None:
        self._enter("truncate")
        self._inode.truncate(length)

    def size(self) -> int:
        self._enter("size")
        return len(self._inode.current)

    def close(self) -> None:
        self._open = False
        self._inode.handles.discard(self)


class SimulatedDisk:
    """A simulated ``seams.Disk``. Paths are compared as strings, and there are no links.

    ``fault`` is called before every operation with its name and path, and may return an error to
    raise. ``cut_power_at`` makes the modifying operation with that number, counted from 0, raise
    PowerCut instead of taking effect.
    """

    def __init__(self, random: Random) -> None:
        self._random = random
        self._names: dict[str, _Inode] = {}
        self._durable_names: dict[str, _Inode] = {}
        self._directories = {"", "/", "."}
        self._durable_directories = set(self._directories)
        self._unsynced: list[tuple[str, str, str, _Inode | None]] = []
        self._locks: set[str] = set()
        self._dead = False
        # Operations take no time here. Whatever delays them reports that to ``activity``.
        self.activity = _new_activity()
        self.crashes = 0
        self.lost_sectors = 0  # unsynced sectors that crashes reverted
        self.dropped_sectors = 0  # marked clean by failed syncs without being written
        self.changes = 0
        self.cut_power_at: int | None = None
        self.fault: Callable[[str, str], OSError | None] | None = None
        self.trace: list[str] = []
        self.free = 1 << 40  # the reported free bytes; writing does not reduce it
        self.capacity = 0  # bytes; if it is set, it replaces ``free`` and the disk can fill up
        self.foreign_bytes = 0  # of the capacity, used by another program
        self.greed = 0.0  # the probability that it fills the disk just before a file grows
        self.lacks_inodes = False  # if set, no file or directory can be created
        # Called with the name of each modifying operation, and with the sectors that it writes to the device.
        self.on_change: Callable[[str, Set[int]], None] | None = None
        self._removed: list[_Inode] = []  # files without a name that may still be open

    # --- controls for tests -----------------------------------------------------------------------
    def crash(self) -> None:
        """Cut the power and reboot: drop open files and locks, and decide the unsynced changes."""
        # Include unlinked files, because a removal that is not durable brings them back.
        unsynced = [inode for *_, inode in self._unsynced if inode is not None]
        inodes: dict[int, _Inode] = {}
        for held in (*self._durable_names.values(), *self._names.values(), *unsynced):
            inodes.setdefault(id(held), held)
        for inode in inodes.values():
            self.lost_sectors += inode.crash(self._random)
        for change in self._unsynced:
            if change[0] == "rmtree":
                self._settle_in_part(change[1])
            elif self._random.random() < 0.5:
                self._settle(change)
        self._unsynced.clear()
        for name in [name for name in self._durable_names if _parent(name) not in self._durable_directories]:
            del self._durable_names[name]  # no file outlives its directory
        self._names = dict(self._durable_names)
        self._directories = set(self._durable_directories)
        self._removed.clear()
        self._locks.clear()
        self._dead = False
        self.cut_power_at = None
        self.crashes += 1
        self.activity = _new_activity()

    def kill(self) -> None:
        """Kill only the process: its writes remain visible, but not yet durable."""
        self._removed.clear()
        self._locks.clear()
        self._dead = False
        self.cut_power_at = None
        self.crashes += 1
        self.activity = _new_activity()

    def used_bytes(self) -> int:
        """Return the space that files take, in whole sectors."""
        self._removed = [inode for inode in self._removed if any(file.is_valid for file in inode.handles)]
        return sum(_in_sectors(len(one.current)) for one in (*self._names.values(), *self._removed))

    def fill(self, leaving_bytes: int = 0) -> None:
        """Simulate another program that takes all free space except ``leaving_bytes``."""
        assert self.capacity
        taken_bytes = self.capacity - self.used_bytes() - leaving_bytes
        self.foreign_bytes = max(self.foreign_bytes, taken_bytes)

    def unfill(self) -> None:
        """Release the space that the simulated other program has taken."""
        self.foreign_bytes, self.greed = 0, 0.0

    def max_length_for(self, inode: _Inode, length: int) -> int:
        """Return the length to which a file can grow, at most ``length``."""
        held_bytes = _in_sectors(len(inode.current))
        if not self.capacity or length <= held_bytes:
            return length
        if self.greed and self._random.random() < self.greed:
            self.fill()
        return min(length, held_bytes + self._unused_bytes() // SECTOR_BYTES * SECTOR_BYTES)

    def _unused_bytes(self) -> int:
        return max(0, self.capacity - self.foreign_bytes - self.used_bytes())

    def evict(self, share: float = 1.0) -> None:
        """Drop ``share`` of the page cache, losing the sectors that failed syncs left there."""
        for _, inode in sorted(self._names.items()):
            inode.evict(self._random, share)

    def fail_sync(self, inode: _Inode) -> None:
        """Apply the effect of a failed ``fdatasync`` to one file."""
        self.dropped_sectors += inode.fail_sync(self._random)

    def flip(self, path: str, offset: int, mask: int = 1) -> None:
        """Corrupt one byte of a file, both in the cache and on the disk."""
        inode = self._names[path]
        for content in (inode.current, inode.durable):
            if offset < len(content):  # otherwise it is not written yet
                content[offset] ^= mask

    def cut_file(self, path: str, length: int) -> None:
        """Damage a file by making it shorter."""
        inode = self._names[path]
        for content in (inode.current, inode.durable):
            del content[length:]

    def is_directory(self, path: str) -> bool:
        """Return whether ``path`` is an existing directory."""
        return path in self._directories

    def files(self) -> dict[str, bytes]:
        """Return every file's content, by path."""
        return {path: bytes(inode.current) for path, inode in sorted(self._names.items())}

    def copy(self, random: Random) -> SimulatedDisk:
        """Return an independent disk with the same capacity and content, all of it durable."""
        other = SimulatedDisk(random)
        other.capacity = self.capacity
        other._directories = set(self._directories)
        other._durable_directories = set(self._directories)
        for path, content in self.files().items():
            inode = _Inode()
            inode.current, inode.durable = bytearray(content), bytearray(content)
            other._names[path] = other._durable_names[path] = inode
        return other

    def enter(self, operation: str, path: str, sectors: Set[int] = frozenset()) -> None:
        """Count and trace an operation, and raise its injected fault if there is one."""
        if self._dead:
            raise PowerCut
        if self.fault is not None and (error := self.fault(operation, path)) is not None:
            raise error
        if operation in READ_OPERATIONS:
            return
        if self.lacks_inodes and operation in ("create", "mkdir"):
            raise no_space()
        if self.on_change is not None:
            self.on_change(operation, sectors)
        self.trace.append(f"{operation} {path}")
        number = self.changes
        self.changes += 1
        if number == self.cut_power_at:
            self._dead = True
            raise PowerCut

    # --- the Disk seam ----------------------------------------------------------------------------
    def open(self, path: str, *, create: bool = False) -> SimulatedFile:
        if create:
            self.enter("create", path)
            if path in self._names:
                raise FileExistsError(path)
            if _parent(path) not in self._directories:
                raise FileNotFoundError(path)
            inode = self._names[path] = _Inode()
            self._unsynced.append(("link", path, path, inode))
        elif path not in self._names:
            raise FileNotFoundError(path)
        return SimulatedFile(self, path, self._names[path])

    def read(self, path: str) -> bytes:
        self.enter("read", path)
        if path not in self._names:
            raise FileNotFoundError(path)
        return bytes(self._names[path].current)

    def rename(self, source: str, target: str) -> None:
        self.enter("rename", target)
        if source not in self._names:
            raise FileNotFoundError(source)
        if self.capacity and target in self._names and target != source:
            self._removed.append(self._names[target])
        inode = self._names[target] = self._names.pop(source)
        self._unsynced.append(("rename", source, target, inode))

    def unlink(self, path: str) -> None:
        self.enter("unlink", path)
        if path not in self._names:
            raise FileNotFoundError(path)
        inode = self._names.pop(path)
        if self.capacity:
            self._removed.append(inode)
        self._unsynced.append(("unlink", path, path, None))

    def mkdir(self, path: str) -> None:
        """Create a directory. The ``Disk`` contract makes it durable at once."""
        if path in self._directories:
            return
        self.enter("mkdir", path)
        # Durable at once, so an earlier removal of the same directory is durable too.
        removals = [c for c in self._unsynced if c[0] == "rmtree" and f"{path}/".startswith(c[1])]
        for change in removals:
            self._settle(change)
            self._unsynced.remove(change)
        while path not in self._directories:
            self._directories.add(path)
            self._durable_directories.add(path)
            path = _parent(path)

    def rmtree(self, path: str) -> None:
        self.enter("rmtree", path)
        if path in self._names:
            raise NotADirectoryError(path)
        if self.capacity:
            self._removed += [inode for name, inode in self._names.items() if name.startswith(f"{path}/")]
        _remove_below(path, self._names, self._directories)
        self._unsynced.append(("rmtree", path, path, None))

    def listdir(self, path: str) -> list[str]:
        self.enter("listdir", path)
        if path not in self._directories:
            raise FileNotFoundError(path)
        everything = (*self._names, *self._directories)
        return sorted(name.rpartition("/")[2] for name in everything if _parent(name) == path and name != path)

    def exists(self, path: str) -> bool:
        self.enter("exists", path)
        return path in self._names or path in self._directories

    def sync_dir(self, path: str) -> None:
        self.enter("sync_dir", path)
        waiting = []
        for change in self._unsynced:
            if _parent(change[2]) == path:
                self._settle(change)
            else:
                waiting.append(change)
        self._unsynced = waiting

    def free_bytes(self, path: str) -> int:
        if not self.exists(path):
            raise FileNotFoundError(path)
        return self._unused_bytes() if self.capacity else self.free

    def capacity_bytes(self, path: str) -> int:
        del path
        return self.capacity

    def has_free_inodes(self, path: str) -> bool:
        del path
        return not self.lacks_inodes

    def allocate(self, path: str, length: int) -> None:
        file = self.open(path, create=path not in self._names)
        try:
            self.enter("allocate", path)
            size_bytes = len(self._names[path].current)
            if size_bytes < length:
                file.pwrite(bytes(length - size_bytes), size_bytes)
        finally:
            file.close()

    def lock(self, path: str) -> Callable[[], None]:
        self.enter("lock", path)
        if path in self._locks:
            raise BlockingIOError(path)
        self._locks.add(path)
        return lambda: self._locks.discard(path)

    def _settle_in_part(self, root: str) -> None:
        """Decide for each file below ``root`` whether its removal is durable."""
        share = self._random.choice((0.0, 0.5, 1.0))
        names = sorted(name for name in self._durable_names if name.startswith(f"{root}/"))
        gone = [name for name in names if self._random.random() < share]
        for name in gone:
            del self._durable_names[name]
        if len(gone) == len(names) and self._random.random() < share:
            _remove_below(root, self._durable_names, self._durable_directories)

    def _settle(self, change: tuple[str, str, str, _Inode | None]) -> None:
        """Make one directory change durable."""
        kind, source, target, inode = change
        if kind == "unlink":
            self._durable_names.pop(source, None)
        elif kind == "rmtree":
            _remove_below(source, self._durable_names, self._durable_directories)
        elif inode is not None:
            if kind == "rename":
                self._durable_names.pop(source, None)
            self._durable_names[target] = inode


def _new_activity() -> DiskActivity:
    try:
        return DiskActivity(asyncio.get_running_loop().time)
    except RuntimeError:  # without an event loop, no time passes
        return DiskActivity(lambda: 0.0)


def _in_sectors(length: int) -> int:
    return -(-length // SECTOR_BYTES) * SECTOR_BYTES


def _parent(path: str) -> str:
    return path.rpartition("/")[0]


def _remove_below(path: str, names: dict[str, _Inode], directories: set[str]) -> None:
    below = path + "/"
    for name in [name for name in names if name.startswith(below)]:
        del names[name]
    for name in [name for name in directories if name == path or name.startswith(below)]:
        directories.discard(name)

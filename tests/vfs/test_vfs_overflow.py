"""Commits too large for memory are captured and injected in batches, but published atomically."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from random import Random
from typing import Any

import apsw
import pytest

from dqlite_py.errors import DiskFailed, RequestTooLarge
from dqlite_py.lib.system.disk import OsDisk, OsFile
from dqlite_py.replica.sqlite import checkpoint
from dqlite_py.replica.sqlite.database import Database
from dqlite_py.replica.sqlite.integrity import database_problems
from dqlite_py.vfs import files as vfs_files
from dqlite_py.vfs.frames import FrameBatch, LargeCommit
from dqlite_py.vfs.overflow import WalOverflow
from tests.kit.simulation.disk import SimulatedDisk, no_space
from tests.kit.simulation.replicated import Workload, assert_equal, create, execute, image, round_tripped, statement

MAKE = statement("CREATE TABLE t(a INTEGER PRIMARY KEY, b)")
FILL = statement(
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 100) "
    "INSERT INTO t(b) SELECT randomblob(9000) FROM n"
)
SMALL = statement("INSERT INTO t(b) VALUES(randomblob(100))")
LARGE_BYTES = 10 * 4096


def database(folder: Path, name: str, *, small_cache: bool = False) -> Database:
    overflow = WalOverflow(OsDisk(), f"{folder}/{name}-overflow")
    cache = {"writer_cache_kib": 40} if small_cache else {}
    return create(folder, name, overflow=overflow, large_commit_bytes=LARGE_BYTES, **cache)


def parts_of(found: FrameBatch | LargeCommit | None, pages: int) -> list[FrameBatch]:
    if isinstance(found, FrameBatch):
        return [found]
    assert found is not None
    return [found.read_batch(at, at + pages) for at in range(0, len(found.frames), pages)]


def follow(follower: Database, parts: list[FrameBatch]) -> None:
    for part in parts[:-1]:
        follower.stage_frames(round_tripped(part))
    follower.inject_commit(round_tripped(parts[-1]))


@pytest.mark.parametrize("small_cache", [False, True])
def test_a_large_commit_becomes_visible_with_its_last_batch(tmp_path: Path, small_cache: bool) -> None:
    leader = database(tmp_path, "leader", small_cache=small_cache)
    follower = database(tmp_path, "follower")
    for job in (MAKE, SMALL, FILL, SMALL, FILL, SMALL):
        outcome = execute(leader, job)
        leader.set_committed(outcome.position)
        before, parts = image(follower), parts_of(outcome.batch, 7)
        assert (len(parts) > 1) == (job is FILL)
        for part in parts[:-1]:
            follower.stage_frames(round_tripped(part))
            assert image(follower) == before
        follower.inject_commit(round_tripped(parts[-1]))
        assert_equal(leader, follower)
    for each in (leader, follower):
        assert each.has_overflow_frames
        assert each.wal_bytes < 3 * LARGE_BYTES
        assert not (tmp_path / f"{Path(each.path).stem}-overflow").exists()  # it is unlinked
        assert each.checkpoint().complete
        assert each.restart_wal()
        assert not each.has_overflow_frames
    assert_equal(leader, follower)
    leader.close()
    follower.close()


@pytest.mark.parametrize("seed", range(3))
def test_any_history_gives_equal_bytes(tmp_path: Path, seed: int) -> None:
    random = Random(seed)
    leader, follower = (database(tmp_path, name, small_cache=True) for name in ("one", "other"))
    workload = Workload(random)
    for _ in range(150):
        outcome = execute(leader, *workload.batch())
        if outcome.batch is None:
            continue
        if random.random() < 0.2:  # uncommitted frames move, and are still found
            assert leader.checkpoint().complete
            leader.restart_wal()
        parts = parts_of(outcome.batch, random.randint(1, 9))
        if random.random() < 0.2:  # its last batch never arrives
            for part in parts[:-1]:
                follower.stage_frames(round_tripped(part))
            leader.rollback_to_committed()
            follower.discard_staged_frames()
            continue
        leader.set_committed(outcome.position)
        follow(follower, parts)
        if random.random() < 0.1:
            for each in (leader, follower):
                assert each.checkpoint().complete
                each.restart_wal()
    assert_equal(leader, follower)
    leader.close()
    follower.close()


def test_under_constant_load_overflow_space_is_freed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each commit arrives before the previous one is checkpointed, so the overflow stays in use."""
    monkeypatch.setattr("dqlite_py.vfs.overflow.CHUNK_FILE_BYTES", 1 << 20)
    disk = CountedDisk()
    leader = create(
        tmp_path, "leader", overflow=WalOverflow(disk, str(tmp_path / "overflow")), large_commit_bytes=LARGE_BYTES
    )
    leader.set_committed(execute(leader, MAKE).position)
    for _ in range(8):  # 1.2 MB each
        hold = leader.pin_committed()
        outcome = execute(leader, FILL)
        assert leader.checkpoint(hold.position).complete
        assert not leader.restart_wal()
        assert leader.has_overflow_frames
        leader.set_committed(outcome.position)
    assert disk.used_bytes() < 4 << 20
    assert leader.read(database_problems) == []
    leader.close()
    assert disk.used_bytes() == 0


def test_a_later_write_discards_an_unfinished_large_commit(tmp_path: Path) -> None:
    leader, follower = database(tmp_path, "leader"), database(tmp_path, "follower")
    for each in (leader, follower):
        each.set_committed(execute(each, MAKE).position)
        assert each.checkpoint().complete  # so the first batch restarts the WAL
    before = image(follower)
    for part in parts_of(execute(leader, FILL).batch, 7)[:-1]:
        follower.stage_frames(round_tripped(part))
    assert not follower.restart_wal()  # that would remove the staged frames
    leader.rollback_to_committed()
    assert image(leader) == image(follower) == before
    for each in (leader, follower):
        execute(each, statement("INSERT INTO t(b) VALUES(1)"))
    assert_equal(leader, follower)
    leader.close()
    follower.close()


class CountedDisk(OsDisk):
    """A disk that tracks the total size of its open files, even if they are unlinked."""

    def __init__(self) -> None:
        super().__init__()
        self._opened: list[OsFile] = []

    def open(self, path: str, *, create: bool = False) -> OsFile:
        file = super().open(path, create=create)
        self._opened.append(file)
        return file

    def used_bytes(self) -> int:
        return sum(file.size() for file in self._opened if file._descriptor >= 0)


class FailingFile:
    """A file whose writes fail."""

    def __init__(self, code: int) -> None:
        self._code = code

    def pwrite(self, _data: bytes, _offset: int) -> None:
        raise OSError(self._code, os.strerror(self._code))

    def close(self) -> None:
        """Do nothing: no real file is open."""


class FailingDisk(OsDisk):
    def __init__(self, code: int = errno.ENOSPC) -> None:
        super().__init__()
        self._code = code

    def open(self, path: str, *, create: bool = False) -> Any:
        file = super().open(path, create=create)
        file.close()
        return FailingFile(self._code)


def test_a_full_disk_refuses_a_local_transaction_but_not_a_committed_one(tmp_path: Path) -> None:
    overflow = WalOverflow(FailingDisk(), f"{tmp_path}/overflow")
    full = create(tmp_path, "full", overflow=overflow, large_commit_bytes=LARGE_BYTES)
    leader = database(tmp_path, "leader")
    for each in (full, leader):
        each.set_committed(execute(each, MAKE).position)
    outcome = execute(full, FILL)
    assert isinstance(outcome.results[0], RequestTooLarge)
    assert outcome.batch is None
    execute(full, statement("INSERT INTO t(b) VALUES(1)"))
    full.rollback_to_committed()
    follow(full, parts_of(execute(leader, FILL).batch, 7))  # its pages stay in memory
    rows = [each.read(lambda session: list(session.execute("SELECT * FROM t"))) for each in (full, leader)]
    assert rows[0]
    assert rows[0] == rows[1]
    leader.close()
    full.close()


def test_a_disk_error_is_not_treated_as_a_full_disk(tmp_path: Path) -> None:
    overflow = WalOverflow(FailingDisk(errno.EIO), f"{tmp_path}/overflow")
    leader = create(tmp_path, "leader", overflow=overflow, large_commit_bytes=LARGE_BYTES)
    leader.set_committed(execute(leader, MAKE).position)
    with pytest.raises(DiskFailed, match="Input/output error"):
        execute(leader, FILL)
    leader.close()


def test_a_failed_overflow_read_is_a_disk_error() -> None:
    disk = SimulatedDisk(Random(0))
    overflow = WalOverflow(disk, "/overflow")
    overflow.write(bytes(4096), 0, 4096)
    with pytest.raises(DiskFailed, match=r"0 of 4096 bytes.* 4096"):
        overflow.read(4096, 4096)
    disk.fault = lambda operation, _path: OSError(5, "I/O") if operation == "pread" else None
    with pytest.raises(DiskFailed, match="I/O"):
        overflow.read(4096, 0)


def test_a_checkpoint_syncs_in_small_steps(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checkpoint, "MAX_UNSYNCED_BYTES", 50 * 4096)
    synced = []

    class MainFile(apsw.VFSFile):
        def xSync(self, flags: int) -> None:  # noqa: N802
            synced.append(flags)
            super().xSync(flags)

    def opened(name: Any, flags: list[int]) -> apsw.VFSFile:
        return MainFile(vfs_files.BASE_VFS, name, flags)

    one = create(tmp_path, "one", open_main_file=opened)
    for job in (MAKE, FILL):
        one.set_committed(execute(one, job).position)
    assert one.checkpoint().complete
    assert 4 <= len(synced) <= 8  # of 300 pages
    one.close()


def test_the_overflow_is_synced_while_it_grows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the Raft log's fsync would wait for all of it."""
    synced: list[OsFile] = []
    monkeypatch.setattr(OsFile, "fdatasync", lambda file: synced.append(file))
    overflow = WalOverflow(OsDisk(), str(tmp_path / "overflow"))
    for number in range(5 * 16):
        overflow.write(bytes(64 << 10), number * (64 << 10), 4096)
    assert len(synced) == 2
    overflow.clear()


def test_an_overflow_file_that_cannot_be_unlinked_is_replaced_by_the_next_write() -> None:
    disk = SimulatedDisk(Random(0))
    disk.mkdir("/d")
    overflow = WalOverflow(disk, "/d/overflow")
    disk.fault = lambda operation, _: no_space() if operation == "unlink" else None
    with pytest.raises(OSError, match=f"Errno {errno.ENOSPC}"):
        overflow.write(b"a" * 512, 0, 512)
    disk.fault = None
    overflow.write(b"b" * 512, 0, 512)
    assert overflow.read(512, 0) == b"b" * 512
    assert disk.listdir("/d") == []

"""File operations that SQLite never requests, and inconsistencies that stop the member."""

from __future__ import annotations

import ctypes
import struct
from collections.abc import Iterator
from pathlib import Path

import apsw
import pytest

from dqlite_py.errors import DiskFailed, DiskFull, InvariantBroken
from dqlite_py.replica.sqlite.database import Database, open_unconfigured
from dqlite_py.vfs import files, frames, wal_index
from dqlite_py.vfs.checksums import PageChecksums
from dqlite_py.vfs.files import BASE_VFS, TRUNCATE_STEP_BYTES, BoundedTemporaryFile, VirtualWalVFS, open_real_file
from dqlite_py.vfs.frames import FrameBatch, roll_back_frames
from dqlite_py.vfs.wal import FRAME_HEADER_BYTES, WAL_HEADER_BYTES, VirtualWal
from dqlite_py.vfs.wal_index import FIRST_READ_LOCK, WRITE_LOCK, WalIndex
from tests.kit.simulation.replicated import create, execute, statement

PAGE_SIZE = 512


@pytest.fixture
def database(tmp_path: Path) -> Iterator[Database]:
    made = create(tmp_path, "one", PAGE_SIZE)
    yield made
    made.close()


def test_batch_that_unpacks_to_less_than_it_claims_is_refused() -> None:
    whole = frames.encode(FrameBatch(PAGE_SIZE, 2, ((1, b"a" * PAGE_SIZE), (2, b"b" * PAGE_SIZE))))
    one = frames.encode(FrameBatch(PAGE_SIZE, 2, ((1, b"a" * PAGE_SIZE),)))
    header = struct.calcsize("<BxHIII")
    with pytest.raises(InvariantBroken, match="holds"):
        frames.decode(whole[:header] + one[header:])


def test_rollback_cannot_move_forward(database: Database) -> None:
    wal, index = database._wal, database._index
    with pytest.raises(InvariantBroken, match="from frame 0 to the later frame 1"):
        roll_back_frames(wal, index, 1, 1)


def test_rollback_under_a_reader_stops_the_member(database: Database) -> None:
    execute(database, statement("CREATE TABLE t(a)"))
    index = database._index
    connection = open_unconfigured(database._vfs, database.path)
    reader = WalIndex(connection, PAGE_SIZE)
    assert reader.try_lock(FIRST_READ_LOCK)
    with pytest.raises(InvariantBroken, match="under an open reader"):
        roll_back_frames(database._wal, index, 0, 1)
    reader.unlock(FIRST_READ_LOCK)
    assert index.try_lock(WRITE_LOCK)  # the failed attempt has left nothing locked
    index.unlock(WRITE_LOCK)
    roll_back_frames(database._wal, index, 0, 1)
    assert index.max_frame == 0
    reader.unmap()
    connection.close()


def test_frames_beyond_the_end_read_as_empty() -> None:
    wal = VirtualWal(PAGE_SIZE)
    assert wal.xRead(FRAME_HEADER_BYTES + PAGE_SIZE, WAL_HEADER_BYTES) == b""
    assert wal.xRead(PAGE_SIZE, WAL_HEADER_BYTES + FRAME_HEADER_BYTES) == b""


def test_recovery_of_an_empty_wal_finds_nothing_and_is_not_counted() -> None:
    wal = VirtualWal(PAGE_SIZE)
    assert wal.xRead(WAL_HEADER_BYTES, 0) == b""
    assert wal.recovery_count == 0


def test_writing_the_header_discards_only_the_existing_frames() -> None:
    wal = VirtualWal(PAGE_SIZE)
    wal.append_frames([1], [bytes(PAGE_SIZE)], 1)
    wal.frame_limit, generation = 7, wal.generation
    wal.xWrite(bytes(8) + PAGE_SIZE.to_bytes(4, "big") + bytes(20), 0)
    assert (wal.frame_limit, wal.generation, wal.page_images) == (7, generation, [])


def test_wal_behaves_as_a_file_without_locks() -> None:
    wal = VirtualWal(PAGE_SIZE)
    assert wal.xCheckReservedLock() is False
    assert wal.xFileControl(0, 0) is False
    assert wal.xSectorSize() == 512
    assert wal.xDeviceCharacteristics() == apsw.SQLITE_IOCAP_POWERSAFE_OVERWRITE


def test_other_files_are_sqlites_own_and_a_wal_is_never_deleted(tmp_path: Path) -> None:
    vfs = VirtualWalVFS(VirtualWal(PAGE_SIZE), open_real_file, PageChecksums(PAGE_SIZE))
    journal, wal = tmp_path / "a-journal", tmp_path / "a-wal"
    for path in (journal, wal):
        path.write_bytes(b"x")
        vfs.xDelete(str(path), False)
    assert not journal.exists()
    assert wal.exists()
    flags = apsw.SQLITE_OPEN_SUPER_JOURNAL | apsw.SQLITE_OPEN_CREATE | apsw.SQLITE_OPEN_READWRITE
    opened = vfs.xOpen(str(journal), [flags, 0])
    opened.xClose()
    assert journal.exists()
    vfs.unregister()


def test_writes_and_syncs_release_the_gil(tmp_path: Path) -> None:
    """apsw's own sync holds the GIL, which blocks the whole server, while it waits for the disk."""
    assert not files._SyncCall._flags_ & ctypes._FUNCFLAG_PYTHONAPI  # type: ignore[attr-defined]
    path = str(tmp_path / "one.sqlite")
    flags = apsw.SQLITE_OPEN_MAIN_DB | apsw.SQLITE_OPEN_READWRITE | apsw.SQLITE_OPEN_CREATE
    file = open_real_file(path, [flags, 0])
    file.xWrite(b"x" * PAGE_SIZE, 0)
    file.xSync(apsw.SQLITE_SYNC_NORMAL)
    file.xClose()
    assert Path(path).read_bytes() == b"x" * PAGE_SIZE


def test_a_large_temporary_file_is_truncated_in_steps() -> None:
    flags = apsw.SQLITE_OPEN_READWRITE | apsw.SQLITE_OPEN_CREATE | apsw.SQLITE_OPEN_EXCLUSIVE
    file = BoundedTemporaryFile(BASE_VFS, None, [flags | apsw.SQLITE_OPEN_TEMP_DB | apsw.SQLITE_OPEN_DELETEONCLOSE, 0])
    left: list[int] = []
    truncate = file.xTruncate
    file.xTruncate = lambda size: (left.append(size), truncate(size))[1]  # type: ignore[method-assign]
    file.xWrite(b"x", 3 * TRUNCATE_STEP_BYTES)
    file.xClose()
    assert left == [2 * TRUNCATE_STEP_BYTES + 1, TRUNCATE_STEP_BYTES + 1, 1]


@pytest.mark.parametrize("call", ["_WriteCall", "_SyncCall"])
@pytest.mark.parametrize(("result", "error"), [(apsw.SQLITE_FULL, DiskFull), (apsw.SQLITE_IOERR, DiskFailed)])
def test_a_checkpoint_distinguishes_a_full_disk_from_a_failed_one(
    database: Database, monkeypatch: pytest.MonkeyPatch, call: str, result: int, error: type[DiskFailed]
) -> None:
    monkeypatch.setattr(files, call, lambda _address: lambda *_: result)
    database.set_committed(execute(database, statement("CREATE TABLE t(a)")).position)
    with pytest.raises(DiskFailed) as raised:
        database.checkpoint()
    assert raised.type is error


def test_the_heap_limit_is_lifted_to_map_the_wal_index(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    map_call, limits = wal_index._MapCall, list[int]()
    monkeypatch.setattr(apsw, "hard_heap_limit", limits.append)
    monkeypatch.setattr(
        wal_index, "_MapCall", lambda address: lambda *args: map_call(address)(*args) if limits else apsw.SQLITE_NOMEM
    )
    create(tmp_path, "one").close()
    assert limits == [0]

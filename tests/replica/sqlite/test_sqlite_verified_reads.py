"""Data that a database reads other than as whole pages of its file is also verified."""

from __future__ import annotations

import os
from array import array
from contextlib import closing
from functools import partial
from pathlib import Path

import apsw
import pytest

from dqlite_py.errors import DamagedPage, DiskFailed
from dqlite_py.lib.system.disk import OsDisk, OsFile
from dqlite_py.replica.sqlite.database import Database
from dqlite_py.vfs.checksums import DamagedPageError, PageChecksums, StreamingChecksums
from dqlite_py.vfs.files import BASE_VFS
from dqlite_py.vfs.overflow import WalOverflow
from tests.kit.simulation.replicated import create, execute, statement

PAGE_BYTES = 4096
FOREIGN_KEYS_BYTE = 67  # its offset in the header; see vfs.file_header


class RecordingDisk(OsDisk):
    """A disk that keeps the last opened file, because that file is unlinked while in use."""

    file: OsFile

    def open(self, path: str, *, create: bool = False) -> OsFile:
        self.file = super().open(path, create=create)
        return self.file


def test_a_damaged_page_of_a_large_transaction_is_neither_read_nor_saved(tmp_path: Path) -> None:
    disk = RecordingDisk()
    overflow = WalOverflow(disk, str(tmp_path / "overflow"))
    with closing(create(tmp_path, "one", overflow=overflow, large_commit_bytes=PAGE_BYTES)) as database:
        fill = statement("CREATE TABLE t AS SELECT zeroblob(100000) AS b")
        database.set_committed(execute(database, fill).position)
        disk.file.pwrite(b"damage", 10 * PAGE_BYTES + 100)
        with pytest.raises(DiskFailed, match="wrong checksum"):
            database.read(statement("SELECT b FROM t"))
        with pytest.raises(DiskFailed, match="wrong checksum"):
            database.checkpoint()


def test_a_damaged_header_does_not_turn_foreign_keys_off(tmp_path: Path) -> None:
    """The log has a newer first page, so SQLite never reads the damaged one."""
    with closing(create(tmp_path, "one", keys_hold=True)) as leader:
        batch = execute(leader, statement("CREATE TABLE t(a)")).batch
    path = Path(leader.path)
    image, sums = bytearray(path.read_bytes()), StreamingChecksums(PAGE_BYTES)
    sums.update(bytes(image))
    image[FOREIGN_KEYS_BYTE] ^= 2
    path.write_bytes(image)
    known = PageChecksums(PAGE_BYTES, sums.checksums)
    with closing(Database(str(path), page_size=PAGE_BYTES, checksums=known)) as database:
        database.inject_commit(batch)
        database.open_sql(readers=1)
        assert database.read(statement("PRAGMA foreign_keys")) == [(1,)]


@pytest.mark.parametrize("is_interactive", [False, True])
@pytest.mark.parametrize("conflict", ["ABORT", "ROLLBACK"])
def test_a_rollback_that_finds_the_first_page_damaged_still_discards_the_changes(
    tmp_path: Path, conflict: str, is_interactive: bool
) -> None:
    class MainFile(apsw.VFSFile):
        is_damaged = False

        def xRead(self, amount: int, offset: int) -> bytes:  # noqa: N802
            return bytes(amount) if self.is_damaged and not offset else super().xRead(amount, offset)

    def fail_after_changes(connection: apsw.Connection) -> None:
        connection.execute("UPDATE t SET a = 2; DELETE FROM large")  # free pages are counted on the first page
        MainFile.is_damaged = True
        connection.execute(f"INSERT OR {conflict} INTO t VALUES (NULL)")

    def transact() -> None:
        database.begin()
        try:
            database.run_in_transaction(fail_after_changes)
        finally:
            database.abort_transaction()

    with closing(create(tmp_path, "one", open_main_file=partial(MainFile, BASE_VFS))) as database:
        schema = "CREATE TABLE t(a NOT NULL); INSERT INTO t VALUES (1); CREATE TABLE large AS SELECT zeroblob(30000)"
        database.set_committed(execute(database, statement(schema)).position)
        assert database.checkpoint().complete
        assert database.restart_wal()
        with pytest.raises((DamagedPage, DamagedPageError)):
            transact() if is_interactive else execute(database, fail_after_changes)
        MainFile.is_damaged = False
        execute(database, statement("UPDATE t SET a = a + 10"))
        assert database.read(statement("SELECT a FROM t")) == [(11,)]


def test_no_checksum_is_computed_from_a_page_that_an_unfinished_checkpoint_wrote() -> None:
    sums = PageChecksums(PAGE_BYTES, array("I"))
    sums.invalidate([2])
    sums.compute_missing(1, os.urandom(3 * PAGE_BYTES))
    assert [sums.has_checksum(number) for number in (1, 2, 3)] == [True, False, True]

"""The data that a checkpoint writes to the database file, and the order of its writes."""

from __future__ import annotations

import sqlite3
import subprocess
import sys
from pathlib import Path
from random import Random
from typing import Any

import pytest

from dqlite_py.errors import CorruptFile, DiskFailed, InvariantBroken
from dqlite_py.replica.sqlite import checkpoint
from dqlite_py.replica.sqlite.database import Database
from dqlite_py.replica.sqlite.integrity import database_problems
from tests.kit.simulation.dbfile import SimulatedMainFiles
from tests.kit.simulation.disk import SimulatedDisk
from tests.kit.simulation.replicated import assert_equal, create, execute, image, is_checkpointed, replicate, statement
from tests.kit.simulation.slow_reader import SlowReader

MAKE = statement("CREATE TABLE t(a INTEGER PRIMARY KEY, b)")
INSERT = statement("INSERT INTO t(b) VALUES(randomblob(20000))")
FILE = "/one.sqlite"


class RecordedDatabase:
    """A database whose file operations are recorded."""

    def __init__(self, folder: Path) -> None:
        self.disk = SimulatedDisk(Random(1))
        file = self.disk.open(FILE, create=True)
        file.pwrite(Database.create_empty_image(4096), 0)
        file.fdatasync()
        self.files = SimulatedMainFiles(self.disk, str(folder))
        self.database = Database(FILE, page_size=4096, open_main_file=self.files)
        self.database.open_sql(readers=2)
        self.commit()
        self.disk.trace.clear()

    def commit(self) -> None:
        self.database.set_committed(execute(self.database, MAKE).position)

    def grow(self) -> None:
        self.database.set_committed(execute(self.database, INSERT).position)

    def operations(self) -> list[str]:
        return [line.split()[0] for line in self.disk.trace]


@pytest.fixture
def kept(tmp_path: Path) -> RecordedDatabase:
    return RecordedDatabase(tmp_path)


def test_only_a_checkpoint_writes_the_file(kept: RecordedDatabase) -> None:
    for _ in range(20):
        kept.grow()
    kept.database.close()
    assert kept.operations() == []
    assert len(kept.disk.files()[FILE]) == 4096


def test_pages_are_saved_before_the_first_one_is_written(kept: RecordedDatabase) -> None:
    kept.grow()
    seen: list[list[str]] = []
    result = kept.database.checkpoint(save=lambda *_: seen.append(kept.operations()))
    assert seen == [[]]
    assert result.complete
    assert result.frames == kept.database.position().max_frame
    assert kept.operations()[0] == "pwrite"
    assert kept.operations()[-1] == "fdatasync"
    kept.database.close()


def test_the_file_is_synced_even_if_frames_arrive_meanwhile(kept: RecordedDatabase) -> None:
    kept.grow()
    limit = kept.database.position().max_frame
    result = kept.database.checkpoint(save=lambda *_: kept.grow())
    assert result.complete
    assert result.frames == limit < kept.database.position().max_frame
    assert not is_checkpointed(kept.database)
    assert kept.operations()[-1] == "fdatasync"
    kept.database.close()


def test_a_failure_to_save_undo_pages_leaves_the_file_unchanged(kept: RecordedDatabase) -> None:
    kept.grow()

    def fail(*_: Any) -> None:
        raise DiskFailed(path="undo", detail="no room")

    with pytest.raises(DiskFailed):
        kept.database.checkpoint(save=fail)
    assert kept.operations() == []
    assert kept.database.checkpoint().complete
    kept.database.close()


def test_a_failing_disk_is_fatal(kept: RecordedDatabase) -> None:
    kept.grow()
    kept.disk.fault = lambda operation, _: OSError(5, "no") if operation == "pwrite" else None
    with pytest.raises(DiskFailed):
        kept.database.checkpoint()
    kept.disk.fault = None
    kept.database.close()


def test_speculation_never_reaches_the_file(kept: RecordedDatabase) -> None:
    database = kept.database
    kept.grow()
    committed = image(database)
    rewritten = execute(database, statement("UPDATE t SET b = randomblob(9000)"), INSERT)
    assert database.checkpoint().complete
    assert database.has_uncommitted_frames
    assert not database.restart_wal()
    chunks: list[bytes] = []
    database.copy_file(chunks.append, 1 << 20)
    assert b"".join(chunks) == committed
    with pytest.raises(InvariantBroken):
        database.checkpoint(rewritten.position)
    database.rollback_to_committed()
    assert image(database) == committed
    assert database.restart_wal()
    assert image(database) == committed
    database.close()


def test_later_commits_stay_out_of_the_checkpoint(kept: RecordedDatabase) -> None:
    database = kept.database
    kept.grow()
    before, hold = image(database), database.pin_committed()
    kept.grow()
    assert database.checkpoint(hold.position).complete
    chunks: list[bytes] = []
    database.copy_file(chunks.append, 1 << 20)
    assert b"".join(chunks) == before
    assert database.checkpoint(hold.position).complete  # the file already has all of that
    database.close()


def test_the_wal_keeps_one_image_per_page_unless_an_older_one_is_needed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dqlite_py.replica.sqlite.database.MIN_FRAMES_TO_PRUNE", 1)
    leader, follower = create(tmp_path, "leader"), create(tmp_path, "follower")
    change = statement("UPDATE t SET b=randomblob(20000)")

    def go_on(times: int) -> None:
        for _ in range(times):
            replicate(leader, [follower], change)

    replicate(leader, [follower], MAKE, *[INSERT] * 20)
    once = leader.wal_bytes
    go_on(12)
    assert leader.wal_bytes < 6 * once, "a page that was given up counts a quarter"
    assert leader.read(database_problems) == []

    before, hold = image(leader), leader.pin_committed()
    reader = SlowReader(follower, stubborn=True)
    superseded = follower._wal.superseded_frames
    go_on(4)
    assert follower._wal.superseded_frames == superseded
    reader.end()
    assert leader.checkpoint(hold.position).complete
    chunks: list[bytes] = []
    leader.copy_file(chunks.append, 1 << 20)
    assert b"".join(chunks) == before
    del hold
    go_on(2)
    assert leader._wal.superseded_frames, "nobody needs these any more"
    assert_equal(leader, follower)
    for each in (leader, follower):
        assert each.checkpoint().complete
        assert each.restart_wal()
        assert each._wal.superseded_frames == 0
    assert_equal(leader, follower)
    leader.close()
    follower.close()


def test_a_reader_of_the_file_blocks_the_checkpoint(tmp_path: Path) -> None:
    database = create(tmp_path, "one")
    database.set_committed(execute(database, MAKE, INSERT).position)
    assert database.checkpoint().complete
    reader = SlowReader(database, stubborn=True)  # reads the file, so it must not change
    database.set_committed(execute(database, INSERT).position)
    calls: list[int] = []
    assert not database.checkpoint(save=lambda *_: calls.append(1)).complete
    assert calls == []
    reader.end()
    assert database.checkpoint(save=lambda *_: calls.append(2)).complete
    assert calls == [2]
    database.close()


def test_a_reader_on_frames_delays_the_restart_only(tmp_path: Path) -> None:
    leader, follower = create(tmp_path, "leader"), create(tmp_path, "follower")
    replicate(leader, [follower], MAKE, INSERT)
    readers = [SlowReader(leader, stubborn=True), SlowReader(follower, stubborn=True)]
    for database in (leader, follower):
        assert database.checkpoint().complete
        assert is_checkpointed(database)
        assert not database.restart_wal()
    generation = follower.position().generation
    replicate(leader, [follower], INSERT)
    assert follower.position().generation == generation
    for reader in readers:
        reader.end()
    for database in (leader, follower):
        assert database.checkpoint().complete
    replicate(leader, [follower], INSERT)
    assert follower.position().generation == generation + 1
    assert follower.wal_bytes == leader.wal_bytes <= 10 * 4120
    assert_equal(leader, follower)
    leader.close()
    follower.close()


def test_restarting_the_wal_frees_its_memory(tmp_path: Path) -> None:
    database = create(tmp_path, "one")
    database.set_committed(execute(database, MAKE, INSERT).position)
    assert not database.restart_wal()
    assert database.checkpoint().complete
    before = image(database)
    assert database.restart_wal()
    assert database.wal_bytes == 0
    assert not database.has_uncommitted_frames
    assert image(database) == before
    execute(database, INSERT)
    assert database.rollback_to_committed().max_frame == 0
    assert image(database) == before
    database.close()


def test_under_constant_load_the_wal_keeps_frames_written_during_the_checkpoint(kept: RecordedDatabase) -> None:
    """The next checkpoint continues from there, so no pause in writes is needed."""
    database = kept.database
    generation = database.position().generation
    full, left = [], []
    for _ in range(5):
        for _ in range(10):
            kept.grow()
        full.append(database.wal_bytes)
        assert database.checkpoint(save=lambda *_: kept.grow()).complete
        assert not is_checkpointed(database)
        assert not database.restart_wal()
        left.append(database.wal_bytes)
        assert database.read(database_problems) == []
    assert max(left) < min(full) / 5
    assert max(full) < 2 * min(full)
    assert database.position().generation == generation
    database.close()


def test_pages_of_a_large_transaction_are_sorted_in_chunks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checkpoint, "_SORT_CHUNK_FRAMES", 3)
    database = create(tmp_path, "one", writer_cache_kib=16)
    database.set_committed(execute(database, MAKE, *[INSERT] * 20).position)
    database.set_committed(execute(database, statement("DELETE FROM t WHERE a % 3")).position)
    assert database.checkpoint().complete
    chunks: list[bytes] = []
    database.copy_file(chunks.append, 1 << 20)
    assert b"".join(chunks) == image(database)
    database.close()


def test_an_image_is_copied_in_whole_pages(tmp_path: Path) -> None:
    database = create(tmp_path, "one")
    database.set_committed(execute(database, MAKE, INSERT, INSERT).position)
    assert database.checkpoint().complete
    chunks: list[bytes] = []
    assert database.copy_file(chunks.append, 3 * 4096 + 7) == database.size_bytes
    assert {len(chunk) for chunk in chunks[:-1]} == {3 * 4096}
    assert b"".join(chunks) == image(database)
    database.close()


def test_no_other_process_can_open_the_file(tmp_path: Path) -> None:
    database = create(tmp_path, "one")
    database.set_committed(execute(database, MAKE, INSERT).position)
    assert database.checkpoint().complete
    assert database.copy_file(lambda _: None, 1 << 20)
    script = f"import sqlite3; sqlite3.connect({database.path!r}, timeout=0).execute('select * from t')"
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert "locked" in done.stderr
    assert sorted(path.name for path in tmp_path.iterdir()) == ["one.sqlite"]
    database.close()


def test_a_closed_file_is_an_ordinary_database(tmp_path: Path) -> None:
    database = create(tmp_path, "one")
    database.set_committed(execute(database, MAKE, INSERT).position)
    assert database.checkpoint().complete
    database.close()
    other = sqlite3.connect(database.path)
    assert other.execute("SELECT length(b) FROM t").fetchall() == [(20000,)]
    other.close()


@pytest.mark.parametrize("suffix", ["-wal", "-shm", "-journal"])
def test_journal_files_of_another_program_are_refused(tmp_path: Path, suffix: str) -> None:
    create(tmp_path, "one").close()
    (tmp_path / f"one.sqlite{suffix}").write_bytes(b"x")
    with pytest.raises(CorruptFile) as found:
        Database(str(tmp_path / "one.sqlite"), page_size=4096)
    assert found.value.path.endswith(suffix)  # type: ignore[attr-defined]


def test_another_page_size_or_no_database_is_refused(tmp_path: Path) -> None:
    create(tmp_path, "one").close()
    path = tmp_path / "one.sqlite"
    with pytest.raises(CorruptFile):
        Database(str(path), page_size=8192)
    path.write_bytes(b"not a database" * 1000)
    with pytest.raises(CorruptFile):
        Database(str(path), page_size=4096)
    path.unlink()
    with pytest.raises(DiskFailed):
        Database(str(path), page_size=4096)

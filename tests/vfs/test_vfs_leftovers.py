"""Frames and wal-index entries left by aborted work are never used."""

from __future__ import annotations

import ast
import struct
from pathlib import Path
from typing import Any

import apsw
import pytest

from dqlite_py.replica.sqlite.database import Database
from dqlite_py.vfs.frames import inject_frames
from dqlite_py.vfs.wal import FRAME_HEADER_BYTES
from dqlite_py.vfs.wal_index import FIRST_REGION_FRAMES, WRITE_LOCK
from tests.kit.simulation.replicated import assert_equal, create, execute, replicate, round_tripped, statement
from tests.kit.simulation.slow_reader import SlowReader

MAKE = statement("CREATE TABLE t(a INTEGER PRIMARY KEY, b)")
INSERT = statement("INSERT INTO t(b) VALUES(randomblob(9000))")


def entries(database: Database) -> list[Any]:
    found = []
    for number in range(len(database._index._numbers)):
        pages, slots = database._index._region(number)
        found.append((pages.tolist(), slots.tolist()))
    return found


@pytest.mark.parametrize("before", [4, 1000, FIRST_REGION_FRAMES - 3])
def test_index_entries_never_published_are_replaced(tmp_path: Path, before: int) -> None:
    one, other = create(tmp_path, "one"), create(tmp_path, "other")
    for database in (one, other):
        database._index.append(1, range(100, 100 + before))
    one._index.append(before + 1, [9, 8, 7, 6, 5])
    for database in (one, other):
        database._index.append(before + 1, [9, 1, 2])
    assert entries(one)[0] == entries(other)[0]
    one.close()
    other.close()


def test_a_rollback_cleans_the_index(tmp_path: Path) -> None:
    leader, follower = create(tmp_path, "leader", 512), create(tmp_path, "follower", 512)
    replicate(leader, [follower], MAKE, INSERT)
    execute(leader, INSERT, INSERT)
    assert entries(leader) != entries(follower)
    leader.rollback_to_committed()
    assert entries(leader) == entries(follower)
    leader.close()
    follower.close()


def test_frames_never_published_are_dropped_by_an_injection(tmp_path: Path) -> None:
    leader, follower = create(tmp_path, "leader"), create(tmp_path, "follower")
    replicate(leader, [follower], MAKE, INSERT)
    wal = follower._wal
    for number, commit_size in ((2, 0), (3, 9)):  # as SQLite writes them
        end = wal.xFileSize()
        wal.xWrite(struct.pack(">6I", number, commit_size, 0, 0, 0, 0), end)
        wal.xWrite(b"x" * 4096, end + FRAME_HEADER_BYTES)
    replicate(leader, [follower], INSERT)
    assert_equal(leader, follower)
    leader.close()
    follower.close()


def test_leftovers_of_an_aborted_spill_never_count(tmp_path: Path) -> None:
    """A transaction larger than the cache writes frames before it is rolled back."""
    leader = create(tmp_path, "leader", writer_cache_kib=16)
    follower = create(tmp_path, "follower")
    replicate(leader, [follower], MAKE, INSERT)
    position = leader.position()
    spilled: list[int] = []

    def abandon(session: apsw.Connection) -> None:
        session.execute("INSERT INTO t(b) VALUES(randomblob(400000))").fetchall()
        spilled.append(len(leader._wal.page_images) - position.max_frame)
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        execute(leader, abandon)
    assert spilled[0] > 50
    assert leader.position() == position
    # The former leader becomes a follower, and its index still has those entries.
    batch = execute(follower, INSERT).batch
    assert batch is not None
    follower.set_committed(follower.position())
    leader.inject_commit(round_tripped(batch))
    assert_equal(leader, follower)
    leader.close()
    follower.close()


def test_a_checkpoint_below_speculation_outlives_its_rollback(tmp_path: Path) -> None:
    """SQLite's own checkpoint skips pages that have newer frames.

    If those were rolled back after the older frames were dropped, the page would be lost.
    """
    leader, follower = create(tmp_path, "leader"), create(tmp_path, "follower")
    replicate(leader, [follower], MAKE, INSERT)
    reader = SlowReader(leader, stubborn=True)
    execute(leader, statement("UPDATE t SET b = randomblob(9000)"))
    assert leader.checkpoint().complete
    assert leader._wal.checkpointed_frames == leader._committed.max_frame
    reader.end()
    execute(leader, INSERT)
    assert leader._wal.dropped_frames == leader._committed.max_frame
    leader.rollback_to_committed()
    replicate(leader, [follower], statement("CREATE TABLE u(a)"))
    assert_equal(leader, follower)
    leader.close()
    follower.close()


SOURCES = [
    path
    for package in ("vfs", "replica/sqlite", "sql/engine")
    for path in sorted((Path(__file__).parents[2] / "dqlite_py" / package).glob("*.py"))
]


@pytest.mark.parametrize("path", SOURCES, ids=lambda path: path.name)
def test_the_sources_do_not_undermine_the_locks(path: Path) -> None:
    """Two things would undermine them.

    A BEGIN IMMEDIATE around an injection leaves that connection with a stale cache. Closing a
    descriptor of the database file releases SQLite's lock on it.
    """
    text = path.read_text()
    assert "IMMEDIATE" not in text
    calls = [node.func for node in ast.walk(ast.parse(text)) if isinstance(node, ast.Call)]
    assert not [call for call in calls if isinstance(call, ast.Name) and call.id == "open"]


def test_the_write_lock_is_released_after_a_refusal(tmp_path: Path) -> None:
    leader, follower = create(tmp_path, "leader"), create(tmp_path, "follower")
    batch = replicate(leader, [follower], MAKE).batch
    assert batch is not None
    follower._wal.page_images.pop()
    with pytest.raises(Exception, match="wal-index has"):
        inject_frames(follower._wal, follower._index, batch)
    assert follower._index.try_lock(WRITE_LOCK)
    follower._index.unlock(WRITE_LOCK)
    leader.close()
    follower.close()

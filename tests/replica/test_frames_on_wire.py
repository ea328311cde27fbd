"""Raft entries carry SQLite page changes, so a follower's log alone rebuilds the database."""

from __future__ import annotations

import shutil
import sqlite3
from contextlib import closing
from functools import partial
from hashlib import sha256
from pathlib import Path

import pytest

from dqlite_py.lib.system.disk import OsDisk
from dqlite_py.raft import Entry, EntryKind
from dqlite_py.replica.core.entries import CreateDatabaseEntry, FramesEntry, decode
from dqlite_py.replica.journal import manifest
from dqlite_py.replica.journal.datadir import DataDir
from dqlite_py.replica.journal.raft_storage import RaftStorage
from dqlite_py.vfs import frames
from harness.processes import Cluster
from harness.products import Dqlite, Options
from tests.kit.check import assert_identical_files, check

pytestmark = pytest.mark.process

WRITES = 50
FIRST_ENTRY = 2  # index 1 stands for the founding configuration
# The first byte of a B-tree page: interior or leaf, index or table (SQLite file format 1.6).
BTREE_PAGE_KINDS = {2, 5, 10, 13}
# The first byte of a pointer map page: the type of the next page (SQLite file format 1.8).
PAGE_MAP_KINDS = {1, 2, 3, 4, 5}
FILE_MAGIC = b"SQLite format 3\0"


def entries_of(data_dir: Path) -> list[Entry]:
    """Return the whole Raft log of a copy of a stopped member's directory."""
    disk = OsDisk()
    opened = DataDir.open(disk, str(data_dir))
    found = manifest.load(disk, opened.path)
    assert found is not None
    storage = RaftStorage.open(disk, opened.raft_path, found)
    try:
        first, last = storage.first_index(), storage.last_index()
        assert first == FIRST_ENTRY, "the log does not begin at its beginning"
        return list(storage.entries(first, last + 1, 1 << 30))
    finally:
        storage.close()
        opened.close()


def is_known(number: int, page: bytes) -> bool:
    """Return whether a page is a B-tree page, or a pointer map page in the right position."""
    if (number - 2) % (len(page) // 5 + 1) == 0:
        return page[0] in PAGE_MAP_KINDS
    return page[0] in BTREE_PAGE_KINDS


def page_of(image: bytes, page_size: int, number: int) -> bytes:
    return image[(number - 1) * page_size : number * page_size]


def rebuilt(entries: list[Entry]) -> bytes:
    """Return the file of the one database that the entries create and change."""
    image = bytearray()
    frames_seen = 0
    for entry in entries:
        meaning = decode(entry.data) if entry.kind is EntryKind.NORMAL else None
        if isinstance(meaning, CreateDatabaseEntry):
            assert not image
            image[:] = meaning.first_page
        elif isinstance(meaning, FramesEntry):
            size = frames.encoded_page_size(meaning.frames)
            batch = frames.decode(meaning.frames, partial(page_of, bytes(image), size))
            frames_seen += len(batch.pages)
            image.extend(bytes(max(0, batch.page_count * batch.page_size - len(image))))
            for number, page in batch.pages:
                assert page.startswith(FILE_MAGIC) if number == 1 else is_known(number, page)
                at = (number - 1) * batch.page_size
                image[at : at + batch.page_size] = page
            del image[batch.page_count * batch.page_size :]
    assert frames_seen > WRITES
    return bytes(image)


@pytest.mark.dqlite_only
def test_a_followers_log_holds_the_pages_of_the_whole_database(tmp_path: Path) -> None:
    with Cluster(Dqlite(), options=Options(election_ms=5000)) as cluster:  # the leader must outlast a stall
        cluster.start()
        # Only the first server has the log from its start; the others joined with a snapshot.
        follower, leader, _ = cluster.members
        cluster.move_leader_to(leader)
        for number in range(WRITES):
            leader.client.put(b"wire/%03d" % number, b"value of %d" % number)
        cluster.wait_same_revision()
        assert cluster.wait_leader() is leader
        assert_identical_files(cluster)
        (database,) = check(follower.client, checkpoint=True).databases
        follower.kill()
        copy = tmp_path / "copy"
        shutil.copytree(follower.address.data_dir, copy)
    entries = entries_of(copy)
    image = rebuilt(entries)
    assert b"value of 7" in image
    assert sha256(image).digest() == database.sha256
    path = tmp_path / "rebuilt.sqlite"
    path.write_bytes(image)
    with closing(sqlite3.connect(f"file:{path}?immutable=1", uri=True)) as connection:
        assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        keys = connection.execute("SELECT count(DISTINCT key) FROM revisions").fetchone()
        assert keys == (WRITES,)

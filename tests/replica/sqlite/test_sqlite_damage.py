"""Detection of a damaged database file when it is opened and when it is read.

SQLite's pages have no checksums, so only the server's checksums detect most damage.
"""

from __future__ import annotations

from array import array
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from random import Random

import pytest

from dqlite_py.errors import CorruptFile, DamagedPage, Fatal
from dqlite_py.replica.sqlite.database import Database
from dqlite_py.replica.sqlite.integrity import database_problems
from dqlite_py.vfs.checksums import PageChecksums
from tests.kit.simulation.replicated import ManualClock, create, execute, replicate, statement

PAGE_BYTES = 512
ROWS = 200
SIGNATURE = [*range(20)]  # magic, page size, WAL format


@dataclass(frozen=True)
class IntactDatabase:
    """A database file at rest, all of it checkpointed, and its rows."""

    image: bytes
    rows: list[tuple[int, bytes, bytes]]
    sums: tuple[int, ...]


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> IntactDatabase:
    database = create(tmp_path_factory.mktemp("original"), "one", PAGE_BYTES)
    random = Random(1)
    rows = [(n, b"%d" % random.randrange(10**9), random.randbytes(90)) for n in range(ROWS)]
    execute(
        database,
        statement("CREATE TABLE t(id INTEGER PRIMARY KEY, k BLOB, v BLOB)"),
        statement("CREATE INDEX t_k ON t(k)"),
        *[statement("INSERT INTO t VALUES(?, ?, ?)", row) for row in rows],
    )
    database.set_committed(database.position())
    assert database.checkpoint().complete
    database.close()
    return IntactDatabase(Path(database.path).read_bytes(), rows, tuple(database.checksums.checksums))


def read(folder: Path, image: bytes, sums: Sequence[int] = ()) -> tuple[list[tuple[int, bytes, bytes]], list[str]]:
    """Open a database with this file, and return its rows and its integrity problems."""
    path = folder / "damaged.sqlite"
    path.write_bytes(image)
    known = PageChecksums(PAGE_BYTES, array("I", sums))
    database = Database(str(path), page_size=PAGE_BYTES, clock=ManualClock(), checksums=known)
    try:
        database.open_sql(readers=1)
        rows = database.read(statement("SELECT * FROM t NOT INDEXED ORDER BY id"))
        by_key = database.read(statement("SELECT id, k FROM t INDEXED BY t_k ORDER BY k"))
        if sorted(by_key) != [(row[0], row[1]) for row in rows]:
            return [], ["table and index disagree"]
        return rows, database.read(database_problems)
    finally:
        database.close()
        assert path.read_bytes() == image, "looking at a damaged file must not change it"


def test_the_original_is_intact(original: IntactDatabase, tmp_path: Path) -> None:
    assert read(tmp_path, original.image) == (original.rows, [])


@pytest.mark.parametrize("offset", SIGNATURE)
def test_a_damaged_signature_is_refused(original: IntactDatabase, tmp_path: Path, offset: int) -> None:
    image = bytearray(original.image)
    image[offset] ^= 0x10
    with pytest.raises(CorruptFile, match=r"damaged\.sqlite"):
        read(tmp_path, bytes(image))


def test_a_file_truncated_anywhere_is_refused(original: IntactDatabase, tmp_path: Path) -> None:
    length = len(original.image)
    lengths = {*range(0, length, 997), *range(0, length, PAGE_BYTES * 7), length - 1}
    for shorter in sorted(lengths):
        with pytest.raises(CorruptFile, match=r"damaged\.sqlite"):
            read(tmp_path, original.image[:shorter])


def test_pages_that_the_replay_restores_may_be_missing(tmp_path: Path) -> None:
    """This happens after a crash in a checkpoint that had written only the first page."""
    database = create(tmp_path, "one", PAGE_BYTES)
    genesis = Path(database.path).read_bytes()
    outcome = execute(database, statement("CREATE TABLE t(v)"), statement("INSERT INTO t VALUES(zeroblob(9000))"))
    assert outcome.batch is not None
    database.set_committed(outcome.position)
    assert database.checkpoint().complete
    database.close()
    whole = Path(database.path).read_bytes()
    torn = tmp_path / "torn.sqlite"
    torn.write_bytes(whole[:PAGE_BYTES] + genesis[PAGE_BYTES:])
    again = Database(str(torn), page_size=PAGE_BYTES, clock=ManualClock())
    again.inject_commit(outcome.batch)
    again.open_sql(readers=1)
    assert again.read(database_problems) == []
    again.close()


def test_without_checksums_most_flipped_bits_are_undetected(original: IntactDatabase, tmp_path: Path) -> None:
    random = Random(2)
    seen: Counter[str] = Counter()
    for _ in range(250):
        image = bytearray(original.image)
        image[random.randrange(100, len(image))] ^= 1 << random.randrange(8)
        try:
            rows, problems = read(tmp_path, bytes(image))
        except Fatal as error:
            assert "damaged.sqlite" in str(error)
            seen["refused by a read"] += 1
            continue
        right = "right" if rows == original.rows else "wrong"
        seen[f"{right}, {'noticed' if problems else 'silent'}"] += 1
    print(dict(seen))
    assert seen["refused by a read"]
    assert seen["wrong, noticed"] + seen["refused by a read"] < seen["wrong, silent"]


def test_with_checksums_every_flipped_bit_is_detected(original: IntactDatabase, tmp_path: Path) -> None:
    random = Random(3)
    assert read(tmp_path, original.image, original.sums) == (original.rows, [])
    for _ in range(250):
        image = bytearray(original.image)
        offset = random.randrange(100, len(image))
        image[offset] ^= 1 << random.randrange(8)
        with pytest.raises(DamagedPage) as found:
            read(tmp_path, bytes(image), original.sums)
        assert found.value.page == offset // PAGE_BYTES + 1


@pytest.mark.parametrize("page_bytes", [PAGE_BYTES, 4096])
def test_flipped_bits_in_long_values_are_detected(tmp_path: Path, page_bytes: int) -> None:
    """SQLite reads their pages without its cache, and only the needed part of the last page."""
    database = create(tmp_path, "one", page_bytes)
    blob = Random(4).randbytes(3 * page_bytes + 77)
    execute(database, statement("CREATE TABLE t(v)"), statement("INSERT INTO t VALUES(?)", [blob]))
    database.set_committed(database.position())
    assert database.checkpoint().complete
    known = array("I", database.checksums.checksums)
    database.close()
    path = Path(database.path)
    image = path.read_bytes()
    for at in (blob[:4], blob[1000:1004], blob[-4:]):
        damaged = bytearray(image)
        damaged[image.index(at)] ^= 1
        path.write_bytes(damaged)
        again = Database(str(path), page_size=page_bytes, checksums=PageChecksums(page_bytes, array("I", known)))
        with pytest.raises(DamagedPage):
            again.open_sql(readers=1)
            again.read(statement("SELECT v FROM t"))
        again.close()


def test_checksums_of_truncated_pages_are_also_dropped_on_disk() -> None:
    sums = PageChecksums(PAGE_BYTES, array("I", [1, 2, 3, 4, 5]))
    sums.truncate(2)
    sums.set_checksum(5, 6)
    assert sums.unsaved_pages == {3, 4, 5}
    assert list(sums.checksums) == [1, 2, 0, 0, 6]


def test_a_retained_open_error_keeps_no_connection_open(tmp_path: Path) -> None:
    whole = create(tmp_path, "one", PAGE_BYTES)
    # The schema has several pages, so a connection has opened the WAL when it reads the last.
    execute(whole, *[statement(f"CREATE TABLE {'t' * 90}{n}(a)") for n in range(8)])
    whole.set_committed(whole.position())
    assert whole.checkpoint().complete
    whole.close()
    path = Path(whole.path)
    image = path.read_bytes()
    schema_page = max(image.rindex(b"CREATE TABLE") // PAGE_BYTES, 1)
    damaged = bytearray(image)
    damaged[image.index(b"CREATE TABLE", schema_page * PAGE_BYTES)] ^= 1
    path.write_bytes(damaged)
    database = Database(
        str(path),
        page_size=PAGE_BYTES,
        clock=ManualClock(),
        checksums=PageChecksums(PAGE_BYTES, whole.checksums.checksums),
    )
    with pytest.raises(DamagedPage) as kept:
        database.open_sql(readers=2)
    database.close()
    path.write_bytes(image)
    again = Database(str(path), page_size=PAGE_BYTES, clock=ManualClock())
    again.open_sql(readers=2)
    again.close()
    assert kept.value.page == schema_page + 1


def test_swapped_pages_are_detected(original: IntactDatabase, tmp_path: Path) -> None:
    image = bytearray(original.image)
    one, other = slice(5 * PAGE_BYTES, 6 * PAGE_BYTES), slice(9 * PAGE_BYTES, 10 * PAGE_BYTES)
    image[one], image[other] = image[other], image[one]
    with pytest.raises(DamagedPage):
        read(tmp_path, bytes(image), original.sums)


def test_a_damaged_page_is_not_copied(original: IntactDatabase, tmp_path: Path) -> None:
    image = bytearray(original.image)
    image[-1] ^= 1
    path = tmp_path / "damaged.sqlite"
    path.write_bytes(image)
    known = PageChecksums(PAGE_BYTES, array("I", original.sums))
    database = Database(str(path), page_size=PAGE_BYTES, checksums=known)
    with pytest.raises(DamagedPage):
        database.copy_file(lambda _: None, 16 * PAGE_BYTES)
    database.close()


def test_no_delta_is_based_on_a_page_without_a_checksum(original: IntactDatabase, tmp_path: Path) -> None:
    """If that page were damaged, all members with the intact page would lose it."""
    rotten = bytearray(original.image)
    rotten[rotten.index(original.rows[100][2])] ^= 1
    databases = []
    for name, image in (("leader", bytes(rotten)), ("follower", original.image)):
        path = tmp_path / f"{name}.sqlite"
        path.write_bytes(image)
        databases.append(Database(str(path), page_size=PAGE_BYTES, clock=ManualClock()))
        databases[-1].open_sql(readers=1)
    replicate(databases[0], databases[1:], statement("UPDATE t SET k = 'new' WHERE id = 100"))
    assert databases[1].read(statement("SELECT k FROM t WHERE id = 100")) == [("new",)]
    for database in databases:
        database.close()

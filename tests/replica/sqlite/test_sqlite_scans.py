"""Reads of a large part of a database: their snapshot, and the checksums of their pages."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Any

import apsw
import pytest

from dqlite_py.errors import DamagedPage, ReadersBusy, ReadInterrupted
from dqlite_py.replica.sqlite.database import Database
from tests.kit.simulation.replicated import create, execute, statement

ROWS = 400
ALL = statement("SELECT id, v FROM t ORDER BY id")
LARGE = 1 << 30
LAST = statement("INSERT INTO t VALUES(?, 'the last row')", [LARGE])


@pytest.fixture
def database(tmp_path: Path) -> Iterator[Database]:
    made = create(tmp_path, "one", reader_cache_kib=64)
    execute(made, statement("CREATE TABLE t(id INTEGER PRIMARY KEY, v BLOB)"))
    write(made, Random(1), ROWS)
    execute(made, LAST)
    made.set_committed(made.position())
    save(made)
    yield made
    made.close()


def write(database: Database, random: Random, rows: int) -> None:
    jobs = [
        statement(
            "INSERT OR REPLACE INTO t VALUES(?, ?)",
            (random.randrange(2 * ROWS), random.randbytes(random.choice([9, 900, 9000]))),
        )
        for _ in range(rows)
    ]
    execute(database, *jobs)
    database.set_committed(database.position())


def save(database: Database) -> None:
    assert database.checkpoint().complete
    assert database.restart_wal()


def damage(database: Database) -> int:
    """Flip a bit in the last row, as a faulty disk would, and return its page number."""
    path = Path(database.path)
    at = path.read_bytes().rindex(b"the last row")
    with path.open("r+b") as file:
        file.seek(at)
        file.write(b"T")
    return at // database.page_size + 1


def test_a_scan_keeps_its_snapshot_during_writes_and_checkpoints(database: Database) -> None:
    before = database.read(ALL)

    def scan(session: apsw.Connection) -> list[Any]:
        rows = session.execute("SELECT id, v FROM t ORDER BY id")
        found = [next(rows)]
        write(database, Random(3), 100)
        assert not database.checkpoint().complete, "the file is being read"
        return [*found, *rows]

    assert database.read(scan) == before
    save(database)
    assert database.read(ALL) != before


def test_damage_between_two_scans_is_found_by_the_second(database: Database) -> None:
    assert database.read(ALL)[-1] == (LARGE, "the last row")
    page = damage(database)
    with pytest.raises(DamagedPage) as raised:
        database.read(ALL)
    assert raised.value.page == page


def test_pages_truncated_from_the_open_file_are_not_read_as_zeros(database: Database) -> None:
    value = Random(4).randbytes(1 << 20)
    execute(database, statement("INSERT INTO t VALUES(-1, ?)", [value]))
    database.set_committed(database.position())
    save(database)
    os.truncate(database.path, database.size_bytes - database.page_size)
    with pytest.raises(DamagedPage):
        database.read(statement("SELECT v FROM t WHERE id = -1"))
    with pytest.raises(DamagedPage):
        database.copy_file(lambda _chunk: None, 1 << 16)


def test_the_file_is_not_closed_during_a_scan(database: Database) -> None:
    def scan(session: apsw.Connection) -> list[Any]:
        rows = session.execute("SELECT id, v FROM t ORDER BY id")
        next(rows)
        with pytest.raises(ReadersBusy):
            database.close()
        return list(rows)

    with pytest.raises(ReadInterrupted):
        database.read(scan)

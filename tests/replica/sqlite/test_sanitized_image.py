"""A sanitized image of files that SQLite wrote without ``secure_delete``, as in an older database."""

from __future__ import annotations

import re
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any

import apsw
import pytest

from dqlite_py.errors import CopyAborted, CopyRefused
from dqlite_py.replica.sqlite.sanitized_image import SanitizedImage
from dqlite_py.sql.engine.reindex import VERSION_STAMP_PREFIX

MARK = re.compile(rb"<\d{6}>")
ROWS = "SELECT rowid, note FROM t ORDER BY rowid"
SCHEMA = """CREATE TABLE _dqlite_requests(key PRIMARY KEY, response);
    CREATE TABLE t(note COLLATE own); CREATE INDEX i ON t(note, own(note))"""


class CountingFile:
    """Stands for a ``FrozenFile``."""

    def __init__(self, data: bytes, page_size: int) -> None:
        self.data, self.page_size, self.page_count = data, page_size, len(data) // page_size
        self.read_bytes, self.max_read_bytes = 0, 1 << 40

    def pread(self, length: int, offset: int) -> bytes:
        self.read_bytes += length
        if self.read_bytes > self.max_read_bytes:
            raise CopyRefused
        return self.data[offset : offset + length]


def connect(path: Path) -> apsw.Connection:
    """Open a file with a function and a collation that the server lacks."""
    connection = apsw.Connection(str(path))
    connection.create_collation("own", lambda left, right: (left > right) - (left < right))
    connection.create_scalar_function("own", len, 1, deterministic=True)
    return connection


def used_file(path: Path, page_size: int, random: Random) -> Any:
    with closing(connect(path)) as connection:
        settings = f"page_size={page_size}", "auto_vacuum=2", "secure_delete=OFF", "synchronous=0", "journal_mode=WAL"
        for setting in settings:
            connection.execute(f"PRAGMA {setting}").fetchall()
        connection.execute(f"BEGIN; {SCHEMA}")
        for number in range(0, 400, 2):
            note, response = (
                f"<{number + n:06}>" * random.randint(1, random.choice((3, page_size // 3))) for n in (0, 1)
            )
            rowid = random.randrange(-40, 40) << random.choice((0, 56))
            connection.execute("REPLACE INTO t(rowid, note) VALUES (?, ?)", (rowid, note))
            connection.execute("REPLACE INTO _dqlite_requests VALUES (?, ?)", (number % 50, response))
        connection.execute("DELETE FROM t WHERE rowid % 3 = 0; COMMIT")
    return CountingFile(path.read_bytes(), page_size)


def sanitized(file: Any) -> bytes:
    image, step = SanitizedImage(file), 3 * file.page_size
    return b"".join(image.pread(step, offset) for offset in range(0, image.size(), step))


@pytest.mark.parametrize("page_size", [512, 4096, pytest.param(65536, marks=pytest.mark.extended)])
@pytest.mark.parametrize("seed", [0, 1])
def test_only_live_rows_remain_and_the_cost_is_linear(seed: int, page_size: int, tmp_path: Path) -> None:
    file = used_file(tmp_path / "used.db", page_size, Random(seed))
    data = sanitized(file)
    (tmp_path / "copy.db").write_bytes(data)
    with closing(connect(tmp_path / "used.db")) as used, closing(connect(tmp_path / "copy.db")) as copy:
        rows = used.execute(ROWS).fetchall()
        assert copy.execute(ROWS).fetchall() == rows
        assert (copy.pragma("integrity_check"), copy.pragma("journal_mode")) == ("ok", "wal")
    assert set(MARK.findall(data)) == {note[:8].encode() for _, note in rows} < set(MARK.findall(file.data))
    assert b"_dqlite_" not in data
    assert file.read_bytes <= 3 * len(file.data)


def test_the_version_stamp_remains_because_a_restore_needs_it(tmp_path: Path) -> None:
    path, stamp = tmp_path / "used.db", f"{VERSION_STAMP_PREFIX}3.50.4"
    with closing(connect(path)) as connection:
        connection.execute(f'PRAGMA page_size=512; PRAGMA auto_vacuum=2; {SCHEMA}; CREATE TABLE "{stamp}"(empty)')
    path.write_bytes(sanitized(CountingFile(path.read_bytes(), 512)))
    with closing(connect(path)) as copy:
        assert copy.execute("SELECT name FROM sqlite_schema WHERE name GLOB '_dqlite_*'").fetchall() == [(stamp,)]


def test_a_full_disk_is_reported_as_such_at_any_step(tmp_path: Path) -> None:
    file = used_file(tmp_path / "used.db", 512, Random(0))
    sanitized(file)
    for max_read_bytes in range(0, file.read_bytes, 8 * 512):
        file.read_bytes, file.max_read_bytes = 0, max_read_bytes
        with pytest.raises(CopyRefused):
            sanitized(file)


def test_a_cycle_in_the_freelist_aborts_the_copy(tmp_path: Path) -> None:
    data = bytearray(sanitized(used_file(tmp_path / "used.db", 512, Random(0))))
    trunk_offset = (int.from_bytes(data[32:36], "big") - 1) * 512
    data[trunk_offset : trunk_offset + 4] = data[32:36]
    with pytest.raises(CopyAborted):
        sanitized(CountingFile(bytes(data), 512))

"""The elements that the ``rewind`` workload has written, as found in a snapshot file."""

from __future__ import annotations

import sqlite3
import zipfile
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from jepsen.checkers.rewind import to_ranges

DATABASE = "rewind"
PREFIX = b"rewind/"
BULK_ROWS = 50  # that each large transaction rewrites


def read_elements(path: Path) -> dict[str, Any]:
    """Return the elements of a snapshot, read with ``sqlite3``, and any damage found in it."""
    with TemporaryDirectory(prefix="jepsen-snapshot-") as scratch, zipfile.ZipFile(path) as archive:
        archive.extractall(scratch)
        return _elements_in(Path(scratch))


def _elements_in(directory: Path) -> dict[str, Any]:
    elements: list[int] = []
    damage: list[str] = []
    readers = {"etcd.sqlite": _keys_in, f"sql/{DATABASE}.sqlite": _rows_in}
    for name, read in readers.items():
        if not (directory / name).exists():  # a moment before the database was created
            continue
        try:
            with closing(sqlite3.connect(directory / name)) as connection:
                checked = connection.execute("PRAGMA integrity_check").fetchall()
                damage += [f"{name}: {text}" for (text,) in checked if text != "ok"]
                elements += read(connection)
        except sqlite3.DatabaseError as error:
            damage.append(f"{name}: {error}")
    if len(set(elements)) < len(elements):
        damage.append("an element appears twice")
    return {"elements": to_ranges(set(elements)), "damage": damage}


def _keys_in(connection: sqlite3.Connection) -> list[int]:
    if not _has_table(connection, "revisions"):
        return []
    keys = [key for (key,) in connection.execute("SELECT key FROM revisions")]
    return [int(key.removeprefix(PREFIX)) for key in keys if key.startswith(PREFIX)]


def _rows_in(connection: sqlite3.Connection) -> list[int]:
    """Return the elements; raises DatabaseError if a large transaction is there only in part."""
    if not _has_table(connection, "element"):
        return []
    rows = connection.execute("SELECT id, is_large FROM element ORDER BY position").fetchall()
    last_large = next((element for element, is_large in reversed(rows) if is_large), None)
    marks = connection.execute("SELECT mark, count(*) FROM bulk GROUP BY mark").fetchall()
    if marks != [(last_large, BULK_ROWS)]:
        raise sqlite3.DatabaseError(f"transaction {last_large} is torn: the marks are {marks}")
    return [element for element, _ in rows]


def _has_table(connection: sqlite3.Connection, name: str) -> bool:
    return bool(connection.execute("SELECT 1 FROM sqlite_master WHERE name = ?", [name]).fetchall())

"""Import and export of k3s's ``state.db``, the SQLite file that holds kine's table.

The import works while k3s is using the file.
"""

from __future__ import annotations

import os
import zipfile
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from typing import Any, Final
from urllib.parse import quote

import apsw

from dqlite_py.admin.transfer import etcd_file, keyspace, kine
from dqlite_py.admin.transfer.keyspace import ProgressCallback, TransferRefused
from dqlite_py.admin.transfer.kine import REVISIONS_QUERY, ExportedRow, KineRow, require_known_columns
from dqlite_py.backup.storage import files as storage
from dqlite_py.replica.core.free_space import NO_SPACE_ERRNOS

# Names are bytes in etcd, but early kine versions used a column type that turns digits into
# numbers. A row that was edited by hand may have a text value, or NULL where kine writes 0.
_READ: Final = """SELECT id, CAST(name AS BLOB), IFNULL(created, 0), IFNULL(deleted, 0),
    IFNULL(create_revision, 0), IFNULL(prev_revision, 0), IFNULL(lease, 0), CAST(value AS BLOB)
    FROM kine ORDER BY id"""
_STORED: Final = """SELECT id, CAST(name AS BLOB), created, deleted, create_revision, prev_revision,
    lease, value, old_value FROM kine WHERE id=?"""
_CHUNK_BYTES: Final = 1 << 20
CREATE_TABLE_SQL: Final = """CREATE TABLE kine(
    id INTEGER PRIMARY KEY AUTOINCREMENT,
    name TEXT,
    created INTEGER,
    deleted INTEGER,
    create_revision INTEGER,
    prev_revision INTEGER,
    lease INTEGER,
    value BLOB,
    old_value BLOB)"""
# kine recognizes existing indexes by these names.
INDEXES: Final = (
    "INDEX kine_name_index ON kine (name)",
    "INDEX kine_name_id_index ON kine (name, id)",
    "INDEX kine_id_deleted_index ON kine (id, deleted)",
    "INDEX kine_prev_revision_index ON kine (prev_revision)",
    "UNIQUE INDEX kine_name_prev_revision_uindex ON kine (name, prev_revision)",
    """INDEX kine_id_compact_rev_key_with_prev_revision_index ON kine (id, name, prev_revision)
        WHERE name != 'compact_rev_key' AND prev_revision != 0""",
)
_INSERT: Final = "INSERT INTO kine VALUES(?, CAST(? AS TEXT), ?, ?, ?, ?, ?, ?, ?)"


class SqliteKineTable:
    """kine's table in an open SQLite file, read within one transaction for a consistent view."""

    def __init__(self, name: str, connection: apsw.Connection) -> None:
        """Check the columns of kine's table, and read its row count and revision numbers.

        Raises TransferRefused if the table is missing or the file is damaged.
        """
        self.name = name
        self._connection = connection
        connection.execute("BEGIN")
        tables = {row[0] for row in connection.execute("SELECT name FROM sqlite_schema")}
        if "kine" not in tables:
            raise TransferRefused(reason=_without_table(name, tables))
        columns = [row[1] for row in connection.execute("PRAGMA table_info(kine)")]
        require_known_columns(name, columns)
        damage = [row[0] for row in connection.execute("PRAGMA quick_check(1)")]
        if damage != ["ok"]:
            raise TransferRefused(reason=f"{name} is damaged: {damage[0]}")
        count, revision, compact_revision = next(connection.execute(REVISIONS_QUERY))
        self.row_count: int = count
        self.revision: int = revision or 0
        self.compact_revision: int = compact_revision or 0

    def read(self) -> Iterator[KineRow]:
        """Yield the rows in order of id."""
        with translate_errors(self.name):
            yield from map(KineRow._make, self._connection.execute(_READ))


def _without_table(name: str, tables: set[str]) -> str:
    if "key_value" in tables:
        return f"{name} was written by k3s before 0.10: start a later k3s on it once, then retry"
    return f"{name} is not a k3s datastore: it has no table kine"


@contextmanager
def open_table(path: str, directory: str) -> Iterator[SqliteKineTable]:
    """Yield a reader for kine's table in a SQLite file, without modifying the file.

    A file that k3s has open is read in one transaction, which blocks no writer. Any other file is
    first copied into ``directory``, because opening the original could make SQLite create WAL files
    or run crash recovery on it. Raises TransferRefused.
    """
    if os.path.isfile(os.path.join(path, "cluster.yaml")):
        raise TransferRefused(reason=f"{path} is a data directory of dqlite: use `dqlite-py import dqlite {path}`")
    in_use = os.path.exists(f"{path}-shm")
    with translate_errors(path):
        source = f"file:{quote(path)}?mode=ro" if in_use else copy_database(path, directory)
        flags = apsw.SQLITE_OPEN_READONLY if in_use else apsw.SQLITE_OPEN_READWRITE
        connection = apsw.Connection(source, flags=flags | apsw.SQLITE_OPEN_URI)
    with closing(connection):
        with translate_errors(path):
            table = SqliteKineTable(path, connection)
        yield table


@contextmanager
def translate_errors(path: str) -> Iterator[None]:
    """Convert errors from reading a SQLite file to TransferRefused with a one-line reason."""
    try:
        yield
    except apsw.FullError:
        raise  # concerns the copy, not the source
    except apsw.NotADBError as error:
        why = f"{path} is not a SQLite database"
        if etcd_file.is_snapshot(path):
            why += ", but an etcd snapshot: use `dqlite-py import etcd`"
        elif zipfile.is_zipfile(path):
            why += ", but a ZIP file. A dqlite-py snapshot needs no import: use `dqlite-py server --restore FILE`"
        raise TransferRefused(reason=why) from error
    except apsw.CorruptError as error:
        raise TransferRefused(reason=f"{path} is damaged: {error}") from error
    except apsw.Error as error:
        raise TransferRefused(reason=f"cannot read {path}: {error}") from error
    except OSError as error:
        if error.errno in NO_SPACE_ERRNOS:
            raise
        raise TransferRefused(reason=f"cannot read {path}: {error.strerror}") from error


def copy_database(path: str, directory: str) -> str:
    """Copy a database with its WAL and journal into ``directory``, and return the copy's path."""
    copy = os.path.join(directory, "state.db")
    before = os.stat(path)
    for ending in ("", "-wal", "-journal"):
        if not ending or os.path.exists(path + ending):
            with open(path + ending, "rb") as source, open(copy + ending, "wb") as target:
                storage.write_with_periodic_sync(target, iter(partial(source.read, _CHUNK_BYTES), b""))
    after = os.stat(path)
    if (after.st_size, after.st_mtime_ns) != (before.st_size, before.st_mtime_ns):
        raise TransferRefused(reason=f"{path} was modified while it was being read: retry")
    return copy


def export_keyspace(session: apsw.Connection, directory: str, path: str, on_progress: ProgressCallback) -> int:
    """Export the etcd keys in ``session`` as a new ``state.db`` for k3s at ``path``.

    The file is verified by reading it back. Return the number of rows in its table.
    """
    compact_revision = kine.split_multi_key_revisions(session)
    unfinished = os.path.join(directory, "state.db")
    with closing(apsw.Connection(unfinished)) as connection:
        on_progress = keyspace.progress_callback_with_fsync(unfinished, on_progress)
        count = _write(connection, lambda: kine.export_rows(session, compact_revision), on_progress)
    keyspace.fsync_and_rename_output(unfinished, path)
    return count


def _write(
    connection: apsw.Connection, rows: Callable[[], Iterator[ExportedRow]], on_progress: ProgressCallback
) -> int:
    def bindings() -> Iterator[tuple[Any, ...]]:
        for row, old_value in rows():
            on_progress(1)
            yield (*row, old_value)

    connection.execute("PRAGMA synchronous=OFF")  # the file is synced once it is complete
    with connection:
        connection.execute(CREATE_TABLE_SQL)
        connection.executemany(_INSERT, bindings())
        for index in INDEXES:
            connection.execute(f"CREATE {index}")
    count = 0
    for row, old_value in rows():
        stored = next(connection.execute(_STORED, (row.id,)), None)
        if stored != (*row, old_value):
            raise TransferRefused(reason=f"verification failed: revision {row.id} differs from the source; retry")
        on_progress(1)
        count += 1
    return count

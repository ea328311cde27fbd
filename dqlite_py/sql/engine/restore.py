"""Conversion of an uploaded SQLite file into pages that can replace a replicated database.

A damaged page would reach every member with a valid checksum, so the upload is checked thoroughly
before any of it is replicated. It is then rebuilt with the settings that all replicated databases
share: their page size, UTF-8 and incremental vacuum. All of this happens in temporary files, and
any failure fails only the restore, never the server.

The rows of a table are never recomputed. The program that wrote the file may have had its own version
of any function or collation, so an index that uses one is copied as it is, even if it does not match
its table under the server's.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from itertools import chain, islice
from typing import Final

import apsw

from dqlite_py.lib import sqltext
from dqlite_py.lib.sqltext import quote_identifier
from dqlite_py.lib.sqltext.lexer import tokenize
from dqlite_py.lib.sqltext.server_objects import SERVER_TABLE_PREFIX, is_server_object
from dqlite_py.replica.sqlite.extensions import NO_EXTENSIONS, Extensions
from dqlite_py.replica.sqlite.integrity import table_problems
from dqlite_py.replica.sqlite.scratch_vfs import ScratchFiles, ScratchVFS
from dqlite_py.replica.sqlite.statement_errors import StatementError
from dqlite_py.replica.sqlite.supervisor import STATEMENT_SUPERVISOR, StatementDeadline, SupervisedStatement
from dqlite_py.sql.engine import btrees, reindex
from dqlite_py.sql.engine.authorizer import Authorizer
from dqlite_py.sql.engine.btrees import BTree, Connection, SchemaRow
from dqlite_py.sql.engine.connection_limits import schema_text_bytes
from dqlite_py.sql.engine.reserved_names import ReservedNames
from dqlite_py.vfs.file_header import DATABASE_HEADER_BYTES, PAGE_SIZES, SQLITE_MAGIC, page_count_from_header

SQLITE_BUSY: Final = apsw.SQLITE_BUSY
UPLOAD_FILE: Final = "upload"  # the file that the caller provides
PREPARED_FILE: Final = "prepared"  # the file that ``prepare`` builds from it

# Fields of the database header. Source: SQLite database file format, section 1.3.
_PAGE_SIZE, _JOURNAL_FORMAT, _CHANGE_COUNTER = slice(16, 18), slice(18, 20), slice(24, 28)
_SCHEMA_FORMAT, _USER_VERSION, _APPLICATION_ID = slice(44, 48), slice(60, 64), slice(68, 72)
_COUNT_VALID_FOR: Final = slice(92, 96)
_WAL, _ROLLBACK_JOURNAL = b"\2\2", b"\1\1"

_PROGRESS_STEPS: Final = 20_000
_COPIED_ROWS: Final = 16  # at a time; a stored response has up to 1 MiB
# PRAGMA integrity_check reports these for rows that violate a constraint, which is not damage.
_VIOLATIONS: Final = (
    "NULL value in ", "NUMERIC value in ", "TEXT value in ", "non-",
    "CHECK constraint failed",
)  # fmt: skip
_STRUCTURAL: Final = "*** in database main ***"  # starts SQLite's report of damaged b-trees
_FTS5_INDEX_TABLES: Final = {
    "_data": "(id INTEGER PRIMARY KEY, block BLOB)",
    "_idx": "(segid, term, pgno, PRIMARY KEY(segid, term)) WITHOUT ROWID",
}
_TOO_EXPENSIVE: Final = "checking it took too much time or memory"
_SALVAGE: Final = "Use another backup, or salvage the file with `.recover` in sqlite3"
_REMOVE: Final = "Drop the affected index or constraint from a copy of the file"
_SERVER_OBJECTS: Final = f"""SELECT type, name, sql FROM sqlite_schema
    WHERE tbl_name GLOB '{SERVER_TABLE_PREFIX}*'
    AND tbl_name NOT GLOB '{reindex.VERSION_STAMP_PREFIX}*'
    AND sql NOT NULL ORDER BY type <> 'table'"""  # noqa: S608


def restore_error(code: int, reason: str, remedy: str = "") -> StatementError:
    """Return the error for a restore that failed without changing the database."""
    message = f"cannot restore the file: {reason}. The database is unchanged"
    if remedy:
        message += f". {remedy}"
    return StatementError(code=code, message=message, statement=0, offset=-1)


def _damaged(detail: str) -> StatementError:
    detail = " ".join(detail.removeprefix(_STRUCTURAL).split("\n", 2)[:2]).strip()
    return restore_error(apsw.SQLITE_CORRUPT, f"it is damaged ({detail})", _SALVAGE)


@contextmanager
def as_restore_errors() -> Iterator[None]:
    """Convert any failure while working on a restore's temporary files into a StatementError."""
    try:
        yield
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EMFILE, errno.ENFILE):
            raise restore_error(apsw.SQLITE_FULL, "the leader's disk is full") from error
        raise restore_error(apsw.SQLITE_IOERR, f"the leader's disk failed ({error})") from error
    except apsw.InterruptError as error:
        raise restore_error(apsw.SQLITE_INTERRUPT, _TOO_EXPENSIVE) from error
    except (apsw.CorruptError, apsw.NotADBError) as error:
        if "malformed database schema" in str(error):
            reason = f"the server cannot load its schema ({error})"
            raise restore_error(apsw.SQLITE_CORRUPT, reason, _REMOVE) from error
        raise _damaged(str(error)) from error
    except apsw.Error as error:
        raise restore_error(getattr(error, "result", apsw.SQLITE_ERROR), str(error)) from error
    except UnicodeError as error:
        reason = "its schema, or a UTF-16 value, contains text that is not valid Unicode"
        raise restore_error(apsw.SQLITE_ERROR, reason, "Correct that text in a copy of the file") from error
    except MemoryError as error:
        raise restore_error(apsw.SQLITE_NOMEM, "the leader is out of memory") from error


class RestoreImage:
    """The two temporary files of one restore: the uploaded database and its rebuilt copy.

    The methods block and must not run concurrently.
    """

    def __init__(
        self,
        files: ScratchFiles,
        is_over: Callable[[], bool],
        deadline: StatementDeadline | None = None,
        extensions: Extensions = NO_EXTENSIONS,
    ) -> None:
        """Set up a restore that works on the temporary ``files``.

        The work is interrupted when ``is_over`` returns True or ``deadline`` passes.
        """
        self._deadline, self._extensions = deadline, extensions
        self._files = files
        self._is_over = is_over

    # --- before the restore holds the write lock --------------------------------------------------
    def prepare(self, page_size: int) -> int:
        """Check the uploaded database, and rebuild it with ``page_size`` as PREPARED_FILE.

        Any internal ``_dqlite_`` tables in the upload are left out. The upload is then deleted.
        Returns the size of the new file in bytes. Raises StatementError.
        """
        for mismatch in self._extensions.mismatches():
            if mismatch.name not in self._extensions.versions:  # its members might find the schema malformed
                reason = f"the leader lacks the extension {mismatch.description}"
                raise restore_error(apsw.SQLITE_ERROR, reason, "Start all servers with the same --sql-extension")
        with as_restore_errors():
            header = self._check_header()
            with self._connect(UPLOAD_FILE) as source:
                _require_small_schema(schema_text_bytes(source))
                all_rows = btrees.schema_rows(source)
                all_trees = btrees.describe_btrees(source, all_rows)
                rows = [row for row in all_rows if not is_server_object(row.table)]
                trees = [tree for tree in all_trees if not is_server_object(tree.schema_row.table)]
                _check_fts5_tables(rows)
                is_utf8 = source.pragma("encoding") == "UTF-8"
                _require_schema_within_limits(source)
                unverified = _check_tables(source, trees)
                rebuilt = _indexes_to_rebuild(source, trees, unverified, is_utf8=is_utf8)
                btrees.write_schema(source, btrees.placeholder_schema_rows(all_trees))
                _check_btrees(source, trees, unverified)
                btrees.write_schema(source, btrees.placeholder_schema_rows(trees))
                if is_utf8:
                    self._copy_cells(source, page_size)
                else:
                    self._transcode(source, page_size, trees)
            self._files.remove(UPLOAD_FILE)
            self._copy_header_fields(header)
            with self._connect(PREPARED_FILE) as target:
                btrees.write_schema(target, btrees.schema_rows_with_new_root_pages(target, rows, trees))
                _require_schema_within_limits(target)
                _rebuild_indexes(target, rebuilt, all_rows)
            return self._size_bytes()

    def _check_header(self) -> bytes:
        """Return the header of the uploaded file, after checking that it is a complete database.

        Raises StatementError if the file is not a database or is truncated. SQLite itself would not
        notice a truncated page, and would read the missing end as zeros. Returns ``b""`` for an
        empty file.
        """
        with closing(self._files.open(UPLOAD_FILE)) as file:
            size_bytes, header = file.size(), file.pread(DATABASE_HEADER_BYTES, 0)
            if not size_bytes:
                return b""
            stored = int.from_bytes(header[_PAGE_SIZE], "big")
            page_size = 65536 if stored == 1 else stored
            if not header.startswith(SQLITE_MAGIC) or page_size not in PAGE_SIZES:
                raise restore_error(apsw.SQLITE_NOTADB, "it is not a SQLite database")
            page_count = page_count_from_header(header)
            if not page_count or header[_CHANGE_COUNTER] != header[_COUNT_VALID_FOR]:
                page_count = -(-size_bytes // page_size)  # written by SQLite before 3.7.0
            if size_bytes < page_count * page_size:
                detail = f"{size_bytes} of {page_count * page_size} bytes"
                raise restore_error(apsw.SQLITE_CORRUPT, f"it is truncated ({detail})", _SALVAGE)
            if header[_JOURNAL_FORMAT] == _WAL:  # an upload comes without a -wal file
                file.pwrite(_ROLLBACK_JOURNAL, _JOURNAL_FORMAT.start)
        return header

    def _copy_cells(self, source: Connection, page_size: int) -> None:
        """Copy the uploaded database to a new file with VACUUM INTO, without decoding any record."""
        source.execute(f"PRAGMA page_size={page_size}; PRAGMA auto_vacuum=INCREMENTAL")
        source.execute(f"VACUUM INTO 'file:{PREPARED_FILE}?reserve=0'")

    def _transcode(self, source: Connection, page_size: int, trees: Sequence[BTree]) -> None:
        """Copy all tables of an uploaded UTF-16 database to a new UTF-8 file.

        Indexes are left empty and must be rebuilt, because the encoding changes their sort order.
        """
        with self._connect(PREPARED_FILE) as target, _converting():
            target.execute(f"PRAGMA page_size={page_size}; PRAGMA auto_vacuum=INCREMENTAL; BEGIN")
            for tree in trees:
                target.execute(tree.create_sql_for_writing())
                if tree.schema_row.kind == "table":
                    btrees.copy_records(source, target, tree)
            target.execute("COMMIT")

    def _copy_header_fields(self, header: bytes) -> None:
        """Copy user_version, application_id and the schema format to the rebuilt file's header.

        ``header`` comes from the uploaded file. The schema format must be preserved because formats
        before 4 ignore DESC in indexes.
        """
        with closing(self._files.open(PREPARED_FILE)) as file:
            for where in (_USER_VERSION, _APPLICATION_ID, _SCHEMA_FORMAT):
                if any(header[where]):
                    file.pwrite(header[where], where.start)

    # --- while the restore holds the write lock ---------------------------------------------------
    def copy_server_tables(self, session: Connection) -> int:
        """Copy the live database's internal ``_dqlite_`` tables into the file being restored.

        This preserves the clients' idempotency keys and the log of row changes, to which a record
        of the restore is appended. ``session`` is the writer connection of the live database.
        Returns the file's size in bytes. Raises StatementError, or apsw.Error if ``session`` fails.
        """
        objects = [row for row in session.execute(_SERVER_OBJECTS).fetchall() if is_server_object(row[1])]
        old_log = Authorizer.for_connection(session).begin_change_log(session)
        with self._connect(PREPARED_FILE) as target:
            _require_no_new_reserved_names(target, session)
            with as_restore_errors():
                target.execute("BEGIN")
                for sql in (sql for kind, _, sql in objects if kind != "trigger"):
                    target.execute(sql)
            for kind, name, _ in objects:
                if kind == "table":
                    _copy_rows(session, target, name)
            with as_restore_errors():
                for sql in (sql for kind, _, sql in objects if kind == "trigger"):
                    target.execute(sql)  # only now: it must not fire for the copied rows
                if (
                    old_log is not None
                    and (log := Authorizer.for_connection(target).begin_change_log(target)) is not None
                ):
                    log.record_restore(old_log)
                target.execute("COMMIT")
                return self._size_bytes()

    def read_chunks(self, chunk_bytes: int) -> Iterator[bytes]:
        """Yield the content of the rebuilt database file in chunks. Raises StatementError."""
        with as_restore_errors(), closing(self._files.open(PREPARED_FILE)) as file:
            for offset in range(0, file.size(), chunk_bytes):
                yield file.pread(chunk_bytes, offset)

    def _size_bytes(self) -> int:
        with closing(self._files.open(PREPARED_FILE)) as file:
            return file.size()

    @contextmanager
    def _connect(self, name: str) -> Iterator[Connection]:
        """Open a temporary file with the same functions and limits as a member's connection."""
        vfs = ScratchVFS(self._files)
        flags = apsw.SQLITE_OPEN_READWRITE | apsw.SQLITE_OPEN_CREATE | apsw.SQLITE_OPEN_URI
        connection = execution = None
        try:
            with as_restore_errors():
                connection = apsw.Connection(name, flags=flags, vfs=vfs.vfs_name)
                connection.config(apsw.SQLITE_DBCONFIG_TRUSTED_SCHEMA, 0)
                self._extensions.load_into(connection)
                Authorizer.for_connection(connection)
            with STATEMENT_SUPERVISOR.supervise(connection, self._deadline) as execution:
                with as_restore_errors():
                    connection.set_progress_handler(partial(self._should_stop, execution), _PROGRESS_STEPS)
                    for setting in ("journal_mode=OFF", "ignore_check_constraints=1", "temp_store=1"):
                        connection.execute(f"PRAGMA {setting}").fetchall()
                yield connection
        finally:
            if connection is not None:
                connection.close(True)
            vfs.unregister()
            # A stop can appear as any error, or as a check that SQLite could not complete.
            if execution is not None and execution.stop_reason is not None:
                raise restore_error(apsw.SQLITE_INTERRUPT, _TOO_EXPENSIVE)

    def _should_stop(self, execution: SupervisedStatement) -> bool:
        return self._is_over() or STATEMENT_SUPERVISOR.must_stop(execution)


def _require_schema_within_limits(connection: Connection) -> None:
    """Raise StatementError if the schema of an uploaded database is too large or too deeply nested."""
    guard = Authorizer.for_connection(connection)
    guard.limits.refresh_schema(guard.schema_hash())
    if guard.limits.too_deep_objects:
        reason = "its views, triggers or generated columns are nested too deeply"
        raise restore_error(apsw.SQLITE_TOOBIG, reason)
    _require_small_schema(guard.limits.schema_bytes())


def _require_small_schema(size_bytes: int) -> None:
    if size_bytes > STATEMENT_SUPERVISOR.max_schema_bytes:
        limit_mib = STATEMENT_SUPERVISOR.max_schema_bytes >> 20
        reason = f"its schema takes more than {limit_mib} MiB of memory"
        raise restore_error(apsw.SQLITE_TOOBIG, reason, "Raise --sql-memory-limit")


def _require_no_new_reserved_names(target: Connection, session: Connection) -> None:
    """Raise StatementError if the file uses a reserved name, unless the live database does so too.

    A database that already has such an object can therefore be restored from its backups.
    """
    with as_restore_errors():
        misuses = ReservedNames(target).misuses
    if added := misuses - ReservedNames(session).misuses:
        reason = f"it has {min(added)}, but {SERVER_TABLE_PREFIX} is a reserved prefix"
        raise restore_error(apsw.SQLITE_AUTH, reason, "Rename or drop that object in a copy of the file")


def _words(sql: str | None) -> list[str]:
    return tokenize((sql or "").lower())


def _check_fts5_tables(rows: Sequence[SchemaRow]) -> None:
    """Refuse an FTS5 table whose index tables are missing or altered.

    FTS5 reports that as SQLITE_CORRUPT, which a member cannot distinguish from a damaged file. All
    other damage to a virtual table only fails the statements that use it.
    """
    definitions: dict[str, list[list[str]]] = {}  # of a table, its indexes and its triggers
    for row in rows:
        definitions.setdefault(sqltext.fold_case(row.table), []).append(_words(row.sql))
    for row in rows:
        words = [] if row.root_page else _words(row.sql)
        if words[1:2] != ["virtual"] or words[words.index("using") + 1].strip("'\"`[]") != "fts5":
            continue
        for suffix, columns in _FTS5_INDEX_TABLES.items():
            shadow_definitions = definitions.get(sqltext.fold_case(row.name) + suffix, [])
            if [definition[3:] for definition in shadow_definitions] != [_words(columns)]:
                raise _damaged(f"the shadow table {row.name}{suffix} is missing or altered")


def _check_tables(source: Connection, trees: Sequence[BTree]) -> set[str]:
    """Run SQLite's integrity check on each table and its indexes. Raises StatementError if the file is damaged.

    Returns the tables, in lower case, whose indexes SQLite could not check, or that differ from their
    indexes in a way that another function, collation or SQLite version can explain.
    """
    unverified = set()
    version_dependent = {index.name for index in reindex.version_dependent_indexes(source)}
    for table in (tree.schema_row.name for tree in trees if tree.schema_row.kind == "table"):
        problems = table_problems(source, table)
        mismatches = [problem for problem in problems or () if not problem.startswith(_VIOLATIONS)]
        for problem in mismatches:
            tree = next((tree for tree in trees if reindex.is_about(problem, tree.schema_row.name)), None)
            if tree is None or not (tree.schema_row.name in version_dependent or _has_callees(source, tree)):
                raise _damaged(problem)
        if problems is None or mismatches or len(problems) >= reindex.MAX_PROBLEMS:
            unverified.add(sqltext.fold_case(table))
    return unverified


def _has_callees(source: Connection, tree: BTree) -> bool:
    """Return whether the keys of a b-tree may depend on a function, or on a collation other than BINARY."""
    if tree.schema_row.kind == "table":
        return not all(order.upper().startswith('COLLATE "BINARY"') for order in tree.key_ordering)
    try:
        return bool(reindex.index_callees(source, tree.schema_row.name))
    except apsw.SQLError:
        return True  # the server lacks it


def _indexes_to_rebuild(
    source: Connection, trees: Sequence[BTree], unverified: set[str], *, is_utf8: bool
) -> list[str]:
    """Return the indexes that must be rebuilt, and whose entries no function of the file's program can have changed.

    Raises StatementError for a UTF-16 file with any other index, because the encoding changes the sort order.
    """
    names = []
    for tree in trees:
        row = tree.schema_row
        is_verified = sqltext.fold_case(row.table) not in unverified
        if not is_verified and _has_callees(source, tree):
            if not is_utf8:
                reason = (
                    f"it must be converted from UTF-16, but {row.kind} {row.name} needs a collation or function "
                    "that the server lacks or may define differently"
                )
                raise restore_error(apsw.SQLITE_ERROR, reason, _REMOVE)
        elif row.kind == "index" and not (is_verified and is_utf8):
            names.append(row.name)
    return names


def _check_btrees(source: Connection, trees: Sequence[BTree], unverified: set[str]) -> None:
    """Check the b-tree structure of the whole uploaded file. Raises StatementError if damaged.

    The schema must declare each b-tree as a plain placeholder table (see ``btrees``). This also
    looks for records on which a query would fail with SQLITE_CORRUPT: SQLite's integrity check
    misses empty records, and it has not confirmed the indexes of the tables in ``unverified``.
    """
    # Structural problems are reported first. Any other is about the key of a placeholder.
    ((problem,),) = source.execute("PRAGMA quick_check(1)").fetchall()
    if problem.startswith(_STRUCTURAL):
        raise _damaged(problem)
    tables = {sqltext.fold_case(tree.schema_row.name): tree for tree in trees if tree.schema_row.kind == "table"}
    for tree in trees:
        table = tables.get(sqltext.fold_case(tree.schema_row.table))
        if table is None:
            raise _damaged(f"{tree.schema_row.name} belongs to a table that does not exist")
        must_scan = tree is table or sqltext.fold_case(table.schema_row.name) in unverified
        if must_scan and btrees.has_bad_record(source, tree, table):
            raise _damaged(f"{tree.schema_row.kind} {tree.schema_row.name} has an invalid record")


@contextmanager
def _converting() -> Iterator[None]:
    try:
        yield
    except (apsw.SQLError, apsw.ConstraintError, apsw.TooBigError) as error:
        reason = f"it must be converted from UTF-16 or reindexed, which failed ({error})"
        raise restore_error(apsw.SQLITE_ERROR, reason, _REMOVE) from error


def _rebuild_indexes(target: Connection, names: Sequence[str], upload_schema: Sequence[SchemaRow]) -> None:
    """Rebuild the SQL indexes ``names``, and record this SQLite version. Raises StatementError.

    If the upload is the backup of a leader with another version, this also rebuilds what a new leader would.
    """
    stamps = {row.name for row in upload_schema if row.name.startswith(reindex.VERSION_STAMP_PREFIX)}
    mismatched = reindex.mismatched_indexes(target) if stamps - {reindex.version_stamp(target)} else ()
    with _converting():
        for name in chain(names, (index.name for index, is_outdated in mismatched if is_outdated)):
            target.execute(f"REINDEX main.{quote_identifier(name)}")
    reindex.write_version_stamp(target)


def _copy_rows(session: Connection, target: Connection, table: str) -> None:
    """Copy the rows of an internal table from the live database ``session`` to ``target``.

    A failure of ``target``, the file being restored, is raised as a StatementError. Errors of the
    live database propagate unchanged.
    """
    with closing(session.execute(f"SELECT * FROM {quote_identifier(table)}")) as cursor:  # noqa: S608
        while rows := list(islice(cursor, _COPIED_ROWS)):
            marks = ", ".join("?" * len(rows[0]))
            with as_restore_errors():
                target.executemany(f"INSERT INTO {quote_identifier(table)} VALUES ({marks})", rows)  # noqa: S608

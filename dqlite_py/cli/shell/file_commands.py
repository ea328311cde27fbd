"""The dot commands that transfer data: .backup, .dump, .restore and .import."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import islice
from typing import Any, Final

import click

from dqlite_py.admin.progress import progress_bar
from dqlite_py.backup.formats import scratch
from dqlite_py.cli.shell.csv_import import CsvFile, inspect_csv
from dqlite_py.cli.shell.file_transaction import FileTransaction, apply_file
from dqlite_py.cli.shell.state import KEYSPACE_DATABASE, SqlShell
from dqlite_py.client import Connection, Error
from dqlite_py.lib.sqltext import quote_identifier
from dqlite_py.lib.system.disk import atomic_write
from dqlite_py.lib.system.escaping import escape_controls
from dqlite_py.sql.session import admin, backup
from dqlite_py.sql.session import dump as dumps
from dqlite_py.sql.session.transport import run_blocking
from dqlite_py.vfs.file_header import SQLITE_MAGIC

TABLES_QUERY = """
    SELECT name FROM pragma_table_list WHERE schema = 'main' AND type <> 'shadow'
    AND name NOT LIKE 'sqlite~_%' ESCAPE '~' AND name NOT LIKE '~_dqlite~_%' ESCAPE '~'
    AND name LIKE ?1 ORDER BY name
"""
IMPORT_BATCH_ROWS: Final = 2000  # in memory at a time


def _progress(shell: SqlShell, length: int, label: str) -> Any:
    """Return a progress bar for ``length`` bytes, hidden unless the shell is interactive."""
    return progress_bar(length, label, wanted=shell.interactive)


def _size_bytes(shell: SqlShell) -> int:
    """Return the size of the open database."""
    return next((one.size_bytes for one in shell.list_databases() if one.name == shell.database), 0)


def back_up_database(shell: SqlShell, path: str) -> None:
    """Download the database to the private file ``path``, which is replaced only once the copy is complete."""
    name, partial = shell.connection.session.settings.database, f"{path}.partial"
    try:
        with atomic_write(path, partial) as file, _progress(shell, _size_bytes(shell), "copied") as bar:

            def write(chunk: bytes) -> None:
                file.write(chunk)
                bar.update(len(chunk))

            run_blocking(backup.download_database(shell.failover_client, name, write, local=shell.consistency.is_local))
            file.flush()
            backup.drop_internal_tables(partial)
    except OSError as error:
        raise click.ClickException(f"cannot write {path}: {error.strerror}") from None


def dump_database(shell: SqlShell, *tables: str) -> None:
    """Print the database, or the given tables with their indexes and triggers, as SQL.

    The dump shows one consistent state, including the changes of an open transaction. A single
    table is read without copying the others, which may be large or damaged.
    """
    tables = tuple(name for name in tables if name != "--preserve-rowids")  # always done
    is_one_table = len(tables) == 1 and "%" not in tables[0]
    # Only a copy shows the real tables of etcd's keyspace.
    if (is_one_table or shell.connection.in_transaction) and shell.database != KEYSPACE_DATABASE:
        query = dumps.session_query_function(shell.connection.session, shell.connection.run)
        with _one_state(shell.connection):
            shell.print_lines(dumps.dump_statements(query, tables, with_dependents=True))
        return
    with scratch.temporary_directory(size_bytes=_size_bytes(shell)) as directory:
        path = os.path.join(directory, "copy.sqlite")
        back_up_database(shell, path)
        shell.print_lines(dumps.dump_file(path, tables, with_dependents=True))


@contextmanager
def _one_state(connection: Connection) -> Iterator[None]:
    """Make the queries of a ``with`` block read one snapshot, unless a transaction is open already."""
    # A query that may use a temporary object would take the write lock, and keep it until the block ends.
    if connection.in_transaction or connection.session.may_have_temporary_objects:
        yield
        return
    connection.execute("BEGIN")
    try:
        yield
    finally:
        connection.rollback()


def restore_database(shell: SqlShell, path: str) -> None:
    """Atomically replace the database's content by that of a SQLite file."""
    with open(path, "rb") as file:
        # SQLite treats an empty file as a database.
        if file.read(len(SQLITE_MAGIC)) not in (SQLITE_MAGIC, b""):
            raise click.ClickException(f"{path} is not a SQLite database. To run an SQL file, use .read")
    if shell.interactive and any(shell.connection.execute(TABLES_QUERY, ("%",))):
        click.confirm(f"Replace all data in the database {shell.database}?", abort=True, err=True)
    is_new = shell.has_pending_database
    shell.create_pending_database()
    try:
        with _progress(shell, os.path.getsize(path), "restored") as bar:
            shell.connection.restore(path, lambda done: bar.update(done - bar.pos))
    except BaseException:
        if is_new:
            with suppress(Error):  # report the original error instead
                run_blocking(admin.drop_database(shell.failover_client, shell.database))
        raise


def import_csv(shell: SqlShell, path: str, table: str, *, encoding: str = "utf-8", header: bool | None = None) -> None:
    """Insert the rows of a CSV file into a table, and create the table if it does not exist.

    See ``csv_import`` for the accepted formats. The import runs inside the open transaction if there
    is one, and is atomic within the limit of ``apply_file``.
    """
    known: dict[str, str] = {}
    if not shell.has_pending_database:
        known = dict(shell.connection.execute("SELECT name, type FROM pragma_table_info(?)", (table,)))

    def run(transaction: FileTransaction) -> int:
        if not known:
            transaction.begin()
            shell.connection.execute(csv_file.create_table_sql(table))
        return _insert_rows(shell, csv_file, table, transaction)

    with open(path, "rb") as file:
        csv_file = CsvFile(file, encoding, header)
        inspect_csv(csv_file, table, known)
        remarks = [f"{apply_file(shell.connection, path, run)} lines imported", *csv_file.notes]
    if not known:
        remarks.append(f"ran {csv_file.create_table_sql(table)}")
    click.echo(escape_controls("; ".join(remarks)), err=True)


def _insert_rows(shell: SqlShell, csv_file: CsvFile, table: str, transaction: FileTransaction) -> int:
    """Insert all rows of the file, and return their number."""
    columns, done = list(map(quote_identifier, csv_file.column_names)), 0
    marks = ", ".join("?" * len(columns))
    insert = f"INSERT INTO {quote_identifier(table)} ({', '.join(columns)}) VALUES ({marks})"  # noqa: S608
    with _progress(shell, os.path.getsize(csv_file.file.name), "imported") as bar:
        rows = csv_file.values()
        while batch := list(islice(rows, IMPORT_BATCH_ROWS)):
            if done:
                transaction.end_part(batch[0][0])
            transaction.begin()
            try:
                shell.connection.executemany(insert, [values for _, values in batch])
            except Error:
                transaction.failed_lines = f"lines {batch[0][0]} to {batch[-1][0]}"
                raise
            done += len(batch)
            bar.update(csv_file.file.tell() - bar.pos)
    return done

"""The dot commands that transfer data: .backup, .dump, .restore, .read and .import."""

from __future__ import annotations

import os
from contextlib import suppress
from itertools import islice
from typing import Any, Final

import click

from dqlite_py.backup import scratch
from dqlite_py.cli.progress import progress_bar
from dqlite_py.cli.shell.batches import WriteBatch, batch_writes, format_error_location
from dqlite_py.cli.shell.csv_import import (
    SQLITE_MAGIC,
    coerce_rows,
    detect_file_encoding,
    inspect_csv,
    reject_sqlite_database_file,
)
from dqlite_py.cli.shell.splitter import TRANSACTION_VERBS, leading_statements, split_input
from dqlite_py.cli.shell.state import KEYSPACE_DATABASE, SqlShell
from dqlite_py.client import Connection, Error
from dqlite_py.session import admin, backup
from dqlite_py.session import dump as dumps
from dqlite_py.session.transport import run_blocking
from dqlite_py.sqltext import analyze, quote_identifier
from dqlite_py.system.disk import atomic_write
from dqlite_py.system.escaping import escape_controls

TABLES_QUERY = """
    SELECT name FROM pragma_table_list WHERE schema = 'main' AND type <> 'shadow'
    AND name NOT LIKE 'sqlite~_%' ESCAPE '~' AND name NOT LIKE '~_dqlite~_%' ESCAPE '~'
    AND name LIKE ?1 ORDER BY name
"""
IMPORT_BATCH_ROWS = 2000  # per transaction
MAX_SINGLE_REQUEST_BYTES: Final = 256 << 10  # a file up to this size is run in one request


def _progress(shell: SqlShell, length: int, label: str) -> Any:
    """Return a progress bar for ``length`` bytes, hidden unless the shell is interactive."""
    return progress_bar(length, label, wanted=shell.interactive)


def _size_bytes(shell: SqlShell) -> int:
    """Return the size of the open database."""
    listed = run_blocking(admin.list_databases(shell.failover_client))
    return next((one.size_bytes for one in listed if one.name == shell.database), 0)


def back_up_database(shell: SqlShell, path: str) -> None:
    """Download the database to ``path``, which is replaced only once the copy is complete."""
    name, partial = shell.connection.session.settings.database, f"{path}.partial"
    try:
        with atomic_write(path, partial, 0o666) as file, _progress(shell, _size_bytes(shell), "copied") as bar:

            def write(chunk: bytes) -> None:
                file.write(chunk)
                bar.update(len(chunk))

            run_blocking(backup.download_database(shell.failover_client, name, write))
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
        shell.print_lines(dumps.dump_statements(query, tables, with_dependents=True))
        return
    with scratch.temporary_directory(size_bytes=_size_bytes(shell)) as directory:
        path = os.path.join(directory, "copy.sqlite")
        back_up_database(shell, path)
        shell.print_lines(dumps.dump_file(path, tables, with_dependents=True))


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


def run_sql_file(shell: SqlShell, path: str) -> None:
    """Run the statements of an SQL file as one transaction, streaming them if the file is large.

    If the file contains BEGIN, COMMIT or SAVEPOINT, the shell adds no transaction of its own.
    """
    with open(path, "rb") as raw:
        reject_sqlite_database_file(path, raw.read(len(SQLITE_MAGIC)))
    encoding = detect_file_encoding(path)
    with open(path, encoding=encoding) as file:
        begins = leading_statements(split_input(file), MAX_SINGLE_REQUEST_BYTES) if shell.has_pending_database else ""
    try:
        shell.dry_run_before_creating_database(begins)
    except Error as error:
        raise click.ClickException(f"{path}: {error}") from None
    connection = shell.connection
    with open(path, encoding=encoding) as file:
        if os.path.getsize(path) <= MAX_SINGLE_REQUEST_BYTES:
            try:
                connection.executescript(file.read())
            except Error as error:
                raise click.ClickException(f"{path}: {error}") from None
            return
        has_own_transactions = any(analyze(text).verb in TRANSACTION_VERBS for _, text in split_input(file))
    if connection.in_transaction:
        connection.commit()
    with open(path, encoding=encoding) as file:
        try:
            for number, text in batch_writes(split_input(file)):
                what = analyze(text.statements[0] if isinstance(text, WriteBatch) else text).verb
                if not (has_own_transactions or connection.in_transaction or what in {"", "PRAGMA"}):
                    connection.execute("BEGIN IMMEDIATE")
                if what:
                    _run_from_file(path, number, text, connection)
            connection.commit()
        except BaseException:
            connection.rollback()
            raise


def _run_from_file(path: str, number: int, work: str | WriteBatch, connection: Connection) -> None:
    """Run statements from a file. Raises ClickException with the line number."""
    try:
        if isinstance(work, WriteBatch):
            work.run(connection)
        else:
            connection.execute(work).close()
    except Error as error:
        raise click.ClickException(f"{path}, {format_error_location(number, work)}: {error}") from None


def import_csv(shell: SqlShell, path: str, table: str) -> None:
    """Insert the lines of a CSV file into a table, and create the table if it does not exist.

    See ``csv_import`` for the accepted formats. Every 2,000 lines form one transaction, so other
    clients can write in between. After an error, prints how many lines were imported.
    """
    known: dict[str, str] = {}
    if not shell.has_pending_database:
        column_info = shell.connection.execute("SELECT name, type FROM pragma_table_info(?)", (table,))
        known = dict(column_info)
    csv_file = inspect_csv(path, list(known))
    connection, done = shell.connection, 0
    types = {name.lower(): kind for name, kind in known.items()}
    if not known:
        types = dict(zip(map(str.lower, csv_file.column_names), csv_file.column_types, strict=True))
        made = ", ".join(f"{quote_identifier(name)} {types[name.lower()]}" for name in csv_file.column_names)
        connection.execute(f"CREATE TABLE {quote_identifier(table)} ({made})")
    columns = ", ".join(map(quote_identifier, csv_file.column_names))
    marks = ", ".join("?" * len(csv_file.column_names))
    insert = f"INSERT INTO {quote_identifier(table)} ({columns}) VALUES ({marks})"  # noqa: S608
    with _progress(shell, os.path.getsize(path), "imported") as bar:
        read = csv_file.rows(lambda position: bar.update(position - bar.pos))
        rows = coerce_rows(read, [types[name.lower()] for name in csv_file.column_names], csv_file.separator)
        try:
            for batch in iter(lambda: list(islice(rows, IMPORT_BATCH_ROWS)), []):
                connection.executemany(insert, batch)
                done += len(batch)
        except KeyboardInterrupt:
            click.echo(f"between {done} and {done + IMPORT_BATCH_ROWS} lines were imported", err=True)
            raise
        except Exception:
            click.echo(f"{done} lines were imported before this error:", err=True)
            raise
    remarks = (
        csv_file.unusual_format_notes
        if known
        else [*csv_file.unusual_format_notes, f"created the table with columns {made}"]
    )
    click.echo(escape_controls("; ".join([f"{done} lines imported", *remarks])), err=True)

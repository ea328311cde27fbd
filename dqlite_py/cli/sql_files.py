"""The dot commands that transfer data: .backup, .dump, .restore, .read and .import."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from itertools import islice
from typing import Any, Final

import click

from dqlite_py.backup import scratch
from dqlite_py.cli.sql_batches import Batch, batched, place_of_error
from dqlite_py.cli.sql_import import (
    SQLITE,
    encoding_of,
    fitted,
    look_at,
    require_text,
)
from dqlite_py.cli.sql_script import TRANSACTIONS, beginning, whole
from dqlite_py.cli.sql_shell import KEYSPACE, Shell
from dqlite_py.client import (
    Connection,
    Error,
    backup,
    databases,
)
from dqlite_py.client import dump as dumps
from dqlite_py.client.wire import finish
from dqlite_py.sqltext import quoted, verb
from dqlite_py.system.disk import atomic_write
from dqlite_py.system.escaping import escape_controls

TABLES = """
    SELECT name FROM pragma_table_list WHERE schema = 'main' AND type <> 'shadow'
    AND name NOT LIKE 'sqlite~_%' ESCAPE '~' AND name NOT LIKE '~_dqlite~_%' ESCAPE '~'
    AND name LIKE ?1 ORDER BY name
"""
IMPORTED_ROWS = 2000  # per transaction
AT_ONCE_BYTES: Final = 256 << 10  # a file up to this size is run in one request


def _progress(shell: Shell, length: int, label: str) -> Any:
    """Return a progress bar for ``length`` bytes, hidden unless the shell is interactive."""
    hidden = not (shell.paged and sys.stderr.isatty())
    return click.progressbar(length=length, label=label, file=sys.stderr, hidden=hidden)


def _size_bytes(shell: Shell) -> int:
    """Return the size of the open database."""
    listed = finish(databases.listed(shell.servers))
    return next((one.size_bytes for one in listed if one.name == shell.database), 0)


def back_up(shell: Shell, path: str) -> None:
    """Download the database to ``path``, which is replaced only once the copy is complete."""
    name, partial = shell.connection.session.settings.database, f"{path}.partial"
    try:
        with (
            atomic_write(path, partial, 0o666) as file,
            _progress(shell, _size_bytes(shell), "copied") as bar,
        ):

            def write(piece: bytes) -> None:
                file.write(piece)
                bar.update(len(piece))

            finish(backup.copy(shell.servers, name, write))
            file.flush()
            backup.take_over(partial)
    except OSError as error:
        raise click.ClickException(f"{path} can not be written: {error.strerror}") from None


def dump(shell: Shell, *tables: str) -> None:
    """Print the database, or the given tables with their indexes and triggers, as SQL.

    The dump shows one consistent state, including the changes of an open transaction. A single
    table is read without copying the others, which may be large or damaged.
    """
    tables = tuple(name for name in tables if name != "--preserve-rowids")  # always done
    is_one_table = len(tables) == 1 and "%" not in tables[0]
    # Only a copy shows the real tables of etcd's keyspace.
    if (is_one_table or shell.connection.in_transaction) and shell.database != KEYSPACE:
        query = dumps.through(shell.connection.session, shell.connection.run)
        shell.print_lines(dumps.statements(query, tables, whole=True))
        return
    with scratch.folder(size_bytes=_size_bytes(shell)) as directory:
        path = os.path.join(directory, "copy.sqlite")
        back_up(shell, path)
        shell.print_lines(dumps.dumped(path, tables, whole=True))


def restore(shell: Shell, path: str) -> None:
    """Atomically replace the database's content by that of a SQLite file."""
    with open(path, "rb") as file:
        if file.read(len(SQLITE)) not in (SQLITE, b""):  # SQLite treats an empty file as a database
            raise click.ClickException(f"{path}: not a database of SQLite; .read runs SQL")
    if shell.paged and any(shell.connection.execute(TABLES, ("%",))):
        click.confirm(f"Replace all that is in {shell.database}?", abort=True, err=True)
    is_new = shell.is_unmade
    shell.make()
    try:
        with _progress(shell, os.path.getsize(path), "restored") as bar:
            shell.connection.restore(path, lambda done: bar.update(done - bar.pos))
    except BaseException:
        if is_new:
            with suppress(Error):  # report the original error instead
                finish(databases.drop(shell.servers, shell.database))
        raise


def read(shell: Shell, path: str) -> None:
    """Run the statements of a file as one transaction, streaming them if the file is large.

    A file that contains BEGIN, COMMIT or SAVEPOINT controls its own transactions.
    """
    with open(path, "rb") as raw:
        require_text(path, raw.read(len(SQLITE)))
    encoding = encoding_of(path)
    with open(path, encoding=encoding) as file:
        begins = beginning(whole(file), AT_ONCE_BYTES) if shell.is_unmade else ""
    try:
        shell.judge(begins)
    except Error as error:
        raise click.ClickException(f"{path}: {error}") from None
    connection = shell.connection
    with open(path, encoding=encoding) as file:
        if os.path.getsize(path) <= AT_ONCE_BYTES:
            try:
                connection.executescript(file.read())
            except Error as error:
                raise click.ClickException(f"{path}: {error}") from None
            return
        decides = any(verb(text) in TRANSACTIONS for _, text in whole(file))
    if connection.in_transaction:
        connection.commit()
    with open(path, encoding=encoding) as file:
        try:
            for number, text in batched(whole(file)):
                what = verb(text.texts[0] if isinstance(text, Batch) else text)
                if not (decides or connection.in_transaction or what in {"", "PRAGMA"}):
                    connection.execute("BEGIN")
                if what:
                    _run_of(path, number, text, connection)
            connection.commit()
        except BaseException:
            connection.rollback()
            raise


def _run_of(path: str, number: int, work: str | Batch, connection: Connection) -> None:
    """Run statements from a file. Raises ClickException with the line number."""
    try:
        if isinstance(work, Batch):
            work.run(connection)
        else:
            connection.execute(work).close()
    except Error as error:
        raise click.ClickException(f"{path}, {place_of_error(number, work)}: {error}") from None


def import_csv(shell: Shell, path: str, table: str) -> None:
    """Insert the lines of a CSV file into a table, and create the table if it does not exist.

    See ``csv_import`` for the accepted formats. Every 2,000 lines form one transaction, so other
    clients can write in between. After an error, prints how many lines were imported.
    """
    known: dict[str, str] = {}
    if not shell.is_unmade:
        found = shell.connection.execute("SELECT name, type FROM pragma_table_info(?)", (table,))
        known = dict(found)
    sheet = look_at(path, list(known))
    connection, done = shell.connection, 0
    types = {name.lower(): kind for name, kind in known.items()}
    if not known:
        types = dict(zip(map(str.lower, sheet.names), sheet.types, strict=True))
        made = ", ".join(f"{quoted(name)} {types[name.lower()]}" for name in sheet.names)
        connection.execute(f"CREATE TABLE {quoted(table)} ({made})")
    columns, marks = ", ".join(map(quoted, sheet.names)), ", ".join("?" * len(sheet.names))
    insert = f"INSERT INTO {quoted(table)} ({columns}) VALUES ({marks})"  # noqa: S608
    with _progress(shell, os.path.getsize(path), "imported") as bar:
        read = sheet.rows(lambda position: bar.update(position - bar.pos))
        rows = fitted(read, [types[name.lower()] for name in sheet.names], sheet.separator)
        try:
            for lot in iter(lambda: list(islice(rows, IMPORTED_ROWS)), []):
                connection.executemany(insert, lot)
                done += len(lot)
        except KeyboardInterrupt:
            click.echo(f"{done} to {done + IMPORTED_ROWS} lines were imported", err=True)
            raise
        except Exception:
            click.echo(f"{done} lines were imported before this error:", err=True)
            raise
    remarks = sheet.remarks if known else [*sheet.remarks, f"new table with {made}"]
    click.echo(escape_controls("; ".join([f"{done} lines imported", *remarks])), err=True)

"""The state of the SQL shell, and the execution and printing of statements."""

from __future__ import annotations

import math
import os
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Any, Final

import click

from dqlite_py.admin.remote.endpoints import ServerTarget
from dqlite_py.cli.connection_monitor import abort_if_cannot_connect, abort_if_servers_stay_down
from dqlite_py.cli.shell.batches import WriteBatch
from dqlite_py.cli.shell.formats import OutputStyle, ResultRow
from dqlite_py.cli.shell.splitter import SingleStatement, first_transaction
from dqlite_py.client import Connection, Error, OperationalError
from dqlite_py.client.network import open_session
from dqlite_py.lib import sqltext
from dqlite_py.lib.system.escaping import escape_controls
from dqlite_py.pb import sql_pb2
from dqlite_py.sql.session import admin
from dqlite_py.sql.session.exceptions import is_no_such_database
from dqlite_py.sql.session.failover import FailoverClient
from dqlite_py.sql.session.settings import Consistency, Settings
from dqlite_py.sql.session.transport import Transport, run_blocking

KEYSPACE_DATABASE: Final = "etcd"
STATEMENT_TIMEOUT_S = 900.0  # per statement, including replication, once a server has responded
MAX_LINES_PER_WRITE: Final = 256  # per write to standard output
OUTPUT_FLUSH_INTERVAL_S: Final = 0.05
DRY_RUN_TIMEOUT_S: Final = 0.5  # for the dry run before a database is created


def _join_lines(lines: Iterator[str]) -> Iterator[str]:
    """Join output lines that arrive in quick succession into larger strings.

    This saves system calls, because the shell flushes standard output after every write.
    """
    chunk, written_s = [], -math.inf
    for line in lines:
        chunk.append(line)
        now_s = time.monotonic()
        if now_s - written_s > OUTPUT_FLUSH_INTERVAL_S or len(chunk) == MAX_LINES_PER_WRITE:
            yield "\n".join(chunk)
            chunk, written_s = [], now_s
    if chunk:
        yield "\n".join(chunk)


class ShellQuit(Exception):
    """The user has quit the shell."""


class ScriptAborted(click.ClickException):
    """A statement or command of a script failed, so the rest of the script is not run."""


class SqlShell:
    """The state of the SQL shell: the open database, in autocommit mode, and the output settings.

    If ``interactive`` is true, results go through a pager and long operations show their progress.

    A database requested with ``--create`` is not created until it is first used or
    ``create_pending_database`` is called. A command that is rejected therefore leaves no empty
    database behind.
    """

    def __init__(
        self, settings: Settings, targets: Sequence[ServerTarget], style: OutputStyle, *, interactive: bool
    ) -> None:
        self.style = style
        self.interactive = interactive
        self.shows_timing = False
        self.consistency = Consistency.parse(settings.consistency)
        self._settings = settings.with_changes(create=False)
        self._targets = targets
        self._connection: Connection | None = None
        self._servers: FailoverClient | None = None
        self._pending_database = ""  # the name of the database that --create has yet to create
        if settings.database:
            try:
                self.open(settings.database)
            except OperationalError as error:
                if not (settings.create and is_no_such_database(error)):
                    raise
                self._pending_database = settings.database

    def _dial(self, address: str) -> Transport:
        return next(one for one in self._targets if str(one) == address).driver_transport()

    @property
    def database(self) -> str:
        """The name of the open database; empty if there is none."""
        if self._connection is None:
            return self._pending_database
        return self._connection.session.settings.database

    @property
    def has_pending_database(self) -> bool:
        """Whether the database requested with ``--create`` has not been created yet.

        The shell delays the creation until the database is first used.
        """
        return bool(self._pending_database)

    @property
    def connection(self) -> Connection:
        """The connection to the open database. Raises UsageError if no database is open."""
        self.create_pending_database()
        if self._connection is None:
            raise click.UsageError(
                "no database is open: list the databases with .databases, and open one with .open NAME"
            )
        return self._connection

    @property
    def failover_client(self) -> FailoverClient:
        """The SQL driver's client for the cluster, which fails over between the servers.

        It is available even if no database is open.
        """
        self.create_pending_database()
        if self._connection is not None:
            return self._connection.session.servers
        if self._servers is None:
            servers = open_session(self._settings, self._dial).servers
            with abort_if_cannot_connect(self._targets, servers.interrupt):
                run_blocking(admin.list_databases(servers, local=self.consistency.is_local))
            self._servers = servers
        return self._servers

    def list_databases(self) -> Sequence[sql_pb2.Database]:
        """Return the cluster's databases, at the shell's consistency level."""
        return run_blocking(admin.list_databases(self.failover_client, local=self.consistency.is_local))

    def create_pending_database(self) -> None:
        """Create and open the database requested with ``--create``, unless that is already done.

        Raises ScriptAborted if the creation fails.
        """
        database, self._pending_database = self._pending_database, ""
        if database:
            try:
                self.open(database, create=True)
            except Error as error:
                raise ScriptAborted(str(error)) from None

    def dry_run_before_creating_database(self, text: str) -> None:
        """Test SQL on an empty local database before ``--create`` creates the real database.

        This avoids creating a database for statements that then fail. Only the first transaction of
        ``text`` is tested. Without explicit transaction statements, that is all of ``text``. Raises
        OperationalError if the test fails. Does nothing if no database is waiting to be created.
        """
        first = first_transaction(text) if self._pending_database else []
        if first:
            # Imported lazily, because it loads SQLite.
            from dqlite_py.sql.engine.dry_run import dry_run_on_empty_database

            deadline_s = time.monotonic() + DRY_RUN_TIMEOUT_S
            checked = ((one, ()) for one in first)
            if refusal := dry_run_on_empty_database(checked, lambda: time.monotonic() > deadline_s):
                raise OperationalError(refusal.message)

    def open(self, database: str, *, create: bool = False) -> None:
        """Close the open database and open ``database``. Raises ClickException and the driver's errors."""
        self.require_no_uncommitted_writes()
        self.create_pending_database()
        settings = self._settings.with_changes(
            database=database, autocommit=True, create=create, consistency=str(self.consistency)
        )
        first = Connection(open_session(settings, self._dial))
        try:
            with abort_if_cannot_connect(self._targets, first.session.servers.interrupt):
                first.run(first.session.connect())
        finally:
            first.close()
        self.close()
        patient = settings.with_changes(timeout_s=STATEMENT_TIMEOUT_S, create=False)
        self._connection = Connection(open_session(patient, self._dial))

    def require_no_uncommitted_writes(self, message: str = "a transaction is open: enter COMMIT or ROLLBACK") -> None:
        """Raise ClickException if a transaction is open, unless only queries have followed a plain BEGIN."""
        if self._connection and self._connection.in_transaction and not self._connection.session.has_read_snapshot:
            raise click.ClickException(message)

    def close(self) -> None:
        """Close the open database, which rolls back any open transaction."""
        if self._connection is not None:
            self._connection.close()
            self._connection = None
        if self._servers is not None:
            run_blocking(self._servers.close())
            self._servers = None

    def set_consistency(self, text: str) -> None:
        """Set the consistency level for subsequent reads. Raises InterfaceError."""
        self.consistency = Consistency.parse(text)
        if self._connection is not None:
            self._connection.session.consistency = self.consistency

    def run_statement(self, sql: str) -> None:
        """Run one statement and print its result. Raises the driver's errors."""
        began_s = time.monotonic()
        self.dry_run_before_creating_database(sql)
        with self.connection.execute(sql) as cursor:
            if cursor.description is not None:
                self.print_result([column[0] for column in cursor.description], iter(cursor))
            elif self.interactive and cursor.rowcount >= 0:
                click.echo(f"{cursor.rowcount} row{'s' * (cursor.rowcount != 1)} changed", err=True)
        if self.shows_timing:
            click.echo(f"{time.monotonic() - began_s:.3f} s", err=True)

    def print_result(self, names: Sequence[str], rows: Iterator[ResultRow]) -> None:
        """Print rows under the given column names in the current output mode."""
        self.print_lines(iter(self.style.format_rows(names, rows, self.style.show_heading)))

    def print_lines(self, lines: Iterator[str]) -> None:
        """Print lines as they arrive, through the pager if the shell is interactive.

        A terminal gets control characters as escapes. A pipe or a file gets the exact text.
        """
        if sys.stdout.isatty():
            lines = map(escape_controls, lines)
        if not self.interactive:
            for lot in _join_lines(lines):
                click.echo(lot, color=True)  # otherwise click deletes what looks like a colour
            return
        # With these options, less exits by itself if everything fits on the screen.
        os.environ.setdefault("LESS", "-FRSX")
        click.echo_via_pager(f"{line}\n" for line in lines)

    def abort_on_connection_loss(self) -> AbstractContextManager[None]:
        """Return a context manager that aborts the shell's request if all servers stay unreachable.

        It prints a notice while it waits. See ``abort_if_servers_stay_down``.
        """

        def current_servers() -> FailoverClient | None:
            connection = self._connection
            return self._servers if connection is None else connection.session.servers

        return abort_if_servers_stay_down(self._targets, current_servers)

    def run_input(self, text: str | WriteBatch, command: Callable[[SqlShell, str], Any]) -> None:
        """Run one input item: a dot command, SQL text, or a batch of write statements."""
        with self.abort_on_connection_loss():
            if isinstance(text, WriteBatch):
                self._run_batch(text)
            else:
                self._run_text(text, command)

    def _run_batch(self, batch: WriteBatch) -> None:
        began_s = time.monotonic()
        if self.has_pending_database:  # the first statement decides whether the database is created
            batch.run_and_remove_first_statement(self.run_statement)
        batch.run(self.connection)
        if self.shows_timing:
            click.echo(f"{time.monotonic() - began_s:.3f} s", err=True)

    def _run_text(self, text: str, command: Callable[[SqlShell, str], Any]) -> None:
        if isinstance(text, SingleStatement):
            self.run_statement(text)
            return
        if text.lstrip().startswith("."):
            command(self, text.strip())
            return
        for sql in sqltext.split_statements(text):
            if sqltext.analyze(sql).verb:
                self.run_statement(sql)

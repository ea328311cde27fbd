"""``dqlite-py sql``: runs SQL from a terminal, a pipe or the command line."""

from __future__ import annotations

import math
import os
import shlex
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, suppress
from itertools import islice
from typing import Any, Final, NamedTuple

import click

from dqlite_py.backup import scratch
from dqlite_py.cli.endpoints import (
    ClientTls,
    Target,
    advised,
    caller,
    connection_options,
    parse_endpoints,
)
from dqlite_py.cli.nearest import SQLITE3S_DOTS, GuidedCommand, nearest
from dqlite_py.cli.sql_batches import Batch, batched, place_of_error
from dqlite_py.cli.sql_import import (
    SQLITE,
    encoding_of,
    fitted,
    look_at,
    require_text,
)
from dqlite_py.cli.sql_input import lines_of
from dqlite_py.cli.sql_output import MODES, SQLITE3S, Row, Style
from dqlite_py.cli.sql_script import TRANSACTIONS, Sql, beginning, first_transaction, whole
from dqlite_py.cli.terminal import escape_controls
from dqlite_py.cli.waiting import attentively, patiently
from dqlite_py.client import (
    Connection,
    Cursor,
    Error,
    OperationalError,
    databases,
    statements,
)
from dqlite_py.client import dump as dumps
from dqlite_py.client.exceptions import is_of_no_database
from dqlite_py.client.servers import Servers
from dqlite_py.client.session import open_session
from dqlite_py.client.settings import Consistency, Settings
from dqlite_py.client.statements import quoted
from dqlite_py.client.wire import Wire, finish
from dqlite_py.status.wording import printable
from dqlite_py.system.disk import atomic_write


# --- the state of a shell, and what happens to a line of input ------------------------------------
class Finished(Exception):
    """The user has quit the shell."""


class Stopped(click.ClickException):
    """A statement or command of a script failed, so the rest of the script is not run."""


class Shell:
    """The state of the SQL shell: the open database in autocommit mode, and the output settings.

    If ``interactive``, results go through a pager and long operations show their progress. With
    ``--create``, the database is created only when it is first needed, or by
    ``create_pending_database``, so a rejected command leaves no empty database behind.
    """

    def __init__(
        self, settings: Settings, targets: Sequence[Target], style: Style, *, paged: bool
    ) -> None:
        self.style = style
        self.paged = paged
        self.timer = False
        self.consistency = settings.consistency
        self._settings = settings.with_changes(create=False)
        self._targets = targets
        self._connection: Connection | None = None
        self._servers: Servers | None = None
        self._unmade = ""  # the name of the database that --create has yet to create
        if settings.database:
            try:
                self.open(settings.database)
            except OperationalError as error:
                if not (settings.create and is_of_no_database(error)):
                    raise
                self._unmade = settings.database

    def _dial(self, address: str) -> Wire:
        return next(one for one in self._targets if str(one) == address).transport()

    @property
    def database(self) -> str:
        """The name of the open database; empty if there is none."""
        if self._connection is None:
            return self._unmade
        return self._connection.session.settings.database

    @property
    def is_unmade(self) -> bool:
        """Whether ``--create`` has yet to create the database."""
        return bool(self._unmade)

    @property
    def connection(self) -> Connection:
        """The connection to the open database. Raises UsageError if no database is open."""
        self.make()
        if self._connection is None:
            raise click.UsageError("no database is open: .databases lists them, .open NAME opens")
        return self._connection

    @property
    def servers(self) -> Servers:
        """The driver's access to the cluster, which works even if no database is open."""
        self.make()
        if self._connection is not None:
            return self._connection.session.servers
        if self._servers is None:
            servers = open_session(self._settings, self._dial).servers
            with patiently(self._targets, servers.interrupt):
                finish(databases.listed(servers))
            self._servers = servers
        return self._servers

    def make(self) -> None:
        """Create and open the database of ``--create``, if pending. Raises ScriptAborted."""
        database, self._unmade = self._unmade, ""
        if database:
            try:
                self.open(database, create=True)
            except Error as error:
                raise Stopped(str(error)) from None

    def judge(self, text: str) -> None:
        """Raise OperationalError if the first transaction of ``text`` would fail on a new database.

        This dry run avoids creating a database for statements that then fail. The statements count
        as one transaction unless they begin or end transactions themselves.
        """
        first = first_transaction(text) if self._unmade else []
        if first:
            from dqlite_py.sqlite.dry_run import refusal_by_new  # imported lazily: loads SQLite

            late_s = time.monotonic() + JUDGED_S
            said = ((one, ()) for one in first)
            if refusal := refusal_by_new(said, lambda: time.monotonic() > late_s):
                raise OperationalError(refusal.message)

    def open(self, database: str, *, create: bool = False) -> None:
        """Close the open database and open ``database``. Raises the driver's errors."""
        self.make()
        settings = self._settings.with_changes(database=database, autocommit=True, create=create)
        first = Connection(open_session(settings, self._dial))
        try:
            with patiently(self._targets, first.session.servers.interrupt):
                first.run(first.session.connect())
        finally:
            first.close()
        self.close()
        patient = settings.with_changes(timeout_s=STATEMENT_S, create=False)
        self._connection = Connection(open_session(patient, self._dial))

    def close(self) -> None:
        """Close the open database, which rolls back any open transaction."""
        if self._connection is not None:
            self._connection.close()
            self._connection = None
        if self._servers is not None:
            finish(self._servers.close())
            self._servers = None

    def set_consistency(self, text: str) -> None:
        """Set the consistency level for subsequent reads. Raises InterfaceError."""
        self.consistency = str(Consistency.parse(text))

    def run_statement(self, sql: str) -> None:
        """Run one statement and print its result. Raises the driver's errors."""
        began_s = time.monotonic()
        self.judge(sql)
        with self.connection.execute(sql, consistency=self.consistency) as cursor:
            if cursor.description is not None:
                self.print_rows(cursor)
            elif self.paged and cursor.rowcount >= 0:
                click.echo(f"{cursor.rowcount} row{'s' * (cursor.rowcount != 1)} changed", err=True)
        if self.timer:
            click.echo(f"{time.monotonic() - began_s:.3f} s", err=True)

    def print_rows(self, cursor: Cursor) -> None:
        """Print the rows of a cursor in the current output mode."""
        self.print_found([column[0] for column in cursor.description or ()], iter(cursor))

    def print_found(self, names: Sequence[str], rows: Iterator[Row]) -> None:
        """Print rows under the given column names in the current output mode."""
        self.print_lines(iter(self.style.lines(names, rows, self.style.heading)))

    def print_lines(self, lines: Iterator[str]) -> None:
        """Print lines as they arrive, through the pager if the shell is interactive.

        A terminal gets control characters as escapes. A pipe or a file gets the exact text.
        """
        if sys.stdout.isatty():
            lines = map(escape_controls, lines)
        if not self.paged:
            for lot in _lots(lines):
                click.echo(lot, color=True)  # otherwise click deletes what looks like a colour
            return
        # With these options, less exits by itself if everything fits on the screen.
        os.environ.setdefault("LESS", "-FRSX")
        click.echo_via_pager(f"{line}\n" for line in lines)

    def attend(self) -> AbstractContextManager[None]:
        """Return a context that reports lost servers; see ``monitor_connection_loss``."""

        def asked() -> Servers | None:
            connection = self._connection
            return self._servers if connection is None else connection.session.servers

        return attentively(self._targets, asked)

    def run_text(self, text: str | Batch, command: Callable[[Shell, str], Any]) -> None:
        """Run one unit of input: a dot command, a batch, or a sequence of statements."""
        with self.attend():
            if isinstance(text, Batch):
                self._run_batch(text)
            else:
                self._run_text(text, command)

    def _run_batch(self, batch: Batch) -> None:
        began_s = time.monotonic()
        if self.is_unmade:  # the first statement decides whether the database is created
            batch.run_first(self.run_statement)
        batch.run(self.connection)
        if self.timer:
            click.echo(f"{time.monotonic() - began_s:.3f} s", err=True)

    def _run_text(self, text: str, command: Callable[[Shell, str], Any]) -> None:
        if isinstance(text, Sql):
            self.run_statement(text)
            return
        if text.lstrip().startswith("."):
            command(self, text.strip())
            return
        for sql in statements.split(text):
            if statements.verb(sql):
                self.run_statement(sql)


def explain_tree(connection: Connection, sql: str) -> Iterator[str]:
    """Yield the query plan of a statement as an indented tree."""
    depths = {0: -1}
    rows = connection.execute(f"EXPLAIN QUERY PLAN {sql}").fetchall()
    if not rows:
        raise OperationalError("SQLite has no plan for it")
    for number, parent, _, detail in rows:
        depths[number] = depths[parent] + 1
        yield "  " * depths[number] + detail


# --- databases to files and back ------------------------------------------------------------------
LINES_MAX: Final = 256  # per write to standard output
WRITTEN_EVERY_S: Final = 0.05
IMPORTED_ROWS = 2000  # per transaction
AT_ONCE_BYTES: Final = 256 << 10  # a file up to this size is run in one request
JUDGED_S: Final = 0.5  # for the dry run before a database is created


def _lots(lines: Iterator[str]) -> Iterator[str]:
    """Join lines that arrive quickly into chunks, because every write is flushed."""
    lot, written_s = [], -math.inf
    for line in lines:
        lot.append(line)
        now_s = time.monotonic()
        if now_s - written_s > WRITTEN_EVERY_S or len(lot) == LINES_MAX:
            yield "\n".join(lot)
            lot, written_s = [], now_s
    if lot:
        yield "\n".join(lot)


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

            finish(databases.copy(shell.servers, name, write))
            file.flush()
            databases.take_over(partial)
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
        shell.print_lines(dumps.statements(dumps.through(shell.connection), tables, whole=True))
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
        decides = any(statements.verb(text) in TRANSACTIONS for _, text in whole(file))
    if connection.in_transaction:
        connection.commit()
    with open(path, encoding=encoding) as file:
        try:
            for number, text in batched(whole(file)):
                what = statements.verb(text.texts[0] if isinstance(text, Batch) else text)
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


# --- commands that begin with a dot ---------------------------------------------------------------
KEYSPACE: Final = "etcd"
# The tables of etcd's keyspace are virtual, so SQLite lists them only as modules.
OFFERED = """
    SELECT module.name, group_concat(field.name, ', ')
    FROM pragma_module_list AS module, pragma_table_xinfo(module.name) AS field
    WHERE module.name IN ('indexes', 'kv', 'kv_at', 'kv_history', 'leases', 'members')
    AND module.name LIKE ?1 GROUP BY module.name ORDER BY module.name
"""
TABLES = """
    SELECT name FROM pragma_table_list WHERE schema = 'main' AND type <> 'shadow'
    AND name NOT LIKE 'sqlite~_%' ESCAPE '~' AND name NOT LIKE '~_dqlite~_%' ESCAPE '~'
    AND name LIKE ?1 ORDER BY name
"""
SCHEMA = """
    SELECT sql || ';' FROM sqlite_schema
    WHERE sql NOT NULL AND tbl_name LIKE ?1
    AND name NOT LIKE 'sqlite~_%' ESCAPE '~' AND tbl_name NOT LIKE '~_dqlite~_%' ESCAPE '~'
    AND name NOT IN (SELECT name FROM pragma_table_list WHERE type = 'shadow')
    ORDER BY tbl_name, type <> 'table', name
"""


class Dot(NamedTuple):
    """A dot command of the shell: its argument synopsis, its help text and its implementation."""

    arguments: str
    text: str
    run: Callable[..., None]


def _offered(shell: Shell, pattern: str) -> list[tuple[str, str]]:
    """Return the names and columns of the keyspace's virtual tables, if the keyspace is open."""
    if shell.database != KEYSPACE:
        return []
    return [(name, columns) for name, columns in shell.connection.execute(OFFERED, (pattern,))]


def _tables(shell: Shell, pattern: str = "%") -> None:
    shell.print_lines(name for name, _ in _offered(shell, pattern))
    shell.print_lines(name for (name,) in shell.connection.execute(TABLES, (pattern,)))


def _schema(shell: Shell, pattern: str = "%") -> None:
    shell.print_lines(f"{name}({columns})" for name, columns in _offered(shell, pattern))
    shell.print_lines(sql for (sql,) in shell.connection.execute(SCHEMA, (pattern,)))


def _mode(shell: Shell, mode: str) -> None:
    if mode not in MODES:
        raise click.UsageError(f"the modes are {', '.join(MODES)}")
    shell.style = MODES[mode]


def _headers(shell: Shell, state: str) -> None:
    if state not in {"on", "off"}:
        raise click.UsageError(".headers is on or off")
    shell.style = shell.style._replace(heading=state == "on")


def _consistency(shell: Shell, level: str = "") -> None:
    if level:
        shell.set_consistency(level)
    else:
        click.echo(shell.consistency)


def _timer(shell: Shell, state: str) -> None:
    if state not in {"on", "off"}:
        raise click.UsageError(".timer is on or off")
    shell.timer = state == "on"


def _explain(shell: Shell, *sql: str) -> None:
    shell.print_lines(explain_tree(shell.connection, " ".join(sql)))


def _databases(shell: Shell) -> None:
    rows = [
        (one.name, one.size_bytes, one.quota_bytes or None)
        for one in finish(databases.listed(shell.servers))
    ]
    shell.print_found(["name", "size_bytes", "quota_bytes"], iter(rows))


def _create(shell: Shell, name: str) -> None:
    finish(databases.create(shell.servers, name))
    shell.open(name)


def _drop(shell: Shell, name: str) -> None:
    if name == KEYSPACE:
        raise click.UsageError("etcd's keyspace is always there: `etcdctl del` deletes keys")
    if shell.paged:
        click.confirm(f"Drop {name} with all that is in it?", abort=True, err=True)
    finish(databases.drop(shell.servers, name))
    if shell.database == name:
        shell.close()


def _quota(shell: Shell, name: str, size: str) -> None:
    if not size.isdecimal() or len(size) > 18:  # must fit in a 64-bit integer
        raise click.UsageError("the size is a number of bytes, 0 for no limit")
    if name == KEYSPACE:
        raise click.UsageError("the servers' --quota-backend-bytes limits etcd's keyspace")
    finish(databases.set_quota(shell.servers, name, int(size)))


def _help(shell: Shell) -> None:
    width = max(len(f"{name} {dot.arguments}") for name, dot in DOTS.items())
    shell.print_lines(
        f"{f'{name} {dot.arguments}':{width}}  {dot.text}" for name, dot in DOTS.items()
    )


def _quit(_: Shell) -> None:
    raise Finished


DOTS: Final = {
    ".backup": Dot("FILE", "Write the database, as it is at one moment, to a file.", back_up),
    ".consistency": Dot("[LEVEL]", "linearizable, bounded(SECONDS) or local.", _consistency),
    ".create": Dot("NAME", "Make a database and open it.", _create),
    ".databases": Dot("", "List the databases.", _databases),
    ".drop": Dot("NAME", "Drop a database with all that is in it.", _drop),
    ".dump": Dot("[TABLE...]", "Print the database as SQL.", dump),
    ".exit": Dot("", "Leave.", _quit),
    ".explain": Dot("SQL", "Show how SQLite would run a statement.", _explain),
    ".headers": Dot("on|off", "Whether to print the names of columns.", _headers),
    ".help": Dot("", "Show this.", _help),
    ".import": Dot("FILE TABLE", "Insert a CSV file, with or without a line of names.", import_csv),
    ".mode": Dot("MODE", f"How to print rows: {', '.join(MODES)}.", _mode),
    ".open": Dot("NAME", "Open another database.", Shell.open),
    ".quit": Dot("", "Leave.", _quit),
    ".quota": Dot("NAME BYTES", "Limit the size of a database; 0 for no limit.", _quota),
    ".read": Dot("FILE", "Run the statements of a file, all of them or none.", read),
    ".restore": Dot("FILE", "Replace the database by a file of SQLite, or leave it.", restore),
    ".schema": Dot("[PATTERN]", "Show how tables were made.", _schema),
    ".tables": Dot("[PATTERN]", "List tables and views.", _tables),
    ".timer": Dot("on|off", "Say how long statements take.", _timer),
}  # fmt: skip


def run_dot(shell: Shell, line: str) -> None:
    """Run a dot command. Raises UsageError for an unknown command or wrong arguments."""
    name, _, rest = line.partition(" ")
    dot = DOTS.get(name)
    if dot is None:
        meant = nearest(name, DOTS, SQLITE3S_DOTS, likeness=0.75)
        guess = f"did you mean {meant}? " if meant else ""
        raise click.UsageError(f"no command {name}: {guess}.help lists them")
    try:
        words = [rest.strip()] if name == ".explain" else shlex.split(rest)
    except ValueError as error:
        raise click.UsageError(f"{name}: {error}") from None
    least = sum(not word.startswith("[") for word in dot.arguments.split())
    most = len(dot.arguments.split()) if "..." not in dot.arguments else len(words)
    if not least <= len(words) <= most or "" in words:
        raise click.UsageError(f"usage: {name} {dot.arguments}".rstrip())
    dot.run(shell, *words)


# --- the command ----------------------------------------------------------------------------------
NAMES = """
    SELECT name FROM pragma_table_list WHERE schema = 'main' AND type <> 'shadow'
    UNION SELECT c.name FROM pragma_table_list AS t, pragma_table_xinfo(t.name) AS c
    WHERE t.schema = 'main' AND t.type <> 'shadow'
"""

# Longer than an election, but short enough for a user who mistyped an address.
TIMEOUT_S = 10.0
STATEMENT_S = 900.0  # per statement, including replication, once a server has responded


def _as_sqlite3(function: Callable[..., None]) -> Any:
    """Add sqlite3's options to the command. Otherwise ``-csv`` would be parsed as ``-c sv``."""
    for name in SQLITE3S:
        flag = click.option(f"-{name}", f"--{name}", "sqlite3s", flag_value=name, hidden=True)
        function = flag(function)
    function = click.option("-cmd", "--cmd", "before", multiple=True, hidden=True)(function)
    heading = "-header/-noheader"
    return click.option(heading, "heading", default=None, hidden=True)(function)


@click.command("sql", cls=GuidedCommand)
@click.argument("database", default="")
@click.argument("further", nargs=-1, metavar="[SQL]...")
@click.option(
    "-c", "--command", "said", multiple=True, metavar="SQL", help="Run this and leave; repeatable."
)
@click.option("--create", is_flag=True, help="Make the database if there is none of this name.")
@click.option(
    "-m", "--mode", type=click.Choice(list(MODES)), default="table", help="How to print rows."
)
@_as_sqlite3
@click.option(
    "--consistency",
    default="linearizable",
    show_default=True,
    help="What reads must see: linearizable, bounded(SECONDS) or local.",
)
@connection_options
def command(
    database: str,
    further: Sequence[str],
    said: Sequence[str],
    create: bool,
    mode: str,
    sqlite3s: str | None,
    heading: bool | None,
    before: Sequence[str],
    consistency: str,
    endpoints: str,
    tls: ClientTls,
) -> None:
    """Run SQL on a database of a cluster.

    At a terminal it is a shell; .help lists its commands. In a pipe it runs what it reads, and
    ends with exit code 1 at the first error. SQL behind the name is run as that of -c, after it.

    sqlite3's -csv, -json, -line, -column, -list, -header and -cmd mean what they mean there.
    """
    said = (*said, *further)
    targets = parse_endpoints(endpoints, tls)
    at_terminal = not said and sys.stdin.isatty() and sys.stdout.isatty()
    style = SQLITE3S[sqlite3s] if sqlite3s else MODES[mode]
    if heading is not None:
        style = style._replace(heading=heading)
    settings = {"database": database, "consistency": consistency, "create": create}
    shell = _opened(settings, targets, style, paged=at_terminal)
    try:
        if at_terminal:
            shell.make()
        run_all(shell, enumerate(before, 1))
        if at_terminal:
            converse(shell)
        elif said:
            run_all(shell, enumerate(said, 1))
        else:
            run_all(shell, batched(whole(lines_of(sys.stdin))))
        shell.make()
        if shell.database and shell.connection.in_transaction:
            click.echo("dqlite-py: the last transaction is undone: no COMMIT ended it", err=True)
    except UnicodeDecodeError as error:
        raise click.ClickException(f"what is read is no UTF-8 ({error}): save it so") from None
    except Stopped as error:
        raise advised(error.message, targets[0]) from None
    finally:
        shell.close()


def _opened(
    settings: dict[str, Any], targets: Sequence[Target], style: Style, *, paged: bool
) -> Shell:
    """Return a shell that is connected to the named database, if any. Raises ClickException."""
    database = settings["database"]
    if "://" in database:
        raise click.ClickException(
            f"name the database alone, and servers by --endpoints: {database}"
        )
    kind = "file" if os.path.isfile(database) else "path"
    is_elsewhere = click.ClickException(
        f"{database} is a {kind}, and a database here has a name alone: "
        "`dqlite-py sql NAME --create -c '.restore FILE'` brings a file in"
    )
    if "/" in database:
        raise is_elsewhere
    user, password = caller() or ("", "")
    try:
        given = Settings(
            addresses=tuple(map(str, targets)),
            user=user,
            password=password,
            timeout_s=TIMEOUT_S,
            **settings,
        )
        return Shell(given, targets, style, paged=paged)
    except Error as error:
        if is_of_no_database(error) and os.path.isfile(database):
            raise is_elsewhere from None
        raise advised(str(error), targets[0]) from None


def run_all(shell: Shell, texts: Iterable[tuple[int, str | Batch]]) -> None:
    """Run numbered inputs until an error or .quit. Raises ScriptAborted with the line number."""
    for number, text in texts:
        try:
            shell.run_text(text, run_dot)
        except Finished:
            return
        except (BrokenPipeError, Stopped):  # not the fault of any line
            raise
        except (Error, OSError, click.ClickException) as error:
            is_file = isinstance(text, str) and not text.startswith(".") and os.path.isfile(text)
            remedy = f": it is a file, which `.read {text}` runs" if is_file else ""
            raise Stopped(f"{place_of_error(number, text)}: {_reason(error)}{remedy}") from None


def converse(shell: Shell) -> None:
    """Run the interactive prompt until the user quits."""
    from dqlite_py.cli.sql_prompt import Words, meant, open_prompt

    prompt = open_prompt(Words(DOTS, lambda: _names(shell)))
    click.echo(".help lists commands, .quit leaves. A statement ends with a semicolon.")
    while True:
        try:
            typed = prompt.prompt(f"{shell.database or 'no database'}> ")
            shell.run_text(meant(typed), run_dot)
        except (EOFError, Finished):
            return
        except KeyboardInterrupt:
            click.echo("interrupted", err=True)
        except (Error, OSError, click.ClickException) as error:
            click.secho(escape_controls(_reason(error)), fg="red", err=True)
        except click.Abort:
            click.echo("left as it is", err=True)


def _reason(error: Exception) -> str:
    """Return an error's message, without the errno."""
    if isinstance(error, click.ClickException):
        return error.message
    if isinstance(error, OSError) and error.filename is not None:
        return f"{printable(str(error.filename))}: {error.strerror}"
    return str(error)


def _names(shell: Shell) -> list[str]:
    """Return the names to complete: tables and columns, or databases. Empty after an error."""
    try:
        with shell.attend():
            if not shell.database:
                return [one.name for one in finish(databases.listed(shell.servers))]
            return [name for (name,) in shell.connection.execute(NAMES, consistency="local")]
    except (Error, click.ClickException):
        return []

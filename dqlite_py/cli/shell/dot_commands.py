"""The registry of the shell's dot commands, and most of their implementations.

The commands that import or export data are in ``file_commands`` and ``sql_file``.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

import click

from dqlite_py.cli.shell.file_commands import (
    TABLES_QUERY,
    back_up_database,
    dump_database,
    import_csv,
    restore_database,
)
from dqlite_py.cli.shell.formats import OUTPUT_MODES
from dqlite_py.cli.shell.sql_file import run_sql_file
from dqlite_py.cli.shell.state import KEYSPACE_DATABASE, ShellQuit, SqlShell
from dqlite_py.cli.suggestions import SQLITE3_DOT_ALIASES, closest_match
from dqlite_py.client import Connection, OperationalError
from dqlite_py.sql.session import admin
from dqlite_py.sql.session.transport import run_blocking

# The tables of etcd's keyspace are virtual, so SQLite lists them only as modules.
KEYSPACE_TABLES_QUERY = """
    SELECT module.name, group_concat(field.name, ', ')
    FROM pragma_module_list AS module, pragma_table_xinfo(module.name) AS field
    WHERE module.name IN ('indexes', 'kv', 'kv_at', 'kv_history', 'leases', 'members')
    AND module.name LIKE ?1 GROUP BY module.name ORDER BY module.name
"""
SCHEMA_QUERY = """
    SELECT sql || ';' FROM sqlite_schema
    WHERE sql NOT NULL AND tbl_name LIKE ?1
    AND name NOT LIKE 'sqlite~_%' ESCAPE '~' AND tbl_name NOT LIKE '~_dqlite~_%' ESCAPE '~'
    AND name NOT IN (SELECT name FROM pragma_table_list WHERE type = 'shadow')
    ORDER BY tbl_name, type <> 'table', name
"""
ENCODING: Final = click.Option(["--encoding"], default="utf-8")
HEADER: Final = click.Option(["--header/--no-header"], default=None)


class DotCommand(NamedTuple):
    """A dot command of the shell: its argument synopsis, its help text, its implementation and its options."""

    arguments: str
    help_text: str
    run: Callable[..., None]
    options: tuple[click.Option, ...] = ()


def _keyspace_tables(shell: SqlShell, pattern: str) -> list[tuple[str, str]]:
    """Return the virtual tables that show etcd's keys in SQL, as pairs of a name and a column list.

    Only names that match the LIKE ``pattern`` are included. The result is empty unless the shell
    has the database ``etcd`` open.
    """
    if shell.database != KEYSPACE_DATABASE:
        return []
    return list(shell.connection.execute(KEYSPACE_TABLES_QUERY, (pattern,)))


def _tables(shell: SqlShell, pattern: str = "%") -> None:
    shell.print_lines(name for name, _ in _keyspace_tables(shell, pattern))
    shell.print_lines(name for (name,) in shell.connection.execute(TABLES_QUERY, (pattern,)))


def _schema(shell: SqlShell, pattern: str = "%") -> None:
    shell.print_lines(f"{name}({columns})" for name, columns in _keyspace_tables(shell, pattern))
    shell.print_lines(sql for (sql,) in shell.connection.execute(SCHEMA_QUERY, (pattern,)))


def _mode(shell: SqlShell, mode: str) -> None:
    if mode not in OUTPUT_MODES:
        raise click.UsageError(f"unknown mode {mode}: use one of {', '.join(OUTPUT_MODES)}")
    shell.style = OUTPUT_MODES[mode]


def _headers(shell: SqlShell, state: str) -> None:
    if state not in {"on", "off"}:
        raise click.UsageError("usage: .headers on|off")
    shell.style = shell.style._replace(show_heading=state == "on")


def _consistency(shell: SqlShell, level: str = "") -> None:
    if level:
        shell.set_consistency(level)
    else:
        click.echo(shell.consistency)


def _timer(shell: SqlShell, state: str) -> None:
    if state not in {"on", "off"}:
        raise click.UsageError("usage: .timer on|off")
    shell.shows_timing = state == "on"


def _explain(shell: SqlShell, *sql: str) -> None:
    shell.print_lines(format_query_plan(shell.connection, " ".join(sql)))


def format_query_plan(connection: Connection, sql: str) -> Iterator[str]:
    """Yield the query plan of a statement as an indented tree."""
    depths = {0: -1}
    rows = connection.execute(f"EXPLAIN QUERY PLAN {sql}").fetchall()
    if not rows:
        raise OperationalError("this statement has no query plan")
    for number, parent, _, detail in rows:
        depths[number] = depths[parent] + 1
        yield "  " * depths[number] + detail


def _databases(shell: SqlShell) -> None:
    rows = [(one.name, one.size_bytes, one.quota_bytes or None) for one in shell.list_databases()]
    shell.print_result(["name", "size_bytes", "quota_bytes"], iter(rows))


def _create(shell: SqlShell, name: str) -> None:
    shell.require_no_uncommitted_writes()
    run_blocking(admin.create_database(shell.failover_client, name))
    shell.open(name)


def _drop(shell: SqlShell, name: str) -> None:
    if name == KEYSPACE_DATABASE:
        raise click.UsageError("cannot drop the database etcd, which holds etcd's keys: delete keys with `etcdctl del`")
    if shell.interactive:
        click.confirm(f"Drop the database {name} and all its data?", abort=True, err=True)
    run_blocking(admin.drop_database(shell.failover_client, name))
    if shell.database == name:
        shell.close()


def _quota(shell: SqlShell, name: str, size: str) -> None:
    if not size.isdecimal() or len(size) > 18:  # must fit in a 64-bit integer
        raise click.UsageError(f"invalid quota {size}: give a number of bytes, or 0 for no limit")
    if name == KEYSPACE_DATABASE:
        raise click.UsageError("cannot set a quota on the database etcd: use the server flag --quota-backend-bytes")
    run_blocking(admin.set_quota(shell.failover_client, name, int(size)))


def _help(shell: SqlShell) -> None:
    width = max(len(f"{name} {dot.arguments}") for name, dot in DOT_COMMANDS.items())
    shell.print_lines(f"{f'{name} {dot.arguments}':{width}}  {dot.help_text}" for name, dot in DOT_COMMANDS.items())


def _quit(_: SqlShell) -> None:
    raise ShellQuit


DOT_COMMANDS: Final = {
    ".backup": DotCommand("FILE", "Save a consistent copy of the database as a SQLite file.", back_up_database),
    ".consistency": DotCommand(
        "[LEVEL]", "Show or set read consistency: linearizable, bounded(SECONDS), local.", _consistency
    ),
    ".create": DotCommand("NAME", "Create a database and open it.", _create),
    ".databases": DotCommand("", "List the databases.", _databases),
    ".drop": DotCommand("NAME", "Delete a database and all its data.", _drop),
    ".dump": DotCommand("[TABLE...]", "Print the database as SQL.", dump_database),
    ".exit": DotCommand("", "Exit the shell.", _quit),
    ".explain": DotCommand("SQL", "Show the query plan of a statement.", _explain),
    ".headers": DotCommand("on|off", "Show or hide column names.", _headers),
    ".help": DotCommand("", "List the dot commands.", _help),
    ".import": DotCommand(
        "FILE TABLE", "Import CSV. Options: --encoding=NAME, --header, --no-header.", import_csv, (ENCODING, HEADER)
    ),
    ".mode": DotCommand("MODE", f"Set the output format: {', '.join(OUTPUT_MODES)}.", _mode),
    ".open": DotCommand("NAME", "Open another database.", SqlShell.open),
    ".quit": DotCommand("", "Exit the shell.", _quit),
    ".quota": DotCommand("NAME BYTES", "Limit the size of a database; 0 for no limit.", _quota),
    ".read": DotCommand(
        "FILE", "Run an SQL file as one transaction. Option: --encoding=NAME.", run_sql_file, (ENCODING,)
    ),
    ".restore": DotCommand("FILE", "Replace the database with a SQLite file, atomically.", restore_database),
    ".schema": DotCommand("[PATTERN]", "Show the CREATE statements.", _schema),
    ".tables": DotCommand("[PATTERN]", "List tables and views.", _tables),
    ".timer": DotCommand("on|off", "Show the run time of each statement.", _timer),
}


def run_dot_command(shell: SqlShell, line: str) -> None:
    """Run a dot command. Raises UsageError for an unknown command or wrong arguments."""
    name, _, rest = line.partition(" ")
    dot = DOT_COMMANDS.get(name)
    if dot is None:
        suggestion = closest_match(name, DOT_COMMANDS, SQLITE3_DOT_ALIASES, min_similarity=0.75)
        guess = f"Did you mean {suggestion}? " if suggestion else ""
        raise click.UsageError(f"unknown command {name}. {guess}Enter .help for a list")
    try:
        words = [rest.strip()] if name == ".explain" else shlex.split(rest)
    except ValueError as error:
        raise click.UsageError(f"{name}: {error}") from None
    options = {}
    if dot.options:
        parser = click.Command(name, params=list(dot.options), add_help_option=False)
        try:
            parsed = parser.make_context(name, words, allow_extra_args=True)
        except click.NoSuchOption as error:
            raise click.UsageError(f"{name} has no option {error.option_name}. Enter .help for its options") from None
        words, options = parsed.args, parsed.params
    min_words = sum(not word.startswith("[") for word in dot.arguments.split())
    max_words = len(dot.arguments.split()) if "..." not in dot.arguments else len(words)
    if not min_words <= len(words) <= max_words or "" in words:
        raise click.UsageError(f"usage: {name} {dot.arguments}".rstrip())
    dot.run(shell, *words, **options)

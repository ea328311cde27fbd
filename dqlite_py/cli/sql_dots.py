"""The table of the shell's dot commands, and those commands that transfer no data."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

import click

from dqlite_py.cli.nearest import SQLITE3S_DOTS, nearest
from dqlite_py.cli.sql_files import TABLES, back_up, dump, import_csv, read, restore
from dqlite_py.cli.sql_output import MODES
from dqlite_py.cli.sql_shell import KEYSPACE, Finished, Shell
from dqlite_py.client import (
    Connection,
    OperationalError,
    databases,
)
from dqlite_py.client.wire import finish

# The tables of etcd's keyspace are virtual, so SQLite lists them only as modules.
OFFERED = """
    SELECT module.name, group_concat(field.name, ', ')
    FROM pragma_module_list AS module, pragma_table_xinfo(module.name) AS field
    WHERE module.name IN ('indexes', 'kv', 'kv_at', 'kv_history', 'leases', 'members')
    AND module.name LIKE ?1 GROUP BY module.name ORDER BY module.name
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


def explain_tree(connection: Connection, sql: str) -> Iterator[str]:
    """Yield the query plan of a statement as an indented tree."""
    depths = {0: -1}
    rows = connection.execute(f"EXPLAIN QUERY PLAN {sql}").fetchall()
    if not rows:
        raise OperationalError("SQLite has no plan for it")
    for number, parent, _, detail in rows:
        depths[number] = depths[parent] + 1
        yield "  " * depths[number] + detail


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

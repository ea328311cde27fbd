"""``dqlite-py sql``: runs SQL from a terminal, a pipe or the command line."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import click

from dqlite_py.admin.remote.diagnosis import explain_driver_error
from dqlite_py.admin.remote.endpoints import (
    ClientTlsOptions,
    ServerTarget,
    connection_options,
    driver_settings,
    parse_endpoints,
)
from dqlite_py.cli.shell.batches import WriteBatch, batch_writes, format_error_location
from dqlite_py.cli.shell.dot_commands import DOT_COMMANDS, run_dot_command
from dqlite_py.cli.shell.formats import OUTPUT_MODES, SQLITE3_MODES, OutputStyle
from dqlite_py.cli.shell.splitter import split_input
from dqlite_py.cli.shell.state import ScriptAborted, ShellQuit, SqlShell
from dqlite_py.cli.shell.text_input import read_lines_with_pause_markers
from dqlite_py.cli.suggestions import SuggestingCommand
from dqlite_py.client import Error
from dqlite_py.lib.system.escaping import escape_controls, printable
from dqlite_py.sql.session.exceptions import is_no_such_database

COMPLETION_NAMES_QUERY = """
    SELECT name FROM pragma_table_list WHERE schema = 'main' AND type <> 'shadow'
    UNION SELECT c.name FROM pragma_table_list AS t, pragma_table_xinfo(t.name) AS c
    WHERE t.schema = 'main' AND t.type <> 'shadow'
"""

# Longer than an election, but short enough for a user who mistyped an address.
CONNECT_TIMEOUT_S = 10.0


def _sqlite3_options(function: Callable[..., None]) -> Any:
    """Add the options of the sqlite3 shell, such as ``-csv`` and ``-header``, to a click command.

    Without them, click would parse ``-csv`` as the option ``-c`` with the value ``sv``.
    """
    for name in SQLITE3_MODES:
        flag = click.option(f"-{name}", f"--{name}", "sqlite3_mode", flag_value=name, hidden=True)
        function = flag(function)
    function = click.option("-cmd", "--cmd", "before", multiple=True, hidden=True)(function)
    heading = "-header/-noheader"
    return click.option(heading, "heading", default=None, hidden=True)(function)


@click.command("sql", cls=SuggestingCommand)
@click.argument("database", default="")
@click.argument("further", nargs=-1, metavar="[SQL]...")
@click.option(
    "-c", "--command", "commands", multiple=True, metavar="SQL", help="Run SQL or a dot command, then exit. Repeatable."
)
@click.option("--create", is_flag=True, help="Create the database if it does not exist.")
@click.option(
    "-m", "--mode", type=click.Choice(list(OUTPUT_MODES)), default="table", show_default=True, help="Output format."
)
@_sqlite3_options
@click.option(
    "--consistency",
    default="linearizable",
    show_default=True,
    help="Read consistency: linearizable, bounded(SECONDS) or local.",
)
@connection_options
def command(
    further: Sequence[str],
    commands: Sequence[str],
    mode: str,
    sqlite3_mode: str | None,
    heading: bool | None,
    before: Sequence[str],
    endpoints: str,
    tls: ClientTlsOptions,
    **settings: Any,  # the driver's: database, create and consistency
) -> None:
    """Run SQL on a database of a cluster.

    Without SQL arguments, this starts an interactive shell at a terminal (.help lists its
    commands), or runs the statements on standard input. SQL arguments run after those of -c. A
    script stops at its first error, with exit code 1.

    The sqlite3 options -csv, -json, -line, -column, -list, -header and -cmd are also accepted.
    """
    commands = (*commands, *further)
    targets = parse_endpoints(endpoints, tls)
    at_terminal = not commands and sys.stdin.isatty() and sys.stdout.isatty()
    style = SQLITE3_MODES[sqlite3_mode] if sqlite3_mode else OUTPUT_MODES[mode]
    if heading is not None:
        style = style._replace(show_heading=heading)
    shell = _open_shell(settings, targets, style, interactive=at_terminal)
    try:
        if at_terminal:
            shell.create_pending_database()
        run_script(shell, enumerate(before, 1))
        if at_terminal:
            run_interactive(shell)
        elif commands:
            run_script(shell, enumerate(commands, 1))
        else:
            run_script(shell, batch_writes(split_input(read_lines_with_pause_markers(sys.stdin))))
        shell.create_pending_database()
        shell.require_no_uncommitted_writes(
            "the last transaction was still open, and was rolled back. End it with COMMIT, or a dry run with ROLLBACK"
        )
    except ScriptAborted as error:
        raise explain_driver_error(error, targets[0]) from None
    finally:
        shell.close()


def _open_shell(
    settings: dict[str, Any], targets: Sequence[ServerTarget], style: OutputStyle, *, interactive: bool
) -> SqlShell:
    """Return a shell that is connected to the named database, if any. Raises ClickException."""
    database = settings["database"]
    if "://" in database:
        raise click.ClickException("DATABASE must be a name, not a URL: pass the servers with --endpoints")
    kind = "file" if os.path.isfile(database) else "path"
    is_elsewhere = click.ClickException(
        f"{database} is a {kind}, not the name of a database in the cluster. "
        "To import a SQLite file, run `dqlite-py sql NAME --create -c '.restore FILE'`"
    )
    if "/" in database:
        raise is_elsewhere
    try:
        given = driver_settings(map(str, targets), timeout_s=CONNECT_TIMEOUT_S, **settings)
        return SqlShell(given, targets, style, interactive=interactive)
    except Error as error:
        if is_no_such_database(error) and os.path.isfile(database):
            raise is_elsewhere from None
        raise explain_driver_error(error, targets[0]) from None


def run_script(shell: SqlShell, texts: Iterable[tuple[int, str | WriteBatch]]) -> None:
    """Run a script's statements and dot commands up to ``.quit``. An error raises ScriptAborted with its line."""
    for number, text in texts:
        try:
            shell.run_input(text, run_dot_command)
        except ShellQuit:
            return
        except (BrokenPipeError, ScriptAborted):  # not the fault of any line
            raise
        except (Error, OSError, click.ClickException) as error:
            is_file = isinstance(text, str) and not text.startswith(".") and os.path.isfile(text)
            remedy = f". To run this file, use `.read {text}`" if is_file else ""
            raise ScriptAborted(f"{format_error_location(number, text)}: {_reason(error)}{remedy}") from None


def run_interactive(shell: SqlShell) -> None:
    """Run the interactive prompt until the user quits."""
    from dqlite_py.cli.shell.prompt import SqlCompleter, add_missing_dot, create_prompt_session

    prompt = create_prompt_session(SqlCompleter(DOT_COMMANDS, lambda: _names(shell)))
    click.echo("Enter .help for a list of commands, or .quit to exit. End SQL statements with a semicolon.")
    while True:
        try:
            typed = prompt.prompt(f"{shell.database or 'no database'}> ")
            shell.run_input(add_missing_dot(typed), run_dot_command)
        except (EOFError, ShellQuit):
            return
        except KeyboardInterrupt:
            click.echo("interrupted", err=True)
        except (Error, OSError, click.ClickException) as error:
            click.secho(escape_controls(_reason(error)), fg="red", err=True)
        except click.Abort:
            click.echo("cancelled; nothing was changed", err=True)


def _reason(error: Exception) -> str:
    """Return an error's message, without the errno."""
    if isinstance(error, click.ClickException):
        return error.message
    if isinstance(error, OSError) and error.filename is not None:
        return f"{printable(str(error.filename))}: {error.strerror}"
    return str(error)


def _names(shell: SqlShell) -> list[str]:
    """Return the names that the shell offers for tab completion, or an empty list after an error.

    These are the table and column names of the open database. If no database is open, they are the
    names of the databases.
    """
    try:
        with shell.abort_on_connection_loss():
            if not shell.database:
                return [one.name for one in shell.list_databases()]
            return [name for (name,) in shell.connection.execute(COMPLETION_NAMES_QUERY, consistency="local")]
    except (Error, click.ClickException):
        return []

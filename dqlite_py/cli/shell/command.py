"""``dqlite-py sql``: runs SQL from a terminal, a pipe or the command line."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import click

from dqlite_py.cli.diagnosis import explain_driver_error
from dqlite_py.cli.endpoints import ClientTlsOptions, ServerTarget, connection_options, driver_settings, parse_endpoints
from dqlite_py.cli.shell.batches import WriteBatch, batch_writes, format_error_location
from dqlite_py.cli.shell.dot_commands import DOT_COMMANDS, run_dot_command
from dqlite_py.cli.shell.formats import OUTPUT_MODES, SQLITE3_MODES, OutputStyle
from dqlite_py.cli.shell.splitter import split_input
from dqlite_py.cli.shell.state import ScriptAborted, ShellQuit, SqlShell
from dqlite_py.cli.shell.stdin import read_lines_with_pause_markers
from dqlite_py.cli.suggestions import SuggestingCommand
from dqlite_py.client import Error, admin
from dqlite_py.client.exceptions import is_no_such_database
from dqlite_py.client.transport import run_blocking
from dqlite_py.system.escaping import escape_controls, printable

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
@click.option("-c", "--command", "commands", multiple=True, metavar="SQL", help="Run this and leave; repeatable.")
@click.option("--create", is_flag=True, help="Make the database if there is none of this name.")
@click.option("-m", "--mode", type=click.Choice(list(OUTPUT_MODES)), default="table", help="How to print rows.")
@_sqlite3_options
@click.option(
    "--consistency",
    default="linearizable",
    show_default=True,
    help="What reads must see: linearizable, bounded(SECONDS) or local.",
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

    At a terminal it is a shell; .help lists its commands. In a pipe it runs what it reads, and
    ends with exit code 1 at the first error. SQL behind the name is run as that of -c, after it.

    sqlite3's -csv, -json, -line, -column, -list, -header and -cmd mean what they mean there.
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
        if shell.database and shell.connection.in_transaction:
            click.echo("dqlite-py: the last transaction is undone: no COMMIT ended it", err=True)
    except UnicodeDecodeError as error:
        raise click.ClickException(f"what is read is no UTF-8 ({error}): save it so") from None
    except ScriptAborted as error:
        raise explain_driver_error(error.message, targets[0]) from None
    finally:
        shell.close()


def _open_shell(
    settings: dict[str, Any], targets: Sequence[ServerTarget], style: OutputStyle, *, interactive: bool
) -> SqlShell:
    """Return a shell that is connected to the named database, if any. Raises ClickException."""
    database = settings["database"]
    if "://" in database:
        raise click.ClickException(f"name the database alone, and servers by --endpoints: {database}")
    kind = "file" if os.path.isfile(database) else "path"
    is_elsewhere = click.ClickException(
        f"{database} is a {kind}, and a database here has a name alone: "
        "`dqlite-py sql NAME --create -c '.restore FILE'` brings a file in"
    )
    if "/" in database:
        raise is_elsewhere
    try:
        given = driver_settings(map(str, targets), timeout_s=CONNECT_TIMEOUT_S, **settings)
        return SqlShell(given, targets, style, interactive=interactive)
    except Error as error:
        if is_no_such_database(error) and os.path.isfile(database):
            raise is_elsewhere from None
        raise explain_driver_error(str(error), targets[0]) from None


def run_script(shell: SqlShell, texts: Iterable[tuple[int, str | WriteBatch]]) -> None:
    """Run a script's statements and dot commands, until its end or ``.quit``.

    The first error raises ScriptAborted with the line number.
    """
    for number, text in texts:
        try:
            shell.run_input(text, run_dot_command)
        except ShellQuit:
            return
        except (BrokenPipeError, ScriptAborted):  # not the fault of any line
            raise
        except (Error, OSError, click.ClickException) as error:
            is_file = isinstance(text, str) and not text.startswith(".") and os.path.isfile(text)
            remedy = f": it is a file, which `.read {text}` runs" if is_file else ""
            raise ScriptAborted(f"{format_error_location(number, text)}: {_reason(error)}{remedy}") from None


def run_interactive(shell: SqlShell) -> None:
    """Run the interactive prompt until the user quits."""
    from dqlite_py.cli.shell.prompt import SqlCompleter, add_missing_dot, create_prompt_session

    prompt = create_prompt_session(SqlCompleter(DOT_COMMANDS, lambda: _names(shell)))
    click.echo(".help lists commands, .quit leaves. A statement ends with a semicolon.")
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
            click.echo("left as it is", err=True)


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
                return [one.name for one in run_blocking(admin.list_databases(shell.failover_client))]
            return [name for (name,) in shell.connection.execute(COMPLETION_NAMES_QUERY, consistency="local")]
    except (Error, click.ClickException):
        return []

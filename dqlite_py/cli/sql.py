"""``dqlite-py sql``: runs SQL from a terminal, a pipe or the command line."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import click

from dqlite_py.cli.diagnosis import advised
from dqlite_py.cli.endpoints import ClientTls, Target, caller, connection_options, parse_endpoints
from dqlite_py.cli.nearest import GuidedCommand
from dqlite_py.cli.sql_batches import Batch, batched, place_of_error
from dqlite_py.cli.sql_dots import DOTS, run_dot
from dqlite_py.cli.sql_input import lines_of
from dqlite_py.cli.sql_output import MODES, SQLITE3S, Style
from dqlite_py.cli.sql_script import whole
from dqlite_py.cli.sql_shell import Finished, Shell, Stopped
from dqlite_py.client import (
    Error,
    databases,
)
from dqlite_py.client.exceptions import is_of_no_database
from dqlite_py.client.settings import Settings
from dqlite_py.client.wire import finish
from dqlite_py.system.escaping import escape_controls, printable

NAMES = """
    SELECT name FROM pragma_table_list WHERE schema = 'main' AND type <> 'shadow'
    UNION SELECT c.name FROM pragma_table_list AS t, pragma_table_xinfo(t.name) AS c
    WHERE t.schema = 'main' AND t.type <> 'shadow'
"""

# Longer than an election, but short enough for a user who mistyped an address.
TIMEOUT_S = 10.0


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

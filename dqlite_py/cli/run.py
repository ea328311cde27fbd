"""``dqlite-py run``: runs a program with some of its SQLite files redirected to a cluster."""

from __future__ import annotations

import os
import signal
from typing import Final

import click

from dqlite_py.client import Error
from dqlite_py.client.redirection import redirect
from dqlite_py.server.failures import print_error

URL_PREFIX: Final = "dqlite://"
# The exit codes of a shell.
EXIT_NOT_EXECUTABLE: Final = 126
EXIT_NOT_FOUND: Final = 127


def _parse_databases(_ctx: click.Context, _option: click.Parameter, values: tuple[str, ...]) -> list[tuple[str, str]]:
    parts = [value.partition(f"={URL_PREFIX}") for value in values]
    if not all(path and separator for path, separator, _ in parts):
        # The value is not repeated, because it may contain a password.
        raise click.BadParameter(f"use PATH=URL, such as app.db={URL_PREFIX}127.0.0.1/app")
    return [(os.path.expanduser(path), URL_PREFIX + rest) for path, _, rest in parts]


@click.command("run", context_settings={"allow_interspersed_args": False})
@click.option(
    "--database",
    "databases",
    metavar="PATH=URL",
    multiple=True,
    required=True,
    callback=_parse_databases,
    help="Open the database at URL instead of the SQLite file PATH. Repeat the option for more files.",
)
@click.argument("program", nargs=-1, required=True, type=click.UNPROCESSED)
def command(databases: list[tuple[str, str]], program: tuple[str, ...]) -> int:
    """Run a Python program with its SQLite files redirected to a cluster.

    The program and its Python child processes need no changes, but dqlite_py must be installed for
    their interpreter. Other files are not affected. PATH must not contain data. The program
    replaces this command, so it receives the signals and sets the exit code.

    \b
    Example:
      dqlite-py run --database app.db=dqlite://root:PASSWORD@10.0.0.1/app -- python app.py
    """
    try:
        for path, url in databases:
            redirect(path, url)
    except Error as error:
        raise click.ClickException(str(error)) from error
    # Python ignores these signals, and the program would inherit that.
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    try:
        os.execvp(program[0], program)  # noqa: S606 - the user's own command
    except OSError as error:
        print_error(f"cannot run {program[0]}: {error.strerror}")
        return EXIT_NOT_FOUND if isinstance(error, FileNotFoundError) else EXIT_NOT_EXECUTABLE

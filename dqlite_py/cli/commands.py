"""The click command tree, which handles every command line except one that starts a server."""

from __future__ import annotations

from collections.abc import Sequence
from importlib import import_module
from io import StringIO

import click

from dqlite_py.cli.main import COMMANDS, EXIT_REFUSED, EXIT_USAGE, collector_spared, complain
from dqlite_py.cli.nearest import GuidedGroup
from dqlite_py.system.escaping import escape_controls


class LazyGroup(GuidedGroup):
    """A group that imports each subcommand on first use, from the location in ``COMMANDS``."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the names of all subcommands, sorted."""
        del ctx
        return sorted(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import and return a subcommand, or None if there is none with this name."""
        del ctx
        if cmd_name not in COMMANDS:
            return None
        module, _, name = COMMANDS[cmd_name][0].partition(":")
        with collector_spared():
            command = getattr(import_module(module), name or "command")
        assert isinstance(command, click.Command), cmd_name
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the subcommands for ``--help`` without importing them."""
        with formatter.section("Commands"):
            formatter.write_dl([(name, COMMANDS[name][1]) for name in self.list_commands(ctx)])


def _show_version(ctx: click.Context, _option: click.Parameter, wanted: bool) -> None:
    if wanted and not ctx.resilient_parsing:
        from dqlite_py.version import PRODUCT_VERSION  # imported lazily, because it reads files

        click.echo(f"dqlite-py, version {PRODUCT_VERSION}")
        ctx.exit()


@click.group(cls=LazyGroup)
@click.option(
    "--version",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_show_version,
    help="Show the version and exit.",
)
def dqlite_py() -> None:
    """Run a Raft-replicated SQLite that serves the etcd v3 API."""


def run(arguments: Sequence[str] | None) -> int:
    """Run a command and return its exit code. click's errors are printed, all others propagate."""
    try:
        result = dqlite_py.main(
            args=None if arguments is None else list(arguments),
            prog_name="dqlite-py",
            standalone_mode=False,
        )
    except click.UsageError as error:
        error.show(usage := StringIO())
        click.echo(escape_controls(usage.getvalue()), err=True, nl=False)
        return EXIT_USAGE
    except click.ClickException as error:
        click.echo(f"dqlite-py: {escape_controls(error.format_message())}", err=True)
        return EXIT_REFUSED
    except click.Abort as error:
        if isinstance(error.__cause__, KeyboardInterrupt):
            complain("interrupted")
        return EXIT_REFUSED
    return result if isinstance(result, int) else 0

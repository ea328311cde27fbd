"""The top-level click group of ``dqlite-py``, and the table of its subcommands.

Click handles every command line except one that starts a server.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Sequence
from importlib import import_module
from io import StringIO

import click

from dqlite_py.cli.suggestions import SuggestingGroup
from dqlite_py.lib.system.escaping import escape_controls
from dqlite_py.lib.system.secret_arguments import mask_passwords

# Each subcommand's location and summary, under its heading in ``--help``. Subcommands are imported
# on use, so that a server does not load tables and progress bars.
COMMAND_SECTIONS = {
    "Run servers": {
        "server": ("dqlite_py.cli.server", "Run a server."),
        "service": ("dqlite_py.cli.service", "Install, configure or recover a server's systemd service."),
        "demo": ("dqlite_py.cli.demo.tour", "Start three local servers and demonstrate a failover."),
    },
    "Manage a cluster": {
        "status": ("dqlite_py.cli.status", "Show the state of the servers and report problems."),
        "top": ("dqlite_py.cli.top", "Show a live view of the cluster."),
        "usage": ("dqlite_py.cli.usage", "Show which keys fill the etcd keyspace."),
        "reclaim": ("dqlite_py.cli.reclaim", "Free space in the etcd keyspace, and clear the NOSPACE alarm."),
        "member": ("dqlite_py.cli.members", "List, add, update, remove, promote and compare members."),
        "leader": ("dqlite_py.cli.members:leader_command", "Transfer leadership."),
    },
    "Work with data": {
        "sql": ("dqlite_py.cli.shell.command", "Run SQL statements, or open an SQL shell."),
        "run": ("dqlite_py.cli.run", "Run a sqlite3 program on the cluster without changing it."),
        "webhook": ("dqlite_py.cli.webhook", "Push the changes of SQL databases to URLs."),
        "snapshot": ("dqlite_py.cli.snapshot", "Back up and restore a cluster, or undo deletions."),
        "import": ("dqlite_py.cli.transfer:import_command", "Convert the data of k3s, etcd or MicroK8s to a snapshot."),
        "export": ("dqlite_py.cli.transfer:export_command", "Convert a snapshot to a database for k3s or etcd."),
    },
    "Manage credentials": {
        "token": ("dqlite_py.cli.token", "Show, generate or rotate the cluster token."),
        "auth": ("dqlite_py.cli.auth", "Enable authentication, and give users access."),
        "bearer-token": ("dqlite_py.cli.bearer_token", "Issue, list and revoke the bearer tokens of users."),
        "certificate": ("dqlite_py.cli.certificate", "Issue client certificates, or rotate the CA."),
    },
    "Set up the shell": {
        "completion": ("dqlite_py.cli.manual:completion", "Print a shell completion script."),
        "manual": ("dqlite_py.cli.manual:manual", "Write the man pages of all commands."),
    },
}
COMMANDS = {name: entry for section in COMMAND_SECTIONS.values() for name, entry in section.items()}
_SURROGATE = re.compile(r"[\ud800-\udfff]")


class LazyGroup(SuggestingGroup):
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
        command = getattr(import_module(module), name or "command")
        assert isinstance(command, click.Command), cmd_name
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the subcommands by topic for ``--help``, without importing them."""
        del ctx
        for heading, section in COMMAND_SECTIONS.items():
            with formatter.section(heading):
                formatter.write_dl([(name, summary) for name, (_, summary) in section.items()])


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
@click.pass_obj
def dqlite_py(on_imported: Callable[[], None] | None) -> None:
    """Run a Raft-replicated SQLite that serves the etcd v3 API and SQL.

    Use `dqlite-py COMMAND --help` for the options of a command. To work with keys, use etcdctl.
    """
    if on_imported is not None:
        on_imported()


def run_command(arguments: Sequence[str] | None, on_imported: Callable[[], None] | None = None) -> int:
    """Run the command line ``arguments`` through click, and return the exit code.

    ``on_imported`` is called after the import of the subcommand, before it runs.
    Click's own exceptions are printed on standard error. All other exceptions propagate.
    """
    try:
        result = dqlite_py.main(
            args=None if arguments is None else list(arguments),
            prog_name="dqlite-py",
            standalone_mode=False,
            obj=on_imported,
        )
    except click.UsageError as error:
        error.show(usage := StringIO())
        click.echo(escape_controls(mask_passwords(usage.getvalue())), err=True, nl=False)
        return error.exit_code
    except click.ClickException as error:
        click.echo(f"dqlite-py: {escape_controls(mask_passwords(error.format_message()))}", err=True)
        return error.exit_code
    except click.Abort as error:
        if isinstance(error.__cause__, KeyboardInterrupt):
            click.echo("dqlite-py: interrupted", err=True)
        return 1
    except UnicodeEncodeError as error:
        # Python decodes such an argument with surrogates, which no request can contain.
        if error.encoding != "utf-8" or not any(map(_SURROGATE.search, sys.argv if arguments is None else arguments)):
            raise
        click.echo("dqlite-py: an argument is not valid UTF-8: convert it, or check the locale", err=True)
        return click.UsageError.exit_code
    return result if isinstance(result, int) else 0

"""``dqlite-py server`` as a click command, for ``--help``, ``--version`` and usage errors.

A valid command line that starts a server bypasses click; see ``main``.
"""

from __future__ import annotations

import click

from dqlite_py.cli.go_flags import WrongFlag, as_options, commands_flags, values
from dqlite_py.cli.process import run_server
from dqlite_py.config import ENV_PREFIX, ETCD_ENV_PREFIX, SETTINGS, UNSUPPORTED_FLAGS, flag_aliases, nearest
from dqlite_py.version import PRODUCT_VERSION, SERVER_VERSION


def build_options() -> list[click.Parameter]:
    """Return a click option for every flag of ``dqlite-py server``.

    Flags of etcd that are accepted but ignored here are hidden from ``--help``.
    """
    parameters: list[click.Parameter] = [
        click.Option(
            ["--config-file"],
            metavar="FILE",
            help="Settings as YAML, or TOML if named *.toml; keys are the flags' names.",
        ),
        click.Option(["--check-config"], metavar="[=BOOL]", help="Say whether the settings are in order, and exit."),
        click.Option(
            ["--version"],
            is_flag=True,
            is_eager=True,
            expose_value=False,
            callback=_show_version,
            help="Show which etcd this server presents, and exit.",
        ),
    ]
    for setting in SETTINGS:
        text = setting.help_text
        if setting.default not in ("", None) and "[default" not in text:
            default = "true" if setting.default is True else setting.default or "false"
            text += f" [default: {default}]"
        metavar = "[=BOOL]" if setting.is_switch else "SECRET" if setting.is_secret else "VALUE"
        for name in flag_aliases(setting.name):
            shown = name == setting.name
            parameters.append(click.Option([f"--{name}"], metavar=metavar, help=text, hidden=not shown))
    served = {setting.name for setting in SETTINGS}
    others = [flag.name for flag in UNSUPPORTED_FLAGS if flag.name not in served]
    parameters += [click.Option([f"--{name}"], hidden=True) for other in others for name in flag_aliases(other)]
    return parameters


def _show_version(ctx: click.Context, _option: click.Parameter, wanted: bool) -> None:
    """Print the version in the format of ``etcd --version``, which tools for etcd parse, and exit."""
    if not wanted or ctx.resilient_parsing:
        return
    import platform

    system, machine = platform.system().lower(), platform.machine().lower()
    machine = {"x86_64": "amd64", "aarch64": "arm64"}.get(machine, machine)
    click.echo(f"etcd Version: {SERVER_VERSION}")
    click.echo(f"Git SHA: dqlite_py {PRODUCT_VERSION}")
    click.echo(f"Go Version: none, {platform.python_implementation()} {platform.python_version()}")
    click.echo(f"Go OS/Arch: {system}/{machine}")
    ctx.exit()


class ServerCommand(click.Command):
    """A click command with Go-style flags. Its click options are built only when needed."""

    def get_params(self, ctx: click.Context) -> list[click.Parameter]:
        """Return the click options, building them on first use."""
        self.params = self.params or build_options()
        return super().get_params(ctx)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the flags of ``dqlite-py server``. Raises click.UsageError if they are invalid.

        For an unknown flag, the error suggests only the most similar flag, instead of click's list
        of all similar flags.
        """
        known = commands_flags()
        try:
            normalized = as_options(args, known)
        except WrongFlag as wrong:
            if not wrong.unknown:
                raise click.UsageError(str(wrong)) from None
            suggestion = nearest(wrong.unknown, (f"--{name}" for name in known))
            raise click.NoSuchOption(
                wrong.unknown, possibilities=[suggestion] if suggestion else None, ctx=ctx
            ) from None
        given = values(normalized)
        if given is None or ctx.resilient_parsing:
            return super().parse_args(ctx, normalized)
        ctx.params.update(given)
        return []


command = ServerCommand(
    "server",
    callback=run_server,
    context_settings={"help_option_names": ["-h", "--help"]},
    help=(
        "Run a server.\n\n"
        f"Every flag has a variable {ENV_PREFIX}NAME, also {ETCD_ENV_PREFIX}NAME, and a key in "
        "--config-file. A flag beats a variable; a file stands alone. On a data directory that "
        "already belongs to a cluster, --cluster-init and --token are ignored, and "
        "--server only says from which address the others are reached.\n\n"
        "etcd's other flags are accepted and warned of, or refused: docs/flags.md lists them."
    ),
)

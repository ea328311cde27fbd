"""``dqlite-py server`` as a click command, for ``--help``, ``--version`` and usage errors.

A valid command line that starts a server bypasses click; see ``main``.
"""

from __future__ import annotations

import click

from dqlite_py.cli.process import run_server
from dqlite_py.lib.config import ENV_PREFIX, ETCD_ENV_PREFIX, SETTINGS, UNSUPPORTED_FLAGS, Topic, flag_aliases, nearest
from dqlite_py.lib.go_flags import WrongFlag, as_options, commands_flags, values
from dqlite_py.version import PRODUCT_VERSION, SERVER_VERSION


def build_options() -> list[click.Parameter]:
    """Return a click option for every flag of ``dqlite-py server``.

    Flags of etcd that are accepted but ignored here are hidden from ``--help``.
    """
    parameters: list[click.Parameter] = [
        click.Option(
            ["--config-file"],
            metavar="FILE",
            help="Read the settings from this YAML file, or TOML file if its name ends in .toml.",
        ),
        click.Option(["--check-config"], metavar="", help="Validate the configuration and exit."),
        click.Option(
            ["--version"],
            is_flag=True,
            is_eager=True,
            expose_value=False,
            callback=_show_version,
            help="Show the version in etcd's format and exit.",
        ),
    ]
    for setting in SETTINGS:
        text = setting.help_text + (f" [default: {setting.shown_default}]" if setting.shown_default else "")
        for name in flag_aliases(setting.name):
            is_alias = name != setting.name
            parameters.append(click.Option([f"--{name}"], metavar=setting.placeholder, help=text, hidden=is_alias))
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

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the general options, and then the flags of the settings by topic."""
        topics = {f"--{setting.name}": setting.topic for setting in SETTINGS}
        rows: dict[Topic | None, list[tuple[str, str]]] = {topic: [] for topic in (None, *Topic)}
        for option in self.get_params(ctx):
            if record := option.get_help_record(ctx):
                rows[topics.get(option.opts[0])].append((record[0].rstrip(), record[1]))
        for topic, records in rows.items():
            with formatter.section("Options" if topic is None else topic.value):
                formatter.write_dl(records)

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
        "\b\n"
        "Create a cluster on 10.0.0.1, then join it from another machine:\n"
        "  dqlite-py server --name n1 --cluster-init --token-file token \\\n"
        "    --root-password-file root-password \\\n"
        "    --listen-client-urls http://0.0.0.0:2379 \\\n"
        "    --listen-peer-urls http://10.0.0.1:2380\n"
        "  dqlite-py server --name n2 --server http://10.0.0.1:2379 \\\n"
        "    --token-file token --listen-client-urls http://0.0.0.0:2379\n\n"
        "Use the same command for every start: a server that has data never creates or joins another cluster.\n\n"
        f"Every setting also has environment variables, such as {ENV_PREFIX}DATA_DIR and {ETCD_ENV_PREFIX}DATA_DIR, "
        "and a key in the configuration file. A flag overrides a variable, and a configuration file replaces both.\n\n"
        "Separate the items of a list with commas. Write durations as 500ms, 30s or 1h30m. "
        "Turn off a boolean flag with =false.\n\n"
        "docs/flags.md also lists the etcd flags that are ignored or rejected."
    ),
)

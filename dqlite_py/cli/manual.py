"""``dqlite-py manual`` and ``completion``: generated man pages and shell completion."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

import click
from click.shell_completion import get_completion_class

from dqlite_py.cli.startup import COMPLETION_ENV_VARIABLE
from dqlite_py.cli.suggestions import SuggestingCommand
from dqlite_py.version import PRODUCT_VERSION

SHELLS: Final = ("bash", "zsh", "fish")
# Characters that roff or its fonts would change.
ROFF_ESCAPES: Final = str.maketrans(
    {"\\": r"\e", "-": r"\-", "'": r"\(aq", '"': r"\(dq", "`": r"\(ga", "^": r"\(ha", "~": r"\(ti"}
)


class RoffFormatter(click.HelpFormatter):
    """Renders a command's ``--help`` text as a man page in roff."""

    def write_usage(self, prog: str, args: str = "", prefix: str | None = None) -> None:
        """Write the SYNOPSIS section and begin the DESCRIPTION section."""
        del prefix
        self.write(f".SH SYNOPSIS\n.B {_roff(prog)}\n{_roff(args)}\n.SH DESCRIPTION\n")

    def write_heading(self, heading: str) -> None:
        """Begin a section."""
        self.write(f".SH {_roff(heading.upper())}\n")

    def write_paragraph(self) -> None:
        """Do nothing: a man page needs no blank line between paragraphs.

        ``write_text`` begins each paragraph with roff's paragraph macro instead.
        """

    def write_text(self, text: str) -> None:
        r"""Write help text as roff paragraphs.

        A paragraph that begins with click's no-rewrap marker (a backspace character) keeps its line
        breaks.
        """
        for paragraph in re.split(r"\n\s*\n", text.strip()):
            kept = paragraph.startswith("\b")
            lines = [_roff(line.strip()) for line in paragraph.lstrip("\b\n").splitlines()]
            self.write("\n".join([".PP", *([".nf", *lines, ".fi"] if kept else lines), ""]))

    def write_dl(self, rows: Iterable[tuple[str, str]], col_max: int = 30, col_spacing: int = 2) -> None:
        """Write a list of options or commands with their descriptions."""
        del col_max, col_spacing
        for first, second in rows:
            self.write(f".TP\n.B {_roff(first)}\n{_roff(' '.join(second.split()))}\n")


def _roff(text: str) -> str:
    """Escape text for roff."""
    escaped = text.translate(ROFF_ESCAPES)
    return rf"\&{escaped}" if escaped.startswith(".") else escaped


def render_pages(command: click.Command, name: str, parent: click.Context | None) -> Iterator[str]:
    """Yield the man pages of a command and of all its subcommands. Each begins with its title."""
    # Click caches a command's help option, with the names that its first context has.
    ctx = click.Context(command, info_name=name, parent=parent, **command.context_settings)
    title = ctx.command_path.replace(" ", "-")
    page = RoffFormatter()
    page.write(f'.TH {_roff(title.upper())} 1 "" "dqlite\\-py {PRODUCT_VERSION}"\n')
    page.write(f".SH NAME\n{_roff(title)} \\- {_roff(command.get_short_help_str(limit=200))}\n")
    command.format_help(ctx, page)
    yield page.getvalue()
    if isinstance(command, click.Group):
        for subcommand_name in command.list_commands(ctx):
            subcommand = command.get_command(ctx, subcommand_name)
            assert subcommand is not None, subcommand_name
            yield from render_pages(subcommand, subcommand_name, ctx)


@click.command(cls=SuggestingCommand)
@click.argument(
    "folder", metavar="DIRECTORY", type=click.Path(exists=True, file_okay=False, writable=True, path_type=Path)
)
@click.pass_context
def manual(ctx: click.Context, folder: Path) -> None:
    """Write the man pages of all commands.

    \b
    Example:
      dqlite-py manual /usr/local/share/man/man1
    """
    root = ctx.find_root()
    for text in render_pages(root.command, root.info_name or "dqlite-py", None):
        name = text.split(maxsplit=2)[1].replace(r"\-", "-").lower()
        (folder / f"{name}.1").write_text(text, "utf-8")


@click.command(cls=SuggestingCommand)
@click.argument("shell", type=click.Choice(SHELLS))
@click.pass_context
def completion(ctx: click.Context, shell: str) -> None:
    """Print a shell completion script.

    To enable completion, add the line for your shell to its startup file:

    \b
    eval "$(dqlite-py completion bash)"          in ~/.bashrc
    eval "$(dqlite-py completion zsh)"           in ~/.zshrc, after compinit
    dqlite-py completion fish | source           in ~/.config/fish/config.fish
    """
    completion_class = get_completion_class(shell)
    assert completion_class is not None, shell
    click.echo(completion_class(ctx.find_root().command, {}, "dqlite-py", COMPLETION_ENV_VARIABLE).source())

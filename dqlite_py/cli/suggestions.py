"""Suggestions of the form "Did you mean ...?" for mistyped commands and options."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import pairwise
from typing import Final

import click

MAX_LISTED_COMMANDS: Final = 4  # a group with fewer subcommands lists them in the error
MIN_SIMILARITY: Final = 0.55  # difflib's ratio; "--tls" and "--cert" are below it

# Options that operators know from etcdctl, kubectl and curl.
OPTION_ALIASES: Final = {
    "address": "--endpoints",
    "ca": "--cacert",
    "d": "--data-dir",
    "format": "--output",
    "h": "--help",
    "host": "--endpoints",
    "insecure": "--insecure-skip-tls-verify",
    "json": "--output",
    "k": "--insecure-skip-tls-verify",
    "m": "--mode",
    "o": "--output",
    "password": "--user",
    "server": "--endpoints",
    "trusted-ca-file": "--cacert",
    "u": "--user",
    "url": "--endpoints",
    "w": "--output",
    "write-out": "--output",
}
# Commands differ in which of these they have.
EQUIVALENT_OPTIONS: Final = {"--mode": "--output", "--output": "--mode"}
# etcdctl also accepts these before the subcommand.
SUBCOMMAND_OPTIONS: Final = {"--cacert", "--cert", "--endpoints", "--insecure-skip-tls-verify", "--key", "--user"}
SUBCOMMAND_ALIASES: Final = {
    "check": "status",
    "create": "save",
    "del": "remove",
    "delete": "remove",
    "info": "status",
    "join": "add",
    "k3s": "kine",
    "ls": "list",
    "rm": "remove",
    "rollback": "restore",
    "show": "list",
    "transfer": "move",
    "undo": "history",
    "verify": "status",
}
COMMAND_ALIASES: Final = {
    "add": "member add",
    "alarm": "reclaim",
    "backup": "snapshot save",
    "certificate": "",  # suppress the similar but unrelated match
    "cluster": "status --cluster",
    "compact": "reclaim",
    "compaction": "reclaim",
    "databases": "sql -c .databases",
    "defrag": "reclaim",
    "du": "usage",
    "endpoint": "status --cluster",
    "health": "status --cluster",
    "help": "--help",
    "history": "snapshot history",
    "install": "service install",
    "join": "server --server URL --token TOKEN",
    "list": "member list",
    "metrics": "top",
    "migrate": "import",
    "move-leader": "leader move",
    "promote": "member promote",
    "remove": "member remove",
    "restore": "snapshot restore",
    "rollback": "service restore",
    "run": "server",
    "shell": "sql",
    "start": "server",
    "stop": "",
    "undo": "snapshot history",
    "update": "member update",
    "version": "--version",
    "witness": "server --witness",
}
SQLITE3_DOT_ALIASES: Final = {  # commands of sqlite3's shell, and their equivalents here
    ".clone": ".backup",
    ".eqp": ".explain",
    ".indexes": ".schema",
    ".save": ".backup",
    ".separator": ".import",
}
ETCDCTL_COMMANDS: Final = {"del", "elect", "get", "lease", "lock", "put", "role", "txn", "user", "watch"}


def closest_match(
    word: str, known: Iterable[str], aliases: Mapping[str, str], min_similarity: float = MIN_SIMILARITY
) -> str:
    """Return the item of ``known`` that the user probably meant by ``word``; empty if none.

    ``word`` may be a key of ``aliases``, a prefix of the item, or a misspelling.
    """
    bare = word.lstrip("-").replace("_", "-").lower()
    names = {candidate.lstrip("-"): candidate for candidate in known}
    wanted = aliases.get(bare, f"--{bare}")
    for candidate in (wanted, EQUIVALENT_OPTIONS.get(wanted, wanted)):
        if candidate in names.values():
            return candidate
    from dqlite_py.lib.config.misspellings import nearest  # imported lazily, because typos are rare

    longer = [candidate for candidate in names if len(bare) > 1 and candidate.startswith(bare)]
    return names.get(longer[0] if longer else nearest(bare, names, min_similarity) or "", "")


class SuggestingCommand(click.Command):
    """A click command that suggests the closest option when it is given an unknown one.

    It also rejects an option whose value is missing, instead of using the next option as the value.
    """

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the command line. Raises click.UsageError."""
        given = list(args)
        options = [one for one in self.get_params(ctx) if isinstance(one, click.Option)]
        names = {name for one in options for name in (*one.opts, *one.secondary_opts)}
        valued = {name for one in options if not (one.is_flag or one.count) for name in one.opts}
        for word, following in pairwise(given):
            if word in valued and following.startswith("--") and following in names:
                raise click.UsageError(f"Option {word} needs a value before {following}.", ctx)
        try:
            return super().parse_args(ctx, args)
        except click.NoSuchOption as error:
            # For a Go-style option such as -endpoints, click reports only the first letter.
            written = (one.partition("=")[0] for one in given if one.startswith(error.option_name))
            word = next(written, error.option_name)
            known = [name for one in self.get_params(ctx) for name in one.opts if name[:2] == "--"]
            suggestion = closest_match(word, known, OPTION_ALIASES)
            remedy = f" Did you mean {suggestion}?" if suggestion else ""
            raise click.UsageError(f"No such option {word}.{remedy}", ctx) from None


class SuggestingGroup(click.Group):
    """A click group that suggests the closest subcommand when it is given an unknown one."""

    command_class = SuggestingCommand

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the command line up to the subcommand. Raises click.UsageError."""
        try:
            return super().parse_args(ctx, args)
        except click.NoSuchOption as error:
            if error.option_name not in SUBCOMMAND_OPTIONS:
                raise
            command = next((one for one in args if one in self.list_commands(ctx)), "COMMAND")
            example = f"`{ctx.command_path} {command} {error.option_name}`"
            reason = f"Option {error.option_name} must come after the command, as in {example}."
            raise click.UsageError(reason, ctx) from None

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Find the subcommand. Raises click.UsageError with a suggestion if there is none."""
        word = args[0]
        if word.startswith("-") or self.get_command(ctx, word) is not None:
            return super().resolve_command(ctx, args)
        suggestion = closest_match(word, self.list_commands(ctx), SUBCOMMAND_ALIASES)
        if ctx.parent is None:  # an alias takes precedence over a similar spelling
            suggestion = COMMAND_ALIASES.get(word, suggestion)
        known = self.list_commands(ctx)
        remedy = f" Available commands: {', '.join(known)}." if len(known) < MAX_LISTED_COMMANDS else ""
        if suggestion:
            remedy = f" Did you mean `{ctx.command_path} {suggestion}`?"
        if ctx.parent is None and word == "restore":
            remedy = f" To roll back an installed cluster, use `{ctx.command_path} service restore`.{remedy}"
        if ctx.parent is None and word in ETCDCTL_COMMANDS:
            remedy = f" Use `etcdctl {word}`, which works with dqlite-py servers."
        raise click.UsageError(f"No such command {word!r}.{remedy}", ctx)

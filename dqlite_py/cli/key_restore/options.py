"""The options of ``dqlite-py snapshot restore`` that restore keys."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import wraps
from typing import Any, Final, NamedTuple

import click
from click.core import ParameterSource

_OPTIONS: Final = (
    click.option("-n", "--namespace", metavar="NAME", help="Restore this Kubernetes namespace, or an --object in it."),
    click.option(
        "--object", "object_name", metavar="KIND/NAME", help="Restore this Kubernetes object and its dependents."
    ),
    click.option("--prefix", metavar="PREFIX", help="Restore the keys that start with this prefix."),
    click.option("--replace", is_flag=True, help="Overwrite existing keys, instead of keeping them."),
    click.option("--dry-run", is_flag=True, help="List the keys that would be restored, and change nothing."),
    click.option(
        "--k3s-token-file",
        "token_files",
        multiple=True,
        type=click.Path(exists=True, dir_okay=False),
        metavar="FILE",
        help="File with a k3s server token, for encrypted Secrets. Can be repeated. This machine's is always used.",
    ),
)
_OF_OTHER_MODES: Final = (
    *("data_dir", "name", "peer_urls", "token", "token_file"),
    *("bump_revision", "mark_compacted", "database", "target"),
)


class KeyRestoreOptions(NamedTuple):
    """The keys to restore, and how to treat them."""

    namespace: str | None = None
    object_name: str | None = None
    prefix: str | None = None
    replace: bool = False
    dry_run: bool = False
    token_files: tuple[str, ...] = ()


def key_restore_options(function: Callable[..., None]) -> Callable[..., None]:
    """Add the options to a click command. Its argument ``keys`` is None unless they select keys."""

    @wraps(function)
    def with_keys(**arguments: Any) -> None:
        options = KeyRestoreOptions(*map(arguments.pop, KeyRestoreOptions._fields))
        function(keys=_validated(options), **arguments)

    decorated: Callable[..., None] = with_keys
    for option in reversed(_OPTIONS):
        decorated = option(decorated)
    return decorated


def _validated(options: KeyRestoreOptions) -> KeyRestoreOptions | None:
    namespace, name = options.namespace, options.object_name
    if namespace is None and name is None and options.prefix is None:
        _refuse(KeyRestoreOptions._fields, "applies only with --namespace, --object or --prefix")
        return None
    _refuse(_OF_OTHER_MODES, "cannot be used with --namespace, --object or --prefix")
    if options.prefix is not None:
        _refuse(("namespace", "object_name"), "cannot be used with --prefix")
    if namespace is not None and not re.fullmatch(r"[a-z0-9-]+", namespace):
        raise click.UsageError(f"--namespace: {namespace!r} is not the name of a Kubernetes namespace")
    if name is not None and not re.fullmatch(r"[\w.-]+/[^/\ud800-\udfff]+", name):
        raise click.UsageError(f"--object: {name!r} is not of the form KIND/NAME, such as deployment/web")
    return options


def _refuse(names: tuple[str, ...], reason: str) -> None:
    context = click.get_current_context()
    for parameter in context.command.params:
        if parameter.name in names and context.get_parameter_source(parameter.name) is ParameterSource.COMMANDLINE:
            raise click.UsageError(f"{parameter.opts[-1]} {reason}")

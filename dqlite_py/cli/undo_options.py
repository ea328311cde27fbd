"""The options of ``dqlite-py snapshot restore`` and ``history`` that concern keys, and the request that they make."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterator
from functools import partial, wraps
from typing import TYPE_CHECKING, Any, Final

import click
from click.core import ParameterSource

from dqlite_py.admin.remote.endpoints import ClientTlsOptions
from dqlite_py.admin.service_backups import find_all_backups, is_default_directory
from dqlite_py.admin.undo.request import KeyRestoreOptions, Request
from dqlite_py.backup.past.revision_times import Bound
from dqlite_py.backup.restore.time_input import parse_time
from dqlite_py.cli.snapshot_options import IDENTITY_FILES_KEY, announce_time
from dqlite_py.lib.config.parsing import parse_unsigned_duration_s

if TYPE_CHECKING:
    from dqlite_py.backup.restore.new_cluster import RestoreSource


def _parse_bound(_context: click.Context, parameter: click.Parameter, text: str | None) -> Bound | None:
    try:
        bound = None if text is None else _bound_of(text.strip())
    except ValueError as error:
        raise click.UsageError(f"{parameter.opts[0]}: {error}, an age such as 90m, or a revision") from None
    if bound and bound.unix_s is not None:
        announce_time(parameter.opts[0], bound.unix_s)
    return bound


def _bound_of(text: str) -> Bound:
    """Parse a revision, an age such as ``2d`` or ``1h30m``, or a time. Raises ValueError."""
    if re.fullmatch(r"[0-9]{1,18}", text):
        return Bound(revision=int(text))
    in_hours = re.sub(r"^([0-9]{1,6})d", lambda days: f"{int(days[1]) * 24}h", text)
    age_s = parse_unsigned_duration_s(in_hours)
    return Bound(parse_time(text) if age_s is None else time.time() - age_s)


_SELECTION_OPTIONS: Final = (
    click.option(
        "-n",
        "--namespace",
        "namespaces",
        multiple=True,
        metavar="NAME",
        help="Select this Kubernetes namespace, or an --object in it. Can be repeated.",
    ),
    click.option(
        "--object",
        "objects",
        multiple=True,
        metavar="KIND/NAME",
        help="Select this Kubernetes object, which returns with its dependents. Can be repeated.",
    ),
    click.option(
        "--prefix",
        "prefixes",
        multiple=True,
        metavar="PREFIX",
        help="Select the keys that start with this prefix. Can be repeated.",
    ),
    click.option(
        "--since",
        metavar="WHEN",
        callback=_parse_bound,
        help="Start of the period of the changes: an age such as 90m or 2d, a time such as 14:02, or a revision.",
    ),
    click.option("--before", metavar="WHEN", callback=_parse_bound, help="End of that period, which is not included."),
    click.option(
        "--k3s-token-file",
        "token_files",
        multiple=True,
        type=click.Path(exists=True, dir_okay=False),
        metavar="FILE",
        help="File with a k3s server token, for encrypted Secrets. Can be repeated. This machine's is always used.",
    ),
)
_KEPT_OPTIONS: Final = ("directory", "endpoints", "cacert", "cert", "key", "token_files")
_OF_OTHER_MODES: Final = (
    *("data_dir", "name", "peer_urls", "token", "token_file"),
    *("bump_revision", "mark_compacted", "database", "target"),
)


def selection_options(function: Callable[..., None]) -> Callable[..., None]:
    """Add the options that select keys and a period to a click command."""
    for option in reversed(_SELECTION_OPTIONS):
        function = option(function)
    return function


def key_restore_options(function: Callable[..., None]) -> Callable[..., None]:
    """Add the options to a click command. Its argument ``keys`` is None unless they select keys."""

    @selection_options
    @click.option("--replace", is_flag=True, help="Overwrite existing keys, instead of keeping them.")
    @click.option("--dry-run", is_flag=True, help="List the keys that would be restored, and change nothing.")
    @click.option("--yes", is_flag=True, help="Restore without asking. Without a terminal, the answer is otherwise no.")
    @wraps(function)
    def with_keys(**arguments: Any) -> None:
        options = KeyRestoreOptions(*map(arguments.pop, KeyRestoreOptions._fields))
        function(keys=_validated(options), **arguments)

    return with_keys


def _validated(options: KeyRestoreOptions) -> KeyRestoreOptions | None:
    if not (options.namespaces or options.objects or options.prefixes):
        hint = "To roll back the whole cluster of an installed service, run `dqlite-py service restore`"
        _refuse(KeyRestoreOptions._fields, f"applies only with --namespace, --object or --prefix. {hint}")
        return None
    _refuse(_OF_OTHER_MODES, "cannot be used with --namespace, --object or --prefix")
    if options.has_period:
        _refuse(("until",), "selects one state, so it cannot be used with a period. A period ends with --before")
    if not options.since:
        _refuse(("before",), "needs --since. For the state at one moment, use --until or --revision instead")
    validate_selection(options)
    return options


def validate_selection(options: KeyRestoreOptions) -> None:
    """Raise click.UsageError for an invalid name, period or combination."""
    if options.prefixes:
        _refuse(("namespaces", "objects"), "cannot be used with --prefix")
    for namespace in options.namespaces:
        if not re.fullmatch(r"[a-z0-9-]+", namespace):
            raise click.UsageError(f"--namespace: {namespace!r} is not the name of a Kubernetes namespace")
    for name in options.objects:
        if not re.fullmatch(r"[\w.-]+/[^/\ud800-\udfff]+", name):
            raise click.UsageError(f"--object: {name!r} is not of the form KIND/NAME, such as deployment/web")
    since, before = options.since, options.before
    if since and before and (since.unix_s is None) == (before.unix_s is None) and before <= since:
        raise click.UsageError("the period is empty: --since must be earlier than --before")


def _refuse(names: tuple[str, ...], reason: str) -> None:
    context = click.get_current_context()
    for parameter in context.command.params:
        if parameter.name in names and context.get_parameter_source(parameter.name) is ParameterSource.COMMANDLINE:
            raise click.UsageError(f"{parameter.opts[-1]} {reason}")


def request_of(
    options: KeyRestoreOptions, backup: RestoreSource, directory: str, endpoints: str, tls: ClientTlsOptions
) -> Request:
    """Return the request of the running click command, whose SOURCE has been resolved to ``backup``."""
    from dqlite_py.backup.past.key_history import Sources  # the other snapshot commands do not need that module

    context, find = click.get_current_context(), partial(find_all_backups, directory, by_content=True)
    sources = Sources(backup, backup.path == context.params["path"], find, not is_default_directory())
    return Request(options, sources, endpoints, tls, tuple(_common_words(context)))


def _common_words(context: click.Context) -> Iterator[str]:
    for parameter in context.command.params:
        name, flag = parameter.name or "", parameter.opts[-1]
        if context.get_parameter_source(name) is not ParameterSource.COMMANDLINE:
            continue
        value = context.meta[IDENTITY_FILES_KEY] if name == "identities" else context.params[name]
        if name in (*_KEPT_OPTIONS, "identities"):
            yield from (word for one in ([value] if isinstance(value, str) else value) for word in (flag, one))
        elif name == "user":  # the command then asks for the password
            yield from (flag, value.partition(":")[0])
        elif name == "timeline":
            yield from (flag, f"{value:x}")
        elif name == "insecure_skip_tls_verify":
            yield flag
    if path := context.params["path"]:
        yield f"./{path}" if path.startswith("-") else path

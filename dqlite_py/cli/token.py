"""``dqlite-py token``: showing and rotating the secret that new servers join with."""

from __future__ import annotations

import os
import pwd
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import click

from dqlite_py.cli.suggestions import SuggestingCommand, SuggestingGroup
from dqlite_py.cluster import token_rotation
from dqlite_py.cluster.ca_names import DERIVED_CA_NAME, common_names, is_managed_ca_name
from dqlite_py.cluster.tokens import CA_TOKEN_MIN_LENGTH, ClusterToken
from dqlite_py.errors import InvalidSetting, StartRefused
from dqlite_py.lib.config.loading import read_token
from dqlite_py.lib.system.escaping import printable
from dqlite_py.lib.system.ownership import as_owner_of
from dqlite_py.replica.journal import token_file
from dqlite_py.replica.journal.datadir import CA_BUNDLE_FILE, PKI_DIRECTORY, TOKEN_FILE

MAX_SUGGESTED_DIRECTORIES = 3


data_dir_option = click.option(
    "--data-dir",
    default="default.dqlite",
    show_default=True,
    envvar="DQLITE_PY_DATA_DIR",
    help="Data directory of the server.",
)


class TokenGroup(SuggestingGroup, SuggestingCommand):
    """The click group of ``dqlite-py token``, which can also run without a subcommand.

    It suggests corrections both for mistyped subcommands and for mistyped options.
    """


@click.group("token", cls=TokenGroup, invoke_without_command=True)
@data_dir_option
@click.option("--generate", is_flag=True, help="Print a new random token, without storing it.")
@click.pass_context
def command(ctx: click.Context, data_dir: str, generate: bool) -> None:
    """Print, generate or rotate the cluster token.

    New servers need the token to join the cluster. Without a subcommand, this prints the token in
    a server's data directory. If the server's client port uses TLS, the printed token includes a
    hash of the CA certificate, with which a joining server verifies the cluster.
    """
    if ctx.invoked_subcommand is not None:
        return
    if generate:
        click.echo(ClusterToken.generate(secrets.token_bytes).text)
        return
    path = Path(os.path.abspath(data_dir))
    try:
        data = (path / TOKEN_FILE).read_bytes()
        authority = _authority(path / PKI_DIRECTORY / CA_BUNDLE_FILE)
    except OSError as error:
        raise StartRefused(reason=_explain_unreadable(path, error)) from None
    token = ClusterToken.parse(token_file.decode(str(path / TOKEN_FILE), data))
    click.echo(token.with_ca_pin(authority))


@command.command("rotate")
@data_dir_option
@click.option("--new-token", metavar="SECRET", help="The new token. [default: a random token]")
@click.option("--new-token-file", metavar="FILE", help="Read the new token from this file.")
def rotate_command(data_dir: str, new_token: str | None, new_token_file: str | None) -> None:
    """Replace the cluster token on this member.

    Run this with the same new token on one member after the other, and restart each. A member
    accepts both tokens until you run `dqlite-py token forget`, so the cluster stays available.
    """
    if new_token and new_token_file:
        raise click.UsageError("pass either --new-token or --new-token-file, not both")
    try:
        given = read_token(new_token_file) if new_token_file else new_token
        token = ClusterToken.parse(given) if given else ClusterToken.generate(secrets.token_bytes)
    except InvalidSetting as error:
        option = "new-token-file" if new_token_file else "new-token"
        raise InvalidSetting(setting=option, reason=error.reason) from None
    path = Path(os.path.abspath(data_dir))
    with _as_owner(path):
        token_rotation.rotate_token(str(path), token)
    click.echo(token.text)
    for line in (
        "Stored the new token, shown above. Restart this member, and wait until it is ready.",
        "Repeat this on each other member, with `dqlite-py token rotate --new-token-file FILE`.",
        "When all members have the new token, run `dqlite-py token forget` on each and restart it again.",
    ):
        click.echo(line, err=True)
    _warn_of_ca(path, token)


def _warn_of_ca(path: Path, token: ClusterToken | None) -> None:
    """Warn that rotating the cluster's join token does not replace the cluster's CA.

    Someone who had the old token may also have the CA's private key, and could still sign
    certificates. Nothing is printed unless dqlite-py manages the CA.
    """
    names = common_names(str(path / PKI_DIRECTORY / CA_BUNDLE_FILE))
    if not any(map(is_managed_ca_name, names)):
        return
    if DERIVED_CA_NAME in names:
        cause = "The CA's key is derived from the cluster's first token, whose holder can still sign"
    else:
        cause = "A holder of the former token may have fetched the CA's key, and could still sign"
    click.echo(
        f"Warning: changing the token does not change the CA. {cause} valid certificates. After "
        "`dqlite-py token forget` and a restart on every member, run `dqlite-py certificate "
        "rotate-ca`.",
        err=True,
    )
    if token is not None and len(token.text) < CA_TOKEN_MIN_LENGTH:
        click.echo(
            f"Warning: rotating the CA and installing more machines require a token of at least "
            f"{CA_TOKEN_MIN_LENGTH} characters; create one with `dqlite-py token --generate`.",
            err=True,
        )


@command.command("forget")
@data_dir_option
def forget_former_token_command(data_dir: str) -> None:
    """Stop accepting the former token after a rotation.

    Run this on each member once all members have been restarted with the new token. It takes
    effect when the member restarts.
    """
    path = Path(os.path.abspath(data_dir))
    with _as_owner(path):
        had = token_rotation.forget_former_token(str(path))
    if not had:
        click.echo("This member has no former token. Nothing was changed.")
        return
    click.echo("Deleted the former token. Restart this member so that it stops accepting that token.")
    _warn_of_ca(path, None)


@contextmanager
def _as_owner(path: Path) -> Iterator[None]:
    """Run the ``with`` block as the user who owns the data directory ``path``.

    This ensures that the server can read the files that the block writes. Raises StartRefused if
    this process cannot act as that user.
    """
    try:
        with as_owner_of(str(path)):
            if (path / TOKEN_FILE).stat().st_uid != os.geteuid():
                raise PermissionError
            yield
    except OSError as error:
        raise StartRefused(reason=_explain_unreadable(path, error)) from None


def _authority(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return b""


def _explain_unreadable(path: Path, error: OSError) -> str:
    """Return a message that says why the cluster's token file cannot be read, and what to do.

    ``path`` is the data directory.
    """
    shown = printable(str(path))
    if isinstance(error, PermissionError):
        owner = _owner(path)
        return f"cannot access {shown}: permission denied. Run this command as {owner} (`sudo -u {owner}`)"
    if not isinstance(error, FileNotFoundError | NotADirectoryError):
        return f"cannot access {shown}: {error.strerror}"
    meant = _data_dirs(path) or _data_dirs(Path.cwd())
    if meant:
        return f"{shown} is not a server's data directory; did you mean {' or '.join(meant)}?"
    return (
        f"{shown} is not a server's data directory; run this command on a member, and pass its --data-dir "
        "(/var/lib/dqlite-py/data for an installed service)"
    )


def _owner(path: Path) -> str:
    """Return the owner of a directory, or of its nearest accessible ancestor."""
    for place in (path, *path.parents):
        try:
            owner = place.stat().st_uid
        except OSError:
            continue
        try:
            return pwd.getpwuid(owner).pw_name
        except KeyError:
            return f"user {owner}"
    return "its owner"


def _data_dirs(parent: Path) -> list[str]:
    """Find up to three data directories inside ``parent``, to suggest them in an error message.

    Return each as the text ``--data-dir PATH``.
    """
    try:
        candidates = sorted(one.parent for one in parent.glob(f"*/{TOKEN_FILE}"))
    except OSError:
        return []
    return [f"--data-dir {printable(str(one))}" for one in candidates[:MAX_SUGGESTED_DIRECTORIES]]

"""``dqlite-py bearer-token``: issuing, listing and revoking the long-lived tokens of users."""

from __future__ import annotations

import json
import math
from typing import Any

import click

from dqlite_py.admin.remote.endpoints import ClientTlsOptions, connection_and_output_options, parse_endpoints
from dqlite_py.admin.remote.rpc import ServerConnection, call_first_available, call_once, fetch_members
from dqlite_py.cli.auth import require_enforced_permissions
from dqlite_py.cli.output import print_rows
from dqlite_py.cli.suggestions import SuggestingGroup
from dqlite_py.lib.config.parsing import parse_unsigned_duration_s
from dqlite_py.pb import bearer_pb2 as pb
from dqlite_py.server.status.formatting import format_timestamp

MAX_TTL_S = 2**32 - 1


@click.group("bearer-token", cls=SuggestingGroup)
def command() -> None:
    """Issue, list and revoke bearer tokens.

    A client sends such a token as `Authorization: Bearer TOKEN`, and has the permissions of the
    token's user. These commands need the role root.
    """


@command.command("issue")
@click.argument("name", metavar="USER")
@click.option("--ttl", metavar="DURATION", help="Time until the token expires, such as 720h. [default: no expiry]")
@click.option("--description", default="", metavar="TEXT", help="A note that `list` shows, such as the purpose.")
@connection_and_output_options
def issue_command(
    name: str, ttl: str | None, description: str, endpoints: str, tls: ClientTlsOptions, output: str
) -> None:
    """Create a token for a user, and print it.

    The cluster stores only a hash, so the token cannot be shown again. Authentication must be
    enabled, unless the user has the role root.

    \b
    Example:
      dqlite-py bearer-token issue alice --ttl 720h --user root
    """
    request = pb.IssueTokenRequest(user=name, description=description, ttl_s=_parse_ttl_s(ttl))
    with ServerConnection(fetch_members(parse_endpoints(endpoints, tls))[0]) as server:
        require_enforced_permissions(server, name)
        response = server.call(request)
    if output == "json":
        click.echo(json.dumps({**_row(response.info), "token": response.token}, indent=2))
    else:
        click.echo(response.token)
        click.echo(f"Issued the token with ID {response.info.id}. Store it now; it cannot be shown again.", err=True)


@command.command("list")
@connection_and_output_options
def list_command(endpoints: str, tls: ClientTlsOptions, output: str) -> None:
    """List the tokens that have not been revoked, including expired ones."""
    _, response = call_first_available(parse_endpoints(endpoints, tls), pb.ListTokensRequest())
    rows = [_row(info) for info in response.tokens]
    if output != "json":
        rows = [{**row, "expires": row["expires"] or "never"} for row in rows]
    print_rows(rows, output)


@command.command("revoke")
@click.argument("token_id", metavar="ID")
@connection_and_output_options
def revoke_command(token_id: str, endpoints: str, tls: ClientTlsOptions, output: str) -> None:
    """Revoke a token, and end the transactions and streams that use it.

    ID is shown by `list`. The token itself also works in its place.
    """
    token_id = token_id.removeprefix("dqlite_").partition("_")[0]
    call_once(parse_endpoints(endpoints, tls), pb.RevokeTokenRequest(id=token_id))
    click.echo(json.dumps({"id": token_id}) if output == "json" else f"Revoked the token with ID {token_id}.")


def _parse_ttl_s(text: str | None) -> int:
    if text is None:
        return 0
    ttl_s = parse_unsigned_duration_s(text)
    if ttl_s is None or not 1 <= ttl_s <= MAX_TTL_S:
        raise click.UsageError(f"--ttl: {text!r} is not a duration between 1s and 136 years, such as 90m or 720h")
    return math.ceil(ttl_s)


def _row(info: pb.TokenInfo) -> dict[str, Any]:
    return {
        "id": info.id,
        "user": info.user,
        "created": format_timestamp(info.created_s),
        "expires": format_timestamp(info.expires_s) if info.expires_s else None,
        "description": info.description,
    }

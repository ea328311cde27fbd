"""``dqlite-py webhook``: pushing the changes of SQL databases to URLs."""

from __future__ import annotations

import json
from contextlib import suppress
from typing import IO, Any

import click

from dqlite_py.admin.remote.endpoints import ClientTlsOptions, connection_and_output_options, parse_endpoints
from dqlite_py.admin.remote.rpc import call_first_available, call_once
from dqlite_py.cli.output import print_rows
from dqlite_py.cli.suggestions import SuggestingGroup
from dqlite_py.lib.system.tls import pem
from dqlite_py.lib.text_files import NotText, decode_text
from dqlite_py.pb import webhook_pb2 as pb

MAX_FILE_BYTES = 64 << 10  # the server refuses less


@click.group("webhook", cls=SuggestingGroup)
def command() -> None:
    """Push the committed changes of SQL databases to URLs.

    Each database can have one webhook. These commands need the role root.
    """


@command.command("set")
@click.argument("database")
@click.argument("url")
@click.option(
    "--secret-file",
    type=click.File("rb"),
    metavar="FILE",
    help="Read the signing secret from this file. [default: the current secret, or a random one]",
)
@click.option(
    "--receiver-ca",
    type=click.File("rb"),
    metavar="FILE",
    help="CA bundle that verifies the receiver's certificate, in PEM. [default: the leader's system CAs]",
)
@connection_and_output_options
def set_command(
    database: str,
    url: str,
    secret_file: IO[bytes] | None,
    receiver_ca: IO[bytes] | None,
    endpoints: str,
    tls: ClientTlsOptions,
    output: str,
) -> None:
    """Create or change a database's webhook, and print its signing secret.

    A new webhook starts at the newest change, and needs PRAGMA change_log=ON. An existing one keeps
    its position, and resumes if its receiver has responded with status 410. After a change of the
    secret, requests also carry a signature with the previous secret for 24 hours.

    \b
    Example:
      dqlite-py webhook set orders https://search.example.com/changes
    """
    request = pb.SetWebhookRequest(database=database, url=url, secret=_read(secret_file), ca_pem=_read_ca(receiver_ca))
    secret = call_once(parse_endpoints(endpoints, tls), request).secret
    click.echo(json.dumps({"database": database, "url": url, "secret": secret}) if output == "json" else secret)


@command.command("list")
@connection_and_output_options
def list_command(endpoints: str, tls: ClientTlsOptions, output: str) -> None:
    """List the webhooks with their lag and last error."""
    _, response = call_first_available(parse_endpoints(endpoints, tls), pb.ListWebhooksRequest())
    rows = list(map(webhook_row, response.webhooks))
    if output != "json":
        rows = [{name: "-" if value is None else value for name, value in row.items()} for row in rows]
    print_rows(rows, output, optional=("sequence",))


@command.command("reset")
@click.argument("database")
@connection_and_output_options
def reset_command(database: str, endpoints: str, tls: ClientTlsOptions, output: str) -> None:
    """Skip the undelivered changes, and continue from the newest one.

    The receiver first gets a reset event, after which it must read the tables again.
    """
    call_once(parse_endpoints(endpoints, tls), pb.ResetWebhookRequest(database=database))
    click.echo(json.dumps({"database": database}) if output == "json" else f"Reset the webhook of {database}.")


@command.command("remove")
@click.argument("database")
@connection_and_output_options
def remove_command(database: str, endpoints: str, tls: ClientTlsOptions, output: str) -> None:
    """Remove a database's webhook. The change log stays enabled."""
    call_once(parse_endpoints(endpoints, tls), pb.RemoveWebhookRequest(database=database))
    click.echo(json.dumps({"database": database}) if output == "json" else f"Removed the webhook of {database}.")


def webhook_row(webhook: pb.WebhookStatus) -> dict[str, Any]:
    """Return a webhook's status as a row of JSON output. Fields that are empty or hidden are null."""
    return {
        "database": webhook.database or None,
        "url": webhook.url or None,
        "state": webhook.state,
        "lag_s": round(webhook.lag_s, 1),
        "sequence": webhook.sequence or None,
        "error": webhook.error or None,
    }


def _read_ca(file: IO[bytes] | None) -> str:
    """Return a CA file as plain PEM, which is the only form that servers accept."""
    if file is None:
        return ""
    content = file.read(pem.MAX_FILE_BYTES)
    with suppress(ValueError):  # the server decides about a damaged file
        if certificates := [block for block in pem.parse_blocks(content) if block.kind == pem.CERTIFICATE]:
            content = pem.join_blocks(certificates)
    return _text(file, content[:MAX_FILE_BYTES])


def _read(file: IO[bytes] | None) -> str:
    return "" if file is None else _text(file, file.read(MAX_FILE_BYTES))


def _text(file: IO[bytes], content: bytes) -> str:
    try:
        text = decode_text(content).strip()
    except NotText as error:
        raise click.UsageError(f"{file.name}, line {error.line}: {error}") from None
    if not text:
        raise click.UsageError(f"{file.name} is empty")
    return text

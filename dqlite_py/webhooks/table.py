"""The replicated table of webhooks, in the primary database. It is created with the first webhook."""

from __future__ import annotations

from collections.abc import Iterable
from enum import StrEnum
from typing import Final, NamedTuple

from dqlite_py.kv.store import get_meta, set_meta
from dqlite_py.replica.contract import SqlConnection
from dqlite_py.webhooks.refusals import InvalidWebhook, WebhookNotFound

MAX_WEBHOOKS: Final = 64  # each can hold a connection and one request
_META_EPOCH: Final = "webhook_epoch"  # the highest epoch so far, including those of removed webhooks
_CREATE: Final = """CREATE TABLE IF NOT EXISTS webhooks(
    database TEXT PRIMARY KEY,
    cluster TEXT NOT NULL,
    epoch INTEGER NOT NULL,
    position INTEGER NOT NULL,
    has_sent_reset INTEGER NOT NULL,
    pending_since_s REAL NOT NULL,
    state TEXT NOT NULL,
    error TEXT NOT NULL,
    url TEXT NOT NULL,
    secret TEXT NOT NULL,
    ca_pem TEXT NOT NULL)"""


class State(StrEnum):
    """The result of a webhook's last delivery attempt."""

    OK = "ok"
    CONNECTION = "connection"
    TLS = "tls"
    TIMEOUT = "timeout"
    RESPONSE = "response"  # the receiver's response was not a success
    SERVER = "server"  # the cluster itself cannot deliver at present
    STOPPED = "stopped"  # the next changes are not available, so the webhook needs a reset


class Target(NamedTuple):
    """The receiver of a webhook."""

    url: str
    secret: str
    ca_pem: str


class Progress(NamedTuple):
    """How far the delivery of one webhook has come."""

    position: int  # in the change log; the receiver needs nothing up to here
    has_sent_reset: bool = False  # the receiver has acknowledged the first event of the epoch
    pending_since_s: float = 0.0  # the Unix time since which changes have been waiting, or 0
    state: str = State.OK
    error: str = ""


class Webhook(NamedTuple):
    """One row of the table.

    An epoch is one stream of events without a gap. It begins when the webhook is created or reset,
    and is valid only in the cluster whose hexadecimal id is ``cluster``.
    """

    database: str
    cluster: str
    epoch: int
    target: Target
    progress: Progress


def load(session: SqlConnection) -> dict[str, Webhook]:
    """Return all webhooks by the name of their database, in sorted order."""
    if not _exists(session):
        return {}
    rows = session.execute("SELECT * FROM webhooks ORDER BY database")
    return {row[0]: Webhook(row[0], row[1], row[2], Target(*row[8:]), Progress(*row[3:8])) for row in rows}


def set_target(session: SqlConnection, database: str, target: Target) -> None:
    """Change the receiver of a webhook."""
    _run(session, "UPDATE webhooks SET url=?, secret=?, ca_pem=? WHERE database=?", *target, database)


def start_epoch(session: SqlConnection, webhook: Webhook) -> None:
    """Create or replace a webhook. Raises InvalidWebhook if there are too many.

    ``webhook.epoch`` is raised if necessary, so that epochs increase even if the clock is set back.
    """
    if len(load(session).keys() - {webhook.database}) >= MAX_WEBHOOKS:
        raise InvalidWebhook(reason=f"a cluster can have at most {MAX_WEBHOOKS} webhooks")
    epoch = max(webhook.epoch, get_meta(session, _META_EPOCH, 0) + 1)
    set_meta(session, _META_EPOCH, epoch)
    _run(session, _CREATE)
    row = (webhook.database, webhook.cluster, epoch, *webhook.progress, *webhook.target)
    _run(session, "INSERT OR REPLACE INTO webhooks VALUES(?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)", *row)


def remove(session: SqlConnection, database: str) -> None:
    """Delete a webhook. Raises WebhookNotFound."""
    if database not in load(session):
        raise WebhookNotFound
    _run(session, "DELETE FROM webhooks WHERE database=?", database)


def save_progress(session: SqlConnection, webhooks: Iterable[Webhook]) -> None:
    """Store the progress of webhooks, except of those that were reset or removed meanwhile."""
    update = """UPDATE webhooks SET position=?, has_sent_reset=?, pending_since_s=?, state=?, error=?
        WHERE database=? AND epoch=?"""
    for webhook in webhooks:
        _run(session, update, *webhook.progress, webhook.database, webhook.epoch)


def detach_from_cluster(session: SqlConnection) -> None:
    """Stop all webhooks of a restored database, even if the new cluster has the id of the old one."""
    if _exists(session):
        _run(session, "UPDATE webhooks SET cluster=''")


def _exists(session: SqlConnection) -> bool:
    return bool(list(session.execute("SELECT 1 FROM sqlite_schema WHERE type='table' AND name='webhooks'")))


def _run(session: SqlConnection, statement: str, *bindings: object) -> None:
    list(session.execute(statement, bindings))

"""The replicated tables of webhooks, in the primary database. Each is created when it is first written.

Stored data can have changes to ``webhooks`` that the other tables do not reflect. Their rows are
therefore valid only while they match the epoch and the position in ``webhooks``.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from enum import StrEnum
from typing import Any, Final, NamedTuple

from dqlite_py.etcd.kv.store import get_meta, set_meta
from dqlite_py.replica.contract import SqlConnection
from dqlite_py.sql.webhooks.refusals import InvalidWebhook, WebhookNotFound

MAX_WEBHOOKS: Final = 64  # each can hold a connection and one request
NEVER: Final = math.inf  # the retry time after status 410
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
_CREATE_REQUESTS: Final = """CREATE TABLE IF NOT EXISTS webhook_requests(
    database TEXT PRIMARY KEY,
    epoch INTEGER NOT NULL,
    position INTEGER NOT NULL,
    retry_at_s REAL NOT NULL,
    form TEXT NOT NULL,
    first_change INTEGER NOT NULL,
    event_count INTEGER NOT NULL) WITHOUT ROWID"""
_CREATE_OLD_SECRETS: Final = """CREATE TABLE IF NOT EXISTS webhook_old_secrets(
    database TEXT PRIMARY KEY,
    epoch INTEGER NOT NULL,
    secret TEXT NOT NULL,
    until_s REAL NOT NULL) WITHOUT ROWID"""


class State(StrEnum):
    """The result of a webhook's last delivery attempt."""

    OK = "ok"
    CONNECTION = "connection"
    TLS = "tls"
    TIMEOUT = "timeout"
    RESPONSE = "response"  # the receiver's response was not a success
    SERVER = "server"  # the cluster itself cannot deliver at present
    STOPPED = "stopped"  # the next changes are not available, or the receiver is gone; an operator must act


class Target(NamedTuple):
    """The receiver of a webhook."""

    url: str
    secret: str
    ca_pem: str
    old_secret: str = ""  # the secret before the last rotation
    old_secret_until_s: float = 0.0  # the Unix time until which it signs requests too


class Form(StrEnum):
    """What each event of a request contains."""

    CHUNKS = "chunks"  # one chunk of the change log
    CHANGES = "changes"  # one change of a chunk that is too large for the receiver
    REREAD = "reread"  # the tables of a change that is too large for the receiver


class Span(NamedTuple):
    """The extent of the request that follows a position. It determines the request's id and body."""

    form: str = Form.CHUNKS
    first_change: int = 0  # the number of changes of the next chunk that the receiver has acknowledged
    event_count: int = 0  # 0 if it is not yet chosen


class Progress(NamedTuple):
    """How far the delivery of one webhook has come."""

    position: int  # in the change log; the receiver needs nothing up to here
    has_sent_reset: bool = False  # the receiver has acknowledged the first event of the epoch
    pending_since_s: float = 0.0  # the Unix time since which changes have been waiting, or 0
    state: str = State.OK
    error: str = ""
    retry_at_s: float = 0.0  # the Unix time before which the receiver wants no request, or NEVER
    span: Span = Span()


class Webhook(NamedTuple):
    """The settings and the progress of one webhook.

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
    requests, old_secrets = _rows(session, "webhook_requests"), _rows(session, "webhook_old_secrets")
    webhooks = {}
    for name, row in _rows(session, "webhooks").items():
        cluster, epoch, progress, target = row[0], row[1], Progress(*row[2:7]), Target(*row[7:])
        if (request := requests.get(name)) and request[:2] == (epoch, progress.position):
            is_resumed = request[2] == NEVER and progress.state != State.STOPPED  # only in ``webhooks``
            progress = progress._replace(retry_at_s=0.0 if is_resumed else request[2], span=Span(*request[3:]))
        if (old := old_secrets.get(name)) and old[0] == epoch:
            target = target._replace(old_secret=old[1], old_secret_until_s=old[2])
        webhooks[name] = Webhook(name, cluster, epoch, target, progress)
    return webhooks


def set_target(session: SqlConnection, database: str, target: Target) -> None:
    """Change the receiver of a webhook, and end a pause that the receiver has asked for."""
    _write_target(session, database, target)
    if (webhook := load(session).get(database)) and webhook.progress.retry_at_s:
        progress = webhook.progress._replace(retry_at_s=0.0, state=State.OK, error="")
        save_progress(session, [webhook._replace(progress=progress)])


def start_epoch(session: SqlConnection, webhook: Webhook) -> None:
    """Create or replace a webhook. Raises InvalidWebhook if there are too many.

    ``webhook.epoch`` is raised if necessary, so that epochs increase even if the clock is set back.
    """
    if len(load(session).keys() - {webhook.database}) >= MAX_WEBHOOKS:
        raise InvalidWebhook(reason=f"a cluster can have at most {MAX_WEBHOOKS} webhooks")
    epoch = max(webhook.epoch, get_meta(session, _META_EPOCH, 0) + 1)
    set_meta(session, _META_EPOCH, epoch)
    _run(session, _CREATE)
    row = (webhook.database, webhook.cluster, epoch, *webhook.progress[:5], *webhook.target[:3])
    _run(session, "INSERT OR REPLACE INTO webhooks VALUES(?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)", *row)
    _write_target(session, webhook.database, webhook.target)


def remove(session: SqlConnection, database: str) -> None:
    """Delete a webhook. Raises WebhookNotFound."""
    if database not in load(session):
        raise WebhookNotFound
    for table in ("webhooks", "webhook_requests", "webhook_old_secrets"):
        if _exists(session, table):
            _run(session, f"DELETE FROM {table} WHERE database=?", database)  # noqa: S608


def save_progress(session: SqlConnection, webhooks: Iterable[Webhook]) -> None:
    """Store the progress of webhooks, except of those that were reset or removed meanwhile."""
    update = """UPDATE webhooks SET position=?, has_sent_reset=?, pending_since_s=?, state=?, error=?
        WHERE database=? AND epoch=?"""
    insert = """INSERT OR REPLACE INTO webhook_requests
        SELECT database, epoch, position, ?, ?, ?, ? FROM webhooks WHERE database=? AND epoch=?"""
    _run(session, _CREATE_REQUESTS)
    for database, _, epoch, _, progress in webhooks:
        _run(session, update, *progress[:5], database, epoch)
        _run(session, insert, progress.retry_at_s, *progress.span, database, epoch)


def detach_from_cluster(session: SqlConnection) -> None:
    """Stop all webhooks of a restored database, even if the new cluster has the id of the old one."""
    if _exists(session, "webhooks"):
        _run(session, "UPDATE webhooks SET cluster=''")


def _write_target(session: SqlConnection, database: str, target: Target) -> None:
    _run(session, "UPDATE webhooks SET url=?, secret=?, ca_pem=? WHERE database=?", *target[:3], database)
    if target.old_secret:
        insert = (
            "INSERT OR REPLACE INTO webhook_old_secrets SELECT database, epoch, ?, ? FROM webhooks WHERE database=?"
        )
        _run(session, _CREATE_OLD_SECRETS)
        _run(session, insert, target.old_secret, target.old_secret_until_s, database)


def _rows(session: SqlConnection, table: str) -> dict[str, tuple[Any, ...]]:
    """Return the other columns of each row by the name of its database, in sorted order."""
    query = f"SELECT * FROM {table} ORDER BY database"  # noqa: S608
    return {row[0]: tuple(row[1:]) for row in session.execute(query)} if _exists(session, table) else {}


def _exists(session: SqlConnection, table: str) -> bool:
    return bool(list(session.execute("SELECT 1 FROM sqlite_schema WHERE type='table' AND name=?", (table,))))


def _run(session: SqlConnection, statement: str, *bindings: object) -> None:
    list(session.execute(statement, bindings))

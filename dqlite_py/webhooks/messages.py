"""The requests of a webhook: their JSON bodies, and their signatures according to Standard Webhooks."""

from __future__ import annotations

import base64
import hmac
from collections.abc import Callable, Iterable
from itertools import chain
from typing import Any, Final, NamedTuple

from dqlite_py.errors import DqliteError
from dqlite_py.replica.contract import SqlConnection
from dqlite_py.sql.feed import Change, decode_changes
from dqlite_py.user_sql import change_log
from dqlite_py.webhooks.table import Webhook

SECRET_PREFIX: Final = "whsec_"  # noqa: S105
MAX_READ_BYTES: Final = 128 << 10  # of the change log, unless a single chunk is larger
FULL_BATCH_BYTES: Final = 256 << 10  # a request of this size takes no further event
MAX_EVENT_BYTES: Final = 4 << 20  # of JSON; a larger event only names its tables
RESET_REMEDY: Final = "Run `dqlite-py webhook reset DATABASE`; the receiver must then read the tables again"

JsonEncoder = Callable[[Any], Iterable[bytes]]  # returns parts of bounded size


class ChangesUnavailable(DqliteError):
    """A webhook cannot continue without a gap."""

    FIELDS = ("reason",)
    MESSAGE = "{reason}. " + RESET_REMEDY
    reason: str


class Batch(NamedTuple):
    """The content of one request. The same ``message_id`` always has the same ``body``."""

    message_id: str
    body: bytes
    last_position: int
    is_newest: bool  # the change log had nothing after it


def format_sequence(epoch: int, position: int) -> str:
    """Return the identifier of an event. These strings sort in the order of the events."""
    return f"{epoch:012x}-{position:016x}"


def read_batch(session: SqlConnection, webhook: Webhook, until: int | None, encode: JsonEncoder) -> Batch | None:
    """(on a reader thread) Return a webhook's next request, or None if it has delivered everything.

    A retry passes the last position of the failed request as ``until``, and gets that request
    again. Raises ChangesUnavailable.

    Each chunk of the change log is one event. An event is therefore the same in every request that
    contains it, and a receiver can recognize duplicates however the requests overlap.
    """
    position = webhook.progress.position
    retained = change_log.retained_position_range(session)
    if retained is None:
        raise ChangesUnavailable(reason="the database's change log is off; enable it with PRAGMA change_log=ON")
    if not retained[0] - 1 <= position <= retained[1]:
        raise ChangesUnavailable(reason="the change log no longer has the next changes")
    previous = format_sequence(webhook.epoch, position)
    if not webhook.progress.has_sent_reset:
        reset = _event(previous, b'{"op":"reset"}', more=False)
        return _batch(webhook, None, [reset], position, retained[1], encode)
    events, size_bytes = [], 0
    for chunk in change_log.read_chunks_after(session, position, MAX_READ_BYTES):
        position = chunk.position
        changes = _encode_changes(chunk.data, encode)
        events.append(_event(format_sequence(webhook.epoch, position), changes, more=not chunk.ends_transaction))
        size_bytes += len(events[-1])
        if size_bytes >= FULL_BATCH_BYTES or position == until:
            break
    return _batch(webhook, previous, events, position, retained[1], encode) if events else None


def _encode_changes(data: bytes, encode: JsonEncoder) -> bytes:
    """Return the changes of one chunk as the items of a JSON array.

    JSON repeats the column names in every row, so a small chunk can become arbitrarily large. Its
    changes are then replaced by one ``reread`` for each table, as the change log does for a huge row.
    """
    items = _encode_within_limit(decode_changes(data), encode) if len(data) <= MAX_EVENT_BYTES else None
    if items is None:
        names = (change["tables"] if change["op"] == "schema" else [change["table"]] for change in decode_changes(data))
        tables = dict.fromkeys(chain.from_iterable(names))
        items = b",".join([b"".join(encode({"op": "reread", "table": table})) for table in tables])
    return items


def _encode_within_limit(changes: Iterable[Change], encode: JsonEncoder) -> bytes | None:
    items, size_bytes = bytearray(), 0
    for change in changes:
        items += b"," if items else b""
        for part in encode(change):
            size_bytes += len(part)
            if size_bytes > MAX_EVENT_BYTES:
                return None
            items += part
    return bytes(items)


def _event(sequence: str, changes: bytes, *, more: bool) -> bytes:
    return b'{"sequence":"%s","changes":[%s],"more":%s}' % (sequence.encode(), changes, b"true" if more else b"false")


def _batch(
    webhook: Webhook, previous: str | None, events: list[bytes], last: int, newest: int, encode: JsonEncoder
) -> Batch:
    body = b'{"type":"database.changes","data":{"database":%s,"previous":%s,"events":[%s]}}' % (
        b"".join(encode(webhook.database)),
        b"".join(encode(previous)),
        b",".join(events),
    )
    return Batch(f"msg_{format_sequence(webhook.epoch, last)}_{len(events)}", body, last, last == newest)


def signing_key(secret: str) -> bytes:
    """Return the key that a secret encodes. Raises ValueError if it is not base64."""
    return base64.b64decode(secret.removeprefix(SECRET_PREFIX), validate=True)


def signed_headers(batch: Batch, secret: str, now_s: float) -> list[tuple[str, str]]:
    """Return the headers with which a receiver verifies the sender, the content and the age of a request."""
    timestamp = str(int(now_s))
    signature = hmac.new(signing_key(secret), f"{batch.message_id}.{timestamp}.".encode(), "sha256")
    signature.update(batch.body)
    return [
        ("webhook-id", batch.message_id),
        ("webhook-timestamp", timestamp),
        ("webhook-signature", f"v1,{base64.b64encode(signature.digest()).decode()}"),
    ]

"""The requests of a webhook: their JSON bodies, and their signatures according to Standard Webhooks."""

from __future__ import annotations

import base64
import hmac
from collections.abc import Callable, Iterable, Sequence
from itertools import chain
from typing import Any, Final, NamedTuple

from dqlite_py.errors import DqliteError
from dqlite_py.replica.contract import SqlConnection
from dqlite_py.sql.engine import change_log
from dqlite_py.sql.service.feed import Change, decode_changes
from dqlite_py.sql.webhooks.table import Form, Span, Target, Webhook

SECRET_PREFIX: Final = "whsec_"  # noqa: S105
MAX_READ_BYTES: Final = 128 << 10  # of the change log, unless a single chunk is larger
FULL_BATCH_BYTES: Final = 256 << 10  # a request of this size takes no further event
MAX_EVENT_BYTES: Final = 4 << 20  # of JSON; a larger event only names its tables
RESET_REMEDY: Final = "Run `dqlite-py webhook reset DATABASE`; the receiver must then read the tables again"
_BODY_END: Final = b"]}}"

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
    span: Span  # reproduces this request
    next_position: int  # the progress once the receiver has acknowledged it
    next_span: Span
    is_newest: bool  # the change log had nothing after it
    is_divisible: bool  # it has several events or changes


class _EncodedChange(NamedTuple):
    json: bytes
    tables: Sequence[str]


def format_sequence(epoch: int, position: int, change_count: int = 0) -> str:
    """Return the identifier of the event that ends ``change_count`` changes after the chunk at ``position``.

    These strings sort in the order of the events.
    """
    return f"{epoch:012x}-{position:016x}" + (f"-{change_count:08x}" if change_count else "")


def read_batch(session: SqlConnection, webhook: Webhook, max_bytes: int, encode: JsonEncoder) -> Batch | None:
    """(on a reader thread) Return a webhook's next request, or None if it has delivered everything.

    If the webhook's span has an event count, the result is the request that it describes. Otherwise
    the body has at most ``max_bytes``, unless a single change is larger. Raises ChangesUnavailable.
    """
    position, span = webhook.progress.position, webhook.progress.span
    retained = change_log.retained_position_range(session)
    if retained is None:
        raise ChangesUnavailable(reason="the database's change log is off; enable it with PRAGMA change_log=ON")
    if not retained[0] - 1 <= position <= retained[1]:
        raise ChangesUnavailable(reason="the change log no longer has the next changes")
    builder = _BatchBuilder(webhook, retained[1], max_bytes, encode)
    if not webhook.progress.has_sent_reset:
        return builder.reset()
    chunks = change_log.read_chunks_after(session, position, MAX_READ_BYTES if span.form == Form.CHUNKS else 0)
    if not chunks:
        return None
    return builder.whole_chunks(chunks) if span.form == Form.CHUNKS else builder.single_changes(chunks[0], span.form)


class _BatchBuilder:
    """Collects the events of one request."""

    def __init__(self, webhook: Webhook, newest_position: int, max_bytes: int, encode: JsonEncoder) -> None:
        self._epoch, self._position, self._span = webhook.epoch, webhook.progress.position, webhook.progress.span
        self._newest_position = newest_position
        self._encode = encode
        previous = format_sequence(self._epoch, self._position, self._span.first_change)
        self._head = b'{"type":"database.changes","data":{"database":%s,"previous":%s,"events":[' % (
            b"".join(encode(webhook.database)),
            b"".join(encode(previous if webhook.progress.has_sent_reset else None)),
        )
        self._max_events_bytes = max_bytes - len(self._head) - len(_BODY_END)
        self._events: list[bytes] = []
        self._events_bytes = 0

    def reset(self) -> Batch:
        """Return the first request of an epoch."""
        self._add(_event(format_sequence(self._epoch, self._position), b'{"op":"reset"}', more=False))
        return self._finish(Form.CHUNKS, self._position)

    def whole_chunks(self, chunks: Sequence[change_log.ChangeChunk]) -> Batch:
        """Return a request with one event for each chunk, or with the beginning of a first chunk that is too large."""
        position, change_count = self._position, 0
        for chunk in chunks:
            changes = _encode_changes(chunk.data, self._encode)
            items = b",".join([change.json for change in changes])
            event = _event(format_sequence(self._epoch, chunk.position), items, more=not chunk.ends_transaction)
            if not self._fits(event):
                if self._events:
                    break
                if len(changes) > 1:
                    return self.single_changes(chunk, Form.CHANGES)
            self._add(event)
            position, change_count = chunk.position, change_count + len(changes)
            if self._is_full():
                break
        return self._finish(Form.CHUNKS, position, has_several_changes=change_count > 1)

    def single_changes(self, chunk: change_log.ChangeChunk, form: str) -> Batch:
        """Return a request with one event for each of the next changes of a chunk.

        The last change has the sequence of the whole chunk, and the others sort before it.
        """
        changes, count = _encode_changes(chunk.data, self._encode), self._span.first_change
        for change in changes[count:]:
            items = change.json
            if form == Form.REREAD:
                items = b",".join([_reread(table, self._encode).json for table in change.tables])
            is_last = count + 1 == len(changes)
            end = (chunk.position, 0) if is_last else (self._position, count + 1)
            event = _event(format_sequence(self._epoch, *end), items, more=not (is_last and chunk.ends_transaction))
            if self._events and not self._fits(event):
                break
            self._add(event)
            count += 1
            if self._is_full():
                break
        if count == len(changes):
            return self._finish(form, chunk.position)
        return self._finish(form, self._position, count)

    def _fits(self, event: bytes) -> bool:
        with_commas_bytes = self._events_bytes + len(event) + len(self._events)
        return self._span.event_count > 0 or with_commas_bytes <= self._max_events_bytes

    def _add(self, event: bytes) -> None:
        self._events.append(event)
        self._events_bytes += len(event)

    def _is_full(self) -> bool:
        return self._events_bytes >= FULL_BATCH_BYTES or len(self._events) == self._span.event_count

    def _finish(self, form: str, position: int, change_count: int = 0, *, has_several_changes: bool = False) -> Batch:
        """Return the request, which ends ``change_count`` changes after ``position``."""
        count, suffix = len(self._events), "" if form == Form.CHUNKS else f"_{form}"
        return Batch(
            message_id=f"msg_{format_sequence(self._epoch, position, change_count)}_{count}{suffix}",
            body=b"".join((self._head, b",".join(self._events), _BODY_END)),
            span=Span(form, self._span.first_change, count),
            next_position=position,
            next_span=Span(Form.CHANGES, change_count) if change_count else Span(),
            is_newest=position == self._newest_position,
            is_divisible=count > 1 or has_several_changes,
        )


def _encode_changes(data: bytes, encode: JsonEncoder) -> list[_EncodedChange]:
    """Return the changes of one chunk.

    JSON repeats the column names in every row, so a small chunk can become arbitrarily large. Its
    changes are then replaced by one ``reread`` for each table, as the change log does for a huge row.
    """
    changes = _encode_within_limit(decode_changes(data), encode) if len(data) <= MAX_EVENT_BYTES else None
    if changes is None:
        tables = dict.fromkeys(chain.from_iterable(map(_tables, decode_changes(data))))
        changes = [_reread(table, encode) for table in tables]
    return changes


def _encode_within_limit(changes: Iterable[Change], encode: JsonEncoder) -> list[_EncodedChange] | None:
    encoded, size_bytes = [], 0
    for change in changes:
        parts = []
        for part in encode(change):
            size_bytes += len(part)
            if size_bytes > MAX_EVENT_BYTES:
                return None
            parts.append(part)
        encoded.append(_EncodedChange(b"".join(parts), _tables(change)))
    return encoded


def _tables(change: Change) -> Sequence[str]:
    return list(change["tables"]) if change["op"] == "schema" else [change["table"]]


def _reread(table: str, encode: JsonEncoder) -> _EncodedChange:
    return _EncodedChange(b"".join(encode({"op": "reread", "table": table})), [table])


def _event(sequence: str, changes: bytes, *, more: bool) -> bytes:
    return b'{"sequence":"%s","changes":[%s],"more":%s}' % (sequence.encode(), changes, b"true" if more else b"false")


def signing_key(secret: str) -> bytes:
    """Return the key that a secret encodes. Raises ValueError if it is not base64."""
    return base64.b64decode(secret.removeprefix(SECRET_PREFIX), validate=True)


def signed_headers(batch: Batch, target: Target, now_s: float) -> list[tuple[str, str]]:
    """Return the headers with which a receiver verifies the sender, the content and the age of a request.

    During a rotation there are two signatures, with that of the new secret first.
    """
    timestamp, signatures = str(int(now_s)), []
    for secret in (target.secret, target.old_secret) if now_s < target.old_secret_until_s else (target.secret,):
        signature = hmac.new(signing_key(secret), f"{batch.message_id}.{timestamp}.".encode(), "sha256")
        signature.update(batch.body)
        signatures.append(f"v1,{base64.b64encode(signature.digest()).decode()}")
    return [
        ("webhook-id", batch.message_id),
        ("webhook-timestamp", timestamp),
        ("webhook-signature", " ".join(signatures)),
    ]

"""The Hrana streams that this member holds between the requests of their clients."""

from __future__ import annotations

import asyncio
import hmac
import secrets
import threading
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from dqlite_py.lib.loop.tenants import FairQuota, Tenant
from dqlite_py.server.api.hrana.batons import (
    SECRET_BYTES,
    Baton,
    invalid_baton_error,
    pack_connection,
    restore_connection,
)
from dqlite_py.server.api.hrana.connection import HranaConnection
from dqlite_py.server.api.hrana.failures import HranaError
from dqlite_py.server.api.hrana.transport import HranaTransport
from dqlite_py.sql.service.admission import ResultMemory
from dqlite_py.sql.session.idempotency_keys import IdempotencyKeyGenerator

MAX_STREAMS: Final = 4096
MAX_STREAM_MEMORY_BYTES: Final = 64 << 20  # stored SQL and the replay histories of transactions
IDLE_TIMEOUT_S: Final = 60.0
STATELESS_IDLE_TIMEOUT_S: Final = 10.0  # the baton of such a stream can reopen it
MAX_CLOSED_IDS: Final = 16_384
MAX_SPARE_KEY_GENERATORS: Final = 1024
_REUSED_MESSAGE: Final = (
    "this request was not run, because its baton was already used or its stream is busy. "
    "If an earlier request got no response, check the data before you retry it"
)
_LOST_MESSAGE: Final = (
    "the stream was idle for too long, or its server has failed. Its transaction was rolled back, "
    "unless an earlier request has already tried to commit it. Roll back and retry"
)
_EXPIRED_MESSAGE: Final = (
    "the stream was idle for too long, or its server has failed, and its stored SQL or temporary tables are gone. "
    "This request was not run: open a new stream"
)


@dataclass(slots=True)
class Stream:
    """One client's SQL connection. ``expiry`` is set while it waits for the next request."""

    id: bytes
    owner: Tenant
    connection: HranaConnection
    nonce: bytes = b""
    expiry: asyncio.TimerHandle | None = None
    is_superseded: bool = False  # its client has given up on the running request


class StreamRegistry:
    """Opens, resumes and expires streams, within quotas that tenants share fairly. Event loop only."""

    def __init__(self, member_id: int, new_transport: Callable[[], HranaTransport]) -> None:
        self.member_id = member_id
        self._new_transport = new_transport
        self._streams: dict[bytes, Stream] = {}
        self._closed_ids: OrderedDict[bytes, None] = OrderedDict()  # their batons are used up
        self._stream_quota = FairQuota(MAX_STREAMS)
        self._memory_quota = FairQuota(MAX_STREAM_MEMORY_BYTES)
        self._memory_lock = threading.Lock()
        # Most streams last for one request. A new generator would cost each of them a query for the
        # version of the database, and the leader a new idempotency record.
        self._spare_keys: dict[Tenant, list[IdempotencyKeyGenerator]] = {}
        self._spare_key_count = 0

    def acquire(self, owner: Tenant, baton: Baton | None) -> Stream:
        """Return the stream for a request, and invalidate its baton. Raises HranaError.

        The caller must then call ``release`` or ``close``.
        """
        stream = None if baton is None else self._streams.get(baton.stream_id)
        if baton is None or stream is None:
            stream = self._open(owner) if baton is None else self._reopen(owner, baton)
        elif stream.owner != owner:
            raise invalid_baton_error()
        elif stream.expiry is not None and hmac.compare_digest(stream.nonce, baton.nonce):
            stream.expiry.cancel()
            stream.expiry = None
        else:
            stream.is_superseded = True
            if stream.expiry is not None:  # its client has missed a response, and cannot continue it
                self.close(stream)
            stream = self._reopen(owner, baton, is_reused=True)
        stream.nonce = secrets.token_bytes(SECRET_BYTES)
        return stream

    def _open(self, owner: Tenant) -> Stream:
        if not self._stream_quota.try_acquire(owner):
            raise HranaError("TOO_MANY_REQUESTS", "too many open streams: close idle connections, and retry", 429)
        if spare := self._spare_keys.get(owner):
            keys, self._spare_key_count = spare.pop(), self._spare_key_count - 1
            if not spare:
                del self._spare_keys[owner]
        else:
            keys = IdempotencyKeyGenerator()
        memory = ResultMemory(self._memory_quota, self._memory_lock, owner)
        connection = HranaConnection(owner.database, self._new_transport(), keys, memory)
        stream = Stream(secrets.token_bytes(SECRET_BYTES), owner, connection)
        self._streams[stream.id] = stream
        return stream

    def _reopen(self, owner: Tenant, baton: Baton, *, is_reused: bool = False) -> Stream:
        """Open the successor of a stream that the baton cannot continue.

        Some clients retain their baton after an HTTP error, and could never recover from one. So the
        successor refuses statements instead, if they must not run.
        """
        is_reused = is_reused or baton.stream_id in self._closed_ids
        if baton.has_local_state and not (baton.in_transaction or is_reused):
            raise HranaError("STREAM_EXPIRED", _EXPIRED_MESSAGE)
        stream = self._open(owner)
        connection = stream.connection
        restore_connection(connection.session.session_state, baton)
        if is_reused:
            connection.refusal = HranaError("BATON_REUSED", _REUSED_MESSAGE)
        elif baton.in_transaction:
            connection.refusal = HranaError("TRANSACTION_LOST", _LOST_MESSAGE)
        connection.awaits_rollback = baton.in_transaction
        self._remember_closed(baton.stream_id)
        return stream

    def baton(self, stream: Stream, *, is_running: bool = False) -> str | None:
        """Return the baton for the stream's next request, or None if the stream is closed.

        While statements are still running, the baton must assume that they begin a transaction.
        """
        connection = stream.connection
        if connection.session.closed:
            return None
        lost = is_running or not connection.is_autocommit, connection.has_local_state
        state = connection.session.session_state
        flags = state.state.has_read_default_keys, state.state.secure_delete
        baton = Baton(self.member_id, stream.id, stream.nonce, *lost, pack_connection(state), *flags)
        return baton.encode(stream.owner)

    def release(self, stream: Stream) -> str | None:
        """End a request, start the stream's idle timeout, and return its baton."""
        connection = stream.connection
        if connection.session.closed or stream.is_superseded:
            baton = self.baton(stream)
            self.close(stream)
            return baton
        if not connection.awaits_rollback:
            connection.refusal = None
        is_stateless = connection.is_autocommit and not connection.has_local_state
        timeout_s = STATELESS_IDLE_TIMEOUT_S if is_stateless else IDLE_TIMEOUT_S
        stream.expiry = asyncio.get_running_loop().call_later(timeout_s, self._discard, stream)
        return self.baton(stream)

    def close(self, stream: Stream) -> None:
        """Close a stream for good, and roll back its transaction."""
        self._remember_closed(stream.id)
        self._discard(stream)

    def close_all(self) -> None:
        """Close all idle streams."""
        for stream in [stream for stream in self._streams.values() if stream.expiry is not None]:
            self._discard(stream)

    def _remember_closed(self, stream_id: bytes) -> None:
        self._closed_ids[stream_id] = None
        if len(self._closed_ids) > MAX_CLOSED_IDS:
            self._closed_ids.popitem(last=False)

    def _discard(self, stream: Stream) -> None:
        del self._streams[stream.id]
        if stream.expiry is not None:
            stream.expiry.cancel()
        connection, keys = stream.connection, stream.connection.session.keys
        # A write that may still be in flight must not meet a later number of its client ID.
        is_reusable = keys.latest_key and not (keys.abandoned_key or connection.session.in_transaction)
        connection.abandon()
        self._stream_quota.release(stream.owner, 1)
        if is_reusable:
            if self._spare_key_count == MAX_SPARE_KEY_GENERATORS:
                self._spare_key_count -= len(self._spare_keys.pop(next(iter(self._spare_keys))))
            self._spare_keys.setdefault(stream.owner, []).append(keys)
            self._spare_key_count += 1

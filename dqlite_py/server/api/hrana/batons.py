"""Batons: the tokens with which a client continues a stream, on any member."""

from __future__ import annotations

import hashlib
import struct
from base64 import urlsafe_b64decode, urlsafe_b64encode
from typing import Final, NamedTuple

from dqlite_py.lib.loop.tenants import Tenant
from dqlite_py.server.api.hrana.failures import HranaError
from dqlite_py.sql.session.session_state import CONNECTION_PRAGMAS, MAX_BUSY_TIMEOUT_MS, SessionState

SECRET_BYTES: Final = 16
_CONNECTION: Final = struct.Struct(">B????Iqqq")
_FIELDS: Final = struct.Struct(f">Q{SECRET_BYTES}s{SECRET_BYTES}s??{_CONNECTION.size}s")
_CHECKSUM_BYTES: Final = 8
_FOREIGN_KEYS_ON_BY_PRAGMA: Final = 2  # 0 is off, and 1 is on by default
# These flags are characters before the base64 text. The previous release reads the first, and skips the second.
_HAS_READ_DEFAULT_KEYS: Final = "."
_SECURE_DELETE: Final = "~"


class Baton(NamedTuple):
    """Identifies a stream and its next request, and says what is lost if the stream is gone.

    The checksum detects damage and a change of user or database. It is no signature: the two random
    fields protect a live stream, and the others hold only what any client may set for itself.
    """

    member_id: int
    stream_id: bytes
    nonce: bytes
    in_transaction: bool
    has_local_state: bool  # stored SQL or temporary tables
    connection: bytes  # see ``pack_connection``
    has_read_default_keys: bool = False
    secure_delete: bool = False

    def encode(self, owner: Tenant) -> str:
        """Return the baton as text for the client."""
        fields = _FIELDS.pack(*self[:-2])
        prefix = _HAS_READ_DEFAULT_KEYS * self.has_read_default_keys + _SECURE_DELETE * self.secure_delete
        return prefix + urlsafe_b64encode(fields + _checksum(fields, owner)).decode()

    @classmethod
    def decode(cls, text: str, owner: Tenant) -> Baton:
        """Parse a baton. Raises HranaError unless it was issued for ``owner``."""
        try:
            data = urlsafe_b64decode(text)
        except ValueError:
            data = b""
        fields = data[: _FIELDS.size]
        if len(fields) != _FIELDS.size or data[_FIELDS.size :] != _checksum(fields, owner):
            raise invalid_baton_error()
        return cls._make((*_FIELDS.unpack(fields), text.startswith(_HAS_READ_DEFAULT_KEYS), _SECURE_DELETE in text))


def invalid_baton_error() -> HranaError:
    """Return the error for a baton that this cluster has not issued to the client."""
    return HranaError("BATON_INVALID", "the baton was not issued for this user and database: open a new stream")


def _checksum(fields: bytes, owner: Tenant) -> bytes:
    return hashlib.blake2s(f"{owner.database}/{owner.user}/".encode() + fields, digest_size=_CHECKSUM_BYTES).digest()


def pack_connection(state: SessionState) -> bytes:
    """Return a session's pragmas and counters, with which another session can continue."""
    message = state.state
    pragmas = [getattr(message, name) for name in CONNECTION_PRAGMAS]
    if message.foreign_keys and state.has_chosen_foreign_keys:
        pragmas[0] = _FOREIGN_KEYS_ON_BY_PRAGMA
    counters = message.last_insert_rowid, message.changes, message.total_changes
    return _CONNECTION.pack(*pragmas, state.query_only, state.busy_timeout_ms, *counters)


def restore_connection(state: SessionState, baton: Baton) -> None:
    """Apply the pragmas and counters of a baton to a new session."""
    *pragmas, state.query_only, busy_timeout_ms, rowid, changes, total = _CONNECTION.unpack(baton.connection)
    message = state.state
    message.last_insert_rowid, message.changes, message.total_changes = rowid, changes, min(total, 1 << 62)
    message.has_read_default_keys, message.secure_delete = baton.has_read_default_keys, baton.secure_delete
    for name, value in zip(CONNECTION_PRAGMAS, pragmas, strict=True):
        setattr(message, name, bool(value))
    state.has_foreign_keys_pragma = pragmas[0] != 1
    state.restore_snapshot(message.SerializeToString())
    state.set_busy_timeout(min(busy_timeout_ms, MAX_BUSY_TIMEOUT_MS))

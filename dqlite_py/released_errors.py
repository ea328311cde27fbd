"""The sentences by which released drivers and servers recognize errors. Never reword them.

Up to 0.3.0, errors carry no ``Reason``. Servers therefore keep sending these sentences, which the
drivers of those releases match. And a session derives the reason from them if its server sends none.
"""

from __future__ import annotations

from typing import Final

from dqlite_py.pb.sql_pb2 import Reason

LOCKED: Final = "database is locked"
INTERRUPTED: Final = "interrupted"
FUNCTION_FAILED: Final = "user-defined function raised exception"
TEMPORARY_LOST: Final = "the temporary tables of this connection were lost"  # more text follows
OVER_QUOTA: Final = "the database may have"  # part of an SQLITE_FULL message, to which the command line adds advice
TRANSACTION_TOO_LARGE: Final = "transaction rolled back: the transaction changes more than"  # no reason up to 0.4.0
UNKNOWN_REQUEST: Final = "a transaction begins once, and a request says what it wants"
NO_DATABASE: Final = "dqlite: no such database"
KEY_FORGOTTEN: Final = "dqlite: the idempotency key is too old to tell whether its request took effect"
RESPONSE_EVICTED: Final = "dqlite: the idempotency key is too old to return its response; a request has run under it"

_BY_RESULT_CODE_AND_TEXT: Final = {
    (5, LOCKED): Reason.LOCK_TIMEOUT,
    (9, INTERRUPTED): Reason.INTERRUPTED_BY_CLIENT,
    (21, UNKNOWN_REQUEST): Reason.UNKNOWN_REQUEST,
}
# The texts with the prefix `etcdserver` are etcd's, whose own clients compare them too.
_BY_STATUS_TEXT: Final = {
    NO_DATABASE: Reason.NO_DATABASE,
    KEY_FORGOTTEN: Reason.KEY_FORGOTTEN,
    RESPONSE_EVICTED: Reason.RESPONSE_EVICTED,
    "etcdserver: no leader": Reason.NO_LEADER,
    "etcdserver: too many requests": Reason.OVERLOADED,
    "etcdserver: request timed out": Reason.TIMED_OUT,
    "etcdserver: permission denied": Reason.PERMISSION_DENIED,
    "etcdserver: authentication is not enabled": Reason.AUTH_DISABLED,
    "etcdserver: authentication failed, invalid user ID or password": Reason.WRONG_PASSWORD,
    "etcdserver: invalid auth token": Reason.LOGIN_EXPIRED,
    "etcdserver: revision of auth store is old": Reason.LOGIN_EXPIRED,
    "etcdserver: user name is empty": Reason.LOGIN_REQUIRED,
}


def reason_of_statement_error(code: int, message: str) -> Reason.ValueType:
    """Return the reason for a statement's error from a server that sends none. ``code`` is SQLite's."""
    if code == 4 and message.startswith(TEMPORARY_LOST):
        return Reason.TEMPORARY_LOST
    if code == 18 and message.startswith(TRANSACTION_TOO_LARGE):
        return Reason.TRANSACTION_TOO_LARGE
    return _BY_RESULT_CODE_AND_TEXT.get((code, message), Reason.NO_REASON)


def reason_of_status(code: str, text: str) -> Reason.ValueType:
    """Return the reason for a gRPC status from a server that sends none. ``code`` is the status's name."""
    if code == "RESOURCE_EXHAUSTED" and "larger than max" in text:  # grpc-go's words
        return Reason.MESSAGE_TOO_LARGE
    return _BY_STATUS_TEXT.get(text, Reason.NO_REASON)

"""The servers' gRPC errors in words for an SQL user.

The SQL service shares its error table with the etcd API, so many statuses carry etcd's texts. Each
of these texts identifies one type of error and never changes, because etcd's clients compare them.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from dqlite_py.sql.session import exceptions
from dqlite_py.sql.session.transport import CallFailed

_ETCD_PREFIX: Final = "etcdserver: "
_OWN_PREFIX: Final = "dqlite: "
_LOGIN_EXPIRED: Final = "the auth token has expired, or the user's permissions have changed"

# Keyed by etcd's text without its prefix.
_MESSAGE_BY_ETCD_TEXT: Final = {
    "request timed out": exceptions.TIMED_OUT_MESSAGE,
    "request timed out, possibly due to connection lost": "the server lost its connection to the cluster's leader",
    "request timed out, possibly due to previous leader failure": "the cluster elected a new leader during the request",
    "no leader": "the cluster is unavailable: it is electing a leader or has lost quorum",
    "not leader": "the server is no longer the cluster's leader",
    "server stopped": "the server is shutting down",
    "too many requests": "the server is overloaded",
    "request is too large": "the request is too large, or changes too many pages. Split it into smaller transactions",
    "mvcc: database space exceeded": (
        "writes are refused: not enough disk space on a server, or the NOSPACE alarm is active. See docs/disk-space.md"
    ),
    "corrupt cluster": "the cluster refuses requests while its CORRUPT alarm is active. See docs/disaster-recovery.md",
    "not capable": "a server runs an older version that does not support this request. Finish the upgrade",
    "rpc not supported for learner": "the server is not a voter yet. Wait until it is, or connect to another server",
    "permission denied": exceptions.PERMISSION_DENIED_MESSAGE,
    "user name is empty": f"the cluster requires authentication{exceptions.LOGIN_HINT}",
    "user name not found": "authentication failed: the user does not exist",
    "authentication failed, invalid user ID or password": "authentication failed: wrong user name or password",
    "invalid auth token": _LOGIN_EXPIRED,
    "revision of auth store is old": _LOGIN_EXPIRED,
}


def describe_failure(failure: CallFailed) -> str:
    """Return the reason for a failed call, without etcd's wording."""
    if failure.detail.startswith(_ETCD_PREFIX):
        text = failure.detail.removeprefix(_ETCD_PREFIX)
        return _MESSAGE_BY_ETCD_TEXT.get(text, text)
    return failure.detail.removeprefix(_OWN_PREFIX) or f"the request failed with gRPC status {failure.code}"


def too_large_error(failure: CallFailed) -> exceptions.DataError:
    """Return the error for a call that has failed with MESSAGE_TOO_LARGE."""
    sizes = re.search(r"\((\d+) vs\. (\d+)\)", failure.detail)
    return oversized_request_error(int(sizes[1]), int(sizes[2])) if sizes else _too_large_error(failure.detail)


def oversized_request_error(size_bytes: int, max_bytes: int) -> exceptions.DataError:
    """Return the error for a request that exceeds its server's limit."""
    return _too_large_error(f"{size_bytes} bytes; the limit is {max_bytes}")


def _too_large_error(detail: str) -> exceptions.DataError:
    return exceptions.DataError(
        f"the statement and its parameters are too large ({detail}). "
        "Raise --max-request-bytes on the servers or, to store a large value, use blobopen()",
        *exceptions.TOOBIG_CODE_AND_NAME,
    )


def describe_failures(failures: Mapping[str, CallFailed]) -> str:
    """Describe the latest failure of each server, given by address, naming equal reasons once.

    The responses of servers come before the addresses that could not be reached.
    """
    responses: dict[str, None] = {}
    addresses_by_reason: dict[str, list[str]] = {}
    for address, failure in failures.items():
        if failure.was_not_sent:
            reason = failure.detail.removeprefix(connect_failure_prefix(address))
            addresses_by_reason.setdefault(reason, []).append(address)
        else:
            responses[describe_failure(failure)] = None
    unreachable = (connect_failure_prefix(", ".join(group)) + reason for reason, group in addresses_by_reason.items())
    return "; ".join((*responses, *unreachable))


def connect_failure_prefix(address: str) -> str:
    """Return the start of the message for an unreachable server."""
    return f"failed to connect to {address}: "

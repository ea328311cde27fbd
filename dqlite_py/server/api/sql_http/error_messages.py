"""Error messages for users of SQL over HTTP.

The endpoints call the same handlers as gRPC, and many of their statuses have etcd's exact texts.
This module translates those texts, and states whether the request took effect.
"""

from __future__ import annotations

from typing import Final

from dqlite_py import errors
from dqlite_py.etcd.auth import refusals
from dqlite_py.lib.http.grpc.service import GrpcError
from dqlite_py.server.api.dispatch import DEADLINE_EXCEEDED_MESSAGE
from dqlite_py.server.api.error_codes import STATUS_BY_ERROR

# Clients match these prefixes, which docs/http-api.md documents.
NOT_RUN_PREFIX: Final = "statement not executed"
# Never reword this one: a client that matches it would take the error for a failure, and write twice.
OUTCOME_UNKNOWN_PREFIX: Final = "nobody knows whether this has happened"
RETRY_ADVICE: Final = "Nothing was committed: retry"
ENDED_EARLY_MESSAGE: Final = "the server rolled the transaction back"
LOCKED_MESSAGE: Final = "database is locked"

_SEE_STATUS: Final = "(see `dqlite-py status --cluster`)"
_TEMPORARY_REASONS: Final[dict[type[errors.DqliteError], str]] = {
    errors.RequestTimeout: (
        "the request timed out: the database may be locked by another writer, "
        f"or the cluster may be overloaded or without a quorum {_SEE_STATUS}"
    ),
    errors.NoLeader: f"the cluster has no leader {_SEE_STATUS}",
    errors.DatabasesDiscarded: "this server has no data until it has received a snapshot: use another server",
    errors.LeaderChanged: "the leader changed during the request",
    errors.NotLeader: "this server is not the leader",
    errors.ConnectionLost: "this server lost its connection to the leader",
    errors.ServerStopped: "this server is shutting down",
    errors.TooManyRequests: "the server is overloaded",
    refusals.AuthOldRevision: "users or roles changed since the login",
}
_PERMANENT_REASONS: Final[dict[type[errors.DqliteError], str]] = {
    errors.RequestTooLarge: "the request is too large: split it into smaller requests",
    errors.NoSpace: "not enough disk space or quota for etcd's keyspace: see docs/disk-space.md",
    errors.CorruptCluster: "the CORRUPT alarm is active: see docs/disaster-recovery.md",
    errors.NotCapable: f"a server runs an older version that does not support this request {_SEE_STATUS}",
    errors.NotSupportedForLearner: "this server is a learner: send the request to a voting member",
    errors.BadLeaderTransferee: "leadership can move only to a voting server, and the cluster must have another one",
    refusals.UserEmpty: (
        "authentication required: send a bearer token, or a user name and password as with curl -u NAME:PASSWORD"
    ),
    refusals.WrongPassword: "authentication failed: wrong user name or password",
    refusals.NoPasswordUser: "authentication failed: this user has no password and needs a client certificate",
    refusals.UserNotFound: "authentication failed: the user does not exist",
    refusals.InvalidAuthToken: (
        "authentication failed: the token is invalid, expired or revoked; log in again or use a new bearer token"
    ),
    refusals.PermissionDenied: "permission denied: the user's roles do not allow this request",
}
# Keyed by text, because a handler may raise a status with its own text for the same cause.
_TEMPORARY_BY_TEXT: Final = {
    DEADLINE_EXCEEDED_MESSAGE: "the request took longer than the timeout in its URL",
    ENDED_EARLY_MESSAGE: ENDED_EARLY_MESSAGE,
    LOCKED_MESSAGE: LOCKED_MESSAGE,
    **{STATUS_BY_ERROR[error][1]: reason for error, reason in _TEMPORARY_REASONS.items()},
}
_REASON_BY_TEXT: Final = {
    **_TEMPORARY_BY_TEXT,
    **{STATUS_BY_ERROR[error][1]: reason for error, reason in _PERMANENT_REASONS.items()},
}


def failure_reason(refused: GrpcError) -> str:
    """Return why a call failed, without etcd's wording and without a claim about its outcome."""
    return _REASON_BY_TEXT.get(refused.text) or refused.text.removeprefix("etcdserver: ").removeprefix("dqlite: ")


def refusal_message(refused: GrpcError) -> str:
    """Return the message for a request that failed before it changed the database."""
    reason = failure_reason(refused)
    return f"{reason}. {RETRY_ADVICE}" if refused.text in _TEMPORARY_BY_TEXT else reason


def not_run_message(refused: GrpcError) -> str:
    """Return the message for a statement that had no effect, in a request that may have had some."""
    return f"{NOT_RUN_PREFIX}: {failure_reason(refused)}"


def outcome_unknown_message(refused: GrpcError) -> str:
    """Return the message for a write that was in flight when its call failed."""
    return (
        f"{OUTCOME_UNKNOWN_PREFIX}: {failure_reason(refused)}. "
        "The outcome of the write is unknown: check whether it was committed before you retry"
    )

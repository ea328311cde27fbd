"""Plain words for the errors that the status page shows. etcd's texts are written for its clients."""

from __future__ import annotations

from typing import Final

from dqlite_py import errors
from dqlite_py.etcd.auth import refusals
from dqlite_py.lib.http.grpc.service import GrpcError

_NO_QUORUM: Final = (
    "the cluster did not respond in time. It may have lost its quorum, so check the status page and try again"
)
_TEXT_BY_CAUSE: Final[dict[type, str]] = {
    errors.NoLeader: _NO_QUORUM,
    errors.OutcomeUnknown: _NO_QUORUM,
    errors.PeerUnreachable: _NO_QUORUM,
    errors.RequestTimeout: _NO_QUORUM,
    errors.TooManyRequests: "this server is too busy. Try again in a moment",
    errors.NotSupportedForLearner: "a learner cannot serve this request. Open the page of another server",
    errors.DatabaseNotFound: "this database does not exist",
    refusals.WrongPassword: "the user name or the password is wrong",
    refusals.NoPasswordUser: "this user has no password, and cannot log in here",
    refusals.PermissionDenied: "your user may not read this data",
    refusals.AuthOldRevision: "users or roles have changed since your login. Log out, and log in again",
}


def explain(refused: GrpcError) -> str:
    """Return a message without a final period for the reader of a page."""
    known = (_TEXT_BY_CAUSE[kind] for kind in type(refused.__cause__).__mro__ if kind in _TEXT_BY_CAUSE)
    return next(known, refused.text.removeprefix("etcdserver: ").removeprefix("dqlite: "))

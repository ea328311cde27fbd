"""Classifies an error as a definite failure or an unknown outcome.

Every product here claims to follow etcd's rule. UNAVAILABLE, a timeout, a cancelled call and a
leader change leave the outcome unknown. Any other server error means that the request was refused
before it was proposed.
"""

from __future__ import annotations

from harness.etcd_client import RpcFailed
from jepsen.history import FAIL, INFO

NEVER_SENT = ("failed to connect to all addresses", "connection attempt timed out before")
"""gRPC's messages for a request that had no connection to be sent on."""

DEFINITE_TEXTS = frozenset(
    {
        "etcdserver: key is not provided",
        "etcdserver: duplicate key given in txn request",
        "etcdserver: mvcc: required revision has been compacted",
        "etcdserver: mvcc: required revision is a future revision",
        "etcdserver: mvcc: database space exceeded",
        "etcdserver: requested lease not found",
        "etcdserver: lease already exists",
        "etcdserver: too many requests",
        "etcdserver: member ID already exist",
        "etcdserver: Peer URLs already exists",
        "etcdserver: member not found",
        "etcdserver: unhealthy cluster",
        "etcdserver: too many learner members in cluster",
        "etcdserver: can only promote a learner member",
        "etcdserver: can only promote a learner member which is in sync with leader",
        "etcdserver: re-configuration failed due to not enough started members",
        "etcdserver: rpc not supported for learner",
        "etcdserver: no leader",
    }
)
DEFINITE_CODES = frozenset(
    {
        "INVALID_ARGUMENT",
        "NOT_FOUND",
        "ALREADY_EXISTS",
        "OUT_OF_RANGE",
        "FAILED_PRECONDITION",
        "RESOURCE_EXHAUSTED",
        "PERMISSION_DENIED",
        "UNIMPLEMENTED",
        "UNAUTHENTICATED",
    }
)


def never_sent(error: RpcFailed) -> bool:
    """Return whether the request never left the client."""
    return error.code == "UNAVAILABLE" and error.text.startswith(NEVER_SENT)


def classify(error: RpcFailed, *, reads_only: bool = False) -> str:
    """Return ``fail`` if the request certainly had no effect, otherwise ``info``."""
    if reads_only or never_sent(error):
        return FAIL
    if error.text in DEFINITE_TEXTS or error.code in DEFINITE_CODES:
        return FAIL
    return INFO

"""The package's exception tree. Errors carry data in fields; ``api.error_codes`` has their texts.

A class belongs under ``OutcomeUnknown`` if the request may have taken effect, under
``RequestRefused`` if it certainly did not, and under ``Fatal`` if the process must stop.
"""

from __future__ import annotations

import errno
from typing import Any, ClassVar


class DqliteError(Exception):
    """Base class of all errors of this package.

    ``FIELDS`` names the constructor's keyword arguments, which are stored as attributes. An error
    can therefore be sent to another member and rebuilt there with the same class and data.
    """

    FIELDS: ClassVar[tuple[str, ...]] = ()
    registry: ClassVar[dict[str, type[DqliteError]]] = {}

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        DqliteError.registry[cls.__name__] = cls

    def __init__(self, **fields: Any) -> None:
        assert set(fields) == set(self.FIELDS), (type(self).__name__, fields)
        for name, value in fields.items():
            setattr(self, name, value)
        super().__init__(fields)

    def __str__(self) -> str:
        shown = ", ".join(f"{name}={getattr(self, name)!r}" for name in self.FIELDS)
        return f"{type(self).__name__}({shown})"


def to_wire(error: DqliteError) -> list[Any]:
    """Return ``[class name, [field values]]`` for sending to another member."""
    return [type(error).__name__, [getattr(error, name) for name in error.FIELDS]]


def from_wire(data: list[Any]) -> DqliteError:
    """Rebuild an error sent by ``to_wire``; an unknown class becomes ``PeerFailed``."""
    cls = DqliteError.registry.get(data[0])
    if cls is None or len(cls.FIELDS) != len(data[1]):
        return PeerFailed(detail=str(data[0]))
    return cls(**dict(zip(cls.FIELDS, data[1], strict=True)))


# --- the process must stop ---------------------------------------------------------------------
class Fatal(DqliteError):
    """The replica must stop, because its disk or its own invariants cannot be trusted."""


class CorruptFile(Fatal):
    """A file is damaged in a way that a crash cannot explain. The operator must act."""

    FIELDS: ClassVar[tuple[str, ...]] = ("path", "detail")
    path: str
    detail: str


class DamagedPage(CorruptFile):
    """A page of a database file does not match its checksum. ``page`` counts from 1."""

    FIELDS = ("path", "detail", "page")
    page: int


class DamagedTail(CorruptFile):
    """The log's last batch, above the recorded sync watermark, is damaged but not merely torn.

    It may have been acknowledged, and it may have held a vote: the member must not start.
    """


class NewerFormat(Fatal):
    """A file was written by a newer version of this program."""

    FIELDS = ("path", "found", "supported")


class DiskFailed(Fatal):
    """The operating system reported a read or write error, so it is not safe to continue."""

    FIELDS = ("path", "detail")
    path: str
    detail: str


class DiskFull(DiskFailed):
    """The disk or the quota has no space left for a write.

    Callers that can safely repeat or refuse the operation catch it. Uncaught, it stops the replica.
    """

    def __str__(self) -> str:
        return f"cannot write {self.path}: the disk is full ({self.detail}). Free some space"


def classify_disk_error(path: str, error: OSError) -> DiskFailed:
    """Return the error to raise for a write that the operating system has refused."""
    kind = DiskFull if error.errno in (errno.ENOSPC, errno.EDQUOT) else DiskFailed
    return kind(path=path, detail=str(error))


class InvariantBroken(Fatal):
    """An internal invariant is violated. This is a bug, and continuing could lose data."""

    FIELDS = ("detail",)


class StartRefused(DqliteError):
    """The server cannot start. ``reason`` is one line with the cause and the remedy."""

    FIELDS = ("reason",)
    reason: str

    def __str__(self) -> str:
        return self.reason  # readable as the last line of an embedding program's traceback


class DataOutOfStep(Fatal, StartRefused):
    """This member's data is inconsistent with the cluster's, because old copies were restored.

    This is not a bug. The operator must act as ``reason`` describes.
    """


class NoSoundCopy(Fatal, StartRefused):
    """A database file is damaged, and no other member has an intact copy to repair it from."""


class DataDirInUse(StartRefused):
    """Another process holds the data directory's lock."""


class InvalidSetting(DqliteError):
    """A setting from the command line, the environment or the configuration file is invalid."""

    FIELDS = ("setting", "reason")
    setting: str
    reason: str


class MalformedJson(DqliteError):
    """A request body is not JSON, or does not match its message type. ``reason`` says where.

    Only the JSON gateway raises it, before a request exists.
    """

    FIELDS = ("reason",)
    reason: str


# --- the request may or may not have happened --------------------------------------------------
class OutcomeUnknown(DqliteError):
    """The request may or may not take effect. Only the caller can decide whether to retry it."""


class LeaderChanged(OutcomeUnknown):
    """The leader changed while the request was in flight."""


class RequestTimeout(OutcomeUnknown):
    """The request did not complete within the server's timeout."""


class ConnectionLost(OutcomeUnknown):
    """The connection to the leader broke after the request had been sent."""


class ServerStopped(OutcomeUnknown):
    """This server is shutting down."""


class TransferTimeout(OutcomeUnknown):
    """The leadership transfer did not complete in time, but it may still happen."""


class PeerFailed(OutcomeUnknown):
    """Another member responded with an error that this version does not know."""

    FIELDS = ("detail",)
    detail: str


class SnapshotDamaged(OutcomeUnknown):
    """A received snapshot differs from what its sender read, and must be created again."""

    FIELDS = ("detail",)


# --- the request certainly did not happen ------------------------------------------------------
class RequestRefused(DqliteError):
    """The request was rejected and had no effect.

    ``MAY_BE_STALE`` marks rejections that a leader decides from its applied state alone, without a
    log entry. The replica's router returns them only after a read barrier has confirmed the leader.
    """

    MAY_BE_STALE: ClassVar[bool] = False


class NoLeader(RequestRefused):
    """No leader is known; the request was not sent anywhere."""


class NotLeader(RequestRefused):
    """The operation must be sent to the leader."""


class TooManyRequests(RequestRefused):
    """The server is overloaded: a bounded queue is full."""


class RequestTooLarge(RequestRefused):
    """The request, or the pages that it would change, exceed the size limit."""


class NotRead(RequestRefused):
    """The client did not read its response in time, so the server discarded the rest."""


class CopyRefused(RequestRefused):
    """The disk has too little free space for a copy of the database."""


class BatchTooLarge(RequestRefused):
    """A batch of requests changes more pages than one log entry may hold. Retry with fewer."""


class StatementFailed(RequestRefused):
    """SQLite refused a statement of the request; ``detail`` is its message."""

    FIELDS = ("detail",)


class DatabaseNotFound(RequestRefused):
    """No database has this name."""

    MAY_BE_STALE = True


class DatabaseExists(RequestRefused):
    """A database with this name already exists."""

    MAY_BE_STALE = True


class InvalidDatabaseName(RequestRefused):
    """The name is not valid for a database."""


class TooManyDatabases(RequestRefused):
    """The cluster has reached the maximum number of databases."""

    MAY_BE_STALE = True


class TransactionEnded(RequestRefused):
    """The transaction was rolled back by an SQLite error, a leader change or an idle timeout."""


class EmptyKey(RequestRefused):
    """The request has an empty key."""


class KeyNotFound(RequestRefused):
    """A put uses ignore_value or ignore_lease on a missing key, or an operation is empty."""


class ValueProvided(RequestRefused):
    """A put sets ignore_value and also has a value."""


class LeaseProvided(RequestRefused):
    """A put sets ignore_lease and also has a lease."""


class TooManyOps(RequestRefused):
    """A transaction has more operations than the limit allows."""


class DuplicateKey(RequestRefused):
    """One transaction would put a key twice, or put and delete it."""


class InvalidSortOption(RequestRefused):
    """A range request has an unknown sort order or sort target."""


class InvalidClientApiVersion(RequestRefused):
    """The client-api-version metadata is not valid text."""


class Compacted(RequestRefused):
    """The requested revision has been compacted."""


class FutureRevision(RequestRefused):
    """The requested revision does not exist yet."""


class StreamedOrder(RequestRefused):
    """RangeStream supports only ascending key order."""


class StreamedFilter(RequestRefused):
    """RangeStream does not support revision filters."""


class WatchCanceled(RequestRefused):
    """A watch that the call depends on was rejected or cancelled."""


class SessionExpired(RequestRefused):
    """A client's lease expired while it waited for a lock or an election, which deleted its key."""


class ElectionNoLeader(RequestRefused):
    """The election has no leader."""


class ElectionNotLeader(RequestRefused):
    """The given leader key does not belong to a current candidate of the election."""


class LeaderKeyMissing(RequestRefused):
    """An election request lacks the leader key that it requires."""


class NoSpace(RequestRefused):
    """The database has reached its quota."""


class LeaseNotFound(RequestRefused):
    """The lease does not exist."""


class LeaseExists(RequestRefused):
    """A lease with this id already exists."""


class LeaseTtlTooLarge(RequestRefused):
    """The lease's TTL exceeds nine billion seconds."""


class MemberNotFound(RequestRefused):
    """The member does not exist."""

    MAY_BE_STALE = True


class MemberExists(RequestRefused):
    """A member with this id already exists."""

    MAY_BE_STALE = True


class PeerUrlExists(RequestRefused):
    """Another member has this peer URL."""

    MAY_BE_STALE = True


class MemberBadUrls(RequestRefused):
    """The member's peer URLs are invalid."""


class MemberNotEnoughStarted(RequestRefused):
    """The membership change would leave too few started voters for a quorum."""


class MemberNotLearner(RequestRefused):
    """The member cannot be promoted, because it is not a learner."""

    MAY_BE_STALE = True


class LearnerNotReady(RequestRefused):
    """The learner cannot be promoted, because it has not caught up with the leader."""


class TooManyLearners(RequestRefused):
    """The cluster has reached the maximum number of learners."""

    MAY_BE_STALE = True


class UnhealthyCluster(RequestRefused):
    """Too few members are reachable for this change."""


class ConfChangeInProgress(RequestRefused):
    """Another membership change has not finished."""


class BadLeaderTransferee(RequestRefused):
    """The target of a leadership transfer is not a voter."""


class UnknownAction(RequestRefused):
    """The request names an action that does not exist."""


class WrongDowngradeVersion(RequestRefused):
    """The target of a downgrade is not a valid version string."""


class InvalidDowngradeTarget(RequestRefused):
    """The target of a downgrade is not the previous minor version."""


class DowngradeInProgress(RequestRefused):
    """A downgrade is already in progress."""


class UnknownService(RequestRefused):
    """A health check names a service that this server does not have."""


class NotSupportedForLearner(RequestRefused):
    """A learner does not serve this request."""


class NotCapable(RequestRefused):
    """This member's version does not support the request."""


class CorruptCluster(RequestRefused):
    """The request is rejected because the CORRUPT alarm is active."""


class ClusterIdMismatch(RequestRefused):
    """The peer belongs to another cluster."""


class PeerUnreachable(RequestRefused):
    """There is no connection to the peer, so nothing was sent."""


class AuthenticationFailed(RequestRefused):
    """The remote side of a connection could not prove that it knows the cluster's secret."""

    FIELDS = ("detail",)
    detail: str


class ReadInterrupted(DqliteError):
    """A rollback or a checkpoint interrupted a read, which can be retried."""


class ReadOvertaken(RequestRefused):
    """A long read was interrupted on every retry, because the write rate is too high."""


class ReadersBusy(DqliteError):
    """Readers or a checkpoint are still running. They have been interrupted, so retry soon."""


# The errors of a request while no leader is elected or reachable.
LEADERLESS_ERRORS = (NoLeader, NotLeader, LeaderChanged, PeerUnreachable, ConnectionLost)

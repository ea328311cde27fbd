"""The one exception tree. Data lives in fields; texts for clients live in ``api.status``.

Three questions decide where a class stands: may the request have happened (``OutcomeUnknown``),
is it the caller's fault (``RequestRefused``), must the process stop (``Fatal``).
"""

from __future__ import annotations

import errno
from typing import Any, ClassVar


class DqliteError(Exception):
    """Root of all errors of this package.

    ``FIELDS`` names the constructor's keyword arguments, kept as attributes, so that an error can
    travel between members and be rebuilt with the same class and data.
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
    """The replica must stop and say so: its disk or its own invariants can not be trusted."""


class CorruptFile(Fatal):
    """A file is damaged in a way that a crash can not explain. The operator must act."""

    FIELDS: ClassVar[tuple[str, ...]] = ("path", "detail")
    path: str
    detail: str


class DamagedPage(CorruptFile):
    """A page of a database file is not what was written there; ``page`` counts from 1."""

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
    """The operating system reported an error while reading or writing; nothing after it is safe."""

    FIELDS = ("path", "detail")
    path: str
    detail: str


class DiskFull(DiskFailed):
    """The disk or the quota has no space left for a write.

    Callers that can safely repeat or refuse the operation catch it. Uncaught, it stops the replica.
    """

    def __str__(self) -> str:
        return f"cannot write {self.path}: the disk is full ({self.detail}). Free some space"


def disk_failure(path: str, error: OSError) -> DiskFailed:
    """Return the error to raise for a write that the operating system has refused."""
    kind = DiskFull if error.errno in (errno.ENOSPC, errno.EDQUOT) else DiskFailed
    return kind(path=path, detail=str(error))


class InvariantBroken(Fatal):
    """The program contradicts itself; going on could lose data."""

    FIELDS = ("detail",)


class StartRefused(DqliteError):
    """The server does not start; ``reason`` is one line saying why and what to do."""

    FIELDS = ("reason",)
    reason: str

    def __str__(self) -> str:
        return self.reason  # the last line that a program sees whose own member does not start


class DataOutOfStep(Fatal, StartRefused):
    """This member's data is not of one piece with the cluster's: old copies were put back.

    No defect of the program: the operator must act, as ``reason`` says.
    """


class NoSoundCopy(Fatal, StartRefused):
    """A database file is damaged, and no other member has one to replace it."""


class DataDirInUse(StartRefused):
    """Another process holds the data directory's lock."""


class InvalidSetting(DqliteError):
    """A setting of the command line, the environment or the configuration file is wrong."""

    FIELDS = ("setting", "reason")
    setting: str
    reason: str


class MalformedJson(DqliteError):
    """The text is no JSON, or not that of the message it stands for; ``reason`` says where.

    Only the JSON gateway meets it, before there is a request.
    """

    FIELDS = ("reason",)
    reason: str


# --- the request may or may not have happened --------------------------------------------------
class OutcomeUnknown(DqliteError):
    """The request may happen, or have happened; only the caller can decide whether to repeat it."""


class LeaderChanged(OutcomeUnknown):
    """Leadership moved while the request was under way."""


class RequestTimeout(OutcomeUnknown):
    """No answer within the server's own limit."""


class ConnectionLost(OutcomeUnknown):
    """The connection to the leader broke after the request had been sent."""


class ServerStopped(OutcomeUnknown):
    """This server is shutting down."""


class TransferTimeout(OutcomeUnknown):
    """Leadership was not taken over in time; the transfer may still happen."""


class PeerFailed(OutcomeUnknown):
    """The other member answered with an error this version does not know."""

    FIELDS = ("detail",)
    detail: str


class SnapshotDamaged(OutcomeUnknown):
    """A snapshot arrived with other bytes than its sender once read; it must be made anew."""

    FIELDS = ("detail",)


# --- the request certainly did not happen ------------------------------------------------------
class RequestRefused(DqliteError):
    """The request had no effect.

    ``MAY_BE_STALE`` marks refusals that a leader decides from its applied state alone, without a
    log entry. They count only after a read barrier, see ``replica.routing.Router._recheck``.
    """

    MAY_BE_STALE: ClassVar[bool] = False


class NoLeader(RequestRefused):
    """No leader is known; the request was not sent anywhere."""


class NotLeader(RequestRefused):
    """The operation must be sent to the leader."""


class TooManyRequests(RequestRefused):
    """A bounded queue is full."""


class RequestTooLarge(RequestRefused):
    """The request, or the pages it would change, exceed the limit."""


class NotRead(RequestRefused):
    """The client has not read what it asked for; the server has let go of it."""


class CopyRefused(RequestRefused):
    """The disk has no room for a copy of the database."""


class BatchTooLarge(RequestRefused):
    """Requests executed together change more pages than one entry may hold; try fewer at once."""


class StatementFailed(RequestRefused):
    """SQLite refused a statement of the request; ``detail`` is its message."""

    FIELDS = ("detail",)


class DatabaseNotFound(RequestRefused):
    """No database has this name."""

    MAY_BE_STALE = True


class DatabaseExists(RequestRefused):
    """The name is taken."""

    MAY_BE_STALE = True


class InvalidDatabaseName(RequestRefused):
    """No database can have this name."""


class TooManyDatabases(RequestRefused):
    """The cluster has as many databases as it may have."""

    MAY_BE_STALE = True


class TransactionEnded(RequestRefused):
    """It is rolled back: by an error of SQLite, by its leader's end, or because others waited."""


class EmptyKey(RequestRefused):
    """A key is required."""


class KeyNotFound(RequestRefused):
    """ignore_value or ignore_lease on an absent key, or an operation without a request."""


class ValueProvided(RequestRefused):
    """ignore_value together with a value."""


class LeaseProvided(RequestRefused):
    """ignore_lease together with a lease."""


class TooManyOps(RequestRefused):
    """More operations in a transaction than allowed."""


class DuplicateKey(RequestRefused):
    """One transaction would put a key twice, or put and delete it."""


class InvalidSortOption(RequestRefused):
    """Unknown sort order or target."""


class InvalidClientApiVersion(RequestRefused):
    """The client-api-version metadata is not valid text."""


class Compacted(RequestRefused):
    """The revision asked for has been compacted."""


class FutureRevision(RequestRefused):
    """The revision asked for does not exist yet."""


class StreamedOrder(RequestRefused):
    """RangeStream sends keys in their own order only."""


class StreamedFilter(RequestRefused):
    """RangeStream has no filters by revision."""


class WatchCanceled(RequestRefused):
    """A watch that a call rests on was refused or cancelled."""


class SessionExpired(RequestRefused):
    """The lease of a contender ended while it stood in line, and its key with it."""


class ElectionNoLeader(RequestRefused):
    """Nobody leads."""


class ElectionNotLeader(RequestRefused):
    """The key given is not, or no longer, that of a candidate."""


class LeaderKeyMissing(RequestRefused):
    """A leader's request says nothing of its leadership."""


class NoSpace(RequestRefused):
    """The database quota is used up."""


class LeaseNotFound(RequestRefused):
    """No such lease."""


class LeaseExists(RequestRefused):
    """The lease id is taken."""


class LeaseTtlTooLarge(RequestRefused):
    """TTL above nine billion seconds."""


class MemberNotFound(RequestRefused):
    """No such member."""

    MAY_BE_STALE = True


class MemberExists(RequestRefused):
    """The member id is taken."""

    MAY_BE_STALE = True


class PeerUrlExists(RequestRefused):
    """Another member has this peer URL."""

    MAY_BE_STALE = True


class MemberBadUrls(RequestRefused):
    """Peer URLs that are not URLs."""


class MemberNotEnoughStarted(RequestRefused):
    """The change would leave the started voters without quorum."""


class MemberNotLearner(RequestRefused):
    """Only a learner can be promoted."""

    MAY_BE_STALE = True


class LearnerNotReady(RequestRefused):
    """The learner has not caught up."""


class TooManyLearners(RequestRefused):
    """The cluster has as many learners as it may have."""

    MAY_BE_STALE = True


class UnhealthyCluster(RequestRefused):
    """Too few members are reachable for this change."""


class ConfChangeInProgress(RequestRefused):
    """Another membership change has not finished."""


class BadLeaderTransferee(RequestRefused):
    """The transfer target is not a voter."""


class UnknownAction(RequestRefused):
    """The request names an action that does not exist."""


class WrongDowngradeVersion(RequestRefused):
    """The version to go back to is no version."""


class InvalidDowngradeTarget(RequestRefused):
    """Only one minor version can be gone back."""


class DowngradeInProgress(RequestRefused):
    """A downgrade has been begun and not been cancelled."""


class UnknownService(RequestRefused):
    """The health of a service that this server does not have was asked for."""


class NotSupportedForLearner(RequestRefused):
    """A learner does not serve this request."""


class NotCapable(RequestRefused):
    """This member's version does not know the request."""


class CorruptCluster(RequestRefused):
    """The CORRUPT alarm is raised."""


class ClusterIdMismatch(RequestRefused):
    """The peer belongs to another cluster."""


class PeerUnreachable(RequestRefused):
    """No connection to the peer, and nothing was sent."""


class AuthenticationFailed(RequestRefused):
    """The other side does not know the cluster's secret."""

    FIELDS = ("detail",)
    detail: str


class ReadInterrupted(DqliteError):
    """A read was interrupted by a rollback or a checkpoint and may be run again."""


class ReadOvertaken(RequestRefused):
    """A read was interrupted again and again: too much is written for one that takes so long."""


class ReadersBusy(DqliteError):
    """Readers or a checkpoint are still at work; they have been interrupted: try again soon."""

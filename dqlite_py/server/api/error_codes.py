"""The table that maps errors to gRPC status codes and etcd's exact messages.

Clients compare the message as well as the code. A client takes UNAVAILABLE to mean that its request
may or may not have taken effect. That code is therefore avoided for a request that certainly had no
effect, except where etcd itself returns it.

The SQL service sends the same statuses. Those on which a session acts also have a reason code, and
the driver and ``sql_http.error_messages`` translate the texts for SQL users.
"""

from __future__ import annotations

from functools import cache

from dqlite_py import errors
from dqlite_py.etcd.auth import refusals, strangers
from dqlite_py.lib.http.grpc.service import Code, GrpcError
from dqlite_py.pb.sql_pb2 import Reason
from dqlite_py.replica.sqlite.statement_errors import StatementError
from dqlite_py.sql.service import feed, idempotency
from dqlite_py.sql.webhooks.refusals import InvalidWebhook, WebhookNotFound

__all__ = ["INTERNAL_STATUS", "STATUS_BY_ERROR", "Code", "go_code_name", "grpc_error_of", "grpc_status_of"]

STATUS_BY_ERROR: dict[type[errors.DqliteError], tuple[Code, str]] = {
    # the outcome is unknown
    errors.OutcomeUnknown: (Code.UNAVAILABLE, "etcdserver: request timed out"),
    # Never "leader changed": etcd says that only of reads, so clients such as Helm resend the request.
    errors.LeaderChanged: (Code.UNAVAILABLE, "etcdserver: request timed out, possibly due to previous leader failure"),
    errors.RequestTimeout: (Code.UNAVAILABLE, "etcdserver: request timed out"),
    errors.ConnectionLost: (Code.UNAVAILABLE, "etcdserver: request timed out, possibly due to connection lost"),
    errors.ServerStopped: (Code.UNAVAILABLE, "etcdserver: server stopped"),
    errors.PeerFailed: (Code.UNAVAILABLE, "etcdserver: request timed out"),
    errors.TransferTimeout: (
        Code.UNKNOWN,  # etcd behaviour
        "etcdserver: request timed out, leader transfer took too long",
    ),
    # the cluster cannot serve requests now
    errors.NoLeader: (Code.UNAVAILABLE, "etcdserver: no leader"),
    errors.DatabasesDiscarded: (
        Code.UNAVAILABLE,
        "dqlite: this server has no data until it has received a snapshot: connect to another server",
    ),
    errors.PeerUnreachable: (Code.UNAVAILABLE, "etcdserver: no leader"),
    errors.ReadInterrupted: (Code.UNAVAILABLE, "etcdserver: request timed out"),
    errors.ReadOvertaken: (Code.UNAVAILABLE, "etcdserver: request timed out"),
    errors.NotLeader: (Code.FAILED_PRECONDITION, "etcdserver: not leader"),
    errors.TooManyRequests: (Code.RESOURCE_EXHAUSTED, "etcdserver: too many requests"),
    errors.NotRead: (Code.ABORTED, "dqlite: the client did not read the response for a minute"),
    errors.CopyRefused: (Code.RESOURCE_EXHAUSTED, "dqlite: not enough disk space for a copy of the database"),
    errors.CopyAborted: (
        Code.UNAVAILABLE,
        "dqlite: a stalled disk or a damaged or replaced file ended the copy; retry",
    ),
    errors.NoSpace: (Code.RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded"),
    errors.CorruptCluster: (Code.DATA_LOSS, "etcdserver: corrupt cluster"),
    # The log names the file. The server stops if no member has an intact copy.
    errors.CorruptFile: (
        Code.DATA_LOSS,
        "dqlite: a data file is damaged. The server's log names it; see docs/disaster-recovery.md",
    ),
    errors.NotCapable: (Code.FAILED_PRECONDITION, "etcdserver: not capable"),
    errors.NotSupportedForLearner: (Code.FAILED_PRECONDITION, "etcdserver: rpc not supported for learner"),
    # user databases
    errors.DatabaseNotFound: (Code.NOT_FOUND, "dqlite: no such database"),
    errors.DatabaseExists: (Code.ALREADY_EXISTS, "dqlite: the database already exists"),
    errors.InvalidDatabaseName: (
        Code.INVALID_ARGUMENT,
        "dqlite: invalid database name: use up to 64 letters, digits, '_', '-' or '.'; the name etcd is reserved",
    ),
    errors.TooManyDatabases: (Code.RESOURCE_EXHAUSTED, "dqlite: too many databases"),
    errors.TransactionEnded: (Code.ABORTED, "dqlite: the transaction was rolled back"),
    errors.SnapshotLost: (Code.ABORTED, "dqlite: the snapshot of the read transaction is no longer available"),
    StatementError: (Code.INVALID_ARGUMENT, "dqlite: SQLite refused a statement"),
    idempotency.InvalidKey: (
        Code.INVALID_ARGUMENT,
        "dqlite: the idempotency key lacks its VERSION: prefix, or was used for another request",
    ),
    idempotency.KeyForgotten: (
        Code.FAILED_PRECONDITION,
        "dqlite: the idempotency key is too old to tell whether its request took effect",
    ),
    idempotency.ResponseEvicted: (
        Code.FAILED_PRECONDITION,
        "dqlite: the idempotency key is too old to return its response; a request has run under it",
    ),
    feed.NothingKept: (
        Code.FAILED_PRECONDITION,
        "dqlite: the change log of this database is off: enable it with PRAGMA change_log=ON",
    ),
    feed.UnknownPosition: (
        Code.OUT_OF_RANGE,
        "dqlite: no such position in this database's change log: open a new feed, then reread the tables",
    ),
    feed.NotKept: (
        Code.OUT_OF_RANGE,
        "dqlite: the changes after this position are no longer retained: reread the tables",
    ),
    WebhookNotFound: (Code.NOT_FOUND, "dqlite: the database has no webhook"),
    InvalidWebhook: (Code.INVALID_ARGUMENT, "dqlite: cannot configure the webhook"),
    # keys and transactions
    errors.RequestTooLarge: (Code.INVALID_ARGUMENT, "etcdserver: request is too large"),
    errors.BatchTooLarge: (Code.INVALID_ARGUMENT, "etcdserver: request is too large"),
    errors.EmptyKey: (Code.INVALID_ARGUMENT, "etcdserver: key is not provided"),
    errors.KeyNotFound: (Code.INVALID_ARGUMENT, "etcdserver: key not found"),
    errors.ValueProvided: (Code.INVALID_ARGUMENT, "etcdserver: value is provided"),
    errors.LeaseProvided: (Code.INVALID_ARGUMENT, "etcdserver: lease is provided"),
    errors.TooManyOps: (Code.INVALID_ARGUMENT, "etcdserver: too many operations in txn request"),
    errors.DuplicateKey: (Code.INVALID_ARGUMENT, "etcdserver: duplicate key given in txn request"),
    errors.InvalidSortOption: (Code.INVALID_ARGUMENT, "etcdserver: invalid sort option"),
    errors.InvalidClientApiVersion: (Code.INVALID_ARGUMENT, "etcdserver: invalid client api version"),
    errors.Compacted: (Code.OUT_OF_RANGE, "etcdserver: mvcc: required revision has been compacted"),
    errors.FutureRevision: (Code.OUT_OF_RANGE, "etcdserver: mvcc: required revision is a future revision"),
    errors.StreamedOrder: (Code.UNIMPLEMENTED, "RangeStream does not support custom sort orders"),
    errors.StreamedFilter: (Code.UNIMPLEMENTED, "RangeStream does not support revision filters"),
    errors.WatchCanceled: (Code.CANCELLED, "etcdserver: watch canceled"),
    # locks and elections
    errors.SessionExpired: (Code.UNKNOWN, "mutex: session is expired"),
    errors.ElectionNoLeader: (Code.UNKNOWN, "election: no leader"),
    errors.ElectionNotLeader: (Code.UNKNOWN, "election: not leader"),
    errors.LeaderKeyMissing: (Code.UNKNOWN, '"leader" field must be provided'),
    # leases
    errors.LeaseNotFound: (Code.NOT_FOUND, "etcdserver: requested lease not found"),
    errors.LeaseExists: (Code.FAILED_PRECONDITION, "etcdserver: lease already exists"),
    errors.LeaseTtlTooLarge: (Code.OUT_OF_RANGE, "etcdserver: too large lease TTL"),
    # members
    errors.MemberNotFound: (Code.NOT_FOUND, "etcdserver: member not found"),
    errors.MemberExists: (Code.FAILED_PRECONDITION, "etcdserver: member ID already exist"),
    errors.PeerUrlExists: (Code.FAILED_PRECONDITION, "etcdserver: Peer URLs already exists"),
    errors.MemberBadUrls: (Code.INVALID_ARGUMENT, "etcdserver: given member URLs are invalid"),
    errors.MemberNotEnoughStarted: (
        Code.FAILED_PRECONDITION,
        "etcdserver: re-configuration failed due to not enough started members",
    ),
    errors.MemberNotLearner: (Code.FAILED_PRECONDITION, "etcdserver: can only promote a learner member"),
    errors.LearnerNotReady: (
        Code.FAILED_PRECONDITION,
        "etcdserver: can only promote a learner member which is in sync with leader",
    ),
    errors.TooManyLearners: (Code.FAILED_PRECONDITION, "etcdserver: too many learner members in cluster"),
    errors.UnhealthyCluster: (Code.UNAVAILABLE, "etcdserver: unhealthy cluster"),
    errors.ConfChangeInProgress: (Code.FAILED_PRECONDITION, "etcdserver: another re-configuration is in progress"),
    errors.BadLeaderTransferee: (Code.FAILED_PRECONDITION, "etcdserver: bad leader transferee"),
    errors.ClusterIdMismatch: (Code.FAILED_PRECONDITION, "etcdserver: cluster ID mismatch"),
    # downgrades
    errors.UnknownAction: (Code.UNKNOWN, "etcdserver: unknown method"),  # etcd behaviour
    errors.WrongDowngradeVersion: (Code.INVALID_ARGUMENT, "etcdserver: wrong downgrade target version format"),
    errors.InvalidDowngradeTarget: (Code.INVALID_ARGUMENT, "etcdserver: invalid downgrade target version"),
    errors.DowngradeInProgress: (Code.FAILED_PRECONDITION, "etcdserver: cluster has a downgrade job in progress"),
    # users and roles
    refusals.AuthRefusal: (Code.PERMISSION_DENIED, "etcdserver: permission denied"),
    refusals.RootUserNotExist: (Code.FAILED_PRECONDITION, "etcdserver: root user does not exist"),
    refusals.RootRoleNotExist: (Code.FAILED_PRECONDITION, "etcdserver: root user does not have root role"),
    refusals.UserAlreadyExists: (Code.FAILED_PRECONDITION, "etcdserver: user name already exists"),
    refusals.UserEmpty: (Code.INVALID_ARGUMENT, "etcdserver: user name is empty"),
    refusals.UserNotFound: (Code.FAILED_PRECONDITION, "etcdserver: user name not found"),
    refusals.RoleAlreadyExists: (Code.FAILED_PRECONDITION, "etcdserver: role name already exists"),
    refusals.RoleNotFound: (Code.FAILED_PRECONDITION, "etcdserver: role name not found"),
    refusals.RoleEmpty: (Code.INVALID_ARGUMENT, "etcdserver: role name is empty"),
    refusals.WrongPassword: (Code.INVALID_ARGUMENT, "etcdserver: authentication failed, invalid user ID or password"),
    refusals.NoPasswordUser: (
        Code.UNKNOWN,  # etcd behaviour
        "auth: authentication failed, password was given for no password user",
    ),
    refusals.PasswordTooLong: (
        Code.UNKNOWN,  # etcd behaviour
        "bcrypt: password length exceeds 72 bytes",
    ),
    refusals.PermissionNotGiven: (Code.INVALID_ARGUMENT, "etcdserver: permission not given"),
    refusals.PermissionDenied: (Code.PERMISSION_DENIED, "etcdserver: permission denied"),
    refusals.CredentialRequired: (Code.PERMISSION_DENIED, f"dqlite: {strangers.PROBLEM}: {strangers.REMEDY}"),
    refusals.RoleNotGranted: (Code.FAILED_PRECONDITION, "etcdserver: role is not granted to the user"),
    refusals.PermissionNotGranted: (Code.FAILED_PRECONDITION, "etcdserver: permission is not granted to the role"),
    refusals.AuthNotEnabled: (Code.FAILED_PRECONDITION, "etcdserver: authentication is not enabled"),
    refusals.InvalidAuthToken: (Code.UNAUTHENTICATED, "etcdserver: invalid auth token"),
    refusals.InvalidAuthManagement: (Code.INVALID_ARGUMENT, "etcdserver: invalid auth management"),
    refusals.AuthOldRevision: (Code.INVALID_ARGUMENT, "etcdserver: revision of auth store is old"),
    refusals.VerifyOnlyKey: (
        Code.UNKNOWN,  # etcd behaviour
        "auth: token signing attempted with verify-only key",
    ),
    refusals.BearerTokenNotFound: (Code.NOT_FOUND, "dqlite: no bearer token has this ID"),
    refusals.TooManyBearerTokens: (Code.RESOURCE_EXHAUSTED, "dqlite: too many bearer tokens: revoke unused ones"),
    refusals.TokenDescriptionTooLong: (
        Code.INVALID_ARGUMENT,
        "dqlite: the description of a bearer token is limited to 200 characters",
    ),
    # health checks and joining
    errors.UnknownService: (Code.NOT_FOUND, "unknown service"),
    errors.AuthenticationFailed: (Code.UNAUTHENTICATED, "dqlite: authentication failed"),
}

INTERNAL_STATUS = (Code.INTERNAL, "internal error")

REASON_BY_ERROR: dict[type, Reason.ValueType] = {
    errors.OutcomeUnknown: Reason.TIMED_OUT,
    errors.RequestTimeout: Reason.TIMED_OUT,
    errors.PeerFailed: Reason.TIMED_OUT,
    errors.ReadInterrupted: Reason.TIMED_OUT,
    errors.ReadOvertaken: Reason.TIMED_OUT,
    errors.NoLeader: Reason.NO_LEADER,
    errors.DatabasesDiscarded: Reason.NO_LEADER,
    errors.PeerUnreachable: Reason.NO_LEADER,
    errors.TooManyRequests: Reason.OVERLOADED,
    errors.DatabaseNotFound: Reason.NO_DATABASE,
    idempotency.KeyForgotten: Reason.KEY_FORGOTTEN,
    idempotency.ResponseEvicted: Reason.RESPONSE_EVICTED,
    refusals.AuthRefusal: Reason.PERMISSION_DENIED,
    refusals.PermissionDenied: Reason.PERMISSION_DENIED,
    refusals.AuthNotEnabled: Reason.AUTH_DISABLED,
    refusals.WrongPassword: Reason.WRONG_PASSWORD,
    refusals.InvalidAuthToken: Reason.LOGIN_EXPIRED,
    refusals.AuthOldRevision: Reason.LOGIN_EXPIRED,
    refusals.UserEmpty: Reason.LOGIN_REQUIRED,
}


def grpc_error_of(error: BaseException) -> GrpcError:
    """Return the gRPC status for an error that a handler raised.

    The error's nearest base class in STATUS_BY_ERROR decides. An error with no entry is INTERNAL, and
    the client gets no details. A ``GrpcError`` is its own status.
    """
    error_type: type = type(error)
    return error if isinstance(error, GrpcError) else GrpcError(*_status_of_type(error_type))


@cache
def _status_of_type(error_type: type) -> tuple[Code, str, str]:
    for cls in error_type.__mro__:
        if cls in STATUS_BY_ERROR:
            reason = REASON_BY_ERROR.get(cls)
            return (*STATUS_BY_ERROR[cls], Reason.Name(reason) if reason else "")
    return (*INTERNAL_STATUS, "")


def grpc_status_of(error: BaseException) -> tuple[Code, str]:
    """Return the code and the message of ``grpc_error_of``."""
    status = grpc_error_of(error)
    return status.code, status.text


def go_code_name(code: Code) -> str:
    """Return a status code's name as grpc-go and etcd's dashboards spell it, like NotFound."""
    if code is Code.CANCELLED:
        return "Canceled"
    return code.name if code is Code.OK else code.name.title().replace("_", "")

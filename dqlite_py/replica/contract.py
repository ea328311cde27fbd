"""The interfaces between the replica and the layers above it.

The replica replicates SQLite transactions and knows nothing about keys, revisions or leases. A
``StateMachine`` executes opaque commands inside the leader's SQLite transaction, and is notified on
every member when an entry has been applied. Services call the replica through ``ReplicaPort``.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from hashlib import sha256
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from dqlite_py.errors import CorruptFile
from dqlite_py.replica.journal.datadir import EXPORT_DIRECTORY

if TYPE_CHECKING:
    from dqlite_py.replica.peers.contract import PeerCallResult


T = TypeVar("T")


class SqlConnection(Protocol):
    """The methods of a SQLite connection that state machines and queries may use.

    An ``apsw.Connection`` implements this protocol.
    """

    def execute(
        self, statements: str, bindings: Sequence[Any] | Mapping[str, Any] | None = None
    ) -> Iterable[tuple[Any, ...]]:
        """Execute one statement lazily. The caller must iterate the result to its end."""

    def executemany(self, statements: str, sequenceofbindings: Iterable[Sequence[Any]]) -> object:
        """Execute a statement that returns no rows once for each set of bindings."""


class WriteIntent(Protocol):
    """The facts about a running transaction that the quota and disk-space checks need.

    One example is whether the transaction only deletes data. ``WriteBudget`` performs the checks.
    Use this object only on the database's writer thread.
    """

    @property
    def is_subject_to_budget(self) -> bool:
        """Whether the quota and disk-space checks apply to the transaction.

        They do not apply while ``StateMachine.open`` initializes the database.
        """

    @property
    def only_deletes(self) -> bool:
        """Whether the transaction has only deleted data so far.

        Such a transaction may run on a nearly full disk.
        """

    @property
    def quota_exempt_bytes(self) -> int:
        """How many bytes, at most, the transaction may add to the database without counting against the quota."""

    def reset(self) -> None:
        """Clear the state at the start of a new transaction."""


class StateMachine(Protocol):
    """The state machine that is stored in one database.

    Methods marked "on the writer thread" run only on the leader, on the database's writer thread, inside a
    transaction.
    """

    validates_before_writing: bool
    """Whether ``execute`` changes only rows, and raises any refusal before it changes one."""

    has_derived_state: bool
    """Whether the state machine keeps state in memory that is derived from its tables.

    If so, its database is always open for SQL, and ``reload_state`` rebuilds it. Otherwise the
    database's connections are opened on demand.
    """

    @property
    def write_intent(self) -> WriteIntent | None:
        """The facts about the running transaction that quota and disk-space checks need; None if neither applies."""

    @property
    def before_commit(self) -> Callable[[SqlConnection], None] | None:
        """(on the writer thread) An optional last step of a batch, for writes that its commands share.

        It does not run if all commands have failed. If it fails, the whole batch is rolled back.
        """

    @property
    def on_results(self) -> Callable[[Sequence[Any], int, bool], None] | None:
        """(on the event loop) An optional callback for the results of each batch of commands.

        It has three arguments:

        - The commands' results, including refusals.
        - The index of the last log entry that the results depend on.
        - Whether the batch itself produced that entry. This is False if the batch changed nothing.
        """

    def can_run_inline(self, command: Any) -> bool:
        """(on the event loop) Return whether ``command`` takes well under a millisecond at any database size.

        Such a command may be executed inline on the event loop.
        """

    def open(self, session: SqlConnection, newest: bytes = b"", has_ended: Callable[[], bool] = bool) -> None:
        """(on the writer thread) Create the schema if it is missing, and load counters from SQLite.

        The counters are state that is cached in memory, such as etcd's revision. ``newest`` is the
        ``entry_metadata`` of the last log entry that changed the database, or empty if that is
        unknown. This method runs in its own transaction, before the first batch of each term and
        after every rollback. Long work must stop once ``has_ended``, which any thread may call, returns True.
        """

    def execute(self, session: SqlConnection, command: Any) -> Any:
        """(on the writer thread) Execute one command inside its savepoint and return its result.

        Raise ``RequestRefused`` for a definite refusal: the savepoint is then rolled back, and the
        client receives the error. The method must not commit, roll back, or leave a savepoint open.
        """

    def capture_savepoint_state(self) -> Any:
        """(on the writer thread) Return the in-memory counters, such as etcd's revision.

        If a command's savepoint is rolled back, ``restore_savepoint_state`` receives this value.
        """

    def restore_savepoint_state(self, mark: Any) -> None:
        """(on the writer thread) Restore the in-memory counters after a savepoint rollback.

        The argument is a value that ``capture_savepoint_state`` returned.
        """

    def entry_metadata(self) -> bytes:
        """(on the writer thread) Return up to 1 KiB of metadata about this batch, to be stored in its log entry.

        Every member passes the metadata to ``before_apply`` and ``on_applied``.
        """

    def on_applied(self, index: int, note: bytes) -> None:
        """(on the event loop) Handle the committed entry at ``index``, whose pages local readers can now see.

        Called in log order on every member, including the leader. It must be fast and must not
        raise.
        """

    def before_apply(self, note: bytes) -> None:
        """(on the event loop) Prepare for a committed entry whose pages are about to become visible to local readers.

        The etcd store uses this to raise its compact revision before the compacted rows disappear.
        The method is not called on the leader that executed the entry, where the pages are already
        visible.
        """

    def reload_state(self, session: SqlConnection) -> None:
        """(on the event loop) Rebuild in-memory state after the start-up replay or a snapshot installation."""

    def set_quota(self, quota_bytes: int) -> None:
        """(on the event loop) Set the database's size quota in bytes; 0 means no quota."""


class PrimaryStateMachine(StateMachine, Protocol):
    """The state machine of the primary database, which holds etcd's data.

    Any member accepts its commands and forwards them to the leader, so commands and results must be
    serializable.
    """

    def set_disk_full_members(self, member_ids: frozenset[int]) -> None:
        """(on the event loop) Set the members that lack disk space. While there are any, refuse to add data."""

    def encode_command(self, command: Any) -> bytes:
        """(on the event loop) Serialize a command for forwarding to the leader."""

    def decode_command(self, data: bytes) -> Any:
        """(on the event loop) Parse a command that ``encode_command`` serialized."""

    def encode_result(self, result: Any) -> bytes:
        """(on the event loop) Serialize a result for the member that forwarded the command."""

    def decode_result(self, data: bytes) -> Any:
        """(on the event loop) Parse a result that ``encode_result`` serialized."""


@dataclass(frozen=True, slots=True)
class Member:
    """The record of one cluster member, as replicated in membership-change entries.

    Attributes:
        stays_learner: the learner is not promoted automatically, only on request.
        is_self_joined: the learner's server joined without having been added first. The leader
            removes the member if that server never starts serving.
        is_witness: the member votes but stores no databases.
        is_leaving: the learner was demoted in order to be removed. The leader finishes the removal.
    """

    id: int
    name: str
    peer_urls: tuple[str, ...]
    client_urls: tuple[str, ...]
    is_learner: bool
    stays_learner: bool = False
    is_self_joined: bool = False
    is_witness: bool = False
    is_leaving: bool = False

    def __post_init__(self) -> None:
        if not self.is_learner:
            object.__setattr__(self, "stays_learner", False)
            object.__setattr__(self, "is_self_joined", False)
            object.__setattr__(self, "is_leaving", False)


@dataclass(frozen=True, slots=True)
class ReplicaStatus:
    """This replica's Raft state, and the size of its primary (etcd) database, at one moment."""

    member_id: int
    cluster_id: int
    leader_id: int  # 0 if no leader is known
    term: int
    last_index: int
    commit_index: int
    applied_index: int
    is_learner: bool
    db_size_bytes: int
    db_size_in_use_bytes: int
    # On a leader: whether the witness retains every entry that a server lacks; None if unknown.
    witness_covers_servers: bool | None = True


@dataclass(frozen=True, slots=True)
class DatabaseStatus:
    """The size and quota of one user-created SQL database on this member."""

    name: str
    size_bytes: int
    quota_bytes: int  # 0 means no quota
    last_write_index: int  # the newest committed entry that changed the database


@dataclass(frozen=True, slots=True)
class DatabaseCopy:
    """An immutable copy of one database file. The caller must always close it."""

    index: int  # the copy reflects exactly the log entries up to this index
    size_bytes: int
    sha256: bytes
    read: Callable[[int], Awaitable[bytes]]  # returns the chunk at an offset
    close: Callable[[], None]  # frees its disk space in the background
    last_write_index: int = 0  # the newest entry whose pages are in the copy

    async def chunks(self) -> AsyncIterator[bytes]:
        """Yield the contents of the copy in order, one chunk at a time.

        Raises the errors of ``FrozenFile.pread``. If the copy is damaged, raises CorruptFile before
        the last chunk.
        """
        offset, digest = 0, sha256()
        while offset < self.size_bytes:
            data = await self.read(offset)
            if not data:  # pragma: no cover - defensive
                raise CorruptFile(path=EXPORT_DIRECTORY, detail=f"the copy is truncated at byte {offset}")
            offset += len(data)
            digest.update(data)
            if offset >= self.size_bytes and digest.digest() != self.sha256:
                raise CorruptFile(path=EXPORT_DIRECTORY, detail="the copy does not match its SHA-256")
            yield data


class LeadershipListener(Protocol):
    """Receives notifications on the event loop when leader-only work may start or must stop."""

    def leadership_started(self, term: int) -> None:
        """Start leader-only work: this member leads, and has applied the no-op of its term."""

    def leadership_stopped(self) -> None:
        """Stop leader-only work: this member has lost its leadership, or may have."""


class CallRouter(Protocol):
    """Registers and serves peer calls on this member, and sends calls to the leader."""

    def register(self, method: str, handler: Callable[[bytes], Awaitable[bytes]]) -> None:
        """Register ``handler`` for the peer call named ``method``."""

    def serve(self, from_id: int, method: str, payload: bytes) -> PeerCallResult:
        """Serve a call from another member. The transport awaits the returned value."""

    async def call_leader(self, method: str, payload: bytes, timeout_s: float) -> bytes:
        """Run the peer call named ``method`` on the leader, and return its response.

        See ``ReplicaPort.call_leader``.
        """


class ReplicaPort(Protocol):
    """The interface through which services use a running replica. Event loop only."""

    @property
    def member_id(self) -> int:
        """This member's id."""

    @property
    def cluster_id(self) -> int:
        """The cluster's id."""

    @property
    def term(self) -> int:
        """The current Raft term."""

    @property
    def leader_id(self) -> int:
        """The id of the leader, or 0 if this member knows of none."""

    @property
    def election_timeout_s(self) -> float:
        """How long a member waits without a leader before it campaigns. It grows with the RTT."""

    @property
    def is_leader(self) -> bool:
        """Whether this member leads and has applied the no-op of its own term."""

    @property
    def is_learner(self) -> bool:
        """Whether this member is a learner."""

    @property
    def is_read_replica(self) -> bool:
        """Whether this member is a permanent learner that has caught up with the leader at least once."""

    @property
    def has_discarded_databases(self) -> bool:
        """Whether this member has given up its databases for a snapshot, whose transfer may take hours."""

    @property
    def awaits_snapshot(self) -> bool:
        """Whether this member has no databases until a snapshot arrives."""

    @property
    def applied_index(self) -> int:
        """The last log index whose effect is visible to local readers."""

    @property
    def db_size_bytes(self) -> int:
        """The local size of the primary (etcd) database, including free pages; 0 until it is open."""

    def status(self) -> ReplicaStatus:
        """Return this member's current Raft state and database size."""

    def members(self) -> list[Member]:
        """Return the applied member list, ordered by id."""

    def too_old_members(self) -> frozenset[int]:
        """Return the ids of the running members whose release is too old to connect to this one."""

    def write(self, command: Any) -> Awaitable[Any]:
        """Execute ``command`` on the leader; resolve to its result once that is committed.

        A follower forwards the command, and also waits until it has applied the entry itself.
        Raises ``RequestRefused`` if the command had no effect, or ``OutcomeUnknown``. A command
        that may have taken effect is never retried.

        The command is opaque to the replica, except for four attributes:

        - ``size_bytes``: its serialized size, which counts against queue and batch limits.
        - ``is_leader_bound``: it is valid only under the current leader and is never forwarded.
        - ``is_maintenance_step``: it is one step of a long job, such as a compaction, and gets its
          own log entry.
        - ``has_small_result``: it is quick, and its result has at most one value, so it may share a call.
        - ``may_run_long``: it deletes any amount of data, so it may span log entries and take minutes.
        """

    def read_barrier(self) -> Awaitable[None]:
        """Wait until all writes acknowledged before this call are visible to local readers.

        This is ReadIndex, from section 6.4 of the Raft dissertation. Raises RequestTimeout,
        TooManyRequests if too many readers are waiting, or NoLeader if the replica stops.
        """

    def set_has_watchers(self, has_watchers: bool) -> None:
        """Set whether clients wait for the changes that this member applies.

        If so, a follower learns of commits and applies them without the delays that save messages
        and CPU time. The setting affects only latency.
        """

    async def read(self, query: Callable[[SqlConnection], T]) -> T:
        """Run ``query`` on the primary (etcd) database, in one read transaction on a reader thread.

        On a leader, the query may see uncommitted writes. It is retried after an interruption, so
        it must have no side effects.
        """

    def read_inline(self, query: Callable[[SqlConnection], T], *, is_one_statement: bool = False) -> T:
        """Run ``query`` on the primary (etcd) database directly on the event loop, and return its result.

        Use this only for queries that touch few rows. On a leader, the query may see uncommitted
        writes. With ``is_one_statement``, each statement is a transaction of its own, which is faster.
        """

    async def read_committed(self, query: Callable[[SqlConnection], T]) -> T:
        """Run ``query`` on the committed state of the primary (etcd) database, without waiting for a write.

        The query runs on a reader thread and may be retried, so it must have no side effects.
        """

    async def require_space_on_voters(self, size_bytes: int) -> None:
        """On the leader, raise StatementError unless every voter has disk space for a database of ``size_bytes``."""

    async def copy_primary_database(self) -> DatabaseCopy:
        """Return a copy of the primary (etcd) database's file, as of one applied log index.

        See ``DatabaseExporter.copy`` for the errors.
        """

    async def call_leader(self, method: str, payload: bytes, timeout_s: float) -> bytes:
        """Run the registered peer call ``method`` on the leader, locally or over the network, and return its response.

        If there is no leader, the call waits for one, up to the request timeout or ``timeout_s``,
        whichever is shorter. If the leader's refusal may be based on stale state
        (``RequestRefused.MAY_BE_STALE``), the call is retried once after a read barrier.
        """

    async def call_member(self, member_id: int, method: str, payload: bytes, timeout_s: float) -> bytes:
        """Run a registered peer call on the given member, which may be this one.

        Raises PeerUnreachable, OutcomeUnknown, or the handler's error.
        """

    def register_call(self, method: str, handler: Callable[[bytes], Awaitable[bytes]]) -> None:
        """Register ``handler`` for the peer call (an RPC between members) named ``method``.

        A handler that must run on the leader has to check for itself that this member leads.
        """

    def add_leadership_listener(self, listener: LeadershipListener) -> None:
        """Add a leadership listener. It is notified immediately if this member already leads."""

    async def wait_applied(self, index: int) -> None:
        """Wait until this member has applied the entry at ``index``."""

    async def persist_applied_index(self) -> None:
        """Ensure that a restart without a leader shows at least the data that is visible now."""

    async def add_member(
        self,
        peer_urls: Sequence[str],
        *,
        is_learner: bool,
        name: str = "",
        token_id: str = "",
        is_witness: bool = False,
    ) -> Member:
        """Add a member through the leader, and wait until the change is applied locally.

        Every member starts as a learner, so that the quorum never depends on a member that is not
        running yet. The leader later promotes it automatically. The exception is a member that an
        operator explicitly added as a learner, before its server started. Raises PeerUrlExists,
        TooManyLearners, UnhealthyCluster or OutcomeUnknown.
        """

    async def add_read_replica(self, peer_urls: Sequence[str], *, name: str, token_id: str) -> Member:
        """Add a joining server as a learner that is not promoted automatically; otherwise like ``add_member``."""

    async def remove_member(self, member_id: int) -> None:
        """Remove a member, unless the remaining voters would lack a quorum.

        Raises MemberNotFound, MemberNotEnoughStarted, UnhealthyCluster or OutcomeUnknown.
        """

    async def promote_member(self, member_id: int) -> None:
        """Promote a learner that has caught up, unless the resulting voters would lack a quorum.

        Raises MemberNotFound, MemberNotLearner, LearnerNotReady, MemberNotEnoughStarted,
        UnhealthyCluster or OutcomeUnknown.
        """

    async def update_member(
        self,
        member_id: int,
        *,
        peer_urls: Sequence[str] | None = None,
        name: str | None = None,
        client_urls: Sequence[str] | None = None,
    ) -> None:
        """Replace the given fields of a member record."""

    async def transfer_leadership(self, target_id: int) -> None:
        """Transfer leadership to ``target_id``, or to the most up-to-date voter if that is 0."""

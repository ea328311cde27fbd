"""What the replica asks of the layers above it, and what it offers them.

It replicates transactions of SQLite databases, and knows nothing of keys, revisions or
leases: a ``Machine`` executes opaque commands in the leader's SQLite transaction, and is told on
every member when an entry has been applied.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from hashlib import sha256
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from dqlite_py.errors import CorruptFile
from dqlite_py.journal.datadir import EXPORT_DIRECTORY
from dqlite_py.records import dataclass

if TYPE_CHECKING:
    from dqlite_py.peers.contract import CallAnswer


T = TypeVar("T")


class Session(Protocol):
    """A SQLite connection as seen by SQL code above ``db`` (an ``apsw.Connection`` fits)."""

    def execute(
        self, statements: str, bindings: Sequence[Any] | Mapping[str, Any] | None = None
    ) -> Iterable[tuple[Any, ...]]:
        """Run one statement lazily; iterate the result to its end or call ``fetchall``."""

    def executemany(self, statements: str, sequenceofbindings: Iterable[Sequence[Any]]) -> object:
        """Run one statement without results for each of some bindings."""


class Command(Protocol):
    """What the replica must know of a command besides handing it on."""

    @property
    def size_bytes(self) -> int:
        """Its size when serialised, for the bounds of queues and batches."""

    @property
    def leader_bound(self) -> bool:
        """Whether it rests on this very leadership, so that it must not be sent elsewhere."""

    @property
    def is_step(self) -> bool:
        """Whether it is one of many long steps of the server's own work, which share no entry."""


class WriteIntent(Protocol):
    """Describes the running transaction of a database to its budget. Writer thread only."""

    @property
    def is_limited(self) -> bool:
        """Whether it may be refused; the machine's own opening transaction may not."""

    @property
    def only_deletes(self) -> bool:
        """Whether it has only removed data so far, and may therefore use more of a full disk."""

    @property
    def hidden_bytes(self) -> int:
        """An upper bound for its growth that does not count against the database's quota."""

    def reset(self) -> None:
        """A new transaction begins."""


class Machine(Protocol):
    """The state machine kept in one database. Methods marked (writer) run on its writer thread
    inside a transaction, on the leader only; those marked (loop) run on the event loop."""

    refuses_first: bool
    """Whether ``execute`` changes rows alone, and raises a refusal before it changes one."""

    remembers: bool
    """Whether memory follows the tables: its database is then open for SQL all the time, and told
    by ``reloaded`` of what is in it. Otherwise it is opened when somebody wants it."""

    @property
    def intent(self) -> WriteIntent | None:
        """Describes its transactions; None if free space and the quota never end one."""

    @property
    def placed(self) -> Callable[[Sequence[Any], int, bool], None] | None:
        """(loop) Told of a batch's results, refusals among them, the index of the last entry that
        they rest on, and whether that is the batch's own; None if it does not matter."""

    def is_quick(self, command: Any) -> bool:
        """(loop) Whether executing it takes well under a millisecond, however large the database.

        Such commands may be executed on the event loop.
        """

    def open(self, session: Session, newest: bytes = b"") -> None:
        """(writer) Create the schema if absent and load counters from SQLite.

        ``newest`` is the note of the last entry that changed the database, empty if nobody knows.
        Called in a transaction of its own before the first batch of each term and again after
        every rollback.
        """

    def execute(self, session: Session, command: Any) -> Any:
        """(writer) Execute one command inside its savepoint and return its result.

        Raises ``RequestRefused`` for a definite refusal: the savepoint is rolled back and the
        error becomes the command's answer. Must not commit, roll back or open savepoints that it
        does not close.
        """

    def mark(self) -> Any:
        """(writer) Return counters to restore if the savepoint is rolled back."""

    def restore(self, mark: Any) -> None:
        """(writer) Restore counters; pairs with ROLLBACK TO."""

    def note(self) -> bytes:
        """(writer) Return what ``applied`` needs on every member about this batch; <= 1 KiB."""

    def applied(self, index: int, note: bytes) -> None:
        """(loop) The entry at ``index`` is committed and its pages are visible to readers here.

        Called on every member in log order, on the leader too. Must be quick and not raise.
        """

    def before_apply(self, note: bytes) -> None:
        """(loop) The entry is committed and its pages are about to become visible here.

        Lets a compact revision be raised before the rows below it vanish. Not called where they
        are visible already, on the leader that executed them.
        """

    def reloaded(self, session: Session) -> None:
        """(loop) State was replaced: after start-up replay or snapshot install. Read counters."""

    def quota_changed(self, quota_bytes: int) -> None:
        """(loop) The database may have so many bytes from now on; 0: no limit of its own."""


class RoutedMachine(Machine, Protocol):
    """The machine of the database that every cluster has: any member takes its commands."""

    def disks_full(self, member_ids: frozenset[int]) -> None:
        """(loop) These members have no space for keys: refuse commands that add data, if any."""

    def encode_command(self, command: Any) -> bytes:
        """(loop) Serialise a command for forwarding to the leader."""

    def decode_command(self, data: bytes) -> Any:
        """(loop) Inverse of ``encode_command``."""

    def encode_result(self, result: Any) -> bytes:
        """(loop) Serialise a result for the member that forwarded the command."""

    def decode_result(self, data: bytes) -> Any:
        """(loop) Inverse of ``encode_result``."""


@dataclass(frozen=True, slots=True)
class Member:
    """One member of the cluster, as replicated inside membership-change entries.

    A witness votes and has no databases. Of learners only, two things more are known.
    ``stays_learner``: it becomes a voter when somebody promotes it, and not by itself. ``let_in``:
    its server came to join, and nobody had added it; it is removed if that server never serves.
    """

    id: int
    name: str
    peer_urls: tuple[str, ...]
    client_urls: tuple[str, ...]
    is_learner: bool
    stays_learner: bool = False
    let_in: bool = False
    is_witness: bool = False

    def __post_init__(self) -> None:
        if not self.is_learner:
            object.__setattr__(self, "stays_learner", False)
            object.__setattr__(self, "let_in", False)


@dataclass(frozen=True, slots=True)
class Status:
    """A snapshot of this replica's consensus state."""

    member_id: int
    cluster_id: int
    leader_id: int  # 0 when none is known
    term: int
    last_index: int
    commit_index: int
    applied_index: int
    is_learner: bool
    db_size_bytes: int
    db_size_in_use_bytes: int
    # A leader's: False while a server lacks more than the witness has, None while that is unknown.
    witness_covers: bool | None = True


@dataclass(frozen=True, slots=True)
class DatabaseStatus:
    """One of the databases beside the primary, as it is on this member."""

    name: str
    size_bytes: int
    quota_bytes: int  # 0: no limit of its own
    newest_frames: int  # index of the newest committed entry that changed it


@dataclass(frozen=True, slots=True)
class DatabaseCopy:
    """A file that no write reaches any more. Whoever asked for it closes it, whatever happens."""

    index: int  # everything up to it in the log is in the copy, and nothing else
    size_bytes: int
    sha256: bytes
    read: Callable[[int], Awaitable[bytes]]  # a piece that begins at an offset
    close: Callable[[], None]  # deletes the file, in the background
    last_frames: int = 0  # the newest entry whose pages are in it

    async def chunks(self) -> AsyncIterator[bytes]:
        """Yield the bytes in order, ``CHUNK_BYTES`` at a time.

        Raises DiskFailed, or CorruptFile in place of the last chunk if the copy was damaged.
        """
        offset, digest = 0, sha256()
        while offset < self.size_bytes:
            data = await self.read(offset)
            if not data:
                raise CorruptFile(path=EXPORT_DIRECTORY, detail=f"the copy ends at {offset}")
            offset += len(data)
            digest.update(data)
            if offset >= self.size_bytes and digest.digest() != self.sha256:
                raise CorruptFile(path=EXPORT_DIRECTORY, detail="the copy has a wrong SHA-256")
            yield data


class LeadershipListener(Protocol):
    """Told on the event loop when this member may start or must stop leader-only work."""

    def leadership_started(self, term: int) -> None:
        """The no-op of this member's own term is committed and applied."""

    def leadership_stopped(self) -> None:
        """This member no longer leads, or can no longer be sure."""


class Calls(Protocol):
    """The calls between members: those that are served here, and those that a leader serves."""

    def register(self, method: str, handler: Callable[[bytes], Awaitable[bytes]]) -> None:
        """Serve ``method``."""

    def serve(self, method: str, payload: bytes) -> CallAnswer:
        """Serve a call that another member sent; the transport awaits what is returned."""

    async def call_leader(self, method: str, payload: bytes, timeout_s: float) -> bytes:
        """See ``ReplicaPort.call_leader``."""


class ReplicaPort(Protocol):
    """What kv, lease, watch, cluster and api use of a running replica. Event loop only."""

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
        """The leader known to this member, 0 if none."""

    @property
    def election_timeout_s(self) -> float:
        """After how long without a leader members campaign; it grows with their distance."""

    @property
    def is_leader(self) -> bool:
        """Whether this member leads and has applied the no-op of its own term."""

    @property
    def is_learner(self) -> bool:
        """Whether this member is a learner."""

    @property
    def applied_index(self) -> int:
        """The last log index whose effect is visible to readers here."""

    @property
    def db_size_bytes(self) -> int:
        """The primary database's size here in bytes, free pages included; 0 until it is open."""

    def status(self) -> Status:
        """Return the current status."""

    def peer_protocol(self) -> int:
        """Return the highest version of the peer protocol that all members speak."""

    def members(self) -> list[Member]:
        """Return the applied member list, ordered by id."""

    def members_before(self, version: int) -> list[Member]:
        """Return who does not speak this version of the peer protocol, as last heard."""

    def write(self, command: Any) -> Awaitable[Any]:
        """Execute ``command`` on the leader and answer after Raft committed what it rests on.

        From a follower the command is forwarded, and the answer waits until the entry is applied
        here too. Raises ``RequestRefused`` (no effect) or ``OutcomeUnknown``. Never retried.
        """

    def barrier(self) -> Awaitable[None]:
        """Return when all writes acknowledged before this call are visible to readers here.

        Source: Raft dissertation section 6.4 (ReadIndex). Raises NoLeader, LeaderChanged or
        RequestTimeout.
        """

    async def read(self, query: Callable[[Session], T]) -> T:
        """Run ``query`` in one read transaction on a reader thread; may see speculation.

        ``query`` may run more than once (after an interruption), so it must have no effects.
        """

    def read_now(self, query: Callable[[Session], T]) -> T:
        """Like ``read`` but on the event loop: only for queries known to touch few rows."""

    async def read_gated(self, query: Callable[[Session], T]) -> T:
        """Like ``read``, but return only once everything ``query`` saw is committed."""

    async def require_space(self, size_bytes: int) -> None:
        """On the leader: raise StatementError unless a database of this size fits everywhere."""

    async def copy_primary(self) -> DatabaseCopy:
        """Copy the database as it is at one applied index. See ``export.Exporter.copy``."""

    async def call_leader(self, method: str, payload: bytes, timeout_s: float) -> bytes:
        """Run a registered call on the leader, here or over the peer connection.

        A leader is waited for as long as by any request, and ``timeout_s`` at most. After a refusal
        that may be stale (``RequestRefused.MAY_BE_STALE``) the call runs again behind a barrier.
        """

    async def call_member(
        self, member_id: int, method: str, payload: bytes, timeout_s: float
    ) -> bytes:
        """Run a registered call on a member, be it this one.

        Raises PeerUnreachable, OutcomeUnknown, or what the handler raised.
        """

    def register_call(self, method: str, handler: Callable[[bytes], Awaitable[bytes]]) -> None:
        """Serve ``method`` for ``call_leader`` of other members; handlers check leadership."""

    def add_leadership_listener(self, listener: LeadershipListener) -> None:
        """Subscribe; told at once if this member already leads."""

    async def wait_applied(self, index: int) -> None:
        """Return when ``applied_index >= index``."""

    async def add_member(
        self,
        peer_urls: Sequence[str],
        *,
        is_learner: bool,
        name: str = "",
        token_id: str = "",
        is_witness: bool = False,
    ) -> Member:
        """Add a member through the leader; the answer waits until the change is applied here.

        It begins as a learner, so that the quorum never counts who is not there. One that is to
        vote, or gives its name, is made a voter by the leader; a learner without a name stays one.
        Raises PeerUrlExists, TooManyLearners, UnhealthyCluster or OutcomeUnknown.
        """

    async def remove_member(self, member_id: int) -> None:
        """Remove a member, unless the voters that are left could not go on.

        Raises MemberNotFound, MemberNotEnoughStarted, UnhealthyCluster or OutcomeUnknown.
        """

    async def promote_member(self, member_id: int) -> None:
        """Turn a learner that has caught up into a voter, unless the voters could not go on then.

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
        """Hand leadership to ``target_id`` (0: the most caught-up voter)."""

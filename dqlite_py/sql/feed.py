"""The change feed of a database: every committed transaction, exactly once and in order.

The leader records changes in the change log, a hidden table of that database
(``user_sql/change_log``). Every member therefore has the changes as soon as it has the rows, and
a client can resume on any member from the last position that it received. Nothing is buffered for a
client: the next chunk is read only after the previous one was sent.

A member that lags behind could wrongly reject a position, or wrongly report that nothing has
changed. So it catches up with the leader (``FeedReader.wait_linearizable``) before a feed's first read and
before each heartbeat.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from string import hexdigits
from typing import Any, Final, NamedTuple

import msgpack

from dqlite_py import sqltext
from dqlite_py.auth.cache import AuthCache
from dqlite_py.auth.state import Caller
from dqlite_py.errors import NoLeader, RequestRefused, RequestTimeout, ServerStopped
from dqlite_py.loop.tenants import charged_to
from dqlite_py.replica.contract import SqlConnection
from dqlite_py.replica.replica import Replica
from dqlite_py.replica.user_databases import UserDatabases
from dqlite_py.sql.access import require_read_permission
from dqlite_py.sql.admission import AdmissionTicket, SqlAdmission, mark_connection_as_sql_client
from dqlite_py.sql.machine import SqlMachine
from dqlite_py.user_sql import change_log
from dqlite_py.user_sql.change_log import ChangeChunk

MAX_READ_BYTES: Final = 64 << 10  # per read, unless a single chunk is larger
_READ_COST_S: Final = 0.0001  # estimated event loop time per read
_MID_TRANSACTION_SUFFIX: Final = "m"  # marks a position inside a transaction
_DIGITS: Final = 16  # hexadecimal digits of a position
HEARTBEAT_INTERVAL_S: Final = 10.0  # also the interval of staleness checks
# How many election timeouts a member without a leader waits before it ends a feed. A new feed
# fails soon, so that its client has time for the other servers. An open one outlasts a failover.
_OPENING_ELECTION_TIMEOUTS: Final = 1
_OPEN_ELECTION_TIMEOUTS: Final = 3

Change = dict[str, Any]


class NothingKept(RequestRefused):
    """The change log is not enabled for the database."""


class UnknownPosition(RequestRefused):
    """The position from which a feed should resume does not belong to this database."""


class NotKept(RequestRefused):
    """The change log no longer holds the changes after the position from which a feed should
    resume.

    The field ``position`` is the newest position in the change log.
    """

    FIELDS = ("position",)
    MESSAGE = "the requested changes are no longer retained; the newest position is {position}"
    position: str


@dataclass(slots=True)
class FeedEvent:
    """An event of a change feed: a committed transaction, a part of one, or a heartbeat.

    ``more`` is true if further parts of the same transaction follow. ``changes`` is None in a
    heartbeat. It is empty in a last part that only marks the end of a transaction. A feed that
    resumes at ``position`` misses nothing and repeats nothing.
    """

    position: str
    changes: list[Change] | None = None
    more: bool = False


class ChangeFeeds:
    """The change feeds that one member serves to its clients. Event loop only."""

    def __init__(self, replica: Replica, auth_cache: AuthCache, admission: SqlAdmission) -> None:
        self.admission = admission
        self.replica = replica
        self.auth_cache = auth_cache
        self.is_stopped = False
        self._prefix = f"{replica.cluster_id & 0xFFFFFFFF:08x}-"

    def format_position(self, number: int, *, mid_transaction: bool = False) -> str:
        """Format a position in the change log as the string with which clients resume a feed.

        Within one cluster, these strings sort in the order of their positions.
        """
        suffix = _MID_TRANSACTION_SUFFIX if mid_transaction else ""
        return f"{self._prefix}{number:0{_DIGITS}x}{suffix}"

    def parse_position(self, position: str) -> tuple[int, bool]:
        """Parse the string with which a client resumes a change feed.

        Return a pair: the position in the change log, and whether that position is in the middle of
        a transaction. Raises UnknownPosition if the string is malformed or comes from another
        cluster.
        """
        digits = position.removeprefix(self._prefix).removesuffix(_MID_TRANSACTION_SUFFIX)
        if len(digits) != _DIGITS or set(digits) - set(hexdigits):
            raise UnknownPosition
        return int(digits, 16), position.endswith(_MID_TRANSACTION_SUFFIX)

    def stop(self) -> None:
        """End all feeds with ServerStopped, so that their clients resume on another member."""
        self.is_stopped = True
        databases = self.replica.databases
        for database in databases.list_databases():
            _machine(databases, database.name).notify_change()

    def open_reader(self, database: str, tables: Collection[str], since: str) -> FeedReader:
        """Return a new ``FeedReader`` for the database. The caller must close it."""
        return FeedReader(self, database, tables, since)


class _FeedPosition(NamedTuple):
    """The point in the change log up to which a feed has been read."""

    number: int
    is_mid_transaction: bool = False  # the client has only a part of a transaction


class FeedReader:
    """The server-side cursor of one client's change feed. It returns events in batches."""

    def __init__(self, feeds: ChangeFeeds, database: str, tables: Collection[str], since: str) -> None:
        """Create a reader for the changes to ``tables``, or to all tables if that is empty.

        It starts after the position ``since``, or at the newest change if that is empty. Raises
        UnknownPosition.
        """
        self._feeds = feeds
        self._database = database
        self._tables = frozenset(name.lower() for name in tables)
        self._position = _FeedPosition(*feeds.parse_position(since)) if since else None
        self._seen_index = 0  # the database's newest log index before the last read
        self._has_caught_up = False
        # Taken at the first read, when the user is known.
        self._ticket: AdmissionTicket | None = None

    def close(self) -> None:
        """Release this reader's share of the member's quota of feeds."""
        if self._ticket is not None:
            self._ticket.close()

    async def wait_linearizable(self) -> None:
        """Return once this member has applied everything that was acknowledged before the call.

        Raises NoLeader, RequestTimeout or TooManyRequests if it cannot confirm that.
        """
        replica = self._feeds.replica
        timeouts = _OPEN_ELECTION_TIMEOUTS if self._has_caught_up else _OPENING_ELECTION_TIMEOUTS
        timeout_s = None if replica.leader_id else timeouts * replica.election_timeout_s
        try:
            async with asyncio.timeout(timeout_s):
                await replica.read_barrier()  # the barrier itself applies the request timeout
        except TimeoutError:
            raise NoLeader from None
        self._has_caught_up = True

    async def read(self, caller: Caller | None) -> list[FeedEvent]:
        """Return the next events, or an empty list if this member has none for this reader.

        After an error the call may be repeated without missing an event. Raises DatabaseNotFound,
        NothingKept, NotKept, UnknownPosition, an AuthRefusal, ServerStopped during shutdown,
        TooManyRequests, or the errors of ``catch_up``.
        """
        feeds, name = self._feeds, self._database
        if not self._has_caught_up:
            await self.wait_linearizable()
        if self._ticket is None:
            mark_connection_as_sql_client(caller, name)
            self._ticket = feeds.admission.admit_feed(caller, name)
        tenant = self._ticket.tenant
        while True:
            # One commit wakes all feeds of its database.
            await feeds.admission.stream_time_share.admit(tenant.name, _READ_COST_S)
            if feeds.is_stopped:
                raise ServerStopped
            require_read_permission(await feeds.auth_cache.committed_state(), caller, name)
            with charged_to(tenant):
                events, reached, last = await self._read()
            # Check again: the changes may be newer than the permissions checked above.
            require_read_permission(await feeds.auth_cache.committed_state(), caller, name)
            self._position = reached
            if events or reached.number == last:
                return events

    def heartbeat(self) -> FeedEvent:
        """Return a heartbeat: an event without changes that reports the feed's resume position."""
        assert self._position is not None
        return self._event(self._position, None)

    def _event(self, place: _FeedPosition, changes: list[Change] | None) -> FeedEvent:
        position = self._feeds.format_position(place.number, mid_transaction=place.is_mid_transaction)
        return FeedEvent(position, changes, place.is_mid_transaction)

    async def wait_for_change(self, timeout_s: float) -> bool:
        """Wait up to ``timeout_s`` for a change, and return whether there may be more to read."""
        if not self._may_have_changes():
            machine = _machine(self._feeds.replica.databases, self._database)
            await asyncio.wait([machine.next_apply_future()], timeout=timeout_s)
        return self._may_have_changes()

    def _may_have_changes(self) -> bool:
        feeds = self._feeds
        return feeds.is_stopped or feeds.replica.databases.last_write_index(self._database) != self._seen_index

    async def _read(self) -> tuple[list[FeedEvent], _FeedPosition, int]:
        """Read the next part of the change log on a reader thread.

        Return a triple: the events, the feed's position after them, and the newest position in the
        change log.
        """
        databases, place = self._feeds.replica.databases, self._position
        self._seen_index = databases.last_write_index(self._database)

        def query(session: SqlConnection) -> tuple[tuple[int, int] | None, list[FeedEvent], _FeedPosition | None]:
            ends = change_log.retained_position_range(session)
            if ends is None or place is None or not ends[0] - 1 <= place.number < ends[1]:
                return ends, [], place
            # Decode here, on the reader thread, to keep the event loop free.
            return ends, *self._events(place, change_log.read_chunks_after(session, place.number, MAX_READ_BYTES))

        try:
            # A read may wait for a reader thread, the disk, or the commit of writes that it saw.
            # The client gets no heartbeat meanwhile, so it must be sent to another member.
            async with asyncio.timeout(HEARTBEAT_INTERVAL_S):
                (ends, events, reached), _ = await databases.read(self._database, query)
        except TimeoutError:
            raise RequestTimeout from None
        if ends is None:
            raise NothingKept
        first, last = ends
        if reached is None:
            reached = _FeedPosition(last)
            return [self._event(reached, None)], reached, last
        if reached.number < first - 1:
            raise NotKept(position=self._feeds.format_position(last))
        if reached.number > last:
            raise UnknownPosition
        return events, reached, last

    def _events(self, place: _FeedPosition, chunks: Sequence[ChangeChunk]) -> tuple[list[FeedEvent], _FeedPosition]:
        """(on a reader thread) Decode chunks of the change log into events for a change feed.

        Return a pair: the events, and the feed's position after the last chunk.
        """
        events: list[FeedEvent] = []
        changes: list[Change] = []
        for chunk in chunks:
            changes += decode_changes(chunk.data, self._tables)
            is_reported = bool(changes) or (place.is_mid_transaction and chunk.ends_transaction)
            if is_reported and (chunk.ends_transaction or chunk is chunks[-1]):
                place = _FeedPosition(chunk.position, not chunk.ends_transaction)
                events.append(self._event(place, changes))
                changes = []
        return events, _FeedPosition(chunks[-1].position, place.is_mid_transaction)


def decode_changes(data: bytes, wanted: Collection[str] = ()) -> Iterator[Change]:
    """Yield the changes in one chunk of the change log.

    If ``wanted`` is not empty, only the changes of these tables (named in lower case) are yielded.
    """
    unpacker = msgpack.Unpacker(max_buffer_size=max(1, len(data)))
    unpacker.feed(data)
    tables = [
        (name, columns, not wanted or name.lower() in wanted) for name, columns in (unpacker.unpack() if data else ())
    ]
    for kind, *rest in unpacker:
        if kind == "schema":
            sql, names = rest
            if not wanted or any(name.lower() in wanted for name in names):
                yield {"op": "schema", "sql": sql, "tables": names}
                if wanted and (renamed := _renamed_into(sql, names, wanted)):
                    yield {"op": "reread", "table": renamed}
        elif kind == "reread":
            if not wanted or rest[0].lower() in wanted:
                yield {"op": "reread", "table": rest[0]}
        elif tables[kind][2]:
            yield _row_change(*tables[kind][:2], *rest)


def _renamed_into(sql: str, names: Sequence[str], wanted: Collection[str]) -> str:
    """Detect an ALTER TABLE that renames a table to a name that the change feed follows.

    ``wanted`` holds the table names that the feed follows. Return the new name if it is in
    ``wanted`` and the old name is not. Otherwise return "".

    Migrations rebuild a table by filling a copy and renaming the copy. The feed has not reported
    the rows of the copy, so the client must read the renamed table again.
    """
    words = [token.group().strip("'\"`[]").lower() for token in sqltext.tokens(sql)]
    match [word for word in words if word != ";"]:
        case ["alter", "table", *_, old, "rename", "to", new] if old not in wanted and new in wanted:
            return next((name for name in names if name.lower() == new), "")
    return ""


def _row_change(table: str, columns: list[str], old: list[Any] | None, new: list[Any] | None) -> Change:
    op = "insert" if old is None else "delete" if new is None else "update"
    change: Change = {"op": op, "table": table}
    if old is not None:
        change["old"] = dict(zip(columns, old, strict=False))  # may hold only the key
    if new is not None:
        change["new"] = dict(zip(columns, new, strict=True))
    return change


def _machine(databases: UserDatabases, name: str) -> SqlMachine:
    machine = databases.state_machine(name)
    assert isinstance(machine, SqlMachine)
    return machine

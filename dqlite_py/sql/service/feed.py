"""The change feed of a database: every committed transaction, exactly once and in order.

The leader records changes in the change log, a hidden table of that database
(``sql/engine/change_log``). Every member therefore has the changes as soon as it has the rows, and
a client can resume on any member from the last position that it received. Nothing is buffered for a
client: the next chunk is read only after the previous one was sent.

A member that lags behind could wrongly reject a position, or wrongly report that nothing has
changed. So it catches up with the leader (``FeedReader.wait_linearizable``) before a feed's first read and
before each heartbeat.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, islice
from typing import Any, Final, NamedTuple

import msgpack

from dqlite_py.errors import NoLeader, RequestRefused, RequestTimeout, ServerStopped
from dqlite_py.etcd.auth.cache import AuthCache
from dqlite_py.etcd.auth.state import Caller
from dqlite_py.lib import sqltext
from dqlite_py.lib.loop.tenants import charged_to
from dqlite_py.replica.contract import SqlConnection
from dqlite_py.replica.replica import Replica
from dqlite_py.replica.user_databases import UserDatabases
from dqlite_py.sql.engine import change_log
from dqlite_py.sql.engine.change_log import ChangeChunk
from dqlite_py.sql.service import values
from dqlite_py.sql.service.access import require_read_permission
from dqlite_py.sql.service.admission import AdmissionTicket, ResultMemory, SqlAdmission, mark_connection_as_sql_client
from dqlite_py.sql.service.machine import SqlMachine

MAX_READ_BYTES: Final = 64 << 10  # per read, unless a single chunk is larger
# The encoded events of one read. They repeat the names in every change, so they can be far larger than the log.
MAX_EVENTS_BYTES: Final = 4 << 20
_READ_COST_S: Final = 0.0001  # estimated event loop time per read
_MID_TRANSACTION_SUFFIX: Final = "m"  # marks a position inside a transaction
_POSITION: Final = re.compile(r"([0-9a-fA-F]{16})(?:(m)(?:([0-9a-f]{8})m)?)?")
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

    ``more`` is true if further parts of the same transaction follow. ``packed_changes`` is a
    MessagePack array, or has no bytes in a heartbeat. The array is empty in a last part that only marks
    the end of a transaction. A feed that resumes at ``position`` misses nothing and repeats nothing.
    """

    position: str
    packed_changes: bytes = b""
    more: bool = False


class _FeedPosition(NamedTuple):
    """The point in the change log up to which a feed has been read."""

    number: int
    is_mid_transaction: bool = False  # the client has only a part of a transaction
    record_count: int = 0  # it also has this many records of the next chunk


class ChangeFeeds:
    """The change feeds that one member serves to its clients. Event loop only."""

    def __init__(self, replica: Replica, auth_cache: AuthCache, admission: SqlAdmission) -> None:
        self.admission = admission
        self.replica = replica
        self.auth_cache = auth_cache
        self.is_stopped = False
        self._prefix = f"{replica.cluster_id & 0xFFFFFFFF:08x}-"

    def format_position(self, place: _FeedPosition) -> str:
        """Format a position in the change log as the string with which clients resume a feed.

        Within one cluster, these strings sort in the order of their positions.
        """
        suffix = _MID_TRANSACTION_SUFFIX if place.is_mid_transaction else ""
        within_chunk = f"{place.record_count:08x}{suffix}" if place.record_count else ""
        return f"{self._prefix}{place.number:016x}{suffix}{within_chunk}"

    def parse_position(self, position: str) -> _FeedPosition:
        """Parse the string with which a client resumes a change feed.

        Raises UnknownPosition if the string is malformed or comes from another cluster.
        """
        match = _POSITION.fullmatch(position.removeprefix(self._prefix))
        if match is None:
            raise UnknownPosition
        return _FeedPosition(int(match[1], 16), bool(match[2]), int(match[3] or "0", 16))

    def stop(self) -> None:
        """End all feeds with ServerStopped, so that their clients resume on another member."""
        self.is_stopped = True
        databases = self.replica.databases
        for database in databases.list_databases():
            _machine(databases, database.name).notify_change()

    def open_reader(self, database: str, tables: Collection[str], since: str) -> FeedReader:
        """Return a new ``FeedReader`` for the database. The caller must close it."""
        return FeedReader(self, database, tables, since)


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
        self._position = feeds.parse_position(since) if since else None
        self._seen_index = 0  # the database's newest log index before the last read
        self._has_caught_up = False
        # Taken at the first read, when the user is known.
        self._ticket: AdmissionTicket | None = None
        self._memory: ResultMemory | None = None  # of the events that were last returned

    def close(self) -> None:
        """Release this reader's share of the member's quotas."""
        for share in (self._ticket, self._memory):
            if share is not None:
                share.close()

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

        The events count against the quota of results until the next call, which may wait for memory.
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
        memory = self._memory = self._memory or feeds.admission.result_memory_counter(tenant)
        while True:
            # One commit wakes all feeds of its database.
            await feeds.admission.stream_time_share.admit(tenant.name, _READ_COST_S)
            if feeds.is_stopped:
                raise ServerStopped
            require_read_permission(await feeds.auth_cache.committed_state(), caller, name)
            with charged_to(tenant):
                events, reached, last = await memory.hold(self._read, _events_bytes)
            # Check again: the changes may be newer than the permissions checked above.
            require_read_permission(await feeds.auth_cache.committed_state(), caller, name)
            self._position = reached
            if events or reached.number == last:
                return events

    def heartbeat(self) -> FeedEvent:
        """Return a heartbeat: an event without changes that reports the feed's resume position."""
        assert self._position is not None
        return self._event(self._position, b"")

    def _event(self, place: _FeedPosition, packed_changes: bytes) -> FeedEvent:
        return FeedEvent(self._feeds.format_position(place), packed_changes, place.is_mid_transaction)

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
            # A read may wait for a reader thread or for the disk.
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
            return [self._event(reached, b"")], reached, last
        if reached.number < first - 1:
            raise NotKept(position=self._feeds.format_position(_FeedPosition(last)))
        if reached.number > last:
            raise UnknownPosition
        return events, reached, last

    def _events(self, place: _FeedPosition, chunks: Sequence[ChangeChunk]) -> tuple[list[FeedEvent], _FeedPosition]:
        """(on a reader thread) Encode chunks of the change log as events, up to about MAX_EVENTS_BYTES.

        Return a pair: the events, and the feed's position after them.
        """
        events: list[FeedEvent] = []
        changes: list[bytes] = []
        pack, left_bytes = msgpack.Packer().pack, MAX_EVENTS_BYTES
        for chunk in chunks:
            records = islice(enumerate(_decode_records(chunk.data, self._tables)), place.record_count, None)
            for number, record in records:
                if record and left_bytes < 0:
                    if changes:
                        place = _FeedPosition(place.number, True, number)
                        events.append(self._event(place, values.pack_array(len(changes), changes)))
                    return events, place
                for change in record:
                    changes.append(pack(change))
                    left_bytes -= len(changes[-1])
            is_reported = bool(changes) or (place.is_mid_transaction and chunk.ends_transaction)
            place = _FeedPosition(chunk.position, place.is_mid_transaction)
            if is_reported and (chunk.ends_transaction or chunk is chunks[-1]):
                place = _FeedPosition(chunk.position, not chunk.ends_transaction)
                events.append(self._event(place, values.pack_array(len(changes), changes)))
                changes = []
        return events, place


def _events_bytes(outcome: tuple[list[FeedEvent], _FeedPosition, int]) -> int:
    return sum([len(event.packed_changes) for event in outcome[0]])


def decode_changes(data: bytes, wanted: Collection[str] = ()) -> Iterator[Change]:
    """Yield the changes in one chunk of the change log.

    If ``wanted`` is not empty, only the changes of these tables (named in lower case) are yielded.
    """
    return chain.from_iterable(_decode_records(data, wanted))


def _decode_records(data: bytes, wanted: Collection[str]) -> Iterator[list[Change]]:
    """Yield a list of the wanted changes for each record of a chunk, so that positions do not depend on ``wanted``."""
    unpacker = msgpack.Unpacker(max_buffer_size=max(1, len(data)))
    unpacker.feed(data)
    tables = [
        (name, columns, not wanted or name.lower() in wanted) for name, columns in (unpacker.unpack() if data else ())
    ]
    for kind, *rest in unpacker:
        changes: list[Change] = []
        if kind == "schema":
            sql, names = rest
            if not wanted or any(name.lower() in wanted for name in names):
                changes.append({"op": "schema", "sql": sql, "tables": names})
                if wanted and (renamed := _renamed_into(sql, names, wanted)):
                    changes.append({"op": "reread", "table": renamed})
        elif kind == "reread":
            if not wanted or rest[0].lower() in wanted:
                changes.append({"op": "reread", "table": rest[0]})
        elif tables[kind][2]:
            changes.append(_row_change(*tables[kind][:2], *rest))
        yield changes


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

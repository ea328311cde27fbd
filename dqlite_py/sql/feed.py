"""The change feed of a database: every committed transaction, exactly once and in order.

The leader records changes in a hidden table of the same database (``sqlite/change_log``). Every
member therefore has the changes as soon as it has the rows, and a client can resume on any member
from the last position that it received. Nothing is buffered for a client: the next chunk is read
only after the previous one was sent.

A member's own copy may be stale, so it proves neither that a position is invalid nor that nothing
has changed. That is why ``FeedReader.catch_up`` precedes a feed's first read and each heartbeat.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator, Sequence
from string import hexdigits
from typing import Any, Final, NamedTuple

import msgpack

from dqlite_py import sqltext
from dqlite_py.auth.book import AuthBook
from dqlite_py.auth.state import Caller
from dqlite_py.errors import NoLeader, RequestRefused, RequestTimeout, ServerStopped
from dqlite_py.loop.tenants import charged_to
from dqlite_py.records import dataclass
from dqlite_py.replica.contract import Session
from dqlite_py.replica.directory import Directory
from dqlite_py.replica.replica import Replica
from dqlite_py.sql.access import require_read
from dqlite_py.sql.admission import Admission, Ticket, mark_connection
from dqlite_py.sql.machine import SqlMachine
from dqlite_py.sqlite import change_log
from dqlite_py.sqlite.change_log import Piece

READ_BYTES: Final = 64 << 10  # per read, unless a single chunk is larger
_READ_COST_S: Final = 0.0001  # estimated event loop time per read
_HALFWAY: Final = "m"  # marks a position inside a transaction
_DIGITS: Final = 16  # hexadecimal digits of a position
SILENT_S: Final = 10.0  # also the interval of staleness checks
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
    """The changes after the requested position have expired. ``position`` is the newest one."""

    FIELDS = ("position",)
    position: str


@dataclass(slots=True)
class Event:
    """A committed transaction in a change feed, or a part of one if ``more`` is true.

    ``changes`` is None in a heartbeat, and empty in a part that only ends a transaction. A feed
    that resumes at ``position`` misses nothing and repeats nothing.
    """

    position: str
    changes: list[Change] | None = None
    more: bool = False


class Feeds:
    """The change feeds that one member serves to its clients. Event loop only."""

    def __init__(self, replica: Replica, book: AuthBook, admission: Admission) -> None:
        self.admission = admission
        self.replica = replica
        self.book = book
        self.are_over = False
        self._prefix = f"{replica.cluster_id & 0xFFFFFFFF:08x}-"

    def position(self, number: int, *, halfway: bool = False) -> str:
        """Format a change log position for clients. Positions of one cluster sort as strings."""
        return f"{self._prefix}{number:0{_DIGITS}x}{_HALFWAY if halfway else ''}"

    def number(self, position: str) -> tuple[int, bool]:
        """Return the number in a position string, and whether it lies inside a transaction.

        Raises UnknownPosition if the string is malformed or comes from another cluster.
        """
        digits = position.removeprefix(self._prefix).removesuffix(_HALFWAY)
        if len(digits) != _DIGITS or set(digits) - set(hexdigits):
            raise UnknownPosition
        return int(digits, 16), position.endswith(_HALFWAY)

    def stop(self) -> None:
        """End all feeds with ServerStopped, so that their clients resume on another member."""
        self.are_over = True
        databases = self.replica.databases
        for database in databases.listed():
            _machine(databases, database.name).tell_change()

    def follow(self, database: str, tables: Collection[str], since: str) -> Follower:
        """Return a new ``FeedReader`` for the database. The caller must close it."""
        return Follower(self, database, tables, since)


class _Place(NamedTuple):
    """The point in the change log up to which a feed has been read."""

    number: int
    is_halfway: bool = False  # the client has only a part of a transaction


class Follower:
    """The server-side cursor of one client's change feed. It returns events in batches."""

    def __init__(self, feeds: Feeds, database: str, tables: Collection[str], since: str) -> None:
        """Follow ``tables`` (all if empty) from position ``since`` (the newest if empty).

        Raises UnknownPosition.
        """
        self._feeds = feeds
        self._database = database
        self._tables = frozenset(name.lower() for name in tables)
        self._place = _Place(*feeds.number(since)) if since else None
        self._seen = 0  # the database's newest log index before the last read
        self._has_caught_up = False
        self._ticket: Ticket | None = None  # taken at the first read, when the user is known

    def close(self) -> None:
        """Release this reader's share of the member's quota of feeds."""
        if self._ticket is not None:
            self._ticket.close()

    async def catch_up(self) -> None:
        """Return once this member has applied everything that was acknowledged before the call.

        Raises NoLeader, RequestTimeout or TooManyRequests if it cannot confirm that.
        """
        replica = self._feeds.replica
        timeouts = _OPEN_ELECTION_TIMEOUTS if self._has_caught_up else _OPENING_ELECTION_TIMEOUTS
        timeout_s = None if replica.leader_id else timeouts * replica.election_timeout_s
        try:
            async with asyncio.timeout(timeout_s):
                await replica.barrier()  # the barrier itself applies the request timeout
        except TimeoutError:
            raise NoLeader from None
        self._has_caught_up = True

    async def read(self, caller: Caller | None) -> list[Event]:
        """Return the next events, or an empty list if this member has none for this reader.

        After an error the call may be repeated without missing an event. Raises DatabaseNotFound,
        NothingKept, NotKept, UnknownPosition, an AuthRefusal, ServerStopped during shutdown,
        TooManyRequests, or the errors of ``catch_up``.
        """
        feeds, name = self._feeds, self._database
        if not self._has_caught_up:
            await self.catch_up()
        if self._ticket is None:
            mark_connection(caller, name)
            self._ticket = feeds.admission.admit_feed(caller, name)
        tenant = self._ticket.tenant
        while True:
            # One commit wakes all feeds of its database.
            await feeds.admission.streams.admit(tenant.name, _READ_COST_S)
            if feeds.are_over:
                raise ServerStopped
            require_read(await feeds.book.known(), caller, name)
            with charged_to(tenant):
                events, reached, last = await self._read()
            # Check again: the changes may be newer than the permissions checked above.
            require_read(await feeds.book.known(), caller, name)
            self._place = reached
            if events or reached.number == last:
                return events

    def here(self) -> Event:
        """Return a heartbeat: an event that has only the reader's position."""
        assert self._place is not None
        return self._event(self._place, None)

    def _event(self, place: _Place, changes: list[Change] | None) -> Event:
        position = self._feeds.position(place.number, halfway=place.is_halfway)
        return Event(position, changes, place.is_halfway)

    async def news(self, timeout_s: float) -> bool:
        """Wait up to ``timeout_s`` for a change, and return whether there may be more to read."""
        if not self._has_news():
            machine = _machine(self._feeds.replica.databases, self._database)
            await asyncio.wait([machine.next_change()], timeout=timeout_s)
        return self._has_news()

    def _has_news(self) -> bool:
        feeds = self._feeds
        return feeds.are_over or feeds.replica.databases.newest(self._database) != self._seen

    async def _read(self) -> tuple[list[Event], _Place, int]:
        """Return the next events, the position after them, and the last position in the log."""
        databases, place = self._feeds.replica.databases, self._place
        self._seen = databases.newest(self._database)

        def query(session: Session) -> tuple[tuple[int, int] | None, list[Event], _Place | None]:
            ends = change_log.ends(session)
            if ends is None or place is None or not ends[0] - 1 <= place.number < ends[1]:
                return ends, [], place
            # Decode here, on the reader thread, to keep the event loop free.
            return ends, *self._events(place, change_log.after(session, place.number, READ_BYTES))

        try:
            # A read may wait for a reader thread, the disk, or the commit of writes that it saw.
            # The client gets no heartbeat meanwhile, so it must be sent to another member.
            async with asyncio.timeout(SILENT_S):
                (ends, events, reached), _ = await databases.read(self._database, query)
        except TimeoutError:
            raise RequestTimeout from None
        if ends is None:
            raise NothingKept
        first, last = ends
        if reached is None:
            reached = _Place(last)
            return [self._event(reached, None)], reached, last
        if reached.number < first - 1:
            raise NotKept(position=self._feeds.position(last))
        if reached.number > last:
            raise UnknownPosition
        return events, reached, last

    def _events(self, place: _Place, found: Sequence[Piece]) -> tuple[list[Event], _Place]:
        """(reader) Decode chunks of the change log into events, and return the new position too."""
        events: list[Event] = []
        changes: list[Change] = []
        for piece in found:
            changes += told(piece.data, self._tables)
            is_told = bool(changes) or (place.is_halfway and piece.ends)
            if is_told and (piece.ends or piece is found[-1]):
                place = _Place(piece.position, not piece.ends)
                events.append(self._event(place, changes))
                changes = []
        return events, _Place(found[-1].position, place.is_halfway)


def told(data: bytes, wanted: Collection[str] = ()) -> Iterator[Change]:
    """Yield the changes in one chunk of the change log.

    If ``wanted`` is not empty, only the changes of these tables (named in lower case) are yielded.
    """
    unpacker = msgpack.Unpacker(max_buffer_size=max(1, len(data)))
    unpacker.feed(data)
    tables = [
        (name, columns, not wanted or name.lower() in wanted)
        for name, columns in (unpacker.unpack() if data else ())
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
    """Return the new name if ``sql`` renames an unfollowed table to a followed name, else "".

    Migrations rebuild a table this way. The feed has filtered out the rows that were copied into
    the new table, so the client must read that table again.
    """
    words = [token.group().strip("'\"`[]").lower() for token in sqltext.tokens(sql)]
    match [word for word in words if word != ";"]:
        case ["alter", "table", *_, old, "rename", "to", new] if (
            old not in wanted and new in wanted
        ):
            return next((name for name in names if name.lower() == new), "")
    return ""


def _row_change(
    table: str, columns: list[str], old: list[Any] | None, new: list[Any] | None
) -> Change:
    op = "insert" if old is None else "delete" if new is None else "update"
    change: Change = {"op": op, "table": table}
    if old is not None:
        change["old"] = dict(zip(columns, old, strict=False))  # may hold only the key
    if new is not None:
        change["new"] = dict(zip(columns, new, strict=True))
    return change


def _machine(databases: Directory, name: str) -> SqlMachine:
    machine = databases.machine(name)
    assert isinstance(machine, SqlMachine)
    return machine

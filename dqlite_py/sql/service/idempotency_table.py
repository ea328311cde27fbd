"""The hidden table of idempotency records: its schema, its size limits, and eviction.

The table extends a plain form, which has no column ``owner``. It keeps that form's columns, and a
trigger enforces the newer rules on plain writes. The size counters are stored in a special row of
the table, so they are rolled back, replicated and restored together with the records. See
"Idempotency keys" in DESIGN.md.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, TypeAlias

import msgpack

from dqlite_py.replica.sqlite.schema_errors import MissingTableError

SqliteConnection: TypeAlias = Any  # an apsw connection, whose rows are untyped
RecordRow: TypeAlias = tuple[str, int, bytes, bytes, str]  # key, entry, fingerprint, response and owner

MAX_RECORD_BYTES: Final = 16 << 20  # total of all records, including small responses
MAX_RESPONSE_BYTES: Final = 8 << 20  # total of all other responses
SMALL_RESPONSE_BYTES: Final = 256
SIZE_STEP_BYTES: Final = 64  # small responses are counted in multiples of this
SEQUENCE_DIGITS: Final = 16
EVICTED_FINGERPRINT: Final = b"evicted"  # replaces the fingerprint when a response is evicted

_LARGE_RESPONSE_BYTES: Final = 16 << 10
_RECORD_OVERHEAD_BYTES: Final = 56  # the fingerprint, the entry and the headers of two cells
_MAX_COMMIT_KEY_CHARACTERS: Final = 80  # the drivers' keys are shorter
# One cleanup step stays well below 4 MiB of pages, because after a larger transaction a cluster can
# no longer be downgraded to the first release.
_STEP_RECORDS: Final = 200
_STEP_PAGES: Final = 288
_POINTER_BYTES: Final = 5  # for each page; see "Pointer Map Pages" in the SQLite file format
_SEQUENCED: Final = re.compile(r"[^:]*:seq:")

# Two rows are not records. The row "floor" holds the minimum valid index for all keys in its column
# `entry`, because the plain form takes the lowest entry as that minimum. The row "state" has an
# entry that the plain form never expires. Its column sha256 holds the highest minimum of any pool,
# for the trigger, and its owner is NULL after a write in the plain form.
_SCHEMA: Final = """
    CREATE TABLE IF NOT EXISTS _dqlite_requests(key TEXT PRIMARY KEY, entry INTEGER NOT NULL,
        sha256 BLOB NOT NULL, response BLOB NOT NULL, owner TEXT) WITHOUT ROWID;
    CREATE INDEX IF NOT EXISTS _dqlite_requests_by_entry ON _dqlite_requests(entry)"""
_GUARD: Final = """
    CREATE TRIGGER IF NOT EXISTS _dqlite_requests_guard BEFORE INSERT ON _dqlite_requests
    WHEN NEW.owner IS NULL BEGIN
        SELECT RAISE(ABORT, 'the idempotency key is too old')
        WHERE coalesce(
            (SELECT max(key) > NEW.key FROM _dqlite_requests
                WHERE substr(NEW.key, instr(NEW.key, ':'), 5) = ':seq:'
                AND key > substr(NEW.key, 1, length(NEW.key) - 16)
                AND key < substr(NEW.key, 1, length(NEW.key) - 16) || '~'),
            (SELECT CAST(NEW.key AS INTEGER) / 2 < sha256 FROM _dqlite_requests
                WHERE key = 'state'));
        UPDATE _dqlite_requests SET owner = NULL WHERE key = 'state';
    END"""
_STATE: Final = "SELECT response, owner FROM _dqlite_requests WHERE key = 'state'"
_RECORDS: Final = """SELECT key, entry, length(sha256), length(response), coalesce(owner, '')
    FROM _dqlite_requests WHERE +key NOT IN ('floor', 'state') """
_EXPIRED: Final = """AND entry < (SELECT max(entry) FROM _dqlite_requests WHERE entry < ?)
    ORDER BY entry, key LIMIT ?"""
# Replaces a client's newest record if both count as equally large; see ``IdempotencyRecord.bytes_by_pool``.
_REPLACE: Final = f"""UPDATE _dqlite_requests SET key = ?1, entry = ?2, sha256 = ?3, response = ?4
    WHERE key = (SELECT max(key) FROM _dqlite_requests WHERE key > ?6 AND key < ?7)
    AND owner = ?5 AND length(sha256) = length(?3)
    AND (length(response) + {SIZE_STEP_BYTES - 1}) / {SIZE_STEP_BYTES} = ?8"""  # noqa: S608
_PAGES: Final = """SELECT sum(pageno) FROM temp.dbstat WHERE aggregate = TRUE
    AND name IN ('_dqlite_requests', '_dqlite_requests_by_entry')"""


def key_has_sequence_number(key: str) -> bool:
    """Return whether an idempotency key has the form with a client ID and a sequence number."""
    return _SEQUENCED.match(key) is not None


def client_key_range(key: str) -> tuple[str, str]:
    """Return the range of idempotency keys that differ from ``key`` only in the sequence number.

    Both the lower and the upper bound are exclusive.
    """
    prefix = key[:-SEQUENCE_DIGITS]
    return prefix, prefix + "~"


def replace_record(
    session: SqliteConnection, key: str, entry: int, fingerprint: bytes, response: bytes, owner: str
) -> bool:
    """Store a record in place of its client's previous one, if that changes no size counter.

    Returns False, without effect, if the caller must use ``IdempotencyTable.put``. The table's pages
    are not counted, so their number can drift slightly until the next expiry measures it.
    """
    if len(response) > SMALL_RESPONSE_BYTES or not key_has_sequence_number(key):
        return False
    steps = -(-len(response) // SIZE_STEP_BYTES)
    session.execute(_REPLACE, (key, entry, fingerprint, response, owner, *client_key_range(key), steps))
    return bool(session.changes())


class EvictionPoolId(NamedTuple):
    """The identifier of an eviction pool: a group of items in the idempotency table.

    Each pool has its own size counter. When the table is full, the largest pool loses its oldest
    item. Pools are distinguished by three things: whether they hold records or stored responses,
    whether their keys have sequence numbers, and which user owns them.
    """

    content: str  # "records", "responses" or "large responses"
    sequenced: bool
    owner: str


class IdempotencyRecord(NamedTuple):
    """The properties of an idempotency record that determine its size and the order in which it is
    evicted.
    """

    key: str
    log_index: int  # the last entry that had changed the database when the request ran
    fingerprint_bytes: int  # 0 for the commit of an interactive transaction
    response_bytes: int
    owner: str  # the user; empty if it is unknown or authentication was off

    def bytes_by_pool(self) -> dict[EvictionPoolId, int]:
        """Return how many bytes this idempotency record adds to each of the table's size counters.

        Each counter belongs to an eviction pool: a group of records, or of stored responses, of one
        user.

        The record for the commit of an interactive transaction counts toward no pool, so it is
        never evicted. Without that record, a lookup in the plain form would report the
        transaction as not committed. The number of such records is still bounded: they expire with
        age, and each log entry adds at most one.
        """
        if not self.fingerprint_bytes and len(self.key) <= _MAX_COMMIT_KEY_CHARACTERS:
            return {}
        sequenced = key_has_sequence_number(self.key)
        # The index has a second copy of the key.
        size_bytes = 2 * len(self.key.encode()) + len(self.owner.encode()) + _RECORD_OVERHEAD_BYTES
        records = EvictionPoolId("records", sequenced, self.owner)
        if self.response_bytes <= SMALL_RESPONSE_BYTES:
            steps = -(-self.response_bytes // SIZE_STEP_BYTES)
            return {records: size_bytes + steps * SIZE_STEP_BYTES}
        content = "large responses" if self.response_bytes > _LARGE_RESPONSE_BYTES else "responses"
        return {records: size_bytes, EvictionPoolId(content, sequenced, self.owner): self.response_bytes}


@dataclass(slots=True)
class _Pool:
    size_bytes: int = 0
    floor: int = 0  # one more than the highest entry that was evicted from the pool


@dataclass(slots=True)
class IdempotencyTable:
    """The idempotency table and its size accounting, as the current write transaction sees them.

    An instance is valid until a rollback, a commit, or a write through another instance.
    """

    session: SqliteConnection
    min_valid_index: int = 0  # records with a lower entry may have expired
    size_bytes: int = 0  # size of the pages of the table and its index
    freed_pages: int = 0  # pages that records have freed but the file still contains
    next_expiry_index: int = 0  # the log index at which expiry is due again
    pools: dict[EvictionPoolId, _Pool] = field(default_factory=dict)
    page_bytes: int = 4096

    @property
    def file_bytes(self) -> int:
        """The bytes that the idempotency table adds to the database file: its pages, and their
        entries in SQLite's pointer map.
        """
        return self.size_bytes + self.size_bytes // self.page_bytes * _POINTER_BYTES

    # --- loading and saving ---------------------------------------------------------------------
    @classmethod
    def load_read_only(cls, session: SqliteConnection) -> tuple[IdempotencyTable, bool]:
        """Load the idempotency table's saved size counters, without writing to the database.

        Return a pair: the table object, and whether the counters are up to date. They are not if
        the table is missing or was last written in the plain form.
        """
        try:
            rows = session.execute(_STATE).fetchall()
        except MissingTableError:  # the table is missing or lacks the column `owner`
            rows = []
        if not rows:
            return cls(session), False
        ((packed, owner),) = rows
        floor, size_bytes, freed_pages, next_expiry, saved, page_bytes = msgpack.unpackb(packed)
        pools = {EvictionPoolId(*pool[:3]): _Pool(*pool[3:]) for pool in saved}
        table = cls(session, floor, size_bytes, freed_pages, next_expiry, pools, page_bytes)
        return table, owner is not None

    @classmethod
    def load(cls, session: SqliteConnection, retained_entries: int) -> IdempotencyTable:
        """Load the idempotency table's size counters.

        First create the table, or upgrade it from the plain form, if needed.
        """
        table, is_current = cls.load_read_only(session)
        if not is_current:
            table.migrate(retained_entries)
        return table

    def migrate(self, retained_entries: int) -> None:
        """Create the missing parts of the table's schema, and recount all records."""
        self.session.execute(_SCHEMA)
        columns = self.session.execute("PRAGMA table_info(_dqlite_requests)").fetchall()
        if "owner" not in (column[1] for column in columns):
            self.session.execute("ALTER TABLE _dqlite_requests ADD COLUMN owner TEXT")
        self.session.execute(_GUARD)
        self._recount(retained_entries)

    def _recount(self, retained_entries: int) -> None:
        query = "SELECT min(entry), max(entry) FROM _dqlite_requests WHERE key <> 'state'"
        ((oldest, newest),) = self.session.execute(query).fetchall()
        # Expiry in the plain form saves no floor. It deletes the row "floor"
        # with them, and retains a record that is as old.
        markers = "SELECT count(*) FROM _dqlite_requests WHERE key IN ('floor', 'state')"
        has_lost_floor = self._query_int(markers) == 1
        has_expired = has_lost_floor or (oldest is not None and oldest < newest - retained_entries)
        self._raise_min_valid_index(oldest if has_expired else 0)
        for pool in self.pools.values():
            pool.size_bytes = 0
        for row in self.session.execute(_RECORDS):
            self._count(IdempotencyRecord(*row), 1)
        self._measure()
        self._save()

    def _save(self) -> None:
        pools = [
            (*name, pool.size_bytes, pool.floor)
            for name, pool in self.pools.items()
            if pool.size_bytes or pool.floor > self.min_valid_index
        ]
        packed = msgpack.packb(
            (self.min_valid_index, self.size_bytes, self.freed_pages, self.next_expiry_index, pools, self.page_bytes)
        )
        values = self.eviction_horizon_index(None, ""), packed
        self.session.execute(
            "INSERT INTO _dqlite_requests VALUES('state', 1 << 62, ?1, ?2, '') "
            "ON CONFLICT DO UPDATE SET sha256 = ?1, response = ?2, owner = ''",
            values,
        )

    def _raise_min_valid_index(self, floor: int) -> None:
        self.min_valid_index = max(self.min_valid_index, floor)
        replace = "REPLACE INTO _dqlite_requests VALUES('floor', ?, x'', x'', '')"
        self.session.execute(replace, (self.min_valid_index,))

    def eviction_horizon_index(self, sequenced: bool | None, user: str) -> int:
        """Return the log index below which idempotency records may already have expired or been
        evicted.

        Only the records of ``user`` are considered, or those of all users if it is empty.
        ``sequenced`` selects keys with a sequence number (True), keys without one (False), or both
        (None).
        """
        floor = self.min_valid_index
        for name, pool in self.pools.items():
            is_own = not user or name.owner in (user, "")
            if is_own and name.content == "records" and sequenced in (None, name.sequenced):
                floor = max(floor, pool.floor)
        return floor

    # --- adding records -------------------------------------------------------------------------
    def put(self, rows: Sequence[RecordRow]) -> None:
        """Store idempotency records, and then count the table's pages and save its state once.

        A record whose key has a sequence number replaces the previous record of the same client.

        If a size limit is exceeded, about as many bytes are evicted as each new record adds.
        """
        pages_before = self._used_pages()
        for row in rows:
            self._insert(row)
        if self._account_pages(pages_before) < 0:
            self._shrink_file()
        self._save()

    def _insert(self, row: RecordRow) -> None:
        key, entry, fingerprint, response, owner = row
        if key_has_sequence_number(key):
            newest = _RECORDS + "AND key > ? AND key < ? ORDER BY key DESC LIMIT 1"
            for previous in self.session.execute(newest, client_key_range(key)).fetchall():
                self._delete(IdempotencyRecord(*previous))
        self.session.execute("INSERT INTO _dqlite_requests VALUES(?, ?, ?, ?, ?)", row)
        added = self._count(IdempotencyRecord(key, entry, len(fingerprint), len(response), owner), 1)
        if self._is_over_a_limit():
            for name, size_bytes in added.items():
                self._evict(records=name.content == "records", max_bytes=size_bytes, spared=key)

    def _count(self, record: IdempotencyRecord, sign: int) -> dict[EvictionPoolId, int]:
        """Add a record to the size counters, or subtract it. Return its size in each pool."""
        sizes = record.bytes_by_pool()
        for name, size_bytes in sizes.items():
            if (pool := self.pools.get(name)) is None:
                pool = self.pools[name] = _Pool()
            pool.size_bytes += sign * size_bytes
        return sizes

    def _delete(self, record: IdempotencyRecord) -> None:
        self.session.execute("DELETE FROM _dqlite_requests WHERE key = ?", (record.key,))
        self._count(record, -1)

    # --- cleanup ----------------------------------------------------------------------------------
    def run_cleanup_step(self, newest: int, retained_entries: int) -> None:
        """Do a bounded amount of cleanup in the idempotency table, if any is due.

        The step deletes expired records, evicts records over the size limits, and shrinks the file
        by the freed pages.
        """
        expires = newest >= self.next_expiry_index
        if not (expires or self.freed_pages or self._is_over_a_limit()):
            return
        pages_before = self._used_pages()
        has_expired_all = expires and self._expire(newest - retained_entries)
        for records in (False, True):
            self._evict(records=records, max_records=_STEP_RECORDS)
        self._account_pages(pages_before)
        if has_expired_all:
            self.next_expiry_index = newest + retained_entries // 10
            self._measure()  # corrects any drift of the incremental page count
        self._shrink_file()
        self._save()

    def schedule_cleanup(self) -> None:
        """Make the next cleanup step expire old records and measure the table's pages again."""
        self.next_expiry_index = 0
        self._save()

    def _expire(self, before: int) -> bool:
        """Delete one batch of expired idempotency records. Return whether this was the last batch.

        A record has expired if its log index is below ``before``, with one exception: the records
        with the highest such index are kept. They may be recent, because a record carries the log
        index of the database's previous write, which can be much older than the request itself.
        """
        rows = self.session.execute(_RECORDS + _EXPIRED, (before, _STEP_RECORDS))
        expired = [IdempotencyRecord(*row) for row in rows]
        for record in expired:
            self._delete(record)
        if expired:
            self._raise_min_valid_index(expired[-1].log_index + 1)
        return len(expired) < _STEP_RECORDS

    # --- eviction -------------------------------------------------------------------------------
    def _sizes(self, *, records: bool) -> dict[EvictionPoolId, int]:
        """Return the size in bytes of each eviction pool (group of items) in the table.

        If ``records`` is true, only the pools that hold idempotency records are included. Otherwise
        only the pools that hold stored responses are included.
        """
        pools = self.pools.items()
        return {name: p.size_bytes for name, p in pools if (name.content == "records") == records}

    def _is_over_a_limit(self) -> bool:
        record_bytes = response_bytes = 0
        for name, pool in self.pools.items():
            if name.content == "records":
                record_bytes += pool.size_bytes
            else:
                response_bytes += pool.size_bytes
        return record_bytes > MAX_RECORD_BYTES or response_bytes > MAX_RESPONSE_BYTES

    def _excess_bytes(self, *, records: bool) -> int:
        limit_bytes = MAX_RECORD_BYTES if records else MAX_RESPONSE_BYTES
        return sum(self._sizes(records=records).values()) - limit_bytes

    def _evict(self, *, records: bool, max_bytes: int = 1 << 62, max_records: int = -1, spared: str = "") -> None:
        """Evict old items from the idempotency table until they fit within their size limit.

        The items are whole records if ``records`` is true, and otherwise only the stored responses.
        They are grouped into pools by user and kind of key. Each step evicts the oldest item of the
        largest pool.

        Eviction stops early after ``max_bytes`` bytes or ``max_records`` items. It never removes
        the record with the idempotency key ``spared``.
        """
        while max_bytes > 0 and max_records != 0 and self._excess_bytes(records=records) > 0:
            sizes = self._sizes(records=records)
            name = max(sizes, key=sizes.__getitem__)
            victim = self._oldest(name, spared)
            if victim is None:
                return
            self.pools[name].floor = max(self.pools[name].floor, victim.log_index + 1)
            if records:
                self._delete(victim)
            else:
                self._drop_response(victim)
            max_bytes -= victim.bytes_by_pool()[name]
            max_records -= 1

    def _oldest(self, name: EvictionPoolId, spared: str) -> IdempotencyRecord | None:
        query = _RECORDS + "AND entry >= ? AND +key <> ? ORDER BY entry, key"
        with closing(self.session.execute(query, (self.pools[name].floor - 1, spared))) as rows:
            for record in map(IdempotencyRecord._make, rows):
                if name in record.bytes_by_pool() and not self._hides_another(name, record):
                    return record
        return None

    def _hides_another(self, name: EvictionPoolId, record: IdempotencyRecord) -> bool:
        """Return whether the same client has another idempotency record with a lower sequence
        number.

        If so, ``record`` must not be evicted, because the older record would then pass for the
        client's latest request. Only writes in the plain form leave several records per client, and those
        expire oldest first.
        """
        if not (name.sequenced and name.content == "records"):
            return False
        query = "SELECT 1 FROM _dqlite_requests WHERE key > ? AND key < ? LIMIT 1"
        bounds = client_key_range(record.key)[0], record.key
        return bool(self.session.execute(query, bounds).fetchall())

    def _drop_response(self, record: IdempotencyRecord) -> None:
        update = "UPDATE _dqlite_requests SET sha256 = ?, response = x'' WHERE key = ?"
        self.session.execute(update, (EVICTED_FINGERPRINT, record.key))
        self._count(record, -1)
        self._count(record._replace(response_bytes=0), 1)

    # --- pages ----------------------------------------------------------------------------------
    def _query_int(self, query: str) -> int:
        ((number,),) = self.session.execute(query).fetchall()
        return int(number)

    def _used_pages(self) -> int:
        """Return the number of database pages that hold data, which excludes free pages and
        SQLite's pointer map pages.
        """
        pages = self._query_int("PRAGMA page_count")
        pointer_maps = (pages - 2) // (self.page_bytes // _POINTER_BYTES + 1) + 1
        return pages - pointer_maps - self._query_int("PRAGMA freelist_count")

    def _measure(self) -> None:
        self.page_bytes = self._query_int("PRAGMA page_size")
        self.size_bytes = self._query_int(_PAGES) * self.page_bytes

    def _account_pages(self, pages_before: int) -> int:
        """Add the pages allocated since ``pages_before`` was measured to the idempotency table's
        size.

        Return the number of added pages, which is negative if pages were freed.
        """
        added_pages = self._used_pages() - pages_before
        self.size_bytes += added_pages * self.page_bytes
        self.freed_pages = max(0, self.freed_pages - added_pages)
        return added_pages

    def _shrink_file(self) -> None:
        """Truncate the database file by the pages that deleted idempotency records have freed.

        Otherwise these pages would count against the database's quota.
        """
        self.freed_pages = min(self.freed_pages, self._query_int("PRAGMA freelist_count"))
        if pages := min(self.freed_pages, _STEP_PAGES):
            self.session.execute(f"PRAGMA incremental_vacuum({pages})").fetchall()
            self.freed_pages -= pages

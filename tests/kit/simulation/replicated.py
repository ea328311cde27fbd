"""Databases replicated directly by WAL frames, without Raft, and a random workload for them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from random import Random
from typing import Any

import apsw

from dqlite_py.errors import KeyNotFound
from dqlite_py.replica.sqlite.database import BatchOutcome, Database
from dqlite_py.replica.sqlite.integrity import database_problems
from dqlite_py.vfs.file_header import empty_database_image
from dqlite_py.vfs.frames import FrameBatch, decode, encode

PAGE_SIZES = (512, 1024, 4096, 8192, 65536)
Job = Callable[[apsw.Connection], Any]


class ManualClock:
    """A clock that only the test advances."""

    def __init__(self) -> None:
        self.time_s = 0.0

    def cpu_s(self) -> float:
        return 0.0

    def now_s(self) -> float:
        return self.time_s

    def wall_s(self) -> float:
        return self.time_s


def create(
    folder: Path, name: str, page_size: int = 4096, *, readers: int = 2, keys_hold: bool = False, **options: Any
) -> Database:
    """Return a new database on the real file system, open for SQL."""
    path = folder / f"{name}.sqlite"
    path.write_bytes(empty_database_image(page_size, foreign_keys=keys_hold))
    database = Database(str(path), page_size=page_size, clock=ManualClock(), **options)
    database.open_sql(readers)
    return database


def execute(database: Database, *jobs: Job, **options: Any) -> BatchOutcome:
    """Execute a batch whose caller keeps no counters."""
    return database.execute_batch(jobs, mark=lambda: None, restore=lambda _: None, **options)


def statement(sql: str, bindings: Sequence[Any] = ()) -> Job:
    """Return a job of one statement."""
    return lambda session: session.execute(sql, bindings).fetchall()


def image(database: Database) -> bytes:
    """Return the whole database as its readers see it."""
    return database.read(lambda session: session.serialize("main"))


def round_tripped(batch: FrameBatch) -> FrameBatch:
    """Return the batch after a round trip through its encoding."""
    return decode(encode(batch))


def replicate(leader: Database, followers: Sequence[Database], *jobs: Job) -> BatchOutcome:
    """Execute a batch, mark it committed and apply it to the followers, as deltas if possible."""
    outcome = execute(leader, *jobs)
    if outcome.batch is not None:
        assert isinstance(outcome.batch, FrameBatch)
        deltas = leader.deltas.encode(outcome.batch)
        leader.set_committed(outcome.position)
        for follower in followers:
            assert not follower.append_entry_pages_to_wal(deltas)
    return outcome


def assert_equal(*databases: Database) -> None:
    """Assert that the databases are identical and intact, and that no WAL index was recovered."""
    first = image(databases[0])
    for database in databases:
        assert image(database) == first
        assert database.read(database_problems) == []
        assert database._wal.recovery_count == 0


class Workload:
    """Generates random jobs: schema changes, small and large rows, savepoints and failures.

    Each job inspects the current schema, so it fits whatever state speculation and rollback left.
    """

    def __init__(self, random: Random, largest_bytes: int = 20_000) -> None:
        self._random = random
        self._largest_bytes = largest_bytes
        self._serial = 0

    def batch(self, most: int = 4) -> list[Job]:
        return [self._job() for _ in range(self._random.randint(1, most))]

    def _job(self) -> Job:
        self._serial += 1
        kinds = (self.insert, self.insert, self.insert, self.update, self.delete, self.create)
        kinds += (self.index, self.drop, self.nested, self.refused, self.many)
        kind, seed = self._random.choice(kinds), self._random.getrandbits(32)
        serial = self._serial
        return lambda session: kind(session, Random(seed), serial)

    def insert(self, session: apsw.Connection, random: Random, serial: int) -> None:
        blob = random.randbytes(random.choice((10, 300, 3000, random.randint(1, self._largest_bytes))))
        table = self._table(session, random, serial)
        session.execute(f'INSERT INTO "{table}"(x, y) VALUES(?, ?)', (random.random(), blob))

    def many(self, session: apsw.Connection, random: Random, serial: int) -> None:
        table = self._table(session, random, serial)
        rows = [(random.random(), random.randbytes(200)) for _ in range(random.randint(20, 150))]
        session.executemany(f'INSERT INTO "{table}"(x, y) VALUES(?, ?)', rows)

    def update(self, session: apsw.Connection, random: Random, serial: int) -> None:
        table = self._table(session, random, serial)
        change = (random.randbytes(random.randint(1, 2000)), random.random())
        session.execute(f'UPDATE "{table}" SET y = ? WHERE x < ? AND id % 3 = 1', change)

    def delete(self, session: apsw.Connection, random: Random, serial: int) -> None:
        table = self._table(session, random, serial)
        session.execute(f'DELETE FROM "{table}" WHERE x < ?', (random.random() / 2,))

    def create(self, session: apsw.Connection, random: Random, serial: int) -> None:
        session.execute(f'CREATE TABLE "t{serial}"(id INTEGER PRIMARY KEY, x REAL, y BLOB)')

    def index(self, session: apsw.Connection, random: Random, serial: int) -> None:
        table = self._table(session, random, serial)
        session.execute(f'CREATE INDEX "i{serial}" ON "{table}"(x, y)')

    def drop(self, session: apsw.Connection, random: Random, serial: int) -> None:
        if len(self._tables(session)) > 4:
            session.execute(f'DROP TABLE "{self._table(session, random, serial)}"')

    def nested(self, session: apsw.Connection, random: Random, serial: int) -> None:
        session.execute("SAVEPOINT inner")
        self.many(session, random, serial)
        self.delete(session, random, serial)
        session.execute("ROLLBACK TO inner")
        self.update(session, random, serial)
        session.execute("RELEASE inner")

    def refused(self, session: apsw.Connection, random: Random, serial: int) -> None:
        self.many(session, random, serial)
        self.create(session, random, serial)
        raise KeyNotFound

    def _tables(self, session: apsw.Connection) -> list[str]:
        rows = session.execute("SELECT name FROM sqlite_schema WHERE type = 'table' ORDER BY name")
        return [str(row[0]) for row in rows]

    def _table(self, session: apsw.Connection, random: Random, serial: int) -> str:
        tables = self._tables(session)
        if not tables:
            self.create(session, random, serial * 1_000_000)
            tables = self._tables(session)
        return random.choice(tables)


def is_checkpointed(database: Database) -> bool:
    """Return whether every frame of the WAL has been copied into the database file."""
    return database._wal.checkpointed_frames == database._index.max_frame

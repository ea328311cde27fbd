"""Readers: stable snapshots during injection, interruption and pausing."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from threading import Event, Thread

import apsw
import pytest

from dqlite_py.errors import InvariantBroken, ReadersBusy, ReadInterrupted, StatementFailed, TooManyRequests
from dqlite_py.replica.sqlite.database import Database
from dqlite_py.replica.sqlite.integrity import database_problems
from dqlite_py.replica.sqlite.read_snapshots import NO_SNAPSHOT_MEMORY
from dqlite_py.replica.sqlite.readers import ReadCancellation
from dqlite_py.vfs.frames import FrameBatch
from harness.processes import eventually
from tests.kit.simulation.replicated import ManualClock, assert_equal, create, execute, replicate, statement

MAKE = statement("CREATE TABLE t(a INTEGER PRIMARY KEY, b)")
SELECT = statement("SELECT count(*) FROM t")


@pytest.fixture
def database(tmp_path: Path) -> Iterator[Database]:
    database = create(tmp_path, "one", readers=1)
    execute(database, MAKE)
    database.set_committed(database.position())
    yield database
    database.close()


def history(leader: Database, count: int) -> list[FrameBatch]:
    """Commits that keep two tables equal, each with a few pages."""
    batches = []
    for number in range(count):
        outcome = execute(
            leader,
            statement("UPDATE p SET n = n + 1, filler = randomblob(5000)"),
            statement("UPDATE q SET n = n + 1, filler = randomblob(5000)"),
            statement("INSERT INTO log VALUES(?)", (number,)),
        )
        assert outcome.batch is not None
        leader.set_committed(outcome.position)
        batches.append(outcome.batch)
        if leader.wal_bytes > 2_000_000:
            assert leader.checkpoint().complete
    return batches


class RacingReader:
    """Reads continuously, and records the latest state and any impossible one."""

    def __init__(self, database: Database, stop: Event) -> None:
        self._database, self._stop = database, stop
        self.reads, self.latest = 0, -1
        self.wrong: list[object] = []
        self.thread = Thread(target=self._run)
        self.thread.start()

    def _run(self) -> None:
        while not self._stop.is_set():
            try:
                self._database.read(self._query)
            except Exception as error:
                self.wrong.append(error)
                return

    def _query(self, session: apsw.Connection) -> None:
        first = session.execute("SELECT n FROM p").fetchall()[0][0]
        rows = session.execute("SELECT count(*) FROM log").fetchall()[0][0]
        second = session.execute("SELECT n FROM q").fetchall()[0][0]
        if not first == second == rows or first < self.latest:
            self.wrong.append((self.latest, first, second, rows))
        self.latest = first
        self.reads += 1


class CheckpointLoop:
    """Runs checkpoints continuously."""

    def __init__(self, database: Database, stop: Event) -> None:
        self._database, self._stop = database, stop
        self.complete = 0
        self.wrong: list[object] = []
        self.thread = Thread(target=self._run)
        self.thread.start()

    def _run(self) -> None:
        while not self._stop.is_set():
            try:
                with suppress(ReadersBusy):  # the frames are being moved right now
                    self.complete += self._database.checkpoint().complete
            except Exception as error:
                self.wrong.append(error)
                return


@pytest.fixture
def eager_threads() -> Iterator[None]:
    """Switch threads frequently, to produce more interleavings."""
    before = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    yield
    sys.setswitchinterval(before)


@pytest.mark.usefixtures("eager_threads")
def test_readers_racing_injection_see_whole_commits_in_order(tmp_path: Path) -> None:
    leader, follower = create(tmp_path, "leader"), create(tmp_path, "follower", readers=3)
    replicate(leader, [follower], statement("CREATE TABLE log(k)"))
    for table in ("p", "q"):
        replicate(leader, [follower], statement(f"CREATE TABLE {table}(n, filler)"))
        replicate(leader, [follower], statement(f"INSERT INTO {table} VALUES(0, 0)"))
    count = 1500
    batches = history(leader, count)
    stop = Event()
    racers = [RacingReader(follower, stop) for _ in range(2)]
    checkpoints = CheckpointLoop(follower, stop)
    try:
        for batch in batches[: count // 2]:
            follower.inject_commit(batch)
        eventually(lambda: checkpoints.wrong or checkpoints.complete, "a complete checkpoint")
        eventually(lambda: all(racer.wrong or racer.reads > 50 for racer in racers), "reads on both threads")
        for batch in batches[count // 2 :]:
            follower.inject_commit(batch)
    finally:
        stop.set()
    for thread in (*(racer.thread for racer in racers), checkpoints.thread):
        thread.join(60)
        assert not thread.is_alive()
    assert [racer.wrong for racer in racers] == [[], []]
    assert checkpoints.wrong == []
    assert checkpoints.complete > 0
    assert sum(racer.reads for racer in racers) > 100
    assert follower._wal.recovery_count == 0
    assert follower.read(statement("SELECT n FROM p")) == [(count,)]
    assert_equal(leader, follower)
    leader.close()
    follower.close()


def test_a_snapshot_is_fixed_before_the_first_step(database: Database) -> None:
    sampled: list[object] = []

    def first_step() -> None:
        sampled.append(database.position())
        execute(database, statement("INSERT INTO t VALUES(1, 1)"))

    before = database.position()
    assert database.read(SELECT, first_step) == [(0,)]
    assert sampled == [before]
    assert database.read(SELECT) == [(1,)]


def test_reads_beyond_the_pool_are_refused(database: Database) -> None:
    def nested(session: apsw.Connection) -> None:
        database.read(SELECT)

    with pytest.raises(TooManyRequests):
        database.read(nested)
    assert database.read(SELECT) == [(0,)]


def test_pausing_refuses_all_reads_except_the_event_loops(database: Database) -> None:
    database.pause_readers()
    with pytest.raises(ReadInterrupted):
        database.read(SELECT)
    assert database.read_inline(SELECT) == [(0,)]
    database.resume_readers()
    assert database.read(SELECT) == [(0,)]


def test_only_reads_older_than_an_age_are_interrupted(tmp_path: Path) -> None:
    database = create(tmp_path, "one")
    clock = database._clock
    assert isinstance(clock, ManualClock)
    counts: list[int] = []

    def query(session: apsw.Connection) -> None:
        def tick() -> int:
            clock.time_s += 1.0
            counts.append(database.interrupt_readers(older_than_s=2.5))
            return 0

        session.create_scalar_function("tick", tick)
        session.execute(
            "WITH RECURSIVE n(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM n) "
            "SELECT count(*) FROM n WHERE x % 1000 = 0 AND tick()"
        ).fetchall()

    with pytest.raises(ReadInterrupted):
        database.read(query)
    assert counts[:3] == [0, 0, 1]
    assert database.interrupt_readers() == 0
    assert database.read(statement("SELECT 1")) == [(1,)]
    database.close()


def test_a_query_cannot_write(database: Database) -> None:
    with pytest.raises(StatementFailed):
        database.read(statement("INSERT INTO t VALUES(1, 1)"))
    assert database.read(SELECT) == [(0,)]


def test_a_query_must_finish_its_statements(database: Database) -> None:
    """A statement left open would hold its snapshot, and with it the WAL, forever."""
    kept: list[object] = []
    execute(database, statement("INSERT INTO t VALUES(1, 1), (2, 2)"))
    with pytest.raises(InvariantBroken):
        database.read(lambda session: kept.append(session.execute("SELECT a FROM t")))
    kept.clear()
    assert database.read(SELECT) == [(2,)]


def test_sizes_and_integrity(database: Database) -> None:
    execute(database, statement("INSERT INTO t(b) VALUES(zeroblob(100000))"))
    full = database.size_in_use_bytes()
    assert full == database.size_bytes > 100_000
    execute(database, statement("DELETE FROM t"))
    assert database.size_in_use_bytes() < 20_000 < database.size_bytes
    assert database.read(database_problems) == []


ENDLESS = statement("WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c) SELECT count(*) FROM c")


def test_a_running_query_ends_when_it_is_cancelled(database: Database) -> None:
    stop, begun = ReadCancellation(), Event()
    ends: list[BaseException] = []

    def read() -> None:
        try:
            database.read(ENDLESS, begun.set, stop)
        except ReadInterrupted as error:
            ends.append(error)

    thread = Thread(target=read)
    thread.start()
    assert begun.wait(10)
    assert database.active_reads == 1
    stop.cancelled = True
    thread.join(10)
    assert len(ends) == 1
    assert database.active_reads == 0
    assert database.read(SELECT) == [(0,)], "the connection is as before"


def test_cancelling_a_finished_read_does_not_affect_its_thread(database: Database) -> None:
    stop = ReadCancellation()
    database.read(SELECT, stop=stop)
    stop.cancelled = True
    with closing(database.open_read_snapshot("owner", NO_SNAPSHOT_MEMORY)) as snapshot:
        assert database.read(lambda session: snapshot.run(session, SELECT)) == [(0,)]


def test_a_cancelled_query_does_not_begin(database: Database) -> None:
    stop = ReadCancellation()
    stop.cancelled = True
    with pytest.raises(ReadInterrupted):
        database.read(ENDLESS, stop=stop)

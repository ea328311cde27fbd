"""Read snapshots under writes, rollbacks and checkpoints, compared with the state at their start."""

from __future__ import annotations

import errno
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from random import Random
from typing import Any

import apsw
import pytest

from dqlite_py.errors import ReadersBusy, ReadInterrupted, SnapshotLost
from dqlite_py.lib.loop.tenants import FairQuota, Tenant
from dqlite_py.lib.system.disk import OsDisk
from dqlite_py.replica.sqlite.database import Database
from dqlite_py.replica.sqlite.read_snapshots import ReadSnapshot
from dqlite_py.replica.sqlite.temporary_files import TemporaryFiles
from dqlite_py.sql.service.admission import ResultMemory
from tests.kit.simulation.replicated import Workload, create, execute, replicate, statement

FILL = statement("""WITH RECURSIVE r(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM r LIMIT 100)
    INSERT INTO t SELECT x, randomblob(3000) FROM r""")
REWRITE = statement("UPDATE t SET b = randomblob(3000)")


def contents(session: apsw.Connection) -> list[Any]:
    assert session.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
    schema = session.execute("SELECT type, name FROM sqlite_schema ORDER BY name").fetchall()
    return [schema, *(session.execute(f"SELECT * FROM {name}").fetchall() for kind, name in schema if kind == "table")]


def take(database: Database, quota: FairQuota | None = None, user: str = "") -> ReadSnapshot:
    tenant = Tenant(user, "app")
    return database.open_read_snapshot(tenant, ResultMemory(quota or FairQuota(1 << 40), threading.Lock(), tenant))


def read(database: Database, snapshot: ReadSnapshot, query: Any = contents) -> Any:
    return database.read(lambda session: snapshot.run(session, query))


def enable_spilling(database: Database, directory: Path, monkeypatch: Any, require_space: Any = bool) -> TemporaryFiles:
    files = TemporaryFiles(OsDisk(), str(directory / "temporary"), require_space)
    monkeypatch.setattr("dqlite_py.replica.sqlite.read_snapshots.SPILL_AFTER_PAGES", 2)
    monkeypatch.setattr(database._snapshots, "_temporary", files)
    return files


@pytest.fixture
def filled(tmp_path: Path) -> Any:
    with closing(create(tmp_path, "one")) as database:
        replicate(database, [], statement("CREATE TABLE t(a INTEGER PRIMARY KEY, b)"), FILL)
        assert database.checkpoint().complete
        assert database.restart_wal()
        yield database


def change_at_random(random: Random, workload: Workload, leader: Database, follower: Database) -> None:
    database, draw = random.choice((leader, follower)), random.random()
    if draw < 0.55:
        replicate(leader, [follower], *workload.batch(2))
    elif draw < 0.65:
        replicate(leader, [follower], empty_two_tables, statement("PRAGMA incremental_vacuum"))
    elif draw < 0.8:
        older = database.pin_committed()
        replicate(leader, [follower], *workload.batch(1))
        assert database.checkpoint(older.position if random.random() < 0.5 else None).complete
    elif draw < 0.95:
        database.restart_wal()
    else:
        database.close_idle_connections()
        database.ensure_connections()


def empty_two_tables(session: apsw.Connection) -> None:
    for (name,) in session.execute("SELECT name FROM sqlite_schema WHERE type = 'table' LIMIT 2").fetchall():
        session.execute(f"DELETE FROM {name}")


@pytest.mark.parametrize("seed", [*range(2), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 80))])
def test_a_snapshot_never_changes(tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dqlite_py.replica.sqlite.database.MIN_FRAMES_TO_PRUNE", 1)
    random = Random(seed)
    workload, page_size = Workload(random, largest_bytes=6000), random.choice((512, 4096, 65536))
    with closing(create(tmp_path, "a", page_size)) as leader, closing(create(tmp_path, "b", page_size)) as follower:
        snapshots: list[tuple[Database, ReadSnapshot, Any]] = []
        enable_spilling(random.choice((leader, follower)), tmp_path, monkeypatch)
        for _ in range(80):
            change_at_random(random, workload, leader, follower)
            database, speculates = random.choice((leader, follower)), random.random() < 0.15
            expected = database.read(contents) if random.random() < 0.2 else None
            if speculates:
                execute(leader, *workload.batch(2))
            if expected is not None:
                snapshots.append((database, take(database), expected))
            for database, snapshot, expected in random.sample(snapshots, min(2, len(snapshots))):
                assert read(database, snapshot) == expected
            assert leader.read_committed(contents) == follower.read(contents)
            if speculates:
                leader.rollback_to_committed()
            if len(snapshots) > 5:
                snapshots.pop(random.randrange(len(snapshots)))[1].close()


def test_a_committed_read_keeps_its_state_when_later_writes_commit(filled: Database) -> None:
    expected, pending = filled.read(contents), execute(filled, REWRITE)

    def query(session: apsw.Connection) -> Any:
        filled.set_committed(pending.position)
        filled.checkpoint()
        return contents(session)

    assert filled.read_committed(query) == expected
    assert filled.checkpoint().complete
    assert filled.read_committed(contents) == filled.read(contents) != expected


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 40))])
def test_committed_reads_on_threads_see_one_current_and_committed_state(
    filled: Database, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dqlite_py.replica.sqlite.database.MIN_FRAMES_TO_PRUNE", 1)
    random, ended = Random(seed), threading.Event()
    rewrite = "UPDATE t SET b = format('%-3000d', ?)"
    replicate(filled, [], statement(rewrite, (0,)))
    acknowledged = committing = 0

    def read_until_ended() -> None:
        while not ended.wait(0.0005):
            with suppress(ReadInterrupted):
                oldest = acknowledged
                ((seen,),) = filled.read_committed(lambda one: one.execute("SELECT DISTINCT b + 0 FROM t").fetchall())
                assert oldest <= seen <= committing

    with ThreadPoolExecutor() as pool:
        readers = [pool.submit(read_until_ended) for _ in range(2)]
        try:
            for number in range(1, 60):
                position = execute(filled, statement(rewrite, (number,))).position
                if random.random() < 0.3:
                    execute(filled, statement(rewrite, (-1,)))
                committing = number
                filled.set_committed(position)
                acknowledged = number
                if random.random() < 0.5:
                    filled.checkpoint()
                while filled.has_uncommitted_frames:
                    with suppress(ReadersBusy):
                        filled.rollback_to_committed()
        finally:
            ended.set()
        for reader in readers:
            reader.result()


def test_a_checkpoint_during_a_query_does_not_change_its_result(filled: Database) -> None:
    expected, snapshot = filled.read(contents), take(filled)
    replicate(filled, [], REWRITE, statement("DELETE FROM t WHERE a > 50"), statement("PRAGMA incremental_vacuum"))

    def query(session: apsw.Connection) -> list[Any]:
        rows = session.execute("SELECT * FROM t")
        first = next(rows)
        assert filled.checkpoint().complete
        return [first, *rows]

    assert read(filled, snapshot, query) == expected[1]


def test_a_page_that_is_overwritten_while_it_is_read_comes_from_the_saved_pages(
    filled: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    expected, snapshot = filled.read(contents), take(filled)
    replicate(filled, [], REWRITE)
    read_page, pending = filled._read_file_page, [filled.checkpoint]

    def read_after_checkpoint(number: int) -> bytes:
        if number == 50 and pending:
            assert pending.pop()().complete
        return read_page(number)

    monkeypatch.setattr(filled._snapshots, "_read_file_page", read_after_checkpoint)
    assert read(filled, snapshot) == expected
    assert not pending


def test_only_the_oldest_snapshots_of_an_owner_without_memory_are_closed(filled: Database) -> None:
    capacity_bytes = 1400 << 10  # an owner gets half: the pages of one snapshot, but not of two
    quota, expected = FairQuota(capacity_bytes), filled.read(contents)
    other, oldest, newest = take(filled, quota, "bob"), take(filled, quota, "ann"), take(filled, quota, "ann")
    replicate(filled, [], REWRITE)
    assert filled.checkpoint().complete
    assert filled.restart_wal()
    with pytest.raises(SnapshotLost):
        read(filled, oldest)
    for snapshot in (other, newest):
        assert read(filled, snapshot) == expected
        snapshot.close()
    assert quota.free_capacity == capacity_bytes


def test_pages_beyond_the_memory_are_saved_in_a_verified_file(filled, tmp_path, monkeypatch):
    files = enable_spilling(filled, tmp_path, monkeypatch)
    expected, intact, damaged = filled.read(contents), take(filled, FairQuota(64 << 10)), take(filled)
    replicate(filled, [], REWRITE)
    assert filled.checkpoint().complete
    damaged.spilled._file.xWrite(b"damage", 10_000)
    with pytest.raises(SnapshotLost):
        read(filled, damaged)
    assert read(filled, intact) == expected
    assert len(files._sizes) == 2
    intact.close()
    assert len(files._sizes) == 1


def test_on_a_full_disk_pages_are_saved_only_in_memory(filled, tmp_path, monkeypatch):
    def refuse(_size_bytes):
        raise OSError(errno.ENOSPC, "No space left on device")

    enable_spilling(filled, tmp_path, monkeypatch, refuse)
    monkeypatch.setattr("dqlite_py.replica.sqlite.temporary_files._SPACE_CHECK_INTERVAL_BYTES", 50_000)
    expected, roomy, tight = filled.read(contents), take(filled), take(filled, FairQuota(64 << 10), "ann")
    replicate(filled, [], REWRITE)
    assert filled.checkpoint().complete
    assert (read(filled, roomy) == expected, tight.is_closed) == (True, True)


def test_idle_snapshots_leave_half_of_the_free_space_to_writers(filled, tmp_path, monkeypatch):
    free_bytes = 200_000

    def require_space(size_bytes):
        if sum(files._sizes.values()) + size_bytes > free_bytes:
            raise OSError(errno.ENOSPC, "No space left on device")

    files = enable_spilling(filled, tmp_path, monkeypatch, require_space)
    monkeypatch.setattr("dqlite_py.replica.sqlite.temporary_files._SPACE_CHECK_INTERVAL_BYTES", 1)
    expected, snapshots = filled.read(contents), [take(filled) for _ in range(3)]
    replicate(filled, [], REWRITE)
    assert filled.checkpoint().complete
    assert sum(files._sizes.values()) == pytest.approx(free_bytes / 2, rel=0.1)
    assert all(read(filled, snapshot) == expected for snapshot in snapshots)


def test_a_snapshot_that_is_closed_during_a_query_fails_it(filled: Database) -> None:
    snapshot = take(filled)

    def query(session: apsw.Connection) -> list[Any]:
        rows = session.execute("SELECT * FROM t")
        snapshot.close()
        return list(rows)

    with pytest.raises(SnapshotLost):
        read(filled, snapshot, query)
    assert read(filled, take(filled)) == filled.read(contents)


def test_a_snapshot_does_not_survive_the_replacement_of_its_database(filled: Database, tmp_path: Path) -> None:
    snapshot = take(filled)
    with closing(create(tmp_path, "replacement")) as replacement, pytest.raises(SnapshotLost):
        read(replacement, snapshot)
    filled.close()
    assert snapshot.is_closed

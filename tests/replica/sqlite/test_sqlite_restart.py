"""The conditions under which the virtual WAL may restart."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import apsw
import pytest

from dqlite_py.errors import ReadInterrupted
from dqlite_py.replica.sqlite.database import Database
from dqlite_py.replica.sqlite.readers import ReadCancellation
from tests.kit.simulation.replicated import assert_equal, create, is_checkpointed, replicate, statement
from tests.kit.simulation.slow_reader import SlowReader

MAKE = statement("CREATE TABLE t(a INTEGER PRIMARY KEY, b)")
INSERT = statement("INSERT INTO t(b) VALUES(randomblob(20000))")


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[tuple[Database, Database]]:
    leader, follower = create(tmp_path, "leader"), create(tmp_path, "follower")
    replicate(leader, [follower], MAKE, INSERT)
    yield leader, follower
    assert_equal(leader, follower)
    leader.close()
    follower.close()


def test_a_partly_checkpointed_wal_does_not_restart(pair: tuple[Database, Database]) -> None:
    leader, follower = pair
    reader = SlowReader(follower, stubborn=True)
    replicate(leader, [follower], INSERT)
    assert not follower.checkpoint().complete
    reader.end()
    assert not is_checkpointed(follower)
    generation = follower.position().generation
    assert not follower.restart_wal()
    replicate(leader, [follower], INSERT)
    assert follower.position().generation == generation


def test_a_reader_that_began_late_also_blocks_the_restart(pair: tuple[Database, Database]) -> None:
    leader, follower = pair
    early = SlowReader(follower, stubborn=True)
    replicate(leader, [follower], INSERT)
    late = SlowReader(follower, stubborn=True)
    early.end()
    assert follower.checkpoint().complete
    generation = follower.position().generation
    assert not follower.restart_wal()
    replicate(leader, [follower], INSERT)
    assert follower.position().generation == generation
    late.end()


def test_a_protected_read_is_interrupted_only_when_all_reads_are(pair: tuple[Database, Database]) -> None:
    database, _ = pair
    stop = ReadCancellation()
    stop.is_protected = True
    count = "WITH RECURSIVE n(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM n LIMIT 9)"

    def look(session: apsw.Connection, older_than_s: float) -> list[Any]:
        session.create_scalar_function("interrupted", lambda: database.interrupt_readers(older_than_s))
        return session.execute(f"{count} SELECT sum(interrupted()) FROM n").fetchall()

    assert database.read(lambda session: look(session, 5.0), stop=stop) == [(0,)]
    assert not stop.interrupted
    with pytest.raises(ReadInterrupted):
        database.read(lambda session: look(session, 0.0), stop=stop)
    assert stop.interrupted

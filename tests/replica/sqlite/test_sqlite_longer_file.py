"""A database file that is too long on one member does not affect the other members."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from dqlite_py.replica.sqlite.database import Database
from tests.kit.simulation.replicated import assert_equal, create, execute, replicate, statement

PAGE_SIZE = 1024


def test_an_entry_counts_no_pages_beyond_the_end_of_the_database(tmp_path: Path) -> None:
    """The other members would lack those pages, and could no longer open the database."""
    leader, follower = (create(tmp_path, name, PAGE_SIZE) for name in ("leader", "follower"))
    insert = statement("INSERT INTO t(b) VALUES(randomblob(900))")

    def speculate(*_: Any) -> None:
        execute(leader, insert)

    replicate(leader, [follower], statement("CREATE TABLE t(a INTEGER PRIMARY KEY, b)"))
    replicate(leader, [follower], *[insert] * 50)
    for database in (leader, follower):
        assert database.checkpoint().complete
    replicate(leader, [follower], statement("DELETE FROM t WHERE a > 3"))
    replicate(leader, [follower], statement("PRAGMA incremental_vacuum"))
    assert follower.checkpoint().complete
    # Frames written during the copy prevent the truncation of the file, and are then lost.
    assert leader.checkpoint(save=speculate).complete
    leader.close()
    path = tmp_path / "leader.sqlite"
    assert path.stat().st_size > (tmp_path / "follower.sqlite").stat().st_size

    leader = Database(str(path), page_size=PAGE_SIZE)
    assert leader.size_bytes == follower.size_bytes
    leader.open_sql(2)
    replicate(leader, [follower], statement("UPDATE t SET b = 1 WHERE a = 1"))
    assert leader.size_bytes == follower.size_bytes
    follower.rollback_to_committed()  # reopens its connections
    assert_equal(leader, follower)
    for database in (leader, follower):
        assert database.checkpoint().complete
        database.close()
    assert path.read_bytes() == (tmp_path / "follower.sqlite").read_bytes()

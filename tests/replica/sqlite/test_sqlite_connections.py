"""Every connection has the settings that replication depends on."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import apsw
import pytest

from dqlite_py.errors import InvariantBroken
from dqlite_py.replica.sqlite.database import Database
from dqlite_py.vfs.files import BASE_VFS
from tests.kit.simulation.replicated import create, execute


def everyone(database: Database) -> list[apsw.Connection]:
    found: list[apsw.Connection] = []
    execute(database, found.append)
    database.read(found.append)
    database.read(found.append)
    database.read_inline(found.append)
    assert database._connections is not None
    return found


@pytest.mark.parametrize("again", [False, True])
def test_every_connection_is_configured(tmp_path: Path, again: bool) -> None:
    caches = {"writer_cache_kib": 2048, "reader_cache_kib": 512}
    database = create(tmp_path, "one", keys_hold=again, **caches)
    if again:
        database.rollback_to_committed()
    connections = everyone(database)
    assert len(set(map(id, connections))) == 4
    for number, connection in enumerate(connections):
        assert connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, -1) == 1
        assert connection.config(apsw.SQLITE_DBCONFIG_DEFENSIVE, -1) == 1
        assert connection.config(apsw.SQLITE_DBCONFIG_ENABLE_QPSG, -1) == 1
        for name, value in {
            "synchronous": 1,
            "wal_autocheckpoint": 0,
            "temp_store": 1,
            "journal_mode": "wal",
            "foreign_keys": int(again),
            "query_only": int(number != 0),
            "cache_size": -2048 if number == 0 else -512,
        }.items():
            assert connection.pragma(name) == value, (number, name)
    database.close()


def test_an_unused_connection_holds_no_page_cache(tmp_path: Path) -> None:
    database = create(tmp_path, "one")
    database.close_idle_connections()
    before_bytes = apsw.memory_used()
    database.ensure_connections()
    used_bytes = apsw.memory_used() - before_bytes
    assert used_bytes / len(everyone(database)) < 120_000  # about 75 kB, and 160 kB with a page cache
    database.close()


def test_closing_idle_connections_during_a_short_query_leaves_all_of_them_usable(tmp_path: Path) -> None:
    database = create(tmp_path, "one")
    database.read_inline(lambda _: database.close_idle_connections(), is_one_statement=True)
    assert not database.is_dormant
    for read in (database.read, database.read_inline):
        assert read(lambda session: session.execute("SELECT 1").fetchall()) == [(1,)]
    database.close_idle_connections()
    assert database.is_dormant
    database.close()


def test_connections_can_be_opened_while_a_checkpoint_writes_the_first_page(tmp_path: Path) -> None:
    class MainFile(apsw.VFSFile):
        def xWrite(self, data: bytes, offset: int) -> None:  # noqa: N802
            if offset == 0:
                database.close_idle_connections()
                database.ensure_connections()
            super().xWrite(data, offset)

    def opened(name: Any, flags: list[int]) -> apsw.VFSFile:
        return MainFile(BASE_VFS, name, flags)

    database = create(tmp_path, "one", open_main_file=opened)
    for table in "ab":  # the second time, checksums exist
        execute(database, lambda session, name=table: session.execute(f"CREATE TABLE {name}(x)"))
        database.set_committed(database.position())
        assert database.checkpoint().complete
        assert database.restart_wal()
    assert database.read(lambda session: session.execute("SELECT * FROM b").fetchall()) == []
    database.close()


def test_a_statement_is_compiled_once_whatever_is_bound_to_it(tmp_path: Path) -> None:
    database = create(tmp_path, "one")
    execute(
        database,
        lambda session: session.execute("CREATE TABLE t(id INTEGER PRIMARY KEY, key BLOB)"),
        lambda session: session.execute("CREATE INDEX t_key ON t(key)"),
    )
    compiled: list[int] = []

    def note(action: int, *_: object) -> int:
        if action == apsw.SQLITE_SELECT:
            compiled.append(action)
        return apsw.SQLITE_OK

    def query(connection: apsw.Connection) -> None:
        connection.authorizer = note  # it is called whenever a statement is compiled
        for number in range(10):
            newest = "SELECT id FROM t WHERE key=? AND id<? ORDER BY id DESC LIMIT 1"
            connection.execute(newest, (b"%d" % number, number)).fetchall()
        connection.authorizer = None

    database.read_inline(query)
    assert len(compiled) == 1
    database.close()


def test_sql_is_opened_once(tmp_path: Path) -> None:
    database = create(tmp_path, "one")
    with pytest.raises(InvariantBroken):
        database.open_sql(1)
    database.close()

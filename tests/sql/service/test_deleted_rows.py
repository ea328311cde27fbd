"""The text of deleted rows is in no copy that a user downloads, and ``secure_delete`` erases it from the file."""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from itertools import count
from pathlib import Path
from random import Random
from typing import Any

import pytest

import dqlite_py
from dqlite_py.cli.main import main
from dqlite_py.pb import sql_pb2 as pb
from harness.processes import Cluster
from tests.kit.simulation.scenarios import leader_of
from tests.kit.simulation.sql_cluster import NAME, execute
from tests.server.api.sql_http.http_client import download, send_request
from tests.sql.service.restore.scenes import restore_successfully, save_copy
from tests.sql.service.stream_scenes import play_sql

MARK = re.compile(rb"<\d{6}>")
DEFINITIONS = (
    "CREATE TABLE {0}(id INTEGER PRIMARY KEY, note)",
    "CREATE TABLE {0}(id INTEGER PRIMARY KEY, note UNIQUE)",
    "CREATE TABLE {0}(id, note, PRIMARY KEY(note, id)) WITHOUT ROWID",
)


def program(random: Random) -> Iterator[tuple[str, list[tuple[Any, ...]]]]:
    """Yield endless statements with their parameter sets. Each value repeats a mark of its own."""
    numbers, tables = count(), []

    def note() -> str:
        return f"<{next(numbers):06}>" * random.randint(1, random.choice((4, 4, 40, 150, 600, 3000)))

    while True:
        if len(tables) < 3:
            tables.append(f"t{next(numbers)}")
            yield random.choice(DEFINITIONS).format(tables[-1]), [()]
        table, remainder = random.choice(tables), (random.randrange(3),)
        match random.randrange(12):
            case 0:
                tables.remove(table)
                yield f"DROP TABLE {table}", [()]
            case 1:
                yield f"PRAGMA secure_delete = {random.choice(('ON', 'FAST', 'FAST'))}", [()]
            case 2 | 3:
                yield f"DELETE FROM {table} WHERE id % 3 = ? RETURNING substr(note, 1, 80)", [remainder]
            case 4 | 5:
                sets = [(note(), random.randrange(200)) for _ in range(40)]
                yield f"UPDATE OR REPLACE {table} SET note = ? WHERE id = ?", sets
            case _:
                yield f"REPLACE INTO {table} VALUES (?, ?)", [(random.randrange(200), note()) for _ in range(40)]


def contents(connection: sqlite3.Connection) -> dict[Any, Any]:
    schema = connection.execute("SELECT name, tbl_name, sql FROM sqlite_schema").fetchall()
    return {row: sorted(connection.execute(f"SELECT * FROM {row[1]}")) for row in schema}


def copies(connection: Any, endpoint: str, name: str, path: Path) -> Iterator[tuple[str, bytes]]:
    yield "serialize()", connection.serialize()
    yield "/db/backup", download(endpoint, f"/db/backup?database={name}")
    assert main(["sql", name, f".backup {path}", "--endpoints", endpoint]) == 0
    yield ".backup", path.read_bytes()
    path.unlink()
    with closing(sqlite3.connect(path)) as target:
        connection.backup(target)
    yield "backup()", path.read_bytes()


@pytest.mark.process
@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 20))])
def test_a_copy_has_all_rows_and_no_text_of_deleted_ones(
    seed: int, shared_cluster: Cluster, shared_url: str, database_name: str, tmp_path: Path
) -> None:
    random = Random(seed)
    steps = program(random)
    with (
        closing(dqlite_py.connect(shared_url, autocommit=True)) as connection,
        closing(sqlite3.connect(":memory:", isolation_level=None)) as model,
    ):
        connection.execute(f"PRAGMA change_log = {'ON' if seed % 2 else 'OFF'}")
        for _ in range(3):
            for _ in range(25):
                sql, sets = next(steps)
                for one in (connection, model):
                    (one.executemany(sql, sets) if len(sets) > 1 else one.execute(sql, sets[0])).fetchall()
            expected = contents(model)
            live = set(MARK.findall(repr(expected).encode()))
            endpoint = random.choice(shared_cluster.endpoints)
            for way, image in copies(connection, endpoint, database_name, tmp_path / "saved.db"):
                assert set(MARK.findall(image)) <= live, way
                assert b"_dqlite_" not in image, way
                (tmp_path / "copy.db").write_bytes(image)
                with closing(sqlite3.connect(tmp_path / "copy.db")) as copy:
                    assert copy.execute("PRAGMA integrity_check").fetchall() == [("ok",)], way
                    assert contents(copy) == expected, way


@pytest.mark.process
def test_a_request_over_http_sets_secure_delete_for_itself(shared_cluster: Cluster, database_name: str) -> None:
    endpoint, path = shared_cluster.endpoints[0], f"/db/request?database={database_name}&create"
    read = "SELECT * FROM pragma_secure_delete"
    for body, expected in (["PRAGMA secure_delete = ON", read], 1), (["PRAGMA secure_delete", read], 2):
        assert [result["values"] for result in send_request(endpoint, path, body).results] == [[[expected]]] * 2


async def stored_file(member: Any) -> bytes:
    with closing(await member.replica.databases.copy(NAME)) as copy:
        return b"".join([chunk async for chunk in copy.chunks()])


def test_the_file_keeps_freed_pages_unless_the_deleting_connection_erases_them(tmp_path: Path) -> None:
    async def scene(cluster: Any) -> None:
        leader = leader_of(cluster)
        rows = f"(1, 'small'), (2, '{'erased' * 3000}'), (3, '{'freed' * 3000}')"
        await execute(leader, "CREATE TABLE memo(id, note)", f"INSERT INTO memo VALUES {rows}")
        assert b"small" in await stored_file(leader)
        await execute(leader, "DELETE FROM memo WHERE id = 1")
        assert b"small" not in await stored_file(leader)
        await execute(leader, "DELETE FROM memo WHERE id = 2", connection=pb.Connection(secure_delete=True))
        await execute(leader, "DELETE FROM memo WHERE id = 3")
        await cluster.settle()
        for member in cluster.members:
            stored = await stored_file(member)
            assert (b"erased" in stored, b"freed" in stored) == (False, True)
        # The manual's step for older remnants.
        await restore_successfully(leader, (await save_copy(leader, tmp_path / "copy.db")).read_bytes())
        await cluster.settle()
        for member in cluster.members:
            assert b"freed" not in await stored_file(member)

    play_sql(tmp_path, scene)

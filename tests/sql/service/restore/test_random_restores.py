"""Random files restored under faults equal their source on every member, or change nothing."""

from __future__ import annotations

import asyncio
import errno
import random
from contextlib import closing, suppress
from pathlib import Path

import pytest

from dqlite_py.errors import OutcomeUnknown, RequestRefused, ServerStopped, StatementFailed
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.copy.scrubber import find_btree_damage
from dqlite_py.sql.service.restore import UPLOAD_IDLE_TIMEOUT_S
from tests.kit.simulation.scenarios import isolate, leader_of, others_than
from tests.kit.simulation.sql_cluster import NAME, SimTransaction, execute, query, run_query_request, statement
from tests.sql.service.restore.files import connect, integrity_problems, observable_contents, random_file
from tests.sql.service.restore.scenes import play_restore, restore, restore_successfully, save_copy, temporary_files

FAULTS = ("none", "cancel", "crash", "isolate", "transfer", "full disk", "lagging member")
TABLES = "SELECT name FROM sqlite_schema WHERE type = 'table' ORDER BY name"


def seeds(short: int, long: int) -> list[object]:
    marked = [pytest.param(seed, marks=pytest.mark.long) for seed in range(short, long)]
    return [*range(short), *marked]


async def inject(cluster, rng: random.Random, fault: str, attempt: asyncio.Task) -> None:
    """Disturb a restore at a random moment."""
    leader = leader_of(cluster)
    follower = rng.choice(others_than(cluster, leader))
    if fault == "full disk":
        writes_left = rng.choice((1, 10, 100, 1000)) * rng.random()

        def fail(operation: str, path: str) -> OSError | None:
            nonlocal writes_left
            if operation != "pwrite" or not ("export" in path or "overflow" in path):
                return None
            writes_left -= 1
            return OSError(errno.ENOSPC, "No space left on device") if writes_left < 0 else None

        leader.disk.fault = fail
    elif fault == "lagging member":
        isolate(cluster, follower)
    await asyncio.sleep(rng.choice((0.01, 0.05, 0.2)) * rng.random())
    if fault == "cancel":
        attempt.cancel()
    elif fault == "crash":
        await leader.crash(killed=rng.random() < 0.5)
    elif fault == "isolate":
        isolate(cluster, leader)
    elif fault == "transfer":
        await leader.replica.transfer_leadership(follower.number)
    await asyncio.wait([attempt], timeout=20)
    attempt.cancel()
    await asyncio.wait([attempt])
    leader.disk.fault = None


async def assert_members_have(cluster, folder: Path, allowed: list[dict]) -> dict:
    """Check that the file and the open connections of each member show one allowed content."""
    await cluster.settle()
    digests = set()
    for member in cluster.members:
        await member.replica.checkpoint()
        checks = await member.replica.check_databases()
        digests.add(tuple(check.sha256 for check in checks))
        complaints = {problem for check in checks for problem in check.problems}
        assert complaints <= {"CHECK constraint failed in violating"}
    assert len(digests) == 1
    path = await save_copy(leader_of(cluster), folder / "member.db")
    found = observable_contents(path)
    assert found in allowed, [key for key in found if found[key] != allowed[-1].get(key)]
    assert integrity_problems(path) == []
    tables = sorted(name for kind, name, *_ in found["schema"] if kind == "table")
    for member in cluster.members:
        assert (await query(member, TABLES))[0] == tables
        if "heap" in tables:
            count = len(found["rows of heap"])
            assert (await query(member, "SELECT count(b) + count(*) - count(b) FROM heap"))[0] == [count]
        if "search" in tables:
            search = "SELECT body FROM page WHERE rowid IN (SELECT rowid FROM search('banana'))"
            assert (await query(member, search))[0] == ["banana"]
    return found


@pytest.mark.parametrize("seed", seeds(3, 300))
def test_a_restore_under_faults_is_exact_and_atomic(seed: int, tmp_path: Path) -> None:
    rng = random.Random(seed)

    async def scene(cluster) -> None:
        before = observable_contents(await save_copy(leader_of(cluster), tmp_path / "empty.db"))
        for number, fault in enumerate(rng.sample(FAULTS, 4)):
            print(f"seed {seed}, restore {number}, fault: {fault}")
            source = tmp_path / f"source-{number}.db"
            content = random_file(rng, source)
            wanted, key = observable_contents(source), f"0:{number}"
            member = rng.choice(cluster.members)
            attempt = asyncio.create_task(restore(member, content, idempotency_key=key))
            await inject(cluster, rng, fault, attempt)
            allowed = [before, wanted]
            with suppress(asyncio.CancelledError, OutcomeUnknown, ServerStopped):
                try:
                    response = attempt.result()
                except RequestRefused:
                    allowed = [before]
                else:
                    assert response.version or fault == "full disk", response.error
                    allowed = [wanted if response.version else before]
            await asyncio.sleep(3)
            await assert_members_have(cluster, tmp_path, allowed)

            await restore_successfully(rng.choice(cluster.members), content, idempotency_key=key)
            await assert_members_have(cluster, tmp_path, [wanted])
            written = await execute(rng.choice(cluster.members), "CREATE TABLE later AS SELECT 1")
            assert not written.HasField("error"), written.error
            await restore_successfully(rng.choice(cluster.members), content, idempotency_key=key)
            before = observable_contents(await save_copy(leader_of(cluster), tmp_path / "later.db"))
            assert before["rows of later"] == ["(1, 1)"], "a repeated restore took effect twice"
        if temporary_files(cluster):
            await asyncio.sleep(UPLOAD_IDLE_TIMEOUT_S + 1)
        assert temporary_files(cluster) == []

    play_restore(tmp_path, scene, seed=seed)


def damaged(rng: random.Random, content: bytes) -> bytes:
    """Return a file with some bytes changed, a block zeroed or misplaced, or its end cut off."""
    data = bytearray(content)
    used = [offset for offset in rng.sample(range(len(data)), 500) if data[offset]] or [0]
    block, other = (rng.randrange(len(data) // 512) * 512 for _ in range(2))
    kind = rng.choice(("bytes", "bytes", "bytes", "header", "zeros", "misplaced", "cut"))
    if kind == "bytes":
        for offset in used[: rng.choice((1, 1, 5))]:
            data[offset] ^= 1 << rng.randrange(8)
    elif kind == "header":
        data[rng.randrange(16, 120)] = rng.randrange(256)
    elif kind == "cut":
        del data[rng.randrange(1, len(data)) :]
    else:
        data[block : block + 512] = bytes(512) if kind == "zeros" else data[other : other + 512]
    return bytes(data)


async def use_everything(member) -> None:
    """Read and write every table, through each index too. Statements may fail; members may not."""
    objects = "SELECT type, quote(name), quote(tbl_name) FROM sqlite_schema WHERE type <> 'trigger'"
    rows, _ = await query(member, objects)
    for kind, name, table in rows:
        through = f" INDEXED BY {name}" if kind == "index" else ""
        request = pb.QueryRequest(database=NAME, statement=statement(f"SELECT * FROM {table}{through}"))
        await run_query_request(member, request)
    for kind, name, _ in rows:
        if kind == "table":
            await execute(member, f"INSERT INTO {name} DEFAULT VALUES")
            await execute(member, f"DELETE FROM {name} WHERE 1")
    await execute(member, "VACUUM")


@pytest.mark.parametrize("seed", seeds(2, 200))
def test_a_damaged_file_is_refused_or_harmless(seed: int, tmp_path: Path) -> None:
    rng = random.Random(seed)

    async def scene(cluster) -> None:
        member, refusals = leader_of(cluster), 0
        for number in range(20):
            print(f"seed {seed}, file {number}")
            content = damaged(rng, random_file(rng, tmp_path / f"{number}.db", rows_max=20))
            _, version = await query(member, "SELECT 1")
            response = await restore(member, content)
            if response.version:
                await use_everything(member)
            else:
                refusals += 1
                assert "restore" in response.error.message
                assert (await query(member, "SELECT 1"))[1] == version
            assert member.stopped_by is None
        assert refusals

    play_restore(tmp_path, scene, seed=seed, size=1)


VIRTUAL_TABLES = {  # the module, a row, and a condition that uses the index
    "fts5(a)": ("'apple banana'", "v MATCH 'ban*'"),
    "fts4(a)": ("'apple banana'", "v MATCH 'ban*'"),
    "rtree(id, x0, x1)": ("NULL, 1, 2", "x0 < 5"),
}


def with_bad_shadow_table(rng: random.Random, path: Path, module: str) -> bytes:
    """Return a file with intact b-trees whose virtual table ``v`` has a corrupt shadow table."""
    with closing(connect(path)) as connection:
        connection.execute(f"CREATE VIRTUAL TABLE v USING {module}")
        for _ in range(rng.choice((1, 3, 70))):
            connection.execute(f"INSERT INTO v VALUES ({VIRTUAL_TABLES[module][0]})")
    with closing(connect(path)) as connection:
        shadows = connection.execute("SELECT name FROM sqlite_master WHERE name GLOB 'v_*'")
        (table,) = rng.choice(shadows.fetchall())
        columns = connection.execute("SELECT name FROM pragma_table_info(?) WHERE NOT pk", (table,))
        (column,) = rng.choice(columns.fetchall())
        value = rng.choice((None, 0, 77, "text", rng.randbytes(rng.choice((1, 20, 900)))))
        change = rng.choice(("DROP TABLE {}", "DELETE FROM {}", *["UPDATE {} SET {} = :value"] * 4))
        connection.execute(change.format(table, column), {"value": value})
    return path.read_bytes()


@pytest.mark.parametrize("seed", seeds(2, 100))
def test_a_damaged_virtual_table_fails_statements_but_no_member(seed: int, tmp_path: Path) -> None:
    rng = random.Random(seed)

    async def scene(cluster) -> None:
        member = leader_of(cluster)
        await execute(member, f"PRAGMA change_log={rng.choice(('ON', 'OFF'))}")
        for number in range(15):
            print(f"seed {seed}, file {number}")
            module, (row, condition) = rng.choice(list(VIRTUAL_TABLES.items()))
            content = with_bad_shadow_table(rng, tmp_path / f"{number}.db", module)
            if not (response := await restore(member, content)).version:
                assert "is missing or altered" in response.error.message
                continue
            await member.replica.check_databases()
            with suppress(StatementFailed):
                assert (await member.replica.databases.read(NAME, find_btree_damage))[0] == ""
            search = f"SELECT * FROM v WHERE {condition}"
            await run_query_request(member, pb.QueryRequest(database=NAME, statement=statement(search)))
            for sql in (f"INSERT INTO v VALUES ({row})", "DELETE FROM v", "DROP TABLE v"):
                talk = SimTransaction(member)
                await talk.begin()
                if (await talk.execute(sql)).open:
                    await talk.commit()
                await execute(member, sql)
            assert member.stopped_by is None

    play_restore(tmp_path, scene, seed=seed, size=1)

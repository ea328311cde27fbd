"""What a restore preserves of the database that it replaces, and what it refuses."""

from __future__ import annotations

import asyncio
import errno
from pathlib import Path
from random import Random

import apsw
import msgpack
import pytest

from dqlite_py.errors import DatabaseNotFound, NoLeader, TooManyRequests
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.core.free_space import SMALLEST_FLOORS
from dqlite_py.replica.sqlite.statement_errors import StatementError
from dqlite_py.sql.engine.restore import PREPARED_FILE, UPLOAD_FILE, RestoreImage
from dqlite_py.sql.service.restore import MAX_UPLOADS, UPLOAD_IDLE_TIMEOUT_S
from dqlite_py.sql.session.backup import drop_internal_tables
from tests.kit.older_sqlite import require_older_sqlite, run_on_older
from tests.kit.simulation.disk import SimulatedDisk
from tests.kit.simulation.scenarios import assert_identical, leader_of, others_than
from tests.kit.simulation.scratch import DIRECTORY, scratch_files
from tests.kit.simulation.sql_cluster import NAME, SimTransaction, execute, query
from tests.sql.service.restore.files import (
    WITH_OWN_BUILT_INS,
    create_database_file,
    seen_with_own_built_ins,
    write_with_own_built_ins,
)
from tests.sql.service.restore.scenes import (
    LIMITS,
    Request,
    play_restore,
    requests_for,
    restore,
    restore_successfully,
    save_copy,
    send,
    temporary_files,
)

SMALL = "CREATE TABLE t(a); INSERT INTO t VALUES ('from the file')"
ROWS = "SELECT * FROM t"
EDIT = "PRAGMA writable_schema=ON; UPDATE sqlite_master SET sql = {} WHERE name = '{}'"


def of_size(path: Path, size_bytes: int) -> bytes:
    return create_database_file(path, f"CREATE TABLE t(a); INSERT INTO t VALUES (randomblob({size_bytes}))")


def prepared(content: bytes) -> apsw.Connection:
    """Return a connection to the database that the leader prepares from an uploaded file."""
    files = scratch_files()
    files.create(UPLOAD_FILE).pwrite(content, 0)
    image = RestoreImage(files, is_over=bool)
    image.prepare(4096)
    connection = apsw.Connection(":memory:")
    image.copy_server_tables(connection)
    connection.deserialize("main", b"".join(image.read_chunks(1 << 20)))
    return connection


# --- the state of the replaced database -----------------------------------------------------------
def test_cached_statements_see_a_restored_schema_with_the_same_cookie(tmp_path: Path) -> None:
    async def scene(cluster) -> None:
        for number, columns in enumerate(("a, b", "b, a", "a, b")):
            script = f"CREATE TABLE t({columns}); INSERT INTO t VALUES (1, 2)"
            await restore_successfully(leader_of(cluster), create_database_file(tmp_path / f"{number}.db", script))
            wanted = 2 if number == 1 else 1
            for member in cluster.members:
                assert (await query(member, "SELECT a FROM t"))[0] == [wanted]
            response = await execute(leader_of(cluster), "UPDATE t SET a = a RETURNING a")
            assert response.results[0].rows[0].values[0].integer == wanted

    play_restore(tmp_path, scene)


def test_idempotency_keys_are_those_of_the_destination(tmp_path: Path) -> None:
    async def scene(cluster) -> None:
        leader, insert = leader_of(cluster), "INSERT INTO t VALUES ('once')"
        await execute(leader, "CREATE TABLE t(a)")
        await execute(leader, insert, idempotency_key="0:old")
        backup = (await save_copy(leader, tmp_path / "backup.db")).read_bytes()
        await execute(leader, insert, idempotency_key="0:new")
        await restore_successfully(leader, backup)
        for key in ("0:old", "0:new"):
            assert not (await execute(leader, insert, idempotency_key=key)).HasField("error")
        assert (await query(leader, ROWS))[0] == ["once"]

        await leader.replica.databases.drop(NAME)
        await leader.replica.databases.create(NAME)
        await restore_successfully(leader, backup)
        await execute(leader, insert, idempotency_key="0:old")
        assert (await query(leader, ROWS))[0] == ["once", "once"]

    play_restore(tmp_path, scene)


def test_a_feed_reports_reread_after_a_restore_and_continues(tmp_path: Path) -> None:
    async def scene(cluster) -> None:
        leader = leader_of(cluster)
        feeds = others_than(cluster, leader)[0].sql.feeds
        await execute(leader, "PRAGMA change_log=2000000")
        await execute(leader, "CREATE TABLE t(a)")
        backup = (await save_copy(leader, tmp_path / "backup.db")).read_bytes()
        for content in (backup, create_database_file(tmp_path / "plain.db", SMALL), backup):
            await execute(leader, "INSERT INTO t VALUES (1)")
            follower = feeds.open_reader(NAME, (), "")
            (before,) = await follower.read(None)
            await restore_successfully(leader, content)
            assert (await query(cluster.members[0], "PRAGMA change_log"))[0] == [2_000_000]
            await cluster.settle()
            (restore,) = await follower.read(None)
            assert restore.position > before.position
            drop, create, reread = msgpack.unpackb(restore.packed_changes)
            assert drop == {"op": "schema", "sql": 'DROP TABLE IF EXISTS "t"', "tables": ["t"]}
            assert create["sql"].startswith("CREATE TABLE t(")
            assert reread == {"op": "reread", "table": "t"}
            await execute(leader, "INSERT INTO t VALUES (2)")
            await follower.wait_linearizable()
            (event,) = await follower.read(None)
            assert [change["new"]["a"] for change in msgpack.unpackb(event.packed_changes)] == [2]
        await execute(leader, "PRAGMA change_log=OFF")
        await restore_successfully(leader, backup)
        assert (await query(leader, "PRAGMA change_log"))[0] == [0]

    play_restore(tmp_path, scene)


def test_a_write_based_on_reads_before_the_restore_is_refused(tmp_path: Path) -> None:
    async def scene(cluster) -> None:
        leader, content = leader_of(cluster), create_database_file(tmp_path / "file.db", SMALL)
        version = (await execute(leader, "CREATE TABLE t(a)")).version
        await restore_successfully(leader, content, expected_version=version)
        reads = [pb.Read(version=version, tables=["t"])]
        for response in (
            await execute(leader, "DELETE FROM t", reads=reads),
            await restore(leader, content, expected_version=version),
        ):
            assert response.error.name == "SQLITE_BUSY_SNAPSHOT"

    play_restore(tmp_path, scene)


@pytest.mark.parametrize("keys_hold", [False, True])
def test_the_foreign_key_default_and_vacuum_outlast_a_restore(keys_hold: bool, tmp_path: Path) -> None:
    async def scene(cluster) -> None:
        await restore_successfully(leader_of(cluster), of_size(tmp_path / "file.db", 100_000))
        for member in cluster.members:
            await member.replica.checkpoint()
            await member.crash()
        await cluster.settle()
        leader = leader_of(cluster)
        rows, _ = await query(leader, "PRAGMA foreign_keys", connection=pb.Connection())
        assert rows == [keys_hold]
        await execute(leader, "DELETE FROM t", "VACUUM")
        assert leader.replica.databases.size_bytes(NAME) < 10_000

    play_restore(tmp_path, scene, foreign_keys=keys_hold)


def test_concurrent_readers_see_the_old_or_the_new_database(tmp_path: Path) -> None:
    async def scene(cluster) -> None:
        leader, seen = leader_of(cluster), set()
        await execute(leader, "CREATE TABLE t(a)", "INSERT INTO t VALUES (zeroblob(300000))")
        talk = SimTransaction(leader)  # the restore waits for this transaction
        await talk.begin()
        restoring = asyncio.create_task(restore_successfully(leader, of_size(tmp_path / "file.db", 200_000)))
        await asyncio.sleep(1)
        assert not (await talk.commit()).HasField("error")
        for _ in range(100):
            for member in cluster.members:
                rows, _ = await query(member, "SELECT length(hex(a)) FROM t", consistency=pb.LOCAL)
                seen.add(tuple(rows))
            await asyncio.sleep(0.002)
        await restoring
        assert seen == {(600_000,), (400_000,)}

    play_restore(tmp_path, scene)


# --- limits ---------------------------------------------------------------------------------------
def test_a_file_may_be_larger_than_any_transaction(tmp_path: Path) -> None:
    async def scene(cluster) -> None:
        size_bytes = LIMITS.max_transaction_frames_bytes + 100_000
        await restore_successfully(leader_of(cluster), of_size(tmp_path / "file.db", size_bytes))
        await assert_identical(cluster)
        assert (await query(cluster.members[0], "SELECT length(a) FROM t"))[0] == [size_bytes]

    play_restore(tmp_path, scene)


def test_a_file_may_exceed_one_entry_while_a_member_is_down_since_before_the_leader_started(tmp_path: Path) -> None:
    async def scene(cluster) -> None:
        for member in cluster.members:
            await member.crash()
        for member in cluster.members[:2]:
            await member.start()
        leader = await cluster.wait_for(lambda: cluster.leader, "a leader")
        await restore_successfully(leader, of_size(tmp_path / "large.db", 1_100_000))
        await assert_identical(cluster)

    play_restore(tmp_path, scene)


def test_a_file_above_the_quota_is_refused(tmp_path: Path) -> None:
    async def scene(cluster) -> None:
        leader = leader_of(cluster)
        await leader.replica.databases.set_quota(NAME, 50_000)
        await restore_successfully(leader, create_database_file(tmp_path / "small.db", SMALL))
        response = await restore(leader, of_size(tmp_path / "large.db", 60_000))
        assert response.error.name == "SQLITE_FULL"
        assert "at most 50000" in response.error.message
        assert (await query(leader, ROWS))[0] == ["from the file"]

    play_restore(tmp_path, scene)


@pytest.mark.parametrize("announced", [True, False])
def test_a_file_that_would_fill_a_followers_disk_is_refused(announced: bool, tmp_path: Path) -> None:
    async def scene(cluster) -> None:
        leader, content = leader_of(cluster), of_size(tmp_path / "file.db", 100_000)
        follower = others_than(cluster, leader)[0]
        follower.disk.free = SMALLEST_FLOORS.sql_bytes + 150_000
        requests = requests_for(content, size_bytes=len(content) * announced)
        response = await send(leader, requests[:1] if announced else requests)
        assert follower.name in response.error.message
        assert "disk space" in response.error.message

    play_restore(tmp_path, scene)


@pytest.mark.parametrize("full", ["export", "overflow"])
def test_a_full_disk_on_the_leader_refuses_the_restore_only(full: str, tmp_path: Path) -> None:
    def fail(operation: str, path: str) -> OSError | None:
        return OSError(errno.ENOSPC, "full") if operation == "pwrite" and full in path else None

    async def scene(cluster) -> None:
        leader = leader_of(cluster)
        await restore_successfully(leader, create_database_file(tmp_path / "small.db", SMALL))
        leader.disk.fault = fail
        response = await restore(leader, of_size(tmp_path / "large.db", 100_000))
        assert "the leader's disk is full" in response.error.message
        leader.disk.fault = None
        await execute(leader, "INSERT INTO t VALUES ('later')")
        assert (await query(leader, ROWS))[0] == ["from the file", "later"]
        await assert_identical(cluster)

    play_restore(tmp_path, scene)


def test_abandoned_uploads_are_bounded_and_expire(tmp_path: Path) -> None:
    async def scene(cluster) -> None:
        leader = leader_of(cluster)
        follower = others_than(cluster, leader)[0]
        begin, data, _ = requests_for(create_database_file(tmp_path / "file.db", SMALL))
        uploads = [follower.sql.restores.create_proxy() for _ in range(MAX_UPLOADS)]
        for upload in uploads:
            await upload.forward(begin, None)
        with pytest.raises(TooManyRequests):
            await send(leader, [begin])
        await uploads[0].abort()
        await asyncio.sleep(1)
        assert len(temporary_files(cluster)) == MAX_UPLOADS - 1
        await asyncio.sleep(UPLOAD_IDLE_TIMEOUT_S)
        assert temporary_files(cluster) == []
        with pytest.raises(NoLeader):
            await uploads[1].forward(data, None)

    play_restore(tmp_path, scene)


# --- bad requests and bad files -------------------------------------------------------------------
def test_an_incomplete_or_disordered_upload_is_refused(tmp_path: Path) -> None:
    async def scene(cluster) -> None:
        leader = leader_of(cluster)
        begin, data, commit = requests_for(create_database_file(tmp_path / "file.db", SMALL))
        for requests, reason in (
            ([data], "must be one begin"),
            ([begin, begin], "must be one begin"),
            ([begin, Request()], "must be one begin"),
            ([begin, commit], "0 bytes were uploaded"),
            ([begin, Request(data=bytes(len(data.data))), commit], "does not match its SHA-256"),
        ):
            assert reason in (await send(leader, requests)).error.message
        for name in ("missing", "etcd"):
            with pytest.raises(DatabaseNotFound):
                await restore(leader, b"", database=name)
        assert (await query(leader, "SELECT * FROM sqlite_schema"))[0] == []

    play_restore(tmp_path, scene)


@pytest.mark.parametrize(
    ("script", "reason"),
    [
        (
            "CREATE TABLE t(a, b); CREATE INDEX i ON t(a); INSERT INTO t VALUES (1, 2);"
            + EDIT.format("'CREATE INDEX i ON t(b)'", "i"),
            r"damaged \(row 1 missing from index i\)",
        ),
        (
            "CREATE TABLE t(a); CREATE TABLE u(a); INSERT INTO u VALUES (1);"
            "CREATE INDEX i ON u(a COLLATE backwards);" + EDIT.format("replace(sql, 'u(', 't('), tbl_name = 't'", "i"),
            "index i has an invalid record",
        ),
        ("CREATE TABLE t(a);" + EDIT.format("'CREATE TABLE t(('", "t"), "cannot load it"),
        ("CREATE TABLE t(a);" + EDIT.format("sql || CAST(x'2d2de4' AS TEXT)", "t"), "not valid"),
        ("CREATE TABLE t(a);" + EDIT.format("'CREATE TABLE t(a CHECK (a REGEXP 1))'", "t"), "unsafe use of REGEXP"),
        ("CREATE VIRTUAL TABLE v USING fts5(a); DROP TABLE v_idx", "v_idx is missing or altered"),
        ("CREATE TABLE t(a); CREATE INDEX _dqlite_changes_kept_9 ON t(a)", "reserved prefix"),
        ("CREATE TABLE _dqlite_notes(a)", "reserved prefix"),
        ("CREATE TABLE t(key REFERENCES _dqlite_requests)", "reserved prefix"),
        (
            "PRAGMA encoding='UTF-16'; CREATE TABLE t(a COLLATE backwards UNIQUE)",
            "converted from UTF-16.*sqlite_autoindex_t_1",
        ),
    ],
)
def test_a_file_that_cannot_be_served_is_refused(script: str, reason: str, tmp_path: Path) -> None:
    with pytest.raises(StatementError, match=reason):
        prepared(create_database_file(tmp_path / "file.db", script))


def test_an_index_next_to_one_that_cannot_be_checked_is_rebuilt(tmp_path: Path) -> None:
    script = """CREATE TABLE t(a, b); CREATE INDEX unknown ON t(a COLLATE backwards);
        CREATE INDEX i ON t(a); INSERT INTO t VALUES (1, 2);"""
    damaged = create_database_file(tmp_path / "file.db", script + EDIT.format("'CREATE INDEX i ON t(b)'", "i"))

    async def scene(cluster) -> None:
        await restore_successfully(leader_of(cluster), damaged)
        found, _ = await query(leader_of(cluster), "SELECT b FROM t INDEXED BY i WHERE b = 2")
        assert found == [2]

    play_restore(tmp_path, scene)


@pytest.mark.parametrize("missing_bytes", [1, 4096, 5000])
def test_a_truncated_file_is_refused(missing_bytes: int, tmp_path: Path) -> None:
    with pytest.raises(StatementError, match="truncated"):
        prepared(of_size(tmp_path / "file.db", 20_000)[:-missing_bytes])


def test_a_zeroed_record_is_refused(tmp_path: Path) -> None:
    content = create_database_file(tmp_path / "file.db", "CREATE TABLE t(a); INSERT INTO t VALUES (1)")
    with pytest.raises(StatementError, match=r"table t .*record"):
        prepared(content[:-4] + bytes(4))


def test_a_temporary_file_that_the_disk_damages_is_not_replicated(tmp_path: Path) -> None:
    disk = SimulatedDisk(Random(0))
    files = scratch_files(disk)
    files.create(UPLOAD_FILE).pwrite(of_size(tmp_path / "file.db", 20_000), 0)
    image = RestoreImage(files, is_over=bool)
    disk.flip(f"{DIRECTORY}/{PREPARED_FILE}", image.prepare(4096) - 3000)
    with pytest.raises(StatementError, match="checksums"):
        list(image.read_chunks(1 << 20))


def test_an_index_that_another_sqlite_version_filled_differently_is_rebuilt(tmp_path: Path) -> None:
    script = "CREATE TABLE t(a); INSERT INTO t VALUES (0.1 + 0.2); CREATE INDEX i ON t(a || 'x');"
    connection = prepared(
        create_database_file(tmp_path / "file.db", script + EDIT.format("replace(sql, '''x', '''y')", "i"))
    )
    assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]


def test_the_backup_of_a_leader_with_an_older_sqlite_keeps_its_values_and_gets_correct_indexes(tmp_path: Path) -> None:
    require_older_sqlite()
    script = """CREATE TABLE t(a, b AS (a || '') STORED UNIQUE); CREATE INDEX i ON t(lower(a));
        INSERT INTO t VALUES (0.1 + 0.2), (1.5); CREATE TABLE "_dqlite_sqlite_3.50.4"(empty)"""
    run_on_older("import sys, apsw; apsw.Connection(sys.argv[1]).execute(sys.argv[2])", str(tmp_path / "db"), script)
    drop_internal_tables(str(tmp_path / "db"))  # as the client does with its download
    connection = prepared((tmp_path / "db").read_bytes())
    assert connection.execute("SELECT count(*) FROM t INDEXED BY i WHERE lower(a) = lower(0.1 + 0.2)").get == 1
    assert connection.execute("SELECT b FROM t ORDER BY rowid").fetchall() == [("0.3",), ("1.5",)]
    assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]


@pytest.mark.parametrize("stamp", ["", '; CREATE TABLE "_dqlite_sqlite_3.1.0"(empty)'], ids=["file", "backup"])
@pytest.mark.parametrize("schema", WITH_OWN_BUILT_INS)
def test_values_and_indexes_from_a_programs_own_built_ins_are_kept(schema: str, stamp: str, tmp_path: Path) -> None:
    for rows in (6, 400):  # SQLite reports at most 100 problems
        source, restored = tmp_path / f"source-{rows}.db", tmp_path / f"restored-{rows}.db"
        content = write_with_own_built_ins(source, f"PRAGMA page_size=1024; {schema}{stamp}", rows)
        restored.write_bytes(prepared(content).serialize("main"))
        assert seen_with_own_built_ins(restored) == seen_with_own_built_ins(source)


@pytest.mark.parametrize("schema", WITH_OWN_BUILT_INS)
def test_a_utf16_file_is_refused_if_its_indexes_need_a_programs_own_built_ins(schema: str, tmp_path: Path) -> None:
    content = write_with_own_built_ins(tmp_path / "source.db", f"PRAGMA encoding='UTF-16'; {schema}")
    if "STORED" in schema:  # its index holds the stored values
        (tmp_path / "restored.db").write_bytes(prepared(content).serialize("main"))
        assert seen_with_own_built_ins(tmp_path / "restored.db") == seen_with_own_built_ins(tmp_path / "source.db")
    else:
        with pytest.raises(StatementError, match="UTF-16"):
            prepared(content)


def test_an_empty_file_is_an_empty_database() -> None:
    assert prepared(b"").execute("SELECT * FROM sqlite_schema").fetchall() == []

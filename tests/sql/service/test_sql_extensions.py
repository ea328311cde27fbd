"""Loadable extensions on simulated clusters, with sqlite-vec as the example."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any

import apsw
import pytest

from dqlite_py.errors import InvalidSetting
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.assembly import ReplicaSettings
from dqlite_py.replica.network.extension_match import find_mismatches
from dqlite_py.replica.sqlite.extensions import Mismatch
from dqlite_py.server.extension_files import MAX_EXTENSIONS, load_extensions
from dqlite_py.sql.engine.direct_query import run_direct_query
from dqlite_py.sql.service.extension_monitor import confirmed_mismatches
from tests.kit.simulation.join import JoiningReplica, join
from tests.kit.simulation.scenarios import isolate, leader_of, others_than, run_scenario
from tests.kit.simulation.sql_cluster import (
    NAME,
    SimTransaction,
    SqlCluster,
    SqlReplica,
    execute,
    query,
    run_query_request,
    statement,
)
from tests.kit.sql_extensions import OTHER_VEC_VERSION, VEC_VERSION, altered_vec, vec_path
from tests.sql.service.read_transactions import begin, read

CREATE = "CREATE VIRTUAL TABLE v USING vec0(e float[2], part INTEGER PARTITION KEY, tag TEXT, +note TEXT, chunk_size=8)"
INSERT = "INSERT INTO v(e, part, tag, note) VALUES('[1,2]', 1, 'a', 'b')"
ROWS = "SELECT rowid, e, part, tag, note FROM v ORDER BY rowid"


class ExtendedReplica(SqlReplica):
    """A simulated member that loads the files in ``paths`` at its next start."""

    paths: Sequence[str] = ()

    def settings(self) -> ReplicaSettings:
        return replace(super().settings(), sql_extensions=load_extensions(self.paths))

    def serve_sql(self) -> None:
        super().serve_sql()
        self.replica.sql_extensions.mismatches = self.replica.sql_extension_mismatches


def play(folder: Path, scene: Any, paths: Sequence[str] | None = None) -> None:
    class ExtendedCluster(SqlCluster):
        def make_member(self, number: int) -> SqlReplica:
            member = ExtendedReplica(self, number)
            member.paths = [vec_path()] if paths is None else paths
            return member

    async def with_database(cluster: Any) -> None:
        await leader_of(cluster).replica.databases.create(NAME)
        await scene(cluster)

    run_scenario(folder, with_database, kind=ExtendedCluster)


async def lead(cluster: Any, member: Any) -> None:
    await cluster.wait_for(lambda: cluster.leader is not None, "a leader")
    if cluster.leader is not member:
        await cluster.leader.replica.transfer_leadership(member.replica.member_id)
    await cluster.wait_for(lambda: cluster.leader is member, "the transfer")


async def restart_with(cluster: Any, member: Any, *paths: str) -> None:
    await lead(cluster, others_than(cluster, member)[0])
    await member.crash(killed=True)
    member.paths = paths
    await member.start()
    await asyncio.sleep(5)


async def write_error(member: Any, *statements: str) -> str:
    return str((await execute(member, *statements)).error.message)


async def query_error(member: Any, sql: str, database: str = NAME) -> str:
    request = pb.QueryRequest(database=database, statement=statement(sql))
    return str((await run_query_request(member, request))[1].error.message)


def random_write(random: Random) -> str:
    rowid, vector = random.randrange(1, 40), [random.randrange(1000) / 8 for _ in range(random.choice([2] * 9 + [3]))]
    tag = repr("t" * random.choice((1, 2, 30)))  # long texts have a shadow table of their own
    values = f"'{vector}', {random.randrange(3)}, {tag}, 'n{rowid}'"
    return random.choice(
        (
            f"INSERT INTO v(rowid, e, part, tag, note) VALUES({rowid}, {values})",
            f"INSERT INTO v(e, part, tag, note) VALUES({values}), ({values})",
            f"INSERT INTO v(rowid, e, part, tag, note) VALUES(NULL, {values}), ({rowid}, {values})",
            f"UPDATE v SET e = '{vector}', tag = {tag} WHERE rowid = {rowid}",
            f"UPDATE v SET note = 'changed' WHERE rowid = {rowid}",
            f"DELETE FROM v WHERE rowid = {rowid}",
        )
    )


class VectorComparison:
    """Random requests and transactions on a cluster, and on SQLite with the same extension."""

    def __init__(self, cluster: Any, model: apsw.Connection, seed: int) -> None:
        self._cluster, self._model, self._random = cluster, model, Random(seed)

    def _run_on_model(self, sql: str) -> str:
        """Run a statement atomically, and return its error."""
        try:
            with self._model:
                self._model.execute(sql)
        except apsw.Error as error:
            return str(error)
        return ""

    def _member(self) -> Any:
        return self._random.choice(self._cluster.members)

    async def request(self) -> None:
        writes = [random_write(self._random) for _ in range(self._random.randrange(1, 4))]
        assert await write_error(self._member(), *writes) == self._run_on_model(";".join(writes)), writes

    async def transaction(self) -> None:
        transaction, random = SimTransaction(self._member()), self._random
        await transaction.begin()
        await transaction.execute("SAVEPOINT s")
        self._model.execute("BEGIN; SAVEPOINT s")
        for _ in range(random.randrange(1, 8)):
            if random.random() < 0.2:
                await transaction.execute("ROLLBACK TO s")
                self._model.execute("ROLLBACK TO s")
            sql = random_write(random)
            assert (await transaction.execute(sql)).error.message == self._run_on_model(sql), sql
        commits = random.random() < 0.7
        await (transaction.commit() if commits else transaction.give_up())
        self._model.execute("COMMIT" if commits else "ROLLBACK")

    async def lost_speculation(self) -> None:
        cluster, leader = self._cluster, leader_of(self._cluster)
        await execute(leader, "PRAGMA user_version = 1")  # its first write needs a quorum
        isolate(cluster, leader)
        lost = asyncio.ensure_future(execute(leader, INSERT))
        await cluster.wait_for(lambda: leader.database(NAME).speculation, "speculation")
        await cluster.wait_for(lambda: cluster.leader not in {None, leader}, "another leader")
        await asyncio.gather(lost, return_exceptions=True)
        cluster.network.heal()
        await asyncio.sleep(5)
        await lead(cluster, leader)

    async def leader_change(self) -> None:
        await lead(self._cluster, self._member())

    async def snapshot(self) -> None:
        expected = self._model.execute(ROWS).fetchall()
        with begin(member := self._member()) as snapshot:
            await read(snapshot, "SELECT 1")
            await self.request()
            await member.replica.checkpoint()
            assert (await read(snapshot, ROWS))[0] == expected

    async def run(self, steps: int) -> None:
        kinds = [*[self.request, self.transaction] * 3, self.snapshot, self.leader_change, self.lost_speculation]
        for _ in range(steps):
            await self._random.choice(kinds)()
            nearest = f"SELECT rowid, distance FROM v WHERE e MATCH '[{self._random.randrange(99)}, 7]' AND k = 3"
            for sql in (ROWS, nearest, f"{nearest} AND part = 1 AND tag = 't'"):
                assert (await query(self._member(), sql))[0] == self._model.execute(sql).fetchall()


@pytest.mark.ci
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 30))])
def test_random_vector_programs_match_sqlite_under_faults(tmp_path: Path, seed: int) -> None:
    async def scene(cluster: Any) -> None:
        with closing(apsw.Connection(":memory:")) as model:
            model.enable_load_extension(True)
            model.load_extension(vec_path())
            model.execute(CREATE)
            assert await write_error(leader_of(cluster), CREATE) == ""
            if seed % 2 == 0:
                assert await write_error(leader_of(cluster), "PRAGMA change_log = ON") == ""
            await VectorComparison(cluster, model, seed).run(80 if seed else 30)
            for member in cluster.members:
                assert (await query(member, "PRAGMA integrity_check"))[0] == ["ok"]

    play(tmp_path, scene)


def test_users_can_neither_load_code_nor_change_shadow_tables(tmp_path: Path) -> None:
    async def scene(cluster: Any) -> None:
        leader = leader_of(cluster)
        assert await write_error(leader, CREATE, INSERT, "CREATE TABLE v_own(a)", "INSERT INTO v_own VALUES(1)") == ""
        assert "not authorized" in await write_error(leader, f"SELECT load_extension('{vec_path()}')")
        trigger = "CREATE TRIGGER x AFTER INSERT ON v_own BEGIN DELETE FROM v_vector_chunks00; END"
        for statements in (
            ["DELETE FROM v_rowids"],
            ["UPDATE main.[V_Vector_Chunks00] SET vectors = x'00'"],  # sqlite-vec does not declare this one
            ["DROP TABLE v_vector_chunks00"],
            ["ALTER TABLE v_vector_chunks00 RENAME TO w"],
            ["CREATE TRIGGER x BEFORE UPDATE ON v_vector_chunks00 BEGIN SELECT 1; END"],
            [trigger, "INSERT INTO v_own VALUES(2)"],
        ):
            assert "may not be modified" in await write_error(leader, *statements), statements
        transaction = SimTransaction(leader)
        await transaction.begin()
        blob = pb.TransactRequest.WriteBlob(table="v_vector_chunks00", column="vectors", rowid=1, data=b"x")
        assert "shadow table" in (await transaction.send(write_blob=blob)).error.message
        await transaction.give_up()
        assert "cannot rename" in await write_error(leader, "ALTER TABLE v RENAME TO w")
        assert await query_error(leader, "SELECT vec_version()", "etcd") == "no such function: vec_version"
        assert await write_error(leader, "DROP TABLE v") == ""
        assert (await query(leader, "SELECT name FROM sqlite_schema WHERE name LIKE 'v%'"))[0] == ["v_own"]

    play(tmp_path, scene)


async def error_with_function(member: Any, sql: str, function: pb.Function) -> str:
    """Run a statement that does not call the client's ``function``, and return its error."""
    transaction = SimTransaction(member)
    await transaction.begin()
    callbacks = pb.Callbacks(functions=[function])
    response = await transaction.send(execute_with_callbacks={"statement": statement(sql), "callbacks": callbacks})
    await transaction.give_up()
    return str(response.error.message)


def test_a_definition_cannot_use_a_clients_function_while_the_leader_lacks_an_extension(tmp_path: Path) -> None:
    async def scene(cluster: Any) -> None:
        lacking = cluster.members[0]
        await restart_with(cluster, lacking)
        await lead(cluster, lacking)
        function = pb.Function(name="vec_length", argument_count=2, deterministic=True)
        sql = "CREATE TABLE t(a CHECK(vec_length(a, 1)))"
        assert "leader lacks" in await error_with_function(lacking, sql, function)

    play(tmp_path, scene)


def test_the_schema_can_use_an_extension_only_after_a_rolling_installation(tmp_path: Path) -> None:
    async def scene(cluster: Any) -> None:
        first, *others = cluster.members
        await execute(first, "CREATE TABLE t(a)")
        uses = (CREATE, "CREATE INDEX i ON t(vec_length(a))", "CREATE TABLE u(a CHECK(vec_length(a) = 2))")
        await restart_with(cluster, first, vec_path())
        for lacking in others:
            await lead(cluster, first)
            for sql in uses:
                assert lacking.name in (await write_error(first, sql)).partition("missing on")[2]
            assert await write_error(first, "INSERT INTO t VALUES(vec_f32('[1,2]'))") == ""
            assert confirmed_mismatches(lacking.replica) == confirmed_mismatches(first.replica) != []
            await restart_with(cluster, lacking, vec_path())
        assert await write_error(first, *uses) == ""
        assert confirmed_mismatches(first.replica) == []

    play(tmp_path, scene, paths=())


def test_a_member_without_the_extension_refuses_its_tables_and_serves_the_others(tmp_path: Path) -> None:
    async def scene(cluster: Any) -> None:
        lacking, having, _ = cluster.members
        indexed = ("CREATE TABLE u(a)", "CREATE INDEX i ON u(vec_length(a))", "INSERT INTO u VALUES('[1]')")
        assert await write_error(having, CREATE, INSERT, "CREATE TABLE t(a)", *indexed) == ""
        await restart_with(cluster, lacking)
        again = CREATE.replace("TABLE", "TABLE IF NOT EXISTS")
        assert await write_error(lacking, again, INSERT) == ""  # the leader runs these
        message = await query_error(lacking, ROWS)
        assert message.startswith("no such module: vec0")
        assert f"missing on {lacking.name}" in message
        await lead(cluster, lacking)
        for sql in (
            INSERT,
            "DROP TABLE v",
            "DELETE FROM v_rowids",
            "DROP TABLE v_chunks",
            "INSERT INTO u VALUES('[2]')",
        ):
            assert "vec0" in await write_error(having, sql), sql
        assert await write_error(having, "INSERT INTO t VALUES(1)") == ""
        await lead(cluster, having)
        assert len((await query(having, ROWS))[0]) == 2
        assert (await query(having, "PRAGMA integrity_check"))[0] == ["ok"]

    play(tmp_path, scene)


def test_a_rolling_upgrade_pauses_writes_to_its_tables_and_rebuilds_indexes(tmp_path: Path) -> None:
    async def scene(cluster: Any) -> None:
        newer = altered_vec(tmp_path, VEC_VERSION, OTHER_VEC_VERSION)
        first, *others = cluster.members
        indexed = ("CREATE TABLE t(a)", "CREATE INDEX i ON t(a || vec_version())", "INSERT INTO t VALUES('a')")
        assert await write_error(first, CREATE, INSERT, *indexed) == ""
        await restart_with(cluster, first, newer)
        for leader, version in ((first, OTHER_VEC_VERSION), (others[0], VEC_VERSION)):
            await lead(cluster, leader)
            assert OTHER_VEC_VERSION in await write_error(leader, INSERT)
            assert await write_error(leader, "INSERT INTO t VALUES('b')") == ""
            for member in cluster.members:
                assert len((await query(member, ROWS))[0]) == 1
                assert (await query(member, f"SELECT a FROM t WHERE a || vec_version() = 'a{version}'"))[0] == ["a"]
        for member in others:
            await restart_with(cluster, member, newer)
        os.unlink(newer)  # as during a package upgrade; the next database needs new connections
        await first.replica.databases.create("other")
        assert await query_error(first, "SELECT vec_version()", "other") == ""
        assert await write_error(first, INSERT) == ""
        assert (await query(first, "PRAGMA integrity_check"))[0] == ["ok"]

    play(tmp_path, scene)


@pytest.mark.parametrize(
    ("versions", "expected"),
    [
        (["1", "1"], None),
        (["1", "2"], (True, True)),
        (["1", ""], (False, True)),
        (["1", None], (False, False)),
        (["sha256:a/x86_64", "sha256:b/aarch64"], None),
        (["sha256:a/x86_64", "sha256:b/aarch64", "sha256:c/x86_64"], (True, True)),
        (["sha256:a/x86_64", "1"], (True, True)),
    ],
)
def test_versions_are_compared_everywhere_and_digests_within_an_architecture(versions: Any, expected: Any) -> None:
    reports = [None if version is None else {"x": version} if version else {} for version in versions]
    mismatches = find_mismatches([(f"n{number}", report) for number, report in enumerate(reports)])
    assert [(mismatch.versions_differ, mismatch.is_confirmed) for mismatch in mismatches] == [expected] * bool(expected)


def test_an_extension_without_a_version_function_is_identified_by_its_digest(tmp_path: Path) -> None:
    assert load_extensions([vec_path()]).versions == {"vec0": VEC_VERSION}
    assert load_extensions([altered_vec(tmp_path, "vec_version", "vec_other")]).versions["vec0"].startswith("sha256:")


def test_unusable_files_are_refused_by_name(tmp_path: Path) -> None:
    (tmp_path / "text.so").write_text("not a library")
    for paths, reason in (
        ([str(tmp_path / "absent")], "No such file"),
        ([str(tmp_path)], "directory"),
        ([str(tmp_path / "text.so")], "too short"),
        ([altered_vec(tmp_path, "vec_type", "typeof")], "typeof()"),
        ([vec_path(), vec_path()], "vec0"),
    ):
        with pytest.raises(InvalidSetting) as raised:
            load_extensions(paths)
        assert raised.value.setting == "sql-extension"
        assert paths[-1] in raised.value.reason
        assert reason in raised.value.reason
    with pytest.raises(InvalidSetting, match=str(MAX_EXTENSIONS)):
        load_extensions([vec_path()] * (MAX_EXTENSIONS + 1))


@pytest.mark.parametrize("difference", ["missing", "other version", "additional"])
def test_a_read_replica_with_other_extensions_restricts_only_itself(tmp_path: Path, difference: str) -> None:
    class Joiner(ExtendedReplica, JoiningReplica):
        paths = () if difference == "missing" else (altered_vec(tmp_path, VEC_VERSION, OTHER_VEC_VERSION),)

    async def scene(cluster: Any) -> None:
        leader = leader_of(cluster)
        replica = await join(cluster, leader, Joiner, read_replica=True)
        await asyncio.sleep(5)
        assert replica.name in confirmed_mismatches(leader.replica)[0]
        assert not leader.replica.sql_extension_mismatches()
        if difference == "additional":
            return
        assert not await write_error(replica, CREATE, INSERT, "CREATE TABLE t(e)", "CREATE INDEX i ON t(vec_length(e))")
        for sql in (ROWS, ROWS, "SELECT count(*) FROM v"):
            assert replica.name in await query_error(replica, sql)
        assert not await query_error(replica, "SELECT * FROM t")
        await replica.crash()
        assert not await write_error(leader, INSERT, "CREATE VIRTUAL TABLE w USING vec0(e float[2])")
        replica.paths = [vec_path()]
        await replica.start()
        await asyncio.sleep(5)
        assert await query(replica, ROWS) == await query(leader, ROWS)

    play(tmp_path, scene, [] if difference == "additional" else None)


def test_a_direct_query_returns_no_rows_of_a_table_that_another_version_writes() -> None:
    extensions = load_extensions([vec_path()])
    with closing(apsw.Connection(":memory:")) as connection:
        extensions.load_into(connection)
        connection.execute(f"{CREATE}; {INSERT}; CREATE TABLE t(e)")
        assert run_direct_query(connection, ROWS, ()) is not None
        extensions.mismatches = lambda: [Mismatch("vec0", "", True, True, is_unreadable=True)]
        assert run_direct_query(connection, ROWS, ()) is None
        assert run_direct_query(connection, "SELECT * FROM t", ()) is not None


def test_an_offline_read_replica_does_not_keep_the_schema_from_using_an_extension(tmp_path: Path) -> None:
    async def scene(cluster: Any) -> None:
        leader = leader_of(cluster)
        await leader.replica.add_read_replica(["http://offline:2380"], name="offline", token_id="token")
        assert not await write_error(leader, CREATE, INSERT)
        await leader.replica.add_member(["http://joining:2380"], is_learner=True, name="joining", token_id="token")
        assert "joining" in await write_error(leader, "CREATE VIRTUAL TABLE w USING vec0(e float[2])")

    play(tmp_path, scene)

"""Every cache of schema, statements, counts and sizes against every event that must invalidate it.

Each test warms a cache on the first leader, changes the database through the event, and then
checks what that member reports. sqlite/DESIGN.md lists the caches.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Awaitable, Callable
from contextlib import closing
from typing import NamedTuple

import pytest

from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.sql.engine import change_log, reindex
from dqlite_py.sql.service.feed import decode_changes
from tests.kit.simulation.scenarios import isolate, leader_of, others_than, outcome_of, put_many, run_scenario
from tests.kit.simulation.sql_cluster import (
    NAME,
    SimTransaction,
    SqlCluster,
    execute,
    query,
    run_query_request,
    statement,
)

BEFORE = (
    "CREATE TABLE t(name, mail)",
    "INSERT INTO t VALUES ('name', 'mail')",
    "CREATE TABLE audit(n)",
    "CREATE TABLE child(a REFERENCES parent DEFERRABLE INITIALLY DEFERRED)",
    "CREATE TABLE parent(a PRIMARY KEY)",
)
WRITE = "UPDATE t SET name = 'name'"
ALL = "SELECT * FROM t"
ADD_CITY = "ALTER TABLE t ADD city DEFAULT 'city'"


async def execute_successfully(member, *statements, **fields):
    response = await execute(member, *statements, **fields)
    assert not response.HasField("error"), response.error
    return response


async def short_read(member, sql):
    request = pb.QueryRequest(database=NAME, statement=statement(sql), packs_rows=True)
    return await member.sql.query_unary(request, None)


async def on_a_reader(member, sql):
    def run(session):
        return session.execute(sql).fetchall()

    await member.replica.read_barrier()
    return (await member.replica.databases.read(NAME, run))[0]


# --- observers of the caches ----------------------------------------------------------------------
async def column_names(member):
    request = pb.QueryRequest(database=NAME, statement=statement(ALL))
    responses = []
    for _ in range(3):  # later reads run on the event loop, and on other cached statements
        responses += [await short_read(member, ALL), (await run_query_request(member, request))[1]]
        responses += (await execute_successfully(member, ALL)).results
    return {tuple(column.name for column in response.columns) for response in responses}


async def plan_and_pragma(member):
    plan, _ = await query(member, "EXPLAIN QUERY PLAN SELECT * FROM t WHERE mail = 1")
    indexes, _ = await query(member, "PRAGMA index_list(t)")
    return "by_mail" in plan[0][3], len(indexes)


async def columns_in_the_feed(member):
    await execute_successfully(member, WRITE)
    ((data,),) = await on_a_reader(member, "SELECT data FROM _dqlite_changes ORDER BY position DESC LIMIT 1")
    return [list(change.get("new", ())) for change in decode_changes(data)]


async def tables_read(member):
    responses = [await short_read(member, ALL) for _ in range(3)]
    return {tuple(r.tables.names) if r.HasField("tables") else "all" for r in responses}


async def conflicts_through_triggers(member):
    """Return whether a write to t conflicts with an earlier read of audit."""
    _, version = await query(member, "SELECT * FROM audit")
    await execute_successfully(member, WRITE)
    response = await execute(member, "SELECT 1", reads=[pb.Read(version=version, tables=["audit"])])
    return response.HasField("error")


async def conflicts_with_all_tables(member):
    """Return whether a write to audit conflicts with an earlier read of another table."""
    _, version = await query(member, "SELECT * FROM parent")
    await execute_successfully(member, "INSERT INTO audit (rowid, n) SELECT abs(random()), 1")
    response = await execute(member, "SELECT 1", reads=[pb.Read(version=version, tables=["parent"])])
    return response.HasField("error")


async def changes_in_a_trigger(member):
    await execute_successfully(member, WRITE, connection=pb.Connection(changes=40))
    return (await query(member, "SELECT n FROM audit"))[0]


async def stamps(member):
    names = f"SELECT count(*) FROM sqlite_schema WHERE name GLOB '{reindex.VERSION_STAMP_PREFIX}*'"
    return (await on_a_reader(member, names))[0][0]


async def count_and_size(member):
    counts = {(await short_read(member, "SELECT count(*) FROM audit")).packed_rows for _ in range(3)}
    (pages,), _ = await query(member, "SELECT page_count * page_size FROM pragma_page_count, pragma_page_size")
    (listed,) = (await member.sql.list_databases(None)).databases
    assert listed.size_bytes == pages
    return {packed[-1] for packed in counts}, pages > 300_000


class Cache(NamedTuple):
    change: tuple[str, ...]
    observe: Callable[..., Awaitable]
    expected: object


CACHES = {
    "column names": Cache((ADD_CITY,), column_names, {("name", "mail", "city")}),
    "plans and pragmas": Cache(("CREATE INDEX by_mail ON t(mail)",), plan_and_pragma, (True, 1)),
    "tables of the feed": Cache((ADD_CITY,), columns_in_the_feed, [["rowid", "name", "mail", "city"]]),
    "tables of a query": Cache(("DROP TABLE t", "CREATE VIRTUAL TABLE t USING fts5(a)"), tables_read, {"all"}),
    # This index buffers its writes, so that SQLite's counters do not reveal them.
    "virtual tables": Cache(
        ("DROP TABLE audit", "CREATE VIRTUAL TABLE audit USING fts5(n, content='', columnsize=0)"),
        conflicts_with_all_tables,
        True,
    ),
    "tables of a statement": Cache(
        ("CREATE TRIGGER g AFTER UPDATE ON t BEGIN INSERT INTO audit VALUES (1); END",),
        conflicts_through_triggers,
        True,
    ),
    "triggers that call changes()": Cache(
        (
            """CREATE TRIGGER g AFTER UPDATE ON t BEGIN
            INSERT INTO parent VALUES (1), (2); INSERT INTO audit VALUES (changes()); END""",
        ),
        changes_in_a_trigger,
        [2],
    ),
    "version stamp": Cache(("CREATE INDEX i ON t(mail || '')",), stamps, 1),
    "counts and sizes": Cache(("INSERT INTO audit VALUES (zeroblob(300000))",), count_and_size, ({1}, True)),
}


# --- events -------------------------------------------------------------------------------------
def decoys(change):
    """Return statements that raise schema_version as far as ``change`` does, and use the schema."""
    with closing(sqlite3.connect(":memory:")) as model:
        model.executescript(";".join(BEFORE))
        ((before,),) = model.execute("PRAGMA schema_version")
        model.executescript(";".join(change))
        ((after,),) = model.execute("PRAGMA schema_version")
    added = [f"ALTER TABLE t ADD decoy{number}" for number in range(after - before)]
    return [*added, WRITE, ALL, "INSERT INTO audit VALUES (zeroblob(600000))"]


async def in_a_transaction(member, *statements):
    talk = SimTransaction(member)
    await talk.begin()
    for sql in statements:
        response = await talk.execute(sql)
        assert not response.HasField("error"), response.error
    return talk


async def transfer_leadership_to(cluster, member):
    await cluster.settle()
    await leader_of(cluster).replica.transfer_leadership(member.replica.member_id)
    await cluster.wait_for(lambda: cluster.leader is member, "the transfer")


async def ddl(cluster, member, change):
    await execute_successfully(member, *change)


async def rollback(cluster, member, change):
    await (await in_a_transaction(member, *decoys(change))).give_up()
    await execute_successfully(member, *change)


async def savepoint_rollback(cluster, member, change):
    talk = await in_a_transaction(member, "SAVEPOINT s", *decoys(change), "ROLLBACK TO s", *change)
    assert not (await talk.commit()).HasField("error")


async def failed_request(cluster, member, change):
    response = await execute(member, *decoys(change), "INSERT INTO child VALUES (7)")
    assert response.error.name == "SQLITE_CONSTRAINT_FOREIGNKEY"
    await execute_successfully(member, *change)


async def pages_as_a_follower(cluster, member, change):
    await (await in_a_transaction(member, *decoys(change))).give_up()
    other = others_than(cluster, member)[0]
    await transfer_leadership_to(cluster, other)
    await execute_successfully(other, *change)
    await transfer_leadership_to(cluster, member)


async def leader_change(cluster, member, change, entries=0):
    """The member executes the decoys, but loses its leadership before they are committed."""
    isolate(cluster, member)
    assert isinstance(await outcome_of(execute(member, *decoys(change))), Exception)
    other = await cluster.wait_for(lambda: cluster.leader if cluster.leader is not member else None, "another leader")
    await execute_successfully(other, *change)
    await put_many(other, "key", entries)
    cluster.network.heal()
    await transfer_leadership_to(cluster, member)


async def snapshot(cluster, member, change):
    await leader_change(cluster, member, change, entries=200)
    assert member.snapshots_received == 1


async def restore(cluster, member, change):
    await (await in_a_transaction(member, *decoys(change))).give_up()
    with closing(sqlite3.connect(":memory:")) as source:
        source.executescript(";".join((*BEFORE, *change)))
        image = source.serialize()
    upload = member.sql.restores.create_proxy()
    for request in ({"begin": {"database": NAME}}, {"data": image}, {"commit": {}}):
        response = await upload.forward(pb.RestoreRequest(**request), None)
        assert not response.HasField("error"), response.error


EVENTS = (
    *(ddl, rollback, savepoint_rollback, failed_request),
    *(pages_as_a_follower, leader_change, snapshot, restore),
)


async def prepared(cluster):
    member = leader_of(cluster)
    await member.replica.databases.create(NAME)
    await execute_successfully(member, f"PRAGMA change_log = {change_log.DEFAULT_RETENTION_BYTES}")
    await execute_successfully(member, *BEFORE)
    return member


@pytest.mark.sampled("ci")
@pytest.mark.parametrize("event", EVENTS)
@pytest.mark.parametrize("name", CACHES)
def test_a_cache_is_invalidated(tmp_path, name, event):
    cache = CACHES[name]

    async def scene(cluster):
        member = await prepared(cluster)
        assert await cache.observe(member) != cache.expected
        await event(cluster, member, cache.change)
        assert await cache.observe(member) == cache.expected

    run_scenario(tmp_path, scene, kind=SqlCluster)


def test_the_feed_starts_although_its_pragma_reuses_a_rolled_back_schema_version(tmp_path):
    async def scene(cluster):
        member = await prepared(cluster)
        await execute_successfully(member, "PRAGMA change_log = OFF")
        talk = await in_a_transaction(member, "CREATE TABLE a(x)", "CREATE TABLE b(x)", ALL)
        await talk.give_up()
        await execute_successfully(member, "PRAGMA change_log = ON")
        assert await columns_in_the_feed(member) == [["rowid", "name", "mail"]]

    run_scenario(tmp_path, scene, kind=SqlCluster)


@pytest.mark.parametrize("event", EVENTS)
def test_data_version_and_conflict_detection_notice_a_change(tmp_path, event):
    async def scene(cluster):
        member = await prepared(cluster)
        before, version = await query(member, "PRAGMA data_version")
        await event(cluster, member, (ADD_CITY,))
        versions = [(await query(each, "PRAGMA data_version"))[0] for each in cluster.members]
        assert versions[0] == versions[1] == versions[2] != before
        response = await execute(member, WRITE, reads=[pb.Read(version=version, tables=["t"])])
        assert response.error.name == "SQLITE_BUSY_SNAPSHOT"

    run_scenario(tmp_path, scene, kind=SqlCluster)


@pytest.mark.sampled("ci")
@pytest.mark.parametrize("is_snapshot", [False, True])
def test_a_cached_count_of_keys_follows_changes_that_arrive_from_another_leader(tmp_path, monkeypatch, is_snapshot):
    monkeypatch.setattr("dqlite_py.etcd.kv.count_cache.MIN_KEYS_TO_CACHE", 1)

    async def scene(cluster):
        member = await prepared(cluster)

        async def count():
            request = rpc.RangeRequest(key=b"k", range_end=b"l", count_only=True)
            return (await member.kv.range(request)).count

        await put_many(member, "known", 20)
        assert await count() == 20
        isolate(cluster, member)
        assert isinstance(await outcome_of(put_many(member, "kept nowhere", 1)), Exception)
        added = 200 if is_snapshot else 2
        await leader_change(cluster, member, (ADD_CITY,), entries=added)
        assert (await count(), member.snapshots_received) == (20 + added, is_snapshot)

    run_scenario(tmp_path, scene, kind=SqlCluster)

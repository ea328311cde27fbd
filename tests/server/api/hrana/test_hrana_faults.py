"""Hrana streams under failures, timeouts, quotas and authentication, on simulated clusters."""

from __future__ import annotations

import asyncio
import json

import pytest

from dqlite_py.pb import bearer_pb2 as bearer
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.server.api.hrana import connection, streams
from dqlite_py.sql.service import admission, result_stream
from tests.kit.clients.web_client import RecordedResponse, request
from tests.kit.simulation.scenarios import isolate, others_than
from tests.server.api.hrana.hrana_client import CLOSE, GET_AUTOCOMMIT, decode_rows, execute, stmt, transaction_steps
from tests.server.api.hrana.simulated import (
    COUNT,
    CREATE,
    INSERT,
    SimStream,
    enable_auth,
    error_codes,
    replace_leader,
    run_hrana_scenario,
)
from tests.simulation.stale_members import PARTITION_S, STALE_MEMBERS, cut_off

LOST = "TRANSACTION_LOST"


def batch(*statements):
    return {"type": "batch", "batch": {"steps": transaction_steps(*map(stmt, statements))}}


def test_a_transaction_survives_a_leader_change_unless_its_results_change(tmp_path):
    async def scene(cluster):
        stream = SimStream(others_than(cluster, cluster.leader)[0])
        await stream.run_each(CREATE, "BEGIN", COUNT, INSERT)
        await replace_leader(cluster)
        assert await stream.run_each(INSERT, "COMMIT", COUNT) == [[], [], [(2,)]]
        stream = SimStream(others_than(cluster, cluster.leader)[0])
        await stream.run_each("BEGIN", "SAVEPOINT s", "INSERT INTO t VALUES (random()) RETURNING a")
        await replace_leader(cluster)
        assert await stream.run_each(INSERT, "ROLLBACK TO s", INSERT, "COMMIT", "COMMIT") == [LOST] * 5
        assert await stream.run_each("ROLLBACK", COUNT) == [[], [(2,)]]

    run_hrana_scenario(tmp_path, scene)


@pytest.mark.parametrize("cause", [pytest.param("idle", marks=pytest.mark.long), "crash", "restart"])
def test_a_stream_that_is_gone_loses_no_state_silently(tmp_path, cause):
    async def scene(cluster):
        holder, other = others_than(cluster, cluster.leader)
        plain, writing, storing = opened = [SimStream(holder) for _ in range(3)]
        await plain.run_each(CREATE, INSERT, "PRAGMA foreign_keys = off", "PRAGMA busy_timeout = 7000")
        await plain.run("PRAGMA secure_delete = on")
        await writing.run_each("BEGIN", INSERT)
        await storing.request({"type": "store_sql", "sql_id": 1, "sql": INSERT})
        if cause != "idle":
            await holder.crash(killed=True)
        if cause == "restart":
            await holder.start()
        await asyncio.sleep(streams.IDLE_TIMEOUT_S + 1 if cause == "idle" else 3)
        for stream in opened:
            stream.member = other
        state = await plain.run_each("SELECT last_insert_rowid()", "PRAGMA foreign_keys", "PRAGMA busy_timeout")
        assert state == [[(1,)], [(0,)], [(7000,)]]
        assert await plain.run_each("PRAGMA secure_delete") == [[(1,)]]
        assert await writing.run_each(INSERT, "COMMIT", INSERT) == [LOST] * 3
        assert not (await writing.request(GET_AUTOCOMMIT))["is_autocommit"]
        assert await writing.run_each("ROLLBACK", INSERT, COUNT) == [[], [], [(2,)]]
        assert await storing.run(INSERT) == "STREAM_EXPIRED"

    run_hrana_scenario(tmp_path, scene, size=3)


def test_an_unknown_outcome_is_never_reported_as_a_failure(tmp_path):
    async def scene(cluster):
        leader = cluster.leader
        direct, forwarded = SimStream(leader), SimStream(leader)
        await direct.run_each(CREATE, INSERT)
        await forwarded.run("SELECT 1")
        forwarded.member = others_than(cluster, leader)[0]
        isolate(cluster, leader)
        first, second = await asyncio.gather(direct.request(batch(INSERT)), forwarded.request(batch(INSERT)))
        assert error_codes(first) == ["OUTCOME_UNKNOWN"] * 3 + [None]
        assert (second["status"], second["code"]) == (500, "OUTCOME_UNKNOWN")
        cluster.network.heal()

    run_hrana_scenario(tmp_path, scene)


@pytest.mark.parametrize(
    "delay_s", [0.002, *(pytest.param(delay, marks=pytest.mark.long) for delay in (0.0005, 0.005))]
)
def test_a_batch_commits_once_if_the_leader_fails_during_it(tmp_path, delay_s):
    async def scene(cluster):
        stream = SimStream(others_than(cluster, cluster.leader)[0])
        await stream.run(CREATE)
        writing = asyncio.ensure_future(stream.request(batch(INSERT, INSERT)))
        await asyncio.sleep(delay_s)
        await replace_leader(cluster)
        assert (error_codes(await writing), await stream.run(COUNT)) == ([None] * 5, [(2,)])

    run_hrana_scenario(tmp_path, scene)


def test_abandoned_transactions_and_requests_do_not_block_writers(tmp_path):
    async def scene(cluster):
        abandoned, impatient, writer = map(SimStream, cluster.members)
        await abandoned.run_each(CREATE, "BEGIN", INSERT)
        await impatient.run("PRAGMA busy_timeout = 100")
        assert error_codes(await impatient.request(batch(INSERT))) == ["SQLITE_BUSY", None, None, None]
        await impatient.run("PRAGMA busy_timeout = 20000")
        impatient.member = writer.member
        with pytest.raises(TimeoutError):  # the client disconnects from a member that has forwarded its request
            await asyncio.wait_for(impatient.run("BEGIN IMMEDIATE"), 1)
        assert await writer.run_each(INSERT, COUNT) == [[], [(1,)]]
        assert await impatient.run_each(INSERT, COUNT) == ["BATON_REUSED", [(1,)]]

    run_hrana_scenario(tmp_path, scene)


def test_a_rollback_does_not_let_the_rest_of_a_repeated_request_run(tmp_path):
    async def scene(cluster):
        stream = SimStream(cluster.leader)
        await stream.run(CREATE)
        baton = stream.baton
        for _ in range(2):
            stream.baton = baton
            await stream.post("pipeline", requests=[batch(INSERT), batch(INSERT)])
        assert await stream.run(COUNT) == [(2,)]

    run_hrana_scenario(tmp_path, scene, size=1)


def test_other_tasks_run_while_a_long_batch_is_bound(tmp_path, monkeypatch):
    bind, events = connection._bind, []

    def recording_bind(*arguments):
        events.append("bind")
        asyncio.get_running_loop().call_soon(events.append, "other task")
        return bind(*arguments)

    async def scene(cluster):
        stream = SimStream(cluster.leader)
        await stream.run(CREATE)
        monkeypatch.setattr(connection, "_bind", recording_bind)
        assert not any(error_codes(await stream.request(batch(*[f"{INSERT} -- {'x' * 1000}"] * 40))))
        assert events.index("other task") < 20

    run_hrana_scenario(tmp_path, scene, size=1)


class SlowResponse(RecordedResponse):
    """The response to a client that reads only once ``is_reading`` is set."""

    def __init__(self, is_reading):
        super().__init__()
        self._is_reading = is_reading

    async def write(self, data):
        await super().write(data)
        await self._is_reading.wait()


@pytest.mark.parametrize("begin", ["SELECT 1", "BEGIN"])
def test_large_rows_are_sent_in_parts_and_count_against_the_quota_until_then(tmp_path, monkeypatch, begin):
    for name in ("MAX_BUFFERED_ROWS_BYTES", "MAX_UNSPOOLED_ROWS_BYTES"):
        monkeypatch.setattr(admission, name, 1000)
    monkeypatch.setattr(result_stream, "MAX_TOTAL_PAUSE_S", 0)
    row = ('\0é"😀' * 50_000, 7, bytes(range(250)) * 400)
    body = json.dumps({"requests": [execute(begin), execute("SELECT * FROM t"), CLOSE]}).encode()

    async def scene(cluster):
        stream, is_reading = SimStream(cluster.leader), asyncio.Event()
        await stream.run("CREATE TABLE t (a, b, c)")
        await stream.run("INSERT INTO t VALUES (?, ?, ?), (1, 2, 3)", row)
        responses = [SlowResponse(is_reading) for _ in range(3)]
        serving = asyncio.gather(*(cluster.leader.hrana(request("/hrana/app/v3/pipeline", body), r) for r in responses))
        await asyncio.sleep(2)
        started_count = sum(bool(response.pieces) for response in responses)
        is_reading.set()
        await serving
        assert started_count == 2  # one in each quota
        for response in responses:
            assert max(map(len, response.pieces)) < 400_000
            assert decode_rows(response.json()["results"][1]["response"]["result"]) == [row, (1, 2, 3)]

    run_hrana_scenario(tmp_path, scene, size=1)


def test_a_write_waits_and_a_transaction_is_rolled_back_if_unread_results_leave_no_memory(tmp_path, monkeypatch):
    monkeypatch.setattr(admission, "MAX_RESULTS_BYTES", 1000)
    large = f"{INSERT} RETURNING zeroblob(2200000)"

    async def scene(cluster):
        stream, is_reading = SimStream(cluster.leader), asyncio.Event()
        await stream.run(CREATE)
        unread = request("/hrana/app/v3/pipeline", json.dumps({"requests": [execute(large), CLOSE]}).encode())
        serving = asyncio.ensure_future(cluster.leader.hrana(unread, SlowResponse(is_reading)))
        await asyncio.sleep(1)
        outcomes = await stream.run_each("BEGIN", INSERT, large, "COMMIT", "ROLLBACK", INSERT, COUNT)
        assert outcomes == [[], [], LOST, LOST, [], [], [(2,)]]
        waiting = asyncio.ensure_future(stream.run(large))
        await asyncio.sleep(5)
        assert not waiting.done()
        is_reading.set()
        await serving
        assert await waiting == [(bytes(2_200_000),)]

    run_hrana_scenario(tmp_path, scene, size=1)


def test_a_request_that_is_cancelled_at_any_moment_releases_its_memory(tmp_path):
    body = json.dumps({"requests": [execute(f"SELECT 1 AS {'n' * 100_000}"), CLOSE]}).encode()

    async def scene(cluster):
        quotas = cluster.leader.served.feeds.admission
        await SimStream(cluster.leader).run(CREATE)
        for delay_s in (0.0002 * step for step in range(40)):
            unread = SlowResponse(asyncio.Event())
            serving = asyncio.ensure_future(cluster.leader.hrana(request("/hrana/app/v3/pipeline", body), unread))
            await asyncio.sleep(delay_s)
            serving.cancel()
            await asyncio.sleep(1)
            assert quotas.result_quota.free_capacity == admission.MAX_RESULTS_BYTES

    run_hrana_scenario(tmp_path, scene, size=1)


def test_a_waiting_request_keeps_no_lock_after_its_client_has_moved_on(tmp_path):
    async def scene(cluster):
        holder, waiting, writer = (SimStream(cluster.leader) for _ in range(3))
        await holder.run_each(CREATE, "BEGIN IMMEDIATE")
        await waiting.run("BEGIN")
        ghost = asyncio.ensure_future(waiting.run(INSERT))  # a proxy hides that its client has timed out
        await asyncio.sleep(1)
        await waiting.request(CLOSE)
        await holder.run("COMMIT")
        await ghost
        assert await writer.run_each("PRAGMA busy_timeout = 1000", INSERT, COUNT) == [[(1000,)], [], [(1,)]]

    run_hrana_scenario(tmp_path, scene, size=1)


def test_streams_and_their_memory_are_bounded(tmp_path, monkeypatch):
    monkeypatch.setattr(streams, "MAX_STREAMS", 6)
    monkeypatch.setattr(streams, "MAX_STREAM_MEMORY_BYTES", 100_000)

    async def scene(cluster):
        first, second, third, fourth = (SimStream(cluster.leader) for _ in range(4))
        codes = [await stream.run("BEGIN") for stream in (first, second, third, fourth)]
        assert codes == [[], [], [], "TOO_MANY_REQUESTS"]
        await third.request(CLOSE)
        assert await fourth.run("SELECT 1") == [(1,)]
        await first.run("SELECT zeroblob(80000)")
        await second.run_each("SELECT zeroblob(40000)", "SELECT zeroblob(40000)")
        assert await second.run_each("SELECT 1", "COMMIT", "ROLLBACK") == [LOST, LOST, []]
        store = {"type": "store_sql", "sql_id": 1, "sql": "SELECT 1" + " " * 9000}
        await first.run("COMMIT")
        stored = [(await fourth.request({**store, "sql_id": number})).get("code") for number in range(4)]
        assert stored == [None, None, "SQL_STORE_TOO_MANY", "SQL_STORE_TOO_MANY"]

    run_hrana_scenario(tmp_path, scene, size=1)


def test_a_quota_or_a_full_disk_refuses_writes_but_not_reads(tmp_path):
    async def scene(cluster):
        member, large = cluster.leader, "INSERT INTO t VALUES (randomblob(60000))"
        stream = SimStream(member)
        await stream.run(CREATE)
        await member.call("SQL/SetQuota", pb.SetQuotaRequest(name="app", quota_bytes=40_000))
        assert "SQLITE_FULL" in error_codes(await stream.request(batch(INSERT, large)))
        await member.call("SQL/SetQuota", pb.SetQuotaRequest(name="app"))
        member.disk.fill()
        await asyncio.sleep(3)  # until the member has measured its free space
        assert await stream.run_each(large, COUNT) == ["SQLITE_FULL", [(0,)]]
        member.disk.unfill()

    run_hrana_scenario(tmp_path, scene, size=1)


@pytest.mark.long
def test_temporary_tables_belong_to_their_stream(tmp_path):
    async def scene(cluster):
        stream = SimStream(cluster.members[0])
        await stream.run("CREATE TEMP TABLE t (a)")
        stream.member = cluster.members[1]
        assert error_codes(await stream.request(batch(INSERT, INSERT))) == [None] * 5
        assert (await stream.request({"type": "describe", "sql": "SELECT * FROM t"}))["result"]["cols"][0][
            "name"
        ] == "a"
        assert (await stream.run(COUNT), await SimStream(stream.member).run(COUNT)) == ([(2,)], "SQLITE_ERROR")
        await asyncio.sleep(streams.IDLE_TIMEOUT_S + 1)
        assert await stream.run(COUNT) == "STREAM_EXPIRED"

    run_hrana_scenario(tmp_path, scene)


def test_each_request_is_authenticated_and_a_baton_belongs_to_its_user(tmp_path):
    async def scene(cluster):
        holder, other, _ = cluster.members
        root_token, alice_token = await enable_auth(cluster.leader)
        for member in (holder, other):  # a stream that is opened before authentication applies has no user
            await member.replica.read_barrier()
        root, alice = SimStream(holder, root_token.token), SimStream(other, alice_token.token)
        await root.run_each(CREATE, "BEGIN", INSERT)
        for token, status in (("", 401), ("wrong", 401), (alice_token.token, 400)):
            intruder = SimStream(other, token)
            intruder.baton = root.baton
            assert (await intruder.request(CLOSE))["status"] == status
        root.member = other
        assert await root.run("COMMIT") == []
        assert await alice.run_each("BEGIN READONLY", COUNT, "COMMIT", INSERT) == [[], [(1,)], [], "SQLITE_AUTH"]
        assert error_codes(await alice.request(batch(INSERT)))[0] == "SQLITE_AUTH"
        await other.call("BearerTokens/RevokeToken", bearer.RevokeTokenRequest(id=alice_token.info.id), root.token)
        assert await alice.run(COUNT) == "UNAUTHORIZED"

    run_hrana_scenario(tmp_path, scene)


@pytest.mark.parametrize("role", STALE_MEMBERS[:2])
def test_a_stale_member_gives_no_result_from_its_old_state(tmp_path, role):
    async def scene(cluster):
        await SimStream(cluster.leader).run_each(CREATE, "CREATE TABLE gone (a)")
        stale, leader = await cut_off(cluster, role)
        await SimStream(leader).run_each(INSERT, "DROP TABLE gone", "CREATE TABLE later (b)")
        requests = [
            SimStream(stale).run(COUNT),
            SimStream(stale).run_each("BEGIN", COUNT),
            SimStream(stale).request({"type": "describe", "sql": "SELECT * FROM later"}),
            SimStream(stale).request(batch("INSERT INTO later VALUES (1)")),
            SimStream(stale).run("DELETE FROM gone"),
        ]
        calls = list(map(asyncio.ensure_future, requests))
        await asyncio.sleep(PARTITION_S)
        assert not any(call.done() for call in calls)
        stale.release_role()
        cluster.network.heal()
        count, snapshot, described, written, deleted = await asyncio.gather(*calls)
        assert (count, snapshot, deleted) == ([(1,)], [[], [(1,)]], "SQLITE_ERROR")
        assert (described["result"]["cols"][0]["name"], error_codes(written)) == ("b", [None] * 4)

    run_hrana_scenario(tmp_path, scene)


class PacedResponse(RecordedResponse):
    async def write(self, data):
        await super().write(data)
        await asyncio.sleep(0.002)


@pytest.mark.parametrize("endpoint", ["pipeline", "cursor"])
def test_a_transaction_ends_if_its_client_leaves_early_in_a_forwarded_response(tmp_path, endpoint):
    wide = ["SELECT hex(zeroblob(100000))"] * 40
    steps = [{"stmt": stmt(sql)} for sql in wide]
    fields = {"batch": {"steps": steps}} if endpoint == "cursor" else {"requests": list(map(execute, wide))}

    async def scene(cluster):
        holder, forwarder = others_than(cluster, cluster.leader)
        writer, chunks_received = SimStream(cluster.leader), 0
        await writer.run_each(CREATE, "PRAGMA busy_timeout = 500")
        for delay_ms in range(2, 200):
            stream, response = SimStream(holder), PacedResponse()
            assert await stream.run_each("BEGIN", INSERT) == [[], []]
            body = json.dumps({"baton": stream.baton, **fields}).encode()
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(delay_ms / 1000):
                    await forwarder.hrana(request(f"/hrana/app/v3/{endpoint}", body), response)
            await asyncio.sleep(0.1)
            assert await writer.run("DELETE FROM t RETURNING a") == [], delay_ms
            if (chunks_received := len(response.pieces)) >= 3:
                break
        assert chunks_received >= 3

    run_hrana_scenario(tmp_path, scene)

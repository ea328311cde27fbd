"""Webhooks on simulated clusters. A model of the manual's receiver takes the place of the HTTP client."""

from __future__ import annotations

import asyncio
import base64
import json
import re
import tracemalloc
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import closing, suppress
from datetime import UTC, datetime
from itertools import count, islice
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import Mock

import apsw
import pytest
from standardwebhooks import Webhook

from dqlite_py import errors
from dqlite_py.backup.restore import new_cluster as restore
from dqlite_py.etcd.auth.refusals import PermissionDenied
from dqlite_py.etcd.kv import store
from dqlite_py.lib.http.grpc.service import GrpcError
from dqlite_py.pb import admin_pb2, sql_pb2
from dqlite_py.pb import webhook_pb2 as pb
from dqlite_py.sql.service.feed import NothingKept
from dqlite_py.sql.webhooks import delivery, messages, retries, service, table
from dqlite_py.sql.webhooks.refusals import WebhookNotFound
from dqlite_py.sql.webhooks.sender import NO_RESPONSE, DeliveryFailed, RequestFailed
from tests.backup.snapshots import ORIGIN
from tests.kit.simulation.scenarios import isolate, leader_of, others_than, run_scenario
from tests.kit.simulation.served_cluster import ServedCluster
from tests.kit.simulation.sql_cluster import plain, statement
from tests.simulation.revocation import RevocationScenario

NAME, URL = "app", "http://receiver.invalid/hush"
CREATE = "CREATE TABLE t(id INTEGER PRIMARY KEY, x)"


def failure(status: int, retry_after: str = "") -> RequestFailed:
    return RequestFailed(state="response", reason=f"status {status}", status=status, retry_after=retry_after)


def summarize(changes: list[dict[str, Any]]) -> list[Any]:
    """Return the id of each inserted row, and the kind of every other change."""
    return [change["new"]["id"] if change["op"] == "insert" else change["op"] for change in changes]


class Receiver:
    """Applies each event once, and asserts that no request skips or contradicts another.

    ``changes`` is the result of skipping duplicates by sequence, and ``changes_by_id`` by message id.
    """

    def __init__(self) -> None:
        self.sequence = ""
        self.changes: list[dict[str, Any]] = []
        self.changes_by_id: list[dict[str, Any]] = []
        self.attempts: list[tuple[float, str]] = []  # the time and message id of every request
        self.accepted: list[tuple[dict[str, str], bytes]] = []
        self.is_down = False
        self.refusal: RequestFailed | None = None  # of every request
        self.max_bytes, self.oversize_status = 1 << 30, 413
        self.chaos: Random | None = None
        self.max_lost_responses = retries.ATTEMPTS_AT_NEW_SIZE - 1  # for one message id
        self.violations: list[Any] = []
        self._bodies: dict[str, bytes] = {}
        self._processed: set[str] = set()
        self._events: dict[tuple[str, str | None], Any] = {}  # by their sequence and that of their predecessor
        self._lost_responses: Counter[str] = Counter()

    async def post(self, headers: Sequence[tuple[str, str]], body: bytes) -> None:
        loop, message_id = asyncio.get_running_loop(), dict(headers)["webhook-id"]
        self.attempts.append((loop.time(), message_id))
        if self._bodies.setdefault(message_id, body) != body:
            self.violations.append(message_id)
        fate = self._choose_fate(message_id)
        error = self.refusal or (failure(self.oversize_status) if len(body) > self.max_bytes else None)
        if self.is_down or fate == "refused":
            error = DeliveryFailed(state="connection", reason="connection refused")
        elif fate == "busy":
            error = failure(429, "1")
        if error is None:
            self.accepted.append((dict(headers), body))
            if fate == "late":
                loop.call_later(2.0, self._receive, message_id, body)
            else:
                self._receive(message_id, body)
        await asyncio.sleep(0.01)
        if error is not None or fate != "ok":
            raise error or failure(NO_RESPONSE)

    def _choose_fate(self, message_id: str) -> str:
        fate = self.chaos.choice(["ok"] * 5 + ["refused", "busy", "unacknowledged", "late"]) if self.chaos else "ok"
        if fate in {"unacknowledged", "late"}:
            self._lost_responses[message_id] += 1
            if self._lost_responses[message_id] > self.max_lost_responses:
                return "ok"
        return fate

    def _receive(self, message_id: str, body: bytes) -> None:
        data = json.loads(body)["data"]
        previous = data["previous"]
        if (previous or "") > self.sequence:
            self.violations.append(message_id)
        for event in data["events"]:
            if self._events.setdefault((event["sequence"], previous), event) != event:
                self.violations.append(event["sequence"])
            if event["sequence"] > self.sequence:
                self.sequence = event["sequence"]
                self.changes += event["changes"]
            if message_id not in self._processed:
                self.changes_by_id += event["changes"]
            previous = event["sequence"]
        self._processed.add(message_id)

    def close(self) -> None:
        """Do nothing, as there is no connection."""

    def summary(self) -> list[Any]:
        return summarize(self.changes)

    def events(self) -> list[dict[str, Any]]:
        return [event for _, body in self.accepted for event in json.loads(body)["data"]["events"]]


@pytest.fixture
def receiver(monkeypatch: pytest.MonkeyPatch) -> Receiver:
    receiver = Receiver()
    monkeypatch.setattr(delivery, "HttpSender", lambda _url, _ca: receiver)
    return receiver


async def run(member: Any, *statements: str, database: str = NAME) -> list[Any]:
    request = sql_pb2.ExecuteRequest(database=database, statements=map(statement, statements))
    response = await member.call("SQL/Execute", request)
    assert not response.HasField("error"), response.error
    return [plain(row) for row in response.results[-1].rows]


async def create_database(member: Any) -> None:
    await member.call("SQL/CreateDatabase", sql_pb2.CreateDatabaseRequest(name=NAME))
    await run(member, "PRAGMA change_log=1048576")
    await run(member, CREATE)


async def set_webhook(member: Any, **fields: Any) -> str:
    request = pb.SetWebhookRequest(**{"database": NAME, "url": URL, **fields})
    return str((await member.call("Webhooks/SetWebhook", request)).secret)


async def status(member: Any) -> Any:
    (webhook,) = (await member.call("Admin/Describe", admin_pb2.DescribeRequest())).webhooks
    return webhook


def with_webhook(folder: Path, scene: Callable[[Any], Awaitable[None]], size: int = 1, seed: int = 1) -> None:
    async def prepared(cluster: Any) -> None:
        await create_database(cluster.members[0])
        await set_webhook(cluster.members[-1])
        await asyncio.sleep(0.2)
        await scene(cluster)

    run_scenario(folder, prepared, size=size, seed=seed, kind=ServedCluster)


async def insert(member: Any, ids: Iterable[int], size_bytes: int) -> None:
    """Insert rows in one transaction."""
    await run(member, "INSERT INTO t VALUES " + ",".join(f"({number}, zeroblob({size_bytes}))" for number in ids))


async def replace_leader(cluster: Any, rng: Random, meanwhile: Callable[[], Awaitable[None]]) -> None:
    """Crash or isolate the leader, or restart all members."""
    victim = await cluster.wait_for(lambda: cluster.leader, "a leader")
    fault = rng.choice(["crash", "isolate", "restart"])
    if fault == "isolate":
        isolate(cluster, victim)
    else:
        for member in [victim] if fault == "crash" else cluster.members:
            await member.crash()
    if fault != "restart":
        await cluster.wait_for(lambda: cluster.leader not in (None, victim), "another leader")
        await meanwhile()
    cluster.network.heal()
    for member in cluster.members:
        if not member.up:
            await member.start()


@pytest.mark.parametrize("seed", [3, 4, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(5, 45))])
def test_the_receiver_gets_every_row_once_and_in_order_under_faults(
    tmp_path: Path, receiver: Receiver, seed: int
) -> None:
    rng, ids = Random(seed), count(1)
    receiver.max_bytes = rng.choice([rng.randrange(2_000, 10_000), rng.randrange(10_000, 100_000), 1 << 30])
    receiver.oversize_status = rng.choice([413, 413, NO_RESPONSE, 502])
    row_bytes = min(20_000, receiver.max_bytes // 2)

    async def write(cluster: Any) -> None:
        for _ in range(rng.randint(1, 4)):
            rows, size_bytes = rng.choice([(1, 10), (1, 10), (3, 10), (60, 10), (1, row_bytes), (4, row_bytes)])
            member = cluster.leader or rng.choice([member for member in cluster.members if member.up])
            with suppress(errors.OutcomeUnknown, errors.RequestRefused):
                await insert(member, islice(ids, rows), size_bytes)

    async def scene(cluster: Any) -> None:
        receiver.chaos = Random(seed)
        for _ in range(4):
            await cluster.wait_for(lambda: cluster.leader, "a leader")
            await write(cluster)
            await asyncio.sleep(rng.random() * rng.choice([0.05, 2]))
            await write(cluster)  # the next leader finds more than the unacknowledged request had
            await replace_leader(cluster, rng, lambda: write(cluster))
            await asyncio.sleep(2 * rng.random())
        receiver.chaos = None
        rows = await run(await cluster.wait_for(lambda: cluster.leader, "a leader"), "SELECT id FROM t")
        await cluster.wait_for(lambda: len(receiver.changes) > len(rows), "all rows", 300.0)
        await asyncio.sleep(5.0)
        assert receiver.summary() == summarize(receiver.changes_by_id) == ["reset", *rows]
        for member in cluster.members:
            assert await status(member) == pb.WebhookStatus(
                database=NAME, url=URL, state="ok", sequence=receiver.sequence
            )

    with_webhook(tmp_path, scene, size=3, seed=seed)
    assert not receiver.violations


def test_the_next_leader_repeats_a_request_with_its_id_although_more_is_waiting(
    tmp_path: Path, receiver: Receiver
) -> None:
    async def scene(cluster: Any) -> None:
        leader, receiver.refusal = leader_of(cluster), failure(503)
        receiver.attempts.clear()
        await insert(leader, [1], 0)
        await cluster.wait_for(lambda: receiver.attempts, "a request")
        await insert(leader, [2], 0)
        await leader.crash()
        receiver.refusal = None
        await cluster.wait_for(lambda: receiver.summary() == ["reset", 1, 2], "both rows")
        assert len({message_id for _, message_id in receiver.attempts[:-1]}) == 1

    with_webhook(tmp_path, scene, size=3)


@pytest.mark.parametrize("oversize_status", [413, NO_RESPONSE, 504])
def test_a_transaction_that_is_too_large_arrives_in_parts(
    tmp_path: Path, receiver: Receiver, oversize_status: int
) -> None:
    async def scene(cluster: Any) -> None:
        receiver.max_bytes, receiver.oversize_status = 8_000, oversize_status
        await insert(cluster.members[0], range(20), 1_000)
        await cluster.wait_for(lambda: receiver.summary() == ["reset", *range(20)], "all rows")

    with_webhook(tmp_path, scene)
    assert [event["more"] for event in receiver.events()[1:]] == [True] * 19 + [False]
    assert not receiver.violations


def test_a_request_that_was_processed_before_it_was_split_is_skipped_by_sequence(
    tmp_path: Path, receiver: Receiver
) -> None:
    async def scene(cluster: Any) -> None:
        receiver.chaos, receiver.max_lost_responses = Mock(choice=lambda _: "unacknowledged"), 3
        await insert(cluster.members[0], range(20), 1_000)
        await cluster.wait_for(lambda: receiver.attempts[-1][1].endswith("_changes"), "a smaller request")
        receiver.chaos = None
        await insert(cluster.members[0], [20], 0)
        await cluster.wait_for(lambda: 20 in receiver.summary(), "the last row")

    with_webhook(tmp_path, scene)
    assert (receiver.summary(), receiver.violations) == (["reset", *range(21)], [])


def test_only_status_413_replaces_a_row_by_a_reread(tmp_path: Path, receiver: Receiver) -> None:
    async def scene(cluster: Any) -> None:
        (member,), receiver.max_bytes, receiver.oversize_status = cluster.members, 10_000, NO_RESPONSE
        await run(member, "INSERT INTO t VALUES(1, 0), (2, zeroblob(21000)), (3, 0)")
        await asyncio.sleep(15.0)
        assert receiver.summary() == ["reset", 1]
        assert re.search(r"\b28\d{3} bytes", (await status(member)).error)
        receiver.oversize_status = 413
        await insert(member, [4], 21_000)
        await insert(member, [5], 0)
        await cluster.wait_for(lambda: 5 in receiver.summary(), "the last row", 60.0)

    with_webhook(tmp_path, scene)
    assert (receiver.summary(), receiver.violations) == (["reset", 1, "reread", 3, "reread", 5], [])
    assert [event["more"] for event in receiver.events()] == [False, True, True, False, False, False]


def test_a_receiver_that_refuses_every_size_loses_no_small_row(tmp_path: Path, receiver: Receiver) -> None:
    async def scene(cluster: Any) -> None:
        receiver.refusal = failure(413)
        receiver.attempts.clear()
        await insert(cluster.members[0], [1, 2], 10)
        await asyncio.sleep(8.0)
        assert len(receiver.attempts) < 9
        receiver.refusal = None
        await cluster.wait_for(lambda: receiver.summary() == ["reset", 1, 2], "both rows", 30.0)

    with_webhook(tmp_path, scene)


@pytest.mark.parametrize("refusal", [failure(503, "12"), failure(410)], ids=["Retry-After", "410"])
def test_a_pause_lasts_across_a_restart_and_skips_nothing(
    tmp_path: Path, receiver: Receiver, refusal: RequestFailed
) -> None:
    async def scene(cluster: Any) -> None:
        (member,), receiver.refusal = cluster.members, refusal
        receiver.attempts.clear()
        await insert(member, [1], 0)
        await asyncio.sleep(2.0)
        receiver.refusal = None
        await member.crash()
        await member.start()
        await asyncio.sleep(15.0)
        if refusal.status == 410:
            stopped = await status(member)
            assert (len(receiver.attempts), stopped.state, "webhook set" in stopped.error) == (1, "stopped", True)
            await set_webhook(member)
            await asyncio.sleep(0.2)
        (first_s, _), (second_s, _) = receiver.attempts
        assert second_s - first_s > 11.5
        assert (receiver.summary(), (await status(member)).state) == (["reset", 1], "ok")

    with_webhook(tmp_path, scene)


def test_a_replaced_secret_signs_too_until_the_rotation_ends(
    tmp_path: Path, receiver: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service, "ROTATION_S", 10.0)
    new = "whsec_" + base64.b64encode(bytes(32)).decode()

    def assert_signed_with(*secrets: str) -> None:
        headers, body = receiver.accepted[-1]
        time = datetime.fromtimestamp(int(headers["webhook-timestamp"]), UTC)
        expected = [Webhook(secret).sign(headers["webhook-id"], time, body.decode()) for secret in secrets]
        assert headers["webhook-signature"].split(" ") == expected

    async def scene(cluster: Any) -> None:
        (member,) = cluster.members
        old = await set_webhook(member)
        assert_signed_with(old)
        assert [await set_webhook(member, secret=secret) for secret in (new, new, "")] == [new] * 3
        await member.call("Webhooks/ResetWebhook", pb.ResetWebhookRequest(database=NAME))
        await member.crash()
        await member.start()
        await cluster.wait_for(lambda: cluster.leader, "a leader")
        for number, secrets in ((1, (new, old)), (2, (new,))):
            await insert(member, [number], 0)
            await asyncio.sleep(10.0)
            assert receiver.summary()[-1] == number
            assert_signed_with(*secrets)

    with_webhook(tmp_path, scene)


def test_a_released_leader_voids_the_state_that_it_does_not_maintain() -> None:
    target = table.Target(URL, "new", "", "old", 5.0)
    gone = table.Progress(7, True, 0.0, "stopped", "", table.NEVER, table.Span(event_count=2))
    webhook = table.Webhook(NAME, "c1", 1, target, gone)
    with closing(apsw.Connection(":memory:")) as session:
        store.create_tables(session)
        table.start_epoch(session, webhook)
        table.save_progress(session, [webhook])
        assert table.load(session) == {NAME: webhook}
        session.execute("UPDATE webhooks SET state='connection'")
        assert table.load(session)[NAME].progress == gone._replace(state="connection", retry_at_s=0.0)
        session.execute("UPDATE webhooks SET position=8, state='ok'")
        assert table.load(session)[NAME].progress == table.Progress(8, has_sent_reset=True)
        session.execute("UPDATE webhooks SET epoch=2")
        assert table.load(session)[NAME].target == table.Target(URL, "new", "")
        table.remove(session, NAME)
        assert not list(session.execute("SELECT 1 FROM webhook_requests UNION SELECT 1 FROM webhook_old_secrets"))


def test_a_deposed_leader_sends_nothing_and_its_successor_resumes(tmp_path: Path, receiver: Receiver) -> None:
    async def scene(cluster: Any) -> None:
        deposed = leader_of(cluster)
        await run(deposed, "INSERT INTO t VALUES(1, 0)")
        version = deposed.replica.databases.last_write_index(NAME)
        await asyncio.sleep(1.5)
        assert deposed.replica.databases.last_write_index(NAME) == version  # although the position was stored
        receiver.is_down = True
        await run(deposed, "INSERT INTO t VALUES(2, 0)")
        await asyncio.sleep(0.1)
        deposed.keep_role()  # as if it were paused: it still considers itself the leader
        isolate(cluster, deposed)
        receiver.is_down = False
        receiver.attempts.clear()
        await cluster.wait_for(lambda: any(m.replica.is_leader for m in others_than(cluster, deposed)), "a successor")
        await asyncio.sleep(3.0)
        assert deposed.replica.is_leader
        assert [message_id for _, message_id in receiver.attempts] == [f"msg_{receiver.sequence}_1"]
        assert receiver.summary() == ["reset", 1, 2]
        deposed.release_role()
        cluster.network.heal()

    with_webhook(tmp_path, scene, size=3)


def test_a_failed_request_is_repeated_with_backoff_and_shows_as_lag(tmp_path: Path, receiver: Receiver) -> None:
    async def scene(cluster: Any) -> None:
        (member,), receiver.is_down = cluster.members, True
        receiver.attempts.clear()
        for number in (1, 2):
            await run(member, f"INSERT INTO t VALUES({number}, 9e999)")
            await asyncio.sleep(5.0)
        times_s, message_ids = zip(*receiver.attempts, strict=True)
        assert (len(set(message_ids)), len(times_s) in (6, 7)) == (1, True)
        failing = await status(member)
        assert (failing.state, failing.error, round(failing.lag_s)) == ("connection", "connection refused", 10)
        receiver.is_down = False
        secret = await set_webhook(member, url=f"{URL}/moved")  # keeps the position, and ends the backoff
        assert await set_webhook(member) == secret
        await asyncio.sleep(0.2)
        assert receiver.summary() == ["reset", 1, 2]
        await member.call("Webhooks/RemoveWebhook", pb.RemoveWebhookRequest(database=NAME))
        await run(member, "INSERT INTO t VALUES(3, 0)")
        await asyncio.sleep(2.0)
        assert receiver.summary() == ["reset", 1, 2]

    with_webhook(tmp_path, scene)


async def overflow_retention(member: Any) -> None:
    for _ in range(14):
        await run(member, "INSERT INTO t(x) VALUES(zeroblob(100000))")


async def switch_log_off_and_on(member: Any) -> None:
    for sql in ("PRAGMA change_log=OFF", "INSERT INTO t VALUES(1, 0)", "PRAGMA change_log=ON"):
        await run(member, sql)


async def drop_and_create(member: Any) -> None:
    await member.call("SQL/DropDatabase", sql_pb2.DropDatabaseRequest(name=NAME))
    await create_database(member)


@pytest.mark.parametrize("cause", [overflow_retention, switch_log_off_and_on, drop_and_create])
def test_a_gap_stops_the_webhook_until_a_reset(tmp_path: Path, receiver: Receiver, cause: Any) -> None:
    async def scene(cluster: Any) -> None:
        (member,), receiver.is_down = cluster.members, True
        await cause(member)
        await run(member, "INSERT INTO t VALUES(100, 0)")
        receiver.is_down = False
        await set_webhook(member)
        await asyncio.sleep(3.0)
        stopped = await status(member)
        assert (stopped.state, receiver.summary()) == ("stopped", ["reset"])
        assert "webhook reset" in stopped.error
        await member.call("Webhooks/ResetWebhook", pb.ResetWebhookRequest(database=NAME))
        await run(member, "INSERT INTO t VALUES(101, 0)")
        await asyncio.sleep(0.5)
        assert ((await status(member)).state, receiver.summary()) == ("ok", ["reset", "reset", 101])

    with_webhook(tmp_path, scene)
    assert not receiver.violations


def test_delivery_continues_on_a_full_disk(tmp_path: Path, receiver: Receiver) -> None:
    async def scene(cluster: Any) -> None:
        (member,), receiver.is_down = cluster.members, True
        await run(member, "INSERT INTO t VALUES(1, 0)")
        await asyncio.sleep(0.1)
        await run(member, "INSERT INTO t VALUES(2, 0)")  # its request cannot be stored
        member.disk.capacity = 1 << 40
        member.disk.fill()
        receiver.is_down = False
        await asyncio.sleep(10.0)
        assert (receiver.summary(), (await status(member)).state, member.stopped_by) == (["reset", 1, 2], "ok", None)
        member.disk.unfill()
        await asyncio.sleep(5.0)
        await member.crash()
        receiver.attempts.clear()
        await member.start()
        await asyncio.sleep(5.0)
        assert ((await status(member)).sequence, receiver.attempts) == (receiver.sequence, [])

    with_webhook(tmp_path, scene)


def test_a_restore_detaches_webhooks_from_the_cluster_id(tmp_path: Path) -> None:
    path = str(tmp_path / "etcd.sqlite")
    with closing(apsw.Connection(path)) as session:
        store.create_tables(session)
        table.start_epoch(session, table.Webhook(NAME, "c1", 1, table.Target(URL, "", ""), table.Progress(0)))
        restore._reset_keyspace(path, ORIGIN, restore.Carryover(0))
        assert table.load(session)[NAME].cluster == ""


def test_an_oversized_event_names_only_its_tables(
    tmp_path: Path, receiver: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(messages, "MAX_EVENT_BYTES", 1000)

    async def scene(cluster: Any) -> None:
        await run(cluster.members[0], "INSERT INTO t VALUES(1, 0), (2, zeroblob(1000)), (3, 0)")
        await run(cluster.members[0], "INSERT INTO t VALUES(4, x'00ff')")
        await asyncio.sleep(0.5)

    with_webhook(tmp_path, scene)
    inserted = {"op": "insert", "table": "t", "new": {"id": 4, "x": "AP8="}}
    assert receiver.changes[1:] == [{"op": "reread", "table": "t"}, inserted]


def test_an_event_that_repeats_a_long_name_takes_bounded_memory(tmp_path: Path, receiver: Receiver) -> None:
    async def scene(cluster: Any) -> None:
        await run(cluster.members[0], f"ALTER TABLE t RENAME x TO {'x' * 200_000}")
        await asyncio.sleep(0.5)
        tracemalloc.start()
        try:
            await run(cluster.members[0], "INSERT INTO t(id) VALUES " + ",".join(["(NULL)"] * 1000))
            await asyncio.sleep(0.5)
            assert tracemalloc.get_traced_memory()[1] < 4 * messages.MAX_EVENT_BYTES
        finally:
            tracemalloc.stop()

    with_webhook(tmp_path, scene)
    assert receiver.summary() == ["reset", "schema", "reread"]


def test_invalid_settings_change_nothing(tmp_path: Path, receiver: Receiver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(table, "MAX_WEBHOOKS", 1)
    urls = ["", "hush", "ftp://hush", "http://", "http://a:hush@b", "http://a/#hush", "http://a:99999", "http://a..b"]
    urls += ["http://a/ hush", "http://a/\r\nhush: 1", "http://[hush", "http://ä", f"http://a/{'x' * 2048}"]
    invalid: list[dict[str, str]] = [{"url": url} for url in urls]
    invalid += [{"secret": secret} for secret in ("hush" * 9, "whsec_hush", "whsec_" + "!" * 40, "whsec_ä")]
    invalid += [{"ca_pem": "hush"}, {"url": "https://receiver.invalid", "ca_pem": "hush"}]

    async def scene(cluster: Any) -> None:
        (member,) = cluster.members
        before = await status(member)
        for fields in invalid:
            with pytest.raises(GrpcError) as refusal:
                await set_webhook(member, **fields)
            assert "hush" not in refusal.value.text
        for name in ("other", "etcd"):
            with pytest.raises(errors.DatabaseNotFound):
                await set_webhook(member, database=name)
        await member.call("SQL/CreateDatabase", sql_pb2.CreateDatabaseRequest(name="other"))
        with pytest.raises(NothingKept):
            await set_webhook(member, database="other")
        await run(member, "PRAGMA change_log=ON", database="other")
        with pytest.raises(GrpcError, match="at most 1"):
            await set_webhook(member, database="other")
        for method, kind in (("Reset", pb.ResetWebhookRequest), ("Remove", pb.RemoveWebhookRequest)):
            with pytest.raises(WebhookNotFound):
                await member.call(f"Webhooks/{method}Webhook", kind(database="other"))
        assert await status(member) == before

    with_webhook(tmp_path, scene)
    assert receiver.summary() == ["reset"]


def test_a_tenant_can_neither_see_nor_change_a_webhook(tmp_path: Path, receiver: Receiver) -> None:
    async def scene(cluster: Any) -> None:
        users, (member,) = RevocationScenario(cluster, 1), cluster.members
        await users.set_up()
        await users.as_root("one", "PRAGMA change_log=ON")
        await users.call("root", "Webhooks/SetWebhook", pb.SetWebhookRequest(database="one", url=URL))
        for method, request in {
            "SetWebhook": pb.SetWebhookRequest(database="one", url=URL),
            "ResetWebhook": pb.ResetWebhookRequest(database="one"),
            "RemoveWebhook": pb.RemoveWebhookRequest(database="one"),
            "ListWebhooks": pb.ListWebhooksRequest(),
        }.items():
            with pytest.raises(PermissionDenied):
                await users.call("ann", f"Webhooks/{method}", request)
        await users.as_root("one", "INSERT INTO t VALUES(1)")
        await asyncio.sleep(0.5)
        described = await users.call("ann", "Admin/Describe", admin_pb2.DescribeRequest())
        assert described.webhooks == [pb.WebhookStatus(state="ok")]
        for database in ("etcd", "one"):
            for name in ("webhooks", "main.webhooks", "webhook_requests"):
                query = sql_pb2.QueryRequest(database=database, statement=statement(f"SELECT * FROM {name}"))
                assert (await member.call("SQL/Query", query, users.tokens["ann"])).HasField("error")
        query = sql_pb2.QueryRequest(database="etcd", statement=statement("SELECT count(*) FROM kv"))
        assert plain((await member.call("SQL/Query", query, users.tokens["root"])).rows[0]) == 0

    run_scenario(tmp_path, scene, size=1, kind=ServedCluster)
    assert [change["op"] for change in receiver.changes] == ["reset", "insert"]

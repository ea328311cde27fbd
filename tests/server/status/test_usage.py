"""The usage report agrees with a model, shows only readable keys, and needs bounded memory."""

from __future__ import annotations

import asyncio
import random
import tracemalloc
from collections import Counter, defaultdict
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple
from unittest.mock import AsyncMock, MagicMock

import pytest

from dqlite_py.etcd.auth.refusals import AuthOldRevision
from dqlite_py.etcd.auth.state import READ, READWRITE, WRITE, AuthState, Caller, RangePermission, User
from dqlite_py.etcd.kv import usage as scanning
from dqlite_py.etcd.kv.usage import UsageScanner
from dqlite_py.lib.http.grpc.service import CallContext
from dqlite_py.pb.usage_pb2 import PathUsage, ScanUsageRequest, ScanUsageResponse, UsageCursor
from dqlite_py.server.status import pages
from dqlite_py.server.status import usage as reporting
from dqlite_py.server.status.table_browser import MAX_PENDING_REPORTS, TableBrowser
from dqlite_py.server.status.usage import UsageReport
from tests.kit.fakes.single_etcd import SingleEtcd, op_put

ALICE = Caller("alice", 1)
FIELDS = ("keys", "live_bytes", "history_versions", "history_bytes", "recent_writes")
RECENT_REVISIONS = 25
OBJECTS = {
    directory + name: groups
    for name in (b"a", b"b", b"c")
    for directory, groups in {
        b"/registry/pods/shop/": (b"pods", b"shop"),
        b"/registry/pods/shop-2/": (b"pods", b"shop-2"),
        b"/registry/services/specs/shop/": (b"services", b"shop"),
        b"/registry/minions/": (b"nodes", b""),
        b"/registry/example.com/widgets/shop/": (b"widgets.example.com", b"shop"),
    }.items()
}


class Change(NamedTuple):
    revision: int
    value: bytes | None


class Model:
    """The history of each key, which every method also applies to a real store."""

    def __init__(self) -> None:
        self.etcd = SingleEtcd()
        self.history: dict[bytes, list[Change]] = defaultdict(list)
        self.revision = self.compacted = 1

    def write(self, key: bytes, value: bytes | None) -> None:
        response = self.etcd.delete(key) if value is None else self.etcd.put(key, value)
        if response.header.revision > self.revision:
            self.revision += 1
            self.history[key].append(Change(self.revision, value))

    def compact(self, revision: int) -> None:
        self.etcd.compact_fully(revision)
        self.compacted = revision
        for changes in self.history.values():
            last = [change for change in changes if change.revision <= revision][-1:]
            kept = [change for change in last if change.value is not None or change.revision == revision]
            changes[:] = kept + [change for change in changes if change.revision > revision]

    def usage(self, key: bytes) -> Counter[str]:
        counts = Counter[str]()
        for change in self.history[key]:
            is_live = change is self.history[key][-1] and change.value is not None
            counts["keys" if is_live else "history_versions"] += 1
            counts["live_bytes" if is_live else "history_bytes"] += len(key) + len(change.value or b"")
            counts["recent_writes"] += change.revision > max(self.compacted, self.revision - RECENT_REVISIONS)
        return counts

    def tables(self, prefix: bytes, permissions: list[RangePermission] | None) -> dict[str, dict[bytes, Counter[str]]]:
        tables: dict[str, Any] = {name: defaultdict(Counter) for name in ("kinds", "namespaces", "prefixes")}
        for key, changes in self.history.items():
            if changes and key.startswith(prefix) and (permissions is None or may_read(permissions, key)):
                segment, slash, _ = key[len(prefix) + 1 :].partition(b"/")
                tables["prefixes"][key[: len(prefix) + 1] + segment + slash] += self.usage(key)
                for table, name in zip(("kinds", "namespaces"), OBJECTS.get(key, ()), strict=False):
                    tables[table][name] += self.usage(key)
        return tables


def may_read(permissions: list[RangePermission], key: bytes) -> bool:
    ranges = [(start, end) for start, end, kind in permissions if kind != WRITE]
    return any(key == start or (start < key and (end == b"\0" or key < end)) for start, end in ranges)


def auth_state(permissions: list[RangePermission], revision: int = 1) -> AuthState:
    users = {"alice": User(b"", True, ("role",))}
    return AuthState(revision=revision, enabled=True, users=users, roles={"role": tuple(permissions)})


def scan(etcd: SingleEtcd, report: UsageReport, on_chunk: Callable[[ScanUsageResponse], object] = id) -> UsageReport:
    scanner = UsageScanner(etcd.replica, etcd.machine)
    while report.next_request is not None:
        chunk = asyncio.run(scanner.scan(report.next_request, ALICE))
        report.add(chunk)
        on_chunk(chunk)
    return report


def counts_of(row: dict[str, Any] | None) -> Counter[str]:
    return Counter({field: row[field] for field in FIELDS} if row else {})


def random_permission(rng: random.Random, keys: list[bytes]) -> RangePermission:
    start, end = sorted(rng.sample(keys, 2))
    return RangePermission(start, rng.choice([end, end, b"", b"\0"]), rng.choice([READ, WRITE, READWRITE]))


@pytest.mark.parametrize("seed", range(12))
def test_the_report_agrees_with_a_model(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng, model = random.Random(seed), Model()
    keys = sorted({*OBJECTS, *(bytes(rng.choices(b"//a0\0\xff", k=rng.randint(1, 5))) for _ in range(30))})
    monkeypatch.setattr(scanning, "RECENT_REVISIONS", RECENT_REVISIONS)
    for _ in range(25):
        for key in rng.choices(keys, k=10):
            model.write(key, None if rng.random() < 0.25 else bytes(rng.choice([0, 7, 300, 9000])))
        if rng.random() < 0.2:
            model.compact(rng.randint(model.compacted + 1, model.revision))
        prefix, limit = rng.choice([b"", rng.choice(keys)[: rng.randrange(24)]]), rng.choice([3, 100])
        permissions = rng.choice([None, [random_permission(rng, keys) for _ in range(rng.randrange(5))]])
        with monkeypatch.context() as patch:
            patch.setattr(scanning, "CHUNK_ROWS", rng.choice([1, 3, 20, 1000]))
            patch.setattr(reporting, "MAX_ROWS", limit)
            if permissions is not None:
                patch.setattr(model.etcd.machine.auth, "state", auth_state(permissions))
            report = scan(model.etcd, UsageReport(prefix)).as_json(limit)
        tables = model.tables(prefix, permissions)
        assert counts_of(report["total"]) == sum(tables["prefixes"].values(), Counter())
        for name, table in tables.items():
            ranked = sorted(table.items(), key=lambda row: (-row[1]["live_bytes"] - row[1]["history_bytes"], row[0]))
            assert [(bytes.fromhex(row["name_hex"]), counts_of(row)) for row in report[name]["rows"]] == ranked[:limit]
            assert counts_of(report[name]["others"]) == sum((counts for _, counts in ranked[limit:]), Counter())


@pytest.mark.parametrize("seed", range(5))
def test_each_key_counts_once_despite_updates_and_compactions(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng, model, keys = random.Random(seed), Model(), [b"key%d" % number for number in range(10)]
    for key in keys * 5:
        model.write(key, b"value")

    def interfere(chunk: ScanUsageResponse) -> None:
        model.write(rng.choice([rng.choice(keys), chunk.cursor.key or keys[0]]), b"value")
        if rng.random() < 0.15:
            model.compact(model.revision)

    monkeypatch.setattr(scanning, "CHUNK_ROWS", 2)
    rows = scan(model.etcd, UsageReport(), interfere).as_json(100)["prefixes"]["rows"]
    assert [(row["keys"], row["live_bytes"]) for row in rows] == [(1, 9)] * 10


def test_no_cursor_reveals_an_unreadable_key(monkeypatch: pytest.MonkeyPatch) -> None:
    etcd = SingleEtcd()
    etcd.txn(success=[op_put(key) for key in (b"a-hidden", b"b1", b"b2", b"c-hidden")])
    monkeypatch.setattr(scanning, "CHUNK_ROWS", 1)
    monkeypatch.setattr(etcd.machine.auth, "state", auth_state([RangePermission(b"b", b"c", READ)]))
    for key in (b"", b"a-hidden", b"b2", b"c-hidden"):
        request = ScanUsageRequest(cursor=UsageCursor(key=key, row_id=-(2**63), recent_after_revision=2**63 - 1))
        response = asyncio.run(UsageScanner(etcd.replica, etcd.machine).scan(request, ALICE))
        assert response.is_restricted
        assert b"hidden" not in response.SerializeToString()


@pytest.mark.parametrize("before", [AuthState(revision=2), auth_state([RangePermission(b"k", b"", READ)])])
def test_a_chunk_is_refused_if_permissions_change_meanwhile(before: AuthState, monkeypatch: pytest.MonkeyPatch) -> None:
    etcd = SingleEtcd()
    monkeypatch.setattr(etcd.machine.auth, "committed_state", AsyncMock(side_effect=[before, auth_state([], 2)]))
    with pytest.raises(AuthOldRevision):
        scan(etcd, UsageReport())


@pytest.mark.parametrize("separator", ":-_.|")
@pytest.mark.parametrize("chunk_rows", [1, 1000])
def test_keys_are_grouped_at_other_separators(separator: str, chunk_rows: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scanning, "CHUNK_ROWS", chunk_rows)
    monkeypatch.setattr(reporting, "MAX_ROWS", 2)
    etcd, group = SingleEtcd(), f"session{separator}"
    etcd.put(b"/my-blobs/a", bytes(2000))
    for number in range(10):
        etcd.put(f"{group}{number}".encode(), bytes(300))
        etcd.put(f"{group}{number}/a".encode(), b"")  # lies between the keys of the group
    report = scan(etcd, UsageReport())
    rows = [(row["name"], row["keys"]) for row in report.as_json(2)["prefixes"]["rows"]]
    assert rows == [(group, 20 if separator == ":" else 10), ("/my-blobs/", 1)]
    assert f" {group}, " in report.describe_largest()
    assert scan(etcd, UsageReport(group.encode())).as_json(2)["prefixes"]["rows"][0]["name"] == f"{group}0"


def test_long_keys_make_chunks_short_and_are_grouped_by_their_beginning() -> None:
    etcd, chunks = SingleEtcd(), list[ScanUsageResponse]()
    for number in range(5):
        etcd.put(b"k" * scanning.CHUNK_KEY_BYTES + b"/%d" % number)
    (row,) = scan(etcd, UsageReport(), chunks.append).as_json(10)["prefixes"]["rows"]
    assert (row["name"], row["keys"], len(chunks)) == ("k" * scanning.MAX_PATH_BYTES, 5, 5)


@pytest.mark.parametrize(("path", "table"), [(b"%05d", "prefixes"), (b"/registry/pods/%05d/", "namespaces")])
def test_many_groups_need_bounded_memory(path: bytes, table: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reporting, "MAX_ROWS", 10)
    paths = [PathUsage(path=path % n, keys=1, live_bytes=9 if n in (7, 2500) else 1) for n in range(3000)]
    report, chunk = UsageReport(), ScanUsageResponse(paths=paths)
    tracemalloc.start()
    try:
        report.add(chunk)
        kept = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(True, reporting.__file__)])
    finally:
        tracemalloc.stop()
    assert sum(trace.size for trace in kept.traces) < 50_000
    ranking = report.as_json(2)[table]
    assert [row["name"] for row in ranking["rows"]] == ["00007", "02500"]
    assert (ranking["others"]["keys"], ranking["exact"]) == (2998, table == "prefixes")
    assert "00007" in report.describe_largest()


def test_the_status_page_refuses_reports_beyond_its_queue() -> None:
    async def respond(_route: object, _call: object, request: ScanUsageRequest) -> ScanUsageResponse:
        await asyncio.sleep(0)
        return ScanUsageResponse(cursor=None if request.cursor.key else UsageCursor(key=b"k"))

    async def request_reports() -> None:
        browser = TableBrowser(MagicMock(dispatcher=MagicMock(run=respond)))
        report = partial(browser.report_usage, CallContext(), {})
        responses = await asyncio.gather(*(pages._json_or_error(report) for _ in range(MAX_PENDING_REPORTS + 3)))
        assert [response.status for response in responses] == [200] * MAX_PENDING_REPORTS + [429] * 3
        assert await browser.report_usage(CallContext(), {})

    asyncio.run(request_reports())

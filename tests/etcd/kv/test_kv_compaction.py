"""Compaction: which revisions become unreadable, which rows are kept, and when it runs."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from dqlite_py import errors
from dqlite_py.etcd.kv import compaction, compactor, superseded
from dqlite_py.etcd.kv.commands import CompactRowsRequest, KvCommand, KvCommandKind
from dqlite_py.etcd.kv.committed_reader import CommittedReader
from dqlite_py.etcd.kv.compactor import (
    AutoCompactor,
    CompactionPolicy,
    Compactor,
    PeriodicCompactionPolicy,
    RevisionCompactionPolicy,
)
from dqlite_py.etcd.kv.machine import EtcdStateMachine
from dqlite_py.etcd.kv.range_pins import PIN_TTL_S, RevisionPin
from dqlite_py.pb import rpc_pb2 as rpc
from tests.kit.fakes.single_etcd import ALL, SingleEtcd, op_delete, op_put
from tests.kit.simulation.loop import run_virtual


@pytest.fixture
def etcd() -> SingleEtcd:
    """Return a store in which a is put at 2 and 3, b put at 4 and deleted at 5, and c put at 6."""
    etcd = SingleEtcd()
    etcd.put(b"a", b"1")
    etcd.put(b"a", b"2")
    etcd.put(b"b")
    etcd.delete(b"b")
    etcd.put(b"c")
    return etcd


def test_a_compact_revision_must_be_new_and_not_in_the_future(etcd: SingleEtcd) -> None:
    with pytest.raises(errors.FutureRevision):
        etcd.compact(7)
    assert etcd.compact(6).header.revision == 6
    with pytest.raises(errors.Compacted):
        etcd.compact(6)


def test_a_fresh_store_can_be_compacted_at_zero_once() -> None:
    etcd = SingleEtcd()
    etcd.compact(0)
    with pytest.raises(errors.Compacted):
        etcd.compact(0)


def test_rows_stay_until_the_second_phase(etcd: SingleEtcd) -> None:
    before = etcd.stored_revisions()
    etcd.compact(6)
    assert etcd.stored_revisions() == before
    etcd.step(6)
    assert etcd.stored_revisions() == [(3, b"a", False), (6, b"c", False)]


def test_steps_require_a_committed_compact_revision(etcd: SingleEtcd) -> None:
    with pytest.raises(errors.FutureRevision):
        etcd.step(3)


def test_the_newest_row_of_each_key_is_kept_but_a_tombstone_only_at_the_compact_revision(etcd: SingleEtcd) -> None:
    etcd.compact_fully(4)
    kept = [(3, b"a", False), (4, b"b", False), (5, b"b", True), (6, b"c", False)]
    assert etcd.stored_revisions() == kept
    etcd.compact_fully(5)
    assert etcd.stored_revisions() == [kept[0], *kept[2:]]
    etcd.compact_fully(6)
    assert etcd.stored_revisions() == [kept[0], kept[3]]
    assert etcd.keys(**ALL) == [b"a", b"c"]


@pytest.mark.parametrize("rows_left", ["id < 0", "key = x'61'"])
def test_the_revision_does_not_depend_on_rows_that_compaction_may_delete(rows_left: str) -> None:
    etcd = SingleEtcd()
    etcd.put(b"a")
    etcd.put(b"b")
    etcd.delete(b"b")
    etcd.compact_fully(4)
    etcd.replica.session.execute(f"DELETE FROM revisions WHERE NOT ({rows_left})")
    restarted = EtcdStateMachine()
    restarted.open(etcd.replica.session)
    assert restarted.capture_savepoint_state()[0] == 4
    restarted.reload_state(etcd.replica.session)
    assert (restarted.revision, restarted.compact_revision, restarted.finished_compact_revision) == (4, 4, 4)


@pytest.mark.parametrize("rows", [1, 2, 3, 100])
def test_the_step_size_does_not_affect_the_result(etcd: SingleEtcd, monkeypatch: pytest.MonkeyPatch, rows: int) -> None:
    monkeypatch.setattr(compaction, "MIN_STEP_ROWS", rows)
    etcd.compact(3)
    etcd.step(3)
    # A later compaction overtakes the unfinished one.
    etcd.compact_fully(6)
    assert etcd.stored_revisions() == [(3, b"a", False), (6, b"c", False)]


def test_a_step_deletes_a_bounded_number_of_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compaction, "MIN_STEP_ROWS", 20)
    etcd = SingleEtcd()
    for number in range(compaction.MIN_STEP_ROWS + 10):
        etcd.put(b"k", b"%d" % number)
    etcd.compact(etcd.machine.revision)
    total = len(etcd.stored_revisions())
    etcd.step(etcd.machine.revision)
    assert total - len(etcd.stored_revisions()) <= 2 * compaction.MIN_STEP_ROWS
    assert etcd.machine.finished_compact_revision == -1
    etcd.step(etcd.machine.revision)
    assert len(etcd.stored_revisions()) == 1
    assert etcd.machine.finished_compact_revision == etcd.machine.revision


def test_a_step_takes_fewer_rows_with_long_values(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compaction, "MAX_STEP_BYTES", 1000)
    etcd = SingleEtcd()
    for _ in range(10):
        etcd.put(b"k", bytes(500))
    last = etcd.machine.revision
    etcd.compact(last)
    left = []
    while etcd.machine.finished_compact_revision < last:
        etcd.step(last)
        left.append(len(etcd.stored_revisions()))
    assert left == [8, 6, 4, 2, 1]


@pytest.mark.parametrize("seed", range(6))
def test_the_index_scan_deletes_the_same_rows_as_cursor_steps(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compaction, "MIN_STEP_ROWS", 1 + 3 * seed)
    monkeypatch.setattr(compactor, "MAX_STEP_PAGES", 1 + 2 * seed)
    for name, value in (
        ("_INDEX_ENTRIES_PER_READ", 1 + 5 * seed),
        ("MAX_IDS_PER_PASS", 10 + 9 * seed),
        ("_IDS_PER_SORT", 4 + seed),
        ("_SAMPLE_STRIDE", 1 + seed % 2),
    ):
        monkeypatch.setattr(superseded, name, value)
    rng = random.Random(seed)
    etcd, twin = SingleEtcd(), SingleEtcd()
    looked_for = set()
    for keys in (90, 2, 90, 90, 3):  # how many of the 90 keys change
        for number in rng.sample(range(90), keys):
            deletes = rng.random() < 0.2
            for one in (etcd, twin):
                one.delete(b"%d" % number) if deletes else one.put(b"%d" % number)
        revision = etcd.machine.revision - rng.randrange(2)
        twin.compact_fully(revision)
        first = len(etcd.replica.written)
        run_virtual(partial(run_compactor, etcd, revision))
        kinds = {one.kind for one in etcd.replica.written[first:]}
        looked_for.add((keys, KvCommandKind.COMPACT_ROWS in kinds))
        assert etcd.stored_revisions() == twin.stored_revisions()
    assert looked_for >= {(90, True), (2, False), (3, False)}


@pytest.mark.parametrize("seed", range(8))
def test_a_new_leader_deletes_the_rows_that_an_index_scan_left(seed: int) -> None:
    rng = random.Random(seed)
    etcd, twin = SingleEtcd(), SingleEtcd()
    for _ in range(3):
        for _ in range(40):
            key, deletes = b"%d" % rng.randrange(12), rng.random() < 0.3
            for one in (etcd, twin):
                one.delete(key) if deletes else one.put(key)
        revision = etcd.machine.revision - rng.randrange(3)
        twin.compact_fully(revision)
        etcd.compact(revision)
        found = asyncio.run(superseded_batches(etcd, revision))
        for ids in found[: rng.randrange(len(found) + 1)]:
            rows = CompactRowsRequest(revision, ids, is_final=False)
            etcd.replica.write_batch([KvCommand(KvCommandKind.COMPACT_ROWS, rows)])
        etcd.replica.gain_leadership()
        while etcd.machine.finished_compact_revision < revision:
            etcd.step(revision)
        assert etcd.stored_revisions() == twin.stored_revisions()


async def superseded_batches(etcd: SingleEtcd, revision: int, pages: int = 3) -> list[Sequence[int]]:
    reader = CommittedReader(etcd.replica, etcd.machine)
    return [ids async for ids in superseded.superseded_row_batches(reader, revision, pages, 1 << 20)]


@pytest.mark.parametrize(("hot", "most_steps"), [(0, 40), (10, 200)])
def test_rows_of_one_step_share_their_pages(tmp_path: Path, hot: int, most_steps: int) -> None:
    etcd, rng, wal = SingleEtcd(str(tmp_path / "db")), random.Random(7), tmp_path / "db-wal"
    for pragma in "journal_mode=WAL", "synchronous=OFF", "wal_autocheckpoint=0":
        etcd.replica.session.execute(f"PRAGMA {pragma}").fetchall()
    for _ in range(2):
        keys = [b"%08d" % number for number in rng.sample(range(3000), 3000)]
        for at in range(0, 3000, 100):
            puts = (rpc.PutRequest(key=key, value=bytes(256)) for key in keys[at : at + 100])
            etcd.txn(success=[rpc.RequestOp(request_put=put) for put in puts])
        for _ in range(100):
            puts = (rpc.PutRequest(key=b"hot%d" % number, value=b"x") for number in range(hot))
            etcd.txn(success=[rpc.RequestOp(request_put=put) for put in puts])
    revision = etcd.machine.revision
    etcd.compact(revision)
    pages = []
    for ids in asyncio.run(superseded_batches(etcd, revision, pages=40)):
        before = wal.stat().st_size
        rows = CompactRowsRequest(revision, ids, is_final=False)
        etcd.replica.write_batch([KvCommand(KvCommandKind.COMPACT_ROWS, rows)])
        pages.append((wal.stat().st_size - before) // 4096)
    left = etcd.stored_revisions()
    etcd.replica.session.close()
    assert len(left) == 3000 + hot
    assert max(pages) < 60
    assert len(pages) < most_steps, "the first: 50 of neighbours by id alone"


async def run_compactor(etcd: SingleEtcd, revision: int) -> None:
    async with asyncio.TaskGroup() as group:
        running = group.create_task(Compactor(etcd.replica, etcd.machine).run())
        await etcd.kv.compact(rpc.CompactionRequest(revision=revision, physical=True))
        running.cancel()


@pytest.mark.parametrize("error", [errors.RequestTimeout, errors.TooManyRequests])
@pytest.mark.parametrize("look", [(compactor, "is_index_scan_cheaper"), (superseded, "_scan_index")])
def test_rows_are_deleted_even_if_the_index_scan_fails(
    etcd: SingleEtcd, monkeypatch: pytest.MonkeyPatch, error: type[errors.DqliteError], look: Any
) -> None:
    def fail(*_: object) -> bool:
        raise error

    monkeypatch.setattr(*look, fail)
    run_virtual(partial(run_compactor, etcd, 6))
    assert len(etcd.stored_revisions()) == 2


def test_the_index_is_scanned_only_if_many_rows_have_changed() -> None:
    etcd = SingleEtcd()
    put = partial(put_and_compact, etcd)
    assert put([b"a%d" % key for key in range(100)]) is False  # nothing has changed since
    assert put([b"a0", b"a1"], compacts=False) is False
    assert put([b"a%d" % key for key in range(100)], compacts=False) is True


def put_and_compact(etcd: SingleEtcd, keys: list[bytes], *, compacts: bool = True) -> bool:
    """Put some keys and compact; return whether the next compaction would scan the index."""
    for key in keys:
        run_virtual(partial(etcd.kv.put, rpc.PutRequest(key=key, value=b"x")))
    if compacts:
        run_virtual(partial(run_compactor, etcd, len(keys) + 1))
    return compaction.is_index_scan_cheaper(etcd.replica.session)


def test_long_values_are_deleted_a_few_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compactor, "MAX_STEP_BYTES", 1000)
    etcd = SingleEtcd()
    for _ in range(10):
        etcd.put(b"k", bytes(500))
    run_virtual(partial(run_compactor, etcd, etcd.machine.revision))
    rows = [one.request.row_ids for one in etcd.replica.written if one.kind is KvCommandKind.COMPACT_ROWS]
    assert max(map(len, rows)) == 2
    assert len(etcd.stored_revisions()) == 1


@pytest.mark.parametrize("scans_index", [False, True])
def test_steps_grow_only_while_clients_write_faster_than_small_steps_delete(
    monkeypatch: pytest.MonkeyPatch, scans_index: bool
) -> None:
    monkeypatch.setattr(compaction, "MAX_STEP_BYTES", 1000)
    monkeypatch.setattr(compactor, "MAX_STEP_BYTES", 1000)
    monkeypatch.setattr(compaction, "_REVISIONS_PER_LOAD_FACTOR", 3)
    monkeypatch.setattr(compactor, "is_index_scan_cheaper", lambda _: scans_index)

    def most_rows_per_step(puts_per_step: int) -> int:
        etcd, deleted = SingleEtcd(), list[int]()
        for _ in range(33):
            etcd.put(b"k", bytes(500))
        write_batch = etcd.replica.write_batch

        def write_beside_clients(batch: Sequence[KvCommand]) -> list[Any]:
            before = len(etcd.stored_revisions())
            results = write_batch(batch)
            deleted.append(before - len(etcd.stored_revisions()))
            write_batch([KvCommand(KvCommandKind.PUT, rpc.PutRequest(key=b"other"))] * puts_per_step)
            return results

        monkeypatch.setattr(etcd.replica, "write_batch", write_beside_clients)
        run_virtual(partial(run_compactor, etcd, etcd.machine.revision))
        assert sum(deleted) == 32
        return max(deleted)

    assert most_rows_per_step(1) == 2
    assert most_rows_per_step(20) == 2 * compaction.MAX_LOAD_FACTOR


def test_a_deleted_key_stays_deleted_when_a_step_fails_and_the_leader_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compactor, "MAX_STEP_PAGES", 1)
    etcd = SingleEtcd()
    etcd.put(b"gone")
    etcd.put(b"kept")
    etcd.compact_fully(3)
    etcd.delete(b"gone")
    last = etcd.put(b"kept").header.revision
    write, failed = etcd.replica.write, list[KvCommand]()

    async def fail_once(command: KvCommand) -> Any:
        if command.kind is KvCommandKind.COMPACT_ROWS and not failed:
            failed.append(command)
            raise errors.RequestTimeout
        return await write(command)

    async def main() -> None:
        await etcd.kv.compact(rpc.CompactionRequest(revision=last))
        async with asyncio.TaskGroup() as group:
            running = group.create_task(Compactor(etcd.replica, etcd.machine).run())
            await asyncio.sleep(0.5)
            etcd.replica.lose_leadership()
            await asyncio.sleep(5)
            running.cancel()

    monkeypatch.setattr(etcd.replica, "write", fail_once)
    run_virtual(main)
    assert failed
    assert etcd.machine.finished_compact_revision < last
    assert etcd.keys(**ALL) == [b"kept"]
    etcd.replica.gain_leadership()
    while etcd.machine.finished_compact_revision < last:
        etcd.step(last)
    assert etcd.stored_revisions() == [(last, b"kept", False)]


def test_physical_compaction_returns_after_the_rows_are_deleted(etcd: SingleEtcd) -> None:
    async def main() -> None:
        compactor = Compactor(etcd.replica, etcd.machine)
        request = rpc.CompactionRequest(revision=6, physical=True)
        waiting = asyncio.ensure_future(etcd.kv.compact(request))
        await asyncio.sleep(1)
        assert not waiting.done()
        async with asyncio.TaskGroup() as group:
            running = group.create_task(compactor.run())
            await waiting
            running.cancel()
        assert len(etcd.stored_revisions()) == 2

    run_virtual(main)


def test_a_new_leader_finishes_an_interrupted_compaction(etcd: SingleEtcd, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compactor, "MAX_STEP_PAGES", 1)

    async def main() -> None:
        compactor = Compactor(etcd.replica, etcd.machine)
        await etcd.kv.compact(rpc.CompactionRequest(revision=6))
        async with asyncio.TaskGroup() as group:
            running = group.create_task(compactor.run())
            await asyncio.sleep(0)
            await asyncio.sleep(0)
            etcd.replica.lose_leadership()
            await asyncio.sleep(5)
            assert etcd.machine.finished_compact_revision < 6
            etcd.replica.gain_leadership()
            await asyncio.sleep(5)
            running.cancel()
        assert etcd.machine.finished_compact_revision == 6
        steps = [command for command in etcd.replica.written if command.is_maintenance_step]
        assert len(steps) >= 3

    run_virtual(main)


@pytest.mark.parametrize(
    ("silent", "ended", "gone_s"),
    [(False, False, compactor.MAX_PIN_WAIT_S), (True, False, 20 + PIN_TTL_S), (False, True, 20)],
)
def test_a_pin_delays_deletion_for_a_limited_time(etcd: SingleEtcd, silent: bool, ended: bool, gone_s: float) -> None:
    """After 20 s the pin either expires unrenewed, is released, or keeps being renewed."""

    async def main() -> None:
        loop = asyncio.get_running_loop()
        before, began_s = etcd.stored_revisions(), loop.time()
        running, other = RevisionPin(etcd.replica), RevisionPin(etcd.replica)
        await other.renew(5)
        await running.renew(5)
        await other.release()
        await etcd.kv.compact(rpc.CompactionRequest(revision=6))
        async with asyncio.TaskGroup() as group:
            compacting = group.create_task(Compactor(etcd.replica, etcd.machine).run())
            while etcd.machine.finished_compact_revision < 6:
                passed_s = loop.time() - began_s
                assert etcd.stored_revisions() == before
                assert passed_s < gone_s + 3
                if passed_s < 20 or not (silent or ended):
                    await running.renew(5)
                elif ended:
                    await running.release()
                await asyncio.sleep(1)
            assert loop.time() - began_s > gone_s - 3
            compacting.cancel()

    run_virtual(main)


def test_a_pin_of_a_retained_revision_does_not_delay_compaction(etcd: SingleEtcd) -> None:
    async def main() -> None:
        await RevisionPin(etcd.replica).renew(6)
        await etcd.kv.compact(rpc.CompactionRequest(revision=6))
        async with asyncio.TaskGroup() as group:
            compacting = group.create_task(Compactor(etcd.replica, etcd.machine).run())
            await asyncio.sleep(1)
            assert etcd.machine.finished_compact_revision == 6
            compacting.cancel()

    run_virtual(main)


def test_a_pin_does_not_wait_for_a_leader() -> None:
    async def call_leader(*_: object) -> bytes:
        raise AssertionError("nobody leads")

    without: Any = SimpleNamespace(leader_id=0, member_id=1, call_leader=call_leader)

    async def main() -> None:
        running = RevisionPin(without)
        await running.renew(5)
        await running.release()
        without.leader_id = 2
        with pytest.raises(AssertionError):
            await running.release()

    run_virtual(main)


# --- tombstones at the compact revision are deleted by the next compaction ------------------------
def test_tombstones_of_a_large_deletion_are_deleted_by_the_next_compaction(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compaction, "MIN_STEP_ROWS", 10)
    etcd = SingleEtcd()
    for number in range(35):
        etcd.put(b"k%d" % number)
    deleted = etcd.delete(**ALL).header.revision
    etcd.compact_fully(deleted)
    assert len(etcd.stored_revisions()) == 35  # for watchers that start there
    last = etcd.put(b"other").header.revision
    etcd.compact_fully(last)
    assert etcd.stored_revisions() == [(last, b"other", False)]


def test_tombstones_are_also_deleted_by_a_compaction_that_overtakes_another(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compaction, "MIN_STEP_ROWS", 10)
    etcd = SingleEtcd()
    for number in range(35):
        etcd.put(b"k%d" % number)
    deleted = etcd.delete(**ALL).header.revision
    etcd.compact(deleted)
    for _ in range(5):  # in the middle of the tombstones
        etcd.step(deleted)
    last = etcd.put(b"other").header.revision
    etcd.compact_fully(last)
    assert etcd.stored_revisions() == [(last, b"other", False)]


def test_a_delete_and_a_put_in_the_compact_revision_both_remain_watchable() -> None:
    etcd = SingleEtcd()
    etcd.put(b"a", b"1")
    etcd.txn(success=[op_delete(b"a", b"\0"), op_put(b"a", b"2")])
    before = [row for row in etcd.stored_revisions() if row[0] == 3]
    assert before == [(3, b"a", True), (3, b"a", False)]
    etcd.compact_fully(3)
    assert etcd.stored_revisions() == before
    etcd.put(b"b")
    etcd.compact_fully(4)
    assert etcd.stored_revisions() == [(3, b"a", False), (4, b"b", False)]


# --- auto-compaction runs when etcd's would, and only on the leader -------------------------------
MINUTE_S, HOUR_S = 60.0, 3600.0


class GrowingStore:
    """A store that gains one revision every ``step_s``, with an auto-compactor."""

    def __init__(self, policy: Callable[[float], CompactionPolicy], step_s: float = 60.0) -> None:
        self.etcd = SingleEtcd()
        self.policy = policy
        self.step_s = step_s
        self.seen: list[tuple[float, int]] = []  # (time, compact revision)
        self.etcd.machine.subscribe_compaction(self._compacted)

    def _compacted(self) -> None:
        revision = self.etcd.machine.compact_revision
        if not self.seen or self.seen[-1][1] != revision:
            self.seen.append((asyncio.get_running_loop().time(), revision))

    def run(self, until_s: float, meanwhile: Callable[[float], None] = lambda _now_s: None) -> None:
        """Advance virtual time, calling ``meanwhile`` before each put."""

        async def main() -> None:
            loop = asyncio.get_running_loop()
            etcd = self.etcd
            compactor = AutoCompactor(etcd.replica, etcd.machine, self.policy(loop.time()), loop.time)
            running = asyncio.ensure_future(compactor.run())
            await asyncio.sleep(self.step_s / 2)  # never at the moment of a sample
            while loop.time() < until_s:
                meanwhile(loop.time())
                if etcd.replica.is_leader:
                    await etcd.kv.put(rpc.PutRequest(key=b"k"))
                await asyncio.sleep(self.step_s)
            running.cancel()

        run_virtual(main, limit_s=None)


def periodic(period_s: float) -> Callable[[float], CompactionPolicy]:
    return lambda now_s: PeriodicCompactionPolicy(period_s, now_s)


def revisions(count: int) -> Callable[[float], CompactionPolicy]:
    return lambda _now_s: RevisionCompactionPolicy(count)


@pytest.mark.parametrize(
    ("period_s", "interval_s", "looks"),
    [(1e-9, 0.01, 1), (10.0, 1.0, 11), (HOUR_S, 360.0, 11), (2 * HOUR_S, 360.0, 21), (24 * HOUR_S, 360.0, 241)],
)
def test_the_revision_is_sampled_ten_times_per_period_or_hour(period_s: float, interval_s: float, looks: int) -> None:
    policy = PeriodicCompactionPolicy(period_s, 0.0)
    assert policy.interval_s == interval_s
    for revision in range(500):
        policy.sample_revision(revision)
    # The oldest sample kept is a little older than a period.
    assert policy.target_revision(500, period_s) == 500 - looks


def test_a_period_of_minutes_is_compacted_each_period() -> None:
    world = GrowingStore(periodic(10 * MINUTE_S))
    world.run(45 * MINUTE_S)
    # A put each minute. The oldest sample, once there are enough, is eleven minutes old (etcd).
    assert world.seen == [(600.0, 1), (1200.0, 10), (1800.0, 20), (2400.0, 30)]


def test_a_period_of_hours_waits_one_full_period_and_then_compacts_hourly() -> None:
    world = GrowingStore(periodic(3 * HOUR_S), step_s=10 * MINUTE_S)
    world.run(6.5 * HOUR_S)
    hours = [now_s / HOUR_S for now_s, _ in world.seen]
    assert hours == [3.0, 4.0, 5.0, 6.0]
    # Six puts an hour: what is kept is the history of a little more than three hours.
    assert [revision for _, revision in world.seen] == [1, 6, 12, 18]


def test_an_idle_store_is_not_compacted_again() -> None:
    world = GrowingStore(periodic(10 * MINUTE_S), step_s=HOUR_S * 10)
    world.run(HOUR_S * 8)
    assert [revision for _, revision in world.seen] == [1, 2]


def test_the_newest_revisions_are_kept() -> None:
    world = GrowingStore(revisions(4), step_s=MINUTE_S)
    world.run(21 * MINUTE_S)
    assert world.seen == [(300.0, 2), (600.0, 7), (900.0, 12), (1200.0, 17)]


def test_a_follower_samples_revisions_and_compacts_once_it_leads() -> None:
    world = GrowingStore(periodic(10 * MINUTE_S))
    etcd = world.etcd

    def lead_late(now_s: float) -> None:
        if now_s < 15 * MINUTE_S:
            # Another member is the leader, and its revisions are applied here.
            etcd.replica.is_leader = False
            etcd.replica.write_batch([KvCommand(KvCommandKind.PUT, rpc.PutRequest(key=b"k"))])
        else:
            etcd.replica.is_leader = True

    world.run(18 * MINUTE_S, lead_late)
    # The compaction is ten minutes overdue, so it runs immediately, at the revision of ten minutes
    # ago.
    assert world.seen[0] == (16 * MINUTE_S, 6)


def test_a_failed_compaction_is_retried_after_the_next_interval() -> None:
    world = GrowingStore(periodic(10 * MINUTE_S))
    replica = world.etcd.replica

    def fail_for_a_while(now_s: float) -> None:
        replica.fail_writes = None

    async def main() -> None:
        loop = asyncio.get_running_loop()
        policy = PeriodicCompactionPolicy(10 * MINUTE_S, loop.time())
        compactor = AutoCompactor(replica, world.etcd.machine, policy, loop.time)
        running = asyncio.ensure_future(compactor.run())
        replica.fail_writes = errors.RequestTimeout()
        await asyncio.sleep(10.5 * MINUTE_S)
        fail_for_a_while(loop.time())
        assert world.seen == []
        await asyncio.sleep(MINUTE_S)
        running.cancel()

    run_virtual(main)
    assert world.seen == [(11 * MINUTE_S, 1)]


def test_a_compaction_by_a_client_counts_for_the_policy() -> None:
    world = GrowingStore(revisions(2), step_s=MINUTE_S)

    def faster(now_s: float) -> None:
        if now_s == 4.5 * MINUTE_S:
            world.etcd.replica.write_batch([KvCommand(KvCommandKind.COMPACT, rpc.CompactionRequest(revision=5))])

    world.run(11 * MINUTE_S, faster)
    assert [revision for _, revision in world.seen] == [5, 9]

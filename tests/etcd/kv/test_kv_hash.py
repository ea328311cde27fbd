"""HashKV returns the values that etcd 3.5.1 returned for the same requests."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from itertools import product
from typing import Any

import pytest

from dqlite_py import errors
from dqlite_py.etcd.kv import bulk_encoding, hashkv, store
from dqlite_py.etcd.kv.commands import KvCommand, KvCommandKind
from dqlite_py.etcd.kv.compactor import Compactor
from dqlite_py.etcd.kv.hashkv import CorruptionChecker
from dqlite_py.lib.loop.client_context import CURRENT_CLIENT
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.replica.contract import Member
from tests.kit.fakes.single_etcd import ALL, SingleEtcd, op_delete, op_put
from tests.kit.simulation.loop import run_virtual


@pytest.fixture
def etcd() -> SingleEtcd:
    etcd = SingleEtcd()
    etcd.grant(7, 600)
    return etcd


def fill(etcd: SingleEtcd) -> None:
    etcd.put(b"a", b"1")
    etcd.put(b"b", b"2")
    etcd.put(b"a", b"3")
    etcd.delete(b"a")
    etcd.put(b"c", b"4", lease=7)
    etcd.txn(success=[op_put(b"d"), op_put(b"e", b"\x00\xff")])


def test_an_empty_store(etcd: SingleEtcd) -> None:
    response = etcd.hash()
    assert (response.hash, response.compact_revision) == (1084519789, -1)
    assert (response.hash_revision, response.header.revision) == (1, 1)


@pytest.mark.parametrize(("revision", "figure"), [(0, 3021816502), (4, 2069675932), (5, 1346927904)])
def test_uncompacted_history(etcd: SingleEtcd, revision: int, figure: int) -> None:
    fill(etcd)
    response = etcd.hash(revision)
    assert response.hash == figure
    assert response.hash_revision == (revision or 7)
    assert response.header.revision == 7


@pytest.mark.parametrize("revision", [-1, -(2**63)])
def test_a_negative_revision_hashes_an_empty_history(etcd: SingleEtcd, revision: int) -> None:
    fill(etcd)
    response = etcd.hash(revision)
    assert (response.hash, response.header.revision) == (1084519789, 7)
    assert response.hash_revision == revision


@pytest.mark.parametrize("physically", [True, False])
def test_compacted_history_whether_or_not_its_rows_are_gone(etcd: SingleEtcd, physically: bool) -> None:
    fill(etcd)
    if physically:
        etcd.compact_fully(5)
    else:
        etcd.compact(5)
    assert etcd.hash().compact_revision == 5
    assert [etcd.hash(revision).hash for revision in (0, 6)] == [1914387855, 3387429999]
    etcd.put(b"b", b"9")
    assert [etcd.hash(revision).hash for revision in (0, 7)] == [1578053947, 1914387855]
    etcd.delete(**ALL)
    assert etcd.hash().hash == 2783801324


def test_compacted_and_future_revisions_are_refused(etcd: SingleEtcd) -> None:
    fill(etcd)
    etcd.compact(5)
    with pytest.raises(errors.Compacted):
        etcd.hash(4)
    with pytest.raises(errors.FutureRevision):
        etcd.hash(8)


def test_the_chunk_size_does_not_affect_the_hash(etcd: SingleEtcd, monkeypatch: pytest.MonkeyPatch) -> None:
    fill(etcd)
    whole = etcd.hash().hash
    for rows in (1, 2, 3, 7):
        monkeypatch.setattr("dqlite_py.etcd.kv.hashkv._CHUNK_ROWS", rows)
        assert etcd.hash().hash == whole


def test_a_compaction_between_chunks_applies_to_the_remaining_rows(
    etcd: SingleEtcd, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(etcd)
    monkeypatch.setattr("dqlite_py.etcd.kv.hashkv._CHUNK_ROWS", 2)
    read = etcd.replica.read_inline
    reads = 0

    def compact_before_the_second(query: Any) -> Any:
        nonlocal reads
        reads += 1
        if reads == 2:
            etcd.replica.write_batch([compact_to_five()])
            etcd.replica.write_batch([compact_to_five(step=True)])
        return read(query)

    etcd.replica.read_inline = compact_before_the_second
    assert etcd.hash().hash == 1914387855


@pytest.mark.parametrize("seed", range(25))
def test_compactions_between_chunks_do_not_affect_the_hash(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The result equals the hash of an identical store that was compacted beforehand."""
    monkeypatch.setattr("dqlite_py.etcd.kv.hashkv._CHUNK_ROWS", 1 + seed % 4)
    monkeypatch.setattr("dqlite_py.etcd.kv.compaction.MIN_STEP_ROWS", 3)
    rng = random.Random(seed)
    etcd, twin = SingleEtcd(), SingleEtcd()
    for _ in range(40):
        key, value, deletes = b"%d" % rng.randrange(6), rng.randbytes(3), rng.random() < 0.3
        for one in (etcd, twin):
            one.delete(key) if deletes else one.put(key, value)
    read, revision = etcd.replica.read_inline, etcd.machine.revision
    compacted = 0

    def compact_now_and_then(query: Any) -> Any:
        nonlocal compacted
        if rng.random() < 0.1 and compacted < revision:
            compacted = rng.randint(compacted + 1, revision)
            request = rpc.CompactionRequest(revision=compacted)
            etcd.replica.write_batch([KvCommand(KvCommandKind.COMPACT, request)])
        if compacted and rng.random() < 0.7:
            request = rpc.CompactionRequest(revision=compacted)
            etcd.replica.write_batch([KvCommand(KvCommandKind.COMPACT_STEP, request)])
        return read(query)

    etcd.replica.read_inline = compact_now_and_then
    found = etcd.hash()
    if found.compact_revision > 0:
        twin.compact_fully(found.compact_revision)
    assert found.hash == twin.hash(found.hash_revision).hash


def test_bulk_encoded_rows_give_the_same_hash(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every varint length of each number and size is covered, for both puts and deletes."""
    etcd = SingleEtcd()
    mains = [2, 127, 128, 16_383, 16_384, 65_535, 65_536, 1 << 21, 1 << 28, (1 << 40) - 1]
    leases = [0, 0, 7, -7, (1 << 63) - 1]
    insert = "INSERT INTO revisions(key, id, create_revision, version, lease, value)"
    for number, (main, size) in enumerate(product(mains, [0, 1, 127, 128, 15_000, 17_000])):
        key, sub = b"%03d" % number + b"k" * (size % 900), number if number % 7 else 70_000 + number
        lease, value = leases[number % len(leases)], b"v\0\xff" * (size // 3) + b"v" * (size % 3)
        row = (key, store.row_id(main, sub, 0), main // 2 + 1, main // 3 + 1, lease, value)
        list(etcd.replica.session.execute(f"{insert} VALUES(?, ?, ?, ?, ?, ?)", row))
        row = (key, store.row_id(main, sub + 1000, 1), 0, 0, 0, None)
        list(etcd.replica.session.execute(f"{insert} VALUES(?, ?, ?, ?, ?, ?)", row))
    etcd.machine.revision = mains[-1]
    found = []
    for together in (1, 2, 1000):
        monkeypatch.setattr("dqlite_py.etcd.kv.hashkv._BATCH_ROWS", together)
        found.append(etcd.hash().hash)
    monkeypatch.setattr("dqlite_py.etcd.kv.bulk_encoding.encode_rows_for_hash", lambda *_, **__: None)
    found.append(etcd.hash().hash)
    monkeypatch.setattr("dqlite_py.etcd.kv.hashkv._CHUNK_BYTES", 20_000)
    assert found == [etcd.hash().hash] * 4


@pytest.mark.parametrize("seed", range(8))
def test_both_ways_to_find_superseded_rows_give_the_same_hash(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """They are found from the changes since the compaction if few, otherwise row by row."""
    rng, etcd = random.Random(seed), SingleEtcd()

    def change() -> None:
        for _ in range(20):
            keys = rng.sample(b"abcdef", 3)
            ops = [op_put(b"%c" % keys[0]), op_put(b"%c" % keys[1]), op_delete(b"%c" % keys[2])]
            etcd.txn(success=rng.sample(ops, 2))

    change()
    etcd.compact_fully(etcd.machine.revision - seed % 2)
    change()
    found = set()
    for most in (0, 1000):
        monkeypatch.setattr("dqlite_py.etcd.kv.hashkv._MAX_SUPERSEDED_IDS", most)
        found.add(tuple(etcd.hash(etcd.machine.revision - back).hash for back in (0, 3, 9, 19)))
    assert len(found) == 1


def test_a_large_row_does_not_cause_a_scan_of_all_superseded_ids(monkeypatch: pytest.MonkeyPatch) -> None:
    class Ids(list[int]):
        def __contains__(self, _: object) -> bool:
            raise AssertionError("tens of thousands, for each row")

    found = hashkv._find_superseded
    monkeypatch.setattr(hashkv, "_find_superseded", lambda *args: Ids(found(*args) or ()))
    etcd = SingleEtcd()
    etcd.put(b"a", bytes(bulk_encoding.MAX_KEY_VALUE_BYTES))
    etcd.put(b"b")
    etcd.compact_fully(3)
    etcd.put(b"b")
    with_ids = etcd.hash().hash
    monkeypatch.setattr(hashkv, "_find_superseded", lambda *_: None)
    assert with_ids == etcd.hash().hash


def compact_to_five(*, step: bool = False) -> KvCommand:
    kind = KvCommandKind.COMPACT_STEP if step else KvCommandKind.COMPACT
    return KvCommand(kind, rpc.CompactionRequest(revision=5))


# --- at compacted revisions -----------------------------------------------------------------------
def compact(etcd: SingleEtcd, revision: int) -> None:
    """Compact as a leader does, until every row is deleted."""

    async def main() -> None:
        async with asyncio.TaskGroup() as group:
            running = group.create_task(Compactor(etcd.replica, etcd.machine).run())
            await etcd.kv.compact(rpc.CompactionRequest(revision=revision, physical=True))
            running.cancel()

    run_virtual(main)


def without_header(response: rpc.HashKVResponse) -> rpc.HashKVResponse:
    response.ClearField("header")
    return response


@pytest.mark.parametrize("seed", range(15))
def test_a_compact_revision_keeps_its_hash_from_before_the_compaction(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dqlite_py.etcd.kv.hashkv._CHUNK_ROWS", 1 + seed % 4)
    monkeypatch.setattr("dqlite_py.etcd.kv.compaction.MIN_STEP_ROWS", 3)
    rng = random.Random(seed)
    etcd = SingleEtcd()
    answers: dict[int, rpc.HashKVResponse] = {}
    compacted = 0
    for _ in range(14):
        for _ in range(rng.randrange(1, 12)):
            key = b"%d" % rng.randrange(6)
            etcd.delete(key) if rng.random() < 0.3 else etcd.put(key, rng.randbytes(3))
        if etcd.machine.revision == compacted:
            continue
        compacted = rng.randint(compacted + 1, etcd.machine.revision)
        answers[compacted] = without_header(etcd.hash(compacted))
        if rng.random() < 0.3:
            etcd.compact(compacted)  # no row has been deleted yet
            assert without_header(etcd.hash(compacted)) == answers[compacted]
            continue
        compact(etcd, compacted)
        assert etcd.hash(compacted).header.revision == etcd.machine.revision
        assert without_header(etcd.hash(compacted)) == answers[compacted]


def test_the_hashes_of_the_last_ten_compactions_are_kept() -> None:
    etcd = SingleEtcd()
    figures = {}
    for number in range(12):
        revision = etcd.put(b"k%d" % (number % 3), b"%d" % number).header.revision
        figures[revision] = etcd.hash(revision).hash
        compact(etcd, revision)
    oldest, older, *remembered = figures
    assert [etcd.hash(revision).hash for revision in remembered] == list(figures.values())[2:]
    for revision in (oldest, older):
        with pytest.raises(errors.Compacted):
            etcd.hash(revision)


def test_failing_to_store_the_hash_does_not_block_compaction(monkeypatch: pytest.MonkeyPatch) -> None:
    etcd = SingleEtcd()
    etcd.put(b"a", b"1")
    etcd.put(b"a", b"2")
    write = etcd.replica.write

    async def refuses_hashes(command: KvCommand) -> Any:
        if command.kind is KvCommandKind.COMPACT_HASH:
            raise errors.LeaderChanged
        return await write(command)

    monkeypatch.setattr(etcd.replica, "write", refuses_hashes)
    compact(etcd, etcd.machine.revision)
    assert etcd.machine.finished_compact_revision == etcd.machine.revision


# --- the corruption check distinguishes different data from lag -----------------------------------
FIRST, SECOND, THIRD = 0xA1, 0xB2, 0xC3


class ThreeStores:
    """Three connected stores with identical content, of which the first is the leader."""

    def __init__(self, interval_s: float = 0.0) -> None:
        self.stores = {member: SingleEtcd() for member in (FIRST, SECOND, THIRD)}
        self.unreachable: set[int] = set()
        self.checks = {}
        for member, etcd in self.stores.items():
            etcd.replica.member_id = member
            etcd.replica.differing_replicas = set()  # type: ignore[attr-defined]
            etcd.replica.members = self.members  # type: ignore[method-assign]
            etcd.replica.call_member = self.call  # type: ignore[method-assign]
            self.checks[member] = CorruptionChecker(
                etcd.replica, etcd.machine, interval_s=interval_s if member == FIRST else 0.0
            )

    def members(self) -> list[Member]:
        return [Member(member, "", (), (), False) for member in self.stores]

    async def call(self, member: int, method: str, payload: bytes, timeout_s: float) -> bytes:
        if member in self.unreachable:
            raise errors.PeerUnreachable
        handler: Callable[[bytes], Awaitable[bytes]] = self.stores[member].replica._calls[method]
        return await handler(payload)

    def everywhere(self, act: Callable[[SingleEtcd], object]) -> None:
        for etcd in self.stores.values():
            act(etcd)

    def fill(self) -> None:
        for number in range(5):
            self.everywhere(lambda etcd, n=number: etcd.put(b"k%d" % n, b"v"))  # type: ignore[misc]

    def damage(self, member: int) -> None:
        self.stores[member].replica.session.execute("UPDATE revisions SET value=x'77' WHERE key=CAST('k2' AS BLOB)")

    def compare(self) -> int:
        return run_virtual(self.checks[FIRST].compare_members)

    @property
    def alarms(self) -> frozenset[tuple[int, int]]:
        return self.stores[FIRST].machine.alarms


def test_equal_members_raise_no_alarm() -> None:
    trio = ThreeStores()
    trio.fill()
    assert trio.compare() == 0
    assert trio.alarms == frozenset()


@pytest.mark.parametrize("damaged", [SECOND, THIRD])
def test_a_changed_value_raises_the_alarm_for_its_member(damaged: int) -> None:
    trio = ThreeStores()
    trio.fill()
    trio.damage(damaged)
    assert trio.compare() == damaged
    assert trio.alarms == {(damaged, rpc.CORRUPT)}
    with pytest.raises(errors.CorruptCluster):
        trio.stores[FIRST].put(b"k")
    assert trio.compare() == damaged  # and the alarm is not raised twice
    assert len(trio.alarms) == 1


def test_a_lagging_or_unreachable_member_is_skipped() -> None:
    trio = ThreeStores()
    trio.fill()
    trio.damage(SECOND)
    trio.unreachable.add(SECOND)
    trio.stores[FIRST].put(b"not yet there", b"")
    assert trio.compare() == 0


def test_a_member_that_has_compacted_less_cannot_be_compared() -> None:
    trio = ThreeStores()
    trio.fill()
    trio.damage(SECOND)
    trio.stores[FIRST].compact(4)
    assert trio.compare() == 0
    trio.everywhere(lambda etcd: etcd.machine.compact_revision == 4 or etcd.compact(4))
    assert trio.compare() == SECOND


def test_a_follower_ahead_of_its_leader_raises_the_alarm() -> None:
    trio = ThreeStores()
    trio.fill()
    trio.stores[THIRD].put(b"out of nowhere")
    assert trio.compare() == THIRD


def test_a_follower_that_has_compacted_more_than_its_leader_raises_the_alarm() -> None:
    trio = ThreeStores()
    trio.fill()
    trio.stores[THIRD].compact(4)
    assert trio.compare() == THIRD


def test_members_are_compared_periodically_and_only_by_the_leader() -> None:
    trio = ThreeStores(interval_s=60.0)
    trio.fill()
    trio.damage(THIRD)
    replica = trio.stores[FIRST].replica

    async def main() -> None:
        running = asyncio.ensure_future(trio.checks[FIRST].run())
        replica.is_leader = False
        await asyncio.sleep(150.0)
        assert trio.alarms == frozenset()
        replica.is_leader = True
        await asyncio.sleep(60.0)
        assert trio.alarms == {(THIRD, rpc.CORRUPT)}
        running.cancel()

    run_virtual(main)


def test_a_failed_comparison_is_retried() -> None:
    trio = ThreeStores(interval_s=60.0)
    trio.fill()
    trio.damage(THIRD)
    replica = trio.stores[FIRST].replica

    async def main() -> None:
        running = asyncio.ensure_future(trio.checks[FIRST].run())
        replica.fail_barriers = errors.NoLeader()
        await asyncio.sleep(90.0)
        assert trio.alarms == frozenset()
        replica.fail_barriers = None
        await asyncio.sleep(60.0)
        assert trio.alarms == {(THIRD, rpc.CORRUPT)}
        running.cancel()

    run_virtual(main)


def test_without_an_interval_nothing_runs() -> None:
    run_virtual(ThreeStores().checks[FIRST].run)  # returns immediately


@pytest.mark.parametrize(("damaged", "differs"), [(FIRST, True), (SECOND, True), (None, False)])
def test_a_starting_member_compares_itself_with_its_peers(damaged: int | None, differs: bool) -> None:
    trio = ThreeStores()
    trio.fill()
    if damaged is not None:
        trio.damage(damaged)
    assert run_virtual(trio.checks[FIRST].differs_from_peers) is differs
    assert trio.alarms == frozenset()


def test_a_starting_member_waits_briefly_for_its_peers() -> None:
    trio = ThreeStores()
    trio.fill()
    trio.damage(SECOND)
    trio.unreachable |= {SECOND, THIRD}

    async def main() -> bool:
        asyncio.get_running_loop().call_later(1.0, trio.unreachable.clear)
        return await trio.checks[FIRST].differs_from_peers()

    assert run_virtual(main)
    trio.unreachable |= {SECOND, THIRD}
    assert not run_virtual(trio.checks[FIRST].differs_from_peers)


def test_a_comparison_is_scheduled_as_a_separate_client(monkeypatch: pytest.MonkeyPatch) -> None:
    trio = ThreeStores()
    callers = []
    for etcd in trio.stores.values():
        etcd.put(b"k")

        async def read(query: Callable[[Any], Any], etcd: SingleEtcd = etcd) -> Any:
            callers.append(CURRENT_CLIENT.get())
            return etcd.replica.read_inline(query)

        monkeypatch.setattr(etcd.replica, "read", read)
    assert asyncio.run(trio.checks[FIRST].compare_members()) == 0
    assert set(callers) == set(trio.checks.values())

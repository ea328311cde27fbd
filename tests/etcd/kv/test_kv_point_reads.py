"""Single-key reads of the same event loop iteration share one transaction."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from dqlite_py import errors
from dqlite_py.etcd.kv import committed_reader
from dqlite_py.etcd.kv.committed_reader import MAX_READS_PER_BATCH
from dqlite_py.lib.loop.client_context import CURRENT_CLIENT, ClientState
from dqlite_py.lib.loop.promise import Promise
from dqlite_py.pb import rpc_pb2 as rpc
from tests.kit.fakes.single_etcd import SingleEtcd


class TransactionCounter:
    """Counts the transactions of a store's point reads, and can make some of them fail."""

    def __init__(self, etcd: SingleEtcd, monkeypatch: pytest.MonkeyPatch) -> None:
        self.begun = 0
        self.errors: list[Exception] = []
        self._read_now = etcd.replica.read_inline
        monkeypatch.setattr(etcd.replica, "read_inline", self._counted)

    def _counted(self, query: Callable[[Any], Any]) -> Any:
        self.begun += 1
        if self.errors:
            raise self.errors.pop()
        return self._read_now(query)


@pytest.fixture
def etcd() -> SingleEtcd:
    return SingleEtcd()


@pytest.fixture
def counted(etcd: SingleEtcd, monkeypatch: pytest.MonkeyPatch) -> TransactionCounter:
    etcd.put(b"a", b"1")
    etcd.put(b"b", b"2")
    monkeypatch.setattr(committed_reader, "BATCH_TIME_SLICE_S", 60.0)  # however busy the machine is
    return TransactionCounter(etcd, monkeypatch)


def start_read(etcd: SingleEtcd, key: bytes, **fields: Any) -> Promise[rpc.RangeResponse]:
    answer = etcd.kv.range(rpc.RangeRequest(key=key, serializable=True, **fields))
    assert isinstance(answer, Promise)
    return answer


def values(responses: list[rpc.RangeResponse]) -> list[list[bytes]]:
    return [[one.value for one in response.kvs] for response in responses]


def test_reads_of_one_loop_iteration_share_one_transaction(etcd: SingleEtcd, counted: TransactionCounter) -> None:
    async def main() -> list[rpc.RangeResponse]:
        answers = [start_read(etcd, key) for key in (b"a", b"b", b"absent", b"a")]
        return [await answer for answer in answers]

    assert values(asyncio.run(main())) == [[b"1"], [b"2"], [], [b"1"]]
    assert counted.begun == 1


def test_a_single_read_runs_inline_until_reads_become_concurrent(etcd: SingleEtcd, counted: TransactionCounter) -> None:
    async def main() -> None:
        await start_read(etcd, b"a")
        for _ in range(2):
            assert start_read(etcd, b"a").done()
            await asyncio.sleep(0)
        first, *others = [start_read(etcd, b"b") for _ in range(3)]
        assert [first.done(), *(one.done() for one in others)] == [True, False, False]
        assert values([await one for one in others]) == [[b"2"], [b"2"]]
        last = start_read(etcd, b"a")
        assert not last.done(), "others may come with it again"
        await last

    asyncio.run(main())
    assert counted.begun == 6


def test_a_linearizable_read_begins_when_the_entry_that_it_waited_for_is_applied(
    etcd: SingleEtcd, counted: TransactionCounter, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        await start_read(etcd, b"a")  # a single read, so the next may run inline
        passed: Promise[None] = Promise()
        monkeypatch.setattr(etcd.replica, "read_barrier", lambda: passed)
        answer = etcd.kv.range(rpc.RangeRequest(key=b"a"))
        passed.set_result(None)  # while an entry is being applied
        assert isinstance(answer, Promise)
        assert not answer.done()
        assert values([await answer]) == [[b"1"]]

    asyncio.run(main())


def test_many_reads_do_not_monopolize_the_event_loop(etcd: SingleEtcd, counted: TransactionCounter) -> None:
    async def main() -> None:
        answers = [start_read(etcd, b"a") for _ in range(2 * MAX_READS_PER_BATCH + 1)]
        turns = 0
        while not answers[-1].done():
            await asyncio.sleep(0)
            turns += 1
        assert turns == 3
        assert all(answer.done() for answer in answers)

    asyncio.run(main())
    assert counted.begun == 3


@pytest.mark.parametrize("few", [0, 4])
def test_slow_reads_yield_the_event_loop(
    etcd: SingleEtcd, counted: TransactionCounter, monkeypatch: pytest.MonkeyPatch, few: int
) -> None:
    monkeypatch.setattr(committed_reader, "BATCH_TIME_SLICE_S", -1.0)  # each read exceeds the time slice
    monkeypatch.setattr(committed_reader, "SLOW_BATCH_MAX_READS", few)

    async def main() -> list[rpc.RangeResponse]:
        answers = [start_read(etcd, key) for key in (b"a", b"b", b"a")]
        while not answers[0].done():
            await asyncio.sleep(0)
        assert [one.done() and one.needs_retry for one in answers] == [False, few > 0, few > 0]
        return [await answer for answer in answers]

    assert values(asyncio.run(main())) == [[b"1"], [b"2"], [b"1"]]


def test_reads_of_a_slow_client_do_not_run_on_the_event_loop(etcd: SingleEtcd, counted: TransactionCounter) -> None:
    async def main() -> None:
        client = ClientState()
        CURRENT_CLIENT.set(client)
        early = start_read(etcd, b"a")
        client.reads_paused = True
        CURRENT_CLIENT.set(ClientState())
        other = start_read(etcd, b"b")
        assert values([await other]) == [[b"2"]]
        assert early.needs_retry

    asyncio.run(main())


def test_a_refused_read_does_not_affect_its_batch(etcd: SingleEtcd, counted: TransactionCounter) -> None:
    async def main() -> None:
        good, bad, other = (start_read(etcd, b"a"), start_read(etcd, b"a", revision=99), start_read(etcd, b"b"))
        with pytest.raises(errors.FutureRevision):
            await bad
        assert values([await good, await other]) == [[b"1"], [b"2"]]

    asyncio.run(main())
    assert counted.begun == 1


def test_a_cancelled_read_is_skipped(etcd: SingleEtcd, counted: TransactionCounter) -> None:
    async def main() -> None:
        gone, stays = start_read(etcd, b"a"), start_read(etcd, b"b")
        gone.cancel()
        assert values([await stays]) == [[b"2"]]
        assert gone.cancelled()

    asyncio.run(main())


def test_interrupted_reads_are_retried(etcd: SingleEtcd, counted: TransactionCounter) -> None:
    async def main() -> list[rpc.RangeResponse]:
        answers = [start_read(etcd, b"a"), start_read(etcd, b"b")]
        while not answers[0].done():
            await asyncio.sleep(0)
        assert all(answer.needs_retry for answer in answers)
        return [await answer for answer in answers]

    counted.errors = [errors.ReadInterrupted()]
    assert values(asyncio.run(main())) == [[b"1"], [b"2"]]


def test_a_database_error_fails_the_whole_batch(etcd: SingleEtcd, counted: TransactionCounter) -> None:
    async def main() -> None:
        for answer in [start_read(etcd, b"a"), start_read(etcd, b"b")]:
            with pytest.raises(errors.NoLeader):
                await answer

    counted.errors = [errors.NoLeader()]
    asyncio.run(main())
    assert counted.begun == 1


def test_a_read_sees_the_revision_committed_when_it_runs(etcd: SingleEtcd, counted: TransactionCounter) -> None:
    async def main() -> rpc.RangeResponse:
        answer = start_read(etcd, b"a")
        await etcd.kv.put(rpc.PutRequest(key=b"a", value=b"new"))
        return await answer

    response = asyncio.run(main())
    assert (values([response]), response.header.revision) == ([[b"new"]], etcd.kv.revision)


def test_queued_reads_are_retried_if_the_permissions_became_stale_meanwhile(
    etcd: SingleEtcd, counted: TransactionCounter, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        answer = start_read(etcd, b"a")
        monkeypatch.setattr(etcd.machine.auth, "fresh_state", None)
        while not answer.done():
            await asyncio.sleep(0)
        assert answer.needs_retry

    asyncio.run(main())
    assert counted.begun == 0


@pytest.mark.parametrize("range_end", [b"", b"z"])
def test_a_range_is_linearizable_by_default(etcd: SingleEtcd, counted: TransactionCounter, range_end: bytes) -> None:
    etcd.range(b"a", range_end, serializable=True)
    before = etcd.replica.barriers
    etcd.range(b"a", range_end)
    assert etcd.replica.barriers == before + 1

"""Counters for states of a replica that are too brief to observe from outside."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from dqlite_py.errors import RequestTimeout
from dqlite_py.raft import ConfState, Entry, EntryKind, Role, Snapshot
from dqlite_py.replica.apply.applier import EntryApplier
from dqlite_py.replica.copy.snapshot_receiver import SnapshotInstaller
from dqlite_py.replica.core.counters import ReplicaCounters
from dqlite_py.replica.core.limits import ReplicaLimits
from dqlite_py.replica.core.read_index import AppliedIndex, ReadBarrier
from tests.kit.simulation.loop import SimClock, run_virtual
from tests.replica.replica_env import partial_env


def test_an_unconfirmed_read_counts_as_retried_and_then_as_timed_out() -> None:
    async def scene() -> None:
        barrier = ReadBarrier(
            SimClock(asyncio.get_running_loop()),
            prefix=b"reader",
            timeout_s=2.0,
            max_waiting=100,
            begin=lambda _context: None,
            when_applied=lambda _index, _callback: None,
        )
        reading = barrier.wait()
        seen = set()
        for _ in range(30):
            await asyncio.sleep(0.1)
            barrier.check_timeouts()
            seen.add((barrier.retried_rounds, barrier.timed_out_reads))
        with pytest.raises(RequestTimeout):
            await reading
        assert {(0, 0), (1, 0)} <= seen
        assert barrier.timed_out_reads == 1

    run_virtual(scene)


def test_slow_applies_are_counted_and_logged() -> None:
    async def scene() -> None:
        events: list[tuple[str, dict[str, Any]]] = []
        counters, applied = ReplicaCounters(), AppliedIndex(4)

        async def slowly(_index: int) -> None:
            await asyncio.sleep(0.3)

        async def nothing() -> None:
            return None

        def report(event: str, fields: dict[str, Any]) -> None:
            events.append((event, fields))

        around: Any = SimpleNamespace(
            apply_conf_change=lambda _entry: None,
            persist_commit_index_retrying=slowly,
            finish_replay_if_done=nothing,
            has_replayed=False,
            stamper=SimpleNamespace(observe_committed=lambda _entries: None),
            react_to_role_change=lambda: None,
            report_applied=lambda _entries: None,
            wal_capacity=asyncio.Event(),
            lacks_space=False,
            discarded_for=None,
            role=Role.LEADER,
        )
        clock, limits = SimClock(asyncio.get_running_loop()), ReplicaLimits(slow_apply_s=0.2)
        env = partial_env(applied=applied, clock=clock, counters=counters, limits=limits, log_warning=report)
        applier = EntryApplier(env, around, around, around, around)
        applier.set_components(around, around, around)
        running = asyncio.ensure_future(applier.run())
        entry = Entry(term=1, index=5, kind=EntryKind.CONF_CHANGE, data=b"")
        applier.submit([entry])
        await applier.wait_idle()
        assert (counters.slow_applies, counters.apply_s.count, applied.index) == (1, 1, 5)
        assert events == [("applying log entries took too long", {"taken_s": 0.3, "index": 5, "entries": 1})]
        running.cancel()

    run_virtual(scene)


def test_a_snapshot_counts_as_installing_until_the_installation_ends() -> None:
    async def scene() -> None:
        counters, lock = ReplicaCounters(), asyncio.Lock()
        await lock.acquire()

        async def done(*_: Any) -> None:
            return None

        class Stop(Exception):
            """Ends the installation early."""

        def take(*_: object) -> None:
            raise Stop

        installer = SnapshotInstaller(
            partial_env(applied=AppliedIndex(1), counters=counters),
            SimpleNamespace(take_for_install=take),  # type: ignore[arg-type]
            SimpleNamespace(),  # type: ignore[arg-type]
            SimpleNamespace(lock=lock),  # type: ignore[arg-type]
            SimpleNamespace(wait_idle=done),  # type: ignore[arg-type]
            SimpleNamespace(),  # type: ignore[arg-type]
            SimpleNamespace(),  # type: ignore[arg-type]
        )
        installing = asyncio.ensure_future(installer.install(Snapshot(1, 1, ConfState()), 2))
        await asyncio.sleep(0.1)
        assert counters.is_installing_snapshot
        lock.release()
        with pytest.raises(Stop):
            await installing
        assert not counters.is_installing_snapshot

    run_virtual(scene)

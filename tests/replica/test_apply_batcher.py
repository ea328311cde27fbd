"""Batching of committed entries on a follower before they are applied."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from dqlite_py.raft import Entry, EntryKind, HardState, Role
from dqlite_py.replica.consensus.commit_pacing import ApplyBatcher
from dqlite_py.replica.consensus.driver import RaftDriver
from dqlite_py.replica.core.limits import ReplicaLimits
from dqlite_py.replica.core.read_index import AppliedIndex
from tests.kit.simulation.loop import run_virtual
from tests.replica.replica_env import partial_env

DELAY_S = 0.005


def committed(index: int) -> Entry:
    return Entry(1, index)


class RecordingBatcher:
    """An ``ApplyBatcher`` that records the indexes of the entries that it submits."""

    def __init__(self) -> None:
        self.applied = AppliedIndex(0)
        self.handed: list[int] = []
        self.pace = ApplyBatcher(self.applied, DELAY_S)
        self.pace.applier = SimpleNamespace(submit=self._apply)  # type: ignore[assignment]

    def _apply(self, entries: list[Entry]) -> None:
        self.handed += [entry.index for entry in entries]


def test_entries_are_held_briefly_while_more_are_expected() -> None:
    async def main() -> None:
        held = RecordingBatcher()
        held.pace.add([committed(1)], more_expected=True)
        held.pace.add([committed(2)], more_expected=True)
        await asyncio.sleep(DELAY_S * 0.9)
        assert held.handed == []
        await asyncio.sleep(DELAY_S * 0.2)
        assert held.handed == [1, 2]

    run_virtual(main)


def test_the_last_entry_flushes_the_held_ones_in_order() -> None:
    async def main() -> None:
        held = RecordingBatcher()
        held.pace.add([committed(1)], more_expected=True)
        held.pace.add([committed(2)], more_expected=False)
        assert held.handed == [1, 2]

    run_virtual(main)


def test_a_waiter_for_the_applied_index_flushes_held_entries() -> None:
    async def main() -> None:
        held = RecordingBatcher()
        held.pace.add([committed(1)], more_expected=True)
        held.applied.call_when_applied(2, lambda: None)
        assert held.handed == [1]
        held.pace.add([committed(2)], more_expected=True)
        assert held.handed == [1, 2]

    run_virtual(main)


def test_a_stopped_batcher_applies_nothing() -> None:
    async def main() -> None:
        held = RecordingBatcher()
        held.pace.add([committed(1)], more_expected=True)
        held.pace.stop()
        await asyncio.sleep(DELAY_S * 2)
        assert held.handed == []

    run_virtual(main)


class FakeCore:
    """A fake Raft core whose only output is one committed entry."""

    term, leader_id, has_unsent_commit, append_response_context = 1, 1, False, b""
    messages = read_states = ()

    def __init__(self, role: Role, last_index: int, entry: Entry, is_held_back: bool) -> None:
        def next_committed() -> tuple[Entry, ...]:
            self.log.applying, self.log.is_applying_paused = 1, is_held_back
            return (entry,)

        self.role, self.take_write, self.take_commit_notices = role, lambda: None, list
        self.log = SimpleNamespace(
            last=last_index, offset_in_progress=last_index + 1, committed=1, applying=0, next_committed=next_committed
        )


@pytest.mark.parametrize(
    ("role", "kind", "last_index", "is_held_back", "waits"),
    [
        (Role.FOLLOWER, EntryKind.NORMAL, 2, False, True),
        (Role.FOLLOWER, EntryKind.NORMAL, 1, False, False),  # a single entry is not delayed
        (Role.FOLLOWER, EntryKind.NORMAL, 2, True, False),  # a size limit held back the second entry
        (Role.FOLLOWER, EntryKind.CONF_CHANGE, 2, False, False),  # a delay would prevent a campaign
        (Role.LEADER, EntryKind.NORMAL, 2, False, False),
    ],
)
def test_only_a_follower_that_expects_more_entries_delays_applying(
    role: Role, kind: EntryKind, last_index: int, is_held_back: bool, waits: bool
) -> None:
    async def main() -> None:
        entry = Entry(1, 1, kind)
        core: Any = FakeCore(role, last_index, entry, is_held_back)
        storage: Any = SimpleNamespace(
            initial_state=lambda: (HardState(), None), first_index=lambda: 1, last_index=lambda: 0
        )
        applied: list[Entry] = []
        limits = ReplicaLimits()
        around: Any = SimpleNamespace(
            abort=pytest.fail,
            flush=lambda: None,
            react_to_role_change=lambda: None,
            submit=applied.extend,
            apply_own_proposals=lambda *_: None,
        )
        driver = RaftDriver(partial_env(limits=limits, tasks=around), core, storage)
        driver.set_components(*[around] * 6)
        for _ in range(2):
            driver.schedule_outputs()
            driver.process_outputs()
        assert applied == ([] if waits else [entry])
        await asyncio.sleep(limits.apply_delay_s)
        assert applied == [entry]

    run_virtual(main)

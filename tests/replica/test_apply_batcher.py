"""Batching of committed entries on a follower before they are applied."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from dqlite_py.raft import LOCAL_APPLY_THREAD, Entry, EntryKind, HardState, Message, MessageKind, Ready, Role
from dqlite_py.replica.consensus.commit_pacing import ApplyBatcher
from dqlite_py.replica.consensus.driver import RaftDriver
from dqlite_py.replica.core.limits import ReplicaLimits
from dqlite_py.replica.core.read_index import AppliedIndex
from tests.kit.simulation.loop import run_virtual
from tests.replica.replica_env import partial_env

DELAY_S = 0.005


def committed(index: int) -> Message:
    return Message(MessageKind.STORAGE_APPLY, entries=(Entry(1, index),))


class RecordingBatcher:
    """An ``ApplyBatcher`` that records the indexes of the entries that it submits."""

    def __init__(self) -> None:
        self.applied = AppliedIndex(0)
        self.handed: list[int] = []
        self.pace = ApplyBatcher(self.applied, DELAY_S)
        self.pace.applier = SimpleNamespace(submit=self._apply)  # type: ignore[assignment]

    def _apply(self, message: Message) -> None:
        self.handed += [entry.index for entry in message.entries]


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
    """A fake Raft core that returns the given Ready values in order."""

    def __init__(self, role: Role, last_index: int, *ready: Ready) -> None:
        self.role = role
        self.log = SimpleNamespace(last=last_index, committed=0, applied=0)
        self._ready = list(ready)

    term, has_unsent_commit, stable_commit = 1, False, 1

    def take_commit_notices(self) -> list[Message]:
        return []

    def has_ready(self) -> bool:
        return bool(self._ready)

    def ready(self, *, writes_first: bool) -> Ready:
        assert writes_first is (self.role is not Role.LEADER)
        return self._ready.pop(0)


@pytest.mark.parametrize(
    ("role", "kind", "last_index", "stable_commit", "waits"),
    [
        (Role.FOLLOWER, EntryKind.NORMAL, 2, 1, True),
        (Role.FOLLOWER, EntryKind.NORMAL, 1, 1, False),  # a single entry is not delayed
        (Role.FOLLOWER, EntryKind.NORMAL, 2, 2, False),  # a size limit held back the second entry
        (Role.FOLLOWER, EntryKind.CONF_CHANGE, 2, 1, False),  # a delay would prevent a campaign
        (Role.LEADER, EntryKind.NORMAL, 2, 1, False),
    ],
)
def test_only_a_follower_that_expects_more_entries_delays_applying(
    role: Role, kind: EntryKind, last_index: int, stable_commit: int, waits: bool
) -> None:
    async def main() -> None:
        entry = Entry(1, 1, kind)
        apply = Message(MessageKind.STORAGE_APPLY, to=LOCAL_APPLY_THREAD, entries=(entry,))
        more = Ready(None, None, (), (Entry(1, last_index),), None, (), (), must_sync=True)
        then = Ready(None, None, (), (), None, (entry,), (apply,), must_sync=False)
        core: Any = FakeCore(role, last_index, more, then)
        core.stable_commit = stable_commit
        storage: Any = SimpleNamespace(
            initial_state=lambda: (HardState(), None), first_index=lambda: 1, last_index=lambda: 0
        )
        applied: list[Message] = []
        limits = ReplicaLimits()
        around: Any = SimpleNamespace(
            fail=pytest.fail, flush=lambda: None, react_to_role_change=lambda: None, submit=applied.append
        )
        driver = RaftDriver(partial_env(limits=limits, tasks=around), core, storage)
        driver.set_components(*[around] * 6)
        for _ in range(2):
            driver.schedule_outputs()
            driver.process_outputs()
        assert applied == ([] if waits else [apply])
        await asyncio.sleep(limits.apply_delay_s)
        assert applied == [apply]

    run_virtual(main)

"""The driver defers its other work until a leader's responses have been sent to the clients."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from dqlite_py.raft import LOCAL_APPEND_THREAD, Entry, HardState, Message, MessageKind, Ready, Role
from dqlite_py.replica.consensus.driver import RaftDriver
from tests.kit.simulation.loop import SimClock, run_virtual
from tests.replica.replica_env import partial_env

TURNS = 3  # event loop iterations until a response is written, at most


class FakeCore:
    """A fake Raft core with one committed entry, and ``unwritten`` entries not yet on disk."""

    role, term, commit, has_unsent_commit = Role.LEADER, 1, 1, False
    peer_ids = ()

    def __init__(self, unwritten: int, *writes: Message) -> None:
        self.log = SimpleNamespace(committed=1, applied=0, last=1 + unwritten, offset_in_progress=2)
        self.ready_calls = 0
        self.writes = list(writes)

    def step(self, message: Message) -> None:
        """Ignore the message: the entry is already committed."""

    def has_ready(self) -> bool:
        return bool(self.writes) or not self.ready_calls

    def ready(self, *, writes_first: bool) -> Ready:
        self.ready_calls += 1
        messages = (self.writes.pop(0),) if self.writes else ()
        return Ready(None, None, (), (), None, (), messages, must_sync=False)


def drive(core: Any, around: Any, log_worker: Any = None) -> RaftDriver:
    """Return a driver for ``core`` that sends all of its outputs to the fake ``around``."""
    storage: Any = SimpleNamespace(
        initial_state=lambda: (HardState(), None),
        first_index=lambda: 1,
        last_index=lambda: 0,
        publish=lambda _result: None,
    )
    driver = RaftDriver(
        partial_env(clock=SimClock(asyncio.get_running_loop()), log_worker=log_worker, tasks=around), core, storage
    )
    driver.set_components(*[around] * 6)
    return driver


@pytest.mark.parametrize(("unwritten", "turns"), [(0, TURNS), (1, 0)])
def test_outputs_are_deferred_after_responses_unless_the_log_needs_a_write(unwritten: int, turns: int) -> None:
    async def main() -> None:
        core: Any = FakeCore(unwritten)
        given: list[int] = [1]  # responses that are still to be sent
        around: Any = SimpleNamespace(
            fail=pytest.fail,
            flush=lambda: None,
            react_to_role_change=lambda: None,
            apply_own_proposals=lambda _term, _index: bool(given and given.pop()),
        )
        driver = drive(core, around)
        driver.step(Message(MessageKind.APP_RESP))  # the last acknowledgement that was needed
        driver.process_outputs()
        assert not given
        for _ in range(turns):
            assert not core.ready_calls
            await asyncio.sleep(0)
        await asyncio.sleep(0)
        assert core.ready_calls == 1

    run_virtual(main)


def test_queued_entries_are_written_as_soon_as_the_previous_write_ends() -> None:
    async def main() -> None:
        first, second = [
            Message(MessageKind.STORAGE_APPEND, LOCAL_APPEND_THREAD, entries=(Entry(1, index),)) for index in (1, 2)
        ]
        writes: list[asyncio.Future[Any]] = []

        def run(_job: Any) -> asyncio.Future[Any]:
            writes.append(asyncio.get_running_loop().create_future())
            return writes[-1]

        around: Any = SimpleNamespace(
            fail=pytest.fail,
            flush=lambda: None,
            react_to_role_change=lambda: None,
            apply_own_proposals=lambda _term, _index: len(writes) == 1 and writes[0].done(),
        )
        driver = drive(FakeCore(0, first, second), around, SimpleNamespace(run=run))
        driver.step(Message(MessageKind.APP_RESP))
        driver.process_outputs()
        driver.step(Message(MessageKind.APP_RESP))
        driver.process_outputs()
        assert len(writes) == 1
        writes[0].set_result(object())  # this commits its entry and resolves its requests
        await asyncio.sleep(0)
        assert len(writes) == 2

    run_virtual(main)

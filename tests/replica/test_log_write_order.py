"""The driver publishes the log's writes in the order in which the log thread made them."""

from __future__ import annotations

import asyncio
import threading
from types import SimpleNamespace
from typing import Any

import pytest

from dqlite_py.lib.system.threads import ThreadWorkerFactory
from dqlite_py.raft import ConfState, HardState, Message, MessageKind
from dqlite_py.replica.consensus.driver import RaftDriver
from tests.raft.cluster import Cluster
from tests.replica.replica_env import partial_env


def test_a_stored_commit_index_does_not_hide_a_later_vote() -> None:
    async def main() -> None:
        cluster = Cluster()
        cluster.elect(1)
        core, published, voted = cluster[2], [], threading.Event()
        storage: Any = SimpleNamespace(
            initial_state=lambda: (HardState(core.term, core.vote), ConfState()),
            first_index=lambda: 1,
            last_index=lambda: 0,
            store_commit_index=lambda _index: "commit index",
            write=lambda _batches: "vote",
            publish=published.append,
        )
        around: Any = SimpleNamespace(
            abort=pytest.fail, flush=lambda: None, send=lambda *_, **__: None, react_to_role_change=lambda: None
        )
        workers = ThreadWorkerFactory(asyncio.get_running_loop())
        worker = workers.create_worker("raft-log")
        driver = RaftDriver(partial_env(log_worker=worker, tasks=around), core, storage)
        driver.set_components(*[around] * 6)
        try:
            storing = asyncio.ensure_future(driver.persist_commit_index(core.commit))
            await asyncio.sleep(0)
            driver.step(Message(MessageKind.VOTE, 2, 3, core.term + 1, core.term, core.last_index))
            driver.process_outputs()
            last = worker.run(voted.set)
            assert voted.wait(20)  # this blocks the event loop, so both results arrive together
            await asyncio.gather(storing, last)
        finally:
            workers.close()
        assert published == ["commit index", "vote"]

    asyncio.run(main())

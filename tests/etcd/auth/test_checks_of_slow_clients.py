"""Reads that authorize a request are not blocked by the client's unread responses."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from dqlite_py.etcd.lease.service import LeaseStore
from dqlite_py.lib.loop.client_context import CURRENT_CLIENT, ClientState
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.replica.storage.handles import DatabaseHandles
from dqlite_py.replica.storage.read_scheduler import ReadScheduler
from tests.kit.fakes.single_auth import SingleAuth
from tests.kit.simulation.loop import run_virtual


class InlineReader:
    """A fake reader that runs its jobs inline instead of on a thread."""

    def run(self, job: Callable[[], Any]) -> Awaitable[Any]:
        result = asyncio.get_running_loop().create_future()
        result.set_result(job())
        return result

    def close(self) -> None:
        """Do nothing, because there is no thread."""


def test_a_client_that_reads_no_responses_keeps_its_leases_and_its_token() -> None:
    etcd = SingleAuth()
    etcd.populate(enable=False)
    etcd.grant(1)
    etcd.change(rpc.AuthEnableRequest())
    token = etcd.log_in("alice", "wonder")
    tables, read = LeaseStore(etcd.replica, etcd.machine), etcd.replica.read_inline

    async def main() -> None:
        turns = ReadScheduler([InlineReader()], DatabaseHandles())
        etcd.replica.read_committed = lambda query: turns.run(lambda _stop: read(query))  # type: ignore[method-assign]
        client = ClientState()
        client.reads_paused = True
        CURRENT_CLIENT.set(client)
        async with asyncio.timeout(1):
            caller = await etcd.tokens.identify_caller(token)
            await tables.authorize_renewal(1, caller)
            await tables.authorize_list(caller)
        answer = asyncio.ensure_future(etcd.replica.read_committed(tables.load))
        await asyncio.sleep(1)
        assert not answer.done(), "an answer does not wait"
        client.resume_reads()
        assert [lease for lease, _ in await answer] == [1]

    run_virtual(main)
